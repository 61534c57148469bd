//! One test for each claim of the paper, and tests of the failures that occur without its rules.

use crate::cluster::*;
use consensus_core::{
    Ballot, Early, Lsn, Members, NodeId,
    contract::register::{Event, Reason},
};
use core::time::Duration;
use paxos::{Backoff, Config, ConfigError, GiveUp, Message, Options, Timer};

/// A failure free decision takes four delays and 4(N−1) messages at the proposer, N−1 more to
/// inform the learners, and two writes one after the other [Lamport01 §2.2, §2.3].
#[test]
fn a_decision_takes_four_messages_per_peer_plus_one_announcement() {
    for node_count in [1u16, 3, 5, 7] {
        let mut cluster = cluster(node_count);
        let token = cluster.propose(1, "x");
        cluster.settle();
        assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
        assert_eq!(cluster.sent.len(), 5 * (usize::from(node_count) - 1), "{node_count} nodes");
        for node in 1..=node_count {
            assert_eq!(cluster[node].writes, 2, "{node_count} nodes");
        }
    }
}

/// A thrifty proposer needs 4(Q−1) messages: only a quorum is asked.
#[test]
fn a_thrifty_decision_asks_only_a_quorum() {
    for (node_count, quorum_size) in [(3, 2), (5, 3), (7, 4)] {
        let mut cluster = cluster_with(node_count, thrifty_options());
        let token = cluster.propose(1, "x");
        cluster.settle();
        assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
        assert_eq!(
            cluster.sent.len(),
            4 * (quorum_size - 1) + usize::from(node_count) - 1,
            "{node_count} nodes"
        );
    }
}

/// A thrifty request without a response is resent to all members, and the next one avoids the
/// silent ones.
#[test]
fn a_thrifty_proposer_asks_the_others_when_a_peer_is_silent() {
    let mut cluster = cluster_with(3, thrifty_options());
    let token = cluster.propose(1, "x");
    cluster.settle_without(&[2]);
    assert_eq!(cluster.chosen_value(1, token), None);
    assert!(cluster.fire_timer(1, Timer::Resend));
    cluster.settle_without(&[2]);
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
    let next_token = cluster.propose_version(1, 2, "y");
    cluster.settle_without(&[2]);
    assert_eq!(cluster.chosen_value(1, next_token), Some(&b"y"[..]));
}

fn thrifty_options() -> Options {
    Options { thrifty: true, ..Options::default() }
}

/// Prepare and accept are sent before this node's own sync completes, because the ballot's boot
/// number is durable. But an acceptance that is only in memory does not count.
#[test]
fn a_proposer_does_not_count_its_own_acceptor_before_its_disk() {
    let mut cluster = cluster(3);
    cluster.syncs_immediately = false;
    let token = cluster.propose(1, "x");
    let prepare = cluster.network[0].2.clone();
    assert_eq!(cluster[1].sent_early[0], (prepare, Early::Authority(Lsn::ZERO)));
    cluster.deliver(1, 2, "Prepare");
    assert!(!cluster.has_message(2, 1, "Promise"), "the promise waits for the disk of 2");
    cluster.sync(2);
    cluster.deliver(2, 1, "Promise");
    assert!(!cluster.has_message(1, 2, "Accept"), "one promise on disk is not a quorum");
    cluster.sync(1);
    cluster.deliver(1, 2, "Accept");
    assert!(!cluster.has_message(2, 1, "Accepted"), "the acceptance waits for the disk of 2");
    cluster.sync(2);
    cluster.deliver(2, 1, "Accepted");
    assert_eq!(cluster.chosen_value(1, token), None, "one acceptance on disk is not a quorum");
    cluster.sync(1);
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
}

/// PX-01: an acceptor that responded keeps its promise through a crash.
#[test]
fn px_01_a_promise_survives_a_crash() {
    let mut cluster = cluster(3);
    cluster.inject_message(1, 2, prepare(1, 1));
    cluster.syncs_immediately = false;
    cluster.inject_message(3, 2, prepare(2, 3));
    assert!(!cluster.has_message(2, 3, "Promise"), "no promise leaves before its sync");
    cluster.sync(2);
    cluster.deliver(2, 3, "Promise");
    cluster.syncs_immediately = true;
    cluster.crash(2);
    cluster.inject_message(1, 2, accept(1, 1, "x"));
    assert!(cluster.has_message(2, 1, "Reject"));
    assert!(!cluster.has_message(2, 1, "Accepted"));
}

