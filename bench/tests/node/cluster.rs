//! A cluster of nodes on a seeded network, with stores that fail at a chosen call.

use bytes::Bytes;
use consensus_core::{
    Algorithm, DiskId, NodeId,
    node::{
        EventOf, MemoryStore, Node, NodeError, NodeOptions, NodeProtocol, Store, StoreError,
        WriteStatus,
    },
};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

pub(crate) const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TICK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) enum SyncMode {
    #[default]
    Immediate,
    /// Writes finish at random later ticks. Applications then save their states late too.
    Late,
    /// A planted bug: like `Late`, but the gate opens before the write has finished.
    EarlySend,
}

/// Counts the crash points of all stores: one before each call takes effect, and one after.
#[derive(Default)]
pub(crate) struct CrashPoints {
    pub(crate) passed_count: Cell<u64>,
    pub(crate) fail_at: Cell<Option<u64>>,
    pub(crate) sync_mode: Cell<SyncMode>,
}

/// Clones share the blocks, which therefore survive the node.
#[derive(Clone, Default)]
pub(crate) struct TestStore {
    pub(crate) blocks: Rc<RefCell<MemoryStore>>,
    unsynced: Rc<RefCell<Vec<(u64, Bytes)>>>,
    durable_block: Rc<Cell<u64>>,
    pub(crate) crash_points: Rc<CrashPoints>,
}

impl TestStore {
    fn with_crash_points<T>(
        &self,
        call: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let pass_crash_point = || {
            let point =
                self.crash_points.passed_count.replace(self.crash_points.passed_count.get() + 1);
            if self.crash_points.fail_at.get() == Some(point) { Err("power loss") } else { Ok(()) }
        };
        pass_crash_point()?;
        let result = call();
        pass_crash_point()?;
        result
    }

    pub(crate) fn is_late(&self) -> bool {
        self.crash_points.sync_mode.get() != SyncMode::Immediate
    }

    fn sync_first(&self, count: usize) {
        for (number, block) in self.unsynced.borrow_mut().drain(..count) {
            self.blocks.borrow_mut().append(number, &block).unwrap();
            self.durable_block.set(number);
        }
    }

    pub(crate) fn sync(&self) {
        let count = self.unsynced.borrow().len();
        self.sync_first(count);
    }

    /// Returns whether any write has finished.
    fn sync_some(&self, rng: &mut Pcg64) -> bool {
        let count = self.unsynced.borrow().len();
        // An early send does harm only if the write outlasts a round trip.
        let mean_ticks =
            if self.crash_points.sync_mode.get() == SyncMode::EarlySend { 8 } else { 2 };
        let finishes = count > 0 && rng.random_ratio(1, mean_ticks);
        if finishes {
            self.sync_first(rng.random_range(1..=count));
        }
        finishes
    }

    pub(crate) fn contents(&self) -> Vec<(u64, Bytes)> {
        self.blocks.borrow_mut().load().unwrap()
    }
}

impl Store for TestStore {
    fn id(&self) -> DiskId {
        self.blocks.borrow().id()
    }
    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.with_crash_points(|| Ok(self.contents()))
    }
    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.with_crash_points(|| {
            self.unsynced.borrow_mut().push((block_number, Bytes::copy_from_slice(block)));
            self.sync();
            Ok(())
        })
    }
    fn start_append(&mut self, block_number: u64, block: &[u8]) -> Result<WriteStatus, StoreError> {
        self.with_crash_points(|| {
            self.unsynced.borrow_mut().push((block_number, Bytes::copy_from_slice(block)));
            match self.crash_points.sync_mode.get() {
                SyncMode::Immediate => self.sync(),
                SyncMode::Late => return Ok(WriteStatus::Pending),
                SyncMode::EarlySend => {}
            }
            Ok(WriteStatus::Durable)
        })
    }
    fn poll_durable(&mut self) -> Result<u64, StoreError> {
        self.with_crash_points(|| Ok(self.durable_block.get()))
    }
    fn release(&mut self, before: u64) -> Result<(), StoreError> {
        // The planted bug must show in what the cluster does, and not as a damaged store.
        if self.crash_points.sync_mode.get() == SyncMode::EarlySend {
            self.sync();
        }
        self.with_crash_points(|| self.blocks.borrow_mut().release(before))
    }
}

/// The volatile state of one node's application, which asserts its contract's guarantees.
pub(crate) trait Application<P: NodeProtocol>: Default {
    /// The results that any node has ever reported.
    type History: Default;
    /// A part size at which its states have several parts.
    fn small_part_bytes(_: SyncMode) -> usize {
        3
    }
    /// Submits an operation with this unique number.
    fn submit(
        &mut self,
        node: &mut Node<P, TestStore>,
        submission_id: u64,
        history: &mut Self::History,
    );
    fn handle(
        &mut self,
        node: &mut Node<P, TestStore>,
        event: EventOf<P>,
        history: &mut Self::History,
    );
    /// The number of operations that have succeeded.
    fn success_count(history: &Self::History) -> usize;
    /// Whether the state has every result, and nothing unfinished.
    fn has_caught_up(&self, history: &Self::History) -> bool;
}

type Create<P> = fn(
    NodeId,
    TestStore,
    NodeOptions<<P as Algorithm>::Options>,
) -> Result<Node<P, TestStore>, NodeError>;

