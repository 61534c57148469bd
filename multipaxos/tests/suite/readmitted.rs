//! A node with a new disk, which replays memberships that refer to its earlier disk; and a node
//! that has missed the replacement of all members.

use crate::cluster::{Cluster, member, members};
use consensus_core::{
    Algorithm as _, Ballot, Boot, DiskId, Epoch, Index, NodeId, Token,
    admission::{OwnDisk, Standing},
    contract::replicated_log::{Manifest, Member, MemberChange, Membership, Request, SnapshotId},
    log::{EntryKind, Place, Run},
};
use multipaxos::{Config, Message, Options, Record};
use std::time::Duration;

const NEW_DISK: DiskId = DiskId(7);
const SECOND: Duration = Duration::from_secs(1);
const BALLOT: Ballot = Ballot::first(NodeId(1), Boot(1));
/// The slot of the entry that adds the new disk of node 3.
const ADMISSION_SLOT: u64 = 6;

fn options() -> Options {
    Options { alpha: 2, ..Options::default() }
}

fn entry(slot: u64, members: Option<Membership>) -> Run {
    let kind = members.as_ref().map_or(EntryKind::Noop, |_| EntryKind::Membership);
    let position = Place { first: Index(slot), epoch: BALLOT.into(), kind, ..Place::default() };
    Run::single(position, &members.map_or_else(Vec::new, |membership| membership.to_entry()))
}

/// The slots after `after_slot` up to `chosen_index` of a group whose node 3 was its only voter, and
/// lost its disk.
fn learn(cluster: &mut Cluster, after_slot: u64, chosen_index: u64) {
    let new_member = Member { disk: NEW_DISK, ..member(3) };
    let (mut members_with_learner, mut members_with_voter) = (members(&[1, 2]), members(&[1, 2]));
    members_with_learner.learners.push(new_member.clone());
    members_with_voter.voters.push(new_member);
    let changes = [
        (2, members(&[3])),
        (4, members(&[1, 2])),
        (ADMISSION_SLOT, members_with_learner),
        (8, members_with_voter),
    ];
    let membership_at = |slot| {
        changes
            .iter()
            .find(|(change_slot, _)| *change_slot == slot)
            .map(|(_, membership)| membership.clone())
    };
    let runs =
        (after_slot + 1..=chosen_index).map(|slot| entry(slot, membership_at(slot))).collect();
    let chosen_index = Index(chosen_index);
    cluster.receive(1, 3, Message::Learn { runs, chosen: chosen_index });
}

/// Node 3 alone, which knows the slots up to `chosen_index`.
fn isolated_node_3(disk: OwnDisk, chosen_index: u64) -> Cluster {
    let mut cluster = Cluster::new(3, options());
    cluster.stop(1);
    cluster.stop(2);
    cluster.set_own_disk(3, disk);
    learn(&mut cluster, 0, chosen_index);
    cluster.sent.clear();
    cluster
}

fn has_sent(cluster: &Cluster, predicate: fn(&Message) -> bool) -> bool {
    cluster.sent.iter().any(|(_, _, message)| predicate(message))
}

#[test]
fn a_new_disk_does_not_lead_as_the_only_voter_of_an_old_membership() {
    for (disk, leader_count) in
        [(OwnDisk::replacement(NEW_DISK), 0), (OwnDisk::initial(DiskId(1)), 1)]
    {
        let mut cluster = isolated_node_3(disk, 3);
        cluster.run(SECOND);
        assert_eq!(cluster.leaders().len(), leader_count, "{disk:?}");
    }
}

#[test]
fn a_disk_campaigns_only_if_the_membership_lists_it_as_a_voter() {
    let does_campaign = |disk, chosen_index| {
        let (mut cluster, token, to) =
            (isolated_node_3(disk, chosen_index), Token(1), Some(NodeId(3)));
        cluster.ask(3, Request::TransferLeadership { token, to });
        has_sent(&cluster, |message| matches!(message, Message::Prepare { .. }))
    };
    let campaigns_by_chosen =
        |disk| [1, 7, 9].map(|chosen_index| does_campaign(disk, chosen_index));
    assert_eq!(campaigns_by_chosen(OwnDisk::replacement(NEW_DISK)), [false, false, true]);
    assert_eq!(campaigns_by_chosen(OwnDisk::initial(DiskId(1))), [true, false, false]);
}

#[test]
fn a_new_disk_promises_once_it_knows_its_admission() {
    let does_promise = |chosen_index| {
        let mut cluster = isolated_node_3(OwnDisk::replacement(NEW_DISK), chosen_index);
        let (ballot, after, released) = (BALLOT, Index::ZERO, Ballot::ZERO);
        cluster.receive(1, 3, Message::Prepare { ballot, after, released });
        has_sent(&cluster, |message| matches!(message, Message::Promise { .. }))
    };
    assert_eq!([1, ADMISSION_SLOT - 1, ADMISSION_SLOT].map(does_promise), [false, false, true]);
}

