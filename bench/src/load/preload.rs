//! Preloads keys for runs with reads: every key is written once, with a value of the run's size.
//! These writes are not measured, but are part of the checked history.

use super::{Load, attempt::Caller, client::LoadClient};
use crate::recorder::Outcome;
use anyhow::{anyhow, bail};
use consensus_core::Contract;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};

/// Bytes of values in flight: enough to batch syncs, too few to fill queues.
const BYTES_IN_FLIGHT: usize = 1 << 20;

/// How many values of this size may be in flight.
pub(super) fn max_in_flight(payload_bytes: usize) -> usize {
    (BYTES_IN_FLIGHT / payload_bytes.max(1)).max(1)
}

/// Timeout of one write. It is long because a disk may be busy, and a repeated write would make it
/// busier.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);
/// The maximum number of writes in flight.
const CLIENTS_MAX: usize = 256;
/// A key that no client uses.
const UNUSED_KEY: u64 = u64::MAX;
/// Interval at which progress is checked.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Time without any progress after which the preload has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for the whole preload.
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(180);
/// After this long, the rate so far is used to predict whether the time limit will be met.
const RATE_CHECK_DELAY: Duration = Duration::from_secs(20);

/// Whether the current rate, which may still rise, would write fewer than half of the keys in time.
fn is_far_too_slow(written_keys: u64, total_keys: u64, elapsed: Duration) -> bool {
    let expected_keys = total_keys as f64 * elapsed.as_secs_f64() / PRELOAD_TIMEOUT.as_secs_f64();
    elapsed >= RATE_CHECK_DELAY && (written_keys as f64) < expected_keys / 2.0
}

/// Whether keys have to be written first. Runs without reads do not need them, and plain transfers read nothing.
pub fn is_needed<C>(load: &Load<C>) -> bool {
    let supports_reads = load.contract != Contract::AtomicCommit || load.groups.shards().is_some();
    supports_reads && load.workload.read_ratio > 0.0
}

/// Tries one operation of the run's payload size.
///
/// # Errors
/// If the nodes would always reject such an operation, with their reason.
pub async fn trial<C: Caller>(load: &Load<C>) -> anyhow::Result<()> {
    let mut client = load.client(u32::MAX - 1)?;
    load.open(&mut client).await;
    load.preload_key(&mut client, UNUSED_KEY).await;
    // Any other result would also occur in the run, where it is counted.
    match load.refusals.for_good() {
        Some(reason) => Err(payload_rejected_error(load.workload.payload, reason)),
        None => Ok(()),
    }
}

/// Writes every key once.
///
/// # Errors
/// If a write is permanently rejected, or the preload is too slow.
pub async fn fill<C: Caller>(
    load: &Arc<Load<C>>,
    mut on_progress: impl FnMut(u64),
) -> anyhow::Result<()> {
    let total_keys = load.workload.keys;
    let writer_count = max_in_flight(load.workload.payload).min(CLIENTS_MAX);
    let writer_count = writer_count.min(total_keys as usize) as u32;
    let (next_key, written_keys) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut writers = JoinSet::new();
    for writer_index in 0..writer_count {
        // Use client numbers that no measured client has, so that values stay unique.
        let mut client = load.client(u32::MAX - 2 - writer_index)?;
        client.timeout = Some(WRITE_TIMEOUT);
        let (load, next_key) = (Arc::clone(load), Arc::clone(&next_key));
        let written_keys = Arc::clone(&written_keys);
        writers.spawn(async move {
            load.open(&mut client).await;
            loop {
                let key = next_key.fetch_add(1, Relaxed);
                if key >= total_keys {
                    return Ok(());
                }
                while load.preload_key(&mut client, key).await != Outcome::Done {
                    if let Some(reason) = load.refusals.for_good() {
                        return Err(payload_rejected_error(load.workload.payload, reason));
                    }
                }
                written_keys.fetch_add(1, Relaxed);
            }
        });
    }
    let started_at = Instant::now();
    let (mut ticker, mut last_written_count, mut last_progress_at) =
        (interval(PROGRESS_INTERVAL), 0, started_at);
    loop {
        tokio::select! {
            writer_result = writers.join_next() => match writer_result {
                None => break,
                Some(writer_result) => writer_result??,
            },
            _ = ticker.tick() => {
                let written_count = written_keys.load(Relaxed);
                if written_count > last_written_count {
                    (last_written_count, last_progress_at) = (written_count, Instant::now());
                }
                on_progress(written_count);
                let elapsed = started_at.elapsed();
                if last_progress_at.elapsed() > STALL_TIMEOUT
                    || elapsed > PRELOAD_TIMEOUT
                    || is_far_too_slow(written_count, total_keys, elapsed)
                {
                    let total_mib = total_keys.saturating_mul(load.workload.payload as u64) >> 20;
                    bail!(
                        "the keys for reads could not be preloaded: {written_count} of {total_keys} after {} s, \
                         and {} s is the limit; all would be {total_mib} MiB per node, so use fewer \
                         --keys or a smaller --payload",
                        elapsed.as_secs(),
                        PRELOAD_TIMEOUT.as_secs()
                    );
                }
            }
        }
    }
    Ok(())
}

impl<C: Caller> Load<C> {
    /// Writes a key, and records it for the checker only.
    async fn preload_key(&self, client: &mut LoadClient, key: u64) -> Outcome {
        let request = client.write_to(key);
        let group = self.groups.of(client.number, request.operation.as_ref());
        let (started_at, body) = (self.now(), request.body.clone());
        let (outcome, response) =
            self.request_once(client, started_at, group, client.sequence(), body).await;
        // The run's clock starts after the preload.
        let times = (Duration::ZERO, Duration::ZERO);
        // Probes write the key that no client uses, so the checker must not see it.
        if key != UNUSED_KEY && request.transaction.is_some() {
            self.records.transacted(client.number, &request, times, outcome, response.as_ref());
        } else if key != UNUSED_KEY {
            let result = response.as_ref().and_then(crate::app::kv::result);
            self.records.remember(client.number, request.operation, times, outcome, result);
        }
        outcome
    }
}

/// The error for operations that the nodes always reject.
fn payload_rejected_error(payload_bytes: usize, reason: &str) -> anyhow::Error {
    anyhow!(
        "operations with values of {payload_bytes} bytes are rejected: {reason}; use a smaller --payload"
    )
}
