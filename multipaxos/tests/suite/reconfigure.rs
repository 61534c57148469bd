//! Membership changes in a running group [Lamport01 §3].

use crate::cluster::{Cluster, member, members};
use consensus_core::{
    Ballot, Index, NodeId, Token,
    contract::replicated_log::{Event, Manifest, MemberChange, Reason, Request, SnapshotId},
    log::Commands,
};
use multipaxos::{Message, Options, Role};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn small_alpha_options() -> Options {
    Options { alpha: 8, ..Options::default() }
}

/// Nodes 1 to `node_count` with a leader.
fn cluster_with_leader(node_count: u16, options: Options) -> (Cluster, u16) {
    let mut cluster = Cluster::new(node_count, options);
    cluster.run(SECOND);
    let leader = cluster.leaders()[0];
    (cluster, leader)
}

fn change_request(changes: Vec<MemberChange>) -> Request {
    Request::ChangeMembers { token: Token(7), changes }
}

fn voters(cluster: &Cluster, node: u16) -> Vec<u16> {
    let status = cluster.status(node);
    status.voters.iter().map(|voter| voter.0).collect()
}

fn rejections(cluster: &Cluster, node: u16) -> Vec<Reason> {
    let events = cluster.events(node);
    let reasons = events.filter_map(|event| match event {
        Event::Rejected { token, reason } if *token == Some(Token(7)) => Some(reason.clone()),
        _ => None,
    });
    reasons.collect()
}

fn committed_commands(cluster: &Cluster, node: u16) -> Vec<String> {
    let committed_entries = cluster.committed(node).into_iter();
    committed_entries.filter_map(|(_, command)| command).collect()
}

/// Some node other than `node`.
fn other_node(node_count: u16, node: u16) -> u16 {
    (1..=node_count).find(|other| *other != node).expect("more than one")
}

/// A new node joins as a learner, catches up, is promoted, and then counts toward quorums: the
/// group of four survives the loss of one initial member, but not that of the new node as well.
#[test]
fn a_new_node_learns_then_votes() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    for command in ["a", "b", "c"] {
        cluster.propose(leader, command);
    }
    cluster.run(SECOND / 10);
    cluster.start(4, Vec::new());
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND / 2);
    assert_eq!(committed_commands(&cluster, 4), ["a", "b", "c"]);
    assert_eq!(voters(&cluster, leader), [1, 2, 3]);

    cluster.ask(leader, change_request(vec![MemberChange::Promote(NodeId(4))]));
    cluster.run(SECOND / 5);
    assert_eq!(rejections(&cluster, leader), []);
    for node in 1..=4 {
        assert_eq!(voters(&cluster, node), [1, 2, 3, 4], "at {node}");
    }
    cluster.stop(other_node(3, leader));
    cluster.propose(leader, "d");
    cluster.run(SECOND / 5);
    assert_eq!(committed_commands(&cluster, 4), ["a", "b", "c", "d"], "three of four");
    cluster.stop(4);
    let chosen_before = cluster.status(leader).chosen;
    cluster.propose(leader, "e");
    cluster.run(SECOND / 50);
    assert_eq!(cluster.status(leader).chosen, chosen_before, "two of four are none");
}

/// Responds for `node` to the leader's newest heartbeat, with the chosen index `chosen_index`.
fn respond_to_heartbeat(cluster: &mut Cluster, node: u16, leader: u16, chosen_index: Index) {
    let last_round = cluster.sent.iter().rev().find_map(|sent| match sent {
        (from, to, Message::Heartbeat { round }) if (*from, *to) == (leader, node) => Some(*round),
        _ => None,
    });
    let message = Message::Alive {
        round: last_round.expect("the leader asks every member"),
        promised: Ballot::ZERO,
        leader: Ballot::ZERO,
        chosen: chosen_index,
    };
    cluster.receive(node, leader, message);
}