/// Any other leader would count the response for the lost disk, which may have promised a higher ballot.
#[test]
fn a_new_disk_responds_only_to_a_leader_that_knows_its_admission() {
    let sends_ack_confirm_heartbeat = |(own_chosen, leader_chosen)| {
        let mut cluster = isolated_node_3(OwnDisk::replacement(NEW_DISK), own_chosen);
        let (ballot, run, chosen) = (BALLOT, entry(leader_chosen + 1, None), Index(leader_chosen));
        cluster.receive(1, 3, Message::Accept { ballot, run, chosen });
        let (round, lease) = (1, 0);
        cluster.receive(1, 3, Message::Confirm { ballot, round, lease });
        [
            has_sent(&cluster, |message| matches!(message, Message::Accepted { .. })),
            has_sent(&cluster, |message| matches!(message, Message::Confirmed { .. })),
            has_sent(&cluster, |message| matches!(message, Message::Heartbeat { .. })),
        ]
    };
    assert_eq!(sends_ack_confirm_heartbeat((1, 1)), [false, false, false]);
    assert_eq!(
        sends_ack_confirm_heartbeat((9, ADMISSION_SLOT - 1)),
        [false, false, true],
        "it asks the leader"
    );
    assert_eq!(sends_ack_confirm_heartbeat((9, ADMISSION_SLOT)), [true, true, false]);
}

#[test]
fn a_new_disk_does_not_forget_its_admission_in_a_crash() {
    let mut cluster = isolated_node_3(OwnDisk::replacement(NEW_DISK), ADMISSION_SLOT - 1);
    let version_before = cluster.protocol(3).rosters_version();
    assert_eq!(cluster.protocol(3).rosters()[0].standing, Standing::Joining);
    learn(&mut cluster, ADMISSION_SLOT - 1, ADMISSION_SLOT);
    assert_eq!(cluster.protocol(3).rosters()[0].standing, Standing::Added(Index(ADMISSION_SLOT)));
    assert_ne!(cluster.protocol(3).rosters_version(), version_before);
    let through = Index(ADMISSION_SLOT);
    assert_eq!(cluster.stop(3).last(), Some(&Record::Chosen { through }));
}

/// The node's configuration lists the other initial members, and a replica would mistake them
/// for the membership.
#[test]
fn a_new_disk_takes_no_snapshot_before_the_slot_of_a_known_membership() {
    let accepts_snapshot = |disk, index| {
        let mut cluster = isolated_node_3(disk, 3);
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(index),
            epoch: Epoch::ZERO,
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        cluster.ask(3, Request::SnapshotTaken(Box::new(manifest)));
        cluster.protocol(3).snapshot().is_some()
    };
    assert!(
        !accepts_snapshot(OwnDisk::replacement(NEW_DISK), 2)
            && accepts_snapshot(OwnDisk::replacement(NEW_DISK), 3)
    );
    assert!(accepts_snapshot(OwnDisk::initial(NEW_DISK), 2));
}

#[test]
fn quorum_sizes_need_not_fit_the_list_of_a_readmitted_node() {
    let options = Options { phase1: Some(3), phase2: Some(1), ..options() };
    let is_config_valid =
        |node| Config::joining(NodeId(node), members(&[1, 2]), options.clone()).is_ok();
    assert!(is_config_valid(3) && !is_config_valid(2));
}

#[test]
fn a_new_node_catches_up_after_all_initial_members_were_replaced() {
    let mut cluster = Cluster::new(1, options());
    let change_members = |cluster: &mut Cluster, leader, changes| {
        cluster.run(SECOND);
        let token = Token(7);
        cluster.ask(leader, Request::ChangeMembers { token, changes });
        cluster.run(SECOND);
    };
    cluster.start(2, Vec::new());
    change_members(&mut cluster, 1, vec![MemberChange::AddLearner(member(2))]);
    let replace_node_1 = vec![MemberChange::Promote(NodeId(2)), MemberChange::Remove(NodeId(1))];
    change_members(&mut cluster, 1, replace_node_1);
    cluster.stop(1);
    cluster.start(3, Vec::new());
    change_members(&mut cluster, 2, vec![MemberChange::AddLearner(member(3))]);
    assert_eq!(cluster.committed(3), cluster.committed(2));
    // A node with a responsive leader sends no heartbeats to a removed node that is still running.
    cluster.sent.clear();
    for node in [2, 3] {
        cluster.receive(9, node, Message::Heartbeat { round: 1 });
    }
    cluster.run(SECOND);
    let is_heartbeat =
        |sent: &(_, u16, _)| sent.1 == 9 && matches!(sent.2, Message::Heartbeat { .. });
    assert!(!cluster.sent.iter().any(is_heartbeat));
}
