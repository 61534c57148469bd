//! Injects each kind of fault.

use super::{Faults, MILLI, Repair};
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
pub(super) struct Death {
    pub(super) kind: FaultKind,
    pub(super) place: usize,
    pub(super) keep: Option<Keep>,
    pub(super) lasting: u64,
}

impl Faults {
    pub(super) fn apply(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        lasting: u64,
        chance: &mut Chance,
    ) -> Result<(), Violation> {
        let place = target(world, chance);
        match kind {
            FaultKind::Drop | FaultKind::Dup | FaultKind::Reorder | FaultKind::Delay => {
                self.network(world, kind, lasting, chance);
            }
            FaultKind::Cut
            | FaultKind::Isolate
            | FaultKind::Deaf
            | FaultKind::Mute
            | FaultKind::Star
            | FaultKind::Chain => {
                let links = links(kind, world.nodes.len(), place, chance);
                self.close(world, kind, lasting, links);
            }
            FaultKind::Kill => {
                self.kill(
                    world,
                    Death {
                        kind,
                        place,
                        keep: None,
                        lasting,
                    },
                    chance,
                )?;
            }
            FaultKind::Powerloss => {
                for place in 0..world.nodes.len() {
                    let lasting = lasting / 2 + chance.below(lasting);
                    self.kill(
                        world,
                        Death {
                            kind,
                            place,
                            keep: None,
                            lasting,
                        },
                        chance,
                    )?;
                }
            }
            FaultKind::Pause | FaultKind::Slow | FaultKind::Skew => {
                self.hinder(world, kind, place, lasting, chance);
            }
            _ => self.disk(world, kind, place, lasting, chance),
        }
        Ok(())
    }

    /// Pauses a process, slows it down, or changes the rate of its clock.
    fn hinder(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        place: usize,
        lasting: u64,
        chance: &mut Chance,
    ) {
        let node = &mut world.nodes[place];
        let (text, ending) = match kind {
            FaultKind::Pause if node.is_running() => {
                node.paused += 1;
                (format!("{kind}"), Repair::Resume(place))
            }
            FaultKind::Slow if node.is_running() && node.slow == 0 => {
                node.slow = chance.within(MILLI / 10..=20 * MILLI);
                let by = Time::from_nanos(node.slow);
                (format!("{kind} by {by}"), Repair::Speed(place))
            }
            FaultKind::Skew => {
                // Stay within the 5 % drift that leases tolerate.
                let rate = Clock::RATE - 50_000 + chance.below(100_001);
                world.skew(place, rate);
                (format!("{kind} to {rate} millionths"), Repair::Clock(place))
            }
            _ => return,
        };
        world.note(Some(place), || fault(text));
        self.count(kind);
        self.end(world, lasting, ending);
    }

    fn disk(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        place: usize,
        lasting: u64,
        chance: &mut Chance,
    ) {
        let node = &mut world.nodes[place];
        let ending = match kind {
            FaultKind::Torn | FaultKind::Lost if node.trap == 0 => {
                // The critical moment is just after a batch, when messages have been sent but
                // records are not yet durable. The fault is armed now, and counted when it fires.
                node.trap = chance.within(1..=4) as u32;
                self.traps.push((place, kind, lasting));
                return;
            }
            FaultKind::Eio if node.is_running() => {
                // Counted when a sync fails.
                node.disk.fails = true;
                return;
            }
            FaultKind::Rot | FaultKind::Misdirect | FaultKind::Wipe
                if self.budget > 0 && node.disk.damage.is_none() && node.disk.retained() > 0 =>
            {
                // The storage layer rejects such a disk, so the node never restarts.
                self.budget -= 1;
                node.disk.damage = Some(kind);
                world.crash(place, None);
                None
            }
            FaultKind::Enospc if !node.disk.full => {
                node.disk.full = true;
                Some(Repair::Room(place))
            }
            FaultKind::Slowdisk if node.disk.slower == 0 => {
                node.disk.slower = chance.within(MILLI..=200 * MILLI);
                Some(Repair::Disk(place))
            }
            _ => return,
        };
        world.note(Some(place), || fault(format!("{kind}")));
        self.count(kind);
        if let Some(ending) = ending {
            self.end(world, lasting, ending);
        }
    }

    pub(super) fn network(
        &mut self,
        world: &mut Environment,
        kind: FaultKind,
        lasting: u64,
        chance: &mut Chance,
    ) {
        let config = &mut world.network.config;
        match kind {
            FaultKind::Drop => {
                // Dropping all messages of one kind finds bugs that uniform loss does not.
                config.only = if chance.one_in(1, 3) {
                    chance.pick(&world.kinds)
                } else {
                    None
                };
                let most = if config.only.is_some() {
                    1_000_000
                } else {
                    300_000
                };
                config.drop = Rate(chance.within(10_000..=most) as u32);
            }
            FaultKind::Dup => {
                config.dup = Rate(chance.within(10_000..=500_000) as u32);
                // A duplicate usually arrives soon, but sometimes long after its term or ballot has
                // ended.
                let most = if chance.one_in(1, 3) { 5_000 } else { 20 };
                config.echo = chance.within(MILLI..=most * MILLI);
            }
            FaultKind::Reorder => config.reorder = Rate(chance.within(10_000..=500_000) as u32),
            _ => {
                config.slower = chance.within(2..=30);
                if let (Some(a), Some(b)) = (
                    world.members.position(NodeId(1)),
                    chance.pick(&(0..world.nodes.len()).collect::<Vec<_>>()),
                ) && a != b
                {
                    let until = world.now + lasting;
                    world.network.clog(a, b, until);
                }
            }
        }
        let config = &world.network.config;
        let text = format!(
            "{kind}: drop {}{}, dup {}, reorder {}, {} times slower",
            config.drop,
            config
                .only
                .map_or(String::new(), |kind| format!(" of {kind}")),
            config.dup,
            config.reorder,
            config.slower
        );
        world.note(None, || fault(text));
        self.end(world, lasting, Repair::Network(kind));
    }

