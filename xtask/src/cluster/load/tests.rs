//! Tests of the clients with simulated nodes.

use crate::cluster::verify;
use bench::{
    load::*,
    recorder::{Outcome, Window},
    workload::Workload,
};
use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, Contract, NodeId, Sequence, Wire as _, bank,
    contract::{atomic_commit::Transaction, register::Version},
    kv,
    service::{Answer, Refusal},
    sharded::store as sharded,
};
use net_quic::CallError;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::Instant;

/// A simulated node's reaction to every call.
#[derive(Clone, Copy)]
enum Behaviour {
    Respond,
    /// Responds with bytes that are not a valid result.
    Malformed,
    /// Serves reads of accounts.
    Accounts,
    /// Like `Accounts`, behind a queue that outlasts the timeout of the load.
    Overloaded,
    /// Like `Accounts`, but the accounts with this number are locked.
    Locked(u64),
    /// Aborts every transfer for this reason.
    Abort(&'static str),
    /// Stores the written values.
    Store,
    /// Acknowledges every write, and stores none.
    DropWrites,
    Slow,
    /// Responds after one second.
    VerySlow,
    Silent,
    Reject(Refusal),
    Unreachable,
}

/// The newest value of each key, and how many writes there were.
type StoreState = Mutex<(BTreeMap<Bytes, (u64, Bytes)>, u64)>;

/// The number of operations in flight, its peak, and the shortest timeout that any had.
#[derive(Default)]
struct InFlightStats {
    in_flight: usize,
    in_flight_max: usize,
    shortest_timeout: Option<Duration>,
}

/// The node that has received the latest call.
type LastCalledNode = Mutex<Option<NodeId>>;

struct FakeNodes(Vec<Behaviour>, StoreState, Mutex<InFlightStats>, LastCalledNode);

impl FakeNodes {
    /// Executes an operation. Versions count all writes.
    fn execute(&self, body: Bytes, stores_writes: bool) -> kv::Outcome {
        let (stored_values, write_count) = &mut *self.1.lock().expect("the lock is not poisoned");
        match kv::decode(body).expect("it is an operation") {
            kv::Operation::Put { key, value } => {
                *write_count += 1;
                if stores_writes {
                    stored_values.insert(key, (*write_count, value));
                }
                kv::Outcome::Written { position: *write_count, version: Version(*write_count) }
            }
            kv::Operation::Get { key } => {
                let (version, value) = stored_values.get(&key).cloned().unwrap_or_default();
                kv::Outcome::Value { position: *write_count, version: Version(version), value }
            }
            other => panic!("no client sends {other:?}"),
        }
    }
}

impl Caller for FakeNodes {
    async fn call(
        &self,
        replica: Replica,
        _client: ClientId,
        _sequence: Sequence,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        *self.3.lock().expect("the lock is not poisoned") = Some(replica.node);
        match self.0[usize::from(replica.node.0) - 1] {
            behaviour @ (Behaviour::Respond | Behaviour::Slow | Behaviour::VerySlow) => {
                let delay_ms = match behaviour {
                    Behaviour::VerySlow => 1_000,
                    Behaviour::Slow => 20,
                    _ => 1,
                };
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                Ok(Answer::Done(kv::encode(&kv::Outcome::Written {
                    position: 1,
                    version: Version(1),
                })))
            }
            Behaviour::Malformed => {
                tokio::time::sleep(Duration::from_millis(1)).await;
                Ok(Answer::Done(Bytes::from_static(b"\xff")))
            }
            behaviour @ (Behaviour::Accounts | Behaviour::Overloaded) => {
                if matches!(behaviour, Behaviour::Overloaded) {
                    let queue = tokio::time::sleep(Duration::from_millis(60));
                    tokio::time::timeout(timeout, queue).await.map_err(|_| CallError::Timeout)?;
                }
                let items = vec![sharded::Item::default()];
                let values = sharded::Outcome::Values { items };
                Ok(Answer::Done(kv::encode(&values)))
            }
            Behaviour::Locked(account_number) => {
                tokio::time::sleep(Duration::from_millis(1)).await;
                let read = sharded::Operation::decode(body).expect("it is an operation");
                let sharded::Operation::Read { keys } = read else {
                    panic!("only reads follow the load")
                };
                if keys[0].starts_with(&account_number.to_be_bytes()) {
                    return Ok(Answer::Refused(Refusal::Busy));
                }
                let items = vec![sharded::Item::default()];
                let values = sharded::Outcome::Values { items };
                Ok(Answer::Done(kv::encode(&values)))
            }
            Behaviour::Abort(reason) => {
                tokio::time::sleep(Duration::from_millis(1)).await;
                let aborted_outcome = bank::Outcome::Aborted {
                    transaction: Transaction {
                        coordinator: replica.node,
                        boot: Boot(1),
                        sequence: 1,
                    },
                    reason: Bytes::from_static(reason.as_bytes()),
                };
                Ok(Answer::Done(kv::encode(&aborted_outcome)))
            }
            behaviour @ (Behaviour::Store | Behaviour::DropWrites) => {
                let lock_stats = || self.2.lock().expect("the lock is not poisoned");
                {
                    let mut stats = lock_stats();
                    stats.in_flight += 1;
                    stats.in_flight_max = stats.in_flight_max.max(stats.in_flight);
                    stats.shortest_timeout = Some(
                        stats
                            .shortest_timeout
                            .map_or(timeout, |shortest_timeout| shortest_timeout.min(timeout)),
                    );
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
                lock_stats().in_flight -= 1;
                let outcome = self.execute(body, matches!(behaviour, Behaviour::Store));
                Ok(Answer::Done(kv::encode(&outcome)))
            }
            Behaviour::Silent => {
                tokio::time::sleep(timeout).await;
                Err(CallError::Timeout)
            }
            Behaviour::Reject(refusal) => Ok(Answer::Refused(refusal)),
            Behaviour::Unreachable => {
                Err(CallError::Unreachable { node: replica.node, reason: "gone".to_owned() })
            }
        }
    }
}

fn new_load(
    contract: Contract,
    behaviours: Vec<Behaviour>,
    rate: Option<f64>,
) -> Arc<Load<FakeNodes>> {
    let window = Window {
        warmup: Duration::from_millis(20),
        measured: Duration::from_millis(200),
        timeout: Duration::from_millis(50),
    };
    Arc::new(Load {
        contract,
        workload: Workload::default(),
        clients: 4,
        rate,
        window,
        slack: Duration::ZERO,
        nodes: u16::try_from(behaviours.len()).expect("a few"),
        groups: Groups::new(1, u16::try_from(behaviours.len()).expect("a few")),
        caller: FakeNodes(
            behaviours,
            StoreState::default(),
            Mutex::default(),
            LastCalledNode::default(),
        ),
        records: RecordShards::new(window, true, 2),
        outages: Arc::new(Outages::new(0, 1)),
        refusals: Refusals::default(),
        backlog: Backlog::default(),
        began: Instant::now(),
    })
}

/// Returns the records, and the node that has received the last call.
async fn run_load(
    behaviours: Vec<Behaviour>,
    rate: Option<f64>,
) -> (ClientRecords, Option<NodeId>) {
    let mut load = new_load(Contract::Register, behaviours, rate);
    if rate.is_some() {
        // A thread paces the load in real time, and the machine may be busy.
        let load_mut = Arc::get_mut(&mut load).expect("it is ours");
        load_mut.window.timeout = Duration::from_secs(10);
    }
    let clients = clients(&load).await.expect("the workload is good");
    start(&load, clients).expect("it can be run").join_all().await;
    let load = Arc::into_inner(load).expect("every client has ended");
    let last_called_node = *load.caller.3.lock().expect("the lock is not poisoned");
    (load.records.close(), last_called_node)
}

#[tokio::test(start_paused = true)]
async fn every_operation_is_recorded_and_in_the_history() {
    let (records, _) = run_load(vec![Behaviour::Respond], None).await;
    let measurements = records.recorder().measured();
    assert!(measurements.counts.done > 0);
    assert_eq!(measurements.lost, 0);
    let history = records.history().expect("it was asked for");
    assert_eq!(history.len() as u64, measurements.counts.issued);
    assert!(history.iter().all(|entry| entry.outcome.is_some()));
}

#[tokio::test(start_paused = true)]
async fn malformed_responses_fail_the_check() {
    let (records, _) = run_load(vec![Behaviour::Respond], None).await;
    assert_eq!(records.unreadable(), None);
    let (records, _) = run_load(vec![Behaviour::Malformed], None).await;
    let check = verify::check_linearizable(&records, None).expect("it was asked for");
    assert!(check.is_broken(), "{check:?}");
    assert!(check.detail.contains("are not results"), "{check:?}");
}

/// The clients only write, so the loss shows only in the reads after the load.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_that_are_lost_do_not_pass_the_check() {
    for (behaviour, is_safe) in [(Behaviour::Store, true), (Behaviour::DropWrites, false)] {
        let load = new_load(Contract::Register, vec![behaviour], None);
        let clients = clients(&load).await.expect("the workload is good");
        let client_tasks = start(&load, clients).expect("it can be run");
        client_tasks.join_all().await;
        let written_key_count = load.records.written().len();
        let unread_keys = read_written(&load, Duration::from_secs(60), |_, _| {}).await;
        assert_eq!(unread_keys.expect("the workload is good"), None);
        let load = Arc::into_inner(load).expect("every client has ended");
        let records = load.records.close();
        let entries = records.history().expect("it was asked for").iter();
        let reads = entries.filter(|entry| matches!(entry.operation, kv::Operation::Get { .. }));
        assert_eq!(reads.count(), written_key_count);
        let check = verify::check_linearizable(&records, None).expect("it was asked for");
        assert_eq!((check.ok, check.is_broken()), (is_safe, !is_safe), "{check:?}");
    }
}

#[tokio::test]
async fn keys_that_cannot_be_read_after_the_load_are_counted() {
    let load = new_load(Contract::Register, vec![Behaviour::Reject(Refusal::Busy)], None);
    let read_back = async || {
        let unread_keys = read_written(&load, Duration::ZERO, |_, _| {}).await;
        unread_keys.expect("the workload is good")
    };
    assert_eq!(read_back().await, None, "nothing was written");
    let mut client = load.client(1).expect("the workload is good");
    for key in [7, 7, 8] {
        let write = client.write_to(key).operation;
        let operation_times = (Duration::ZERO, Duration::ZERO);
        load.records.remember(1, write, operation_times, Outcome::Timeout, None);
    }
    assert_eq!(read_back().await.as_deref(), Some("2 of 2 keys"));
    let load = Arc::into_inner(load).expect("every client has ended");
    let reason = "unchecked: 2 of 2 keys could not be read".to_owned();
    let check =
        verify::check_linearizable(&load.records.close(), Some(reason)).expect("it was asked for");
    assert!(!check.ok && !check.is_broken(), "{check:?}");
}

/// Regression test: with all reads in flight, large values timed out; with few, many keys took
/// minutes on long links.
#[tokio::test(start_paused = true)]
async fn readback_concurrency_follows_client_count_unless_values_are_large() {
    let second = Duration::from_secs(1);
    for (payload, client_count, timeout, max_in_flight, attempt_timeout) in [
        (1_000_000, 4, second, 1, 2 * second),
        (16, 4, second, 128, 2 * second),
        (16, 300, 20 * second, 300, 5 * second),
    ] {
        let mut load = new_load(Contract::ReplicatedLog, vec![Behaviour::Store], None);
        let load_mut = Arc::get_mut(&mut load).expect("it is ours");
        (load_mut.workload.payload, load_mut.clients) = (payload, client_count);
        load_mut.window.timeout = timeout;
        let mut client = load.client(1).expect("the workload is good");
        for key in 0..if max_in_flight == 1 { 4 } else { 400 } {
            let write = client.write_to(key).operation;
            let operation_times = (Duration::ZERO, Duration::ZERO);
            load.records.remember(1, write, operation_times, Outcome::Timeout, None);
        }
        let unread_keys = read_written(&load, Duration::from_secs(60), |_, _| {}).await;
        assert_eq!(unread_keys.expect("the workload is good"), None);
        let stats = load.caller.2.lock().expect("the lock is not poisoned");
        assert_eq!(stats.in_flight_max, max_in_flight, "{payload} bytes, {client_count} clients");
        assert!(stats.shortest_timeout >= Some(attempt_timeout), "{:?}", stats.shortest_timeout);
    }
}

/// Regression test: the failure was certain after seconds, but took three minutes per algorithm.
#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn fill_fails_early_if_keys_cannot_be_written_in_time() {
    for (key_count, fits_in_time) in [(40_000, true), (100_000_000, false)] {
        let mut load = new_load(Contract::Register, vec![Behaviour::VerySlow], None);
        let load_mut = Arc::get_mut(&mut load).expect("it is ours");
        load_mut.workload.keys = key_count;
        let started_at = Instant::now();
        let fill_result = fill(&load, |_| {}).await;
        // This is virtual time.
        let is_early = started_at.elapsed() < Duration::from_secs(30);
        assert_eq!((fill_result.is_ok(), is_early), (fits_in_time, !fits_in_time));
        if let Err(error) = fill_result {
            assert!(error.to_string().contains("fewer --keys"), "{error}");
        }
    }
}

