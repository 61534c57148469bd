//! Fault injection: when each kind of fault is injected, which nodes or links it affects, and when
//! it heals.
//!
//! Every kind has its own random stream. A seed determines the enabled kinds, their rates and their
//! durations, so some seeds have no faults and some have very many. Permanent damage is bounded, so
//! that every run keeps enough intact copies for the cluster to recover.

mod inject;

pub(crate) use inject::presumed_leader;
use inject::{Outage, fault_event};

use super::{
    chance::Chance,
    disk::Keep,
    process::Clock,
    world::{AnyWorld, Environment, purpose},
};
use crate::{
    Time, Violation,
    fault::{FaultKind, Rate},
};
use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

/// The kinds that the simulator can inject. The other kinds need real sockets.
pub const KINDS: &[FaultKind] = &[
    FaultKind::Drop,
    FaultKind::Dup,
    FaultKind::Reorder,
    FaultKind::Delay,
    FaultKind::Cut,
    FaultKind::Isolate,
    FaultKind::Deaf,
    FaultKind::Mute,
    FaultKind::Star,
    FaultKind::Chain,
    FaultKind::Kill,
    FaultKind::Powerloss,
    FaultKind::Pause,
    FaultKind::Slow,
    FaultKind::Skew,
    FaultKind::Torn,
    FaultKind::Lost,
    FaultKind::Rot,
    FaultKind::Misdirect,
    FaultKind::Eio,
    FaultKind::Enospc,
    FaultKind::Slowdisk,
    FaultKind::Wipe,
];

const NANOS_PER_MS: u64 = 1_000_000;

/// An enabled kind of fault.
struct FaultSource {
    kind: FaultKind,
    /// Mean time until the first injection.
    mean_initial_delay_nanos: u64,
    /// Mean time between injections.
    mean_interval_nanos: u64,
    /// Mean time until a fault heals.
    mean_duration_nanos: u64,
    rng: Chance,
}

/// The action that heals a fault.
enum Repair {
    Restart(usize),
    Resume(usize),
    OpenLinks(Vec<(usize, usize)>),
    ResetNetwork(FaultKind),
    ResetSpeed(usize),
    ResetClock(usize),
    FreeSpace(usize),
    ResetDiskLatency(usize),
}

pub(crate) struct Faults {
    sources: Vec<FaultSource>,
    repairs: Vec<Option<Repair>>,
    /// The number of disks that may still be damaged permanently.
    damageable_disk_count: usize,
    /// No fault is injected or healed any more.
    is_frozen: bool,
    /// Nodes that will crash once they have unsynced records, with the fault and its duration.
    armed_crashes: Vec<(usize, FaultKind, u64)>,
    restart_rng: Chance,
    /// How long some faults must last after the last operation to do harm.
    pub(crate) min_linger: Duration,
    pub(crate) injected_counts: BTreeMap<FaultKind, u64>,
}

/// The callbacks that a run schedules in its world, which stores each as a `u64`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Callback {
    Inject(u32),
    Heal(u32),
    Client(u32),
    Timeout(u32, u32),
    Deadline(u32),
    Operator,
}

impl Callback {
    pub(crate) fn encode(self) -> u64 {
        let (tag, payload) = match self {
            Self::Inject(source_index) => (1u64, u64::from(source_index)),
            Self::Heal(repair_index) => (2, u64::from(repair_index)),
            Self::Client(client) => (3, u64::from(client)),
            Self::Timeout(client, call) => (4, u64::from(client) << 32 | u64::from(call)),
            Self::Deadline(phase) => (5, u64::from(phase)),
            Self::Operator => (6, 0),
        };
        tag << 56 | payload
    }

    pub(crate) fn decode(encoded_callback: u64) -> Self {
        let payload = encoded_callback as u32;
        match encoded_callback >> 56 {
            1 => Self::Inject(payload),
            2 => Self::Heal(payload),
            3 => Self::Client(payload),
            4 => Self::Timeout((encoded_callback >> 32) as u32 & 0xff_ffff, payload),
            6 => Self::Operator,
            _ => Self::Deadline(payload),
        }
    }
}

impl Faults {
    pub(crate) fn draw(seed: u64, kinds: &[FaultKind], damageable_disk_count: usize) -> Self {
        let mut shape_rng = Chance::new(seed, purpose::FAULT);
        let severity = shape_rng.below(10);
        let mut sources = Vec::new();
        for (i, &kind) in KINDS.iter().enumerate() {
            let mut rng = Chance::new(seed, purpose::FAULT + 1 + i as u64);
            let is_enabled = match severity {
                0 => false,
                1..=6 => rng.one_in(2, 5),
                _ => true,
            };
            let interval_nanos = rng.within(100 * NANOS_PER_MS..=4_000 * NANOS_PER_MS);
            let duration_nanos = rng.within(5 * NANOS_PER_MS..=1_500 * NANOS_PER_MS);
            if is_enabled && kinds.contains(&kind) {
                sources.push(FaultSource {
                    kind,
                    mean_initial_delay_nanos: interval_nanos,
                    mean_interval_nanos: interval_nanos,
                    mean_duration_nanos: duration_nanos,
                    rng,
                });
            }
        }
        Self {
            sources,
            repairs: Vec::new(),
            damageable_disk_count,
            is_frozen: false,
            armed_crashes: Vec::new(),
            restart_rng: shape_rng,
            min_linger: Duration::ZERO,
            injected_counts: BTreeMap::new(),
        }
    }

