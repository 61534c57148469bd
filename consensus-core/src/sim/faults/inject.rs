//! Injects each kind of fault.

use super::{Faults, NANOS_PER_MS, Repair};
use crate::{
    NodeId, Time, Violation,
    fault::{FaultKind, Rate},
    sim::{
        chance::Chance,
        disk::Keep,
        process::Clock,
        trace::{self, What},
        world::{AnyWorld, Environment},
    },
};
use alloc::{format, string::String, vec, vec::Vec};

/// A process crash and its downtime.
pub(super) struct Outage {
    pub(super) kind: FaultKind,
    pub(super) node_index: usize,
    pub(super) keep: Option<Keep>,
    pub(super) duration_nanos: u64,
}

impl Faults {
    pub(super) fn inject_fault(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        duration_nanos: u64,
        rng: &mut Chance,
    ) -> Result<(), Violation> {
        let node_index = pick_target(world, rng);
        match kind {
            FaultKind::Drop | FaultKind::Dup | FaultKind::Reorder | FaultKind::Delay => {
                self.inject_network_fault(world, kind, duration_nanos, rng);
            }
            FaultKind::Cut
            | FaultKind::Isolate
            | FaultKind::Deaf
            | FaultKind::Mute
            | FaultKind::Star
            | FaultKind::Chain => {
                let links = links_to_close(kind, world.nodes.len(), node_index, rng);
                self.close_links(world, kind, duration_nanos, links);
            }
            FaultKind::Kill => {
                self.kill(world, Outage { kind, node_index, keep: None, duration_nanos }, rng)?;
            }
            FaultKind::Powerloss => {
                for node_index in 0..world.nodes.len() {
                    let duration_nanos = duration_nanos / 2 + rng.below(duration_nanos);
                    self.kill(world, Outage { kind, node_index, keep: None, duration_nanos }, rng)?;
                }
            }
            FaultKind::Pause | FaultKind::Slow | FaultKind::Skew => {
                self.disturb_process(world, kind, node_index, duration_nanos, rng);
            }
            _ => self.inject_disk_fault(world, kind, node_index, duration_nanos, rng),
        }
        Ok(())
    }

    /// Pauses a process, slows it down, or changes the rate of its clock.
    fn disturb_process(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        node_index: usize,
        duration_nanos: u64,
        rng: &mut Chance,
    ) {
        let node = &mut world.nodes[node_index];
        let (description, repair) = match kind {
            FaultKind::Pause if node.is_running() => {
                node.pause_depth += 1;
                (format!("{kind}"), Repair::Resume(node_index))
            }
            FaultKind::Slow if node.is_running() && node.processing_delay_nanos == 0 => {
                node.processing_delay_nanos = rng.within(NANOS_PER_MS / 10..=20 * NANOS_PER_MS);
                let delay = Time::from_nanos(node.processing_delay_nanos);
                (format!("{kind} by {delay}"), Repair::ResetSpeed(node_index))
            }
            FaultKind::Skew => {
                // Stay within the 5 % drift that leases tolerate.
                let clock_rate = Clock::NORMAL_RATE - 50_000 + rng.below(100_001);
                world.set_clock_rate(node_index, clock_rate);
                (format!("{kind} to {clock_rate} millionths"), Repair::ResetClock(node_index))
            }
            _ => return,
        };
        world.trace_event(Some(node_index), || fault_event(description));
        self.count_fault(kind);
        self.schedule_repair(world, duration_nanos, repair);
    }

