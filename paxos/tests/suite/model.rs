//! Model checking: every order of two duelling proposers, three acceptors, their disks and a crash,
//! by the production code. The bound on timers bounds the rounds, because only a timer starts a new
//! round.

use bytes::Bytes;
use consensus_core::contract::register::{Event, Instance, Request, Version};
use consensus_core::model::{Bounds, Exploration, State, World};
use consensus_core::{Members, NodeId, Token};
use paxos::{GiveUp, Options, Paxos, Record};

const KEY: Bytes = Bytes::from_static(b"k");

/// Proposes for the one instance in question.
fn propose(token: u64, value: &'static str) -> Request {
    Request::Propose {
        token: Token(token),
        instance: Instance { key: KEY, version: Version(1) },
        value: Bytes::from_static(value.as_bytes()),
    }
}

fn read(token: u64) -> Request {
    Request::Read { token: Token(token), key: KEY }
}

/// Asks no more members than a quorum needs and abandons a ballot at the first rejection: the same
/// decisions in the fewest messages, so that rounds and crashes fit into the bounds.
fn small_state_options() -> Options {
    Options { thrifty: true, give_up: GiveUp::FirstReject, ..Options::default() }
}

fn is_chosen(state: &State<Paxos>, value: &str) -> bool {
    state.told().any(|(_, event)| {
        matches!(event, Event::Chosen { value: chosen_value, .. } if *chosen_value == value.as_bytes())
    })
}

/// *Validity*: disks hold only values that were proposed.
fn only_proposals_are_accepted(state: &State<Paxos>) -> bool {
    let mut records = state.nodes().flat_map(|(_, node)| node.records());
    records.all(|record| match record {
        Record::Accepted { value, .. } => [&b"x"[..], b"y", b"z"].contains(&&value[..]),
        Record::Promised { .. } => true,
    })
}

/// Node 1 wants x and node 2 wants y.
fn duel_requests() -> [Vec<Request>; 2] {
    [vec![propose(1, "x")], vec![propose(2, "y")]]
}

