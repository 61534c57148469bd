//! Reads for the serializability checker, across all shards that a transaction has changed. They
//! are not measured.

use super::{
    Load,
    attempt::Caller,
    client::{LoadClient, Question},
    reread::{PAUSE, sum},
};
use crate::recorder::Outcome;
use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

/// A client number that neither the load nor the preload uses, which keeps the observer's
/// transactions unique.
const OBSERVER: u32 = u32::MAX - 10_000;
const READERS: u32 = 32;
/// Pause between reads during the run: short enough to observe transactions at every stage, long
/// enough to add little load.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// New leaders finish interrupted transactions well within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the accounts that the clients are changing, until the window ends.
pub async fn observe<C: Caller>(load: Arc<Load<C>>, mut client: LoadClient) {
    load.open(&mut client).await;
    while load.now() < load.window.end() {
        // The same distribution as that of the load.
        let number = client.next_number();
        let question = client.read(number);
        load.read(&mut client, &question).await;
        sleep(READ_INTERVAL).await;
    }
}

/// State shared by all readers.
struct Reading {
    changed: Vec<u64>,
    next: AtomicUsize,
    shards: Vec<Shard>,
    /// Timeout for a shard, which may have to elect a leader first.
    timeout: Duration,
}

#[derive(Default)]
struct Shard {
    /// When it last served a read, in microseconds since the start of the run.
    last_response: AtomicU64,
    /// Whether it timed out. Its remaining accounts are then skipped.
    silent: AtomicBool,
}

impl Shard {
    fn has_responded_since(&self, started_at: Duration) -> bool {
        Duration::from_micros(self.last_response.load(Relaxed)) > started_at
    }
}

/// Reports that no read succeeded during the load. The history then cannot be checked, even if all
/// accounts are read afterwards.
pub fn unobserved<C>(load: &Load<C>) -> Option<String> {
    let is_observed = load.records.have_reads() || load.records.changed().is_empty();
    (!is_observed).then(|| {
        "unchecked: no read completed during the load; with more --keys, fewer transactions \
         conflict with reads"
            .to_owned()
    })
}

/// Reads all changed accounts, and periodically calls `on_progress` with the number begun and the total.
/// Describes those that could not be read, because they stay locked or their shard is unavailable:
/// `the accounts of 7 of 40 numbers`.
///
/// # Errors
/// When the workload is invalid.
pub async fn read_all<C: Caller>(
    load: &Arc<Load<C>>,
    timeout: Duration,
    mut on_progress: impl FnMut(usize, usize),
) -> anyhow::Result<Option<String>> {
    let changed: Vec<_> = load.records.changed().into_iter().collect();
    let count = changed.len();
    let reading = Arc::new(Reading {
        changed,
        next: AtomicUsize::new(0),
        shards: (0..load.groups.parts()).map(|_| Shard::default()).collect(),
        timeout,
    });
    let mut readers = JoinSet::new();
    for reader in 1..=READERS {
        let mut client = load.client(OBSERVER - reader)?;
        client.timeout = Some(READ_TIMEOUT + load.slack);
        let (load, reading) = (Arc::clone(load), Arc::clone(&reading));
        readers.spawn(async move {
            let mut unread = 0;
            while let Some(number) = reading.changed.get(reading.next.fetch_add(1, Relaxed)) {
                unread += usize::from(!load.read_changed(&mut client, *number, &reading).await);
            }
            unread
        });
    }
    let unread = sum(readers, || {
        on_progress(reading.next.load(Relaxed).min(count), count)
    })
    .await?;
    Ok((unread > 0).then(|| format!("the accounts of {unread} of {count} numbers")))
}

impl<C: Caller> Load<C> {
    /// The client that [`observe`]s.
    ///
    /// # Errors
    /// When the workload is invalid.
    pub fn observer(&self) -> anyhow::Result<LoadClient> {
        Ok(self.client(OBSERVER)?)
    }

    /// Reads the accounts with this number after the load. Returns whether that succeeded.
    async fn read_changed(&self, client: &mut LoadClient, number: u64, reading: &Reading) -> bool {
        let started_at = self.now();
        let mut failed = false;
        loop {
            let attempted_at = self.now();
            let question = client.read(number);
            let affected_shards = self.groups.proven(0, &question);
            let mut shards: Vec<_> = affected_shards
                .iter()
                .map(|index| &reading.shards[*index])
                .collect();
            if shards.iter().any(|shard| shard.silent.load(Relaxed)) {
                return false;
            }
            let outcome = self.read(client, &question).await;
            let now = self.now();
            match outcome {
                Outcome::Done => {
                    let now = now.as_micros() as u64;
                    for shard in shards {
                        shard.last_response.fetch_max(now, Relaxed);
                    }
                    return true;
                }
                // It would always be rejected, for example because the accounts are too large for
                // one response.
                Outcome::Aborted => return false,
                Outcome::Failed | Outcome::Timeout | Outcome::Unknown => {}
            }
            // A shard may have recovered during this attempt. Only if all shards served other reads
            // during two consecutive attempts are these accounts locked permanently.
            let serve = shards
                .iter()
                .all(|shard| shard.has_responded_since(attempted_at));
            let is_locked = mem::replace(&mut failed, serve) && serve;
            shards.retain(|shard| !shard.has_responded_since(started_at));
            if is_locked || now >= started_at + reading.timeout {
                for shard in shards {
                    shard.silent.store(true, Relaxed);
                }
                return false;
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads accounts, and records that for the checker only.
    async fn read(&self, client: &mut LoadClient, question: &Question) -> Outcome {
        let group = self.groups.of(client.number, None);
        let (started, body) = (self.now(), question.body.clone());
        let (outcome, response) = self
            .request_once(client, started, group, client.sequence(), body)
            .await;
        let times = (started, self.now());
        self.records
            .transacted(client.number, question, times, outcome, response.as_ref());
        outcome
    }
}