/// A new group has fewer than α slots, so a lag below α proves nothing.
#[test]
fn a_learner_that_holds_nothing_may_not_vote() {
    let (mut cluster, leader) = cluster_with_leader(3, Options::default());
    cluster.propose(leader, "x");
    cluster.run(SECOND / 10);
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND);
    let promote_request = || change_request(vec![MemberChange::Promote(NodeId(4))]);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(4) };
    cluster.ask(leader, promote_request());
    assert_eq!(rejections(&cluster, leader), std::slice::from_ref(&too_far_behind), "it never ran");
    respond_to_heartbeat(&mut cluster, 4, leader, Index::ZERO);
    cluster.ask(leader, promote_request());
    assert_eq!(rejections(&cluster, leader), [too_far_behind.clone(), too_far_behind.clone()]);
    let chosen_index = cluster.status(leader).chosen;
    respond_to_heartbeat(&mut cluster, 4, leader, chosen_index);
    cluster.ask(leader, promote_request());
    assert_eq!(rejections(&cluster, leader).len(), 2, "it has everything");
}

/// A learner may be too distant to respond in time. A late response may also come from its previous
/// disk.
#[test]
fn a_late_response_of_a_learner_counts_if_its_current_disk_sent_it() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    let chosen_before = cluster.status(leader).chosen;
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND);
    let delayed_response = |promised, chosen_index| Message::Alive {
        round: 1,
        promised,
        leader: Ballot::ZERO,
        chosen: chosen_index,
    };
    let ballot = cluster.status(leader).promised;
    let higher_ballot = Ballot { round: ballot.round + 1, ..ballot };
    cluster.receive(4, leader, delayed_response(higher_ballot, chosen_before));
    cluster.run(SECOND / 5);
    assert_eq!(cluster.status(leader).promised, ballot, "of another disk");

    let chosen_index = cluster.status(leader).chosen;
    cluster.receive(4, leader, delayed_response(ballot, chosen_index));
    cluster.ask(leader, change_request(vec![MemberChange::Promote(NodeId(4))]));
    assert_eq!(rejections(&cluster, leader), []);
}

/// A member is lost and added again with a blank disk while another node is down. That node then
/// leads, and must not credit the new disk with the old disk's progress.
#[test]
fn the_progress_of_a_lost_disk_does_not_count_for_the_new_one() {
    let (mut cluster, leader) = cluster_with_leader(5, small_alpha_options());
    (0..50).for_each(|_| cluster.propose(leader, "x"));
    cluster.run(SECOND / 2);
    let followers: Vec<_> = (1..=5).filter(|node| *node != leader).collect();
    let (lagging_node, lost_node) = (followers[0], followers[1]);
    cluster.stop(lost_node);
    for node in (1..=5).filter(|node| *node != lagging_node) {
        cluster.cut(lagging_node, node);
    }
    for member_change in
        [MemberChange::Remove(NodeId(lost_node)), MemberChange::AddLearner(member(lost_node))]
    {
        cluster.ask(leader, change_request(vec![member_change]));
        cluster.run(SECOND / 2);
    }
    assert_eq!(rejections(&cluster, leader), []);
    cluster.heal();
    cluster.run(SECOND);
    let transfer_request =
        Request::TransferLeadership { token: Token(8), to: Some(NodeId(lagging_node)) };
    cluster.ask(lagging_node, transfer_request);
    cluster.run(SECOND / 10);
    assert_eq!(cluster.leaders(), [lagging_node]);

    respond_to_heartbeat(&mut cluster, lost_node, lagging_node, Index::ZERO);
    cluster.ask(lagging_node, change_request(vec![MemberChange::Promote(NodeId(lost_node))]));
    let too_far_behind = Reason::TooFarBehind { node: NodeId(lost_node) };
    assert_eq!(rejections(&cluster, lagging_node), [too_far_behind]);
}

/// Slot numbers continue across a change, and members keep their contexts.
#[test]
fn the_log_continues_and_members_carry_their_context() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.propose(leader, "before");
    cluster.run(SECOND / 50);
    let chosen_before = cluster.status(leader).chosen;
    let context_change = MemberChange::SetContext(NodeId(2), "elsewhere".into());
    cluster.ask(leader, change_request(vec![context_change]));
    cluster.run(SECOND / 5);
    cluster.propose(leader, "after");
    cluster.run(SECOND / 5);
    for node in 1..=3 {
        let slots: Vec<u64> = cluster.committed(node).iter().map(|entry| entry.0).collect();
        assert!(slots.windows(2).all(|pair| pair[1] == pair[0] + 1), "{slots:?}");
        // The change, no-ops until it takes effect, and the command.
        assert_eq!(cluster.status(node).chosen, Index(chosen_before.0 + 8 + 1));
        let memberships = cluster.events(node).filter_map(|event| match event {
            Event::MembersChanged { index, members } => Some((*index, members.clone())),
            _ => None,
        });
        let (index, members) = memberships.last().expect("it was told");
        assert_eq!(index, chosen_before.next());
        assert!(members.outgoing.is_empty(), "{members:?}");
        assert_eq!(members.voters[1].context, "elsewhere");
    }
}

