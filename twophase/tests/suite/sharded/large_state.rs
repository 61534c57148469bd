//! Shards of several MiB: the bytes that a machine writes and retains, and recovery from a log that
//! was truncated at a checkpoint.

use super::{ShardOptions, cluster::Cluster};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Input, Lsn, NodeId, Protocol as _, Wire as _,
    kv::encode,
    sharded::store::{Operation, Outcome, Step, shard_of},
};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

const VALUE_BYTES: usize = 32 << 10;
const KEYS_PER_SHARD: usize = 64;
const STATE_BYTES: usize = 3 * KEYS_PER_SHARD * VALUE_BYTES;
/// A longer log asks its machine to reclaim, as a write-ahead log of four segments does. By then
/// every shard exceeds 1 MiB, below which a snapshot counts as free.
const LOG_BYTES: usize = 4 << 20;
/// With this seed, the simulator limits the memory of each log to 3,000 bytes.
const SMALL_MEMORY_SEED: u64 = 10_016;

/// The accounting of one machine's disk.
#[derive(Default)]
struct DiskAccounting {
    written_bytes: usize,
    /// The size of each record that has not been deleted.
    retained_records: VecDeque<(Lsn, usize)>,
    /// The pending reclaim request.
    pending_reclaim: Option<Lsn>,
}

impl DiskAccounting {
    fn retained_bytes(&self) -> usize {
        self.retained_records.iter().map(|(_, bytes)| bytes).sum()
    }
}

struct Load {
    cluster: Cluster,
    disks: [DiskAccounting; 3],
    sequence: u64,
    /// The bytes of all operations that the client has sent.
    sent_bytes: usize,
    values: BTreeMap<Bytes, Bytes>,
}

impl Load {
    fn new(seed: u64) -> Self {
        Self::with_options(seed, ShardOptions::default())
    }

    /// Checkpoints are too large for one command, but values are not.
    fn with_background_checkpoints() -> Self {
        let options = ShardOptions { snapshot_part: VALUE_BYTES / 4, ..ShardOptions::default() };
        Self::with_options(1, options)
    }

    fn with_options(seed: u64, mut options: ShardOptions) -> Self {
        // Only the size of the state spaces the checkpoints.
        options.store.checkpoint_every = KEYS_PER_SHARD;
        options.group.keep_bytes = 0;
        Self {
            cluster: Cluster::new(seed, options, Duration::from_secs(2)),
            disks: Default::default(),
            sequence: 0,
            sent_bytes: 0,
            values: BTreeMap::new(),
        }
    }

    fn call(&mut self, operation: &Operation) -> Outcome {
        let is_up =
            |node_index: &usize| self.cluster.world.is_running(NodeId(*node_index as u16 + 1));
        let node_index = (0..3).find(is_up).expect("a machine is up");
        self.sequence += 1;
        self.sent_bytes += encode(operation).len();
        let call = self.cluster.call(node_index, self.sequence, operation);
        self.cluster.await_response(call).1
    }

    /// Writes each key of these shards once. Calls `check_after_write` after each write.
    fn write_all_keys(&mut self, shards: &[u16], mut check_after_write: impl FnMut(&Self)) {
        for key_number in 0..KEYS_PER_SHARD {
            for shard in shards {
                let keys = (0..).map(|salt| Bytes::from(format!("{key_number}/{salt}")));
                let mut keys = keys.filter(|key| shard_of(key, 3) == NodeId(*shard));
                let key = keys.next().expect("every shard has keys");
                let value = Bytes::from(self.sequence.to_le_bytes().repeat(VALUE_BYTES / 8));
                self.values.insert(key.clone(), value.clone());
                let steps = vec![Step::Put { key, value }];
                let outcome = self.call(&Operation::Transact { steps });
                assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
                (0..3).for_each(|node_index| self.update_disk_accounting(node_index));
                check_after_write(self);
            }
        }
    }

