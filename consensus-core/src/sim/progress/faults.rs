//! The faults of a run under pressure. They are few and sharp, and strike while calls are open.

use super::{Operation, Replica, node_id, runner::Runner};
use crate::{Contract, Violation, fault::FaultKind};
use alloc::vec::Vec;
use core::{mem, time::Duration};

/// Writes of this key conflict. No [unique number](Runner::unique_number) equals it.
const SHARED_KEY: u64 = 0;

/// The longest message on a path that drops large ones.
pub(super) const SMALL_MESSAGE_BYTES: usize = 2 << 10;

impl Runner<'_> {
    /// Mixes calls with faults, and leaves the last faults in place.
    pub(super) fn disturb(&mut self) -> Result<(), Violation> {
        for _ in 0..self.rng.within(0..=24) {
            let replica = self.draw_target();
            let node = replica.node_index;
            let peer = self.random_replica().node_index;
            match self.rng.below(14) {
                0..=5 => self.begin_some_calls(replica)?,
                6 => self.cut(FaultKind::Cut, [(node, peer)]),
                7 => self.cut(FaultKind::Cut, [(node, peer), (peer, node)]),
                8 => self.cut_off(node),
                9 | 10 => self.heal(&self.all_nodes())?,
                11 => self.crash(node),
                12 => {
                    self.crash(node);
                    self.heal(&[node])?;
                }
                _ if self.profile.contract == Contract::ReplicatedLog => {
                    self.call_once(replica, Operation::TransferLeadership(node_id(peer)))?;
                }
                _ => {}
            }
            self.pause()?;
        }
        Ok(())
    }

    /// Heals one quorum, which it returns, and breaks the other nodes or their links for good.
    pub(super) fn leave_one_quorum_healthy(&mut self) -> Result<Vec<usize>, Violation> {
        let mut quorum = self.all_nodes();
        let mut faulty_nodes = Vec::new();
        for _ in self.profile.write_quorum..quorum.len() {
            let replica = self.draw_target();
            if !self.is_fixed_coordinator(replica.node_index)? {
                self.begin_some_calls(replica)?;
                faulty_nodes.push(replica.node_index);
            }
        }
        quorum.retain(|node| !faulty_nodes.contains(node));
        self.heal(&quorum)?;
        self.pause()?;
        for node in faulty_nodes {
            let peer = self.random_replica().node_index;
            match self.rng.below(3) {
                0 => self.crash(node),
                1 => self.cut_off(node),
                _ => self.cut(FaultKind::Cut, [(node, peer), (peer, node)]),
            }
        }
        // One lost message must cost about one timeout, whatever its size.
        if self.rng.one_in(1, 2) {
            let value_bytes = self.shape.value_bytes;
            self.bandwidth().lose_next_message_of(value_bytes);
        }
        Ok(quorum)
    }

    /// Keeps a leader from committing, although a quorum responds to its heartbeats. Returns the nodes
    /// that stay healthy, which are a quorum.
    pub(super) fn hinder_leader(&mut self) -> Result<Vec<usize>, Violation> {
        let replica = self.random_replica();
        let leader = self.leader_of(replica);
        let mut quorum = self.all_nodes();
        quorum.retain(|node| *node != leader.node_index);
        let rotation = self.rng.below(quorum.len() as u64) as usize;
        quorum.rotate_left(rotation);
        if quorum.len() > self.profile.write_quorum && self.rng.one_in(2, 3) {
            // The leader hears just a quorum, which includes a hung disk.
            let hung_node = quorum.remove(0);
            self.cluster.note(format_args!("the disk of {} hangs", node_id(hung_node)));
            self.cluster.set_disk_hung(hung_node, true)?;
            for &peer in &quorum[self.profile.write_quorum.saturating_sub(2)..] {
                let links = [(leader.node_index, peer), (peer, leader.node_index)];
                let directions = [0..1, 1..2, 0..2][self.rng.below(3) as usize].clone();
                self.cut(FaultKind::Cut, links[directions].iter().copied());
            }
        } else {
            self.cluster.note(format_args!("{} loses large messages", node_id(leader.node_index)));
            for &peer in &quorum {
                let network = self.cluster.network();
                network.limit_message_size(leader.node_index, peer, SMALL_MESSAGE_BYTES);
            }
        }
        // With shards, some of these keys should belong to one that this node leads.
        for _ in 0..self.profile.log_count {
            let write = self.new_write(2 * SMALL_MESSAGE_BYTES, &self.all_nodes());
            self.call_once(leader, write)?;
        }
        self.pause()?;
        Ok(quorum)
    }

    /// Ends the faults of [`hinder_leader`](Self::hinder_leader).
    pub(super) fn end_hindrance(&mut self) -> Result<(), Violation> {
        for node in self.all_nodes() {
            self.cluster.set_disk_hung(node, false)?;
            for peer in self.all_nodes() {
                self.cluster.network().limit_message_size(node, peer, usize::MAX);
            }
        }
        self.heal(&self.all_nodes())
    }

    /// Starts the node if it has to be asked.
    fn is_fixed_coordinator(&mut self, node_index: usize) -> Result<bool, Violation> {
        if self.profile.elects_leader {
            return Ok(false);
        }
        self.heal(&[node_index])?;
        let status = self.cluster.status(Replica { group: 0, node_index });
        Ok(status.and_then(|status| status.leader) == Some(node_id(node_index)))
    }

    /// A replica, which is usually a leader.
    fn draw_target(&mut self) -> Replica {
        let replica = self.random_replica();
        if self.rng.one_in(1, 2) { self.leader_of(replica) } else { replica }
    }

    /// Lets time pass, from a fraction of a round trip to several elections.
    fn pause(&mut self) -> Result<(), Violation> {
        let millis_max = [1, 3, 3, 10, 10, 60, 400, 400, 2_000][self.rng.below(9) as usize];
        let duration = self.rng.span(Duration::ZERO..=Duration::from_millis(millis_max));
        self.run_for(duration)
    }

    pub(super) fn begin_some_calls(&mut self, replica: Replica) -> Result<(), Violation> {
        for _ in 0..self.rng.within(1..=3) {
            let operation = match self.rng.below(6) {
                0 => self.new_write(self.shape.value_bytes, &self.all_nodes()),
                1 if self.profile.contract != Contract::AtomicCommit => {
                    Operation::Read { key: self.unique_number() }
                }
                2 => {
                    let participants = self.all_nodes().into_iter().map(node_id).collect();
                    Operation::Write { key: SHARED_KEY, value: "x".into(), participants }
                }
                _ => self.new_write(1, &self.all_nodes()),
            };
            self.call_once(replica, operation)?;
        }
        Ok(())
    }

    pub(super) fn crash(&mut self, node_index: usize) {
        if self.is_up(node_index) {
            *self.outcome.faults.entry(FaultKind::Kill).or_default() += 1;
            self.cluster.crash(node_index);
            self.open_calls.retain(|_, call| call.replica.node_index != node_index);
        }
    }

    /// Closes all links of a node, in one direction or both.
    fn cut_off(&mut self, node: usize) {
        let outgoing = self.all_nodes().into_iter().map(|peer| (node, peer));
        let incoming = self.all_nodes().into_iter().map(|peer| (peer, node));
        match self.rng.below(4) {
            0 => self.cut(FaultKind::Mute, outgoing),
            1 => self.cut(FaultKind::Deaf, incoming),
            _ => self.cut(FaultKind::Isolate, outgoing.chain(incoming)),
        }
    }

    fn cut(&mut self, kind: FaultKind, links: impl IntoIterator<Item = (usize, usize)>) {
        let previous_count = self.cuts.len();
        for (from, to) in links.into_iter().filter(|(from, to)| from != to) {
            self.cluster.note(format_args!("cut from {} to {}", node_id(from), node_id(to)));
            self.cluster.network().close(from, to);
            self.cuts.push((from, to));
        }
        if self.cuts.len() > previous_count {
            *self.outcome.faults.entry(kind).or_default() += 1;
        }
    }

    /// A connection is lost at both ends if a node is down or either direction is closed.
    pub(super) fn report_lost_connections(&mut self) -> Result<(), Violation> {
        for node in self.all_nodes() {
            for peer in self.all_nodes() {
                let is_cut = self.cuts.contains(&(node, peer)) || self.cuts.contains(&(peer, node));
                if self.is_up(node) && (is_cut || !self.is_up(peer)) {
                    self.cluster.report_unreachable(node, node_id(peer))?;
                }
            }
        }
        Ok(())
    }

    /// Starts `nodes`, and opens the links between them.
    pub(super) fn heal(&mut self, nodes: &[usize]) -> Result<(), Violation> {
        for (from, to) in mem::take(&mut self.cuts) {
            if nodes.contains(&from) && nodes.contains(&to) {
                self.cluster.note(format_args!("heal from {} to {}", node_id(from), node_id(to)));
                self.cluster.network().open(from, to);
            } else {
                self.cuts.push((from, to));
            }
        }
        for &node in nodes {
            if !self.is_up(node) {
                self.cluster.start(node)?;
            }
        }
        Ok(())
    }
}
