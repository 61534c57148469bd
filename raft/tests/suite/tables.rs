//! Table-driven scenarios: many inputs, batches of inputs, and disk contents. Numbered like the
//! scenarios in `testdata`.

use crate::cluster::{Group, Node, NodeExt as _, config};
use consensus_core::{
    Boot, Epoch, Index, Input, Lsn, NodeId, Token,
    contract::replicated_log::{Event, Manifest, Membership, Reason, Request, SnapshotId},
    log::{Commands, EntryKind, Place, Run},
};
use raft::{Message, Record, Role, Timer};

/// A log whose entries have these terms.
fn log_with_terms(terms: &[u64]) -> Vec<Record> {
    let mut previous_term = 0;
    let append_record = |(position, term): (usize, &u64)| {
        let run_position = Place {
            first: Index(position as u64 + 1),
            epoch: Epoch::of_term(*term),
            previous: Epoch::of_term(std::mem::replace(&mut previous_term, *term)),
            kind: EntryKind::Command,
        };
        let run = Run::single(run_position, term.to_string().as_bytes());
        Record::Append { run }
    };
    terms.iter().enumerate().map(append_record).collect()
}

fn hard_state(term: u64) -> Record {
    Record::HardState { term, vote: None }
}

/// RF-08: the last entry's term first, then the length; equal is fine. All 4 × 4 × 4 × 4, as a vote and
/// as a pre-vote, whatever the current terms are.
#[test]
fn rf08_the_last_term_decides_then_the_length() {
    let mut granted_count = 0;
    for (voter_last_term, voter_last_index) in (1..=4).flat_map(|t| (1..=4).map(move |i| (t, i))) {
        for (candidate_last_term, candidate_last_index) in
            (1..=4).flat_map(|t| (1..=4).map(move |i| (t, i)))
        {
            for is_pre_vote in [false, true] {
                let mut records = vec![hard_state(7)];
                records.extend(log_with_terms(&vec![voter_last_term; voter_last_index as usize]));
                let mut voter = Node::with_records(config(1, 3), records);
                voter.receive(
                    2,
                    Message::RequestVote {
                        term: 9,
                        last: Index(candidate_last_index),
                        last_term: candidate_last_term,
                        pre: is_pre_vote,
                        transfer: false,
                    },
                );
                let is_up_to_date = match candidate_last_term.cmp(&voter_last_term) {
                    std::cmp::Ordering::Less => false,
                    std::cmp::Ordering::Equal => candidate_last_index >= voter_last_index,
                    std::cmp::Ordering::Greater => true,
                };
                let is_granted = voter.take_sent().iter().any(|(to, message)| {
                    *to == NodeId(2) && matches!(message, Message::Vote { granted: true, .. })
                });
                assert_eq!(
                    is_granted, is_up_to_date,
                    "[{candidate_last_index}:{candidate_last_term}] asks [{voter_last_index}:{voter_last_term}]"
                );
                granted_count += u32::from(is_granted);
            }
        }
    }
    // In 136 of the 256 pairs, the candidate's log is at least as up to date as the voter's. Each
    // pair is tried twice.
    assert_eq!(granted_count, 2 * 136);
}

/// Three nodes, of which the first leads term 1 and has committed its first entry.
fn group_with_leader(configure: impl Fn(&mut raft::Config)) -> Group {
    let start_node = |id| {
        let mut config = config(id, 3);
        configure(&mut config);
        let mut node = Node::with_records(config, []);
        node.batch([Input::Timer(Timer::Quiet)]);
        node
    };
    let mut group = Group((1..=3).map(start_node).collect());
    group.campaign(1);
    group.settle(|_, _| {});
    assert_eq!(role_and_term(group.node(1)), (Role::Leader, 1));
    group
}

fn role_and_term(node: &Node) -> (Role, u64) {
    let status = consensus_core::Protocol::status(&node.protocol);
    (status.role, status.term)
}

fn manifest(index: u64) -> Box<Manifest> {
    Box::new(Manifest {
        id: SnapshotId(7),
        index: Index(index),
        epoch: Epoch::of_term(1),
        members: Membership::default(),
        coming: Vec::new(),
        size: 0,
    })
}