    /// Counts a machine's new records, and repeats a reclaim request until it is fulfilled.
    fn update_disk_accounting(&mut self, node_index: usize) {
        let (world, disk) = (&mut self.cluster.world, &mut self.disks[node_index]);
        let records = || world.records(NodeId(node_index as u16 + 1));
        let last_counted_lsn = disk.retained_records.back().map(|(lsn, _)| *lsn);
        for (lsn, record, _) in records().filter(|(lsn, ..)| Some(*lsn) > last_counted_lsn) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            disk.written_bytes += bytes.len();
            disk.retained_records.push_back((lsn, bytes.len()));
        }
        let first_lsn = records().next().map_or(Lsn::ZERO, |(lsn, ..)| lsn);
        disk.retained_records.retain(|(lsn, _)| *lsn >= first_lsn);
        disk.pending_reclaim.take_if(|reclaim_before_lsn| *reclaim_before_lsn <= first_lsn);
        if disk.pending_reclaim.is_none() && disk.retained_bytes() > LOG_BYTES {
            disk.pending_reclaim = last_counted_lsn;
        }
        if let Some(reclaim_before_lsn) = disk.pending_reclaim {
            let input = Input::Reclaim(reclaim_before_lsn);
            world.input(node_index, input).expect("every property holds");
        }
    }

    /// The worst machine's bytes written per byte of operations.
    fn amplification(&self) -> f64 {
        let written_bytes = self.disks.iter().map(|disk| disk.written_bytes).max();
        written_bytes.unwrap_or(0) as f64 / self.sent_bytes as f64
    }

    /// The worst machine's log length, as a multiple of the state's size.
    fn log_to_state_ratio(&self) -> f64 {
        self.disks.iter().map(DiskAccounting::retained_bytes).max().unwrap_or(0) as f64
            / STATE_BYTES as f64
    }

    fn assert_values(&mut self) {
        for (key, value) in self.values.clone() {
            let keys = vec![key.clone()];
            let Outcome::Values { items } = self.call(&Operation::Read { keys }) else {
                panic!("{key:?} cannot be read");
            };
            assert!(items[0].value == Some(value), "{key:?} has another value");
        }
    }
}

/// The log takes one byte per byte, and checkpoints two thirds. A snapshot of each checkpoint would
/// add another two thirds.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_state_is_written_once_per_checkpoint() {
    assert_written_once(Load::new(1), 4.5);
    // A checkpoint is overtaken by other records.
    assert_written_once(Load::with_background_checkpoints(), 5.5);
}

fn assert_written_once(mut load: Load, log_ratio_max: f64) {
    load.write_all_keys(&[1, 2, 3], |_| {});
    let initial_amplification = load.amplification();
    assert!(initial_amplification < 1.1, "{initial_amplification} while every write adds a key");
    for _ in 0..7 {
        load.write_all_keys(&[1, 2, 3], |load| {
            let (amplification, log_ratio) = (load.amplification(), load.log_to_state_ratio());
            assert!(amplification < 1.8, "{amplification} bytes per byte");
            // Two checkpoints and the commits between them take 3.5, and Raft releases records in
            // steps of 64 entries.
            assert!(log_ratio < log_ratio_max, "the log is {log_ratio} times the state");
        });
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_quiet_shard_is_rewritten_rarely_but_does_not_pin_the_log() {
    let mut load = Load::new(1);
    load.write_all_keys(&[1, 2, 3], |_| {});
    for _ in 0..20 {
        load.write_all_keys(&[1], |load| {
            let (amplification, log_ratio) = (load.amplification(), load.log_to_state_ratio());
            assert!(amplification < 2.2, "{amplification} bytes per byte");
            assert!(log_ratio < 6.0, "the log is {log_ratio} times the state");
        });
    }
    load.assert_values();
}

/// The snapshot that the machine receives has no records. They follow as entries, which the leaders
/// read back from their disks.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_machine_that_missed_checkpoints_catches_up_and_hosts_all_shards() {
    let mut load = Load::new(SMALL_MEMORY_SEED);
    load.write_all_keys(&[1, 2, 3], |_| {});
    load.cluster.world.crash(2, None);
    (0..2).for_each(|_| load.write_all_keys(&[1, 2, 3], |_| {}));

    let machine = load.cluster.world.protocol(NodeId(1)).cloned();
    let mut machine = machine.expect("it is up");
    let evicted_bytes = machine.evictions().map(|(_, log)| log.evicted_bytes());
    let evicted_bytes: Vec<_> = evicted_bytes.collect();
    assert!(evicted_bytes.len() == 3 && evicted_bytes.iter().all(|bytes| *bytes > STATE_BYTES / 3));

    load.cluster.world.start(2).expect("its disk is intact");
    load.cluster.run_for(Duration::from_secs(5));
    assert!(load.cluster.world.sent_of("Snapshot") >= 3);
    // Machine 2 misses the next writes, so only machine 3 can succeed machine 1.
    load.cluster.world.crash(1, None);
    let steps = super::cluster::one_key_per_shard().map(|key| Step::Delete { key }).into();
    load.call(&Operation::Transact { steps });
    load.cluster.world.crash(0, None);
    load.cluster.world.start(1).expect("its disk is intact");
    load.assert_values();
    assert!(load.cluster.hosts().values().all(|(node_index, _)| *node_index == 2));

    // Every machine recovers from its own truncated log.
    (1..3).for_each(|node_index| assert!(load.cluster.world.crash(node_index, None)));
    for node_index in 0..3 {
        load.cluster.world.start(node_index).expect("its disk is intact");
    }
    load.assert_values();
}

/// A machine is silent while it recovers a shard. If that caused an
/// election, the next leader would be silent for just as long.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_leader_of_a_large_shard_may_pause_for_longer() {
    let keeps_host = |mebibytes: u8| {
        let mut load = Load::new(1);
        let keys = (0_u32..).map(|number| Bytes::copy_from_slice(&number.to_le_bytes()));
        let keys = keys.filter(|key| shard_of(key, 3) == NodeId(1));
        for key in keys.take(mebibytes.into()) {
            let value = vec![7; 1 << 20].into();
            let steps = vec![Step::Put { key, value }];
            load.call(&Operation::Transact { steps });
        }
        let cluster = &mut load.cluster;
        cluster.run_for(Duration::from_millis(100));
        cluster.world.crash(cluster.hosts()[&NodeId(1)].0, None);
        cluster.run_for(Duration::from_millis(320));
        let is_replaced = cluster.hosts().contains_key(&NodeId(1));
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(cluster.hosts().len(), 3, "a failed leader is replaced");
        !is_replaced
    };
    assert!(!keeps_host(1) && keeps_host(96));
}

