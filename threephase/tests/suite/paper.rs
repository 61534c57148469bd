//! Claims of the literature, a test each, on a cluster whose every step the test decides. The
//! cluster checks every safety property after every step.

use bytes::Bytes;
use consensus_core::{
    Boot, Input, NodeId, Protocol as _, Wire,
    contract::atomic_commit::{AbortReason, Event, Kept, Outcome, Request, Transaction},
    sim::manual_cluster::{self, first},
};
use std::collections::BTreeSet;
use threephase::{Epoch, Message, Mode, Options, Record, Stage, ThreePhase, Timer};

type Cluster = manual_cluster::Cluster<ThreePhase>;

fn cluster(node_count: u16, mode: Mode) -> Cluster {
    Cluster::new(node_count, &Options { mode, ..Options::default() })
}

const MODES: [Mode; 2] = [Mode::Classic, Mode::Quorum];

/// The transaction that these tests use.
const TRANSACTION: Transaction = first(1);

/// A transaction over all nodes, after `delivery_count` messages have arrived.
fn cluster_after_deliveries(node_count: u16, mode: Mode, delivery_count: usize) -> Cluster {
    let mut cluster = cluster(node_count, mode);
    let participants: Vec<u16> = (1..=node_count).collect();
    cluster.begin(1, &participants);
    for _ in 0..delivery_count {
        let (_, to, _) = cluster.network[0];
        cluster.deliver_to(to);
    }
    cluster
}

/// All have voted yes, and the coordinator's pre-commits are in flight.
fn run_until_pre_commit(cluster: &mut Cluster) {
    let is_pre_commit_sent = |cluster: &Cluster| {
        let mut messages = cluster.network.iter().map(|(.., message)| message);
        messages.any(|message| matches!(message, Message::PreCommit { .. }))
    };
    while !is_pre_commit_sent(cluster) {
        let (_, to, _) = cluster.network[0];
        cluster.deliver_to(to);
    }
}

/// The number of messages from the start of a transaction until none is in flight.
fn total_deliveries(node_count: u16, mode: Mode) -> usize {
    (0..)
        .find(|count| cluster_after_deliveries(node_count, mode, *count).network.is_empty())
        .expect("it ends")
}

/// `node` times out while `down_nodes` are silent. It campaigns, and waits for their reports until its
/// timer fires.
fn campaign(cluster: &mut Cluster, node: u16, down_nodes: &[u16]) {
    cluster.expire(node, Timer::Participant(TRANSACTION));
    cluster.settle_without(down_nodes);
    // Once for the reports of the silent nodes, once for their acknowledgements.
    for _ in 0..2 {
        cluster.expire(node, Timer::Election(TRANSACTION));
        cluster.settle_without(down_nodes);
    }
}

fn outcomes(cluster: &mut Cluster, nodes: &[u16]) -> BTreeSet<Option<Outcome>> {
    nodes.iter().map(|node| cluster.outcome(*node, TRANSACTION)).collect()
}

fn has_record(cluster: &mut Cluster, node: u16, predicate: impl Fn(&Record) -> bool) -> bool {
    cluster.node(node).disk.values().any(predicate)
}

/// A coordinator that still waits for votes may abort \[Skeen81\]: a missing vote counts as no.
#[test]
fn a_resource_that_does_not_vote_causes_an_abort_in_time() {
    for mode in MODES {
        let mut cluster = cluster(3, mode);
        cluster.silent = vec![3];
        cluster.begin(1, &[1, 2, 3]);
        cluster.settle();
        assert_eq!(cluster.answer(1), None);
        cluster.expire(1, Timer::Coordinator(TRANSACTION));
        cluster.settle();
        let timeout_reason = AbortReason::Timeout { node: NodeId(3) };
        assert_eq!(cluster.answer(1), Some((Outcome::Abort, timeout_reason)));
        assert_eq!(outcomes(&mut cluster, &[1, 2, 3]), [Some(Outcome::Abort)].into());
    }
}

