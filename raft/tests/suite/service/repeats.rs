//! A repeated call shares the proposal that is already in flight.

use super::*;

impl Node {
    fn become_leader(&mut self, term: u64) {
        let (leader, epoch) = (Some(NodeId(1)), Epoch::of_term(term));
        self.deliver(Event::LeaderChanged { leader, epoch });
    }

    /// Makes a call at `second`, and appends its proposal, if any, at `index` in `term`.
    fn append(&mut self, second: u64, sequence: u64, index: u64, term: u64) -> Option<Commands> {
        let call = Call {
            id: CallId(second),
            client: CLIENT,
            sequence: Sequence(sequence),
            body: put("value"),
        };
        self.service.call(
            Time::from_nanos(second * 1_000_000_000),
            call,
            &mut self.out,
        );
        let Request::Propose {
            token: Some(token),
            commands,
        } = self.out.requests.pop()?
        else {
            panic!("a write is proposed")
        };
        let (first, epoch) = (Index(index), Epoch::of_term(term));
        self.deliver(Event::Appended {
            token,
            first,
            epoch,
        });
        Some(commands)
    }
}

/// A leader with one command in flight, which has been called three times.
fn slow_leader() -> (Node, Commands) {
    let mut leader = Node::new(1, Limits::default());
    leader.become_leader(1);
    let opening = leader.append(0, 0, 1, 1).expect("a new session");
    leader.committed(opening);
    leader.out.answers.clear();
    let command = leader.append(1, 1, 2, 1).expect("a new command");
    for second in [2, 3] {
        assert!(leader.append(second, 1, 3, 1).is_none());
    }
    (leader, command)
}

#[test]
fn one_entry_gives_all_repetitions_their_result() {
    let (mut leader, command) = slow_leader();
    assert!(leader.append(4, 2, 3, 1).is_some(), "another command");
    leader.committed(command);
    let result = leader.out.answers[0].1.clone();
    assert!(matches!(result, Answer::Done(_)));
    assert_eq!(
        leader.out.answers,
        [2, 3, 1].map(|id| (CallId(id), result.clone()))
    );
    assert!(
        leader.append(5, 1, 4, 1).is_some(),
        "it is no longer in flight"
    );
}

#[test]
fn a_proposal_of_an_earlier_term_takes_no_repetitions_and_fails_with_those_it_has() {
    let (mut leader, _) = slow_leader();
    leader.become_leader(3);
    assert!(leader.append(4, 1, 2, 3).is_some());
    assert_eq!(
        leader.out.answers,
        [2, 3, 1].map(|id| (CallId(id), Answer::Unknown))
    );
}
