//! Models the hosts' reports of unreachable nodes, and checks that a group recovers from the loss
//! of its leader.

use super::{
    Action, Checkable, State, World,
    memo::{Cause, StepCache},
    step::catch_panic,
};
use crate::{NodeId, Violation, admission::OwnDisk};
use alloc::{format, string::String, vec::Vec};
use core::fmt;
use stateright::{Model, Property};

/// A transition from one state to the next.
pub(super) enum Transition<A: Checkable> {
    Action(Action<A>),
    /// The host of `to` reports `unreachable_node` as [`Input::Unreachable`](crate::Input::Unreachable).
    ReportUnreachable {
        to: NodeId,
        unreachable_node: NodeId,
    },
}

impl<A: Checkable> Clone for Transition<A> {
    fn clone(&self) -> Self {
        match self {
            Self::Action(action) => Self::Action(action.clone()),
            Self::ReportUnreachable { to, unreachable_node } => {
                Self::ReportUnreachable { to: *to, unreachable_node: *unreachable_node }
            }
        }
    }
}

impl<A: Checkable> PartialEq for Transition<A> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Action(a), Self::Action(b)) => a == b,
            (
                Self::ReportUnreachable { to: receiver, unreachable_node: peer },
                Self::ReportUnreachable { to: other_receiver, unreachable_node: other_peer },
            ) => receiver == other_receiver && peer == other_peer,
            _ => false,
        }
    }
}

impl<A: Checkable> fmt::Display for Transition<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Action(action) => fmt::Display::fmt(action, f),
            Self::ReportUnreachable { to, unreachable_node } => {
                write!(f, "{to}  is told that {unreachable_node} is unreachable")
            }
        }
    }
}

/// The liveness property to check after a node fails permanently.
pub(super) struct RecoveryProperty<A: Checkable> {
    name: &'static str,
    has_recovered: fn(&State<A>, NodeId) -> bool,
}

/// Maximum timer rounds in which a fault-free run must reach its goal.
const TIMER_ROUNDS_MAX: usize = 12;
/// Maximum messages delivered between two timers.
const MESSAGES_PER_TIMER_MAX: usize = 200;

impl<A: Checkable> World<A> {
    /// `before_start` is called with the protocol of every node before each of its starts.
    #[must_use]
    pub fn prepare(mut self, before_start: fn(&mut A)) -> Self {
        (self.before_start, self.step_cache) = (before_start, StepCache::default());
        self
    }

    /// `node` runs on `disk`, for example on a blank replacement for the disk that it has lost.
    #[must_use]
    pub fn own_disk(mut self, node: NodeId, disk: OwnDisk) -> Self {
        self.own_disks.push((node, disk));
        self.step_cache = StepCache::default();
        self
    }

    /// Lets any node's host report any other node as unreachable at any time, truthfully or not. At
    /// most `reports_max` reports that change the state are made in total.
    #[must_use]
    pub fn reports(mut self, reports_max: u8) -> Self {
        self.unreachable_reports_max = reports_max;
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
        self.recovery_property = Some(RecoveryProperty { name, has_recovered });
        self
    }

    fn enabled_transitions(&self, state: &State<A>, transitions: &mut Vec<Transition<A>>) {
        let mut actions = Vec::new();
        self.enabled_actions(state, &mut actions);
        transitions.extend(actions.into_iter().map(Transition::Action));
        if state.unreachable_report_count < self.unreachable_reports_max
            && state.violation.is_none()
        {
            let node_ids = || state.node_ids.iter().copied();
            let node_pairs = node_ids()
                .flat_map(|to| node_ids().map(move |unreachable_node| (to, unreachable_node)));
            let node_pairs = node_pairs.filter(|(to, unreachable_node)| to != unreachable_node);
            transitions.extend(node_pairs.map(|(to, unreachable_node)| {
                Transition::ReportUnreachable { to, unreachable_node }
            }));
        }
    }