    pub(super) fn close(
        &mut self,
        world: &mut dyn AnyWorld,
        kind: FaultKind,
        lasting: u64,
        links: Vec<(usize, usize)>,
    ) {
        if links.is_empty() {
            return;
        }
        // Count the fault only if it closes an open link between running nodes.
        let has_effect = |(a, b): &(usize, usize)| {
            world.network.is_open(*a, *b) && world.nodes[*a].is_up && world.nodes[*b].is_up
        };
        if links.iter().any(has_effect) {
            self.count(kind);
        }
        for (from, to) in &links {
            world.network.close(*from, *to);
        }
        world.note(None, || {
            let id = |place: &usize| world_name(*place);
            let links: Vec<_> = links
                .iter()
                .map(|(a, b)| format!("{}→{}", id(a), id(b)))
                .collect();
            fault(format!("{kind} closes {}", links.join(" ")))
        });
        self.end(world, lasting, Repair::Open(links));
    }

    /// Crashes a node and counts the fault. `torn` and `lost` are instead counted by what the disk
    /// actually lost.
    pub(super) fn kill(
        &mut self,
        world: &mut dyn AnyWorld,
        death: Death,
        chance: &mut Chance,
    ) -> Result<(), Violation> {
        let Death {
            kind,
            place,
            keep,
            lasting,
        } = death;
        if !world.crash(place, keep) {
            return Ok(());
        }
        if !matches!(kind, FaultKind::Torn | FaultKind::Lost) {
            self.count(kind);
        }
        self.end(world, lasting, Repair::Restart(place));
        // Notify a random subset of the peers.
        let gone = world.nodes[place].id;
        for other in 0..world.nodes.len() {
            if other != place && chance.one_in(1, 2) && world.nodes[other].is_running() {
                world.report_unreachable(other, gone)?;
            }
        }
        Ok(())
    }
}

pub(super) fn fault(text: String) -> What {
    What::Fault(text)
}

fn world_name(place: usize) -> String {
    trace::name(NodeId(place as u16 + 1))
}

/// The links that a fault of this kind closes.
fn links(kind: FaultKind, count: usize, place: usize, chance: &mut Chance) -> Vec<(usize, usize)> {
    if count < 2 {
        return Vec::new();
    }
    if kind == FaultKind::Cut {
        let other = (place + 1 + chance.below(count as u64 - 1) as usize) % count;
        return vec![(place, other), (other, place)];
    }
    // `isolate` separates one node, or a part of the cluster, from the rest.
    let side = 1 + chance.below(count as u64 / 2) as usize;
    let inside = |node: usize| (node + count - place) % count < side;
    pairs(count)
        .filter(|(from, to)| match kind {
            FaultKind::Isolate => inside(*from) != inside(*to),
            FaultKind::Deaf => *to == place,
            FaultKind::Mute => *from == place,
            FaultKind::Star => *from != place && *to != place,
            _ => from.abs_diff(*to) > 1,
        })
        .collect()
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count)
        .flat_map(move |a| (0..count).map(move |b| (a, b)))
        .filter(|(a, b)| a != b)
}

/// Picks the leader half of the time, and otherwise a random node.
fn target(world: &dyn AnyWorld, chance: &mut Chance) -> usize {
    let any = chance.below(world.nodes.len() as u64) as usize;
    if chance.one_in(1, 2) {
        return any;
    }
    leader(world).unwrap_or(any)
}

/// The node that most running nodes consider the leader.
pub(crate) fn leader(world: &dyn AnyWorld) -> Option<usize> {
    let mut votes = vec![0; world.nodes.len()];
    for node in 0..world.nodes.len() {
        if let Some(leader) = world.leader_at(node)
            && let Some(place) = world.members.position(leader)
        {
            votes[place] += 1;
        }
    }
    (0..votes.len())
        .max_by_key(|place| votes[*place])
        .filter(|place| votes[*place] > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::KINDS;

    #[test]
    fn a_node_alone_has_no_link_that_could_be_cut() {
        let mut chance = Chance::new(1, 1);
        for kind in KINDS {
            assert_eq!(links(*kind, 1, 0, &mut chance), [], "{kind}");
        }
        assert_eq!(links(FaultKind::Cut, 2, 0, &mut chance), [(0, 1), (1, 0)]);
    }
}
