//! A state of the modelled cluster. Unchanged nodes are shared between states and hashed only once.

use super::Checkable;
use crate::{Boot, Lsn, NodeId, Stepper, Violation};
use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};
use core::{
    fmt,
    hash::{BuildHasher as _, Hash, Hasher},
};
use foldhash::quality::FixedState;

/// A message that was sent.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Envelope<M> {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The content.
    pub message: M,
}

/// A hash that is stable across runs. Not SipHash, which takes a third of the exploration time in a
/// test build.
fn fingerprint(value: &impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// A value with its fingerprint.
pub(super) type Fingerprinted<T> = (u64, Arc<T>);

pub(super) fn with_fingerprint<T: Hash>(value: T) -> Fingerprinted<T> {
    (fingerprint(&value), Arc::new(value))
}

/// A multiset of values that need not be `Ord`. Sorted by fingerprint, so equal multisets have the
/// same order.
pub(super) struct Multiset<T>(Vec<Fingerprinted<T>>);

impl<T> Clone for Multiset<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Hash + Eq> Multiset<T> {
    pub(super) const EMPTY: Self = Self(Vec::new());

    /// Adds a value. With `skip_if_present`, does nothing if it is already present.
    pub(super) fn add(&mut self, entry: &Fingerprinted<T>, skip_if_present: bool) {
        let start = self.0.partition_point(|(fingerprint, _)| *fingerprint < entry.0);
        let mut same_fingerprint = self.0[start..].iter().take_while(|other| other.0 == entry.0);
        match same_fingerprint.position(|other| other.1 == entry.1) {
            Some(_) if skip_if_present => {}
            Some(position) => self.0.insert(start + position, self.0[start + position].clone()),
            None => self.0.insert(start, entry.clone()),
        }
    }

    pub(super) fn remove(&mut self, value: &Arc<T>) {
        // The value almost always comes from this multiset, so try pointer equality first.
        let position_by_pointer = self.iter().position(|other| Arc::ptr_eq(other, value));
        if let Some(position) =
            position_by_pointer.or_else(|| self.iter().position(|other| other == value))
        {
            self.0.remove(position);
        }
    }

    /// Removes values for which `should_keep` does not hold.
    pub(super) fn retain(&mut self, should_keep: impl Fn(&T) -> bool) {
        self.0.retain(|(_, value)| should_keep(value));
    }

    /// All values, with equal ones adjacent.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<T>> + '_ {
        self.0.iter().map(|(_, value)| value)
    }

    /// All distinct values.
    pub(super) fn distinct(&self) -> impl Iterator<Item = &Arc<T>> + '_ {
        self.0.chunk_by(|a, b| a == b).map(|duplicates| &duplicates[0].1)
    }
}

impl<T: Eq> PartialEq for Multiset<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Hash for Multiset<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.len().hash(state);
        self.0.iter().for_each(|(fingerprint, _)| fingerprint.hash(state));
    }
}

/// A node with its disk.
pub struct Node<A: Checkable> {
    pub(super) boot: Boot,
    pub(super) protocol: A,
    pub(super) stepper: Stepper<A>,
    pub(super) timers: BTreeSet<A::Timer>,
    /// Every record that was ever durable. A record's LSN is its 1-based position.
    pub(super) durable_records: Vec<A::Record>,
    /// Records written but not yet known to be durable.
    pub(super) unsynced_records: Vec<A::Record>,
    /// Records before this LSN are dropped at the next start.
    pub(super) released_before: Lsn,
    pub(super) fingerprint: u64,
}

impl<A: Checkable> Node<A> {
    /// The protocol's current state.
    pub const fn protocol(&self) -> &A {
        &self.protocol
    }

    /// The node's incarnation, from 1.
    pub const fn boot(&self) -> Boot {
        self.boot
    }

    /// Every record that was ever durable on the node, in order.
    pub fn records(&self) -> impl Iterator<Item = &A::Record> + '_ {
        self.durable_records.iter()
    }

    /// Recomputes the fingerprint. Must be called after every change.
    pub(super) fn update_fingerprint(&mut self) {
        let new_fingerprint = fingerprint(&self.comparison_key());
        self.fingerprint = new_fingerprint;
    }

    fn comparison_key(&self) -> impl Hash + Eq + '_ {
        (
            self.boot,
            &self.protocol,
            (&self.stepper, &self.timers),
            (&self.durable_records, &self.unsynced_records, self.released_before),
        )
    }
}

