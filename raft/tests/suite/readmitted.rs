//! A node with a new disk, which replays memberships that refer to its earlier disk.

use crate::cluster::{Group, Node, NodeExt as _, config};
use consensus_core::{
    Algorithm as _, DiskId, Epoch, Index, Input, NodeId, Protocol as _,
    admission::{OwnDisk, Standing},
    contract::replicated_log::{Member, Membership},
    log::{EntryKind, Place, Run},
};
use raft::{Config, Message, Record, Role, Timer};

const DISK: DiskId = DiskId(7);
const TERM: Epoch = Epoch::of_term(1);

/// Node 3 has `disk`, and the others are unnamed.
fn members(voters: &[u16], learners: &[u16], disk: DiskId) -> Membership {
    let member = |node: &u16| Member {
        node: NodeId(*node),
        disk: if *node == 3 { disk } else { DiskId::default() },
        context: Default::default(),
    };
    Membership {
        voters: voters.iter().map(member).collect(),
        outgoing: Vec::new(),
        learners: learners.iter().map(member).collect(),
    }
}

/// The first `log_length` memberships of a group whose node 3 was its only voter, and lost its disk.
fn membership_log(log_length: usize) -> impl Iterator<Item = Record> {
    let unnamed_disk = DiskId::default();
    let history = [
        members(&[3], &[1], unnamed_disk),
        members(&[1, 2, 3], &[], unnamed_disk),
        members(&[1, 2], &[], unnamed_disk),
        members(&[1, 2], &[3], DISK),
        members(&[1, 2, 3], &[], DISK),
    ];
    let entries = history.into_iter().zip(1..).map(|(members, index)| {
        let position = Place {
            first: Index(index),
            epoch: TERM,
            previous: if index == 1 { Epoch::ZERO } else { TERM },
            kind: EntryKind::Membership,
        };
        let run = Run::single(position, &members.to_entry());
        Record::Append { run }
    });
    let (term, vote) = (1, None);
    [Record::HardState { term, vote }].into_iter().chain(entries.take(log_length))
}

fn start_node_3(disk: OwnDisk, records: impl IntoIterator<Item = Record>) -> Node {
    let mut node = Node::with_records(config(3, 2), records);
    node.protocol.set_own_disk(disk);
    node
}

fn expire_election_timeout(node: &mut Node) {
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
}

fn request_vote(term: u64, last_index: u64, is_pre_vote: bool) -> Message {
    Message::RequestVote {
        term,
        last: Index(last_index),
        last_term: 1,
        pre: is_pre_vote,
        transfer: false,
    }
}

#[test]
fn a_new_disk_campaigns_only_when_a_voter_entry_names_that_disk() {
    let campaigns = |disk, log_length, is_transfer| {
        let mut node = start_node_3(disk, membership_log(log_length));
        let (term, last) = (1, Index::ZERO);
        match is_transfer {
            true => node.receive(1, Message::TimeoutNow { term, last }),
            false => expire_election_timeout(&mut node),
        }
        node.protocol.status().role != Role::Follower
    };
    for is_transfer in [false, true] {
        let campaigns_by_length =
            |disk| [1, 2, 4, 5].map(|log_length| campaigns(disk, log_length, is_transfer));
        assert_eq!(campaigns_by_length(OwnDisk::replacement(DISK)), [false, false, false, true]);
        assert_eq!(campaigns_by_length(OwnDisk::initial(DiskId(1))), [true, true, false, false]);
    }
    // An uncommitted removal leaves the removed voter a candidate, but not its successor.
    assert!(campaigns(OwnDisk::initial(DiskId(1)), 3, false));
    assert!(!campaigns(OwnDisk::replacement(DISK), 3, false));
}

#[test]
fn a_new_disk_votes_once_its_log_has_its_admission() {
    let grants_vote = |disk, log_length, is_pre_vote| {
        let mut node = start_node_3(disk, membership_log(log_length));
        node.receive(1, request_vote(2, 9, is_pre_vote));
        let is_granted =
            |envelope: &(_, _)| matches!(envelope.1, Message::Vote { granted: true, .. });
        node.take_sent().iter().any(is_granted)
    };
    for is_pre_vote in [false, true] {
        let grants_by_length =
            |disk| [0, 2, 3, 4].map(|log_length| grants_vote(disk, log_length, is_pre_vote));
        assert_eq!(grants_by_length(OwnDisk::replacement(DISK)), [false, false, false, true]);
        assert_eq!(grants_by_length(OwnDisk::initial(DiskId(1))), [true; 4]);
    }
}

