//! Why a cluster with shards cannot be recovered from the disk of one machine.

use super::{
    ShardOptions,
    cluster::{Cluster, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    Input, NodeId, Wire as _,
    sharded::store::{Operation, Outcome, Step},
};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn commit(cluster: &mut Cluster, sequence: u64, writes: &[(&Bytes, &'static str)]) {
    let steps =
        writes.iter().map(|(key, value)| Step::Put { key: (*key).clone(), value: (*value).into() });
    let steps = steps.collect();
    let call = cluster.call(0, sequence, &Operation::Transact { steps });
    let (_, outcome) = cluster.await_response(call);
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

/// The survivor gets one shard's write of a transaction. Its disk then holds neither the other
/// shard's write, to complete the transaction, nor the previous value, to undo it.
#[test]
fn one_disk_may_hold_half_a_transaction_that_it_can_neither_complete_nor_undo() {
    let mut options = ShardOptions::default();
    (options.reclaim_every, options.compact_every, options.store.checkpoint_every) = (4, 4, 4);
    let mut cluster = Cluster::new(1, options, 5 * SECOND);
    let [key_a, key_b, _] = one_key_per_shard();
    let hosts = cluster.hosts();
    let [first_leader, second_leader] = [1, 2].map(|shard| hosts[&NodeId(shard)].0);
    assert_ne!(first_leader, second_leader, "the leaders are spread");
    let survivor = 3 - first_leader - second_leader;
    let node_id = |node_index: usize| NodeId(node_index as u16 + 1);
    commit(&mut cluster, 1, &[(&key_a, "old value of a"), (&key_b, "old value of b")]);
    cluster.run_for(SECOND);

    // From now on only the second shard's leader cannot reach the survivor. Every shard keeps its
    // majority.
    cluster.world.cut(node_id(second_leader), node_id(survivor));
    commit(&mut cluster, 2, &[(&key_a, "new value of a"), (&key_b, "new value of b")]);
    for sequence in 3..40 {
        commit(&mut cluster, sequence, &[(&key_a, "new value of a")]);
    }
    // The log is truncated, as whenever it has grown long. A driver repeats this request until the
    // idle shards have taken snapshots too.
    let (last_lsn, ..) = cluster.world.records(node_id(survivor)).last().expect("it has written");
    for _ in 0..4 {
        let reclaim_result = cluster.world.input(survivor, Input::Reclaim(last_lsn));
        assert_eq!(reclaim_result, Ok(true));
        cluster.run_for(SECOND);
    }

    let mut disk = Vec::new();
    let records = cluster.world.records(node_id(survivor));
    records.for_each(|(_, record, _)| record.encode(&mut disk));
    let is_on_disk = |value: &str| disk.windows(value.len()).any(|bytes| bytes == value.as_bytes());
    assert!(is_on_disk("new value of a") && is_on_disk("old value of b"));
    assert!(!is_on_disk("new value of b"), "it could complete the transaction");
    assert!(!is_on_disk("old value of a"), "it could undo the transaction");
}
