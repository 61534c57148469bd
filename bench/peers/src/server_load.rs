//! Puts to a running server, by clients that share connections. Their operations, the moments at which these are due, and
//! the record of the results are those of the clients of our own nodes.

use crate::{connection::Connection, nagle};
use bench::{
    load::{Begun, RecordShards},
    recorder::{Kind, Measured, Outcome, Window},
    report::{environment::cores, model},
    verdict::{RunEvidence, missed_rate, nothing_done},
    workload::{Arrivals, Operations, Schedule, Workload},
};
use bytes::Bytes;
use consensus_core::kv::Operation;
use std::{fs, sync::Arc, thread, time::Duration};
use tokio::{runtime::Handle, sync::Semaphore, task::JoinSet, time::Instant};

/// Time before measuring.
const WARM_UP: Duration = Duration::from_millis(700);
/// The timeout of our clients. These clients wait indefinitely for a response, and the whole
/// wait counts.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Clients on one connection, as in etcd's own published benchmarks.
const CLIENTS_PER_CONNECTION: u32 = 10;
/// Seed of the operations, and of the moments at which they are due.
const SEED: u64 = 7;

/// The load, as given on the command line.
pub(crate) struct Load {
    pub(crate) system: String,
    pub(crate) endpoint: String,
    pub(crate) seconds: f64,
    pub(crate) payload_bytes: usize,
    pub(crate) client_count: u32,
    /// Puts per second of all clients together; zero for a closed loop.
    pub(crate) rate: f64,
    /// The members' processes, whose CPU time and memory are counted.
    pub(crate) member_pids: Vec<u32>,
}

/// Measures, and prints the run as one line of JSON.
pub(crate) fn show(load: &Load) {
    let workload = Workload { payload: load.payload_bytes, seed: SEED, ..Workload::default() };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let (measured, cpu_used) = runtime.expect("threads").block_on(measure(load, &workload));
    let run = report_run(load, &workload, measured, cpu_used);
    println!("{}", serde_json::to_string(&run).expect("names are strings"));
}

/// The run as a report has it.
fn report_run(
    load: &Load,
    workload: &Workload,
    measured: Measured,
    cpu_used: Duration,
) -> model::Run {
    let rate = (load.rate > 0.0).then_some(load.rate);
    let node_count = load.member_pids.len() as u32;
    // As for our nodes, count the operations that ended while CPU time was measured.
    let completed_count = measured.throughput_ops * load.seconds;
    let mut evidence = RunEvidence::of(&measured, load.client_count, rate);
    evidence.rate = rate.and_then(|_| missed_rate(&measured, load.seconds));
    evidence.processes_and_cores = Some((node_count + 1, cores()));
    let mut run = model::Run::default();
    run.judge(&evidence);
    if let Some(reason) = nothing_done(&measured.counts) {
        run.invalidate(model::DefectKind::NoProgress, reason);
    }
    run.algorithm.clone_from(&load.system);
    run.nodes = node_count;
    run.clients = load.client_count;
    run.mode = rate.map_or(model::Loop::Closed, |_| model::Loop::Open);
    run.rate = rate;
    run.payload = workload.payload as u32;
    run.durability = model::Durability::Fsync;
    run.seed = workload.seed;
    run.repetition = 0;
    run.keys = workload.keys;
    run.zipf = workload.zipf;
    run.read_ratio = workload.read_ratio;
    run.warmup_s = WARM_UP.as_secs_f64();
    run.placement = "same host".to_owned();
    run.seconds = load.seconds;
    run.set_figures(measured);
    // Members report none of the other costs.
    run.per_operation = model::PerOperation::UNKNOWN;
    // Zero means that no member was named, or that the kernel does not report it.
    if !cpu_used.is_zero() {
        run.per_operation.cpu_us = cpu_used.as_secs_f64() * 1e6 / completed_count;
    }
    run.rss_bytes_max = resident_bytes_max(&load.member_pids).unwrap_or(0);
    run
}

/// The members' CPU time so far, in user and system mode. Zero, which the report shows as unknown,
/// on a system without `/proc`.
fn cpu_time(member_pids: &[u32]) -> Duration {
    if !cfg!(target_os = "linux") {
        return Duration::ZERO;
    }
    let process_ticks = |pid: &u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a member runs");
        // The second field is the program's name in brackets, which may hold anything.
        let (_, fields) = stat.rsplit_once(')').expect("a process has a name");
        let cpu_time_fields = fields.split_whitespace().skip(11).take(2);
        cpu_time_fields.map(|ticks| ticks.parse::<u64>().expect("clock ticks")).sum::<u64>()
    };
    let ticks: u64 = member_pids.iter().map(process_ticks).sum();
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The peak resident memory of the member that took most, as of our nodes. It includes the pages of its database, which etcd maps.
fn resident_bytes_max(member_pids: &[u32]) -> Option<u64> {
    member_pids.iter().try_fold(0, |max_bytes: u64, pid| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let peak_text = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        let kib: u64 = peak_text.split_whitespace().next()?.parse().ok()?;
        Some(max_bytes.max(kib << 10))
    })
}

/// State shared by all clients.
struct Shared {
    window: Window,
    records: RecordShards,
    /// When the run began, warm-up included.
    started_at: Instant,
}

