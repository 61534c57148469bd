//! Limits at their extreme values.

use crate::cluster::Cluster;
use consensus_core::{Index, Input, Members, NodeId};
use multipaxos::{Config, Message, Options};

#[test]
fn zero_limits_on_accepts_in_flight_are_rejected() {
    let zero_limits = [
        Options { inflight_accepts_max: 0, ..Options::default() },
        Options { inflight_bytes_max: 0, ..Options::default() },
    ];
    for (options, name) in zero_limits.into_iter().zip(["accepts", "bytes"]) {
        let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes");
        let error = Config::new(NodeId(1), members, options).expect_err("nothing would be chosen");
        let expected_message =
            format!("inflight_{name}_max is 0, so that acceptors would get no entries");
        assert!(error.to_string().starts_with(&expected_message), "{error}");
    }
}

#[test]
fn a_fetch_after_the_largest_index_is_dropped() {
    let mut cluster = Cluster::new(3, Options::default());
    let sent_count_before = cluster.sent.len();
    let (after, through) = (Index(u64::MAX), Index(1));
    let (from, message) = (NodeId(2), Message::Fetch { after, through });
    cluster.input(1, Input::Receive { from, message });
    assert_eq!(cluster.sent.len(), sent_count_before);
}
