//! The model's transitions: the actions enabled in a state, and their effects.

use super::{
    Checkable, Envelope, State, World,
    memo::{Cause, CauseOf},
    state::Bag,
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
            Self::Crash { node, kept, of } => Self::Crash {
                node: *node,
                kept: *kept,
                of: *of,
            },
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
            (Self::Ask(a, r), Self::Ask(b, s)) => a == b && r == s,
            (Self::Sync(a), Self::Sync(b))
            | (Self::Reclaim(a), Self::Reclaim(b))
            | (Self::Start(a), Self::Start(b)) => a == b,
            (
                Self::Crash {
                    node: a, kept: k, ..
                },
                Self::Crash {
                    node: b, kept: l, ..
                },
            ) => a == b && k == l,
            (Self::Fire(a, t), Self::Fire(b, u)) => a == b && t == u,
            _ => false,
        }
    }
}

impl<A: Checkable> fmt::Display for Action<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deliver(envelope) => write!(
                f,
                "{} -> {}  {:?}",
                envelope.from, envelope.to, envelope.message
            ),
            Self::Repeat(envelope) => write!(
                f,
                "{} -> {}  {:?}, not for the last time",
                envelope.from, envelope.to, envelope.message
            ),
            Self::Ask(node, request) => write!(f, "{node}  asked for {request:?}"),
            Self::Sync(node) => write!(f, "{node}  syncs"),
            Self::Crash { node, kept, of } => {
                write!(
                    f,
                    "{node}  crashes, {kept} of {of} unsynced records survive"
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
    pub(super) fn start(&self) -> State<A> {
        let mut state = State {
            ids: self.nodes.iter().map(|(id, _)| *id).collect(),
            nodes: Vec::new(),
            network: Bag::EMPTY,
            events: Bag::EMPTY,
            requests_made: 0,
            down: 0,
            crashes: 0,
            alarms: 0,
            repeats: 0,
            reclaims: 0,
            reports: 0,
            violation: None,
        };
        state.violation = guarded(|| {
            for node_index in 0..self.nodes.len() {
                let node = self.recover(node_index, Boot(1), Vec::new(), Lsn(1))?;
                state.nodes.push(Arc::new(node));
                self.input(&mut state, node_index, Cause::Start);
            }
            self.start_condition
                .map_or(Ok(()), |ready| self.begin(&mut state, ready))
        })
        .err();
        state
    }

    pub(super) fn choices(&self, state: &State<A>, actions: &mut Vec<Action<A>>) {
        if state.violation.is_some() {
            return;
        }
        actions.extend(state.network.distinct().cloned().map(Action::Deliver));
        if state.repeats < self.bounds.repeats {
            actions.extend(state.network.distinct().cloned().map(Action::Repeat));
        }
        for (i, (node, request)) in self.requests.iter().enumerate() {
            if state.requests_made & 1 << i == 0 && !self.is_down(state, *node) {
                actions.push(Action::Ask(*node, request.clone()));
            }
        }
        // Under [`World::synchronous`], a timer expires only when nothing is in flight.
        let quiet = !self.synchronous || actions.is_empty() && self.is_quiet(state);
        for (id, node) in state.nodes() {
            if self.is_down(state, id) {
                actions.push(Action::Start(id));
                continue;
            }
            if !node.pending.is_empty() {
                actions.push(Action::Sync(id));
            }
            if state.crashes < self.bounds.crashes {
                let pending_count = node.pending.len();
                let crash = |kept_records| Action::Crash {
                    node: id,
                    kept: kept_records,
                    of: pending_count,
                };
                actions.extend((0..=pending_count).map(crash));
            }
            if state.reclaims < self.bounds.reclaims && !node.durable.is_empty() {
                actions.push(Action::Reclaim(id));
            }
            if state.alarms < self.bounds.alarms && quiet {
                actions.extend(node.timers.iter().map(|timer| Action::Fire(id, *timer)));
            }
        }
    }

    fn is_down(&self, state: &State<A>, node: NodeId) -> bool {
        self.node_index(node)
            .is_some_and(|node_index| state.down & 1 << node_index > 0)
    }

    /// Whether every running node has synced its records.
    fn is_quiet(&self, state: &State<A>) -> bool {
        let mut up = state.nodes().filter(|(id, _)| !self.is_down(state, *id));
        up.all(|(_, node)| node.pending.is_empty())
    }

    /// The state after `action`, or `None` if nothing changed.
    pub(super) fn step(&self, last: &State<A>, action: &Action<A>) -> Option<State<A>> {
        let mut state = last.clone();
        state.violation = guarded(|| self.act(&mut state, action)).err();
        (state != *last).then_some(state)
    }

    fn act(&self, state: &mut State<A>, action: &Action<A>) -> Result<(), Violation> {
        match action {
            Action::Deliver(envelope) => {
                state.network.remove(envelope);
                self.deliver(state, envelope);
            }
            Action::Repeat(envelope) => {
                state.repeats += 1;
                self.deliver(state, envelope);
            }
            Action::Ask(node, request) => {
                let is_same_request =
                    |(target, r): &(NodeId, A::Request)| target == node && r == request;
                // Equal requests are interchangeable, so mark the first unused one.
                let fresh = (0..self.requests.len()).find(|i| {
                    state.requests_made & 1 << i == 0 && is_same_request(&self.requests[*i])
                });
                state.requests_made |= fresh.map_or(0, |i| 1 << i);
                self.input_at(state, *node, Cause::Request(request.clone()));
            }
            Action::Sync(node) => self.input_at(state, *node, Cause::Sync),
            Action::Crash { node, kept, .. } => {
                state.crashes += 1;
                if let Some(node_index) = self.node_index(*node) {
                    self.crash(state, node_index, *kept)?;
                }
            }
            Action::Start(node) => {
                if let Some(node_index) = self.node_index(*node) {
                    state.down &= !(1 << node_index);
                    self.input(state, node_index, Cause::Start);
                }
            }
            Action::Fire(node, timer) => {
                state.alarms += 1;
                self.input_at(state, *node, Cause::Fire(*timer));
            }
            Action::Reclaim(node) => {
                state.reclaims += 1;
                self.input_at(state, *node, Cause::Reclaim);
            }
        }
        self.forget_timers(state);
        Ok(())
    }

    /// Clears timers that can no longer expire, so that states differing only in them compare
    /// equal. Timers are kept if `after_loss` is set, because its continuations fire them.
    pub(super) fn forget_timers(&self, state: &mut State<A>) {
        if state.alarms < self.bounds.alarms || self.after_loss.is_some() {
            return;
        }
        for node_index in 0..state.nodes.len() {
            if !state.nodes[node_index].timers.is_empty() {
                self.input(state, node_index, Cause::ForgetTimers);
            }
        }
    }

    pub(super) fn deliver(&self, state: &mut State<A>, envelope: &Arc<Envelope<A::Message>>) {
        self.input_at(state, envelope.to, Cause::Receive(Arc::clone(envelope)));
    }

    pub(super) fn input_at(&self, state: &mut State<A>, node: NodeId, cause: CauseOf<A>) {
        if let Some(node_index) = self.node_index(node) {
            self.input(state, node_index, cause);
        }
    }

    /// Runs one step of a node, for any cause except a crash.
    pub(super) fn input(&self, state: &mut State<A>, node_index: usize, cause: CauseOf<A>) {
        let step = self.step_of(node_index, &state.nodes[node_index], cause);
        let step = step.expect("only a recovery fails");
        state.nodes[node_index] = Arc::clone(&step.node);
        for message in &step.messages {
            // A message to a node that is down is lost.
            let to = self.node_index(message.1.to);
            if to.is_some_and(|node_index| state.down & 1 << node_index == 0) {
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
        kept_records: usize,
    ) -> Result<(), Violation> {
        let crashed = self.step_of(
            node_index,
            &state.nodes[node_index],
            Cause::Crash(kept_records),
        )?;
        state.nodes[node_index] = Arc::clone(&crashed.node);
        if self.synchronous {
            state.down |= 1 << node_index;
            let id = self.nodes[node_index].0;
            state.network.retain(|envelope| envelope.to != id);
        } else {
            self.input(state, node_index, Cause::Start);
        }
        Ok(())
    }
}

/// Runs `f`, reporting a panic as a violation.
pub(super) fn guarded(f: impl FnOnce() -> Result<(), Violation>) -> Result<(), Violation> {
    // A state left inconsistent by a panic is never used, because exploration stops at a violation.
    catch_unwind(AssertUnwindSafe(f)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(Violation {
            property: "no assertion fails",
            detail: text.unwrap_or_default(),
        })
    })
}
