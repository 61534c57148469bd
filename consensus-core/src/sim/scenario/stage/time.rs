//! Timed execution, in which messages, disks and timers take as long as configured.

use super::ScenarioCluster;
use crate::{
    Algorithm, Lsn, NodeId,
    fault::Rate,
    sim::{
        chance::{Chance, TraceHash},
        scenario::{
            play::Words,
            step::{Link, NodeSelector, SyncMode},
        },
        trace::What,
        world::{AnyWorld as _, Packet, World, purpose},
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::{hash::Hasher as _, time::Duration};

const NANOS_PER_MS: u64 = 1_000_000;

/// Sync durations, and link delays and loss rates.
pub(super) struct Timing {
    seed: u64,
    pub(super) sync_modes: Vec<SyncMode>,
    /// For each node, the end time and last LSN of the sync in progress.
    pub(super) syncs_in_flight: Vec<Option<(u64, Lsn)>>,
    /// Each link's delay in nanoseconds, and its loss rate.
    link_settings: Vec<(u64, Rate)>,
}

impl Timing {
    pub(super) fn new(node_count: usize) -> Self {
        Self {
            seed: 1,
            sync_modes: vec![SyncMode::Immediate; node_count],
            syncs_in_flight: vec![None; node_count],
            link_settings: vec![(NANOS_PER_MS, Rate(0)); node_count * node_count],
        }
    }

    /// Makes manually controlled disks sync on their own again, and stops message loss.
    pub(super) fn heal(&mut self) {
        for sync_mode in &mut self.sync_modes {
            if *sync_mode == SyncMode::Manual {
                *sync_mode = SyncMode::Immediate;
            }
        }
        self.link_settings.iter_mut().for_each(|link| link.1 = Rate(0));
    }

    fn delay_and_loss_rate(&self, from: usize, to: usize) -> (u64, Rate) {
        self.link_settings[from * self.sync_modes.len() + to]
    }

    /// A random number generator seeded by the ID of one message or sync. Its values thus depend
    /// neither on other events nor on how time is divided into steps.
    fn rng_for(&self, purpose: u64, id: u64) -> Chance {
        let mut hash = TraceHash::default();
        hash.write_u64(self.seed);
        hash.write_u64(id);
        Chance::new(hash.finish(), purpose)
    }

    /// A random duration between 80 % and 120 % of `duration_nanos`.
    fn jittered(&self, duration_nanos: u64, purpose: u64, id: u64) -> u64 {
        let min_nanos = duration_nanos - duration_nanos / 5;
        self.rng_for(purpose, id).within(min_nanos..=duration_nanos + duration_nanos / 5)
    }
}

/// The next event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum NextEvent {
    Synced(usize),
    Arrival(u64, u32),
    Timer(usize),
}

impl<A: Algorithm, W: Words<A>> ScenarioCluster<A, W> {
    /// Reseeds all random number generators.
    pub(super) fn reseed(&mut self, seed: u64) {
        self.timing.seed = seed;
        self.rng = Chance::new(seed, 1);
        self.world.timer_rng = Chance::new(seed, purpose::TIMER);
    }

    /// When a message arrives.
    fn arrival_time(&self, packet: &Packet<A::Message>) -> u64 {
        let release = self.release_times.iter().rev().find(|(id, _)| *id == packet.id);
        let departed_at = release.map_or(packet.sent_at, |(_, released_at)| *released_at);
        let (delay_nanos, _) =
            self.timing.delay_and_loss_rate(packet.from.into(), packet.to.into());
        departed_at + self.timing.jittered(delay_nanos, purpose::NETWORK, packet.id)
    }

    fn next_due_event(&self) -> Option<(u64, NextEvent)> {
        let syncs = self.timing.syncs_in_flight.iter().enumerate();
        let syncs = syncs
            .filter_map(|(node_index, sync)| Some(((*sync)?.0, NextEvent::Synced(node_index))));
        let deliverable_slots = self.deliverable_slots();
        let packets = self.world.typed.in_flight().into_iter();
        let arrivals = packets.filter(|(slot, _)| deliverable_slots.contains(slot));
        let arrivals = arrivals
            .map(|(slot, packet)| (self.arrival_time(packet), NextEvent::Arrival(packet.id, slot)));
        let next_timer = self.next_timer();
        let next_timer = next_timer
            .map(|(due_at, node_index)| (due_at.as_nanos(), NextEvent::Timer(node_index)));
        syncs.chain(arrivals).chain(next_timer).min()
    }

    /// The time until the next event, or `None` if there is none.
    pub(in crate::sim::scenario) fn time_until_next_event(&self) -> Option<Duration> {
        let (due_at, _) = self.next_due_event()?;
        Some(Duration::from_nanos(due_at.saturating_sub(self.world.now)))
    }

    /// The arrival times of the messages in flight, if no step intervenes.
    pub(in crate::sim::scenario) fn arrivals(&self) -> Vec<(u64, Option<u64>)> {
        let deliverable_slots = self.deliverable_slots();
        let packets = self.world.typed.in_flight().into_iter();
        packets
            .map(|(slot, packet)| {
                let is_deliverable = deliverable_slots.contains(&slot);
                (packet.id, is_deliverable.then(|| self.arrival_time(packet)))
            })
            .collect()
    }

    pub(super) fn pass_time(&mut self, duration: Duration) -> Result<(), String> {
        let end_nanos = self.world.now + duration.as_nanos() as u64;
        self.settle()?;
        while let Some((due_at, event)) = self.next_due_event()
            && due_at <= end_nanos
        {
            self.world.now = self.world.now.max(due_at);
            match event {
                NextEvent::Synced(node_index) => self.finish_sync(node_index)?,
                NextEvent::Arrival(id, slot) => self.on_arrival(id, slot)?,
                NextEvent::Timer(node_index) => self.expire(self.world.now(), node_index)?,
            }
            self.settle()?;
        }
        self.world.now = end_nanos;
        Ok(())
    }

    /// Extends the last step, a `pass`, and changes its text to `line`.
    pub(in crate::sim::scenario) fn extend_pass(
        &mut self,
        duration: Duration,
        line: &str,
    ) -> Result<(), String> {
        let trace = self.world.trace.iter_mut().flatten();
        let last_note = trace.rev().find_map(|event| match &mut event.what {
            What::Note(text) => Some(text),
            _ => None,
        });
        if let Some(note) = last_note {
            *note = line.to_string();
        }
        self.pass_time(duration)
    }

    pub(in crate::sim::scenario) fn world(&self) -> &World<A> {
        &self.world.typed
    }

    fn finish_sync(&mut self, node_index: usize) -> Result<(), String> {
        match self.timing.syncs_in_flight[node_index].take() {
            Some((_, target_lsn)) => {
                let result = self.world.driver().on_sync_finished(node_index, target_lsn);
                result.map_err(|violation| violation.to_string())
            }
            None => Ok(()),
        }
    }

    fn on_arrival(&mut self, id: u64, slot: u32) -> Result<(), String> {
        let Some(packet) = self.world.typed.take_packet(slot) else {
            return Ok(());
        };
        self.release_times.retain(|(released_id, _)| *released_id != id);
        let (from, to) = (usize::from(packet.from), usize::from(packet.to));
        let (_, loss_rate) = self.timing.delay_and_loss_rate(from, to);
        let is_lost = self.timing.rng_for(purpose::FAULT, id).hits(loss_rate);
        if is_lost || !self.world.network.is_open(from, to) {
            self.trace_loss(&packet);
            return Ok(());
        }
        let result = self.world.driver().deliver_packet(packet);
        result.map_err(|violation| violation.to_string())
    }

    /// Finds a node whose disk has unsynced records and syncs on its own.
    pub(super) fn next_automatic_sync(&self) -> Option<usize> {
        (0..self.timing.sync_modes.len()).find(|node_index| {
            let node = &self.world.nodes[*node_index];
            let is_syncing = self.timing.syncs_in_flight[*node_index].is_some();
            let needs_sync = node.disk.is_dirty() && (!self.syncs_take_time || !is_syncing);
            node.is_up
                && match self.timing.sync_modes[*node_index] {
                    SyncMode::Manual => false,
                    SyncMode::Immediate => node.disk.is_dirty(),
                    SyncMode::Delayed(_) => needs_sync || is_syncing && !self.syncs_take_time,
                }
        })
    }

    /// Syncs a disk after its configured duration, or immediately if it has none or the cluster
    /// runs freely.
    pub(super) fn sync_automatically(&mut self, node_index: usize) -> Result<(), String> {
        let now = self.world.now;
        match self.timing.sync_modes[node_index] {
            SyncMode::Delayed(duration_nanos) if self.syncs_take_time => {
                let target_lsn = self.world.nodes[node_index].disk.start_sync();
                let sync_id = target_lsn.0 << 8 | node_index as u64;
                let duration_nanos = self.timing.jittered(duration_nanos, purpose::DISK, sync_id);
                self.timing.syncs_in_flight[node_index] = Some((now + duration_nanos, target_lsn));
                Ok(())
            }
            SyncMode::Delayed(_) if self.timing.syncs_in_flight[node_index].is_some() => {
                self.finish_sync(node_index)
            }
            _ => self.sync(node_index).map(|_| ()),
        }
    }

    /// The directed links that `link` selects.
    fn selected_links(&self, link: &Link) -> Result<Vec<(usize, usize)>, String> {
        let indexes_of = |endpoint: Option<NodeId>| match endpoint {
            Some(node) => self.node_indexes(NodeSelector::One(node)),
            None => self.node_indexes(NodeSelector::All),
        };
        let (from, to) = (indexes_of(link.from)?, indexes_of(link.to)?);
        let pairs = from.iter().flat_map(|from| to.iter().map(|to| (*from, *to)));
        let mut pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        if link.is_bidirectional {
            let reversed_pairs: Vec<_> = pairs.iter().map(|(from, to)| (*to, *from)).collect();
            pairs.extend(reversed_pairs);
        }
        Ok(pairs)
    }

    pub(super) fn set_delay(&mut self, link: &Link, duration: Duration) -> Result<(), String> {
        for (from, to) in self.selected_links(link)? {
            let node_count = self.timing.sync_modes.len();
            self.timing.link_settings[from * node_count + to].0 = duration.as_nanos() as u64;
        }
        Ok(())
    }

    pub(super) fn set_loss_rate(&mut self, link: &Link, rate: Rate) -> Result<(), String> {
        for (from, to) in self.selected_links(link)? {
            let node_count = self.timing.sync_modes.len();
            self.timing.link_settings[from * node_count + to].1 = rate;
        }
        Ok(())
    }

    pub(super) fn cut(&mut self, link: &Link) -> Result<(), String> {
        for (from, to) in self.selected_links(link)? {
            if self.world.network.is_open(from, to) {
                self.world.network.close(from, to);
            }
        }
        Ok(())
    }

    pub(super) fn heal_link(&mut self, link: &Link) -> Result<(), String> {
        for (from, to) in self.selected_links(link)? {
            self.world.network.open(from, to);
        }
        Ok(())
    }

    /// Whether the link from `from` to `to` is open.
    pub(in crate::sim::scenario) fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        match (self.node_index(from), self.node_index(to)) {
            (Ok(from), Ok(to)) => self.world.network.is_open(from, to),
            _ => false,
        }
    }

    pub(super) fn pause(&mut self, targets: NodeSelector) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            let node = &mut self.world.nodes[node_index];
            if !node.is_up || node.pause_depth > 0 {
                return Err("it is not running".to_string());
            }
            node.pause_depth = 1;
            let text = "pauses".to_string();
            self.world.trace_event(Some(node_index), || What::Fault(text));
        }
        Ok(())
    }

    pub(super) fn resume(&mut self, targets: NodeSelector) -> Result<(), String> {
        for node_index in self.node_indexes(targets)? {
            if self.world.nodes[node_index].pause_depth == 0 {
                return Err("it is not paused".to_string());
            }
            let text = "goes on".to_string();
            self.world.trace_event(Some(node_index), || What::Fault(text));
            let result = self.world.resume(node_index);
            result.map_err(|violation| format!("{violation}"))?;
        }
        Ok(())
    }
}
