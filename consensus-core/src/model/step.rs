//! The model's transitions: the actions enabled in a state, and their effects.

use super::{
    Checkable, Envelope, State, World,
    memo::{Cause, CauseOf},
    state::Multiset,
};
use crate::{Boot, Lsn, NodeId, Violation};
use alloc::{
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};
use core::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An action that leads from one state to the next.
pub enum Action<A: Checkable> {
    /// A message arrives.
    Deliver(Arc<Envelope<A::Message>>),
    /// A message arrives and also stays in flight.
    Repeat(Arc<Envelope<A::Message>>),
    /// The application at a node makes a request.
    Ask(NodeId, A::Request),
    /// All of a node's writes become durable.
    Sync(NodeId),
    /// A node loses power. It restarts immediately, except under [`World::synchronous`].
    Crash {
        /// The node.
        node: NodeId,
        /// How many unsynced records survive.
        kept: usize,
        /// How many unsynced records there were.
        of: usize,
    },
    /// A node that is down restarts. Only under [`World::synchronous`].
    Start(NodeId),
    /// A timer expires.
    Fire(NodeId, A::Timer),
    /// A node is asked to rewrite all its records.
    Reclaim(NodeId),
}

impl<A: Checkable> Clone for Action<A> {
    fn clone(&self) -> Self {
        match self {
            Self::Deliver(envelope) => Self::Deliver(envelope.clone()),
            Self::Repeat(envelope) => Self::Repeat(envelope.clone()),
            Self::Ask(node, request) => Self::Ask(*node, request.clone()),
            Self::Sync(node) => Self::Sync(*node),
            Self::Crash { node, kept: kept_count, of: unsynced_count } => {
                Self::Crash { node: *node, kept: *kept_count, of: *unsynced_count }
            }
            Self::Start(node) => Self::Start(*node),
            Self::Fire(node, timer) => Self::Fire(*node, *timer),
            Self::Reclaim(node) => Self::Reclaim(*node),
        }
    }
}

impl<A: Checkable> PartialEq for Action<A> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Deliver(a), Self::Deliver(b)) | (Self::Repeat(a), Self::Repeat(b)) => a == b,
            (Self::Ask(node, request), Self::Ask(other_node, other_request)) => {
                node == other_node && request == other_request
            }
            (Self::Sync(a), Self::Sync(b))
            | (Self::Reclaim(a), Self::Reclaim(b))
            | (Self::Start(a), Self::Start(b)) => a == b,
            (
                Self::Crash { node, kept: kept_count, .. },
                Self::Crash { node: other_node, kept: other_kept_count, .. },
            ) => node == other_node && kept_count == other_kept_count,
            (Self::Fire(node, timer), Self::Fire(other_node, other_timer)) => {
                node == other_node && timer == other_timer
            }
            _ => false,
        }
    }
}

impl<A: Checkable> fmt::Display for Action<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deliver(envelope) => {
                write!(f, "{} -> {}  {:?}", envelope.from, envelope.to, envelope.message)
            }
            Self::Repeat(envelope) => write!(
                f,
                "{} -> {}  {:?}, not for the last time",
                envelope.from, envelope.to, envelope.message
            ),
            Self::Ask(node, request) => write!(f, "{node}  asked for {request:?}"),
            Self::Sync(node) => write!(f, "{node}  syncs"),
            Self::Crash { node, kept: kept_count, of: unsynced_count } => {
                write!(
                    f,
                    "{node}  crashes, {kept_count} of {unsynced_count} unsynced records survive"
                )
            }
            Self::Start(node) => write!(f, "{node}  starts again"),
            Self::Fire(node, timer) => write!(f, "{node}  timer {timer:?}"),
            Self::Reclaim(node) => write!(f, "{node}  is asked to rewrite its log"),
        }
    }
}

impl<A: Checkable> fmt::Debug for Action<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<A: Checkable> World<A> {
    fn node_index(&self, node: NodeId) -> Option<usize> {
        self.nodes.iter().position(|(id, _)| *id == node)
    }

