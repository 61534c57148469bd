//! Options that have no effect with shards or a replicated coordinator are reported.

use consensus_core::{Algorithm, Boot, Members, NodeId, service::Service};
use consensus_node_core::replicated::{OverMultiPaxos, OverShards};

#[test]
fn shards_name_their_ignored_options() {
    let mut options = <OverShards as Algorithm>::Options::default();
    options.group.keep_bytes = 0;
    options.commit.coordinator = None;
    assert!(OverShards::ignored_options(&options, false).is_empty());

    options.group.reads_anywhere = true;
    options.group.snapshot_bytes = 1000;
    options.group.unrest.every = 5;
    options.commit.coordinator = Some(NodeId(2));
    options.commit.service.calls_max = 1;
    let expected = [
        "group.reads_anywhere",
        "group.snapshot_bytes",
        "group.unrest",
        "commit.coordinator",
        "commit.service",
    ];
    assert_eq!(OverShards::ignored_options(&options, false), expected);
    // The same options take effect in a protocol that runs alone.
    assert!(raft::Raft::ignored_options(&options.group, false).is_empty());
    assert!(twophase::TwoPhase::ignored_options(&options.commit, false).is_empty());
}

#[test]
fn a_replicated_coordinator_names_its_ignored_options() {
    let mut options = <OverMultiPaxos as Algorithm>::Options::default();
    options.outer.service.calls_max = 1;
    assert!(OverMultiPaxos::ignored_options(&options, false).is_empty());

    options.group.unchosen_bytes_max = 1000;
    options.group.snapshot_bytes = 1000;
    options.group.unrest.every = 5;
    options.outer.coordinator = Some(NodeId(2));
    let expected =
        ["group.unchosen_bytes_max", "group.snapshot_bytes", "group.unrest", "outer.coordinator"];
    assert_eq!(OverMultiPaxos::ignored_options(&options, false), expected);
}

/// A node with another service warns if these limits differ from those of the default options.
#[test]
fn the_store_reports_the_limits_that_were_set() {
    let members = Members::new((1..=3).map(NodeId)).expect("distinct nodes");
    let limits_of = |options: &<OverShards as Algorithm>::Options| {
        let service = OverShards::service(options, &members, NodeId(1), Boot(1));
        Service::<OverShards>::configured_limits(&service)
    };
    let defaults = <OverShards as Algorithm>::Options::default();
    let mut options = OverShards::within(defaults.clone(), 1 << 20);
    assert_eq!(limits_of(&options), limits_of(&defaults));
    options.store.calls_max = 1;
    assert_ne!(limits_of(&options), limits_of(&defaults));
}