/// The nonblocking theorem \[Skeen81\], its second condition: no site commits while another is uncertain.
/// Whatever step the run is stopped at, where one disk holds a commit every disk holds a pre-commit.
#[test]
fn no_site_commits_while_another_is_uncertain() {
    for node_count in [2, 3, 5] {
        for delivery_count in 0..=total_deliveries(node_count, Mode::Classic) {
            let mut cluster = cluster_after_deliveries(node_count, Mode::Classic, delivery_count);
            let is_commit = |r: &Record| {
                matches!(r, Record::Committed { .. })
                    || matches!(r, Record::Decided { outcome, .. } if *outcome == Outcome::Commit)
            };
            let is_pre_commit = |r: &Record| matches!(r, Record::Attempted { .. });
            let any_committed =
                (1..=node_count).any(|node| has_record(&mut cluster, node, is_commit));
            let all_pre_committed =
                (1..=node_count).all(|node| has_record(&mut cluster, node, is_pre_commit));
            assert!(!any_committed || all_pre_committed, "after {delivery_count} messages");
        }
    }
}

/// Nonblocking \[Skeen81\]: at whatever step the coordinator dies, the survivors terminate the
/// transaction and agree, without waiting for its return.
#[test]
fn survivors_terminate_whenever_the_coordinator_dies() {
    for mode in MODES {
        let mut final_outcomes = BTreeSet::new();
        for delivery_count in 0..=total_deliveries(3, mode) {
            let mut cluster = cluster_after_deliveries(3, mode, delivery_count);
            cluster.settle_without(&[1]);
            for node in [2, 3, 2] {
                campaign(&mut cluster, node, &[1]);
            }
            for node in [2, 3] {
                let in_doubt = cluster.node(node).protocol.status().in_doubt;
                assert_eq!(in_doubt, [], "{mode:?} after {delivery_count}");
                // A participant that was asked knows the outcome.
                let was_asked = !cluster.node(node).events.is_empty();
                assert_eq!(
                    cluster.outcome(node, TRANSACTION).is_some(),
                    was_asked,
                    "{mode:?} after {delivery_count}"
                );
            }
            let survivor_outcomes = outcomes(&mut cluster, &[2, 3]).into_iter().flatten();
            final_outcomes.extend(survivor_outcomes);
            // Node 1 restarts, inquires, and reaches the same outcome.
            cluster.crash(1);
            cluster.settle();
            campaign(&mut cluster, 1, &[]);
            let all_outcomes = outcomes(&mut cluster, &[1, 2, 3]);
            let distinct_outcomes: BTreeSet<_> = all_outcomes.into_iter().flatten().collect();
            assert!(
                distinct_outcomes.len() <= 1,
                "{mode:?} after {delivery_count}: {distinct_outcomes:?}"
            );
        }
        assert_eq!(final_outcomes, [Outcome::Commit, Outcome::Abort].into(), "{mode:?}");
    }
}

/// The termination rule \[SkeenStonebraker83\] over operational sites: all of them waiting, abort; one of
/// them pre-committed, commit.
#[test]
fn survivors_commit_if_any_is_pre_committed() {
    for (pre_committed_nodes, outcome) in [(&[][..], Outcome::Abort), (&[3], Outcome::Commit)] {
        let mut cluster = cluster(4, Mode::Classic);
        cluster.begin(1, &[2, 3, 4]);
        run_until_pre_commit(&mut cluster);
        for node in pre_committed_nodes {
            cluster.deliver_to(*node);
        }
        campaign(&mut cluster, 2, &[1]);
        assert_eq!(outcomes(&mut cluster, &[2, 3, 4]), [Some(outcome)].into());
    }
}