/// No record holds the commit index, as after most restarts of a follower.
#[test]
fn every_membership_but_the_last_counts_as_committed() {
    let roster = |log_length| {
        let roster = start_node_3(OwnDisk::replacement(DISK), membership_log(log_length))
            .protocol
            .rosters()
            .remove(0);
        (roster.committed.0, roster.standing)
    };
    assert_eq!(roster(3), (2, Standing::Joining));
    assert_eq!(roster(4), (3, Standing::Added(Index::ZERO)));
    assert_eq!(roster(5), (4, Standing::Added(Index(4))));
}

#[test]
fn the_version_of_the_roster_changes_with_the_roster() {
    let mut node = start_node_3(OwnDisk::replacement(DISK), membership_log(3));
    let mut versions = vec![node.protocol.rosters_version()];
    for (log_length, commit) in [(4, 3), (4, 4), (5, 4), (5, 5)] {
        let Some(Record::Append { run }) = membership_log(log_length).last() else {
            unreachable!("the log ends with an entry");
        };
        let (term, commit) = (1, Index(commit));
        node.receive(1, Message::Append { term, run, commit });
        assert_eq!(node.protocol.rosters()[0].is_settled(), log_length as u64 == commit.0);
        assert!(!versions.contains(&node.protocol.rosters_version()));
        versions.push(node.protocol.rosters_version());
    }
}

/// The node's configuration lists the other initial members, and a follower would mistake them
/// for the membership.
#[test]
fn a_new_disk_takes_no_snapshot_before_its_log_has_a_membership_entry() {
    let takes_snapshot = |disk, kind| {
        let position = Place { first: Index(1), epoch: TERM, previous: Epoch::ZERO, kind };
        let run = Run::single(position, &members(&[1, 2], &[], DISK).to_entry());
        let (mut node, term, commit) = (start_node_3(disk, []), 1, Index(1));
        node.receive(1, Message::Append { term, run, commit });
        node.report_snapshot(Index(1), TERM);
        node.protocol.snapshot().is_some()
    };
    assert!(!takes_snapshot(OwnDisk::replacement(DISK), EntryKind::Command));
    assert!(takes_snapshot(OwnDisk::replacement(DISK), EntryKind::Membership));
    assert!(takes_snapshot(OwnDisk::initial(DISK), EntryKind::Command));
}

/// The candidate needs this node's vote. Regression: this node's campaigns went to members that are
/// gone, and with a shorter timeout its term stayed above the candidate's forever.
#[test]
fn a_node_that_has_missed_a_change_stops_raising_its_term() {
    let raises_term = |candidate, last_index, hears_leader| {
        let config = Config { pre_vote: false, ..config(2, 3) };
        let mut node = Node::with_records(config, membership_log(2));
        expire_election_timeout(&mut node);
        node.receive(candidate, request_vote(1, last_index, false));
        if hears_leader {
            let (term, commit) = (2, Index::ZERO);
            node.receive(1, Message::Commit { term, commit });
        }
        expire_election_timeout(&mut node);
        node.protocol.status().term > 2
    };
    assert!(!raises_term(9, 3, false));
    assert!(raises_term(9, 2, false), "its log shows no later membership");
    assert!(raises_term(1, 3, false), "this node's campaigns reach it");
    assert!(raises_term(9, 3, true));
}

