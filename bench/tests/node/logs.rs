//! Membership, snapshots and the outcomes of proposals. `CommandList` fails on any entry that is not one
//! of its commands.

use crate::{
    applications::{CHANGE_TOKEN, CommandList, Log},
    cluster::{Cluster, MEMBERS, SyncMode},
};
use consensus_core::{
    NodeId,
    contract::replicated_log::{MemberChange, Membership},
    node::{DropReason, LogEvent, Node, Store as _},
};

/// Returns a cluster that has committed commands, its leader and a follower.
pub(crate) fn start_cluster<P: Log>(
    options: P::Options,
    seed: u64,
) -> (Cluster<P, CommandList>, NodeId, NodeId) {
    let mut cluster = Cluster::new(options, seed, None);
    cluster.complete_operations(3);
    cluster.converge();
    let leader = cluster.node(NodeId(1)).leader().unwrap();
    (cluster, leader, NodeId(leader.0 % 3 + 1))
}

#[track_caller]
pub(crate) fn change_membership<P: Log>(
    cluster: &mut Cluster<P, CommandList>,
    change: MemberChange,
    is_done: impl Fn(Membership) -> bool,
) {
    cluster.run_until("the membership change", |cluster| {
        let nodes = cluster.running_nodes.values_mut().map(|(node, _)| node);
        for leader in nodes.filter(|node| node.leader() == Some(node.id())) {
            if leader.committed_members().is_some_and(&is_done) {
                return true;
            }
            leader.change_members(CHANGE_TOKEN, [change.clone()]);
        }
        false
    });
}

pub(crate) fn has_dropped<P: Log>(cluster: &Cluster<P, CommandList>, reason: &DropReason) -> bool {
    let mut drops = cluster.running_nodes.values().flat_map(|(node, _)| node.dropped_messages());
    drops.any(|(_, _, drop_reason)| drop_reason == reason)
}

/// Returns the number of crash points.
fn replace_store<P: Log>(
    options: P::Options,
    sync_mode: SyncMode,
    crash_point_offset: Option<u64>,
) -> u64 {
    let (mut cluster, leader, replaced_node) = start_cluster::<P>(options, 0);
    cluster.crash_points.sync_mode.set(sync_mode);
    let store = cluster.replace_store(replaced_node);
    let node = Node::<P, _>::join(replaced_node, &MEMBERS, store, cluster.options.clone()).unwrap();
    let member = node.member();
    assert_eq!(node.committed_members(), None);
    cluster.running_nodes.insert(replaced_node, (node, CommandList::default()));
    cluster.complete_operations(2);
    assert!(has_dropped(&cluster, &DropReason::ReceiverReplaced));

    let first_crash_point = cluster.crash_points.passed_count.get();
    cluster.crash_points.fail_at.set(crash_point_offset.map(|offset| first_crash_point + offset));
    change_membership(&mut cluster, MemberChange::Remove(replaced_node), |members| {
        members.find(replaced_node).is_none()
    });
    change_membership(&mut cluster, MemberChange::AddLearner(member), |members| {
        members.find(replaced_node).is_some()
    });
    change_membership(&mut cluster, MemberChange::Promote(replaced_node), |members| {
        members.voters.len() == 3
    });
    cluster.converge();
    // The new store is now needed for a majority.
    cluster.running_nodes.remove(&leader);
    cluster.restart(replaced_node);
    cluster.complete_operations(2);
    cluster.converge();
    cluster.crash_points.passed_count.get() - first_crash_point
}

fn a_lost_store_is_replaced_despite_any_crash<P: Log>() {
    for sync_mode in [SyncMode::Immediate, SyncMode::Late] {
        replace_store::<P>(P::Options::default(), sync_mode, None);
        for point in 0..replace_store::<P>(P::cheap_membership_options(), sync_mode, None) {
            replace_store::<P>(P::cheap_membership_options(), sync_mode, Some(point));
        }
    }
}

fn a_committed_change_survives_the_loss_of_the_leader<P: Log>() {
    for sync_mode in [SyncMode::Immediate, SyncMode::Late] {
        let (mut cluster, leader, follower) = start_cluster::<P>(P::cheap_membership_options(), 5);
        cluster.crash_points.sync_mode.set(sync_mode);
        change_membership(&mut cluster, MemberChange::Demote(follower), |members| {
            members.voters.len() == 2
        });
        cluster.run_ticks(50);
        cluster.history.change_results.clear();
        cluster.node(leader).change_members(CHANGE_TOKEN, [MemberChange::Promote(follower)]);
        for _ in 0..200 {
            if cluster.history.change_results.is_empty() {
                cluster.run_ticks(1);
            }
        }
        assert!(matches!(cluster.history.change_results[..], [LogEvent::MembersCommitted { .. }]));
        // The leader's last messages are lost, and the others keep only what is durable.
        cluster.isolated_node = Some(leader);
        cluster.running_nodes.clear();
        MEMBERS.into_iter().filter(|id| *id != leader).for_each(|id| cluster.restart(id));
        cluster.complete_operations(2);
    }
}