/// A coordinator still commits if a participant is silent in the second phase \[Skeen81\]. That
/// participant has failed, and must inquire on recovery: a recovered site never decides from its
/// own state.
#[test]
fn a_recovered_participant_inquires_whether_or_not_pre_committed() {
    for is_pre_commit_delivered in [false, true] {
        let mut cluster = cluster(3, Mode::Classic);
        cluster.begin(1, &[1, 2, 3]);
        run_until_pre_commit(&mut cluster);
        if is_pre_commit_delivered {
            cluster.deliver_to(3);
        }
        cluster.settle_without(&[3]);
        cluster.expire(1, Timer::Coordinator(TRANSACTION));
        cluster.settle_without(&[3]);
        assert_eq!(cluster.answer(1), Some((Outcome::Commit, AbortReason::None)));
        cluster.crash(3);
        assert_eq!(cluster.outcome(3, TRANSACTION), None, "nobody has told it");
        cluster.settle();
        campaign(&mut cluster, 3, &[]);
        assert_eq!(cluster.outcome(3, TRANSACTION), Some(Outcome::Commit));
    }
}

/// After a total failure \[Skeen81\] recovered sites wait for the last site to fail: TH-11.
#[test]
fn after_a_total_failure_no_site_decides_before_all_are_back() {
    let mut cluster = cluster(4, Mode::Classic);
    cluster.begin(1, &[2, 3, 4]);
    run_until_pre_commit(&mut cluster);
    // Node 4 alone learns that all have voted yes. Then all nodes fail.
    cluster.deliver_to(4);
    cluster.network.clear();
    for node in [2, 3] {
        cluster.crash(node);
        campaign(&mut cluster, node, &[1, 4]);
        assert_eq!(cluster.outcome(node, TRANSACTION), None);
        let events = &cluster.node(node).events;
        assert!(events.iter().any(|event| matches!(event, Event::Blocked { .. })));
    }
    cluster.crash(4);
    campaign(&mut cluster, 2, &[1]);
    assert_eq!(outcomes(&mut cluster, &[2, 3, 4]), [Some(Outcome::Commit)].into());
}

/// A partition in the second phase: only node 2 is pre-committed, and it is cut off from 3 and 4.
fn partitioned_cluster(mode: Mode) -> Cluster {
    let mut cluster = cluster(4, mode);
    cluster.begin(1, &[2, 3, 4]);
    run_until_pre_commit(&mut cluster);
    cluster.deliver_to(2);
    cluster.network.clear();
    campaign(&mut cluster, 3, &[1, 2]);
    campaign(&mut cluster, 2, &[1, 3, 4]);
    cluster
}

/// No protocol that never blocks survives a partition \[SkeenStonebraker83\]: TH-04. Each side
/// considers the other failed.
#[test]
#[should_panic(expected = "ac1_agreement")]
fn a_partition_breaks_agreement_in_classic_mode() {
    partitioned_cluster(Mode::Classic);
}

/// E3PC \[KeidarDolev98\] blocks the minority instead. The minority reports the nodes that it waits
/// for, and terminates the transaction when they are reachable again.
#[test]
fn a_partition_blocks_the_minority_of_quorum_mode() {
    let mut cluster = partitioned_cluster(Mode::Quorum);
    assert_eq!(outcomes(&mut cluster, &[3, 4]), [Some(Outcome::Abort)].into());
    assert_eq!(cluster.outcome(2, TRANSACTION), None);
    let awaited_nodes = cluster.node(2).events.iter().find_map(|event| match event {
        Event::Blocked { waiting_for, .. } => Some(waiting_for.clone()),
        _ => None,
    });
    assert_eq!(awaited_nodes, Some(vec![NodeId(3), NodeId(4)]));
    campaign(&mut cluster, 2, &[1]);
    assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Abort));
}