/// Found by simulation: a removed node without pre-vote raised the term of the other voter just as
/// often as this node asked for its pre-vote, so every request came a term too late.
#[test]
fn a_pre_vote_that_is_a_term_behind_again_is_repeated_at_once() {
    let mut node = Node::with_records(config(2, 3), membership_log(2));
    let requests_after_rejection = |node: &mut Node, term| {
        expire_election_timeout(node);
        node.take_sent();
        node.receive(1, Message::Vote { term, granted: false, pre: true });
        let is_next_request = |message: &Message| {
            matches!(message, Message::RequestVote { pre: true, .. }) && message.term() == term + 1
        };
        node.take_sent().iter().filter(|(_, message)| is_next_request(message)).count()
    };
    assert_eq!(requests_after_rejection(&mut node, 7), 0, "term 7 may get a leader");
    assert_eq!(requests_after_rejection(&mut node, 8), 2);
    assert_eq!(requests_after_rejection(&mut node, 8), 0, "this rejection has another cause");
    node.receive(1, Message::Commit { term: 9, commit: Index::ZERO });
    assert_eq!(requests_after_rejection(&mut node, 10), 0, "there has been a leader since");
}

/// Found by simulation: the only voter had promoted the learner and restarted. It waited over a minute
/// for the chosen first leader, which was that learner.
#[test]
fn a_learner_without_a_leader_greets_a_voter_that_has_started() {
    let position = Place {
        first: Index(1),
        epoch: Epoch::of_term(1),
        previous: Epoch::of_term(0),
        kind: EntryKind::Membership,
    };
    let run = Run::single(position, &members(&[1], &[2], DiskId::default()).to_entry());
    let records = [Record::HardState { term: 1, vote: None }, Record::Append { run }];
    let mut learner = Node::with_records(config(2, 1), records);
    learner.protocol.may_rest(10);
    let mut messages_after_report = |peer| {
        learner.batch([Input::Unreachable(NodeId(peer))]);
        learner.take_sent()
    };
    assert!(matches!(messages_after_report(1)[..], [(NodeId(1), Message::Heard { term: 0, .. })]));
    assert_eq!(messages_after_report(3), []);
}

/// Node 1 has promoted node 4 in term 1. Node 2 has overwritten that entry at node 4 in term 2,
/// and is down. Node 1 needs three of four votes, and node 4 has the more recent log.
#[test]
fn a_learner_that_blocks_the_only_candidate_leads_until_the_logs_agree() {
    let append_record = |index, term, members: Option<Membership>| {
        let position = Place {
            first: Index(index),
            epoch: Epoch::of_term(term),
            previous: Epoch::of_term(index - 1),
            kind: match members {
                Some(_) => EntryKind::Membership,
                None => EntryKind::Noop,
            },
        };
        let entry = members.map_or_else(Vec::new, |members| members.to_entry());
        let run = Run::single(position, &entry);
        Record::Append { run }
    };
    let unnamed_disk = DiskId::default();
    let add_learner_record = append_record(1, 1, Some(members(&[1, 2, 3], &[4], unnamed_disk)));
    let promotion_record = append_record(2, 1, Some(members(&[1, 2, 3, 4], &[], unnamed_disk)));
    let logs = [Some(promotion_record), None, None, Some(append_record(2, 2, None))];
    let nodes = logs.into_iter().zip(1..).map(|(second_entry, node)| {
        let (term, vote) = (2, None);
        let common_records = [Record::HardState { term, vote }, add_learner_record.clone()];
        Node::with_records(config(node, 3), common_records.into_iter().chain(second_entry))
    });
    let mut group = Group(nodes.collect());
    let run_election = |group: &mut Group, node| {
        group.campaign(node);
        group.settle_without(2);
    };
    let leaders = |group: &mut Group| -> Vec<u16> {
        let is_leader = |node: &u16| group.node(*node).protocol.status().role == Role::Leader;
        (1..=4).filter(is_leader).collect()
    };

    group.campaign(4);
    assert_eq!(group.node(4).take_sent(), [], "no candidate has asked it");
    for node in [3, 1] {
        run_election(&mut group, node);
        assert!(leaders(&mut group).is_empty());
    }
    run_election(&mut group, 4);
    let [leader] = leaders(&mut group)[..] else {
        panic!("a voter takes over from the learner");
    };
    assert_ne!(leader, 4);
    assert_eq!(group.node(leader).protocol.status().commit, Index(4));
    group.campaign(4);
    assert_eq!(group.node(4).take_sent(), [], "it is a learner again");
}