    fn apply_transition(
        &self,
        previous_state: &State<A>,
        transition: &Transition<A>,
    ) -> Option<State<A>> {
        match transition {
            Transition::Action(action) => self.step(previous_state, action),
            Transition::ReportUnreachable { to, unreachable_node } => {
                let mut state = previous_state.clone();
                state.violation = catch_panic(|| {
                    self.step_node_by_id(&mut state, *to, Cause::Unreachable(*unreachable_node));
                    self.forget_timers(&mut state);
                    Ok(())
                })
                .err();
                // A report that changes nothing is not a transition, and does not count against the
                // bound.
                (state != *previous_state).then(|| {
                    state.unreachable_report_count += 1;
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
            let mut shorter_path = transitions.clone();
            shorter_path.remove(position);
            let same_violation = self.replay(&shorter_path).filter(|new_violation| {
                let property = violation.as_ref().map(|violation| violation.property);
                Some(new_violation.property) == property
            });
            if same_violation.is_some() {
                (transitions, violation) = (shorter_path, same_violation);
                position = transitions.len();
            }
        }
        (transitions, violation)
    }

    /// Replays the steps and returns the final violation. `None` if there is none, or a step is not
    /// enabled.
    fn replay(&self, transitions: &[Transition<A>]) -> Option<Violation> {
        let mut state = self.initial_state();
        let mut enabled_transitions = Vec::new();
        for transition in transitions {
            enabled_transitions.clear();
            self.enabled_transitions(&state, &mut enabled_transitions);
            enabled_transitions.contains(transition).then_some(())?;
            state = self.apply_transition(&state, transition)?;
        }
        self.check_properties(&state).err()
    }

    /// Checks the property of [`Self::after_loss`].
    pub(super) fn check_after_loss(&self, state: &State<A>) -> Result<(), Violation> {
        let Some(RecoveryProperty { name, has_recovered }) = &self.recovery_property else {
            return Ok(());
        };
        let leaders = state.nodes().filter_map(|(node, node_state)| {
            let leader = node_state.protocol().leader();
            leader.filter(|leader| *leader != node)
        });
        let mut distinct_leaders: Vec<NodeId> = leaders.collect();
        distinct_leaders.sort_unstable();
        distinct_leaders.dedup();
        for lost_node in distinct_leaders {
            let mut stuck_state = None;
            catch_panic(|| {
                stuck_state = self.run_without_node(state, lost_node, *has_recovered);
                Ok(())
            })?;
            if let Some(stuck_state) = stuck_state {
                return Err(Violation {
                    property: name,
                    detail: format!("without node {lost_node} the others end in\n{stuck_state:?}"),
                });
            }
        }
        Ok(())
    }

    /// Continues without node `lost_node` until `has_recovered` holds. Returns the final state if it
    /// never does.
    fn run_without_node(
        &self,
        state: &State<A>,
        lost_node: NodeId,
        has_recovered: fn(&State<A>, NodeId) -> bool,
    ) -> Option<State<A>> {
        let mut state = state.clone();
        let node_indexes = 0..state.node_ids.len();
        let survivors: Vec<usize> =
            node_indexes.filter(|node_index| state.node_ids[*node_index] != lost_node).collect();
        state.down_mask =
            survivors.iter().fold(u32::MAX, |down_mask, node_index| down_mask & !(1 << node_index));
        state.network.retain(|envelope| envelope.to != lost_node);
        for _ in 0..2 {
            for node_index in &survivors {
                self.step_node(&mut state, *node_index, Cause::Unreachable(lost_node));
            }
            self.sync_and_deliver_all(&mut state, &survivors);
        }
        let is_recovered = self
            .fire_timers_until(&mut state, &survivors, &|state| has_recovered(state, lost_node));
        (!is_recovered).then_some(state)
    }

    /// Runs from the initial state to the state selected by [`Self::begin_when`].
    pub(super) fn run_to_start_condition(
        &self,
        state: &mut State<A>,
        start_condition: fn(&State<A>) -> bool,
    ) -> Result<(), Violation> {
        let node_indexes: Vec<usize> = (0..state.node_ids.len()).collect();
        self.sync_and_deliver_all(state, &node_indexes);
        if self.fire_timers_until(state, &node_indexes, &start_condition) {
            return Ok(());
        }
        Err(Violation {
            property: "begin_when",
            detail: format!("a calm run never gets there, and ends in\n{state:?}"),
        })
    }

    /// Fires these nodes' timers in turn until `is_goal_reached` holds. Returns whether it ever does.
    fn fire_timers_until(
        &self,
        state: &mut State<A>,
        node_indexes: &[usize],
        is_goal_reached: &dyn Fn(&State<A>) -> bool,
    ) -> bool {
        for round in 0..TIMER_ROUNDS_MAX {
            for offset in 0..node_indexes.len() {
                // Rotate the first node every second round, so that two candidates cannot duel
                // forever.
                let node_index = node_indexes[(round / 2 + offset) % node_indexes.len()];
                for timer in state.nodes[node_index].timers.clone() {
                    if is_goal_reached(state) {
                        return true;
                    }
                    self.step_node(state, node_index, Cause::FireTimer(timer));
                    self.sync_and_deliver_all(state, node_indexes);
                }
            }
        }
        is_goal_reached(state)
    }

    /// Syncs disks and delivers messages until none are left.
    fn sync_and_deliver_all(&self, state: &mut State<A>, node_indexes: &[usize]) {
        for _ in 0..MESSAGES_PER_TIMER_MAX {
            for node_index in node_indexes {
                if !state.nodes[*node_index].unsynced_records.is_empty() {
                    self.step_node(state, *node_index, Cause::Sync);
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
pub(super) struct WorldWithReports<A: Checkable>(pub(super) World<A>);

impl<A: Checkable> Model for WorldWithReports<A> {
    type State = State<A>;
    type Action = Transition<A>;

    fn init_states(&self) -> Vec<State<A>> {
        self.0.init_states()
    }

    fn actions(&self, state: &State<A>, actions: &mut Vec<Transition<A>>) {
        self.0.enabled_transitions(state, actions);
    }

    fn next_state(&self, previous_state: &State<A>, transition: Transition<A>) -> Option<State<A>> {
        self.0.apply_transition(previous_state, &transition)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        super::properties(self)
    }

    fn within_boundary(&self, state: &State<A>) -> bool {
        self.0.within_boundary(state)
    }
}

/// The steps of a counterexample as text.
pub(super) fn describe_steps<A: Checkable>(transitions: &[Transition<A>]) -> Vec<String> {
    transitions.iter().map(|transition| format!("{transition}")).collect()
}
