//! Waits for conditions that no event reports. The asynchronous functions also work in virtual time.

use std::{
    fmt::Debug,
    thread,
    time::{Duration, Instant},
};
use tokio::time::{self, sleep};

/// Only a failing test waits this long, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longer, because an attempt may start a process or send a request.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `holds` returns true.
///
/// # Panics
/// After a minute, with the description `condition`.
#[doc(hidden)]
pub async fn until(condition: &str, mut holds: impl FnMut() -> bool) {
    let polling = async {
        while !holds() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = time::timeout(TIMEOUT, polling).await;
    assert!(result.is_ok(), "timed out waiting until {condition}");
}

/// Like [`until`], but blocks the thread.
#[track_caller]
#[doc(hidden)]
pub fn block_until(condition: &str, mut holds: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !holds() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting until {condition}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// Repeats `attempt` until it succeeds.
///
/// # Panics
/// After `timeout`, with the last error.
#[doc(hidden)]
pub async fn retry<T, E: Debug>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let (deadline, mut last_error) = (time::Instant::now() + timeout, None);
    // An attempt that never waits would never notice the deadline.
    while time::Instant::now() < deadline {
        match time::timeout_at(deadline, attempt()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => break,
        }
        sleep(RETRY_INTERVAL).await;
    }
    panic!("timed out: {last_error:?}");
}

/// Like [`retry`], but blocks the thread.
#[track_caller]
#[doc(hidden)]
pub fn block_retrying<T, E: Debug>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(started_at.elapsed() < timeout, "timed out: {error:?}"),
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Waits for a second in which the message count `sent_count` grows by at most `messages_max`. A busy
/// machine may delay all heartbeats for a shorter time.
///
/// # Panics
/// After a minute.
#[doc(hidden)]
pub async fn until_quiet(messages_max: u64, sent_count: impl Fn() -> u64) {
    let attempt = async || {
        let count_before = sent_count();
        sleep(Duration::from_secs(1)).await;
        let is_quiet = sent_count() - count_before <= messages_max;
        is_quiet.then_some(()).ok_or("the nodes do not quiesce")
    };
    retry(TIMEOUT, attempt).await;
}
