//! Consistent cuts, from which backups are made: the results of a scan, and a cut's cost for other
//! transactions.

use super::{
    ShardOptions, Shards,
    cluster::{Cluster, MESSAGE_DELAY, add_operation, one_key_per_shard},
    seeds,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Time, Violation, Wire as _,
    contract::atomic_commit::Transaction,
    kv::encode,
    service::{Answer, Refusal},
    sharded::store::{Item, Limits, Operation, Outcome, shard_of},
    sim::{self, Chance, ListAppend, Settings, Workload, run_with},
};
use std::{collections::BTreeMap, time::Duration};

/// A cut that is being read.
struct Scan {
    cut: Transaction,
    cut_at: Time,
    /// Counts down to 1.
    shard: u16,
    last_key: Option<Bytes>,
    items: BTreeMap<Bytes, Item>,
}

/// The usual workload, in which client 0 makes cuts and scans them a few keys at a time. The result
/// is checked as a read of all keys that began and ended with the cut.
#[derive(Default)]
struct ScanWorkload {
    history: ListAppend,
    scan: Option<Scan>,
    /// Client 0 waits for a cut or a page, and not for a closing read.
    is_scanning: bool,
    completed_scan_count: u64,
}

impl ScanWorkload {
    fn abandon_scan(&mut self, now: Time) {
        self.scan = None;
        self.history.answered(0, now, &Answer::Refused(Refusal::Busy));
    }

    fn complete_scan(&mut self, mut scan: Scan) {
        let Ok(Operation::Read { keys }) = Operation::decode(self.closing().remove(0)) else {
            panic!("the workload closes with reads");
        };
        let items = keys.iter().map(|key| scan.items.remove(key).unwrap_or_default());
        let values = Outcome::Values { items: items.collect() };
        assert_eq!(scan.items, BTreeMap::new(), "keys that were never written");
        self.history.answered(0, scan.cut_at, &Answer::Done(encode(&values)));
        self.completed_scan_count += 1;
    }
}