fn a_wiped_node_completes_no_quorum<P: Log>() {
    let (mut cluster, leader, wiped_node) = start_cluster::<P>(P::Options::default(), 1);
    cluster.running_nodes.clear();
    cluster.replace_store(wiped_node);
    cluster.restart(wiped_node);
    cluster.restart(leader);
    cluster.run_ticks(500);
    assert!(has_dropped(&cluster, &DropReason::SenderReplaced));
    assert!(cluster.running_nodes.values().all(|(node, _)| node.leader().is_none()));
}

fn a_deposed_leader_resolves_its_proposals<P: Log>() {
    // With the small limit, the others compact the entries that replace the proposals.
    for compact_bytes in [u64::MAX, 200] {
        let options =
            if compact_bytes == 200 { P::without_retention() } else { P::Options::default() };
        let (mut cluster, ..) = start_cluster::<P>(options, 2);
        cluster.options.compact_bytes = compact_bytes;
        MEMBERS.into_iter().for_each(|id| cluster.restart(id));
        cluster.complete_operations(1);
        cluster.converge();
        let leader = cluster.node(NodeId(1)).leader().unwrap();
        cluster.isolated_node = Some(leader);
        cluster.submit();
        cluster.run_ticks(200);
        assert_eq!(cluster.history.unknown_outcome_count, 2, "while it is still isolated");
        cluster.complete_operations(100);
        cluster.isolated_node = None;
        cluster.converge();
        assert!(cluster.running_nodes[&leader].1.proposals.is_empty());
        assert_eq!(cluster.history.unknown_outcome_count, 2);
        assert!(cluster.history.read_count > 0);
    }
}

fn a_snapshot_carries_only_the_committed_membership<P: Log>() {
    let (mut cluster, leader, lagging_node) = start_cluster::<P>(P::without_retention(), 3);
    cluster.isolated_node = Some(lagging_node);
    cluster.complete_operations(200);
    cluster.run_ticks(20);
    // The leader takes a snapshot while it has a change that will never be committed.
    cluster.running_nodes.remove(&lagging_node);
    cluster.isolated_node = Some(leader);
    let (node, command_list) = cluster.running_nodes.get_mut(&leader).unwrap();
    node.change_members(
        CHANGE_TOKEN,
        [MemberChange::Remove(NodeId(6 - leader.0 - lagging_node.0))],
    );
    node.snapshot_at(command_list.applied, command_list.state()).unwrap();
    cluster.run_ticks(2);
    cluster.running_nodes.retain(|id, _| *id == leader);
    cluster.isolated_node = None;
    cluster.restart(lagging_node);
    cluster.run_ticks(1);
    let restores_before = cluster.history.restore_count;
    for _ in 0..1_000 {
        cluster.run_ticks(1);
        if cluster.history.restore_count > restores_before {
            return assert_eq!(
                cluster.node(lagging_node).committed_members().unwrap().voters.len(),
                3
            );
        }
    }
    panic!("no snapshot arrived");
}

fn a_membership_change_returns_its_token<P: Log>() {
    for sync_mode in [SyncMode::Immediate, SyncMode::Late] {
        let change = |request: fn(NodeId, NodeId) -> (NodeId, Vec<MemberChange>),
                      is_isolated: bool| {
            let (mut cluster, leader, follower) = start_cluster::<P>(P::without_retention(), 4);
            cluster.crash_points.sync_mode.set(sync_mode);
            cluster.isolated_node = is_isolated.then_some(leader);
            let (id, changes) = request(leader, follower);
            cluster.node(id).change_members(CHANGE_TOKEN, changes);
            cluster.run_ticks(200);
            let [event] = cluster.history.change_results.clone().try_into().unwrap();
            (event, cluster.node(id).committed_members().map(|members| members.voters.len()))
        };
        use LogEvent::{MembersCommitted, OutcomeUnknown, Rejected};
        use MemberChange::{Demote, Remove};
        let remove_follower = |leader, follower| (leader, vec![Remove(follower)]);
        assert!(matches!(change(remove_follower, false), (MembersCommitted { .. }, Some(2))));
        assert!(matches!(change(remove_follower, true), (OutcomeUnknown { .. }, _)));
        let joint = |leader, follower| (leader, vec![Remove(leader), Demote(follower)]);
        assert!(matches!(change(joint, false), (MembersCommitted { .. }, Some(1))));
        let at_follower = |leader, follower| (follower, vec![Remove(leader)]);
        assert!(matches!(change(at_follower, false), (Rejected { .. }, Some(3))));
    }
}