/// One message of every kind, of term 2, that a leader of term 1 may get.
fn higher_term_messages() -> Vec<Message> {
    let (term, last_index, index, commit) = (2, Index(1), Index(1), Index(1));
    let run_position = Place {
        first: Index(2),
        epoch: Epoch::of_term(2),
        previous: Epoch::of_term(1),
        kind: EntryKind::Noop,
    };
    let run = Run::single(run_position, b"");
    let denied_vote = |is_pre_vote| Message::Vote { term, granted: false, pre: is_pre_vote };
    vec![
        denied_vote(false),
        denied_vote(true),
        Message::RequestVote { term, last: last_index, last_term: 1, pre: false, transfer: true },
        Message::Append { term, run, commit },
        Message::Appended { term, matched: index },
        Message::Conflict { term, asked: index, hint: index, hint_term: 1 },
        Message::Heartbeat { term, commit, round: 1 },
        Message::Heard { term, round: 1 },
        Message::Commit { term, commit },
        Message::InstallSnapshot { term, manifest: manifest(1) },
        Message::TimeoutNow { term, last: last_index },
        Message::ReadIndex { term, boot: Boot(1), number: 1 },
        Message::ReadIndexed { term, boot: Boot(1), number: 1, index },
        Message::Removed { term, index: Index(2), members: Box::default() },
    ]
}

/// RF-34: any kind of message with a higher term deposes the leader. Neither its lease nor a
/// proposal in the same batch survives that.
#[test]
fn rf34_every_message_of_a_higher_term_ends_leadership() {
    for message in higher_term_messages() {
        let mut group = group_with_leader(|config| config.lease_percent = Some(50));
        let leader = group.node(1);
        // Under its lease it serves the read immediately.
        let token = Token(1);
        leader.batch([Input::Timer(Timer::Heartbeat)]);
        group.settle(|_, _| {});
        let leader = group.node(1);
        leader.events.clear();
        leader.batch([Input::Request(Request::Read { token })]);
        let is_read_ready = |event: &Event| matches!(event, Event::ReadReady { .. });
        assert!(leader.events.iter().any(is_read_ready), "no lease to lose");

        leader.events.clear();
        leader.batch([
            Input::Receive { from: NodeId(2), message: message.clone() },
            Input::Request(Request::Read { token: Token(2) }),
            Input::Request(Request::Propose {
                token: Some(Token(3)),
                commands: Commands::one(b"late"),
            }),
        ]);
        let (role, term) = role_and_term(leader);
        assert_ne!(role, Role::Leader, "{message:?}");
        assert!(term >= 2, "{message:?}");
        assert!(!leader.events.iter().any(is_read_ready), "{message:?}");
        let is_rejected = leader.events.iter().any(|event| {
            let token = Some(Token(3));
            matches!(event, Event::Rejected { token: rejected_token, reason: Reason::NotLeader { .. } } if *rejected_token == token)
        });
        assert!(is_rejected, "{message:?}: {:?}", leader.events);
    }
}

/// RF-35: in one batch with the end of its leadership, in any order, a node sends nothing in its new term
/// that only that term's leader may send.
#[test]
fn rf35_nothing_is_sent_under_a_term_that_another_leads() {
    let inputs = || {
        let higher_term_input =
            Input::Receive { from: NodeId(2), message: Message::Heard { term: 2, round: 0 } };
        let propose =
            Input::Request(Request::Propose { token: None, commands: Commands::one(b"x") });
        [
            higher_term_input,
            propose,
            Input::Timer(Timer::Heartbeat),
            Input::Request(Request::Read { token: Token(9) }),
        ]
    };
    let mut order_count = 0;
    for first in 0..4 {
        for second in (0..4).filter(|i| *i != first) {
            for third in (0..4).filter(|i| ![first, second].contains(i)) {
                let fourth = 6 - first - second - third;
                let mut group = group_with_leader(|_| {});
                let inputs = inputs();
                let leader = group.node(1);
                leader.batch([first, second, third, fourth].map(|i| inputs[i].clone()));
                assert_eq!(role_and_term(leader), (Role::Follower, 2));
                for (_, message) in leader.take_sent() {
                    let is_leader_message = matches!(
                        message,
                        Message::Append { .. } | Message::Heartbeat { .. } | Message::Commit { .. }
                    );
                    assert!(!is_leader_message || message.term() == 1, "{message:?}");
                }
                order_count += 1;
            }
        }
    }
    assert_eq!(order_count, 24);
}