/// The reads after the load show the order of the changes, but not when each took effect.
#[tokio::test]
async fn transactions_without_concurrent_reads_are_unchecked() {
    let mut load = new_load(Contract::AtomicCommit, vec![Behaviour::Accounts], None);
    Arc::get_mut(&mut load).expect("it is ours").groups = Groups::of_shards(2, 1);
    assert_eq!(unobserved(&load), None, "nothing was changed");
    let change = load.client(1).expect("the workload is good").write_to(7);
    let operation_times = (Duration::ZERO, Duration::ZERO);
    load.records.transacted(1, &change, operation_times, Outcome::Done, None);
    let reason = unobserved(&load).expect("there were no reads");
    assert!(reason.starts_with("unchecked: no read completed"), "{reason}");
    let unread_accounts = read_all(&load, Duration::ZERO, |_, _| {}).await;
    assert_eq!(unread_accounts.expect("the workload is good"), None);
    assert_eq!(unobserved(&load), None, "now there are");
}

#[tokio::test(start_paused = true)]
async fn overloaded_shards_are_observed() {
    let mut load = new_load(Contract::AtomicCommit, vec![Behaviour::Overloaded], None);
    let load_mut = Arc::get_mut(&mut load).expect("it is ours");
    (load_mut.groups, load_mut.window.measured) = (Groups::of_shards(2, 1), Duration::from_secs(2));
    observe(Arc::clone(&load), load.observer().expect("the workload is good")).await;
    assert!(load.records.have_reads());
}