fn overlapping_changes_each_end_once<P: Log>() {
    let seed_count = std::env::var("NODE_SEEDS").map_or(2, |count| count.parse().unwrap());
    for seed in 0..seed_count {
        let (mut cluster, ..) = start_cluster::<P>(P::cheap_membership_options(), seed);
        cluster.crash_points.sync_mode.set(SyncMode::Late);
        cluster.is_lossy = true;
        for round in 0..6 {
            let target = MEMBERS[round / 2];
            let change = if round % 2 == 0 { MemberChange::Demote } else { MemberChange::Promote };
            for tick in 0..20 {
                cluster.isolated_node = (tick > seed % 8).then_some(MEMBERS[round % 3]);
                for id in MEMBERS {
                    cluster.node(id).change_members(CHANGE_TOKEN, [change(target)]);
                }
                cluster.submit();
                cluster.run_ticks(1);
            }
            cluster.run_ticks(60);
            cluster.isolated_node = None;
            cluster.complete_operations(2);
            cluster.run_until("all results", |cluster| cluster.history.change_results.len() >= 60);
            cluster.converge();
            let results = std::mem::take(&mut cluster.history.change_results);
            assert_eq!(results.len(), 60, "seed {seed}, round {round}");
            cluster.restart(target);
            cluster.complete_operations(1);
        }
    }
}

/// Given the leader and a follower: the node that is asked, the target, and the node that is cut off.
type TransferRequest = fn(NodeId, NodeId) -> (NodeId, Option<NodeId>, Option<NodeId>);

fn a_leadership_transfer_returns_its_token<P: Log>() {
    use LogEvent::{LeadershipTransferred, OutcomeUnknown, Rejected};
    for sync_mode in [SyncMode::Immediate, SyncMode::Late] {
        let transfer = |request: TransferRequest| {
            let (mut cluster, leader, follower) = start_cluster::<P>(P::Options::default(), 5);
            cluster.crash_points.sync_mode.set(sync_mode);
            let (id, target, isolated_node) = request(leader, follower);
            cluster.isolated_node = isolated_node;
            cluster.submit();
            cluster.node(id).transfer_leadership(CHANGE_TOKEN, target);
            cluster.run_ticks(1_300);
            cluster.isolated_node = None;
            cluster.complete_operations(1);
            let [event] = cluster.history.change_results.clone().try_into().unwrap();
            if let LeadershipTransferred { leader: new_leader, .. } = event {
                assert_eq!(cluster.node(id).leader(), Some(new_leader));
                assert!(new_leader != leader && target.is_none_or(|target| target == new_leader));
            }
            event
        };
        let event = transfer(|leader, follower| (leader, Some(follower), None));
        assert!(matches!(event, LeadershipTransferred { .. }), "{event:?}");
        let event = transfer(|leader, _| (leader, None, None));
        assert!(matches!(event, LeadershipTransferred { .. }), "{event:?}");
        let event = transfer(|leader, follower| (follower, Some(leader), None));
        assert!(matches!(event, Rejected { .. }), "{event:?}");
        let event = transfer(|leader, follower| (leader, Some(follower), Some(follower)));
        assert!(matches!(event, Rejected { .. }), "{event:?}");
        let event = transfer(|leader, follower| (leader, Some(follower), Some(leader)));
        assert!(matches!(event, Rejected { .. } | OutcomeUnknown { .. }), "{event:?}");
        // Under Multi-Paxos this node campaigns, and never hears the result.
        let event = transfer(|_, follower| (follower, Some(follower), Some(follower)));
        assert!(matches!(event, Rejected { .. } | OutcomeUnknown { .. }), "{event:?}");
    }
}

#[test]
fn a_store_that_has_lost_acknowledged_blocks_causes_a_warning() {
    let (mut cluster, leader, follower) = start_cluster::<raft::Raft>(Default::default(), 6);
    cluster.options.compact_bytes = u64::MAX;
    cluster.restart(follower);
    cluster.converge();
    let old_blocks = cluster.stores[&follower].contents();
    cluster.complete_operations(3);
    cluster.converge();
    assert_eq!(cluster.node(leader).warning(), None);

    let mut blocks = cluster.stores[&follower].blocks.borrow_mut();
    blocks.release(u64::MAX).unwrap();
    old_blocks.iter().for_each(|(number, block)| blocks.append(*number, block).unwrap());
    drop(blocks);
    cluster.restart(follower);
    cluster.complete_operations(3);
    cluster.run_ticks(200);
    let warning = cluster.node(leader).warning().unwrap();
    assert!(warning.starts_with(&format!("node {follower} has lost entries")), "{warning}");
    assert_eq!(cluster.history.warnings, [warning]);
}

for_both_logs!(
    a_leadership_transfer_returns_its_token,
    overlapping_changes_each_end_once,
    a_membership_change_returns_its_token,
    #[ignore = "long tier: exhaustive search"]
    a_lost_store_is_replaced_despite_any_crash,
    a_committed_change_survives_the_loss_of_the_leader,
    a_wiped_node_completes_no_quorum,
    a_deposed_leader_resolves_its_proposals,
    a_snapshot_carries_only_the_committed_membership
);