/// The first half of E3PC's safety \[KeidarDolev98\]: a site persists the election before it
/// reports, and takes part in no older one. The old coordinator's pre-commit is rejected, so it
/// cannot commit: TH-16.
#[test]
fn a_node_that_has_reported_rejects_older_attempts() {
    let mut cluster = cluster(4, Mode::Quorum);
    cluster.begin(1, &[2, 3, 4]);
    run_until_pre_commit(&mut cluster);
    let old_pre_commits: Vec<_> = cluster.network.drain(..).collect();
    cluster.expire(3, Timer::Participant(TRANSACTION));
    while cluster.deliver_to(4) {}
    let epoch = Epoch { round: 2, node: NodeId(3) };
    let reports = cluster.network.iter().filter_map(|(from, _, message)| match message {
        Message::Report { epoch, stage, .. } => Some((*from, *epoch, *stage)),
        _ => None,
    });
    assert_eq!(reports.collect::<Vec<_>>(), [(4, epoch, Stage::Wait)]);
    let election_record = Record::Elected { transaction: TRANSACTION, epoch };
    assert!(has_record(&mut cluster, 4, |record| *record == election_record));
    cluster.network.retain(|(from, ..)| *from == 4);
    for (from, to, message) in old_pre_commits.into_iter().filter(|(_, to, _)| *to >= 3) {
        cluster.input(to, Input::Receive { from: NodeId(from), message });
    }
    let rejections = cluster.network.iter().filter(|(_, to, message)| {
        *to == 1 && matches!(message, Message::Refuse { elected, .. } if *elected == epoch)
    });
    assert_eq!(rejections.count(), 2);
    cluster.settle_without(&[2]);
    campaign(&mut cluster, 3, &[2]);
    assert_eq!(outcomes(&mut cluster, &[3, 4]), [Some(Outcome::Abort)].into());
    assert_eq!(cluster.answer(1), Some((Outcome::Abort, AbortReason::Recovery)));
}

/// The increased resilience of E3PC \[KeidarDolev98\]: however many elections were interrupted, and
/// at whichever step, a quorum that is connected in the end decides: TH-14.
#[test]
fn a_connected_quorum_decides_after_any_cascade_of_failures() {
    let mut seen_outcomes = BTreeSet::new();
    for schedule_bits in 0..128_u32 {
        let mut cluster = cluster(5, Mode::Quorum);
        cluster.begin(1, &[1, 2, 3, 4, 5]);
        run_until_pre_commit(&mut cluster);
        if schedule_bits & 64 > 0 {
            // Only two sites are pre-committed, which is not a quorum.
            cluster.deliver_to(5);
        }
        cluster.network.clear();
        // Two bits per candidate select the step at which it is cut off.
        for (candidate, bit_offset) in [(2, 0), (3, 2), (4, 4)] {
            cluster.expire(candidate, Timer::Participant(TRANSACTION));
            for _ in 0..(schedule_bits >> bit_offset & 3) * 3 {
                let Some((_, to, _)) = cluster.network.first().cloned() else {
                    break;
                };
                cluster.deliver_to(to);
            }
            cluster.network.clear();
        }
        // Nodes 2, 3 and 5 reconnect.
        let isolated_nodes = [1, 4];
        for candidate in [5, 3, 2] {
            campaign(&mut cluster, candidate, &isolated_nodes);
        }
        let final_outcomes = outcomes(&mut cluster, &[2, 3, 5]);
        assert_eq!(final_outcomes.len(), 1, "{schedule_bits:b}: {final_outcomes:?}");
        assert!(!final_outcomes.contains(&None), "{schedule_bits:b}: blocked");
        seen_outcomes.extend(final_outcomes);
    }
    let both_outcomes = [Some(Outcome::Commit), Some(Outcome::Abort)];
    assert_eq!(seen_outcomes, both_outcomes.into(), "the same every time");
}

/// The second half: among a quorum's reports, the newest attempt counts, as the newest acceptance
/// does in Paxos [Lamport01 §2.2]. A pre-abort of round 2 beats the pre-commit of round 1 beside
/// it.
#[test]
fn the_newest_attempt_in_a_quorum_counts() {
    let mut cluster = cluster(4, Mode::Quorum);
    cluster.begin(1, &[2, 3, 4]);
    run_until_pre_commit(&mut cluster);
    // Node 2 pre-commits. Node 3 is elected by 4 and itself, and is the only one to pre-abort.
    cluster.deliver_to(2);
    cluster.network.clear();
    cluster.expire(3, Timer::Participant(TRANSACTION));
    while cluster.deliver_to(4) {}
    while cluster.deliver_to(3) {}
    cluster.network.clear();
    cluster.expire(3, Timer::Election(TRANSACTION));
    cluster.network.clear();
    let is_pre_abort = |record: &Record| matches!(record, Record::Attempted { outcome, .. } if *outcome == Outcome::Abort);
    assert!(
        has_record(&mut cluster, 3, is_pre_abort) && !has_record(&mut cluster, 4, is_pre_abort)
    );
    campaign(&mut cluster, 2, &[1, 4]);
    campaign(&mut cluster, 2, &[1, 4]);
    assert_eq!(outcomes(&mut cluster, &[2, 3]), [Some(Outcome::Abort)].into());
}

