//! Memoizes the steps of individual nodes.
//!
//! A million cluster states are composed of a few thousand node states. Protocols are
//! deterministic, so each step of a node is run once and looked up afterwards. Equal nodes are
//! interchangeable, as equal states are in the search.

use super::{
    Checkable, Envelope, World,
    state::{Fingerprinted, Node, with_fingerprint},
};
use crate::{Boot, Input, Lsn, NodeId, Outlet, Protocol, Stepper, Time, Violation};
use alloc::{boxed::Box, collections::BTreeSet, format, sync::Arc, vec::Vec};
use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum cached steps, since each may keep a node in memory. Entries are never evicted: the
/// checker reconstructs paths by repeating their steps, which must yield identical nodes.
const CACHED_STEPS_MAX: usize = 1 << 19;

/// The cause of one node's step. Generic over the protocol's associated types, so that traits can
/// be derived.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Cause<M, R, T> {
    Start,
    Receive(Arc<Envelope<M>>),
    Request(R),
    /// A timer expires, if it is set.
    FireTimer(T),
    Sync,
    Unreachable(NodeId),
    Reclaim,
    /// A crash that this many unsynced records survive. The node has not restarted yet.
    Crash(usize),
    /// Clears timers that can no longer expire.
    ForgetTimers,
}

pub(super) type CauseOf<A> =
    Cause<<A as Protocol>::Message, <A as Protocol>::Request, <A as Protocol>::Timer>;

/// A node after a step, and its output.
pub(super) struct Step<A: Checkable> {
    pub(super) node: Arc<Node<A>>,
    pub(super) messages: Vec<Fingerprinted<Envelope<A::Message>>>,
    /// Only the events that the world [remembers](World::remember).
    pub(super) events: Vec<Fingerprinted<(NodeId, A::Event)>>,
}

/// The step cache. Boxed, so that a world is `Unpin` for any timer type.
pub(super) struct StepCache<A: Checkable>(Box<Mutex<CacheTables<A>>>);

/// A node with its index in the world, because nodes with different configurations may compare
/// equal.
type IndexedNode<A> = (usize, Arc<Node<A>>);

type StepKey<A> = (IndexedNode<A>, CauseOf<A>);

struct CacheTables<A: Checkable> {
    steps: HashMap<StepKey<A>, Arc<Step<A>>, FixedState>,
    /// Interned nodes. Many steps lead to the same node, which is then stored once and compared by
    /// address.
    nodes: HashSet<IndexedNode<A>, FixedState>,
}

impl<A: Checkable> Default for StepCache<A> {
    fn default() -> Self {
        let (steps, nodes) = Default::default();
        Self(Box::new(Mutex::new(CacheTables { steps, nodes })))
    }
}

impl<A: Checkable> StepCache<A> {
    fn tables(&self) -> MutexGuard<'_, CacheTables<A>> {
        // Protocol code, which may panic, never runs under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Collects the messages, events and releases of a node.
struct StepOutlet<A: Checkable> {
    from: NodeId,
    is_recorded: fn(&A::Event) -> bool,
    messages: Vec<Fingerprinted<Envelope<A::Message>>>,
    events: Vec<Fingerprinted<(NodeId, A::Event)>>,
    released_before: Lsn,
}

impl<A: Checkable> Outlet<A::Message, A::Event> for StepOutlet<A> {
    fn message(&mut self, to: NodeId, message: A::Message) {
        let from = self.from;
        self.messages.push(with_fingerprint(Envelope { from, to, message }));
    }

    fn event(&mut self, event: A::Event) {
        if (self.is_recorded)(&event) {
            self.events.push(with_fingerprint((self.from, event)));
        }
    }