    /// Makes faults of `kinds` begin early and last longer than `duration_min`, with as much time
    /// between them.
    pub(crate) fn prolong(&mut self, kinds: &[FaultKind], duration_min: Duration) {
        let duration_min_nanos = u64::try_from(duration_min.as_nanos()).unwrap_or(u64::MAX);
        for source in &mut self.sources {
            if kinds.contains(&source.kind) {
                source.mean_initial_delay_nanos /= 8;
                source.mean_interval_nanos =
                    source.mean_interval_nanos.saturating_add(duration_min_nanos);
                source.mean_duration_nanos =
                    source.mean_duration_nanos.saturating_add(duration_min_nanos);
                self.min_linger = duration_min;
            }
        }
    }

    pub(crate) fn is_enabled(&self, kind: FaultKind) -> bool {
        self.sources.iter().any(|source| source.kind == kind)
    }

    pub(crate) fn enabled_kinds(&self) -> Vec<FaultKind> {
        self.sources.iter().map(|source| source.kind).collect()
    }

    pub(crate) fn schedule_first_faults(&mut self, world: &mut dyn AnyWorld) {
        for (i, source) in self.sources.iter_mut().enumerate() {
            let due_at = Time::from_nanos(
                world.now + source.rng.exponential(source.mean_initial_delay_nanos),
            );
            world.call_at(due_at, Callback::Inject(i as u32).encode());
        }
    }

    fn count_fault(&mut self, kind: FaultKind) {
        *self.injected_counts.entry(kind).or_default() += 1;
    }

    fn schedule_repair(&mut self, world: &mut Environment, delay_nanos: u64, repair: Repair) {
        let callback = Callback::Heal(self.repairs.len() as u32);
        self.repairs.push(Some(repair));
        world.call_at(Time::from_nanos(world.now + delay_nanos.max(1)), callback.encode());
    }

    /// Injects a fault from the source `source_index`, and schedules its next one.
    pub(crate) fn inject(
        &mut self,
        world: &mut dyn AnyWorld,
        source_index: u32,
    ) -> Result<(), Violation> {
        if self.is_frozen {
            return Ok(());
        }
        let Some(source) = self.sources.get_mut(source_index as usize) else {
            return Ok(());
        };
        let (kind, mut rng) = (source.kind, source.rng.clone());
        let next_at = Time::from_nanos(
            world.now + NANOS_PER_MS + rng.exponential(source.mean_interval_nanos),
        );
        // A minimum, so that a fault lasts long enough to matter.
        let duration_nanos =
            source.mean_duration_nanos / 4 + rng.exponential(source.mean_duration_nanos);
        world.call_at(next_at, Callback::Inject(source_index).encode());
        let result = self.inject_fault(world, kind, duration_nanos, &mut rng);
        self.sources[source_index as usize].rng = rng;
        result
    }

    /// Fires the `torn` or `lost` fault that was waiting for this node to have unsynced records.
    pub(crate) fn fire_armed_crash(
        &mut self,
        world: &mut dyn AnyWorld,
        node_index: usize,
    ) -> Result<(), Violation> {
        let Some(position) =
            self.armed_crashes.iter().position(|(armed_node, ..)| *armed_node == node_index)
        else {
            return Ok(());
        };
        let (_, kind, duration_nanos) = self.armed_crashes.swap_remove(position);
        if self.is_frozen {
            return Ok(());
        }
        let mut rng = self.restart_rng.clone();
        let unsynced_count = world.nodes[node_index].disk.unsynced_count();
        let keep = match kind {
            FaultKind::Torn => {
                Keep::Torn(rng.within(unsynced_count.min(1)..=unsynced_count.saturating_sub(1)))
            }
            _ => Keep::Synced,
        };
        // Half of the time, restart the node while its messages are still in flight.
        let duration_nanos =
            if rng.one_in(1, 2) { duration_nanos } else { rng.within(1..=5 * NANOS_PER_MS) };
        let outage = Outage { kind, node_index, keep: Some(keep), duration_nanos };
        let result = self.kill(world, outage, &mut rng);
        self.restart_rng = rng;
        result
    }

    /// Sometimes restarts a node whose disk has just dropped old records, to check that it can
    /// still recover before newer records hide a loss.
    pub(crate) fn on_log_truncated(
        &mut self,
        world: &mut dyn AnyWorld,
        node_index: usize,
    ) -> Result<(), Violation> {
        if self.is_frozen || !self.is_enabled(FaultKind::Kill) || !self.restart_rng.one_in(1, 4) {
            return Ok(());
        }
        let mut rng = self.restart_rng.clone();
        let outage = Outage {
            kind: FaultKind::Kill,
            node_index,
            keep: None,
            duration_nanos: rng.within(NANOS_PER_MS..=5 * NANOS_PER_MS),
        };
        let result = self.kill(world, outage, &mut rng);
        self.restart_rng = rng;
        result
    }