/// Sent through the window of proposals, the checkpoint would delay a commit by eight round trips.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn commits_do_not_wait_for_a_checkpoint() {
    const KEY_COUNT: usize = 32;
    let mut load = Load::new(1);
    let keys = (0_u32..).map(|number| Bytes::copy_from_slice(&number.to_le_bytes()));
    let keys = keys.filter(|key| shard_of(key, 3) == NodeId(1)).take(KEY_COUNT);
    let mut latencies = Vec::new();
    for key in keys.cycle().take(4 * KEY_COUNT) {
        let value = Bytes::from(vec![load.sequence as u8; 1 << 20]);
        load.values.insert(key.clone(), value.clone());
        let (steps, started_at) = (vec![Step::Put { key, value }], load.cluster.world.now());
        load.call(&Operation::Transact { steps });
        latencies.push(load.cluster.world.now().since(started_at));
    }
    latencies.sort();
    assert!(latencies[4 * KEY_COUNT - 1] <= 2 * latencies[2 * KEY_COUNT], "{latencies:?}");

    let (node_index, _) = load.cluster.hosts()[&NodeId(1)];
    let host = load.cluster.world.protocol(NodeId(node_index as u16 + 1));
    let status = host.expect("it is up").status().remove(0).node;
    let uncovered_commit_count = status.expect("it is the host").uncovered;
    assert!(uncovered_commit_count < 2 * KEY_COUNT, "no checkpoint was logged");
    load.cluster.world.crash(node_index, None);
    load.assert_values();
}

/// On a slow link, commits would wait for as long as one long entry takes to cross it.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_checkpoint_that_fits_into_one_message_is_still_written_in_small_parts() {
    let mut load = Load::new(1);
    let longest_record_bytes = |load: &Load| {
        let records = load.disks.iter().flat_map(|disk| &disk.retained_records);
        records.map(|(_, bytes)| *bytes).max().unwrap_or(0)
    };
    for _ in 0..4 {
        load.write_all_keys(&[1, 2, 3], |load| {
            let record_bytes = longest_record_bytes(load);
            assert!(record_bytes < STATE_BYTES / 3 / 8, "a record of {record_bytes} bytes");
        });
    }
    assert!(load.amplification() > 1.2, "no checkpoint was logged");
    load.assert_values();
}

/// Appends reveal a commit that is lost or applied twice.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_host_may_fail_during_a_background_checkpoint() {
    let mut load = Load::with_background_checkpoints();
    let [journal_key, ..] = super::cluster::one_key_per_shard();
    let keys = (0_u32..).map(|write_number| Bytes::copy_from_slice(&write_number.to_le_bytes()));
    let keys = keys.filter(|key| shard_of(key, 3) == NodeId(1)).take(8);
    let mut expected_journal = Vec::new();
    for (write_number, key) in keys.cycle().take(1_500).enumerate() {
        let value = Bytes::from(vec![write_number as u8; VALUE_BYTES]);
        load.values.insert(key.clone(), value.clone());
        expected_journal.push(write_number as u8);
        let append = Step::Append { key: journal_key.clone(), value: value.slice(..1) };
        let steps = vec![Step::Put { key, value }, append];
        let outcome = load.call(&Operation::Transact { steps });
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        // A checkpoint begins after 64 commits and lasts for about eight.
        if write_number % 67 == 66 {
            let (node_index, _) = load.cluster.hosts()[&NodeId(1)];
            load.cluster.world.crash(node_index, None);
            load.cluster.run_for(Duration::from_secs(2));
            load.cluster.world.start(node_index).expect("its disk is intact");
            load.cluster.run_for(Duration::from_secs(1));
        }
    }
    load.values.insert(journal_key, expected_journal.into());
    load.assert_values();
}
