//! A voter that is removed, and rejoins with a new disk.

use crate::cluster::{Cluster, member, members};
use consensus_core::{
    Algorithm, Ballot, Boot, Epoch, Index, Input, Lsn, Members, NodeId, Outlet, Protocol, Stepper,
    Time, Token,
    contract::replicated_log::{
        Event, Manifest, MemberChange, Membership, Reason, Request, SnapshotId,
    },
    log::{Commands, EntryKind, Place, Run},
};
use multipaxos::{Message, MultiPaxos, Options, Page, Record, Role};
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);

fn small_alpha_options() -> Options {
    Options { alpha: 8, append_bytes_max: 10_000, ..Options::default() }
}

fn request_change(cluster: &mut Cluster, leader: u16, changes: Vec<MemberChange>) {
    let token = Token(7);
    cluster.ask(leader, Request::ChangeMembers { token, changes });
}

fn slot_position(slot: u64, kind: EntryKind) -> Place {
    Place { first: Index(slot), epoch: Epoch::ZERO, kind, ..Place::default() }
}

fn membership_entry(slot: u64, members: &Membership) -> Run {
    Run::single(slot_position(slot, EntryKind::Membership), &members.to_entry())
}

fn noop(slot: u64) -> Run {
    Commands::one(b"").place(slot_position(slot, EntryKind::Noop))
}

/// The former disk's promise to the leader does not bind the new disk.
#[test]
fn a_new_disk_is_asked_for_its_own_promise() {
    let one_second = Duration::from_secs(1);
    let mut cluster = Cluster::new(3, small_alpha_options());
    cluster.run(one_second);
    let leader = cluster.leaders()[0];
    // Its promise came first, and completed the quorum.
    let replaced_node = if leader == 1 { 2 } else { 1 };
    let change_members = |cluster: &mut Cluster, changes: Vec<MemberChange>| {
        request_change(cluster, leader, changes);
        cluster.run(one_second);
    };
    cluster.stop(replaced_node);
    change_members(&mut cluster, vec![MemberChange::Remove(NodeId(replaced_node))]);
    for node in [replaced_node, 4] {
        cluster.start(node, Vec::new());
    }
    let additions = [replaced_node, 4].map(|node| MemberChange::AddLearner(member(node)));
    change_members(&mut cluster, additions.to_vec());
    let sent_count_before = cluster.sent.len();
    let promotions = [replaced_node, 4].map(|node| MemberChange::Promote(NodeId(node)));
    change_members(&mut cluster, promotions.to_vec());
    assert_eq!(cluster.leaders(), [leader]);
    assert_eq!(cluster.status(leader).voters.len(), 4);
    let recipients = cluster.sent[sent_count_before..].iter().filter_map(|sent| match sent {
        (from, to, Message::Prepare { .. }) if *from == leader => Some(*to),
        _ => None,
    });
    let recipients: Vec<u16> = recipients.collect();
    assert!(recipients.contains(&replaced_node) && recipients.contains(&4), "{recipients:?}");
}

/// The membership changes that the leader at `node` rejected.
fn rejections(cluster: &Cluster, node: u16) -> Vec<Reason> {
    let reasons = cluster.events(node).filter_map(|event| match event {
        Event::Rejected { token, reason } if *token == Some(Token(7)) => Some(reason.clone()),
        _ => None,
    });
    reasons.collect()
}

