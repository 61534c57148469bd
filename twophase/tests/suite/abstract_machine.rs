//! The abstract machine of \[GrayLamport06 §3\], state by state: the same machine as `tla/TwoPhase.tla`,
//! whose own checker has to count as many states.

use stateright::{Checker, Model, Property};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ManagerState {
    Working,
    Prepared,
    Committed,
    Aborted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Decision {
    Undecided,
    Committed,
    Aborted,
}

/// A message that was sent stays sent.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    managers: Vec<ManagerState>,
    decision: Decision,
    /// The resource managers that the transaction manager knows to be prepared.
    known_prepared: Vec<bool>,
    sent_prepared: Vec<bool>,
    sent_commit: bool,
    sent_abort: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    ReceivePrepared(usize),
    Commit,
    Abort,
    Prepare(usize),
    ChooseToAbort(usize),
    ReceiveCommit(usize),
    ReceiveAbort(usize),
}

/// The number of resource managers.
struct TwoPhaseModel(usize);

impl Model for TwoPhaseModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            managers: vec![ManagerState::Working; self.0],
            decision: Decision::Undecided,
            known_prepared: vec![false; self.0],
            sent_prepared: vec![false; self.0],
            sent_commit: false,
            sent_abort: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.decision == Decision::Undecided {
            actions.push(Action::Abort);
            if state.known_prepared.iter().all(|has_vote| *has_vote) {
                actions.push(Action::Commit);
            }
        }
        for manager in 0..self.0 {
            if state.decision == Decision::Undecided && state.sent_prepared[manager] {
                actions.push(Action::ReceivePrepared(manager));
            }
            if state.managers[manager] == ManagerState::Working {
                actions.extend([Action::Prepare(manager), Action::ChooseToAbort(manager)]);
            }
            if state.sent_commit {
                actions.push(Action::ReceiveCommit(manager));
            }
            if state.sent_abort {
                actions.push(Action::ReceiveAbort(manager));
            }
        }
    }

    fn next_state(&self, previous_state: &State, action: Action) -> Option<State> {
        let mut state = previous_state.clone();
        match action {
            Action::ReceivePrepared(manager) => state.known_prepared[manager] = true,
            Action::Commit => {
                (state.decision, state.sent_commit) = (Decision::Committed, true);
            }
            Action::Abort => (state.decision, state.sent_abort) = (Decision::Aborted, true),
            Action::Prepare(manager) => {
                state.managers[manager] = ManagerState::Prepared;
                state.sent_prepared[manager] = true;
            }
            Action::ChooseToAbort(manager) | Action::ReceiveAbort(manager) => {
                state.managers[manager] = ManagerState::Aborted;
            }
            Action::ReceiveCommit(manager) => state.managers[manager] = ManagerState::Committed,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("consistent", |_, state: &State| {
                !(state.managers.contains(&ManagerState::Committed)
                    && state.managers.contains(&ManagerState::Aborted))
            }),
            Property::sometimes("commits", |_, state: &State| {
                state.managers.iter().all(|manager| *manager == ManagerState::Committed)
            }),
            Property::sometimes("aborts", |_, state: &State| {
                state.managers.iter().all(|manager| *manager == ManagerState::Aborted)
            }),
        ]
    }
}

/// The number of distinct states equals TLC's count for `tla/TwoPhase.cfg` with the same number of
/// managers.
#[test]
#[ignore = "long tier: exhaustive search"]
fn the_state_count_matches_the_tla_model() {
    for (manager_count, state_count) in [(3, 288), (5, 8_832), (7, 296_448)] {
        let checker = TwoPhaseModel(manager_count).checker().threads(2).spawn_bfs().join();
        checker.assert_properties();
        assert_eq!(checker.unique_state_count(), state_count, "{manager_count} managers");
    }
}