/// Three members; node 1 is asked for `requests` of the first list, node 2 of the second, and so on.
fn explore(options: &Options, bounds: Bounds, requests: &[Vec<Request>]) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let mut world = World::<Paxos>::new(options, &members, bounds).expect("the options fit");
    for (node, requests) in members.iter().zip(requests) {
        for request in requests {
            world = world.ask(node, request.clone());
        }
    }
    world
        .always("validity", only_proposals_are_accepted)
        .sometimes("x is chosen", |state| is_chosen(state, "x"))
        .sometimes("y is chosen", |state| is_chosen(state, "y"))
        .explore()
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_proposers_agree_through_a_crash_and_a_third_round() {
    let bounds = Bounds { crashes: 1, alarms: 1, ..Bounds::default() };
    let report = explore(&small_state_options(), bounds, &duel_requests());
    report.assert_complete("two proposers, one crash, one timer", 100_000, &[]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_proposers_agree_although_messages_repeat_and_a_node_crashes() {
    let bounds = Bounds { crashes: 1, repeats: 1, ..Bounds::default() };
    let report = explore(&small_state_options(), bounds, &duel_requests());
    report.assert_complete("two proposers, one crash, one repeat", 10_000, &[]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn a_restarted_proposer_agrees_with_its_earlier_incarnation() {
    let bounds = Bounds { crashes: 1, ..Bounds::default() };
    let requests = [vec![propose(1, "x"), propose(2, "y")], vec![propose(3, "z")]];
    let report = explore(&small_state_options(), bounds, &requests);
    report.assert_complete("a proposer that comes back", 20_000, &[]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_proposers_agree_although_a_log_is_rewritten_before_a_crash() {
    let bounds = Bounds { crashes: 1, reclaims: 1, ..Bounds::default() };
    let report = explore(&small_state_options(), bounds, &duel_requests());
    report.assert_complete("two proposers, one crash, one log rewritten", 10_000, &[]);
}

/// A single node whose log is rewritten one register at a time. Between two steps of a pass,
/// registers that it has already visited change.
#[test]
#[ignore = "long tier: exhaustive search"]
fn a_node_finds_all_registers_after_its_log_was_shortened_in_steps() {
    let request = |token, key: &'static str, value| {
        let Request::Propose { token, instance, value } = propose(token, value) else {
            unreachable!("it proposes");
        };
        let key = Bytes::from_static(key.as_bytes());
        Request::Propose { token, instance: Instance { key, ..instance }, value }
    };
    let options = Options { reclaim_step: 1, ..small_state_options() };
    let bounds = Bounds { crashes: 1, reclaims: 2, ..Bounds::default() };
    let members = Members::new([NodeId(1)]).expect("one node is a cluster");
    let world = World::<Paxos>::new(&options, &members, bounds).expect("the options fit");
    let report = [request(1, "b", "x"), request(2, "a", "x"), request(3, "a", "y")]
        .into_iter()
        .fold(world, |world, request| world.ask(NodeId(1), request))
        .explore();
    report.assert_complete("one node, one crash, two steps of a pass", 100, &[]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn a_read_beside_a_proposal_returns_only_a_chosen_value() {
    let bounds = Bounds { crashes: 1, alarms: 1, ..Bounds::default() };
    let requests = [vec![propose(1, "x")], vec![], vec![read(2)]];
    let report = explore(&small_state_options(), bounds, &requests);
    report.assert_complete("a read beside a proposal", 20_000, &["y is chosen"]);
}

/// Each planted bug violates one rule of the paper, and the checker must find it. Run by
/// `cargo test -p paxos --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use paxos::PlantedBug;

    #[track_caller]
    fn assert_bug_found(
        bug: PlantedBug,
        options: Options,
        bounds: Bounds,
        requests: &[Vec<Request>],
    ) {
        let options = Options { fault: Some(bug), ..options };
        let report = explore(&options, bounds, requests);
        eprintln!("{bug:?}: {report}");
        assert!(report.counterexample.is_some(), "{bug:?}: {report}");
    }

    const ONE_CRASH_BOUNDS: Bounds = Bounds {
        crashes: 1,
        alarms: 0,
        reclaims: 0,
        messages: usize::MAX,
        repeats: 0,
        transitions: 2_000_000,
    };

    const ONE_TIMER_BOUNDS: Bounds = Bounds { crashes: 0, alarms: 1, ..ONE_CRASH_BOUNDS };

    #[test]
    fn a_promise_before_the_disk_is_found() {
        assert_bug_found(
            PlantedBug::PromiseBeforeDisk,
            small_state_options(),
            ONE_CRASH_BOUNDS,
            &duel_requests(),
        );
    }

    #[test]
    fn an_acceptance_before_the_disk_is_found() {
        assert_bug_found(
            PlantedBug::AcceptedBeforeDisk,
            small_state_options(),
            ONE_CRASH_BOUNDS,
            &duel_requests(),
        );
    }

    #[test]
    fn an_invalid_early_send_is_found() {
        assert_bug_found(
            PlantedBug::WrongEarly,
            small_state_options(),
            ONE_CRASH_BOUNDS,
            &duel_requests(),
        );
    }

    #[test]
    fn a_ballot_used_again_after_a_restart_is_found() {
        let requests = [vec![propose(1, "x"), propose(2, "y")]];
        // Not thrifty: the others' promises have to suffice while this disk is slow.
        let options = Options { thrifty: false, ..small_state_options() };
        assert_bug_found(PlantedBug::BallotReused, options, ONE_CRASH_BOUNDS, &requests);
    }

    #[test]
    fn acceptances_of_several_ballots_counted_together_are_found() {
        assert_bug_found(
            PlantedBug::LearnerMixesBallots,
            small_state_options(),
            ONE_TIMER_BOUNDS,
            &duel_requests(),
        );
    }

    #[test]
    fn the_value_of_the_wrong_promise_is_found() {
        assert_bug_found(
            PlantedBug::WrongPromiseValue,
            small_state_options(),
            ONE_TIMER_BOUNDS,
            &duel_requests(),
        );
    }

    #[test]
    fn a_promise_not_raised_by_accepting_is_found() {
        let options = Options { thrifty: false, ..small_state_options() };
        let bounds = Bounds { crashes: 0, ..ONE_CRASH_BOUNDS };
        assert_bug_found(PlantedBug::AcceptDoesNotRaisePromise, options, bounds, &duel_requests());
    }

    #[test]
    fn a_read_of_an_unchosen_value_is_found() {
        let requests = [vec![propose(1, "x")], vec![], vec![read(2)]];
        let bounds = Bounds { crashes: 0, ..ONE_CRASH_BOUNDS };
        assert_bug_found(PlantedBug::ReadUnchosen, small_state_options(), bounds, &requests);
    }
}