pub(crate) struct Cluster<P: NodeProtocol, A: Application<P>> {
    pub(crate) running_nodes: BTreeMap<NodeId, (Node<P, TestStore>, A)>,
    pub(crate) stores: BTreeMap<NodeId, TestStore>,
    pub(crate) history: A::History,
    pub(crate) options: NodeOptions<P::Options>,
    pub(crate) crash_points: Rc<CrashPoints>,
    /// Whether messages are lost, repeated and delayed.
    pub(crate) is_lossy: bool,
    pub(crate) isolated_node: Option<NodeId>,
    create: Create<P>,
    in_flight_messages: Vec<(NodeId, NodeId, Bytes)>,
    now: Duration,
    submitted_count: u64,
    rng: Pcg64,
}

impl<P: NodeProtocol, A: Application<P>> Cluster<P, A> {
    pub(crate) fn new(protocol_options: P::Options, seed: u64, fail_at: Option<u64>) -> Self {
        let mut options = NodeOptions::from(protocol_options);
        (options.seed, options.compact_bytes) = (seed, 200);
        Self::with_options(options, fail_at, |id, store, options| {
            Node::create(id, &MEMBERS, store, options)
        })
    }

    pub(crate) fn with_options(
        options: NodeOptions<P::Options>,
        fail_at: Option<u64>,
        create: Create<P>,
    ) -> Self {
        let seed = options.seed;
        let mut cluster = Self {
            running_nodes: BTreeMap::new(),
            stores: BTreeMap::new(),
            history: A::History::default(),
            options,
            crash_points: Rc::default(),
            is_lossy: false,
            isolated_node: None,
            create,
            in_flight_messages: Vec::new(),
            now: Duration::ZERO,
            submitted_count: 0,
            rng: Pcg64::seed_from_u64(seed),
        };
        cluster.crash_points.fail_at.set(fail_at);
        for id in MEMBERS {
            cluster.replace_store(id);
            cluster.restart(id);
        }
        cluster
    }

    pub(crate) fn replace_store(&mut self, id: NodeId) -> TestStore {
        let store = TestStore { crash_points: self.crash_points.clone(), ..TestStore::default() };
        self.stores.insert(id, store.clone());
        store
    }

    pub(crate) fn restart(&mut self, id: NodeId) {
        let (store, options) = (self.stores[&id].clone(), self.options.clone());
        store.sync_some(&mut self.rng);
        store.unsynced.take();
        let node = match Node::open(id, store.clone(), options.clone()) {
            Err(NodeError::BlankStore) => (self.create)(id, store, options),
            opened => opened,
        };
        match node {
            Err(NodeError::Store(_)) => self.restart(id),
            node => drop(self.running_nodes.insert(id, (node.unwrap(), A::default()))),
        }
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node<P, TestStore> {
        &mut self.running_nodes.get_mut(&id).unwrap().0
    }

    /// Submits an operation at every running node.
    pub(crate) fn submit(&mut self) {
        for (node, application) in self.running_nodes.values_mut() {
            self.submitted_count += 1;
            application.submit(node, self.submitted_count, &mut self.history);
        }
    }

    pub(crate) fn run_ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now += TICK_INTERVAL;
            self.deliver();
            self.step();
        }
    }

    fn deliver(&mut self) {
        for (from, to, bytes) in std::mem::take(&mut self.in_flight_messages) {
            let mut draw_fault = || self.is_lossy && self.rng.random_ratio(1, 16);
            if draw_fault() {
                self.in_flight_messages.push((from, to, bytes.clone()));
            }
            let is_lost = draw_fault() || [Some(from), Some(to)].contains(&self.isolated_node);
            if !is_lost && let Some((node, _)) = self.running_nodes.get_mut(&to) {
                node.receive(from, bytes);
            }
        }
    }

    fn step(&mut self) {
        let mut crashed_nodes = Vec::new();
        for (id, (node, application)) in &mut self.running_nodes {
            let has_synced = node.store().sync_some(&mut self.rng);
            if !has_synced && node.deadline().is_none_or(|deadline| deadline > self.now) {
                continue;
            }
            let send = |to, bytes: &[u8]| {
                self.in_flight_messages.push((*id, to, Bytes::copy_from_slice(bytes)))
            };
            match node.step(self.now, send) {
                Err(NodeError::Store(_)) => crashed_nodes.push(*id),
                result => result.unwrap(),
            }
            // The events of a failed step must be true as well.
            while let Some(event) = node.next_event() {
                application.handle(node, event, &mut self.history);
            }
        }
        if !crashed_nodes.is_empty() && self.rng.random() {
            crashed_nodes = self.running_nodes.keys().copied().collect();
        }
        crashed_nodes.into_iter().for_each(|id| self.restart(id));
    }

    #[track_caller]
    pub(crate) fn run_until(&mut self, goal: &str, mut is_reached: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1_000 {
            if is_reached(self) {
                return;
            }
            self.run_ticks(8);
        }
        panic!("timed out waiting for {goal}");
    }

    /// Submits operations until `count` more have succeeded.
    #[track_caller]
    pub(crate) fn complete_operations(&mut self, count: usize) {
        let target_successes = A::success_count(&self.history) + count;
        self.run_until("progress", |cluster| {
            cluster.submit();
            A::success_count(&cluster.history) >= target_successes
        });
    }

    #[track_caller]
    pub(crate) fn converge(&mut self) {
        self.run_ticks(8);
        self.run_until("equal states", |cluster| {
            cluster
                .running_nodes
                .values()
                .all(|(_, application)| application.has_caught_up(&cluster.history))
        });
    }
}