impl Workload for ScanWorkload {
    fn next(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes {
        if client > 0 {
            return self.history.next(client, now, rng);
        }
        self.is_scanning = true;
        let Some(scan) = &self.scan else {
            self.history.ask(0, now, Bytes::new());
            return encode(&Operation::Cut {});
        };
        encode(&Operation::Scan {
            cut: scan.cut,
            shard: NodeId(scan.shard),
            after: scan.last_key.clone(),
            bytes: rng.below(400) as u32,
        })
    }

    fn answered(&mut self, client: u32, now: Time, response: &Answer) {
        if client > 0 || !self.is_scanning {
            return self.history.answered(client, now, response);
        }
        let Answer::Done(body) = response else {
            // The request for a page is retried.
            return if self.scan.is_none() {
                self.abandon_scan(now)
            };
        };
        match (Outcome::decode(body.clone()), self.scan.take()) {
            (Ok(Outcome::Cut { cut, shards }), None) => {
                self.scan = Some(Scan {
                    cut,
                    cut_at: now,
                    shard: shards as u16,
                    last_key: None,
                    items: BTreeMap::new(),
                });
            }
            (Ok(Outcome::Page { items }), Some(mut scan)) => {
                scan.last_key = items.last().map(|(key, _)| key.clone());
                scan.shard -= u16::from(items.is_empty());
                scan.items.extend(items);
                match scan.shard {
                    0 => self.complete_scan(scan),
                    _ => self.scan = Some(scan),
                }
            }
            (Ok(Outcome::Refused { .. }), _) => self.abandon_scan(now),
            (other, _) => panic!("no response to a cut or a scan: {other:?}"),
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        self.history.closing()
    }

    fn ask(&mut self, client: u32, now: Time, body: Bytes) {
        if client == 0 && std::mem::take(&mut self.is_scanning) {
            self.abandon_scan(now);
        }
        self.history.ask(client, now, body);
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        let mut checks = self.history.judge()?;
        checks.push(("scans", self.completed_scan_count));
        Ok(checks)
    }
}

fn run_seed(seed: u64, adjust_options: &dyn Fn(&mut ShardOptions)) -> sim::Outcome {
    let workload = Box::new(ScanWorkload::default());
    run_with::<Shards>(seed, &Settings::default(), adjust_options, Some(workload))
}

#[test]
fn a_scan_finds_the_keys_of_one_moment_under_all_faults() {
    let seeds = seeds(30);
    let mut totals = sim::Outcome::default();
    for seed in seeds.clone() {
        let outcome = run_seed(seed, &|_| {});
        assert_eq!(outcome.violation, None, "seed {seed}: {}", outcome.drawn);
        totals.add(&outcome);
    }
    println!("{:?}", totals.checks);
    assert!(totals.checks["scans"] >= seeds.count() as u64, "{:?}", totals.checks);
}

#[cfg(feature = "faults")]
#[test]
fn a_cut_that_does_not_wait_for_transactions_is_found() {
    let plant_bug = |options: &mut ShardOptions| {
        options.fault = Some(consensus_core::sharded::PlantedBug::CutDoesNotWait);
    };
    let violation = (0..30).find_map(|seed| run_seed(seed, &plant_bug).violation);
    let property = violation.map(|violation| violation.property);
    assert!(
        matches!(
            property,
            Some("conserved_totals" | "strict_serializability" | "atomic_deletions")
        ),
        "{property:?}"
    );
}

fn scan_operation(cut: Transaction, shard: u16) -> Operation {
    Operation::Scan { cut, shard: NodeId(shard), after: None, bytes: 256 << 10 }
}

#[test]
fn a_cut_delays_a_transaction_by_a_few_messages_and_is_lost_with_its_leader() {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    let [first_key, second_key, _] = one_key_per_shard();
    let cut_call = cluster.call(0, 1, &Operation::Cut {});
    cluster.run_for(MESSAGE_DELAY * 3);
    cluster.client = ClientId(2);
    let started_at = cluster.world.now();
    let payment_call = cluster.call(1, 1, &add_operation(&[(&first_key, 1), (&second_key, 1)]));
    let (responded_at, outcome) = cluster.await_response(payment_call);
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    assert!(
        responded_at.since(started_at) < MESSAGE_DELAY * 30,
        "{:?}",
        responded_at.since(started_at)
    );
    let (_, Outcome::Cut { cut, shards: 3 }) = cluster.await_response(cut_call) else {
        panic!("no cut of three shards");
    };
    let page_call = cluster.call(0, 2, &scan_operation(cut, 2));
    assert_eq!(cluster.await_response(page_call).1, Outcome::Page { items: Vec::new() });

    let (host_index, _) = cluster.hosts()[&NodeId(2)];
    cluster.world.crash(host_index, None);
    let page_call = cluster.call((host_index + 1) % 3, 3, &scan_operation(cut, 2));
    assert!(matches!(cluster.await_response(page_call).1, Outcome::Refused { .. }));
}

/// Each shard has one replica, and that of the coordinator dies when the others have voted.
#[test]
fn a_cut_whose_coordinator_is_lost_for_good_does_not_hold_the_other_shards() {
    let options = ShardOptions { replicas: Some(1), ..ShardOptions::default() };
    let mut cluster = Cluster::new(1, options, Duration::from_secs(2));
    cluster.call(0, 1, &Operation::Cut {});
    let in_doubt_shard_count = |cluster: &Cluster| {
        let hosts = cluster.hosts().into_values();
        hosts.filter(|(_, in_doubt)| !in_doubt.is_empty()).count()
    };
    while in_doubt_shard_count(&cluster) < 3 {
        cluster.step();
    }
    let coordinator = shard_of(&[], 3);
    let (host_index, _) = cluster.hosts()[&coordinator];
    cluster.world.crash(host_index, None);
    let other_shard_key =
        one_key_per_shard().into_iter().find(|key| shard_of(key, 3) != coordinator);
    let other_shard_key = other_shard_key.expect("there are three shards");
    cluster.client = ClientId(2);
    let started_at = cluster.world.now();
    let payment_call =
        cluster.call((host_index + 1) % 3, 1, &add_operation(&[(&other_shard_key, 1)]));
    let (responded_at, outcome) = cluster.await_response(payment_call);
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    let (latency, timeout) = (responded_at.since(started_at), Limits::default().timeout);
    assert!(timeout / 4 < latency && latency < timeout, "{latency:?}");
}
