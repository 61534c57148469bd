//! The clients of a run: real sessions whose calls and results are recorded for the checker.

use super::{
    LIVENESS_TIMEOUT,
    cluster::{Cluster, setup_failed},
    violation,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, Contract, GroupId, NodeId, Sequence, Time, Violation, kv,
    service::{Answer, Refusal},
    sim::{Chance, KeyValue, ListAppend, Transfers, Workload},
};
use futures_util::future::{join_all, try_join};
use net_quic::{Client, HostAddress, Role, Session, SessionError, SessionOptions};
use std::{
    cell::{Cell, RefCell, RefMut},
    rc::Rc,
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Clients with a mean pause of at most this many milliseconds are never idle.
const BUSY_THINK_TIME_MS: u64 = 10;

/// The checker's ID for the client that reads the final state or a restored one.
const AUDITOR_CLIENT_ID: u32 = 1000;

/// The workload of each group, which generates operations and judges their results.
pub(super) struct History {
    workloads: Vec<RefCell<Box<dyn Workload>>>,
    /// Virtual time has milliseconds. Counting events keeps those of one millisecond in order.
    event_count: Cell<u64>,
}

impl History {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let mut rng = Chance::new(cluster.random(0..=u64::MAX), 0);
        let mut draw_workload = |_| -> Box<dyn Workload> {
            match cluster.launcher.contract() {
                _ if cluster.shards.is_some() => Box::new(ListAppend::default()),
                Contract::AtomicCommit => Box::new(Transfers::draw(&cluster.members(), &mut rng)),
                Contract::Register | Contract::ReplicatedLog => Box::new(KeyValue::draw(&mut rng)),
            }
        };
        Self {
            workloads: cluster
                .groups()
                .into_iter()
                .map(|group| RefCell::new(draw_workload(group)))
                .collect(),
            event_count: Cell::new(0),
        }
    }

    pub(super) fn now(&self, cluster: &Cluster) -> Time {
        self.event_count.set(self.event_count.get() + 1);
        Time::from_nanos(cluster.world.elapsed().as_nanos() as u64 + self.event_count.get())
    }

    pub(super) fn workload(&self, group: GroupId) -> RefMut<'_, Box<dyn Workload>> {
        self.workloads[group.0 as usize].borrow_mut()
    }

    /// Adds a read that took effect between two times.
    pub(super) fn add_read(
        &self,
        group: GroupId,
        interval: (Time, Time),
        read: Bytes,
        result: Bytes,
    ) {
        let mut workload = self.workload(group);
        workload.ask(AUDITOR_CLIENT_ID, interval.0, read);
        workload.answered(AUDITOR_CLIENT_ID, interval.1, &Answer::Done(result));
    }

    /// Checks what the clients of all groups have seen.
    pub(super) fn check(&self, cluster: &Cluster) -> Result<(), Violation> {
        for workload in &self.workloads {
            for (property, check_count) in workload.borrow().judge()? {
                cluster.count_check(property, check_count);
            }
        }
        Ok(())
    }
}

/// Sends about `operation_count` operations in `duration`.
pub(super) async fn run(
    cluster: &Rc<Cluster>,
    history: &Rc<History>,
    operation_count: u64,
    duration: Duration,
) -> Result<(), Violation> {
    let end_time = cluster.world.elapsed() + duration;
    let client_count = cluster.random(2..=6);
    let (shared_client, mut tasks) = (cluster.client()?, Vec::new());
    for id in 0..client_count as u32 {
        let client = if cluster.one_in(2) { shared_client.clone() } else { cluster.client()? };
        if cluster.one_in(3) {
            for (node, address) in cluster.addresses() {
                let host_and_port =
                    format!("node-{}:{}", cluster.config(node).machine, address.port());
                client.set_host(node, host_and_port.parse::<HostAddress>().map_err(setup_failed)?);
            }
        }
        let group = cluster.pick(&cluster.groups());
        let simulated_client = SimulatedClient {
            cluster: Rc::clone(cluster),
            history: Rc::clone(history),
            client: client.group(group),
            group,
            id,
        };
        let think_ms = duration.as_millis() as u64 * client_count / operation_count.max(1);
        tasks.push(spawn_local(simulated_client.run(think_ms, end_time)));
    }
    let join_clients = async {
        // A panic of a task has already ended the run.
        join_all(tasks).await;
        Ok(())
    };
    try_join(join_clients, super::large_values::write(cluster, &shared_client, end_time))
        .await
        .map(drop)
}

struct SimulatedClient {
    cluster: Rc<Cluster>,
    history: Rc<History>,
    client: Client,
    group: GroupId,
    id: u32,
}

