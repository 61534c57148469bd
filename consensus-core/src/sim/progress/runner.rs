//! The clock and the clients of a run under pressure.

use super::{
    Cluster, Ending, Operation, Profile, Replica, Shape, faults::SMALL_MESSAGE_BYTES, node_id,
    node_index,
};
use crate::{
    Time, Violation,
    sim::{Chance, Outcome, world::purpose},
};
use alloc::{collections::BTreeMap, format, string::String, vec, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

/// The interval at which clients retry and conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Call {
    pub(super) replica: Replica,
    operation: Operation,
    /// If set, the client retries until the operation succeeds. It calls this node unless it was
    /// redirected.
    home_node: Option<usize>,
}

pub(super) struct Runner<'a> {
    pub(super) cluster: &'a mut dyn Cluster,
    pub(super) profile: &'a Profile,
    pub(super) shape: &'a Shape,
    pub(super) rng: Chance,
    pub(super) now: Time,
    pub(super) open_calls: BTreeMap<u64, Call>,
    /// The nodes that clients may choose from.
    pub(super) healthy_nodes: Vec<usize>,
    /// The closed directions of links.
    pub(super) cuts: Vec<(usize, usize)>,
    /// The bytes of the values that may still have to reach some node.
    pub(super) backlog_bytes: usize,
    pub(super) outcome: Outcome,
    last_number: u64,
    last_failure: Option<Ending>,
    /// Every value is a prefix of these bytes.
    filler: Bytes,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        seed: u64,
        cluster: &'a mut dyn Cluster,
        profile: &'a Profile,
        shape: &'a Shape,
    ) -> Self {
        Self {
            cluster,
            profile,
            shape,
            rng: Chance::new(seed, purpose::WORKLOAD),
            now: Time::ZERO,
            open_calls: BTreeMap::new(),
            healthy_nodes: Vec::new(),
            cuts: Vec::new(),
            backlog_bytes: 0,
            outcome: Outcome::default(),
            last_number: 0,
            last_failure: None,
            filler: vec![b'x'; shape.value_bytes.max(2 * SMALL_MESSAGE_BYTES)].into(),
        }
    }

    pub(super) fn all_nodes(&self) -> Vec<usize> {
        (0..self.shape.members.count()).collect()
    }

    pub(super) fn is_up(&self, node_index: usize) -> bool {
        self.cluster.status(Replica { group: 0, node_index }).is_some()
    }

    pub(super) fn random_replica(&mut self) -> Replica {
        Replica {
            group: self.rng.below(self.shape.group_count as u64) as usize,
            node_index: self.rng.below(self.shape.members.count() as u64) as usize,
        }
    }

    /// The leader or coordinator according to `replica`, or else `replica` itself.
    pub(super) fn leader_of(&self, replica: Replica) -> Replica {
        let leader = self.cluster.status(replica).and_then(|status| status.leader);
        Replica { node_index: leader.map_or(replica.node_index, node_index), ..replica }
    }

    pub(super) const fn unique_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// A write of a new key that needs only `nodes`.
    pub(super) fn new_write(&mut self, value_bytes: usize, nodes: &[usize]) -> Operation {
        self.backlog_bytes += value_bytes;
        Operation::Write {
            key: self.unique_number(),
            value: self.filler.slice(..value_bytes),
            participants: nodes.iter().copied().map(node_id).collect(),
        }
    }

    /// Makes one attempt, unless the node is down.
    pub(super) fn call_once(
        &mut self,
        replica: Replica,
        operation: Operation,
    ) -> Result<(), Violation> {
        if !self.is_up(replica.node_index) {
            return Ok(());
        }
        self.send(Call { replica, operation, home_node: None })
    }

    /// Calls a running node, and retries until the operation succeeds.
    pub(super) fn call_until_done(
        &mut self,
        replica: Replica,
        operation: Operation,
    ) -> Result<(), Violation> {
        self.send(Call { replica, operation, home_node: Some(replica.node_index) })
    }

    fn send(&mut self, call: Call) -> Result<(), Violation> {
        let id = self.unique_number();
        self.cluster.note(format_args!("call {id} at node {}", node_id(call.replica.node_index)));
        self.cluster.call(id, call.replica, call.operation.clone())?;
        // The caller checks the effect of a management request, which `Node` does not confirm.
        if matches!(call.operation, Operation::Write { .. } | Operation::Read { .. }) {
            self.open_calls.insert(id, call);
        }
        Ok(())
    }

    pub(super) fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        self.now = self.now + duration;
        for (id, ending) in self.cluster.run_until(self.now)? {
            let Some(mut call) = self.open_calls.remove(&id) else {
                continue;
            };
            self.cluster.note(format_args!("call {id} has ended: {ending:?}"));
            self.outcome.operations += u64::from(!matches!(ending, Ending::Rejected(_)));
            self.outcome.unknown += u64::from(ending == Ending::Unknown);
            let Some(home_node) = call.home_node.filter(|_| ending != Ending::Done) else {
                continue;
            };
            self.last_failure = Some(ending);
            // A faulty node may give a wrong hint for as long as its fault lasts.
            let is_home = call.replica.node_index == home_node;
            call.replica.node_index = match ending {
                Ending::Rejected(Some(hint)) if is_home && self.is_up(node_index(hint)) => {
                    node_index(hint)
                }
                // The leader may keep its quorum through other nodes, out of this node's reach.
                _ if self.profile.elects_leader && !self.profile.has_shards => {
                    let next_node = self.rng.pick(&self.healthy_nodes).unwrap_or(home_node);
                    *call.home_node.insert(next_node)
                }
                _ => home_node,
            };
            // The failed attempt may hold the lock of its key for as long as a fault lasts.
            if let Operation::Write { key, .. } = &mut call.operation {
                *key = self.unique_number();
            }
            self.send(call)?;
        }
        Ok(())
    }

    /// Describes an operation that a client still retries or waits for.
    pub(super) fn find_unserved_client(&self) -> Option<String> {
        let mut calls = self.open_calls.iter();
        let (id, home_node) = calls.find_map(|(id, call)| Some((id, call.home_node?)))?;
        Some(format!(
            "a client of node {} waits for call {id}; the last failure was {:?}",
            node_id(home_node),
            self.last_failure
        ))
    }

    /// Runs until `find_problem` finds nothing. `property` is violated if that takes over `limit`.
    pub(super) fn require_within(
        &mut self,
        property: &'static str,
        limit: Duration,
        find_problem: &dyn Fn(&Self) -> Option<String>,
    ) -> Result<(), Violation> {
        self.require_until(property, self.now, self.now + limit, find_problem)
    }

    /// Like [`Self::require_within`], for a wait that began at `started_at`.
    pub(super) fn require_until(
        &mut self,
        property: &'static str,
        started_at: Time,
        deadline: Time,
        find_problem: &dyn Fn(&Self) -> Option<String>,
    ) -> Result<(), Violation> {
        let limit = deadline.since(started_at);
        while let Some(problem) = find_problem(self) {
            if self.now >= deadline {
                return Err(Violation {
                    property,
                    detail: format!("after {limit:.1?}, {problem}"),
                });
            }
            self.run_for(POLL_INTERVAL)?;
        }
        self.count_check(property);
        Ok(())
    }

    pub(super) fn count_check(&mut self, property: &'static str) {
        *self.outcome.checks.entry(property).or_default() += 1;
    }
}