/// M3: a leader that is no longer a voter transfers leadership. It does not campaign again,
/// although it reaches a quorum of its former group.
#[test]
fn a_removed_leader_hands_over_and_disrupts_no_node() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.propose(leader, "x");
    cluster.run(SECOND / 50);
    cluster.sent.clear();
    cluster.ask(leader, change_request(vec![MemberChange::Remove(NodeId(leader))]));
    cluster.run(SECOND / 20);
    assert_ne!(cluster.status(leader).role, Role::Leader);
    let is_succeed = |sent: &&(u16, u16, Message)| matches!(sent.2, Message::Succeed { .. });
    assert_eq!(cluster.sent.iter().filter(is_succeed).count(), 1, "without a timeout");
    let successors = cluster.leaders();
    assert_eq!(successors.len(), 1);
    assert!(!voters(&cluster, successors[0]).contains(&leader));
    let promised_ballot = cluster.status(successors[0]).promised;
    cluster.run(10 * SECOND);
    assert_eq!(cluster.leaders(), successors);
    assert_eq!(cluster.status(successors[0]).promised, promised_ballot, "no node campaigned");
    cluster.propose(successors[0], "y");
    cluster.run(SECOND / 20);
    assert_eq!(committed_commands(&cluster, successors[0]), ["x", "y"]);
}

/// The leader's removal takes effect some slots later, and the pending commands need more slots
/// than remain until then.
#[test]
fn a_removed_leader_leaves_although_long_batches_wait() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.ask(leader, change_request(vec![MemberChange::Remove(NodeId(leader))]));
    for _ in 0..2 {
        let mut commands = Commands::default();
        (0..5).for_each(|_| commands.push(b"x"));
        let token = None;
        cluster.ask(leader, Request::Propose { token, commands });
    }
    cluster.run(SECOND);
    assert_eq!(cluster.leaders().len(), 1);
    assert_ne!(cluster.leaders(), [leader]);
}

/// A learner and a node that is down would not take over.
#[test]
fn leadership_is_transferred_to_a_reachable_voter() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.start(4, Vec::new());
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND);
    let stopped_node = if leader == 3 { 2 } else { 3 };
    cluster.stop(stopped_node);
    cluster.run(SECOND);
    let (token, to) = (Token(8), None);
    cluster.ask(leader, Request::TransferLeadership { token, to });
    cluster.run(SECOND / 10);
    assert_eq!(cluster.leaders(), [6 - leader - stopped_node]);
}

/// All voters may be replaced in one step, because consecutive configurations need not overlap.
#[test]
fn a_whole_group_may_be_replaced_in_one_step() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.propose(leader, "x");
    for node in 4..=6 {
        cluster.start(node, Vec::new());
    }
    let learners = (4..=6).map(|node| MemberChange::AddLearner(member(node)));
    cluster.ask(leader, change_request(learners.collect()));
    cluster.run(SECOND / 2);
    let promotions = (4..=6).map(|node| MemberChange::Promote(NodeId(node)));
    let removals = (1..=3).map(|node| MemberChange::Remove(NodeId(node)));
    cluster.ask(leader, change_request(promotions.chain(removals).collect()));
    cluster.run(SECOND / 2);
    assert_eq!(rejections(&cluster, leader), []);
    for node in 1..=3 {
        cluster.stop(node);
    }
    cluster.run(SECOND / 2);
    let [successor] = cluster.leaders()[..] else {
        panic!("{:?}", cluster.leaders());
    };
    assert!(successor > 3);
    cluster.propose(successor, "y");
    cluster.run(SECOND / 10);
    for node in 4..=6 {
        assert_eq!(committed_commands(&cluster, node), ["x", "y"], "at {node}");
        assert_eq!(voters(&cluster, node), [4, 5, 6]);
    }
}

