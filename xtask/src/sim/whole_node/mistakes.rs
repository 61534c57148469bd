//! Mistaken starts, which a node must reject or survive.

use super::cluster::{Cluster, NodeConfig};
use consensus_core::{
    GroupId, NodeId, kv,
    runtime::{Runnable, Status},
    service::replicated_log::Limits,
};
use net_quic::node::{Joins, Settings};
use std::fs;

/// Sometimes turns `settings` into a mistake, and describes it. `is_running` tells whether the node
/// has already been started correctly.
pub(super) fn maybe_misconfigure<A: Runnable>(
    cluster: &Cluster,
    settings: &mut Settings<A>,
    is_running: bool,
) -> Option<&'static str> {
    if !cluster.one_in(8) {
        let changes_setting = !is_running && cluster.one_in(8);
        return changes_setting
            .then(|| super::changed_settings::change_permanent_setting(cluster, settings))?;
    }
    if is_running {
        // The operator takes the lock file for a leftover.
        let _ = fs::remove_file(cluster.dir.data(settings.node).join("lock"));
        settings.listen.as_mut()?.set_port(0);
        return Some("a second start on the same data directory");
    }
    let node = settings.node;
    let has_peers = settings.members.len() > 1 && settings.joins == Joins::Founds;
    settings.members.retain(|member, _| *member == node);
    // A replicated log keeps its own membership, and ignores the list after the first start.
    let checks_member_list = !cluster.has_logs() && !cluster.is_bootstrapping.get();
    (has_peers && checks_member_list).then_some("a start without the other initial members")
}

/// Sometimes gives a start of `node` limits that differ from those of its peers or its last start.
pub(super) fn change_limits(cluster: &Cluster, node: NodeId, group: GroupId, limits: &mut Limits) {
    // This node takes reads but no writes. It may reject the retry of a write that another leader
    // has accepted.
    if cluster.one_in(8) {
        limits.command_bytes_max = kv::put(b"k000", b"").len();
    }
    // A node that has stored the group's session limit must ignore its own.
    let directory = match group {
        GroupId(0) => cluster.dir.data(node),
        _ => cluster.dir.data(node).join(format!("groups/{}", group.0)),
    };
    if directory.join("sessions").exists() && cluster.one_in(4) {
        limits.sessions_max = 2;
    }
}

/// Checks a node that may have been started on a blank disk without a readmission.
///
/// # Panics
/// If the node hears from a leader, which would count it for the disk that it has lost.
pub(super) fn check_blank_disk_is_ignored(cluster: &Cluster, node: NodeId, status: &Status) {
    let nodes = cluster.nodes.borrow();
    // Only an initial member is sure to know the first disks of the others.
    let is_initial = |config: &NodeConfig| config.joins == Joins::Founds;
    let has_initial_peer = nodes.iter().any(|(other, config)| *other != node && is_initial(config));
    if cluster.blank_disk_node.get() == Some(node) && is_initial(&nodes[&node]) && has_initial_peer
    {
        assert_eq!(status.leader, None, "node {node} takes part with a blank disk");
    }
}