impl SimulatedClient {
    /// Sends operations with a mean pause of `think_ms` milliseconds until `end_time`.
    async fn run(self, think_ms: u64, end_time: Duration) {
        let (cluster, history) = (&self.cluster, &self.history);
        let mut rng = Chance::new(cluster.random(0..=u64::MAX), 0);
        let mut options = SessionOptions::new(Duration::from_millis(200 << rng.below(5)));
        options.attempt = rng.pick(&[None, None, Some(Duration::from_millis(50))]).flatten();
        let mut current_session: Option<Session> = None;
        while cluster.world.elapsed() < end_time {
            // Sometimes long enough for an idle group to quiesce.
            let pause_max_ms = if think_ms > BUSY_THINK_TIME_MS && rng.one_in(1, 100) {
                3000
            } else {
                2 * think_ms
            };
            sleep(Duration::from_millis(rng.within(0..=pause_max_ms))).await;
            if rng.one_in(1, 200)
                && let Ok(identity) = cluster.dir.identity(Role::Client)
                && self.client.reload(&identity).is_ok()
            {
                cluster.count_procedure("reload a client");
            }
            let Some(session) = &mut current_session else {
                current_session = self.client.session_with(options).await.ok();
                continue;
            };
            let body = history.workload(self.group).next(self.id, history.now(cluster), &mut rng);
            let started_at = cluster.world.elapsed();
            let result = self.call(session, body, &mut rng).await;
            let elapsed = cluster.world.elapsed() - started_at;
            let mut run_stats = cluster.run_stats.borrow_mut();
            let response = match result {
                Ok(result) => {
                    run_stats.operations += 1;
                    Answer::Done(result)
                }
                Err(error) => {
                    cluster
                        .world
                        .note(format_args!("client {} after {elapsed:?}: {error}", self.id));
                    if matches!(error, SessionError::Refused(Refusal::SessionExpired)) {
                        current_session = None;
                    }
                    run_stats.unknown_operations += u64::from(error.is_unknown());
                    if error.is_unknown() {
                        Answer::Unknown
                    } else {
                        Answer::Refused(Refusal::Busy)
                    }
                }
            };
            history.workload(self.group).answered(self.id, history.now(cluster), &response);
        }
    }

    /// Makes a call in one of the ways that applications do.
    async fn call(
        &self,
        session: &mut Session,
        body: Bytes,
        rng: &mut Chance,
    ) -> Result<Bytes, SessionError> {
        let is_log = self.cluster.launcher.contract() == Contract::ReplicatedLog;
        let is_read = matches!(kv::decode(body.clone()), Ok(kv::Operation::Get { .. }));
        if is_log && is_read && rng.one_in(1, 2) {
            // Any node may be asked. Only one with `reads_anywhere` serves a read as a follower.
            let node = self.cluster.pick(&self.cluster.members());
            if rng.one_in(1, 2)
                && let Ok(Answer::Done(result)) =
                    self.client.read_at(node, body.clone(), RETRY_DELAY).await
            {
                return Ok(result);
            }
            return self.client.read(body, session.patience).await;
        }
        let call = session.call(body.clone());
        let mut result = match rng.below(20) {
            // A `select!` may drop the future of a call at any time, even before its first poll.
            0 => {
                drop(call);
                Err(SessionError::Unknown)
            }
            1 => {
                let time_limit = Duration::from_millis(rng.within(1..=10));
                timeout(time_limit, call).await.unwrap_or(Err(SessionError::Unknown))
            }
            _ => call.await,
        };
        while matches!(result, Err(SessionError::Unknown)) && rng.one_in(2, 3) {
            result = session.repeat(body.clone()).await;
        }
        result
    }
}

/// Reads everything that the workloads have written. This must succeed once the faults have ended.
pub(super) async fn read_final_state(
    cluster: &Cluster,
    history: &History,
) -> Result<(), Violation> {
    let client = cluster.client()?;
    let is_bank = cluster.launcher.contract() == Contract::AtomicCommit && cluster.shards.is_none();
    for group in cluster.groups() {
        let reads = history.workload(group).closing();
        // Each participant of a transfer knows only its own accounts.
        let nodes = match is_bank {
            true => cluster.members().into_iter().map(Some).collect(),
            false => vec![None],
        };
        for read in reads {
            for node in &nodes {
                let started_at = history.now(cluster);
                let is_final = |response: &Answer| history.workload(group).is_done(response);
                let result =
                    read_with_retries(&client.group(group), *node, &read, &is_final).await?;
                history.add_read(group, (started_at, history.now(cluster)), read.clone(), result);
                cluster.count_check("liveness", 1);
            }
        }
    }
    Ok(())
}

/// Repeats `read`, at `node` if one is given, until a result `is_final`.
pub(super) async fn read_with_retries(
    client: &Client,
    node: Option<NodeId>,
    read: &Bytes,
    is_final: &dyn Fn(&Answer) -> bool,
) -> Result<Bytes, Violation> {
    let time_limit = Duration::from_secs(5);
    let mut last_response = "none".to_owned();
    let attempts = async {
        for sequence in (1..).map(Sequence) {
            let response = match node {
                Some(node) => {
                    let call = client.call_at(
                        node,
                        ClientId(AUDITOR_CLIENT_ID.into()),
                        sequence,
                        read.clone(),
                        time_limit,
                    );
                    call.await.map_err(|error| error.to_string())
                }
                None => {
                    let call = async { client.session(time_limit).await?.call(read.clone()).await };
                    call.await.map(Answer::Done).map_err(|error| error.to_string())
                }
            };
            if let Ok(response @ Answer::Done(result)) = &response
                && is_final(response)
            {
                return Some(result.clone());
            }
            last_response = format!("{response:?}");
            sleep(RETRY_DELAY).await;
        }
        None
    };
    let result = timeout(LIVENESS_TIMEOUT, attempts).await.ok().flatten();
    result.ok_or_else(|| {
        let detail =
            format!("no read succeeds in {LIVENESS_TIMEOUT:?}; last response: {last_response}");
        violation("liveness", detail)
    })
}