/// After a crash, a transaction that the resource holds prepared without a vote is aborted. One
/// that was committed but not applied is committed.
#[test]
fn an_orphan_of_the_resource_is_aborted_and_a_commit_is_not() {
    for mode in MODES {
        let mut cluster = cluster(2, mode);
        cluster.slow = vec![2];
        cluster.begin(1, &[1, 2]);
        cluster.settle();
        let transactions = vec![TRANSACTION, first(9)];
        cluster.node(2).events.clear();
        cluster.ask(2, Request::FoundPrepared { transactions });
        assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Commit));
        assert_eq!(cluster.outcome(2, first(9)), Some(Outcome::Abort));
        // A slow database prepares a transaction that this node has already aborted.
        cluster.refusing = vec![1];
        cluster.begin(2, &[1, 2]);
        cluster.settle();
        let second_transaction = Transaction { sequence: 2, ..TRANSACTION };
        cluster.node(2).events.clear();
        let transactions = vec![second_transaction];
        cluster.ask(2, Request::FoundPrepared { transactions });
        assert_eq!(cluster.outcome(2, second_transaction), Some(Outcome::Abort));
    }
}

/// A standby that lagged has taken over from the resource's server, and holds a transaction prepared whose commit a
/// checkpoint covers.
#[test]
fn a_commit_that_is_prepared_again_is_committed_again() {
    for mode in MODES {
        let mut cluster = cluster(3, mode);
        // Node 3 does not confirm the first, so the others remember everything since.
        cluster.slow = vec![3];
        cluster.begin(1, &[2, 3]);
        cluster.settle();
        cluster.begin(2, &[1, 2]);
        cluster.settle();
        let state = Bytes::from_static(b"both");
        cluster.ask(2, Request::Checkpoint { state });
        cluster.node(2).events.clear();
        let second_transaction = Transaction { sequence: 2, ..TRANSACTION };
        let transactions = vec![second_transaction];
        cluster.ask(2, Request::FoundPrepared { transactions });
        assert_eq!(cluster.outcome(2, second_transaction), Some(Outcome::Commit));
    }
}

/// A resource that gets an outcome twice acknowledges it twice, which has no effect.
#[test]
fn done_may_be_sent_twice() {
    let mut cluster = cluster(2, Mode::Classic);
    cluster.begin(1, &[1, 2]);
    cluster.settle();
    let (transaction, kept) = (TRANSACTION, Kept::Log);
    cluster.ask(2, Request::Done { transaction, kept });
    cluster.settle();
    assert_eq!(cluster.outcome(2, TRANSACTION), Some(Outcome::Commit));
    assert_eq!(cluster.node(1).protocol.status().live, 0);
}

/// Sample messages and a record round-trip through their encoding.
#[test]
fn three_phase_messages_and_records_round_trip() {
    let (transaction, epoch) = (TRANSACTION, Epoch { round: 9, node: NodeId(2) });
    let participants = vec![(NodeId(2), Boot(7))];
    for message in [
        Message::CanCommit {
            transaction,
            work: "w".into(),
            participants: participants.clone(),
            oldest_live: transaction,
        },
        Message::PreAbort { transaction, epoch },
        Message::Report {
            transaction,
            epoch,
            stage: Stage::PreAborted,
            attempt: Epoch::default(),
            recovered: true,
        },
        Message::Settle { transaction, outcome: Outcome::Abort, boot: Boot(3) },
        Message::Greet {},
    ] {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(Message::decode(bytes.into()), Ok(message));
    }
    let record =
        Record::Voted { transaction, participants, redo: "r".into(), oldest_live: transaction };
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    assert_eq!(Record::decode(bytes.into()), Ok(record));
}