    fn inject_disk_fault(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        node_index: usize,
        duration_nanos: u64,
        rng: &mut Chance,
    ) {
        let node = &mut world.nodes[node_index];
        let repair = match kind {
            FaultKind::Torn | FaultKind::Lost if node.batches_until_crash == 0 => {
                // The critical moment is just after a batch, when messages have been sent but
                // records are not yet durable. The fault is armed now, and counted when it fires.
                node.batches_until_crash = rng.within(1..=4) as u32;
                self.armed_crashes.push((node_index, kind, duration_nanos));
                return;
            }
            FaultKind::Eio if node.is_running() => {
                // Counted when a sync fails.
                node.disk.fails_next_sync = true;
                return;
            }
            FaultKind::Rot | FaultKind::Misdirect | FaultKind::Wipe
                if self.damageable_disk_count > 0
                    && node.disk.damage.is_none()
                    && node.disk.retained_count() > 0 =>
            {
                // The storage layer rejects such a disk, so the node never restarts.
                self.damageable_disk_count -= 1;
                node.disk.damage = Some(kind);
                world.crash(node_index, None);
                None
            }
            FaultKind::Enospc if !node.disk.is_full => {
                node.disk.is_full = true;
                Some(Repair::FreeSpace(node_index))
            }
            FaultKind::Slowdisk if node.disk.extra_latency_nanos == 0 => {
                node.disk.extra_latency_nanos = rng.within(NANOS_PER_MS..=200 * NANOS_PER_MS);
                Some(Repair::ResetDiskLatency(node_index))
            }
            _ => return,
        };
        world.trace_event(Some(node_index), || fault_event(format!("{kind}")));
        self.count_fault(kind);
        if let Some(repair) = repair {
            self.schedule_repair(world, duration_nanos, repair);
        }
    }

    pub(super) fn inject_network_fault(
        &mut self,
        world: &mut Environment,
        kind: FaultKind,
        duration_nanos: u64,
        rng: &mut Chance,
    ) {
        let config = &mut world.network.config;
        match kind {
            FaultKind::Drop => {
                // Dropping all messages of one kind finds bugs that uniform loss does not.
                config.only = if rng.one_in(1, 3) { rng.pick(&world.message_kinds) } else { None };
                let drop_ppm_max = if config.only.is_some() { 1_000_000 } else { 300_000 };
                config.drop = Rate(rng.within(10_000..=drop_ppm_max) as u32);
            }
            FaultKind::Dup => {
                config.dup = Rate(rng.within(10_000..=500_000) as u32);
                // A duplicate usually arrives soon, but sometimes long after its term or ballot has
                // ended.
                let echo_delay_max_ms = if rng.one_in(1, 3) { 5_000 } else { 20 };
                config.echo = rng.within(NANOS_PER_MS..=echo_delay_max_ms * NANOS_PER_MS);
            }
            FaultKind::Reorder => config.reorder = Rate(rng.within(10_000..=500_000) as u32),
            _ => {
                config.slower = rng.within(2..=30);
                if let (Some(from), Some(to)) = (
                    world.members.position(NodeId(1)),
                    rng.pick(&(0..world.nodes.len()).collect::<Vec<_>>()),
                ) && from != to
                {
                    let clogged_until = world.now + duration_nanos;
                    world.network.clog(from, to, clogged_until);
                }
            }
        }
        let config = &world.network.config;
        let description = format!(
            "{kind}: drop {}{}, dup {}, reorder {}, {} times slower",
            config.drop,
            config.only.map_or(String::new(), |kind| format!(" of {kind}")),
            config.dup,
            config.reorder,
            config.slower
        );
        world.trace_event(None, || fault_event(description));
        self.schedule_repair(world, duration_nanos, Repair::ResetNetwork(kind));
    }

    pub(super) fn close_links(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        duration_nanos: u64,
        links: Vec<(usize, usize)>,
    ) {
        if links.is_empty() {
            return;
        }
        // Count the fault only if it closes an open link between running nodes.
        let has_effect = |(from, to): &(usize, usize)| {
            world.network.is_open(*from, *to) && world.nodes[*from].is_up && world.nodes[*to].is_up
        };
        if links.iter().any(has_effect) {
            self.count_fault(kind);
        }
        for (from, to) in &links {
            world.network.close(*from, *to);
        }
        world.trace_event(None, || {
            let name_of = |node_index: &usize| node_name(*node_index);
            let links: Vec<_> = links
                .iter()
                .map(|(from, to)| format!("{}→{}", name_of(from), name_of(to)))
                .collect();
            fault_event(format!("{kind} closes {}", links.join(" ")))
        });
        self.schedule_repair(world, duration_nanos, Repair::OpenLinks(links));
    }