/// M2, and invalid changes.
#[test]
fn a_change_is_rejected_if_another_is_pending_or_it_is_invalid() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    let follower = other_node(3, leader);
    cluster.ask(follower, change_request(vec![MemberChange::Remove(NodeId(leader))]));
    let hint = Some(NodeId(leader));
    assert_eq!(rejections(&cluster, follower), [Reason::NotLeader { hint }]);

    let add_absent_node = MemberChange::AddLearner(member(9));
    cluster.ask(leader, change_request(vec![add_absent_node]));
    cluster.ask(leader, change_request(vec![MemberChange::Remove(NodeId(9))]));
    let pending_index = cluster.status(leader).last;
    assert_eq!(rejections(&cluster, leader), [Reason::ChangePending { index: pending_index }]);
    cluster.run(SECOND / 5);
    let remove_all = (1..=3).map(|node| MemberChange::Remove(NodeId(node)));
    cluster.ask(leader, change_request(remove_all.collect()));
    cluster.ask(leader, change_request(vec![MemberChange::Promote(NodeId(9))]));
    let node = NodeId(9);
    let expected = [Reason::Impossible, Reason::TooFarBehind { node }];
    assert_eq!(rejections(&cluster, leader)[1..], expected);
}

/// A leader has fewer than α slots in flight. Pending proposals get slots in order as the window
/// opens, and a larger batch takes several steps.
#[test]
fn fewer_than_alpha_slots_are_in_flight() {
    let options = Options { alpha: 4, ..Options::default() };
    let (mut cluster, leader) = cluster_with_leader(3, options);
    let mut batch = Commands::default();
    let all_commands: Vec<String> = (0..10).map(|number| format!("c{number}")).collect();
    all_commands.iter().for_each(|command| batch.push(command.as_bytes()));
    let token = Some(Token(1));
    let commands_sent = batch;
    cluster.ask(leader, Request::Propose { token, commands: commands_sent });
    let status = cluster.status(leader);
    assert_eq!(status.last.0 - status.chosen.0, 3);
    cluster.run(SECOND / 25);
    for node in 1..=3 {
        assert_eq!(committed_commands(&cluster, node), all_commands, "at {node}");
    }
}

/// M5: a node restored from a snapshot knows the current voters and the chosen memberships that are
/// not in effect yet, even after a restart.
#[test]
fn a_snapshot_carries_the_current_and_the_pending_memberships() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    let lagging_node = other_node(3, leader);
    let third_node = 6 - leader - lagging_node;
    cluster.cut(leader, lagging_node);
    cluster.cut(third_node, lagging_node);
    cluster.propose(leader, "x");
    cluster.run(SECOND / 50);
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND / 5);
    // A snapshot at the entry itself: the three initial members still decide, and the learner is
    // pending.
    let membership_index = cluster.status(leader).members_entry;
    let manifest = Manifest {
        id: SnapshotId(1),
        index: membership_index,
        epoch: cluster.status(leader).promised.into(),
        members: members(&[]),
        coming: Vec::new(),
        size: 0,
    };
    cluster.ask(leader, Request::SnapshotTaken(Box::new(manifest)));
    let records = cluster.stop(leader);
    let stored_manifest = records.iter().rev().find_map(|record| match record {
        multipaxos::Record::Snapshot { manifest } => Some(manifest.clone()),
        _ => None,
    });
    let manifest = stored_manifest.expect("it was kept");
    assert!(manifest.members.learners.is_empty());
    let (change_slot, upcoming_members) = &manifest.coming[0];
    assert_eq!((*change_slot, upcoming_members.learners[0].node), (membership_index, NodeId(4)));

    let from = NodeId(leader);
    let received_request = Request::SnapshotReceived { from, manifest };
    cluster.ask(lagging_node, received_request);
    assert_eq!(cluster.status(lagging_node).members_entry, membership_index);
    let records = cluster.stop(lagging_node);
    cluster.start(lagging_node, records);
    assert_eq!(cluster.status(lagging_node).members_entry, membership_index);
    assert_eq!(voters(&cluster, lagging_node), [1, 2, 3]);
}