/// Node 1 leads and has everything; node 2 lacks most of it; node 3 had everything, and its disk is lost.
///
/// Node 2 accepts the removal of node 3 long before it has the earlier commands. If node 3 were
/// back by then, the two would be a quorum of the group that node 2 knows. If node 1 were then
/// lost, they would fill those slots with no-ops.
#[test]
fn a_blank_disk_returns_once_the_others_have_the_entries_of_the_lost_one() {
    let mut cluster = Cluster::new(3, small_alpha_options());
    cluster.run(500 * MILLISECOND);
    let (token, to) = (Token(8), Some(NodeId(1)));
    cluster.ask(1, Request::TransferLeadership { token, to });
    cluster.run(200 * MILLISECOND);
    assert_eq!(cluster.leaders(), [1]);

    let stale_records = cluster.stop(2);
    let command = "x".repeat(5_000);
    for _ in 0..200 {
        cluster.propose(1, &command);
        cluster.run(5 * MILLISECOND);
    }
    for node in [2, 3] {
        cluster.slow_down(1, node, 2_000);
    }
    cluster.start(2, stale_records);
    cluster.run(120 * MILLISECOND);
    cluster.stop(3);

    // Retry after transient rejections, as `Management::readmit` does.
    let is_readmitted = |cluster: &Cluster| {
        let mut memberships = cluster.events(1).filter_map(|event| match event {
            Event::MembersChanged { members, .. } => Some(members),
            _ => None,
        });
        memberships.any(|members| members.learners.iter().any(|m| m.node == NodeId(3)))
    };
    request_change(&mut cluster, 1, vec![MemberChange::Remove(NodeId(3))]);
    let mut attempt_count = 0;
    while !is_readmitted(&cluster) {
        assert!(attempt_count < 1_000, "{:?}", rejections(&cluster, 1).last());
        attempt_count += 1;
        cluster.run(20 * MILLISECOND);
        request_change(&mut cluster, 1, vec![MemberChange::AddLearner(member(3))]);
    }
    cluster.start(3, Vec::new());
    cluster.stop(1);
    cluster.run(2_000 * MILLISECOND);
    let leader_entries = cluster.committed(1);
    for (slot, command) in cluster.committed(2).into_iter().chain(cluster.committed(3)) {
        let entry_in_slot = leader_entries.iter().find(|(index, _)| *index == slot);
        assert!(
            entry_in_slot.is_none_or(|(_, existing_command)| *existing_command == command),
            "another command in slot {slot}"
        );
    }
    let reasons = rejections(&cluster, 1);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(2) };
    assert!(reasons.contains(&too_far_behind), "{reasons:?}");
}

/// A candidate was away while node 3 was removed, added with another disk, and promoted. It has the
/// lost disk's promise, and learns of all three changes together.
#[test]
fn a_candidate_that_learns_of_other_members_asks_them_again() {
    let options = Options { alpha: 2, ..Options::default() };
    let mut cluster = Cluster::new(5, options);
    let (token, to) = (Token(8), Some(NodeId(1)));
    cluster.ask(1, Request::TransferLeadership { token, to });
    let ballot = cluster.status(1).promised;
    let promise = |chosen_index, accepted_runs: Vec<Run>| Message::Promise {
        ballot,
        page: Box::new(Page {
            after: Index::ZERO,
            through: chosen_index,
            last: true,
            chosen: chosen_index,
            accepted: accepted_runs.into_iter().map(|run| (ballot, run)).collect(),
        }),
    };
    cluster.receive(3, 1, promise(Index::ZERO, Vec::new()));

    let members_without_node_3 = members(&[1, 2, 4, 5]);
    let members_with_learner =
        Membership { learners: vec![member(3)], ..members_without_node_3.clone() };
    let all_voters = members(&[1, 2, 3, 4, 5]);
    let log = vec![
        membership_entry(1, &members_without_node_3),
        noop(2),
        membership_entry(3, &members_with_learner),
        noop(4),
        membership_entry(5, &all_voters),
        noop(6),
    ];
    cluster.receive(2, 1, promise(Index(6), log));
    assert_eq!(cluster.status(1).chosen, Index(6));
    assert_eq!(cluster.status(1).role, Role::Candidate);
    cluster.receive(3, 1, promise(Index(6), Vec::new()));
    assert_eq!(cluster.status(1).role, Role::Leader);
}

