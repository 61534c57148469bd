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
    /// A backlog of at most `max_clients` operations.
    #[must_use]
    pub const fn of(max_clients: usize) -> Self {
        Self {
            capacity: max_clients,
            is_exceeded: AtomicBool::new(false),
        }
    }

    /// Whether one more operation may wait.
    fn has_room(&self, waiting: usize) -> bool {
        let has_room = waiting < self.capacity;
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
    free: Vec<LoadClient>,
    waiting: VecDeque<Duration>,
}

type Shared = Arc<Mutex<ClientPool>>;

fn lock(pool: &Shared) -> MutexGuard<'_, ClientPool> {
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
        let mut pools: Vec<Option<Shared>> = vec![None; load.groups.sites().len().max(1)];
        for client in open_all(&load, clients).await {
            let site = load.groups.site_of(client.number).unwrap_or_default();
            lock(pools[site].get_or_insert_default()).free.push(client);
        }
        // The pacer needs its own thread: the runtime's timers have a resolution of a millisecond,
        // which would dominate the measured latency. Nothing is sent on the channel. It closes when
        // this task is dropped because the run was interrupted or aborted, and so stops the thread.
        let (_running, stopped) = channel();
        let paced = tokio::task::spawn_blocking(move || {
            keep_pace(&load, &pools, schedule, &stopped, &runtime)
        });
        if let Ok(clients) = paced.await {
            clients.join_all().await;
        }
    });
    Ok(pacer)
}

/// Opens the sessions of all clients concurrently.
pub(super) async fn open_all<C: Caller>(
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

/// Starts a client at every scheduled moment within the window, until `stopped` is closed or too many operations wait.
fn keep_pace<C: Caller>(
    load: &Arc<Load<C>>,
    pools: &[Option<Shared>],
    schedule: Schedule,
    stopped: &Receiver<()>,
    runtime: &Handle,
) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let start_times = schedule.take_while(|time| *time < load.window.end());
    for (intended, pool) in start_times.zip(pools.iter().cycle()) {
        // A generator on another machine runs the clients of that site, from the same schedule.
        let Some(pool) = pool else { continue };
        let wait = intended.saturating_sub(load.now());
        if stopped.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
            break;
        }
        load.records.issue(0, intended);
        let free = {
            let mut pool = lock(pool);
            let free = pool.free.pop();
            if free.is_none() {
                if !load.backlog.has_room(pool.waiting.len() * pools.len()) {
                    // Drop the backlog, or the clients would work on it for minutes.
                    pool.waiting = VecDeque::new();
                    break;
                }
                pool.waiting.push_back(intended);
            }
            free
        };
        if let Some(client) = free {
            let work = serve(Arc::clone(load), Arc::clone(pool), client, intended);
            clients.spawn_on(work, runtime);
        }
        // Finished tasks are collected regularly, or they would accumulate.
        while clients.try_join_next().is_some() {}
    }
    clients
}

/// Performs one scheduled operation, then any that are queued.
async fn serve<C: Caller>(
    load: Arc<Load<C>>,
    pool: Shared,
    mut client: LoadClient,
    mut intended: Duration,
) {
    let lateness = load.now().saturating_sub(intended);
    load.records.late(client.number, intended, lateness);
    loop {
        load.perform(&mut client, intended).await;
        let mut pool = lock(&pool);
        match pool.waiting.pop_front() {
            Some(next) => intended = next,
            None => {
                pool.free.push(client);
                return;
            }
        }
    }
}
