//! Open loop: operations are scheduled independently of earlier ones. If every client is busy at
//! the scheduled time, the operation waits for the first free client, and the wait counts as
//! latency.

use super::{Load, attempt::Caller, client::LoadClient};
use crate::workload::{Arrivals, Schedule};
use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, channel},
    },
    time::Duration,
};
use tokio::{runtime::Handle, task::JoinSet};

/// Bounds how many operations wait for a free client: each takes memory.
pub struct Backlog {
    capacity: usize,
    is_exceeded: AtomicBool,
}

impl Default for Backlog {
    /// 16 million operations, or 256 MiB: far more than queue up during an outage at a sustainable
    /// rate.
    fn default() -> Self {
        Self::of(1 << 24)
    }
}

impl Backlog {
    /// A backlog of at most `capacity` operations.
    #[must_use]
    pub const fn of(capacity: usize) -> Self {
        Self { capacity, is_exceeded: AtomicBool::new(false) }
    }

    /// Whether one more operation may wait.
    fn has_room(&self, waiting_operations: usize) -> bool {
        let has_room = waiting_operations < self.capacity;
        if !has_room {
            self.is_exceeded.store(true, Relaxed);
        }
        has_room
    }

    /// Checks that the backlog has not overflowed.
    ///
    /// # Errors
    /// If it has. Nothing more is sent then, and the run is invalid.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.is_exceeded.load(Relaxed),
            "{} operations wait for a free client, and more would fill the memory: use a lower --rate, or let --search \
             find the highest",
            self.capacity
        );
        Ok(())
    }
}

/// The free clients, and the scheduled start times that are waiting for one.
#[derive(Default)]
struct ClientPool {
    idle_clients: Vec<LoadClient>,
    queued_starts: VecDeque<Duration>,
}

type SharedPool = Arc<Mutex<ClientPool>>;

fn lock(pool: &SharedPool) -> MutexGuard<'_, ClientPool> {
    pool.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the pacer, which starts the clients.
pub(super) fn start<C: Caller>(
    load: &Arc<Load<C>>,
    clients: Vec<LoadClient>,
    rate: f64,
) -> anyhow::Result<JoinSet<()>> {
    let schedule = Schedule::new(rate, Arrivals::Poisson, 0, 1, load.workload.seed)?;
    let mut pacer = JoinSet::new();
    let load = Arc::clone(load);
    let runtime = Handle::current();
    pacer.spawn(async move {
        // Operations are assigned to sites round-robin; each site has its own clients and queue.
        let mut pools: Vec<Option<SharedPool>> = vec![None; load.groups.sites().len().max(1)];
        for client in open_sessions(&load, clients).await {
            let site = load.groups.site_of(client.number).unwrap_or_default();
            lock(pools[site].get_or_insert_default()).idle_clients.push(client);
        }
        // The pacer needs its own thread: the runtime's timers have a resolution of a millisecond,
        // which would dominate the measured latency. Nothing is sent on the channel. It closes when
        // this task is dropped because the run was interrupted or aborted, and so stops the thread.
        let (_stop_tx, stop_rx) = channel();
        let pacer_thread = tokio::task::spawn_blocking(move || {
            run_schedule(&load, &pools, schedule, &stop_rx, &runtime)
        });
        if let Ok(client_tasks) = pacer_thread.await {
            client_tasks.join_all().await;
        }
    });
    Ok(pacer)
}

/// Opens the sessions of all clients concurrently.
pub(super) async fn open_sessions<C: Caller>(
    load: &Arc<Load<C>>,
    clients: Vec<LoadClient>,
) -> Vec<LoadClient> {
    let mut open_tasks = JoinSet::new();
    for mut client in clients {
        let load = Arc::clone(load);
        open_tasks.spawn(async move {
            load.open(&mut client).await;
            client
        });
    }
    open_tasks.join_all().await
}

/// Starts a client at every scheduled moment within the window, until `stop_rx` is closed or too many operations wait.
fn run_schedule<C: Caller>(
    load: &Arc<Load<C>>,
    pools: &[Option<SharedPool>],
    schedule: Schedule,
    stop_rx: &Receiver<()>,
    runtime: &Handle,
) -> JoinSet<()> {
    let mut client_tasks = JoinSet::new();
    // Generators that share a load take turns in the same schedule.
    let (index, count) = load.caller.options().generator.unwrap_or((0, 1));
    let start_times = schedule.skip(index as usize).step_by(count as usize);
    let start_times = start_times.take_while(|time| *time < load.window.end());
    for (intended_start, pool) in start_times.zip(pools.iter().cycle()) {
        // A generator on another machine runs the clients of that site, from the same schedule.
        let Some(pool) = pool else { continue };
        let time_until_start = intended_start.saturating_sub(load.now());
        if stop_rx.recv_timeout(time_until_start) != Err(RecvTimeoutError::Timeout) {
            break;
        }
        load.records.issue(0, intended_start);
        let idle_client = {
            let mut pool = lock(pool);
            let idle_client = pool.idle_clients.pop();
            if idle_client.is_none() {
                if !load.backlog.has_room(pool.queued_starts.len() * pools.len()) {
                    // Drop the backlog, or the clients would work on it for minutes.
                    pool.queued_starts = VecDeque::new();
                    break;
                }
                pool.queued_starts.push_back(intended_start);
            }
            idle_client
        };
        if let Some(client) = idle_client {
            let client_future =
                run_client_until_idle(Arc::clone(load), Arc::clone(pool), client, intended_start);
            client_tasks.spawn_on(client_future, runtime);
        }
        // Finished tasks are collected regularly, or they would accumulate.
        while client_tasks.try_join_next().is_some() {}
    }
    client_tasks
}

/// Performs one scheduled operation, then any that are queued.
async fn run_client_until_idle<C: Caller>(
    load: Arc<Load<C>>,
    pool: SharedPool,
    mut client: LoadClient,
    mut intended_start: Duration,
) {
    let lateness = load.now().saturating_sub(intended_start);
    load.records.late(client.number, intended_start, lateness);
    loop {
        load.perform(&mut client, intended_start).await;
        let mut pool = lock(&pool);
        match pool.queued_starts.pop_front() {
            Some(next_start) => intended_start = next_start,
            None => {
                pool.idle_clients.push(client);
                return;
            }
        }
    }
}