/// The other half of PX-01: a promise that no disk held is void, because it was never sent.
#[test]
fn a_promise_lost_by_a_crash_was_never_sent() {
    let mut cluster = cluster(3);
    cluster.syncs_immediately = false;
    cluster.inject_message(3, 2, prepare(2, 3));
    cluster.crash(2);
    assert!(!cluster.has_message(2, 3, "Promise"));
    cluster.inject_message(1, 2, accept(1, 1, "x"));
    cluster.sync(2);
    assert!(cluster.has_message(2, 1, "Accepted"));
}

/// PX-02: an acceptance survives a crash and is reported to the next proposer, which completes it.
#[test]
fn px_02_an_acceptance_survives_a_crash() {
    let mut cluster = cluster(3);
    let first_token = cluster.propose(1, "x");
    cluster.settle_without(&[3]);
    assert_eq!(cluster.chosen_value(1, first_token), Some(&b"x"[..]));
    cluster.crash(2);
    let second_token = cluster.propose(3, "y");
    cluster.settle_without(&[1]);
    assert_eq!(cluster.chosen_value(3, second_token), Some(&b"x"[..]));
}

/// PX-03: ballots carry the boot number, so promises to an earlier incarnation are ignored.
#[test]
fn px_03_a_restarted_proposer_never_uses_a_ballot_twice() {
    let mut cluster = cluster(3);
    cluster.syncs_immediately = false;
    cluster.propose(1, "x");
    let stale_prepare = cluster.take_message(1, 2, "Prepare");
    cluster.crash(1); // Its own promise was not on disk: nothing says that ballot 1 was used.
    cluster.syncs_immediately = true;
    let token = cluster.propose(1, "y");
    cluster.inject_message(2, 1, promise(1, 1, None));
    cluster.inject_message(3, 1, promise(1, 1, None));
    assert!(!cluster.has_message(1, 2, "Accept"), "promises to the run before count for nothing");
    cluster.receive(1, 2, stale_prepare);
    cluster.settle();
    assert!(cluster.fire_timer(1, Timer::Retry) || cluster.chosen_value(1, token).is_some());
    cluster.settle();
    assert_eq!(cluster.chosen_value(1, token), Some(&b"y"[..]));
}

/// PX-03: an acceptor rejects a second value for one ballot and counts it in its status.
#[test]
fn px_03_one_ballot_carries_one_value() {
    let mut cluster = cluster(3);
    cluster.inject_message(1, 2, accept(1, 1, "x"));
    cluster.deliver(2, 1, "Accepted");
    cluster.inject_message(1, 2, accept(1, 1, "y"));
    assert!(!cluster.has_message(2, 1, "Accepted"));
    let status = consensus_core::Protocol::status(&cluster[2].protocol);
    assert_eq!(status.refused.second_values, 1);
    cluster.inject_message(1, 2, accept(1, 1, "x"));
    assert!(cluster.has_message(2, 1, "Accepted"), "a repeat of the first gets a response");
}

/// PX-05: a quorum is a set of acceptors; a duplicate changes nothing.
#[test]
fn px_05_a_duplicate_response_counts_once() {
    let mut cluster = cluster(5);
    let token = cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    let duplicate = cluster.deliver(2, 1, "Promise");
    cluster.receive(2, 1, duplicate.clone());
    cluster.receive(2, 1, duplicate);
    assert!(!cluster.has_message(1, 2, "Accept"));
    cluster.deliver(1, 3, "Prepare");
    cluster.deliver(3, 1, "Promise");
    cluster.deliver(1, 2, "Accept");
    let duplicate = cluster.deliver(2, 1, "Accepted");
    cluster.receive(2, 1, duplicate.clone());
    cluster.receive(2, 1, duplicate);
    assert_eq!(cluster.chosen_value(1, token), None);
    cluster.deliver(1, 3, "Accept");
    cluster.deliver(3, 1, "Accepted");
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
}

