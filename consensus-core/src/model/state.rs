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
pub(super) type Entry<T> = (u64, Arc<T>);

pub(super) fn entry<T: Hash>(value: T) -> Entry<T> {
    (fingerprint(&value), Arc::new(value))
}

/// A multiset of values that need not be `Ord`. Sorted by fingerprint, so that equal bags have the
/// same order.
pub(super) struct Bag<T>(Vec<Entry<T>>);

impl<T> Clone for Bag<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Hash + Eq> Bag<T> {
    pub(super) const EMPTY: Self = Self(Vec::new());

    /// Adds a value. With `unique`, does nothing if it is already present.
    pub(super) fn add(&mut self, entry: &Entry<T>, unique: bool) {
        let start = self.0.partition_point(|(print, _)| *print < entry.0);
        let mut same = self.0[start..]
            .iter()
            .take_while(|other| other.0 == entry.0);
        match same.position(|other| other.1 == entry.1) {
            Some(_) if unique => {}
            Some(position) => self
                .0
                .insert(start + position, self.0[start + position].clone()),
            None => self.0.insert(start, entry.clone()),
        }
    }

    pub(super) fn remove(&mut self, value: &Arc<T>) {
        // The value almost always comes from this bag, so try pointer equality first.
        let same = self.iter().position(|other| Arc::ptr_eq(other, value));
        if let Some(position) = same.or_else(|| self.iter().position(|other| other == value)) {
            self.0.remove(position);
        }
    }

    /// Removes values for which `keep` does not hold.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.0.retain(|(_, value)| keep(value));
    }

    /// All values, with equal ones adjacent.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<T>> + '_ {
        self.0.iter().map(|(_, value)| value)
    }

    /// All distinct values.
    pub(super) fn distinct(&self) -> impl Iterator<Item = &Arc<T>> + '_ {
        self.0.chunk_by(|a, b| a == b).map(|equal| &equal[0].1)
    }
}

impl<T: Eq> PartialEq for Bag<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Hash for Bag<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.len().hash(state);
        self.0.iter().for_each(|(print, _)| print.hash(state));
    }
}

/// A node with its disk.
pub struct Node<A: Checkable> {
    pub(super) boot: Boot,
    pub(super) protocol: A,
    pub(super) stepper: Stepper<A>,
    pub(super) timers: BTreeSet<A::Timer>,
    /// Every record that was ever durable. A record's LSN is its 1-based position.
    pub(super) durable: Vec<A::Record>,
    /// Records written but not yet known to be durable.
    pub(super) pending: Vec<A::Record>,
    /// Records before this LSN are dropped at the next start.
    pub(super) released: Lsn,
    pub(super) print: u64,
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
        self.durable.iter()
    }

    /// Recomputes the fingerprint. Must be called after every change.
    pub(super) fn seal(&mut self) {
        let print = fingerprint(&self.parts());
        self.print = print;
    }

    fn parts(&self) -> impl Hash + Eq + '_ {
        (
            self.boot,
            &self.protocol,
            (&self.stepper, &self.timers),
            (&self.durable, &self.pending, self.released),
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
            durable: self.durable.clone(),
            pending: self.pending.clone(),
            released: self.released,
            print: self.print,
        }
    }
}

impl<A: Checkable> PartialEq for Node<A> {
    fn eq(&self, other: &Self) -> bool {
        self.print == other.print && self.parts() == other.parts()
    }
}

// With `Eq`, `Arc` compares by pointer first.
impl<A: Checkable> Eq for Node<A> {}

impl<A: Checkable> Hash for Node<A> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.print.hash(state);
    }
}

/// One state of the cluster.
pub struct State<A: Checkable> {
    pub(super) ids: Arc<[NodeId]>,
    pub(super) nodes: Vec<Arc<Node<A>>>,
    pub(super) network: Bag<Envelope<A::Message>>,
    pub(super) events: Bag<(NodeId, A::Event)>,
    /// Bit set of the requests already made.
    pub(super) requests_made: u32,
    /// Bit set of the nodes that are down. Only under
    /// [`World::synchronous`](super::World::synchronous).
    pub(super) down: u32,
    pub(super) crashes: u8,
    pub(super) alarms: u8,
    pub(super) repeats: u8,
    pub(super) reclaims: u8,
    /// The number of unreachability reports that changed the state.
    pub(super) reports: u8,
    /// A panic or an unrecoverable disk, in the step that led here.
    pub(super) violation: Option<Violation>,
}

impl<A: Checkable> State<A> {
    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node<A>)> + '_ {
        let nodes = self.nodes.iter().map(|node| &**node);
        self.ids.iter().copied().zip(nodes)
    }

    /// Messages that can still arrive.
    pub fn network(&self) -> impl ExactSizeIterator<Item = &Envelope<A::Message>> + '_ {
        self.network.0.iter().map(|(_, envelope)| &**envelope)
    }

    /// The events reported to each node's application, without duplicates.
    #[doc(alias = "events")]
    pub fn told(&self) -> impl Iterator<Item = (NodeId, &A::Event)> + '_ {
        self.events.iter().map(|event| (event.0, &event.1))
    }

    /// The number of crashes so far.
    pub const fn crashes(&self) -> u8 {
        self.crashes
    }
}

impl<A: Checkable> Clone for State<A> {
    fn clone(&self) -> Self {
        Self {
            ids: self.ids.clone(),
            nodes: self.nodes.clone(),
            network: self.network.clone(),
            events: self.events.clone(),
            requests_made: self.requests_made,
            down: self.down,
            crashes: self.crashes,
            alarms: self.alarms,
            repeats: self.repeats,
            reclaims: self.reclaims,
            reports: self.reports,
            violation: self.violation.clone(),
        }
    }
}

impl<A: Checkable> PartialEq for State<A> {
    fn eq(&self, other: &Self) -> bool {
        self.nodes == other.nodes
            && self.network == other.network
            && self.events == other.events
            && self.requests_made == other.requests_made
            && self.down == other.down
            && self.crashes == other.crashes
            && self.alarms == other.alarms
            && self.repeats == other.repeats
            && self.reclaims == other.reclaims
            && self.reports == other.reports
            && self.violation == other.violation
    }
}

impl<A: Checkable> Hash for State<A> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.nodes.iter().for_each(|node| node.hash(state));
        self.network.hash(state);
        self.events.hash(state);
        (self.requests_made, self.down, self.crashes, self.alarms).hash(state);
        (self.repeats, self.reclaims, self.reports).hash(state);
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
                node.durable, node.pending
            )?;
        }
        for envelope in self.network() {
            writeln!(f, "{envelope:?}")?;
        }
        self.told()
            .try_for_each(|event| writeln!(f, "told {event:?}"))
    }
}
