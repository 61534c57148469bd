//! Limits: a participant's memory, and the longest possible timeouts.

use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Input, NodeId, Protocol as _, Token,
    contract::atomic_commit::{AbortReason, Outcome, Request},
    sim::manual_cluster::{Cluster, first},
};
use std::time::Duration;
use threephase::{Message, Options, ThreePhase, Timer};

/// Node 3 does not confirm an outcome, so the others retain all later transactions. Node 2 rejects
/// a transaction that exceeds its capacity, and is sent that outcome too.
#[test]
fn a_full_participant_does_not_grow() {
    let options = Options {
        parts_max: 4,
        ..Options::default()
    };
    let mut c = Cluster::<ThreePhase>::new(3, &options);
    c.slow = vec![3];
    c.begin(1, &[2, 3]);
    c.settle();
    for token in 2..=20 {
        c.begin(token, &[2]);
        c.settle();
    }
    let node = NodeId(2);
    let reason = "busy".into();
    let rejected = AbortReason::VotedNo { node, reason };
    assert_eq!(c.answer(20), Some((Outcome::Abort, rejected)));
    assert_eq!(c.node(2).protocol.status().parts, 4);
    assert_eq!(c.node(1).protocol.status().live, 1);
}

/// The others would hold locks until the votes are late, and their coordinator would remember each transaction until the lost node
/// is back.
#[test]
fn no_participant_works_while_another_is_unreachable() {
    let mut c = Cluster::<ThreePhase>::new(3, &Options::default());
    c.input(1, Input::Unreachable(NodeId(3)));
    c.begin(1, &[2, 3]);
    c.settle_without(&[3]);
    assert!(c.node(2).events.is_empty());
    c.expire(1, Timer::Coordinator(first(1)));
    let late = AbortReason::Timeout { node: NodeId(3) };
    assert_eq!(c.answer(1), Some((Outcome::Abort, late)));
    assert_eq!(c.node(1).protocol.status().live, 0);
    c.begin(2, &[2, 3]);
    c.settle();
    assert_eq!(c.answer(2), Some((Outcome::Commit, AbortReason::None)));
}

/// Node 2 cannot reach node 3, and node 1 can: a transaction of node 1 does not change that.
#[test]
fn a_node_that_another_coordinator_reaches_may_be_unreachable_all_the_same() {
    let options = Options {
        coordinator: None,
        ..Options::default()
    };
    let mut c = Cluster::<ThreePhase>::new(3, &options);
    c.input(2, Input::Unreachable(NodeId(3)));
    c.begin(1, &[2, 3]);
    assert!(c.deliver_to(2));
    c.network.clear();
    let (token, work) = (Token(1), Bytes::from_static(b"work"));
    let work = [1, 3].map(|node| (NodeId(node), work.clone())).to_vec();
    c.ask(2, Request::Begin { token, work });
    assert!(
        matches!(c.network[..], [(2, 3, Message::Greet {})]),
        "{:?}",
        c.network
    );
}

/// A coordinator that is not a participant learns the outcome from a participant that has timed
/// out, and has nothing to remember.
#[test]
fn a_coordinator_remembers_no_part_that_it_never_had() {
    let mut c = Cluster::<ThreePhase>::new(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.deliver_to(2);
    c.settle_without(&[1, 3]);
    c.expire(2, Timer::Participant(first(1)));
    c.settle_without(&[1, 3]);
    c.expire(2, Timer::Election(first(1)));
    c.settle_without(&[3]);
    assert_eq!(c.outcome(2, first(1)), Some(Outcome::Abort));
    assert_eq!(c.node(1).protocol.status().parts, 0);
}

/// A participant retains a transaction's outcome for as long as others may ask, but not its work.
#[test]
fn the_work_of_a_transaction_that_is_over_is_dropped() {
    for (refusing, outcome) in [(vec![], Outcome::Commit), (vec![3], Outcome::Abort)] {
        for restarts in [false, true] {
            let mut c = Cluster::<ThreePhase>::new(3, &Options::default());
            c.refusing = refusing.clone();
            let work = Bytes::from(vec![7; 64]);
            let token = Token(1);
            let parts = [2, 3].map(|node| (NodeId(node), work.clone())).to_vec();
            c.ask(1, Request::Begin { token, work: parts });
            c.settle();
            assert_eq!(c.outcome(2, first(1)), Some(outcome));
            if restarts {
                c.crash(2);
            }
            for node in [2, 3] {
                let state = Bytes::new();
                c.ask(node, Request::Checkpoint { state });
                c.node(node).disk.clear();
                c.node(node).events.clear();
            }
            assert!(c.node(2).protocol.status().parts > 0);
            assert!(work.is_unique(), "{outcome:?}, restarts: {restarts}");
        }
    }
}

#[test]
fn timeouts_may_have_their_maximum_values() {
    let long = Options {
        votes: Duration::MAX,
        ..Options::default()
    };
    let longest = Options {
        bound: Duration::MAX,
        ..long.clone()
    };
    for options in [long, longest] {
        assert!(ThreePhase::timeouts(&options).is_some());
        assert!(ThreePhase::harmful_after(&options) > Duration::from_secs(1));
        let mut c = Cluster::<ThreePhase>::new(3, &options);
        c.begin(1, &[1, 2, 3]);
        c.settle();
        assert_eq!(c.answer(1), Some((Outcome::Commit, AbortReason::None)));
    }
}
