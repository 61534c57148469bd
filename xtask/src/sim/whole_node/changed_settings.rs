//! A start with another value of a permanent setting, which a node with records must reject.

use super::cluster::Cluster;
use consensus_core::{options, runtime::Runnable, storage::wal};
use net_quic::node::{Settings, cluster_settings};

/// Changes a permanent setting if the algorithm has one, and describes the mistake.
pub(super) fn change_permanent_setting<A: Runnable>(
    cluster: &Cluster,
    settings: &mut Settings<A>,
) -> Option<&'static str> {
    let original_settings = cluster_settings::<A>(&settings.protocol);
    // A quorum of all members is valid beside any other quorum.
    let member_count = settings.members.len().to_string();
    let setting_name = cluster.pick(&["phase1", "phase2", "alpha"]);
    options::apply::<A>(&mut settings.protocol, [(setting_name, member_count)]).ok()?;
    let data_dir = cluster.dir.data(settings.node);
    let log = wal::inspect(&data_dir).ok()?;
    // The last records before a crash may be lost, and a restored log has had no start.
    let has_records =
        log.segments.iter().any(|segment| segment.sealed && !segment.records.is_empty());
    // A restore stores only the application.
    let stored_settings = std::fs::read(data_dir.join("settings")).ok()?;
    let has_started =
        stored_settings.windows(setting_name.len()).any(|bytes| bytes == setting_name.as_bytes());
    let is_mistake = cluster.hosted_groups.is_none()
        && has_records
        && has_started
        && cluster_settings::<A>(&settings.protocol) != original_settings;
    is_mistake.then_some("a start with another permanent setting")
}