    fn release(&mut self, before_lsn: Lsn) {
        self.released_before = before_lsn.max(self.released_before);
    }
}

impl<A: Checkable> World<A> {
    /// Runs or looks up one step of `node`, whose index is `node_index`.
    ///
    /// # Errors
    /// If the node crashes and cannot recover from its disk.
    pub(super) fn cached_step(
        &self,
        node_index: usize,
        node: &Arc<Node<A>>,
        cause: CauseOf<A>,
    ) -> Result<Arc<Step<A>>, Violation> {
        let key = ((node_index, Arc::clone(node)), cause);
        if let Some(cached_step) = self.step_cache.tables().steps.get(&key) {
            return Ok(Arc::clone(cached_step));
        }
        let mut step = self.execute_step(node_index, node, &key.1)?;
        let mut tables = self.step_cache.tables();
        if tables.steps.len() >= CACHED_STEPS_MAX {
            return Ok(Arc::new(step));
        }
        step.node = Arc::clone(&tables.nodes.get_or_insert((node_index, step.node)).1);
        let step = Arc::new(step);
        tables.steps.insert(key, Arc::clone(&step));
        Ok(step)
    }

    /// Handles one input as its own batch.
    fn execute_step(
        &self,
        node_index: usize,
        node_before: &Node<A>,
        cause: &CauseOf<A>,
    ) -> Result<Step<A>, Violation> {
        let mut node = node_before.clone();
        let last_lsn = |node: &Node<A>| Lsn(node.durable_records.len() as u64);
        let input = match *cause {
            Cause::Start => Some(Input::Start),
            Cause::Receive(ref envelope) => {
                Some(Input::Receive { from: envelope.from, message: envelope.message.clone() })
            }
            Cause::Request(ref request) => Some(Input::Request(request.clone())),
            Cause::FireTimer(timer) => node.timers.remove(&timer).then_some(Input::Timer(timer)),
            Cause::Sync => {
                node.durable_records.append(&mut node.unsynced_records);
                Some(Input::Durable(last_lsn(&node)))
            }
            Cause::Unreachable(peer) => Some(Input::Unreachable(peer)),
            Cause::Reclaim => Some(Input::Reclaim(last_lsn(&node).next())),
            Cause::Crash(surviving_record_count) => {
                node.durable_records
                    .extend_from_slice(&node.unsynced_records[..surviving_record_count]);
                node = self.recover(
                    node_index,
                    Boot(node.boot.0 + 1),
                    node.durable_records,
                    node.released_before,
                )?;
                None
            }
            Cause::ForgetTimers => {
                node.timers.clear();
                None
            }
        };
        let mut outlet = StepOutlet::<A> {
            from: self.nodes[node_index].0,
            is_recorded: self.is_recorded,
            messages: Vec::new(),
            events: Vec::new(),
            released_before: node.released_before,
        };
        if let Some(input) = input {
            let (protocol, stepper) = (&mut node.protocol, &mut node.stepper);
            stepper.step(protocol, Time::ZERO, [input], &mut outlet);
            node.released_before = outlet.released_before;
            node.unsynced_records.extend(stepper.take_records().2);
            for (timer, delay) in stepper.take_timers() {
                if delay.is_some() {
                    node.timers.insert(timer);
                } else {
                    node.timers.remove(&timer);
                }
            }
        }
        node.update_fingerprint();
        Ok(Step { node: Arc::new(node), messages: outlet.messages, events: outlet.events })
    }

    /// Recovers the node at `node_index` from these records, without starting it.
    pub(super) fn recover(
        &self,
        node_index: usize,
        boot: Boot,
        durable_records: Vec<A::Record>,
        released_before: Lsn,
    ) -> Result<Node<A>, Violation> {
        let (id, config) = &self.nodes[node_index];
        let last_lsn = Lsn(durable_records.len() as u64);
        let indexed_records = durable_records.iter().enumerate();
        let records: Vec<_> = indexed_records
            .map(|(i, record)| (Lsn(i as u64 + 1), record.clone()))
            .skip_while(|(lsn, _)| *lsn < released_before)
            .collect();
        let recovery_result = A::recover(config.clone(), boot, records);
        let mut protocol = recovery_result.map_err(|error| Violation {
            property: "every prefix of the records is a legal state",
            detail: format!("node {id}: {error}"),
        })?;
        if let Some((_, disk)) = self.own_disks.iter().rfind(|(node, _)| node == id) {
            protocol.set_own_disk(*disk);
        }
        (self.before_start)(&mut protocol);
        let mut node = Node {
            boot,
            protocol,
            stepper: Stepper::new(last_lsn),
            timers: BTreeSet::new(),
            durable_records,
            unsynced_records: Vec::new(),
            released_before,
            fingerprint: 0,
        };
        node.update_fingerprint();
        Ok(node)
    }
}