    /// Crashes a node and counts the fault. `torn` and `lost` are instead counted by what the disk
    /// actually lost.
    pub(super) fn kill(
        &mut self,
        world: &mut dyn AnyWorld,
        outage: Outage,
        rng: &mut Chance,
    ) -> Result<(), Violation> {
        let Outage { kind, node_index, keep, duration_nanos } = outage;
        if !world.crash(node_index, keep) {
            return Ok(());
        }
        if !matches!(kind, FaultKind::Torn | FaultKind::Lost) {
            self.count_fault(kind);
        }
        self.schedule_repair(world, duration_nanos, Repair::Restart(node_index));
        // Notify a random subset of the peers.
        let crashed_node = world.nodes[node_index].id;
        for peer_index in 0..world.nodes.len() {
            if peer_index != node_index && rng.one_in(1, 2) && world.nodes[peer_index].is_running()
            {
                world.report_unreachable(peer_index, crashed_node)?;
            }
        }
        Ok(())
    }
}

pub(super) fn fault_event(description: String) -> What {
    What::Fault(description)
}

fn node_name(node_index: usize) -> String {
    trace::name(NodeId(node_index as u16 + 1))
}

/// The links that a fault of this kind closes.
fn links_to_close(
    kind: FaultKind,
    node_count: usize,
    node_index: usize,
    rng: &mut Chance,
) -> Vec<(usize, usize)> {
    if node_count < 2 {
        return Vec::new();
    }
    if kind == FaultKind::Cut {
        let peer_index = (node_index + 1 + rng.below(node_count as u64 - 1) as usize) % node_count;
        return vec![(node_index, peer_index), (peer_index, node_index)];
    }
    // `isolate` separates one node, or a part of the cluster, from the rest.
    let isolated_count = 1 + rng.below(node_count as u64 / 2) as usize;
    let is_isolated =
        |other_index: usize| (other_index + node_count - node_index) % node_count < isolated_count;
    all_links(node_count)
        .filter(|(from, to)| match kind {
            FaultKind::Isolate => is_isolated(*from) != is_isolated(*to),
            FaultKind::Deaf => *to == node_index,
            FaultKind::Mute => *from == node_index,
            FaultKind::Star => *from != node_index && *to != node_index,
            _ => from.abs_diff(*to) > 1,
        })
        .collect()
}

fn all_links(node_count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..node_count)
        .flat_map(move |from| (0..node_count).map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
}

/// Picks the leader half of the time, and otherwise a random node.
fn pick_target(world: &dyn AnyWorld, rng: &mut Chance) -> usize {
    let random_index = rng.below(world.nodes.len() as u64) as usize;
    if rng.one_in(1, 2) {
        return random_index;
    }
    presumed_leader(world).unwrap_or(random_index)
}

/// The node that most running nodes consider the leader.
pub(crate) fn presumed_leader(world: &dyn AnyWorld) -> Option<usize> {
    let mut supporter_counts = vec![0; world.nodes.len()];
    for observer_index in 0..world.nodes.len() {
        if let Some(leader) = world.leader_at(observer_index)
            && let Some(leader_index) = world.members.position(leader)
        {
            supporter_counts[leader_index] += 1;
        }
    }
    (0..supporter_counts.len())
        .max_by_key(|node_index| supporter_counts[*node_index])
        .filter(|node_index| supporter_counts[*node_index] > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::KINDS;

    #[test]
    fn a_single_node_has_no_links_to_cut() {
        let mut rng = Chance::new(1, 1);
        for kind in KINDS {
            assert_eq!(links_to_close(*kind, 1, 0, &mut rng), [], "{kind}");
        }
        assert_eq!(links_to_close(FaultKind::Cut, 2, 0, &mut rng), [(0, 1), (1, 0)]);
    }
}