fn make_leader(cluster: &mut Cluster, node: u16) {
    if cluster.leaders() != [node] {
        let (token, to) = (Token(8), Some(NodeId(node)));
        cluster.ask(node, Request::TransferLeadership { token, to });
        cluster.run(500 * MILLISECOND);
    }
    assert_eq!(cluster.leaders(), [node]);
}

/// Nodes 1 to 3 are the initial members, and 4 and 5 have joined. Node 1 leads.
fn cluster_grown_to_five() -> Cluster {
    let mut cluster = Cluster::new(3, small_alpha_options());
    cluster.run(500 * MILLISECOND);
    make_leader(&mut cluster, 1);
    for node in [4, 5] {
        cluster.start(node, Vec::new());
        let changes = [MemberChange::AddLearner(member(node)), MemberChange::Promote(NodeId(node))];
        for change in changes {
            request_change(&mut cluster, 1, vec![change]);
            cluster.run(500 * MILLISECOND);
        }
    }
    assert_eq!(cluster.status(1).voters.len(), 5);
    cluster
}

fn remove_member(cluster: &mut Cluster, leader: u16, node: u16) {
    request_change(cluster, leader, vec![MemberChange::Remove(NodeId(node))]);
    cluster.run(500 * MILLISECOND);
    let voters = cluster.status(leader).voters;
    assert!(!voters.contains(&NodeId(node)), "{node} is still there");
}

fn add_learner(cluster: &mut Cluster, leader: u16, node: u16) {
    request_change(cluster, leader, vec![MemberChange::AddLearner(member(node))]);
}

/// Gives the node a snapshot of all chosen slots.
fn take_snapshot(cluster: &mut Cluster, node: u16) {
    let status = cluster.status(node);
    let manifest = Manifest {
        id: SnapshotId(1),
        index: status.chosen,
        epoch: status.promised.into(),
        members: Membership::default(),
        coming: Vec::new(),
        size: 0,
    };
    cluster.ask(node, Request::SnapshotTaken(Box::new(manifest)));
}

/// Node 1 cannot know of the removal or of the leader. But it forms a quorum with node 3 only among
/// the initial members, and it knows all slots that they decided.
#[test]
fn a_lost_disk_is_replaced_while_another_initial_member_is_down() {
    for has_snapshot in [false, true] {
        let mut cluster = cluster_grown_to_five();
        cluster.stop(1);
        cluster.run(2_000 * MILLISECOND);
        make_leader(&mut cluster, 4);
        cluster.stop(3);
        remove_member(&mut cluster, 4, 3);
        if has_snapshot {
            take_snapshot(&mut cluster, 4);
        }
        let chosen_before = cluster.status(4).chosen;
        add_learner(&mut cluster, 4, 3);
        cluster.run(500 * MILLISECOND);
        assert_eq!(rejections(&cluster, 4), [], "snapshot: {has_snapshot}");
        assert!(cluster.status(4).chosen > chosen_before, "3 is a learner");
    }
}

/// Five nodes have decided two hundred slots that node 3 lacks. The disks of 4 and 5 are lost. Node 4 has been added
/// again, and is blank; with node 5 they would be a quorum of the five.
fn cluster_with_two_disks_lost() -> Cluster {
    let mut cluster = cluster_grown_to_five();
    let stale_records = cluster.stop(3);
    let command = "x".repeat(5_000);
    for _ in 0..200 {
        cluster.propose(1, &command);
        cluster.run(5 * MILLISECOND);
    }
    for from in [1, 2] {
        cluster.slow_down(from, 3, 10_000);
    }
    cluster.start(3, stale_records);
    cluster.run(200 * MILLISECOND);
    for node in [4, 5] {
        cluster.stop(node);
    }
    for node in [4, 5] {
        remove_member(&mut cluster, 1, node);
    }
    add_learner(&mut cluster, 1, 4);
    cluster.run(500 * MILLISECOND);
    assert_eq!(rejections(&cluster, 1), []);
    let (node_chosen, leader_chosen) = (cluster.status(3).chosen, cluster.status(1).chosen);
    assert!(node_chosen.0 + 50 < leader_chosen.0, "3 has caught up: {node_chosen}");
    cluster
}