/// Repairs the log of node 2 under node 1, whose log node 3 shares. Returns the number of rejected
/// appends, if node 1 is elected.
fn repair_and_count_rejections(leader_terms: &[u64], follower_terms: &[u64]) -> usize {
    let max_term = leader_terms.iter().chain(follower_terms).max().copied().unwrap_or(0);
    let start_node = |(id, terms)| {
        let mut records = log_with_terms(terms);
        records.push(hard_state(max_term));
        Node::with_records(config(id, 3), records)
    };
    let mut group =
        Group([(1, leader_terms), (2, follower_terms), (3, leader_terms)].map(start_node).into());
    let mut rejection_count = 0;
    group.campaign(1);
    group.settle(|from, message| {
        rejection_count +=
            usize::from(from == NodeId(2) && matches!(message, Message::Conflict { .. }));
    });
    let committed_entries = |node: &Node| -> Vec<(Index, Vec<u8>)> {
        let runs = node.events.iter().filter_map(|event| match event {
            Event::Committed(run) => Some(run),
            _ => None,
        });
        let entries = runs.flat_map(|run| {
            let indexes = run.first().0..;
            indexes.zip(run.iter()).map(|(index, entry)| (Index(index), entry.to_vec()))
        });
        entries.collect()
    };
    let [committed_1, committed_2, committed_3] =
        [0, 1, 2].map(|node_index| committed_entries(&group.0[node_index]));
    assert_eq!(
        committed_1.len(),
        leader_terms.len() + 1,
        "{leader_terms:?} over {follower_terms:?}"
    );
    assert_eq!(committed_1, committed_2, "{leader_terms:?} over {follower_terms:?}");
    assert_eq!(committed_1, committed_3, "{leader_terms:?} over {follower_terms:?}");
    rejection_count
}

/// The number of terms in either log. Each rejection rules out one of them.
fn distinct_term_count(logs: [&[u64]; 2]) -> usize {
    let terms: std::collections::BTreeSet<_> = logs.concat().into_iter().collect();
    terms.len()
}

/// RF-43: the paper's figure 7, a to f: each step skips a follower's whole term.
#[test]
fn rf43_figure_7_is_repaired_in_as_many_steps_as_terms() {
    let leader_terms = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let cases: [(&[u64], usize); 6] = [
        (&[1, 1, 1, 4, 4, 5, 5, 6, 6], 1),
        (&[1, 1, 1, 4], 1),
        (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6], 0),
        (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7], 0),
        (&[1, 1, 1, 4, 4, 4, 4], 1),
        (&[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3], 1),
    ];
    for (follower_terms, rejection_count) in cases {
        assert_eq!(
            repair_and_count_rejections(&leader_terms, follower_terms),
            rejection_count,
            "{follower_terms:?}"
        );
        assert!(rejection_count <= distinct_term_count([&leader_terms, follower_terms]));
    }
}

/// All logs of up to `length` entries of terms 1 to 3.
fn all_logs_up_to(length: usize) -> Vec<Vec<u64>> {
    let mut logs = vec![vec![]];
    for position in 0..length {
        let longest_logs: Vec<_> =
            logs.iter().filter(|log| log.len() == position).cloned().collect();
        for log in longest_logs {
            let min_term = log.last().copied().unwrap_or(1);
            logs.extend((min_term..=3).map(|term| [&log[..], &[term]].concat()));
        }
    }
    logs
}

/// RF-43, every pair of logs that one history can leave behind: repaired, and no matching prefix lost.
#[test]
fn rf43_every_pair_of_logs_is_repaired_in_as_many_steps_as_terms() {
    let (mut pair_count, mut max_rejections) = (0, 0);
    for leader_terms in all_logs_up_to(5) {
        for follower_terms in all_logs_up_to(5) {
            // Log matching: logs with the same term at an index are identical up to that index.
            let terms_match_at = |position: usize| {
                leader_terms.get(position) == follower_terms.get(position)
                    && position < leader_terms.len()
            };
            let last_match = (0..5).rev().find(|position| terms_match_at(*position));
            if last_match.is_some_and(|last_match| {
                leader_terms[..last_match] != follower_terms[..last_match]
            }) {
                continue;
            }
            let rejection_count = repair_and_count_rejections(&leader_terms, &follower_terms);
            assert!(
                rejection_count <= distinct_term_count([&leader_terms, &follower_terms]),
                "{leader_terms:?} over {follower_terms:?}: {rejection_count}"
            );
            (pair_count, max_rejections) = (pair_count + 1, max_rejections.max(rejection_count));
        }
    }
    println!("{pair_count} pairs, {max_rejections} rejections at most");
    assert!(pair_count > 1_000, "{pair_count}");
}