impl Shared {
    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Does one operation, and records it.
    async fn put(
        &self,
        connection: &mut Connection,
        client: u32,
        (key, value): (Bytes, Bytes),
        intended_start: Duration,
    ) {
        let started_at = self.now();
        connection.put(key, value).await;
        let pending = Begun {
            client,
            intended: intended_start,
            started: started_at,
            kind: Kind::Write,
            operation: None,
        };
        self.records.end(pending, self.now(), Outcome::Done, None);
    }
}

/// Key and value of the next operation.
fn next_put(operations: &mut Operations) -> (Bytes, Bytes) {
    match operations.next() {
        Some((_, Operation::Put { key, value })) => (key, value),
        _ => unreachable!("the workload only writes, and has no end"),
    }
}

/// Opens the connections that the clients share.
async fn connect(load: &Load) -> Vec<Connection> {
    let mut connections = Vec::new();
    for _ in 0..load.client_count.div_ceil(CLIENTS_PER_CONNECTION) {
        connections.push(Connection::open(&load.system, &load.endpoint).await);
    }
    if load.system == "zookeeper" {
        let changed_count =
            load.endpoint.parse().ok().and_then(|server| nagle::disable(server).ok());
        if changed_count != Some(connections.len()) {
            // Nagle's algorithm does not delay a request that is alone on its connection.
            eprintln!("warning: cannot set TCP_NODELAY, so each client gets its own connection");
            while connections.len() < load.client_count as usize {
                connections.push(Connection::open(&load.system, &load.endpoint).await);
            }
        }
    }
    connections
}

/// Figures of the puts, and the members' CPU time meanwhile.
async fn measure(load: &Load, workload: &Workload) -> (Measured, Duration) {
    let connections = connect(load).await;
    connections[0].create_keys(workload.keys).await;
    let window = Window {
        warmup: WARM_UP,
        measured: Duration::from_secs_f64(load.seconds),
        timeout: TIMEOUT,
    };
    let shared = Arc::new(Shared {
        window,
        records: RecordShards::new(window, false, cores() as usize),
        started_at: Instant::now(),
    });
    let operations = |client| workload.client(client).expect("a workload for clients");
    let mut tasks = JoinSet::new();
    if load.rate > 0.0 {
        let schedule = Schedule::new(load.rate, Arrivals::Poisson, 0, 1, SEED).expect("a rate");
        tasks.spawn(run_open_loop(
            connections,
            load.client_count,
            schedule,
            operations(0),
            Arc::clone(&shared),
        ));
    } else {
        for client_number in 0..load.client_count {
            let connection = connections[client_number as usize % connections.len()].clone();
            tasks.spawn(run_closed_loop_client(
                connection,
                client_number,
                operations(client_number),
                Arc::clone(&shared),
            ));
        }
    }
    tokio::time::sleep_until(shared.started_at + WARM_UP).await;
    let cpu_before = cpu_time(&load.member_pids);
    tokio::time::sleep_until(shared.started_at + window.end()).await;
    let cpu_used = cpu_time(&load.member_pids) - cpu_before;
    tasks.join_all().await;
    let shared = Arc::into_inner(shared).expect("every client has ended");
    (shared.records.close().recorder().measured(), cpu_used)
}

/// Puts at given moments, as our nodes get them: each by the first free client, and timed from the moment at which it
/// was due.
async fn run_open_loop(
    connections: Vec<Connection>,
    client_count: u32,
    schedule: Schedule,
    mut operations: Operations,
    shared: Arc<Shared>,
) {
    let (runtime, free_clients) =
        (Handle::current(), Arc::new(Semaphore::new(client_count as usize)));
    // On a thread of its own: the runtime's timers have a resolution of a millisecond, which would be most of the
    // latency.
    let pacer = tokio::task::spawn_blocking(move || {
        let mut puts = JoinSet::new();
        let end = shared.window.end();
        for (operation_index, intended_start) in schedule.take_while(|time| *time < end).enumerate()
        {
            thread::sleep(intended_start.saturating_sub(shared.now()));
            let client = operation_index as u32 % client_count;
            shared.records.issue(client, intended_start);
            let (mut connection, free_clients) = (
                connections[operation_index % connections.len()].clone(),
                Arc::clone(&free_clients),
            );
            let (key_value, shared) = (next_put(&mut operations), Arc::clone(&shared));
            let put = async move {
                let _client = match free_clients.try_acquire() {
                    Ok(permit) => {
                        let lateness = shared.now().saturating_sub(intended_start);
                        shared.records.late(client, intended_start, lateness);
                        permit
                    }
                    // All are busy, which is not the clients' fault.
                    Err(_) => free_clients.acquire().await.expect("it is never closed"),
                };
                shared.put(&mut connection, client, key_value, intended_start).await;
            };
            puts.spawn_on(put, &runtime);
        }
        puts
    });
    let puts = pacer.await.expect("it does not panic");
    puts.join_all().await;
}

/// Sends the next put after each response.
async fn run_closed_loop_client(
    mut connection: Connection,
    client_number: u32,
    mut operations: Operations,
    shared: Arc<Shared>,
) {
    loop {
        let intended_start = shared.now();
        if intended_start >= shared.window.end() {
            break;
        }
        shared.records.issue(client_number, intended_start);
        let key_value = next_put(&mut operations);
        shared.put(&mut connection, client_number, key_value, intended_start).await;
    }
}