#[test]
fn a_snapshot_does_not_admit_a_blank_disk() {
    let mut cluster = cluster_with_two_disks_lost();
    let too_far_behind = Reason::TooFarBehind { node: NodeId(3) };
    add_learner(&mut cluster, 1, 5);
    assert_eq!(rejections(&cluster, 1), std::slice::from_ref(&too_far_behind));
    take_snapshot(&mut cluster, 1);
    add_learner(&mut cluster, 1, 5);
    assert_eq!(rejections(&cluster, 1), [too_far_behind.clone(), too_far_behind]);
}

/// Only the snapshot's membership history records that there were five voters.
#[test]
fn a_leader_that_starts_from_a_snapshot_admits_no_third_unsafe_voter() {
    let mut cluster = cluster_with_two_disks_lost();
    take_snapshot(&mut cluster, 1);
    cluster.stop(3);
    let records = cluster.stop(1);
    cluster.start(1, records);
    cluster.run(2_000 * MILLISECOND);
    make_leader(&mut cluster, 1);
    add_learner(&mut cluster, 1, 5);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(3) };
    assert_eq!(rejections(&cluster, 1), [too_far_behind]);
}

/// Node 4 is partitioned while node 3 returns with a blank disk, and then learns of all changes
/// together. It remembers the lost disk's report.
#[test]
fn a_leader_trusts_no_report_of_a_lost_disk() {
    let mut cluster = cluster_grown_to_five();
    (1..=5).for_each(|node| cluster.cut(4, node));
    cluster.stop(3);
    remove_member(&mut cluster, 1, 3);
    add_learner(&mut cluster, 1, 3);
    cluster.run(500 * MILLISECOND);
    cluster.heal();
    cluster.run(500 * MILLISECOND);
    make_leader(&mut cluster, 4);
    cluster.stop(2);
    remove_member(&mut cluster, 4, 2);
    add_learner(&mut cluster, 4, 2);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(3) };
    assert_eq!(rejections(&cluster, 4), [too_far_behind]);
}

/// Nodes 1, 3 and 4 are the voters, and node 4 goes down. Node 6 then replaces node 3, whose disk
/// is lost, and the leader restarts from a snapshot.
///
/// If it admitted a blank node 3 now, nodes 3 and 4 would be a quorum of the three again, and could
/// decide the same slots a second time.
#[test]
fn a_leader_that_starts_from_a_snapshot_knows_who_has_voted_before() {
    let mut cluster = cluster_grown_to_five();
    for node in [2, 5] {
        cluster.stop(node);
        remove_member(&mut cluster, 1, node);
    }
    let stale_records = cluster.stop(4);
    for _ in 0..5 {
        cluster.propose(1, "acknowledged");
        cluster.run(5 * MILLISECOND);
    }
    cluster.start(6, Vec::new());
    add_learner(&mut cluster, 1, 6);
    cluster.run(500 * MILLISECOND);
    request_change(&mut cluster, 1, vec![MemberChange::Promote(NodeId(6))]);
    cluster.run(500 * MILLISECOND);
    remove_member(&mut cluster, 1, 3);
    cluster.stop(3);
    take_snapshot(&mut cluster, 1);
    let records = cluster.stop(1);
    cluster.start(1, records);
    cluster.run(2_000 * MILLISECOND);
    make_leader(&mut cluster, 1);
    assert_eq!(rejections(&cluster, 1), []);

    add_learner(&mut cluster, 1, 3);
    cluster.run(500 * MILLISECOND);
    let reasons = rejections(&cluster, 1);
    for node in [1, 6] {
        cluster.stop(node);
    }
    if reasons.is_empty() {
        cluster.start(3, Vec::new());
    }
    cluster.start(4, stale_records);
    cluster.run(2_000 * MILLISECOND);
    for leader in cluster.leaders() {
        cluster.propose(leader, "another");
        cluster.run(500 * MILLISECOND);
    }
    let node_1_entries = cluster.committed(1);
    for (slot, command) in cluster.committed(4) {
        let entry_in_slot = node_1_entries.iter().find(|(index, _)| *index == slot);
        assert!(
            entry_in_slot.is_none_or(|(_, existing_command)| *existing_command == command),
            "another command in slot {slot}"
        );
    }
    assert_eq!(reasons, [Reason::TooFarBehind { node: NodeId(4) }]);
}

