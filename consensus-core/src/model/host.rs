//! Models the hosts' reports of unreachable nodes, and checks that a group recovers from the loss
//! of its leader.

use super::{
    Action, Checkable, State, World,
    memo::{Cause, Memo},
    step::guarded,
};
use crate::{NodeId, Violation, admission::OwnDisk};
use alloc::{format, string::String, vec::Vec};
use core::fmt;
use stateright::{Model, Property};

/// A transition from one state to the next.
pub(super) enum Transition<A: Checkable> {
    Action(Action<A>),
    /// The host of `to` reports `lost` as [`Input::Unreachable`](crate::Input::Unreachable).
    Report {
        to: NodeId,
        lost: NodeId,
    },
}

impl<A: Checkable> Clone for Transition<A> {
    fn clone(&self) -> Self {
        match self {
            Self::Action(action) => Self::Action(action.clone()),
            Self::Report { to, lost } => Self::Report {
                to: *to,
                lost: *lost,
            },
        }
    }
}

impl<A: Checkable> PartialEq for Transition<A> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Action(a), Self::Action(b)) => a == b,
            (Self::Report { to: a, lost: x }, Self::Report { to: b, lost: y }) => a == b && x == y,
            _ => false,
        }
    }
}

impl<A: Checkable> fmt::Display for Transition<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Action(action) => fmt::Display::fmt(action, f),
            Self::Report { to, lost } => write!(f, "{to}  is told that {lost} is unreachable"),
        }
    }
}

/// The liveness property to check after a node fails permanently.
pub(super) struct AfterLoss<A: Checkable> {
    name: &'static str,
    has_recovered: fn(&State<A>, NodeId) -> bool,
}

/// Maximum timer rounds in which a fault-free run must reach its goal.
const ROUNDS: usize = 12;
/// Maximum messages delivered between two timers.
const MESSAGES: usize = 200;

impl<A: Checkable> World<A> {
    /// `prepare` is called with the protocol of every node before each of its starts.
    #[must_use]
    pub fn prepare(mut self, prepare: fn(&mut A)) -> Self {
        (self.prepare, self.memo) = (prepare, Memo::default());
        self
    }

    /// `node` runs on `disk`, for example on a blank replacement for the disk that it has lost.
    #[must_use]
    pub fn own_disk(mut self, node: NodeId, disk: OwnDisk) -> Self {
        self.own_disks.push((node, disk));
        self.memo = Memo::default();
        self
    }

    /// Lets any node's host report any other node as unreachable at any time, truthfully or not. At
    /// most `times` reports that change the state are made in total.
    #[must_use]
    pub fn reports(mut self, times: u8) -> Self {
        self.reports = times;
        self
    }

    /// Checks that no state is a dead end: if the node that others consider the leader fails
    /// permanently there, the others reach a state that satisfies `has_recovered`. That function
    /// receives the state and the failed node.
    ///
    /// The check runs one continuation from each state. The surviving hosts report the failure both
    /// before and after the failed node's last messages arrive. Timers then expire in turn, and
    /// after each one all messages are delivered and all disks sync.
    #[must_use]
    pub fn after_loss(
        mut self,
        name: &'static str,
        has_recovered: fn(&State<A>, NodeId) -> bool,
    ) -> Self {
        self.after_loss = Some(AfterLoss {
            name,
            has_recovered,
        });
        self
    }

    fn transitions(&self, state: &State<A>, transitions: &mut Vec<Transition<A>>) {
        let mut actions = Vec::new();
        self.choices(state, &mut actions);
        transitions.extend(actions.into_iter().map(Transition::Action));
        if state.reports < self.reports && state.violation.is_none() {
            let ids = || state.ids.iter().copied();
            let pairs = ids().flat_map(|to| ids().map(move |lost| (to, lost)));
            let pairs = pairs.filter(|(to, lost)| to != lost);
            transitions.extend(pairs.map(|(to, lost)| Transition::Report { to, lost }));
        }
    }

    fn apply_transition(&self, last: &State<A>, transition: &Transition<A>) -> Option<State<A>> {
        match transition {
            Transition::Action(action) => self.step(last, action),
            Transition::Report { to, lost } => {
                let mut state = last.clone();
                state.violation = guarded(|| {
                    self.input_at(&mut state, *to, Cause::Unreachable(*lost));
                    self.forget_timers(&mut state);
                    Ok(())
                })
                .err();
                // A report that changes nothing is not a transition, and does not count against the
                // bound.
                (state != *last).then(|| {
                    state.reports += 1;
                    state
                })
            }
        }
    }

    /// Removes steps that the violation does not depend on, until no more can be removed.
    pub(super) fn shrink(
        &self,
        mut transitions: Vec<Transition<A>>,
    ) -> (Vec<Transition<A>>, Option<Violation>) {
        let mut violation = self.replay(&transitions);
        let mut position = transitions.len();
        while position > 0 {
            position -= 1;
            let mut fewer = transitions.clone();
            fewer.remove(position);
            let same = self.replay(&fewer).filter(|shorter| {
                let property = violation.as_ref().map(|violation| violation.property);
                Some(shorter.property) == property
            });
            if same.is_some() {
                (transitions, violation) = (fewer, same);
                position = transitions.len();
            }
        }
        (transitions, violation)
    }

