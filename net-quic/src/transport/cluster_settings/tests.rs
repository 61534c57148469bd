use super::{
    exchange::{Announcement, Exchange},
    *,
};
use consensus_core::Wire as _;

const GROUP: GroupId = GroupId(7);

fn values(pairs: &[(&str, &str)]) -> SettingValues {
    let to_owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    pairs.iter().map(to_owned).collect()
}

fn node_with_settings(pairs: &[(&str, &str)]) -> Arc<ClusterSettings> {
    let settings = Arc::<ClusterSettings>::default();
    settings.declare(Some(GROUP), values(pairs));
    settings
}

/// One direction of a connection from `remote` to `local`.
struct Link {
    local: Arc<ClusterSettings>,
    sender: Exchange,
    receiver: Exchange,
}

impl Link {
    fn new(
        local: &Arc<ClusterSettings>,
        remote: &Arc<ClusterSettings>,
        remote_node_id: u16,
    ) -> Self {
        let link = Self {
            local: Arc::clone(local),
            sender: Exchange::new(remote, NodeId(1)),
            receiver: Exchange::new(local, NodeId(remote_node_id)),
        };
        link.flush();
        assert_eq!(link.verdict(GROUP), Verdict::Incomplete);
        link.receiver.apply(Announcement::Complete);
        link
    }

    /// Returns the number of frames.
    fn flush(&self) -> usize {
        let announcements = self.sender.take_unsent_announcements();
        for announcement in &announcements {
            let mut bytes = Vec::new();
            announcement.encode(&mut bytes);
            let decoded = Announcement::decode(bytes.into());
            self.receiver.apply(decoded.unwrap());
        }
        announcements.len()
    }

    fn verdict(&self, group: GroupId) -> Verdict {
        self.local.verdict(self.receiver.connection, group)
    }
}

#[test]
fn only_a_name_with_two_values_is_a_difference() {
    let local = node_with_settings(&[("shards", "4"), ("leases", "on")]);
    for (remote_pairs, verdict) in [
        (&[("shards", "4"), ("leases", "on")][..], Verdict::Deliver),
        (&[("shards", "4"), ("future", "1")], Verdict::Deliver),
        (&[], Verdict::Deliver),
        (&[("shards", "3"), ("leases", "on")], Verdict::Differs),
    ] {
        assert_eq!(Link::new(&local, &node_with_settings(remote_pairs), 2).verdict(GROUP), verdict);
    }
    let link = Link::new(&local, &node_with_settings(&[("shards", "3\n")]), 2);
    assert_eq!(
        local.differences(Some(GROUP))[&NodeId(2)],
        "the setting `shards` is 4 on this node and 3\\n on node 2"
    );
    drop(link);
    assert!(local.differences(Some(GROUP)).is_empty());
}

#[test]
fn a_replica_is_compared_again_when_it_restarts() {
    let (local, remote) =
        (node_with_settings(&[("alpha", "8")]), node_with_settings(&[("alpha", "9")]));
    let link = Link::new(&local, &remote, 2);
    assert_eq!(link.verdict(GROUP), Verdict::Differs);
    remote.withdraw(GROUP);
    remote.add(GROUP, "late", "1".into());
    link.flush();
    assert_eq!(link.verdict(GROUP), Verdict::Unannounced);
    remote.declare(Some(GROUP), values(&[("alpha", "8"), ("limit", "1")]));
    link.flush();
    assert_eq!(link.verdict(GROUP), Verdict::Deliver);
    local.add(GROUP, "limit", "2".into());
    assert_eq!(link.verdict(GROUP), Verdict::Differs);
}

#[test]
fn a_group_setting_blocks_its_group_and_a_node_setting_blocks_all() {
    let (local, remote) =
        (node_with_settings(&[("alpha", "8")]), node_with_settings(&[("alpha", "9")]));
    let link = Link::new(&local, &remote, 2);
    for group in (100..2100).map(GroupId) {
        for side in [&local, &remote] {
            side.declare(Some(group), values(&[("alpha", "8")]));
        }
    }
    assert_eq!(link.flush(), 2, "groups with equal settings share frames");
    assert_eq!(link.verdict(GROUP), Verdict::Differs);
    assert_eq!(link.verdict(GroupId(2099)), Verdict::Deliver);
    local.declare(None, values(&[("groups", "2")]));
    remote.declare(None, values(&[("groups", "3")]));
    link.flush();
    assert_eq!(link.verdict(GroupId(2099)), Verdict::Differs);
}

#[test]
fn a_node_that_agrees_with_the_majority_is_not_in_the_minority() {
    let local = node_with_settings(&[("shards", "4")]);
    let _differing_link = Link::new(&local, &node_with_settings(&[("shards", "3")]), 2);
    assert!(local.minority_difference(GROUP).is_some());
    let _equal_link = Link::new(&local, &node_with_settings(&[("shards", "4")]), 3);
    assert_eq!(local.minority_difference(GROUP), None);
}

#[test]
fn a_limit_rules_out_only_longer_durations() {
    for (other_setting, verdict) in [
        (("timeout", "900ms"), Verdict::Deliver),
        (("timeout", "1.5s"), Verdict::Deliver),
        (("timeout_at_most", "2s"), Verdict::Deliver),
        (("timeout", "2s"), Verdict::Differs),
        (("timeout", "long"), Verdict::Differs),
    ] {
        let (node_with_limit, other_node) = (
            node_with_settings(&[("timeout_at_most", "1.5s")]),
            node_with_settings(&[other_setting]),
        );
        assert_eq!(Link::new(&node_with_limit, &other_node, 2).verdict(GROUP), verdict);
        assert_eq!(Link::new(&other_node, &node_with_limit, 2).verdict(GROUP), verdict);
    }
}