/// The leader dies between the entry and the slot where it takes effect. The next leader finds the
/// entry, fills the slots, and asks the new voters for promises.
#[test]
fn the_next_leader_finishes_a_change() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.start(4, Vec::new());
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    cluster.run(SECOND / 2);
    cluster.ask(leader, change_request(vec![MemberChange::Promote(NodeId(4))]));
    // Run for one message delay, so that only the acceptors know the entry.
    cluster.run(SECOND / 1_000);
    cluster.stop(leader);
    cluster.run(SECOND);
    let [successor] = cluster.leaders()[..] else {
        panic!("{:?}", cluster.leaders());
    };
    assert_eq!(voters(&cluster, successor), [1, 2, 3, 4]);
    cluster.propose(successor, "x");
    cluster.run(SECOND / 10);
    assert_eq!(committed_commands(&cluster, 4), ["x"]);
}

/// The leader and the removed node have decided the last slots, which the third node lacks. The
/// leader's disk may be lost right after the operator learns that the removal is complete.
#[test]
fn a_removal_is_done_once_the_others_have_the_earlier_entries() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    let lagging_node = other_node(3, leader);
    let leaving_node = 6 - leader - lagging_node;
    cluster.slow_down(leader, lagging_node, 20_000);
    for _ in 0..5 {
        cluster.propose(leader, &"x".repeat(5_000));
        cluster.run(SECOND / 200);
    }
    cluster.ask(leader, change_request(vec![MemberChange::Remove(NodeId(leaving_node))]));
    let is_removal_done = |cluster: &Cluster| {
        cluster.events(leader).any(|event| match event {
            Event::MembersChanged { members, .. } => {
                members.voters.len() == 2 && members.outgoing.is_empty()
            }
            _ => false,
        })
    };
    let mut elapsed_ms = 0;
    while !is_removal_done(&cluster) {
        assert!(elapsed_ms < 5_000, "{:?}", rejections(&cluster, leader));
        elapsed_ms += 1;
        cluster.run(SECOND / 1_000);
    }
    let Index(membership_slot) = cluster.status(leader).members_entry;
    let last_slot = Index(membership_slot + small_alpha_options().alpha - 1);
    let known_chosen = cluster.status(lagging_node).chosen;
    assert!(known_chosen >= last_slot, "it has {known_chosen} of {last_slot}");
}

#[test]
fn a_learner_is_promoted_only_if_it_lacks_at_most_alpha_slots() {
    let (mut cluster, leader) = cluster_with_leader(3, small_alpha_options());
    cluster.ask(leader, change_request(vec![MemberChange::AddLearner(member(4))]));
    for _ in 0..3 * small_alpha_options().alpha {
        cluster.propose(leader, "x");
        cluster.run(SECOND / 20);
    }
    let min_promotable_index = cluster.status(leader).chosen.0 - small_alpha_options().alpha;
    for known_chosen in [min_promotable_index - 1, min_promotable_index] {
        respond_to_heartbeat(&mut cluster, 4, leader, Index(known_chosen));
        cluster.ask(leader, change_request(vec![MemberChange::Promote(NodeId(4))]));
        let too_far_behind = Reason::TooFarBehind { node: NodeId(4) };
        assert_eq!(rejections(&cluster, leader), [too_far_behind]);
    }
}

/// The lease binds the follower for as long as the leader runs, so a retry there would never succeed.
#[test]
fn a_follower_under_a_lease_redirects_a_request_for_its_own_leadership() {
    let lease = Some(small_alpha_options().heartbeat * 2);
    let (mut cluster, leader) = cluster_with_leader(3, Options { lease, ..small_alpha_options() });
    let follower = other_node(3, leader);
    let (token, to) = (Token(7), Some(NodeId(follower)));
    cluster.ask(follower, Request::TransferLeadership { token, to });
    let hint = Some(NodeId(leader));
    assert_eq!(rejections(&cluster, follower), [Reason::NotLeader { hint }]);
    cluster.ask(leader, Request::TransferLeadership { token, to });
    cluster.run(SECOND);
    assert_eq!(cluster.leaders(), [follower]);
}
