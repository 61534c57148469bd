//! A whole cluster on one thread, in which messages move between vectors and writes are durable
//! immediately. This measures the protocol alone.
//!
//! Each node in turn handles all its pending inputs as one batch, disk completions first, as a real
//! driver does. There is no clock: timers fire only when nothing else can happen, which is never in
//! the steady state.

use super::load::Load;
use super::timers::PendingTimers;
use consensus_core::{
    Algorithm, Boot, Effects, Gate, Input, Lsn, Members, NodeId, Outlet, Time, hot_vec,
};

/// A cluster counts as stuck after this many consecutive timers without a decision.
const TIMERS_MAX: usize = 100_000;

/// A cluster in memory.
#[derive(Debug)]
pub struct InMemory<A: Algorithm, L> {
    nodes: Vec<Node<A>>,
    world: World<A, L>,
    /// An empty inbox, swapped with the one that is being read.
    spare_inbox: Inbox<A>,
    now: Time,
    timers_fired: u64,
}

#[derive(Debug)]
struct Node<A: Algorithm> {
    id: NodeId,
    protocol: A,
    effects: Effects<A>,
    gate: Gate,
    /// The disk's latest completion, which supersedes earlier ones.
    durable_lsn: Option<Lsn>,
    timers: PendingTimers<A::Timer>,
}

/// A node's pending inputs. Messages are stored separately, because they are the most frequent
/// input and the most expensive to move.
#[derive(Debug)]
struct Inbox<A: Algorithm> {
    messages: Vec<(NodeId, A::Message)>,
    other_inputs: Vec<Input<A>>,
}

impl<A: Algorithm> Inbox<A> {
    const fn with_inputs(other_inputs: Vec<Input<A>>) -> Self {
        Self { messages: Vec::new(), other_inputs }
    }

    const fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.other_inputs.is_empty()
    }
}

/// Everything outside of the nodes.
#[derive(Debug)]
struct World<A: Algorithm, L> {
    inboxes: Vec<Inbox<A>>,
    decided_counts: Vec<u64>,
    load: L,
}

impl<A: Algorithm, L: Load<A>> InMemory<A, L> {
    /// Starts nodes 1 to `node_count` and waits until they accept commands.
    ///
    /// # Errors
    /// A message, if the options are invalid for these members.
    ///
    /// # Panics
    /// If the cluster gets stuck, which is a protocol bug.
    pub fn new(node_count: u16, options: &A::Options) -> Result<Self, String> {
        let members =
            Members::new((1..=node_count).map(NodeId)).map_err(|error| error.to_string())?;
        let start_node = |id| {
            let config = A::config(options, &members, id)?;
            let protocol = A::recover(config, Boot(1), []).map_err(|error| error.to_string())?;
            Ok::<_, String>(Node {
                id,
                protocol,
                effects: Effects::new(Lsn::ZERO),
                gate: Gate::new(Lsn::ZERO),
                durable_lsn: None,
                timers: PendingTimers::seeded(id.0.into()),
            })
        };
        let mut cluster = Self {
            nodes: members.iter().map(start_node).collect::<Result<_, _>>()?,
            world: World {
                inboxes: members.iter().map(|_| Inbox::with_inputs(vec![Input::Start])).collect(),
                decided_counts: vec![0; members.count()],
                load: L::new(node_count),
            },
            spare_inbox: Inbox::with_inputs(Vec::new()),
            now: Time::ZERO,
            timers_fired: 0,
        };
        cluster.run_until(|world| world.load.is_ready());
        Ok(cluster)
    }

    /// Proposes `count` commands. Returns once every node has decided all of them and no message is
    /// in flight.
    ///
    /// # Panics
    /// If the cluster gets stuck, which is a protocol bug.
    pub fn decide(&mut self, count: usize) {
        let World { inboxes, load, decided_counts } = &mut self.world;
        let target_decided_count = decided_counts[0] + count as u64;
        load.propose(count, &mut |node, request| {
            hot_vec::push(&mut inboxes[index_of(node)].other_inputs, Input::Request(request));
        });
        self.run_until(|world| {
            world.decided_counts.iter().all(|count| *count == target_decided_count)
        });
    }