/// PX-06: the proposer adopts the value of the highest ballot among the promises, in any order of
/// arrival [Lamport01 §2.2, P2c].
#[test]
fn px_06_the_highest_ballot_decides_the_value() {
    let orders = permutations(5);
    assert_eq!(orders.len(), 120);
    for order in orders {
        let mut cluster = cluster(5);
        for node in [1, 2] {
            cluster.inject_message(3, node, accept(1, 3, "x"));
        }
        for node in [3, 4, 5] {
            cluster.inject_message(
                if node == 4 { 5 } else { 4 },
                node,
                match node {
                    4 => accept(1, 5, "y"), // Owned by 5, which orders it above (1, 3).
                    _ => accept(2, 4, "y"),
                },
            );
        }
        cluster.inject_message(5, 1, prepare(2, 5)); // So that 1 chooses round 3, above all of these.
        cluster.network.clear();
        cluster.syncs_immediately = false;
        cluster.propose(1, "z");
        assert!(cluster.fire_timer(1, Timer::Retry), "it was the turn of node 5");
        for to in 2..=5 {
            cluster.deliver(1, to, "Prepare");
            cluster.sync(to);
        }
        for acceptor in order {
            match acceptor {
                0 => cluster.sync(1), // Its own promise.
                _ => drop(cluster.deliver(acceptor as u16 + 1, 1, "Promise")),
            }
        }
        let accept = cluster.take_message(1, 2, "Accept");
        let Message::Accept { value, .. } = accept else {
            panic!("{accept:?}");
        };
        assert_eq!(value, "y");
    }
}

/// PX-07: accepting a ballot raises the promise to it, which the paper leaves open.
#[test]
fn px_07_accept_raises_the_promise() {
    let mut cluster = cluster(5);
    for node in [1, 2] {
        cluster.inject_message(4, node, prepare(1, 4));
    }
    for node in [2, 3] {
        cluster.inject_message(5, node, prepare(2, 5));
    }
    for node in [1, 3] {
        cluster.inject_message(5, node, accept(2, 5, "y"));
    }
    cluster.network.clear();
    cluster.inject_message(4, 1, accept(1, 4, "x"));
    assert!(cluster.has_message(1, 4, "Reject") && !cluster.has_message(1, 4, "Accepted"));
    cluster.crash(1);
    cluster.network.clear();
    cluster.inject_message(4, 1, accept(1, 4, "x"));
    assert!(cluster.has_message(1, 4, "Reject"), "the raised promise is durable");
}

/// PX-09: a value is learned from one quorum at one ballot, not from a sum over ballots.
#[test]
fn px_09_acceptances_of_different_ballots_are_not_added_up() {
    let mut cluster = cluster(5);
    let token = cluster.propose(1, "x");
    for peer in [2, 3] {
        cluster.deliver(1, peer, "Prepare");
        cluster.deliver(peer, 1, "Promise");
    }
    cluster.deliver(1, 2, "Accept");
    let delayed_acceptance = cluster.deliver(2, 1, "Accepted"); // Two of five: 1 and 2.
    let rejection =
        Message::Reject { instance: instance(1), ballot: ballot(1, 1), promised: ballot(1, 5) };
    for from in [3, 4, 5] {
        cluster.inject_message(from, 1, rejection.clone());
    }
    assert!(cluster.fire_timer(1, Timer::Retry));
    cluster.network.retain(
        |(.., message)| matches!(message, Message::Prepare { ballot, .. } if ballot.round == 2),
    );
    for peer in [3, 4] {
        cluster.deliver(1, peer, "Prepare");
        cluster.deliver(peer, 1, "Promise");
    }
    cluster.deliver(1, 3, "Accept");
    cluster.deliver(3, 1, "Accepted"); // Two of five again: 1 and 3.
    cluster.receive(2, 1, delayed_acceptance);
    assert_eq!(cluster.chosen_value(1, token), None);
    cluster.deliver(1, 4, "Accept");
    cluster.deliver(4, 1, "Accepted");
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
}

