//! Interfaces to a world whose algorithm is not named, for code that is compiled only once.

use super::{Driver, Environment, Hooks, Step, World};
use crate::{
    Algorithm, Contract, Epoch, Input, Invariants, Lsn, Members, NodeId, Time, Violation,
    admission::Roster,
    contract::replicated_log::History,
    service::{Call, CallId, Manage, SnapshotReport},
    sim::{disk::Keep, progress::ReplicaStatus},
};
use alloc::{string::String, vec::Vec};
use core::ops::{Deref, DerefMut};

/// The processes of a world, as snapshot transfers need them.
pub(crate) trait Processes {
    fn env(&mut self) -> &mut Environment;

    /// The node has work. It runs now, or a little later if it gathers inputs or is slow.
    fn run_or_schedule(&mut self, node_index: usize) -> Result<(), Violation>;

    /// Passes a report to a service. Its requests are handled in the node's next batch.
    fn report_snapshot(&mut self, node_index: usize, report: SnapshotReport);
}

/// A world as faults, clients and operators act on it. Methods that [`World`] has too do the same.
pub(crate) trait AnyWorld: DerefMut<Target = Environment> {
    fn step(&mut self) -> Result<Step, Violation>;

    fn start(&mut self, node_index: usize) -> Result<bool, Violation>;

    fn crash(&mut self, node_index: usize, keep: Option<Keep>) -> bool;

    fn call(&mut self, node_index: usize, call: Call) -> Result<bool, Violation>;

    fn abandon(&mut self, node_index: usize, id: CallId) -> Result<(), Violation>;

    /// Delivers an operator's request to a node. A node that is down never responds.
    fn manage(&mut self, node_index: usize, id: CallId, request: Manage) -> Result<(), Violation>;

    /// Whether the node's service says that this call only reads.
    fn only_reads(&mut self, node_index: usize, call: &Call) -> bool;

    /// Resumes a paused process; its overdue timers expire now.
    fn resume(&mut self, node_index: usize) -> Result<(), Violation>;

    /// Changes the rate of a node's clock, in millionths.
    fn set_clock_rate(&mut self, node_index: usize, rate_millionths: u64);

    /// The node's records up to `synced_lsn` have become durable.
    fn on_synced(&mut self, node_index: usize, synced_lsn: Lsn) -> Result<(), Violation>;

    /// Tells the node at `node_index`, if it is up, that `unreachable_node` is unreachable.
    fn report_unreachable(
        &mut self,
        node_index: usize,
        unreachable_node: NodeId,
    ) -> Result<(), Violation>;

    /// Asks a node for a snapshot of its current state, as a backup does.
    fn back_up(&mut self, node_index: usize) -> Result<(), Violation>;

    /// The leader according to the node at `node_index`.
    fn leader_at(&self, node_index: usize) -> Option<NodeId>;

    /// `None` while the node is down.
    fn status_at(&self, node_index: usize) -> Option<ReplicaStatus>;

    /// The current rosters of a node, with current committed indexes. Empty while it is down.
    fn rosters(&self, node_index: usize) -> Vec<Roster>;

    /// How many of `voters` are a quorum.
    fn quorum_size(&self, voters: &Members) -> usize;

    /// The algorithm's invariants, and how often each was checked.
    fn invariant_checks(&self) -> (&'static [&'static str], &[u64]);

    /// Configures a node for its next start, with the given initial members.
    fn configure(&mut self, node_index: usize, initial_members: &Members) -> Result<(), String>;

    /// Drops the records of a disk that was erased. The node's messages in flight are lost with
    /// its connections.
    fn forget_disk(&mut self, node_index: usize);

    /// Tells the invariants that a node has an empty disk.
    fn report_disk_replaced(&mut self, node: NodeId);

    /// Replaces the invariants with those of a new group.
    fn reset_invariants(&mut self);

    /// [`Algorithm::own_epoch`].
    fn own_epoch(&self, epoch: Epoch) -> Epoch;

    /// Whether the algorithm can bootstrap a group from `history`.
    fn can_restore(&self, history: &History) -> bool;

    /// Writes the records with which a group that is bootstrapped from `history` begins.
    fn write_restored(&mut self, node_index: usize, history: &History);
}

/// A world that owns its hooks.
pub(crate) struct HookedWorld<A: Algorithm> {
    pub(crate) typed: World<A>,
    pub(crate) hooks: Hooks<A>,
}

impl<A: Algorithm> HookedWorld<A> {
    pub(crate) fn new(typed: World<A>) -> Self {
        let hooks = Hooks::default();
        Self { typed, hooks }
    }

    pub(crate) const fn driver(&mut self) -> Driver<'_, A> {
        Driver::new(&mut self.typed, &mut self.hooks)
    }

    /// The next time, on a node's clock, at which a timer expires or the service is due.
    pub(crate) fn next_wake(&self, node_index: usize) -> Option<Time> {
        self.hooks.next_wake(&self.typed, node_index)
    }
}