struct NullOutlet;

impl Outlet<Message, Event> for NullOutlet {
    fn message(&mut self, _: NodeId, _: Message) {}
    fn event(&mut self, _: Event) {}
    fn release(&mut self, _: Lsn) {}
}

/// A leader relies on a node's report that it is past a configuration, even if the next change is
/// pending there.
#[test]
fn the_end_of_a_configuration_is_durable_before_it_is_reported() {
    let options = Options { alpha: 2, ..Options::default() };
    let initial_members = Members::new([1, 2, 3].map(NodeId)).expect("distinct");
    let config = MultiPaxos::config(&options, &initial_members, NodeId(2)).expect("it fits");
    let mut node = <MultiPaxos as Protocol>::recover(config, Boot(1), []).expect("a blank disk");
    let mut stepper = Stepper::new(Lsn::ZERO);
    let mut learn_forces_write = |runs: Vec<Run>| {
        let chosen = runs.last().map_or(Index::ZERO, Run::last);
        let (from, message) = (NodeId(1), Message::Learn { runs, chosen });
        let input = Input::Receive { from, message };
        stepper.step(&mut node, Time::ZERO, [input], &mut NullOutlet);
        let (_, is_forced, _) = stepper.take_records();
        is_forced
    };
    assert!(!learn_forces_write(vec![membership_entry(1, &members(&[1, 2, 3, 4]))]));
    // The initial members decide slot 2, and other voters decide from slot 5 on.
    assert!(learn_forces_write(vec![noop(2), membership_entry(3, &members(&[1, 2, 4]))]));
}

/// Restarts node 1 from a snapshot that names no earlier membership, as release 0.1.0 wrote them,
/// and lets it lead.
fn lead_without_history(cluster: &mut Cluster) {
    take_snapshot(cluster, 1);
    let mut records = cluster.stop(1);
    for record in &mut records {
        if let Record::Snapshot { manifest } = record {
            manifest.coming.clear();
        }
    }
    cluster.start(1, records);
    cluster.run(2_000 * MILLISECOND);
    make_leader(cluster, 1);
}

#[test]
fn a_leader_without_the_history_of_members_assumes_all_uninformed_nodes_voted() {
    let mut cluster = cluster_with_two_disks_lost();
    cluster.stop(3);
    lead_without_history(&mut cluster);
    add_learner(&mut cluster, 1, 5);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(3) };
    assert_eq!(rejections(&cluster, 1), std::slice::from_ref(&too_far_behind));
    // A change that adds no node is not affected.
    let context_change = MemberChange::SetContext(NodeId(2), "elsewhere".into());
    request_change(&mut cluster, 1, vec![context_change]);
    assert_eq!(rejections(&cluster, 1), [too_far_behind]);
}

/// The stopped voter and the new node are two of four, and both phases need three.
#[test]
fn a_leader_without_the_history_of_members_adds_a_node_while_one_voter_is_down() {
    let mut cluster = cluster_grown_to_five();
    remove_member(&mut cluster, 1, 4);
    remove_member(&mut cluster, 1, 5);
    cluster.stop(3);
    lead_without_history(&mut cluster);
    add_learner(&mut cluster, 1, 6);
    assert_eq!(rejections(&cluster, 1), []);
}

