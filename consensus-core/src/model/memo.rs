//! Memoizes the steps of individual nodes.
//!
//! A million cluster states are composed of a few thousand node states. Protocols are
//! deterministic, so each step of a node is run once and looked up afterwards. Equal nodes are
//! interchangeable, as equal states are in the search.

use super::{
    Checkable, Envelope, World,
    state::{Entry, Node, entry},
};
use crate::{Boot, Input, Lsn, NodeId, Outlet, Protocol, Stepper, Time, Violation};
use alloc::{boxed::Box, collections::BTreeSet, format, sync::Arc, vec::Vec};
use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum cached steps, since each may keep a node in memory. Entries are never evicted: the
/// checker reconstructs paths by repeating their steps, which must yield identical nodes.
const STEPS_MAX: usize = 1 << 19;

/// The cause of one node's step. Generic over the protocol's associated types, so that traits can
/// be derived.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Cause<M, R, T> {
    Start,
    Receive(Arc<Envelope<M>>),
    Request(R),
    /// A timer expires, if it is set.
    Fire(T),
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
    pub(super) messages: Vec<Entry<Envelope<A::Message>>>,
    /// Only the events that the world [remembers](World::remember).
    pub(super) events: Vec<Entry<(NodeId, A::Event)>>,
}

/// The step cache. Boxed, so that a world is `Unpin` for any timer type.
pub(super) struct Memo<A: Checkable>(Box<Mutex<Tables<A>>>);

/// A node with its index in the world, because nodes with different configurations may compare
/// equal.
type IndexedNode<A> = (usize, Arc<Node<A>>);

type Key<A> = (IndexedNode<A>, CauseOf<A>);

struct Tables<A: Checkable> {
    steps: HashMap<Key<A>, Arc<Step<A>>, FixedState>,
    /// Interned nodes. Many steps lead to the same node, which is then stored once and compared by
    /// address.
    nodes: HashSet<IndexedNode<A>, FixedState>,
}

impl<A: Checkable> Default for Memo<A> {
    fn default() -> Self {
        let (steps, nodes) = Default::default();
        Self(Box::new(Mutex::new(Tables { steps, nodes })))
    }
}

impl<A: Checkable> Memo<A> {
    fn tables(&self) -> MutexGuard<'_, Tables<A>> {
        // Protocol code, which may panic, never runs under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Collects the messages, events and releases of a node.
struct Out<A: Checkable> {
    from: NodeId,
    is_recorded: fn(&A::Event) -> bool,
    messages: Vec<Entry<Envelope<A::Message>>>,
    events: Vec<Entry<(NodeId, A::Event)>>,
    released: Lsn,
}

impl<A: Checkable> Outlet<A::Message, A::Event> for Out<A> {
    fn message(&mut self, to: NodeId, message: A::Message) {
        let from = self.from;
        self.messages.push(entry(Envelope { from, to, message }));
    }

    fn event(&mut self, event: A::Event) {
        if (self.is_recorded)(&event) {
            self.events.push(entry((self.from, event)));
        }
    }

    fn release(&mut self, before: Lsn) {
        self.released = before.max(self.released);
    }
}

impl<A: Checkable> World<A> {
    /// Runs or looks up one step of `node`, whose index is `node_index`.
    ///
    /// # Errors
    /// If the node crashes and cannot recover from its disk.
    pub(super) fn step_of(
        &self,
        node_index: usize,
        node: &Arc<Node<A>>,
        cause: CauseOf<A>,
    ) -> Result<Arc<Step<A>>, Violation> {
        let key = ((node_index, Arc::clone(node)), cause);
        if let Some(cached) = self.memo.tables().steps.get(&key) {
            return Ok(Arc::clone(cached));
        }
        let mut step = self.run(node_index, node, &key.1)?;
        let mut tables = self.memo.tables();
        if tables.steps.len() >= STEPS_MAX {
            return Ok(Arc::new(step));
        }
        step.node = Arc::clone(&tables.nodes.get_or_insert((node_index, step.node)).1);
        let step = Arc::new(step);
        tables.steps.insert(key, Arc::clone(&step));
        Ok(step)
    }

    /// Handles one input as its own batch.
    fn run(
        &self,
        node_index: usize,
        before: &Node<A>,
        cause: &CauseOf<A>,
    ) -> Result<Step<A>, Violation> {
        let mut node = before.clone();
        let last = |node: &Node<A>| Lsn(node.durable.len() as u64);
        let input = match *cause {
            Cause::Start => Some(Input::Start),
            Cause::Receive(ref envelope) => Some(Input::Receive {
                from: envelope.from,
                message: envelope.message.clone(),
            }),
            Cause::Request(ref request) => Some(Input::Request(request.clone())),
            Cause::Fire(timer) => node.timers.remove(&timer).then_some(Input::Timer(timer)),
            Cause::Sync => {
                node.durable.append(&mut node.pending);
                Some(Input::Durable(last(&node)))
            }
            Cause::Unreachable(lost) => Some(Input::Unreachable(lost)),
            Cause::Reclaim => Some(Input::Reclaim(last(&node).next())),
            Cause::Crash(kept_records) => {
                node.durable
                    .extend_from_slice(&node.pending[..kept_records]);
                node = self.recover(
                    node_index,
                    Boot(node.boot.0 + 1),
                    node.durable,
                    node.released,
                )?;
                None
            }
            Cause::ForgetTimers => {
                node.timers.clear();
                None
            }
        };
        let mut out = Out::<A> {
            from: self.nodes[node_index].0,
            is_recorded: self.is_recorded,
            messages: Vec::new(),
            events: Vec::new(),
            released: node.released,
        };
        if let Some(input) = input {
            let (protocol, stepper) = (&mut node.protocol, &mut node.stepper);
            stepper.step(protocol, Time::ZERO, [input], &mut out);
            node.released = out.released;
            node.pending.extend(stepper.take_records().2);
            for (timer, after) in stepper.take_timers() {
                if after.is_some() {
                    node.timers.insert(timer);
                } else {
                    node.timers.remove(&timer);
                }
            }
        }
        node.seal();
        Ok(Step {
            node: Arc::new(node),
            messages: out.messages,
            events: out.events,
        })
    }

    /// Recovers the node at `node_index` from these records, without starting it.
    pub(super) fn recover(
        &self,
        node_index: usize,
        boot: Boot,
        durable: Vec<A::Record>,
        released: Lsn,
    ) -> Result<Node<A>, Violation> {
        let (id, config) = &self.nodes[node_index];
        let last = Lsn(durable.len() as u64);
        let numbered = durable.iter().enumerate();
        let records: Vec<_> = numbered
            .map(|(i, record)| (Lsn(i as u64 + 1), record.clone()))
            .skip_while(|(lsn, _)| *lsn < released)
            .collect();
        let recovered = A::recover(config.clone(), boot, records);
        let mut protocol = recovered.map_err(|error| Violation {
            property: "every prefix of the records is a legal state",
            detail: format!("node {id}: {error}"),
        })?;
        if let Some((_, disk)) = self.own_disks.iter().rfind(|(node, _)| node == id) {
            protocol.set_own_disk(*disk);
        }
        (self.prepare)(&mut protocol);
        let mut node = Node {
            boot,
            protocol,
            stepper: Stepper::new(last),
            timers: BTreeSet::new(),
            durable,
            pending: Vec::new(),
            released,
            print: 0,
        };
        node.seal();
        Ok(node)
    }
}