/// Regression test: with a dead majority, the check waited for each of thousands of accounts.
#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn check_does_not_wait_for_every_account_of_unresponsive_shards() {
    let timeout = Duration::from_secs(10);
    for (behaviour, unread_accounts) in [
        (Behaviour::Silent, Some("400 of 400 account numbers")),
        (Behaviour::Unreachable, Some("400 of 400 account numbers")),
        (Behaviour::Locked(7), Some("1 of 400 account numbers")),
        (Behaviour::Accounts, None),
    ] {
        let mut load = new_load(Contract::AtomicCommit, vec![behaviour; 3], None);
        Arc::get_mut(&mut load).expect("it is ours").groups = Groups::of_shards(4, 3);
        let mut client = load.client(1).expect("the workload is good");
        for account_number in 0..400 {
            let change = client.write_to(account_number);
            let operation_times = (Duration::ZERO, Duration::ZERO);
            load.records.transacted(1, &change, operation_times, Outcome::Done, None);
        }
        let started_at = Instant::now();
        let result = read_all(&load, timeout, |_, _| {}).await;
        assert_eq!(result.expect("the workload is good").as_deref(), unread_accounts);
        // This is virtual time.
        assert!(started_at.elapsed() < 2 * timeout, "{:?}", started_at.elapsed());
    }
}

