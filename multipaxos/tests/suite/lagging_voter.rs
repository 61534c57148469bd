//! A voter that lags far behind: leadership transfers, membership changes, and the slots retained
//! for it.

use crate::cluster::{Cluster, members};
use consensus_core::{
    NodeId, Token,
    contract::replicated_log::{Event, Manifest, MemberChange, Reason, Request, SnapshotId},
};
use multipaxos::{Message, Options};
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Node 1 leads. The nodes in `lagging_nodes` missed two hundred commands, and take seconds to catch up
/// over slow links.
fn cluster_with_lagging_nodes(node_count: u16, lagging_nodes: &[u16]) -> Cluster {
    let options = Options { alpha: 8, append_bytes_max: 10_000, ..Options::default() };
    let mut cluster = Cluster::new(node_count, options);
    cluster.run(500 * MILLISECOND);
    if cluster.leaders() != [1] {
        let (token, to) = (Token(8), Some(NodeId(1)));
        cluster.ask(1, Request::TransferLeadership { token, to });
        cluster.run(200 * MILLISECOND);
    }
    assert_eq!(cluster.leaders(), [1]);
    let disks: Vec<_> = lagging_nodes.iter().map(|node| cluster.stop(*node)).collect();
    let command = "x".repeat(5_000);
    for _ in 0..200 {
        cluster.propose(1, &command);
        cluster.run(5 * MILLISECOND);
    }
    for (node, disk) in lagging_nodes.iter().zip(disks) {
        (1..=node_count).for_each(|from| cluster.slow_down(from, *node, 5_000));
        cluster.start(*node, disk);
    }
    cluster.run(200 * MILLISECOND);
    for node in lagging_nodes {
        let (node_chosen, leader_chosen) = (cluster.status(*node).chosen, cluster.status(1).chosen);
        assert!(node_chosen.0 + 100 < leader_chosen.0, "{node} has caught up: {node_chosen}");
    }
    cluster
}

fn request_transfer(cluster: &mut Cluster, to: Option<u16>) {
    let (token, to) = (Token(8), to.map(NodeId));
    cluster.ask(1, Request::TransferLeadership { token, to });
}

/// The nodes that were asked to take over since `sent_count_before` messages were sent.
fn transfer_targets(cluster: &Cluster, sent_count_before: usize) -> Vec<u16> {
    let sent_messages = cluster.sent[sent_count_before..].iter();
    let recipients = sent_messages.filter_map(|(_, to, message)| match message {
        Message::Succeed { .. } => Some(*to),
        _ => None,
    });
    recipients.collect()
}

fn rejections(cluster: &Cluster) -> Vec<Reason> {
    let reasons = cluster.events(1).filter_map(|event| match event {
        Event::Rejected { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    reasons.collect()
}

#[test]
fn leadership_is_transferred_to_the_up_to_date_voter() {
    let mut cluster = cluster_with_lagging_nodes(3, &[3]);
    let sent_count_before = cluster.sent.len();
    request_transfer(&mut cluster, None);
    assert_eq!(transfer_targets(&cluster, sent_count_before), [2]);
    cluster.run(100 * MILLISECOND);
    assert_eq!(cluster.leaders(), [2]);
}

/// The lagging node would have to catch up first, which would block all commands.
#[test]
fn a_named_target_leads_once_it_has_caught_up() {
    let mut cluster = cluster_with_lagging_nodes(3, &[3]);
    let sent_count_before = cluster.sent.len();
    request_transfer(&mut cluster, Some(3));
    cluster.run(300 * MILLISECOND);
    assert_eq!(transfer_targets(&cluster, sent_count_before), [0; 0]);
    assert_eq!(rejections(&cluster), [Reason::TransferFailed]);
    assert_eq!(cluster.leaders(), [1]);
    cluster.run(20_000 * MILLISECOND);
    request_transfer(&mut cluster, Some(3));
    assert_eq!(transfer_targets(&cluster, sent_count_before), [3]);
}

/// A draining leader rejects all proposals, so it must not drain for a transfer that cannot succeed.
#[test]
fn draining_lasts_only_while_the_target_responds_and_the_request_stands() {
    for (stops_target, cancels) in [(false, false), (true, false), (false, true)] {
        let mut cluster = cluster_with_lagging_nodes(3, &[]);
        for follower in [2, 3] {
            cluster.slow_down(1, follower, 1_000_000);
        }
        cluster.propose(1, &"x".repeat(5_000));
        request_transfer(&mut cluster, Some(3));
        if stops_target {
            cluster.stop(3);
        }
        if cancels {
            cluster.ask(1, Request::Cancel { token: Token(8) });
        }
        cluster.run(1_000 * MILLISECOND);
        assert_eq!(rejections(&cluster).contains(&Reason::TransferFailed), stops_target);
        let last_slot = cluster.status(1).last;
        cluster.propose(1, "next");
        assert_eq!(cluster.status(1).last > last_slot, stops_target || cancels);
    }
}

/// The operator stops a removed node, and may discard its disk.
#[test]
fn the_voters_that_have_the_data_cannot_all_be_removed() {
    let mut cluster = cluster_with_lagging_nodes(5, &[4, 5]);
    let remove_member = |cluster: &mut Cluster, node| {
        let changes = vec![MemberChange::Remove(NodeId(node))];
        let token = Token(7);
        cluster.ask(1, Request::ChangeMembers { token, changes });
        cluster.run(200 * MILLISECOND);
    };
    // Any three of 1, 3, 4 and 5 have the data, and no fewer elect a leader.
    remove_member(&mut cluster, 2);
    assert_eq!(rejections(&cluster), []);
    remove_member(&mut cluster, 3);
    let too_far_behind = Reason::TooFarBehind { node: NodeId(4) };
    assert_eq!(rejections(&cluster), [too_far_behind]);
    cluster.run(20_000 * MILLISECOND);
    remove_member(&mut cluster, 3);
    assert_eq!(rejections(&cluster).len(), 1, "4 and 5 have caught up");
}

/// The leader has the slots in memory, and the node lacks a megabyte of them.
#[test]
fn a_small_gap_is_not_filled_with_a_snapshot() {
    let mut cluster = cluster_with_lagging_nodes(3, &[3]);
    let manifest = Manifest {
        id: SnapshotId(1),
        index: cluster.status(1).chosen,
        epoch: cluster.status(1).promised.into(),
        members: members(&[1, 2, 3]),
        coming: Vec::new(),
        size: 0,
    };
    let snapshot_index = manifest.index;
    cluster.ask(1, Request::SnapshotTaken(Box::new(manifest)));
    assert!(cluster.status(1).base < snapshot_index);
    cluster.run(20_000 * MILLISECOND);
    let sent_snapshot = cluster.events(1).any(|event| matches!(event, Event::SendSnapshot { .. }));
    assert!(!sent_snapshot);
    assert_eq!(cluster.status(3).chosen, snapshot_index);
}

#[test]
fn a_lagging_peer_is_not_reported_as_caught_up() {
    let cluster = cluster_with_lagging_nodes(3, &[3]);
    let matched_index = |node| cluster.peer_view(1, node).expect("a peer").matched;
    let leader_chosen = cluster.status(1).chosen;
    assert_eq!(matched_index(2), leader_chosen);
    assert!(matched_index(3).0 + 100 < leader_chosen.0, "{}", matched_index(3));
}