#[test]
fn a_node_that_never_voted_is_added_although_earlier_voters_are_uninformed() {
    // After its restart, the leader has no report from two of the three initial voters.
    let mut cluster = cluster_grown_to_five();
    cluster.stop(3);
    cluster.stop(2);
    cluster.run(500 * MILLISECOND);
    take_snapshot(&mut cluster, 1);
    let records = cluster.stop(1);
    cluster.start(1, records);
    cluster.run(2_000 * MILLISECOND);
    make_leader(&mut cluster, 1);
    add_learner(&mut cluster, 1, 6);
    assert_eq!(rejections(&cluster, 1), []);
}

/// The three stopped nodes would be a quorum of the group that the leader assumes.
#[test]
fn a_leader_without_the_history_of_members_accepts_any_change_that_adds_no_node() {
    let mut cluster = cluster_grown_to_five();
    let demotions = [4, 5].map(|node| MemberChange::Demote(NodeId(node)));
    request_change(&mut cluster, 1, demotions.into());
    cluster.run(500 * MILLISECOND);
    for node in 3..=5 {
        cluster.stop(node);
    }
    lead_without_history(&mut cluster);
    let context_change = MemberChange::SetContext(NodeId(2), "elsewhere".into());
    request_change(&mut cluster, 1, vec![context_change]);
    assert_eq!(rejections(&cluster, 1), []);
}

/// The operator destroys the disk of node 1 on this response, and no other node has reported that
/// it has the last slots of the former voters.
#[test]
fn a_deposed_leader_reports_its_own_removal_only_once_the_others_have_caught_up() {
    let mut cluster = Cluster::new(3, small_alpha_options());
    cluster.run(500 * MILLISECOND);
    make_leader(&mut cluster, 1);
    cluster.stop(2);
    cluster.stop(3);
    let status = cluster.status(1);
    request_change(&mut cluster, 1, vec![MemberChange::Remove(NodeId(1))]);
    let prepare = Message::Prepare {
        ballot: Ballot { round: status.promised.round + 1, node: NodeId(2), ..status.promised },
        after: status.chosen,
        released: status.promised,
    };
    cluster.receive(2, 1, prepare);
    assert!(cluster.leaders().is_empty());

    let (first_slot, last_slot) =
        (status.chosen.0 + 1, status.chosen.0 + small_alpha_options().alpha);
    let mut runs = vec![membership_entry(first_slot, &members(&[2, 3]))];
    runs.extend((first_slot + 1..=last_slot).map(noop));
    let chosen = Index(last_slot);
    cluster.receive(2, 1, Message::Learn { runs, chosen });
    assert_eq!(cluster.status(1).voters, [2, 3].map(NodeId));
    let is_removal_reported = |event: &Event| match event {
        Event::MembersChanged { index, members } => {
            index.0 == first_slot && members.outgoing.is_empty()
        }
        _ => false,
    };
    assert!(!cluster.events(1).any(is_removal_reported));
}

/// Nodes 4 and 5 may be a quorum of a configuration that the leader has forgotten.
#[test]
fn a_leader_without_the_history_of_members_replaces_no_disk_while_a_member_is_unheard() {
    let mut cluster = cluster_grown_to_five();
    let records = cluster.stop(4);
    lead_without_history(&mut cluster);
    cluster.stop(5);
    remove_member(&mut cluster, 1, 5);
    add_learner(&mut cluster, 1, 5);
    let expected = [Reason::TooFarBehind { node: NodeId(4) }];
    assert_eq!(rejections(&cluster, 1), expected);
    cluster.start(4, records);
    cluster.run(1_000 * MILLISECOND);
    add_learner(&mut cluster, 1, 5);
    assert_eq!(rejections(&cluster, 1), expected, "no second rejection");
}