    /// Replays the steps and returns the final violation. `None` if there is none, or a step is not
    /// enabled.
    fn replay(&self, transitions: &[Transition<A>]) -> Option<Violation> {
        let mut state = self.start();
        let mut choices = Vec::new();
        for transition in transitions {
            choices.clear();
            self.transitions(&state, &mut choices);
            choices.contains(transition).then_some(())?;
            state = self.apply_transition(&state, transition)?;
        }
        self.check_properties(&state).err()
    }

    /// Checks the property of [`Self::after_loss`].
    pub(super) fn check_after_loss(&self, state: &State<A>) -> Result<(), Violation> {
        let Some(AfterLoss {
            name,
            has_recovered,
        }) = &self.after_loss
        else {
            return Ok(());
        };
        let leaders = state.nodes().filter_map(|(node, node_state)| {
            let leader = node_state.protocol().leader();
            leader.filter(|leader| *leader != node)
        });
        let mut lost: Vec<NodeId> = leaders.collect();
        lost.sort_unstable();
        lost.dedup();
        for lost in lost {
            let mut last = None;
            guarded(|| {
                last = self.play_on(state, lost, *has_recovered);
                Ok(())
            })?;
            if let Some(last) = last {
                return Err(Violation {
                    property: name,
                    detail: format!("without node {lost} the others end in\n{last:?}"),
                });
            }
        }
        Ok(())
    }

    /// Continues without node `lost` until `has_recovered` holds. Returns the final state if it
    /// never does.
    fn play_on(
        &self,
        state: &State<A>,
        lost: NodeId,
        has_recovered: fn(&State<A>, NodeId) -> bool,
    ) -> Option<State<A>> {
        let mut state = state.clone();
        let node_indexes = 0..state.ids.len();
        let others: Vec<usize> = node_indexes
            .filter(|node_index| state.ids[*node_index] != lost)
            .collect();
        state.down = others
            .iter()
            .fold(u32::MAX, |down, node_index| down & !(1 << node_index));
        state.network.retain(|envelope| envelope.to != lost);
        for _ in 0..2 {
            for node_index in &others {
                self.input(&mut state, *node_index, Cause::Unreachable(lost));
            }
            self.settle(&mut state, &others);
        }
        let has_gone_on = self.play(&mut state, &others, &|state| has_recovered(state, lost));
        (!has_gone_on).then_some(state)
    }

    /// Runs from the initial state to the state selected by [`Self::begin_when`].
    pub(super) fn begin(
        &self,
        state: &mut State<A>,
        ready: fn(&State<A>) -> bool,
    ) -> Result<(), Violation> {
        let all: Vec<usize> = (0..state.ids.len()).collect();
        self.settle(state, &all);
        if self.play(state, &all, &ready) {
            return Ok(());
        }
        Err(Violation {
            property: "begin_when",
            detail: format!("a calm run never gets there, and ends in\n{state:?}"),
        })
    }

    /// Fires these nodes' timers in turn until `is_reached` holds. Returns whether it ever does.
    fn play(
        &self,
        state: &mut State<A>,
        node_indexes: &[usize],
        is_reached: &dyn Fn(&State<A>) -> bool,
    ) -> bool {
        for round in 0..ROUNDS {
            for offset in 0..node_indexes.len() {
                // Rotate the first node every second round, so that two candidates cannot duel
                // forever.
                let node_index = node_indexes[(round / 2 + offset) % node_indexes.len()];
                for timer in state.nodes[node_index].timers.clone() {
                    if is_reached(state) {
                        return true;
                    }
                    self.input(state, node_index, Cause::Fire(timer));
                    self.settle(state, node_indexes);
                }
            }
        }
        is_reached(state)
    }

    /// Syncs disks and delivers messages until none are left.
    fn settle(&self, state: &mut State<A>, node_indexes: &[usize]) {
        for _ in 0..MESSAGES {
            for node_index in node_indexes {
                if !state.nodes[*node_index].pending.is_empty() {
                    self.input(state, *node_index, Cause::Sync);
                }
            }
            let Some(envelope) = state.network.distinct().next().cloned() else {
                return;
            };
            state.network.remove(&envelope);
            self.deliver(state, &envelope);
        }
    }
}

/// The model that [`World::explore`] explores: the world plus its hosts' reports.
pub(super) struct Hosted<A: Checkable>(pub(super) World<A>);

impl<A: Checkable> Model for Hosted<A> {
    type State = State<A>;
    type Action = Transition<A>;

    fn init_states(&self) -> Vec<State<A>> {
        self.0.init_states()
    }

    fn actions(&self, state: &State<A>, actions: &mut Vec<Transition<A>>) {
        self.0.transitions(state, actions);
    }

    fn next_state(&self, last: &State<A>, transition: Transition<A>) -> Option<State<A>> {
        self.0.apply_transition(last, &transition)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        super::properties(self)
    }

    fn within_boundary(&self, state: &State<A>) -> bool {
        self.0.within_boundary(state)
    }
}

/// The steps of a counterexample as text.
pub(super) fn steps<A: Checkable>(transitions: &[Transition<A>]) -> Vec<String> {
    transitions
        .iter()
        .map(|transition| format!("{transition}"))
        .collect()
}