/// Plays duelling proposers: each one's prepare reaches the acceptors between the other's prepare
/// and accept. Returns the number of rounds until a value was chosen, at most `max_rounds`.
fn run_duel(backoff: Backoff, max_rounds: usize) -> Option<usize> {
    let mut cluster =
        cluster_with(3, Options { backoff, give_up: GiveUp::FirstReject, ..Options::default() });
    let tokens = [cluster.propose(1, "x"), cluster.propose(2, "y")];
    for round in 0..max_rounds {
        let (proposer, rival) = if round % 2 == 0 { (1, 2) } else { (2, 1) };
        // A proposer that backs off does not interfere: with a wait longer than a round the duel ends.
        let is_backing_off = |cluster: &Cluster, node: u16| {
            let mut timers = cluster[node].timers.iter();
            timers.any(|(timer, delay)| {
                matches!(timer, Timer::Retry(_)) && *delay.end() > Duration::ZERO && node == 2
            })
        };
        if !is_backing_off(&cluster, proposer) {
            cluster.fire_timer(proposer, Timer::Retry);
        }
        while cluster.has_message(proposer, 3, "Prepare") {
            cluster.deliver(proposer, 3, "Prepare");
        }
        while cluster.has_message(3, proposer, "Promise") {
            cluster.deliver(3, proposer, "Promise");
        }
        // The rival's accept, sent in its own turn, comes too late now.
        while cluster.has_message(rival, 3, "Accept") {
            cluster.deliver(rival, 3, "Accept");
        }
        while cluster.has_message(3, rival, "Reject") {
            cluster.deliver(3, rival, "Reject");
        }
        while cluster.has_message(3, rival, "Accepted") {
            cluster.deliver(3, rival, "Accepted");
        }
        cluster.network.retain(|(from, to, _)| *to == 3 || *from == 3);
        let has_decided =
            |node: u16| cluster.chosen_value(node, tokens[usize::from(node) - 1]).is_some();
        if has_decided(1) || has_decided(2) {
            return Some(round);
        }
    }
    let preemption_counts = [1, 2]
        .map(|node| consensus_core::Protocol::status(&cluster[node].protocol).preempted as usize);
    assert!(
        preemption_counts[0] + preemption_counts[1] >= max_rounds - 2,
        "every loss is counted: {preemption_counts:?}"
    );
    None
}

/// PX-10: proposers can overtake each other forever [Lamport01 §2.4]; when one of them backs off,
/// the other decides.
#[test]
fn px_10_duelling_proposers_need_a_back_off() {
    assert_eq!(run_duel(Backoff::None, 1000), None);
    let exponential_backoff =
        Backoff::Exponential { base: Duration::from_millis(1), cap: Duration::from_millis(64) };
    assert!(run_duel(exponential_backoff, 10).is_some());
}

/// PX-11: any later proposer completes a value that a quorum has accepted. Its own value is not
/// chosen, and its application learns the chosen one.
#[test]
fn px_11_a_later_proposer_completes_the_chosen_value() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    cluster.deliver(1, 2, "Prepare");
    cluster.deliver(2, 1, "Promise");
    cluster.deliver(1, 2, "Accept"); // Chosen by 1 and 2; no node knows.
    cluster.crash(1);
    cluster.network.clear();
    let token = cluster.propose(3, "y");
    cluster.settle_without(&[1]);
    if cluster.fire_timer(3, Timer::Retry) {
        cluster.settle_without(&[1]);
    }
    assert_eq!(cluster.chosen_value(3, token), Some(&b"x"[..]));
}

/// PX-14: quorums that could decide without each other are rejected when they are configured
/// [Howard16].
#[test]
fn px_14_quorums_that_need_not_meet_are_rejected() {
    let members = Members::new((1..=4).map(NodeId)).expect("distinct");
    let config = |phase1_size, phase2_size| {
        let options =
            Options { phase1: Some(phase1_size), phase2: Some(phase2_size), ..Options::default() };
        Config::new(NodeId(1), members.clone(), options)
    };
    assert!(matches!(config(2, 2), Err(ConfigError::Quorums(_))));
    assert!(matches!(config(5, 1), Err(ConfigError::Quorums(_))));
    assert!(config(3, 2).is_ok());
    let non_member_config = Config::new(NodeId(9), members, Options::default());
    assert_eq!(non_member_config, Err(ConfigError::NotAMember(NodeId(9))));
}

