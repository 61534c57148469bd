//! Deleted keys take no space, and conflicts on them are still detected.

use super::{
    ShardOptions,
    cluster::{Cluster, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, NodeId,
    contract::atomic_commit::Transaction,
    sharded::store::{Item, Operation, Outcome, Step, refusal},
};
use std::time::Duration;

struct Client {
    cluster: Cluster,
    sequence: u64,
}

impl Client {
    fn new(checkpoint_every: usize) -> Self {
        let mut options = ShardOptions::default();
        options.store.checkpoint_every = checkpoint_every;
        Self { cluster: Cluster::new(1, options, Duration::from_secs(2)), sequence: 0 }
    }

    fn call(&mut self, operation: &Operation) -> Outcome {
        self.sequence += 1;
        let call = self.cluster.call(0, self.sequence, operation);
        self.cluster.await_response(call).1
    }

    /// The new version, or `None` if an expected version has changed.
    fn transact(&mut self, steps: Vec<Step>) -> Option<Transaction> {
        match self.call(&Operation::Transact { steps }) {
            Outcome::Committed { transaction } => Some(transaction),
            Outcome::Refused { reason } if reason == refusal::CHANGED => None,
            outcome => panic!("{outcome:?}"),
        }
    }

    fn read(&mut self, keys: &[Bytes]) -> Vec<Item> {
        match self.call(&Operation::Read { keys: keys.to_vec() }) {
            Outcome::Values { items } => items,
            outcome => panic!("{outcome:?}"),
        }
    }

    fn has_version(&mut self, key: &Bytes, version: Option<Transaction>) -> bool {
        self.transact(vec![Step::Expect { key: key.clone(), version }]).is_some()
    }

    /// The bytes of the records that machine 1 keeps, in memory and on its disk.
    fn retained_bytes(&self) -> usize {
        let machine = self.cluster.world.protocol(NodeId(1)).expect("it is up");
        machine.checkpoint().map_or(0, |(_, bytes)| bytes)
    }
}

fn put(key: &Bytes) -> Step {
    Step::Put { key: key.clone(), value: "value".into() }
}

fn delete(key: &Bytes) -> Step {
    Step::Delete { key: key.clone() }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_store_whose_keys_come_and_go_does_not_grow() {
    let mut client = Client::new(8);
    let key = |number: usize| Bytes::from(format!("{number:04000}"));
    let mut retained_bytes = Vec::new();
    for number in 0..500 {
        client.transact(vec![delete(&key(number)), put(&key(number + 1))]).expect("it commits");
        retained_bytes.push(client.retained_bytes());
    }
    // The size rises and falls with the checkpoints.
    let mean_from = |first: usize| retained_bytes[first..first + 50].iter().sum::<usize>() / 50;
    let (early_bytes, late_bytes) = (mean_from(25), mean_from(450));
    assert!(late_bytes <= early_bytes * 5 / 4, "{late_bytes} bytes after {early_bytes}");

    let Outcome::Cut { cut, .. } = client.call(&Operation::Cut {}) else {
        panic!("no cut");
    };
    let mut scanned_keys = Vec::new();
    for shard in [1, 2, 3].map(NodeId) {
        let scan = Operation::Scan { cut, shard, after: None, bytes: 1 << 20 };
        let Outcome::Page { items } = client.call(&scan) else {
            panic!("no page");
        };
        scanned_keys.extend(items.into_iter().map(|(key, _)| key));
    }
    assert!(scanned_keys == [key(500)], "{} keys", scanned_keys.len());
}

#[test]
fn no_version_from_before_a_deletion_matches_again() {
    for changes_leader in [false, true] {
        let mut client = Client::new(1);
        let keys = one_key_per_shard();
        let key = &keys[1];
        let written_version = client.transact(vec![put(key)]);
        let deleted_version = client.transact(vec![delete(key)]);
        assert_eq!(client.read(&keys)[1], Item { version: deleted_version, value: None });
        assert!(client.has_version(key, deleted_version));
        assert!(!client.has_version(key, written_version) && !client.has_version(key, None));

        if changes_leader {
            let (host_index, _) = client.cluster.hosts()[&NodeId(2)];
            client.cluster.world.crash(host_index, None);
            client.cluster.world.start(host_index).expect("its disk is intact");
            client.cluster.run_for(Duration::from_secs(2));
        } else {
            for _ in 0..2 {
                client.cluster.run_for(Duration::from_secs(11));
                client.read(&keys);
            }
        }
        assert_eq!(client.read(&keys)[1], Item::default(), "the deletion is forgotten");
        assert!(!client.has_version(key, written_version));
        let create = vec![Step::Expect { key: key.clone(), version: None }, put(key)];
        let new_version = client.transact(create);
        assert!(new_version.is_some() && client.has_version(key, new_version));
        for version in [None, written_version, deleted_version] {
            assert!(!client.has_version(key, version));
        }
    }
}