impl<A: Algorithm> Deref for HookedWorld<A> {
    type Target = Environment;

    fn deref(&self) -> &Environment {
        &self.typed.env
    }
}

impl<A: Algorithm> DerefMut for HookedWorld<A> {
    fn deref_mut(&mut self) -> &mut Environment {
        &mut self.typed.env
    }
}

impl<A: Algorithm> AnyWorld for HookedWorld<A> {
    fn step(&mut self) -> Result<Step, Violation> {
        self.driver().step()
    }

    fn start(&mut self, node_index: usize) -> Result<bool, Violation> {
        self.driver().start(node_index)
    }

    fn crash(&mut self, node_index: usize, keep: Option<Keep>) -> bool {
        self.driver().crash(node_index, keep)
    }

    fn call(&mut self, node_index: usize, call: Call) -> Result<bool, Violation> {
        self.driver().call(node_index, call)
    }

    fn abandon(&mut self, node_index: usize, id: CallId) -> Result<(), Violation> {
        self.driver().abandon(node_index, id)
    }

    fn manage(&mut self, node_index: usize, id: CallId, request: Manage) -> Result<(), Violation> {
        self.driver().manage(node_index, id, request)
    }

    fn only_reads(&mut self, node_index: usize, call: &Call) -> bool {
        let mut driver = self.driver();
        let service_context = driver.service_context(node_index);
        service_context.is_some_and(|context| context.service.only_reads(call))
    }

    fn resume(&mut self, node_index: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[node_index];
        node.pause_depth = node.pause_depth.saturating_sub(1);
        self.driver().run_or_schedule(node_index)
    }

    fn set_clock_rate(&mut self, node_index: usize, rate_millionths: u64) {
        let now = self.now;
        self.nodes[node_index].clock.set_rate(now, rate_millionths);
        self.nodes[node_index].next_wake_at = u64::MAX;
        self.driver().schedule_wake(node_index);
    }

    fn on_synced(&mut self, node_index: usize, synced_lsn: Lsn) -> Result<(), Violation> {
        self.driver().on_synced(node_index, synced_lsn)
    }

    fn report_unreachable(
        &mut self,
        node_index: usize,
        unreachable_node: NodeId,
    ) -> Result<(), Violation> {
        let input = Input::Unreachable(unreachable_node);
        self.driver().input(node_index, input).map(drop)
    }

    fn back_up(&mut self, node_index: usize) -> Result<(), Violation> {
        let mut driver = self.driver();
        let Some(context) = driver.service_context(node_index) else {
            return Ok(());
        };
        context.service.keep_snapshot(context.now, context.outbox);
        driver.drain_outbox(node_index);
        driver.run_or_schedule(node_index)
    }

    fn leader_at(&self, node_index: usize) -> Option<NodeId> {
        self.typed.processes[node_index].as_ref()?.protocol.leader()
    }

    fn status_at(&self, node_index: usize) -> Option<ReplicaStatus> {
        Some(ReplicaStatus::of(&self.typed.processes[node_index].as_ref()?.protocol))
    }

    fn rosters(&self, node_index: usize) -> Vec<Roster> {
        self.typed.rosters(node_index)
    }

    fn quorum_size(&self, voters: &Members) -> usize {
        match A::CONTRACT {
            Contract::ReplicatedLog => A::needed(self.typed.options_of(0), voters),
            _ => crate::majority(voters.count()),
        }
    }

    fn invariant_checks(&self) -> (&'static [&'static str], &[u64]) {
        (A::Invariants::PROPERTIES, self.typed.invariants.judged())
    }

    fn configure(&mut self, node_index: usize, initial_members: &Members) -> Result<(), String> {
        self.typed.configure(node_index, initial_members)
    }

    fn forget_disk(&mut self, node_index: usize) {
        let world = &mut self.typed;
        world.records[node_index].trim(&world.env.nodes[node_index].disk);
        for packet in world.packets.iter_mut().flatten() {
            packet.is_stale |= [packet.from, packet.to].contains(&(node_index as u16));
        }
    }

    fn report_disk_replaced(&mut self, node: NodeId) {
        self.typed.invariants.disk_replaced(node);
    }

    fn reset_invariants(&mut self) {
        self.typed.invariants = A::Invariants::new(&self.typed.node_configs[0]);
        if let Some(guarantees) = &mut self.guarantees {
            guarantees.on_restore();
        }
    }

    fn own_epoch(&self, epoch: Epoch) -> Epoch {
        A::own_epoch(epoch)
    }

    fn can_restore(&self, history: &History) -> bool {
        A::founded_on(history).is_some()
    }

    fn write_restored(&mut self, node_index: usize, history: &History) {
        for record in A::founded_on(history).unwrap_or_default() {
            self.nodes[node_index].disk.append();
            self.typed.records[node_index].push(record);
        }
    }
}