    /// The initial state, in which every node has handled its first start.
    pub(super) fn initial_state(&self) -> State<A> {
        let mut state = State {
            node_ids: self.nodes.iter().map(|(id, _)| *id).collect(),
            nodes: Vec::new(),
            network: Multiset::EMPTY,
            events: Multiset::EMPTY,
            requests_made_mask: 0,
            down_mask: 0,
            crash_count: 0,
            timers_fired: 0,
            duplicate_delivery_count: 0,
            reclaim_count: 0,
            unreachable_report_count: 0,
            violation: None,
        };
        state.violation = catch_panic(|| {
            for node_index in 0..self.nodes.len() {
                let node = self.recover(node_index, Boot(1), Vec::new(), Lsn(1))?;
                state.nodes.push(Arc::new(node));
                self.step_node(&mut state, node_index, Cause::Start);
            }
            self.start_condition
                .map_or(Ok(()), |condition| self.run_to_start_condition(&mut state, condition))
        })
        .err();
        state
    }

    pub(super) fn enabled_actions(&self, state: &State<A>, actions: &mut Vec<Action<A>>) {
        if state.violation.is_some() {
            return;
        }
        actions.extend(state.network.distinct().cloned().map(Action::Deliver));
        if state.duplicate_delivery_count < self.bounds.repeats {
            actions.extend(state.network.distinct().cloned().map(Action::Repeat));
        }
        for (request_index, (node, request)) in self.requests.iter().enumerate() {
            if state.requests_made_mask & 1 << request_index == 0 && !self.is_down(state, *node) {
                actions.push(Action::Ask(*node, request.clone()));
            }
        }
        // Under [`World::synchronous`], a timer expires only when nothing is in flight.
        let may_fire_timers =
            !self.is_synchronous || actions.is_empty() && self.are_all_synced(state);
        for (id, node) in state.nodes() {
            if self.is_down(state, id) {
                actions.push(Action::Start(id));
                continue;
            }
            if !node.unsynced_records.is_empty() {
                actions.push(Action::Sync(id));
            }
            if state.crash_count < self.bounds.crashes {
                let unsynced_count = node.unsynced_records.len();
                let crash_action =
                    |kept_count| Action::Crash { node: id, kept: kept_count, of: unsynced_count };
                actions.extend((0..=unsynced_count).map(crash_action));
            }
            if state.reclaim_count < self.bounds.reclaims && !node.durable_records.is_empty() {
                actions.push(Action::Reclaim(id));
            }
            if state.timers_fired < self.bounds.alarms && may_fire_timers {
                actions.extend(node.timers.iter().map(|timer| Action::Fire(id, *timer)));
            }
        }
    }

    fn is_down(&self, state: &State<A>, node: NodeId) -> bool {
        self.node_index(node).is_some_and(|node_index| state.down_mask & 1 << node_index > 0)
    }

    /// Whether every running node has synced its records.
    fn are_all_synced(&self, state: &State<A>) -> bool {
        let mut running_nodes = state.nodes().filter(|(id, _)| !self.is_down(state, *id));
        running_nodes.all(|(_, node)| node.unsynced_records.is_empty())
    }

    /// The state after `action`, or `None` if nothing changed.
    pub(super) fn step(&self, previous_state: &State<A>, action: &Action<A>) -> Option<State<A>> {
        let mut state = previous_state.clone();
        state.violation = catch_panic(|| self.apply_action(&mut state, action)).err();
        (state != *previous_state).then_some(state)
    }