/// A coordinator gives up a transfer before its client does, when the client has a long timeout.
#[tokio::test(start_paused = true)]
async fn transfers_that_are_aborted_because_a_node_is_silent_do_not_end_an_outage() {
    for (reason, ends_outage) in [("timeout: node 2 has not voted", false), ("locked", true)] {
        let mut load = new_load(Contract::AtomicCommit, vec![Behaviour::Abort(reason)], None);
        let outages = Outages::new(1, 1);
        outages.begins(0, Duration::from_millis(10));
        outages.done(0, Duration::from_millis(11), Duration::from_millis(12));
        outages.struck(0, Duration::from_millis(20));
        Arc::get_mut(&mut load).expect("it is ours").outages = Arc::new(outages);
        let clients = clients(&load).await.expect("the workload is good");
        let client_tasks = start(&load, clients).expect("it can be run");
        client_tasks.join_all().await;
        assert_eq!(load.outages.away(0).is_some(), ends_outage, "{reason}");
        let records = Arc::into_inner(load).expect("every client has ended").records.close();
        assert_eq!(records.interrupted(), records.recorder().measured().counts.aborted);
        assert_eq!(records.interrupted() == 0, ends_outage, "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_of_unknown_outcome_are_counted_for_their_accounts() {
    let load = new_load(Contract::AtomicCommit, vec![Behaviour::Silent], None);
    let clients = clients(&load).await.expect("the workload is good");
    let client_tasks = start(&load, clients).expect("it can be run");
    client_tasks.join_all().await;
    let load = Arc::into_inner(load).expect("every client has ended");
    let records = load.records.close();
    let transfers = records.transfers();
    let unknown_counts = transfers.accounts.values().map(|(_, unknown_count)| unknown_count);
    assert!(transfers.open > 0);
    assert_eq!((transfers.done, unknown_counts.sum()), (0, transfers.open));
}

#[tokio::test(start_paused = true)]
async fn clients_follow_the_hint_of_a_node_that_does_not_lead() {
    let not_leader = Behaviour::Reject(Refusal::NotLeader(Some(NodeId(3))));
    let (records, last_called_node) =
        run_load(vec![not_leader, Behaviour::Unreachable, Behaviour::Respond], None).await;
    let measurements = records.recorder().measured();
    assert_eq!(last_called_node, Some(NodeId(3)));
    assert_eq!((measurements.counts.failed, measurements.counts.timeouts), (0, 0));
    assert!(measurements.counts.done > 0);
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_costs_each_client_one_unknown_operation() {
    let (records, last_called_node) =
        run_load(vec![Behaviour::Silent, Behaviour::Respond], None).await;
    let history = records.history().expect("it was asked for");
    let unknown_count = history.iter().filter(|entry| entry.returned.is_none()).count();
    assert_eq!(unknown_count, 4);
    assert_eq!(last_called_node, Some(NodeId(2)));
    assert_eq!(records.recorder().measured().lost, 0);
}

#[tokio::test(start_paused = true)]
async fn operation_that_is_always_rejected_fails_and_is_not_in_the_history() {
    let (records, _) = run_load(vec![Behaviour::Reject(Refusal::Busy)], None).await;
    let measurements = records.recorder().measured();
    assert!(measurements.counts.failed > 0);
    assert_eq!((measurements.counts.done, measurements.counts.timeouts), (0, 0));
    assert_eq!(records.history().map(<[_]>::len), Some(0));
}

#[tokio::test]
async fn an_open_loop_drains_and_loses_nothing() {
    let (records, _) = run_load(vec![Behaviour::Respond], Some(500.0)).await;
    let measurements = records.recorder().measured();
    assert_eq!(measurements.lost, 0);
    // 100 are expected in the window; six standard deviations of a Poisson count are 60.
    assert!((40..160).contains(&measurements.counts.done), "{measurements:?}");
}

#[tokio::test]
async fn an_open_loop_counts_the_wait_for_a_free_client() {
    // Four clients that need 20 ms each can serve 200 operations per second, but 300 are requested.
    let (records, _) = run_load(vec![Behaviour::Slow], Some(300.0)).await;
    let measurements = records.recorder().measured();
    assert_eq!(measurements.lost, 0);
    assert!(measurements.latency.mean > 1.2 * measurements.service.mean, "{measurements:?}");
}

/// Regression test: operations that waited for an idle client used to exhaust memory.
#[tokio::test]
async fn an_open_loop_that_is_far_too_fast_for_its_clients_ends() {
    for (rate, keeps_up) in [(300.0, true), (1e9, false)] {
        let mut load = new_load(Contract::Register, vec![Behaviour::Slow], Some(rate));
        Arc::get_mut(&mut load).expect("it is ours").backlog = Backlog::of(1_000);
        let clients = clients(&load).await.expect("the workload is good");
        let client_tasks = start(&load, clients).expect("it can be run");
        client_tasks.join_all().await;
        let backlog_result = load.backlog.check();
        assert_eq!(backlog_result.is_ok(), keeps_up, "{backlog_result:?}");
        if let Err(error) = backlog_result {
            assert!(error.to_string().contains("a lower --rate"), "{error}");
        }
    }
}

/// Transfers write regardless of the read ratio, so each one carries the payload.
#[test]
fn transfers_carry_the_payload_in_a_run_of_reads() {
    let workload = Workload { read_ratio: 1.0, payload: 4096, ..Workload::default() };
    let client = LoadClient::new(0, Contract::AtomicCommit, 3, None, &workload);
    let request = client.expect("the workload is good").question();
    assert!(request.body.len() > 4096, "{} bytes", request.body.len());
}