type Disk = Vec<(Lsn, Record)>;

/// A single node that has proposed entries, taken snapshots and released the covered records. Also
/// returns, for each step, the last LSN written and the release point.
fn compacted_disk() -> (Disk, Vec<(Lsn, Lsn)>) {
    let mut config = config(1, 1);
    config.keep_bytes = 0;
    let mut node = Node::with_records(config, []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    let mut written_and_released_lsns = Vec::new();
    let mut last_index = 1;
    for round in 0..3 {
        for command_index in 0..70_u64 {
            node.propose(Commands::one(&[round, command_index as u8]));
            last_index += 1;
        }
        node.report_snapshot(Index(last_index), Epoch::of_term(1));
        let last_written_lsn = |node: &Node| node.disk.last_key_value().map(|(lsn, _)| *lsn);
        node.batch([Input::Reclaim(last_written_lsn(&node).expect("something").next())]);
        written_and_released_lsns
            .push((last_written_lsn(&node).expect("something"), node.released));
    }
    (node.disk.into_iter().collect(), written_and_released_lsns)
}

fn recover_log_range(disk: &[(Lsn, Record)]) -> Result<(Index, Index), String> {
    use consensus_core::Protocol;
    let node = Node::start(config(1, 1), disk.to_vec()).map_err(|error| error.to_string())?;
    let status = node.protocol.status();
    Ok((status.base, status.last))
}

/// RF-82, RF-83: after a crash anywhere between writing a snapshot's file, writing its record and
/// releasing the covered log, the node recovers from the newest recorded snapshot or the one
/// before, and loses nothing durable. A log that starts after a gap is reported as corrupt.
#[test]
fn rf83_every_order_of_snapshot_and_compaction_boots_and_a_gap_does_not() {
    let (disk, compaction_steps) = compacted_disk();
    let mut checked_count = 0;
    for (position, (lsn, record)) in disk.iter().enumerate() {
        let past_steps = compaction_steps.iter().filter(|(written_lsn, _)| written_lsn <= lsn);
        let released_lsn = past_steps.map(|(_, released_lsn)| *released_lsn).max();
        let released_lsn = released_lsn.unwrap_or(Lsn(1));
        let written_records = &disk[..=position];
        let last_index =
            written_records.iter().fold(Index::ZERO, |last_index, (_, record)| match record {
                Record::Append { run } => run.last(),
                _ => last_index,
            });
        let snapshot_indexes = written_records.iter().filter_map(|(_, record)| match record {
            Record::Snapshot { manifest } => Some(manifest.index),
            _ => None,
        });
        let newest_snapshot_index = snapshot_indexes.max().unwrap_or(Index::ZERO);
        // The disk may have deleted anything from none to all of the released records.
        for first_retained_lsn in [Lsn(1), Lsn(released_lsn.0 / 2), released_lsn] {
            let retained_records: Vec<_> = written_records
                .iter()
                .filter(|(lsn, _)| *lsn >= first_retained_lsn)
                .cloned()
                .collect();
            let recovered_range = recover_log_range(&retained_records);
            assert_eq!(
                recovered_range,
                Ok((newest_snapshot_index, last_index)),
                "from {first_retained_lsn} to {lsn}: {record:?}"
            );
            checked_count += 1;
        }
    }
    assert!(checked_count > 600, "{checked_count}");
    // Drop one entry more than was released.
    let (written_lsn, released_lsn) = compaction_steps[0];
    let recover_without = |dropped_count: usize| {
        let retained_records =
            disk.iter().filter(|(lsn, _)| (released_lsn..=written_lsn).contains(lsn));
        let later_appends = disk
            .iter()
            .filter(|(lsn, record)| *lsn > written_lsn && matches!(record, Record::Append { .. }));
        let records = retained_records.chain(later_appends.skip(dropped_count).take(5));
        recover_log_range(&records.cloned().collect::<Vec<_>>())
    };
    recover_without(0).expect("the entries follow the snapshot");
    let error = recover_without(1).expect_err("the entry after the snapshot is missing");
    assert!(error.contains("the log begins in its middle"), "{error}");
    // Drop the beginning of a log that has no snapshot.
    let appends = disk.iter().filter(|(_, r)| matches!(r, Record::Append { .. }));
    let tail: Vec<_> = appends.skip(30).take(20).cloned().collect();
    let error = recover_log_range(&tail).expect_err("the beginning is missing");
    assert!(error.contains("the log begins in its middle"), "{error}");
}