impl<A: Checkable> Clone for Node<A> {
    fn clone(&self) -> Self {
        Self {
            boot: self.boot,
            protocol: self.protocol.clone(),
            stepper: self.stepper.clone(),
            timers: self.timers.clone(),
            durable_records: self.durable_records.clone(),
            unsynced_records: self.unsynced_records.clone(),
            released_before: self.released_before,
            fingerprint: self.fingerprint,
        }
    }
}

impl<A: Checkable> PartialEq for Node<A> {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint && self.comparison_key() == other.comparison_key()
    }
}

// With `Eq`, `Arc` compares by pointer first.
impl<A: Checkable> Eq for Node<A> {}

impl<A: Checkable> Hash for Node<A> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.fingerprint.hash(state);
    }
}

/// One state of the cluster.
pub struct State<A: Checkable> {
    pub(super) node_ids: Arc<[NodeId]>,
    pub(super) nodes: Vec<Arc<Node<A>>>,
    pub(super) network: Multiset<Envelope<A::Message>>,
    pub(super) events: Multiset<(NodeId, A::Event)>,
    /// Bit set of the requests already made.
    pub(super) requests_made_mask: u32,
    /// Bit set of the nodes that are down. Only under
    /// [`World::synchronous`](super::World::synchronous).
    pub(super) down_mask: u32,
    pub(super) crash_count: u8,
    pub(super) timers_fired: u8,
    pub(super) duplicate_delivery_count: u8,
    pub(super) reclaim_count: u8,
    /// The number of unreachability reports that changed the state.
    pub(super) unreachable_report_count: u8,
    /// A panic or an unrecoverable disk, in the step that led here.
    pub(super) violation: Option<Violation>,
}

impl<A: Checkable> State<A> {
    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node<A>)> + '_ {
        let nodes = self.nodes.iter().map(|node| &**node);
        self.node_ids.iter().copied().zip(nodes)
    }

    /// Messages that can still arrive.
    pub fn network(&self) -> impl ExactSizeIterator<Item = &Envelope<A::Message>> + '_ {
        self.network.0.iter().map(|(_, envelope)| &**envelope)
    }

    /// The events reported to each node's application, without duplicates.
    pub fn told(&self) -> impl Iterator<Item = (NodeId, &A::Event)> + '_ {
        self.events.iter().map(|event| (event.0, &event.1))
    }

    /// The number of crashes so far.
    pub const fn crashes(&self) -> u8 {
        self.crash_count
    }
}

impl<A: Checkable> Clone for State<A> {
    fn clone(&self) -> Self {
        Self {
            node_ids: self.node_ids.clone(),
            nodes: self.nodes.clone(),
            network: self.network.clone(),
            events: self.events.clone(),
            requests_made_mask: self.requests_made_mask,
            down_mask: self.down_mask,
            crash_count: self.crash_count,
            timers_fired: self.timers_fired,
            duplicate_delivery_count: self.duplicate_delivery_count,
            reclaim_count: self.reclaim_count,
            unreachable_report_count: self.unreachable_report_count,
            violation: self.violation.clone(),
        }
    }
}

impl<A: Checkable> PartialEq for State<A> {
    fn eq(&self, other: &Self) -> bool {
        self.nodes == other.nodes
            && self.network == other.network
            && self.events == other.events
            && self.requests_made_mask == other.requests_made_mask
            && self.down_mask == other.down_mask
            && self.crash_count == other.crash_count
            && self.timers_fired == other.timers_fired
            && self.duplicate_delivery_count == other.duplicate_delivery_count
            && self.reclaim_count == other.reclaim_count
            && self.unreachable_report_count == other.unreachable_report_count
            && self.violation == other.violation
    }
}

impl<A: Checkable> Hash for State<A> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.nodes.iter().for_each(|node| node.hash(state));
        self.network.hash(state);
        self.events.hash(state);
        (self.requests_made_mask, self.down_mask, self.crash_count, self.timers_fired).hash(state);
        (self.duplicate_delivery_count, self.reclaim_count, self.unreachable_report_count)
            .hash(state);
        self.violation.is_some().hash(state);
    }
}

impl<A: Checkable> fmt::Debug for State<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, node) in self.nodes() {
            writeln!(f, "node {id}, boot {}: {:?}", node.boot, node.protocol)?;
            writeln!(
                f,
                "  on disk {:?}, pending {:?}",
                node.durable_records, node.unsynced_records
            )?;
        }
        for envelope in self.network() {
            writeln!(f, "{envelope:?}")?;
        }
        self.told().try_for_each(|event| writeln!(f, "told {event:?}"))
    }
}