    /// Sometimes isolates a readmitted node while it replays a membership that refers to its
    /// earlier disk. That state is brief unless the node loses its leader.
    pub(crate) fn on_old_membership_replayed(
        &mut self,
        world: &mut dyn AnyWorld,
        node_index: usize,
    ) {
        if self.is_frozen || !self.is_enabled(FaultKind::Isolate) || !self.restart_rng.one_in(1, 3)
        {
            return;
        }
        let peer_indexes = (0..world.nodes.len()).filter(|peer_index| *peer_index != node_index);
        let links = peer_indexes
            .flat_map(|peer_index| [(node_index, peer_index), (peer_index, node_index)]);
        let duration_nanos = self.restart_rng.within(100 * NANOS_PER_MS..=1_500 * NANOS_PER_MS);
        self.close_links(world, FaultKind::Isolate, duration_nanos, links.collect());
    }

    /// Schedules the restart of a node that has stopped by itself.
    pub(crate) fn on_node_stopped(
        &mut self,
        world: &mut dyn AnyWorld,
        node_index: usize,
        kind: FaultKind,
    ) {
        self.count_fault(kind);
        if !self.is_frozen {
            let delay_nanos = self.restart_rng.within(NANOS_PER_MS..=1_000 * NANOS_PER_MS);
            self.schedule_repair(world, delay_nanos, Repair::Restart(node_index));
        }
    }

    /// Applies the scheduled repair `repair_index`.
    pub(crate) fn heal(
        &mut self,
        world: &mut dyn AnyWorld,
        repair_index: u32,
    ) -> Result<(), Violation> {
        if self.is_frozen {
            return Ok(());
        }
        let Some(repair) = self.repairs.get_mut(repair_index as usize).and_then(Option::take)
        else {
            return Ok(());
        };
        match repair {
            Repair::Restart(node_index) => {
                if world.start(node_index)? {
                    self.count_fault(FaultKind::Restart);
                }
            }
            Repair::Resume(node_index) => {
                world.trace_event(Some(node_index), || fault_event("resumes".into()));
                world.resume(node_index)?;
            }
            Repair::OpenLinks(links) => {
                for (from, to) in links {
                    world.network.open(from, to);
                }
            }
            Repair::ResetNetwork(kind) => {
                let config = &mut world.network.config;
                match kind {
                    FaultKind::Drop => config.drop = Rate(0),
                    FaultKind::Dup => config.dup = Rate(0),
                    FaultKind::Reorder => config.reorder = Rate(0),
                    _ => config.slower = 1,
                }
            }
            Repair::ResetSpeed(node_index) => world.nodes[node_index].processing_delay_nanos = 0,
            Repair::ResetClock(node_index) => world.set_clock_rate(node_index, Clock::NORMAL_RATE),
            Repair::FreeSpace(node_index) => {
                world.trace_event(Some(node_index), || {
                    fault_event("the disk has space again".into())
                });
                world.clear_disk_full(node_index);
            }
            Repair::ResetDiskLatency(node_index) => {
                world.nodes[node_index].disk.extra_latency_nanos = 0
            }
        }
        Ok(())
    }

    /// Starts the liveness phase: heals `core_nodes`, and leaves all other faults in place forever.
    pub(crate) fn freeze(
        &mut self,
        world: &mut dyn AnyWorld,
        core_nodes: &[usize],
    ) -> Result<(), Violation> {
        self.is_frozen = true;
        world.crash_rng = None;
        world.network.protect(core_nodes);
        for &node_index in core_nodes {
            let node = &mut world.nodes[node_index];
            node.processing_delay_nanos = 0;
            node.disk.extra_latency_nanos = 0;
            node.disk.fails_next_sync = false;
            world.set_clock_rate(node_index, Clock::NORMAL_RATE);
            world.clear_disk_full(node_index);
            if world.nodes[node_index].pause_depth > 0 {
                world.nodes[node_index].pause_depth = 1;
                world.resume(node_index)?;
            }
            world.start(node_index)?;
        }
        Ok(())
    }

    /// Adds the faults that the network and the disks counted.
    pub(crate) fn collect_counts(&mut self, world: &dyn AnyWorld) {
        let fault_counts = world.network.fault_counts;
        let (lost_count, torn_count) = world.loss_counts;
        for (kind, count) in [
            (FaultKind::Drop, fault_counts.dropped),
            (FaultKind::Dup, fault_counts.duplicated),
            (FaultKind::Reorder, fault_counts.reordered),
            (FaultKind::Delay, fault_counts.delayed),
            (FaultKind::Lost, lost_count),
            (FaultKind::Torn, torn_count),
        ] {
            if count > 0 {
                *self.injected_counts.entry(kind).or_default() += count;
            }
        }
    }
}
