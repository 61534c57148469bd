//! Reads every written key once after the load, for the linearizability checker. Otherwise a
//! write-only history could not reveal a lost write. These reads are not measured.

use super::{Load, attempt::Caller, client::LoadClient, preload::max_in_flight};
use crate::recorder::Outcome;
use bytes::Bytes;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};

/// Client numbers that neither the load nor the preload has.
const FIRST_READER_NUMBER: u32 = u32::MAX - 20_000;
/// The minimum number of readers: enough to batch round trips and syncs, too few to fill queues.
const MIN_READERS: u32 = 128;
/// Timeout for one attempt, in addition to the slack of the links. The read is then retried,
/// possibly at another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a log, where no other node could serve the read sooner.
const LOG_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Interval at which progress is checked.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// State shared by all readers.
struct ReadProgress {
    keys: Vec<Bytes>,
    next_index: AtomicUsize,
    /// For each group, whether it timed out. Its remaining keys are then skipped.
    group_timed_out: Vec<AtomicBool>,
    /// Timeout for a group, which may have to elect a leader first.
    timeout: Duration,
}

/// Reads all written keys, and periodically calls `on_progress` with the number begun and the total.
/// Describes those that could not be read: `7 of 40 keys`.
///
/// # Errors
/// When the workload is invalid.
pub async fn read_written<C: Caller>(
    load: &Arc<Load<C>>,
    time_limit: Duration,
    mut on_progress: impl FnMut(usize, usize),
) -> anyhow::Result<Option<String>> {
    let keys: Vec<_> = load.records.written().into_iter().collect();
    let key_count = keys.len();
    let progress = Arc::new(ReadProgress {
        keys,
        next_index: AtomicUsize::new(0),
        group_timed_out: (0..load.groups.count()).map(|_| false.into()).collect(),
        timeout: time_limit,
    });
    let mut readers = JoinSet::new();
    // The cluster has already served this many clients. Large values need fewer readers, or they
    // would all queue until they time out.
    let concurrency = load.clients.max(MIN_READERS) as usize;
    let concurrency = concurrency.min(max_in_flight(load.workload.payload));
    for reader_index in 0..concurrency.min(key_count) {
        let mut client = load.client(FIRST_READER_NUMBER - reader_index as u32)?;
        let attempt_timeout =
            load.slack + if client.keeps_session() { LOG_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT };
        client.timeout = Some(attempt_timeout.max(load.window.timeout));
        let (load, progress) = (Arc::clone(load), Arc::clone(&progress));
        readers.spawn(async move {
            let mut unread_count = 0;
            while let Some(key) = progress.keys.get(progress.next_index.fetch_add(1, Relaxed)) {
                unread_count += usize::from(!load.reread(&mut client, key, &progress).await);
            }
            unread_count
        });
    }
    let unread_count = join_readers(readers, || {
        on_progress(progress.next_index.load(Relaxed).min(key_count), key_count)
    })
    .await?;
    Ok((unread_count > 0).then(|| format!("{unread_count} of {key_count} keys")))
}

/// Sums the readers' counts of unread keys, and calls `on_progress` periodically.
pub(super) async fn join_readers(
    mut readers: JoinSet<usize>,
    mut on_progress: impl FnMut(),
) -> anyhow::Result<usize> {
    let (mut ticker, mut unread_count) = (interval(PROGRESS_INTERVAL), 0);
    loop {
        tokio::select! {
            reader_result = readers.join_next() => match reader_result {
                None => return Ok(unread_count),
                Some(reader_result) => unread_count += reader_result?,
            },
            _ = ticker.tick() => on_progress(),
        }
    }
}

impl<C: Caller> Load<C> {
    /// Reads a key, and records it for the checker only. Returns whether that succeeded.
    async fn reread(&self, client: &mut LoadClient, key: &Bytes, progress: &ReadProgress) -> bool {
        let deadline = self.now() + progress.timeout;
        loop {
            let request = client.get(key.clone());
            let group = self.groups.of(client.number, request.operation.as_ref());
            if progress.group_timed_out[group].load(Relaxed) {
                return false;
            }
            let started_at = self.now();
            if started_at >= deadline {
                progress.group_timed_out[group].store(true, Relaxed);
                return false;
            }
            let (outcome, response) =
                self.request_once(client, started_at, group, client.sequence(), request.body).await;
            if outcome == Outcome::Done {
                let result = response.as_ref().and_then(crate::app::kv::result);
                let times = (started_at, self.now());
                self.records.remember(client.number, request.operation, times, outcome, result);
                return true;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
