//! Reads for the serializability checker, across all shards that a transaction has changed. They
//! are not measured.

use super::{
    Load,
    attempt::Caller,
    client::{LoadClient, Question},
    reread::{RETRY_DELAY, join_readers},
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
pub(super) const OBSERVER_CLIENT_NUMBER: u32 = u32::MAX - 10_000;
const READER_COUNT: u32 = 32;
/// Pause between reads during the run: short enough to observe transactions at every stage, long
/// enough to add little load.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// New leaders finish interrupted transactions well within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the accounts that the clients are changing, until the window ends.
pub async fn observe<C: Caller>(load: Arc<Load<C>>, mut client: LoadClient) {
    // With the timeout of the load, an overloaded cluster may reject every read of one client.
    let timeout = || {
        let until_drained = (load.window.end() + load.window.timeout).saturating_sub(load.now());
        until_drained.min(READ_TIMEOUT + load.slack).max(load.window.timeout)
    };
    client.timeout = Some(timeout());
    load.open(&mut client).await;
    while load.now() < load.window.end() {
        client.timeout = Some(timeout());
        // The same distribution as that of the load.
        let account_number = client.next_number();
        let request = client.read(account_number);
        load.read(&mut client, &request).await;
        sleep(READ_INTERVAL).await;
    }
}

/// State shared by all readers.
struct ReadProgress {
    changed_accounts: Vec<u64>,
    next_index: AtomicUsize,
    shards: Vec<ShardLiveness>,
    /// Timeout for a shard, which may have to elect a leader first.
    timeout: Duration,
}

#[derive(Default)]
struct ShardLiveness {
    /// When it last served a read, in microseconds since the start of the run.
    last_response_micros: AtomicU64,
    /// Whether it timed out. Its remaining accounts are then skipped.
    has_timed_out: AtomicBool,
}

impl ShardLiveness {
    fn has_responded_since(&self, since: Duration) -> bool {
        Duration::from_micros(self.last_response_micros.load(Relaxed)) > since
    }
}

/// Reports that no read succeeded during the load. The history then cannot be checked, even if all
/// accounts are read afterwards.
pub fn unobserved<C>(load: &Load<C>) -> Option<String> {
    let is_observed = load.records.have_reads() || load.records.changed().is_empty();
    (!is_observed).then(|| {
        "unchecked: no read completed during the load; use far fewer --clients if the cluster is \
         overloaded, a longer --duration on long links, or more --keys if transactions conflict"
            .to_owned()
    })
}

/// Reads all changed accounts, and periodically calls `on_progress` with the number begun and the total.
/// Describes those that could not be read, because they stay locked or their shard is unavailable:
/// `7 of 40 account numbers`.
///
/// # Errors
/// When the workload is invalid.
pub async fn read_all<C: Caller>(
    load: &Arc<Load<C>>,
    timeout: Duration,
    mut on_progress: impl FnMut(usize, usize),
) -> anyhow::Result<Option<String>> {
    let changed_accounts: Vec<_> = load.records.changed().into_iter().collect();
    let account_count = changed_accounts.len();
    let progress = Arc::new(ReadProgress {
        changed_accounts,
        next_index: AtomicUsize::new(0),
        shards: (0..load.groups.parts()).map(|_| ShardLiveness::default()).collect(),
        timeout,
    });
    let mut readers = JoinSet::new();
    for reader_number in 1..=READER_COUNT {
        let mut client = load.client(OBSERVER_CLIENT_NUMBER - reader_number)?;
        client.timeout = Some(READ_TIMEOUT + load.slack);
        let (load, progress) = (Arc::clone(load), Arc::clone(&progress));
        readers.spawn(async move {
            let mut unread_count = 0;
            while let Some(account_number) =
                progress.changed_accounts.get(progress.next_index.fetch_add(1, Relaxed))
            {
                unread_count +=
                    usize::from(!load.read_changed(&mut client, *account_number, &progress).await);
            }
            unread_count
        });
    }
    let unread_count = join_readers(readers, || {
        on_progress(progress.next_index.load(Relaxed).min(account_count), account_count)
    })
    .await?;
    Ok((unread_count > 0).then(|| format!("{unread_count} of {account_count} account numbers")))
}

impl<C: Caller> Load<C> {
    /// The client that [`observe`]s.
    ///
    /// # Errors
    /// When the workload is invalid.
    pub fn observer(&self) -> anyhow::Result<LoadClient> {
        Ok(self.client(OBSERVER_CLIENT_NUMBER)?)
    }

    /// Reads the accounts with this number after the load. Returns whether that succeeded.
    async fn read_changed(
        &self,
        client: &mut LoadClient,
        account_number: u64,
        progress: &ReadProgress,
    ) -> bool {
        let started_at = self.now();
        let mut failed_while_available = false;
        loop {
            let attempted_at = self.now();
            let request = client.read(account_number);
            let affected_shards = self.groups.proven(0, &request);
            let mut shards: Vec<_> =
                affected_shards.iter().map(|index| &progress.shards[*index]).collect();
            if shards.iter().any(|shard| shard.has_timed_out.load(Relaxed)) {
                return false;
            }
            let outcome = self.read(client, &request).await;
            let now = self.now();
            match outcome {
                Outcome::Done => {
                    let now_micros = now.as_micros() as u64;
                    for shard in shards {
                        shard.last_response_micros.fetch_max(now_micros, Relaxed);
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
            let all_shards_responded =
                shards.iter().all(|shard| shard.has_responded_since(attempted_at));
            let is_locked = mem::replace(&mut failed_while_available, all_shards_responded)
                && all_shards_responded;
            shards.retain(|shard| !shard.has_responded_since(started_at));
            if is_locked || now >= started_at + progress.timeout {
                for shard in shards {
                    shard.has_timed_out.store(true, Relaxed);
                }
                return false;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads accounts, and records that for the checker only.
    async fn read(&self, client: &mut LoadClient, request: &Question) -> Outcome {
        let group = self.groups.of(client.number, None);
        let (started_at, body) = (self.now(), request.body.clone());
        let (outcome, response) =
            self.request_once(client, started_at, group, client.sequence(), body).await;
        let times = (started_at, self.now());
        self.records.transacted(client.number, request, times, outcome, response.as_ref());
        outcome
    }
}