    /// Timers that have fired so far: none in a steady state without failures.
    #[must_use]
    pub const fn timers_fired(&self) -> u64 {
        self.timers_fired
    }

    fn run_until(&mut self, is_done: impl Fn(&World<A, L>) -> bool) {
        for _ in 0..TIMERS_MAX {
            while self.run_pending_batches() {}
            if is_done(&self.world) {
                return;
            }
            if !self.fire_next_timers() {
                break;
            }
        }
        panic!("{} is stuck: decided {:?}", A::NAME, self.world.decided_counts);
    }

    /// Runs one batch at every node that has inputs. Returns whether there was any.
    fn run_pending_batches(&mut self) -> bool {
        let mut has_run_batch = false;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let inbox = &mut self.world.inboxes[index];
            if inbox.is_empty() && node.durable_lsn.is_none() {
                continue;
            }
            has_run_batch = true;
            core::mem::swap(&mut self.spare_inbox, inbox);
            node.run_batch(self.now, &mut self.spare_inbox, &mut self.world);
        }
        has_run_batch
    }

    /// Advances the time to the next timer. Returns whether there is one.
    #[cold]
    fn fire_next_timers(&mut self) -> bool {
        for node in &mut self.nodes {
            node.timers.apply_changes(self.now);
        }
        let deadline_of = |node: &Node<A>| node.timers.next_deadline();
        let Some(next_deadline) = self.nodes.iter().filter_map(deadline_of).min() else {
            return false;
        };
        self.now = self.now.max(next_deadline);
        for (node, inbox) in self.nodes.iter_mut().zip(&mut self.world.inboxes) {
            while let Some(timer) = node.timers.pop(self.now) {
                self.timers_fired += 1;
                inbox.other_inputs.push(Input::Timer(timer));
            }
        }
        true
    }
}

impl<A: Algorithm> Node<A> {
    fn run_batch<L: Load<A>>(&mut self, now: Time, inbox: &mut Inbox<A>, world: &mut World<A, L>) {
        if let Some(lsn) = self.durable_lsn.take() {
            self.protocol.handle(now, Input::Durable(lsn), &mut self.effects);
        }
        for (from, message) in inbox.messages.drain(..) {
            let input = Input::Receive { from, message };
            self.protocol.handle(now, input, &mut self.effects);
        }
        for input in inbox.other_inputs.drain(..) {
            self.protocol.handle(now, input, &mut self.effects);
        }
        self.protocol.flush(now, &mut self.effects);
        let mut outlet = InboxOutlet { from: self.id, world };
        if self.effects.has_records() {
            // There is no real disk: records are dropped and count as durable, so nothing waits for
            // them.
            let (last_lsn, _, records) = self.effects.take_records();
            drop(records);
            self.gate.open(last_lsn, &mut self.effects, &mut outlet);
            self.durable_lsn = Some(last_lsn);
        }
        self.gate.admit(&mut self.effects, &mut outlet);
        if self.effects.has_timers() {
            self.timers.buffer_changes(self.effects.take_timers(), now);
        }
    }
}

struct InboxOutlet<'a, A: Algorithm, L> {
    from: NodeId,
    world: &'a mut World<A, L>,
}

impl<A: Algorithm, L: Load<A>> Outlet<A::Message, A::Event> for InboxOutlet<'_, A, L> {
    #[inline]
    fn message(&mut self, to: NodeId, message: A::Message) {
        let messages = &mut self.world.inboxes[index_of(to)].messages;
        hot_vec::push(messages, (self.from, message));
    }

    #[inline]
    fn event(&mut self, event: A::Event) {
        let World { inboxes, decided_counts, load } = &mut *self.world;
        let inbox = &mut inboxes[index_of(self.from)];
        let mut submit = |request| hot_vec::push(&mut inbox.other_inputs, Input::Request(request));
        decided_counts[index_of(self.from)] += load.told(self.from, event, &mut submit);
    }

    #[inline]
    fn release(&mut self, _before: Lsn) {}
}

const fn index_of(node: NodeId) -> usize {
    node.0 as usize - 1
}