/// Phase 2 quorums may be smaller than a majority if phase 1 quorums are larger [Howard16].
#[test]
fn flexible_quorums_decide_with_two_of_four() {
    let mut cluster =
        cluster_with(4, Options { phase1: Some(3), phase2: Some(2), ..Options::default() });
    let token = cluster.propose(1, "x");
    for peer in [2, 3] {
        assert!(!cluster.has_message(1, 2, "Accept"));
        cluster.deliver(1, peer, "Prepare");
        cluster.deliver(peer, 1, "Promise");
    }
    cluster.deliver(1, 4, "Accept");
    cluster.deliver(4, 1, "Accepted");
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
}

/// PX-15: ballots that no correct node can have are rejected and counted; nothing wraps.
#[test]
fn px_15_extreme_and_foreign_ballots_are_rejected() {
    let mut cluster = cluster(3);
    for round in [0, Ballot::ROUND_LIMIT, u64::MAX] {
        cluster.inject_message(1, 2, prepare(round, 1));
        cluster.inject_message(1, 2, accept(round, 1, "x"));
    }
    cluster.inject_message(1, 2, prepare(5, 3));
    cluster.inject_message(1, 2, accept(5, 3, "x"));
    cluster.inject_message(9, 2, prepare(5, 9));
    let max_version_prepare =
        Message::Prepare { instance: instance(u64::MAX), ballot: ballot(1, 1) };
    cluster.inject_message(1, 2, max_version_prepare);
    assert!(cluster.network.is_empty(), "{:?}", cluster.network);
    let rejection_counts = consensus_core::Protocol::status(&cluster[2].protocol).refused;
    assert_eq!(
        (
            rejection_counts.unsound_numbers,
            rejection_counts.foreign_ballots,
            rejection_counts.strangers
        ),
        (7, 2, 1)
    );
    // A rejection that claims an unreachable promise does not use up our ballots.
    let token = cluster.propose(2, "x");
    let reject = Message::Reject {
        instance: instance(1),
        ballot: ballot(1, 2),
        promised: ballot(u64::MAX, 3),
    };
    cluster.inject_message(3, 2, reject);
    cluster.settle();
    assert_eq!(cluster.chosen_value(2, token), Some(&b"x"[..]));
}

/// PX-15: when a hostile peer has exhausted the rounds, the proposal is rejected with that reason,
/// and nothing panics.
#[test]
fn px_15_exhausted_ballots_cause_a_rejection() {
    let mut cluster = cluster(3);
    cluster.inject_message(1, 2, prepare(Ballot::ROUND_LIMIT - 1, 1));
    let token = cluster.propose(2, "x");
    assert!(cluster.fire_timer(2, Timer::Retry), "it was the turn of node 1");
    let reason = Reason::Exhausted;
    assert_eq!(cluster.event_for(2, token), Some(&Event::Rejected { token, reason }));
}

/// PX-17: ballots of the same round are ordered by their owners.
#[test]
fn px_17_ballots_of_one_round_are_ordered_by_node() {
    let mut cluster = cluster(3);
    cluster.inject_message(2, 3, prepare(5, 2));
    assert!(cluster.has_message(3, 2, "Promise"));
    cluster.inject_message(1, 3, prepare(5, 1));
    let reject = cluster.take_message(3, 1, "Reject");
    assert_eq!(
        reject,
        Message::Reject { instance: instance(1), ballot: ballot(5, 1), promised: ballot(5, 2) }
    );
}

fn permutations(count: usize) -> Vec<Vec<usize>> {
    if count == 0 {
        return vec![Vec::new()];
    }
    let shorter_orders = permutations(count - 1);
    let insert = |order: &Vec<usize>, position: usize| {
        let mut order = order.clone();
        order.insert(position, count - 1);
        order
    };
    let insertions =
        |order: &Vec<usize>| (0..count).map(|position| insert(order, position)).collect::<Vec<_>>();
    shorter_orders.iter().flat_map(insertions).collect()
}