    fn apply_action(&self, state: &mut State<A>, action: &Action<A>) -> Result<(), Violation> {
        match action {
            Action::Deliver(envelope) => {
                state.network.remove(envelope);
                self.deliver(state, envelope);
            }
            Action::Repeat(envelope) => {
                state.duplicate_delivery_count += 1;
                self.deliver(state, envelope);
            }
            Action::Ask(node, request) => {
                let is_same_request = |(target, listed_request): &(NodeId, A::Request)| {
                    target == node && listed_request == request
                };
                // Equal requests are interchangeable, so mark the first unused one.
                let unused_index = (0..self.requests.len()).find(|request_index| {
                    state.requests_made_mask & 1 << request_index == 0
                        && is_same_request(&self.requests[*request_index])
                });
                state.requests_made_mask |=
                    unused_index.map_or(0, |request_index| 1 << request_index);
                self.step_node_by_id(state, *node, Cause::Request(request.clone()));
            }
            Action::Sync(node) => self.step_node_by_id(state, *node, Cause::Sync),
            Action::Crash { node, kept: kept_count, .. } => {
                state.crash_count += 1;
                if let Some(node_index) = self.node_index(*node) {
                    self.crash(state, node_index, *kept_count)?;
                }
            }
            Action::Start(node) => {
                if let Some(node_index) = self.node_index(*node) {
                    state.down_mask &= !(1 << node_index);
                    self.step_node(state, node_index, Cause::Start);
                }
            }
            Action::Fire(node, timer) => {
                state.timers_fired += 1;
                self.step_node_by_id(state, *node, Cause::FireTimer(*timer));
            }
            Action::Reclaim(node) => {
                state.reclaim_count += 1;
                self.step_node_by_id(state, *node, Cause::Reclaim);
            }
        }
        self.forget_timers(state);
        Ok(())
    }

    /// Clears timers that can no longer expire, so that states differing only in them compare
    /// equal. Timers are kept if `after_loss` is set, because its continuations fire them.
    pub(super) fn forget_timers(&self, state: &mut State<A>) {
        if state.timers_fired < self.bounds.alarms || self.recovery_property.is_some() {
            return;
        }
        for node_index in 0..state.nodes.len() {
            if !state.nodes[node_index].timers.is_empty() {
                self.step_node(state, node_index, Cause::ForgetTimers);
            }
        }
    }

    pub(super) fn deliver(&self, state: &mut State<A>, envelope: &Arc<Envelope<A::Message>>) {
        self.step_node_by_id(state, envelope.to, Cause::Receive(Arc::clone(envelope)));
    }

    pub(super) fn step_node_by_id(&self, state: &mut State<A>, node: NodeId, cause: CauseOf<A>) {
        if let Some(node_index) = self.node_index(node) {
            self.step_node(state, node_index, cause);
        }
    }

    /// Runs one step of a node, for any cause except a crash.
    pub(super) fn step_node(&self, state: &mut State<A>, node_index: usize, cause: CauseOf<A>) {
        let step = self.cached_step(node_index, &state.nodes[node_index], cause);
        let step = step.expect("only a recovery fails");
        state.nodes[node_index] = Arc::clone(&step.node);
        for message in &step.messages {
            // A message to a node that is down is lost.
            let receiver_index = self.node_index(message.1.to);
            if receiver_index.is_some_and(|node_index| state.down_mask & 1 << node_index == 0) {
                state.network.add(message, false);
            }
        }
        for event in &step.events {
            state.events.add(event, true);
        }
    }

    fn crash(
        &self,
        state: &mut State<A>,
        node_index: usize,
        kept_count: usize,
    ) -> Result<(), Violation> {
        let crash_step =
            self.cached_step(node_index, &state.nodes[node_index], Cause::Crash(kept_count))?;
        state.nodes[node_index] = Arc::clone(&crash_step.node);
        if self.is_synchronous {
            state.down_mask |= 1 << node_index;
            let id = self.nodes[node_index].0;
            state.network.retain(|envelope| envelope.to != id);
        } else {
            self.step_node(state, node_index, Cause::Start);
        }
        Ok(())
    }
}

/// Runs `f`, reporting a panic as a violation.
pub(super) fn catch_panic(f: impl FnOnce() -> Result<(), Violation>) -> Result<(), Violation> {
    // A state left inconsistent by a panic is never used, because exploration stops at a violation.
    catch_unwind(AssertUnwindSafe(f)).unwrap_or_else(|panic| {
        let panic_message = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(Violation { property: "no assertion fails", detail: panic_message.unwrap_or_default() })
    })
}
