//! A repeated call shares the proposal that is already in flight.

use super::*;

impl Node {
    fn become_leader(&mut self, term: u64) {
        let (leader, epoch) = (Some(NodeId(1)), Epoch::of_term(term));
        self.deliver(Event::LeaderChanged { leader, epoch });
    }

    /// Makes a call at `at_second`, and appends its proposal, if any, at `index` in `term`.
    fn call_and_append(
        &mut self,
        at_second: u64,
        sequence: u64,
        index: u64,
        term: u64,
    ) -> Option<Commands> {
        let call = Call {
            id: CallId(at_second),
            client: CLIENT,
            sequence: Sequence(sequence),
            body: put("value"),
        };
        self.service.call(Time::from_nanos(at_second * 1_000_000_000), call, &mut self.outbox);
        let Request::Propose { token: Some(token), commands } = self.outbox.requests.pop()? else {
            panic!("a write is proposed")
        };
        let (first_index, epoch) = (Index(index), Epoch::of_term(term));
        self.deliver(Event::Appended { token, first: first_index, epoch });
        Some(commands)
    }
}

/// A leader with one command in flight, which has been called three times.
fn leader_with_retried_command() -> (Node, Commands) {
    let mut leader = Node::new(1, Limits::default());
    leader.become_leader(1);
    let open_session = leader.call_and_append(0, 0, 1, 1).expect("a new session");
    leader.commit(open_session);
    leader.outbox.answers.clear();
    let command = leader.call_and_append(1, 1, 2, 1).expect("a new command");
    for at_second in [2, 3] {
        assert!(leader.call_and_append(at_second, 1, 3, 1).is_none());
    }
    (leader, command)
}

#[test]
fn one_entry_gives_all_retries_their_result() {
    let (mut leader, command) = leader_with_retried_command();
    assert!(leader.call_and_append(4, 2, 3, 1).is_some(), "another command");
    leader.commit(command);
    let result = leader.outbox.answers[0].1.clone();
    assert!(matches!(result, Answer::Done(_)));
    assert_eq!(leader.outbox.answers, [2, 3, 1].map(|id| (CallId(id), result.clone())));
    assert!(leader.call_and_append(5, 1, 4, 1).is_some(), "it is no longer in flight");
}

#[test]
fn a_proposal_of_an_earlier_term_fails_its_retries_and_accepts_no_more() {
    let (mut leader, _) = leader_with_retried_command();
    leader.become_leader(3);
    assert!(leader.call_and_append(4, 1, 2, 3).is_some());
    assert_eq!(leader.outbox.answers, [2, 3, 1].map(|id| (CallId(id), Answer::Unknown)));
}
