//! The form in which a load generator on another machine sends its [`Recorder`]. Both ends run the same
//! version, so the public types promise no such form.

use super::{Counts, LatencyHistogram, Recorder, Timeline, Window};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Serialize, Deserialize)]
#[serde(remote = "Recorder")]
pub(crate) struct RecorderFields {
    #[serde(with = "WindowFields")]
    window: Window,
    response_times: LatencyHistogram,
    service_times: LatencyHistogram,
    read_times: LatencyHistogram,
    write_times: LatencyHistogram,
    lateness: LatencyHistogram,
    timeline: Timeline,
    #[serde(with = "CountsFields")]
    counts: Counts,
    #[serde(with = "CountsFields")]
    ended_in_window: Counts,
    in_flight_ns: i128,
    occupied_ns: u128,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Window")]
pub(super) struct WindowFields {
    warmup: Duration,
    measured: Duration,
    timeout: Duration,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Counts")]
struct CountsFields {
    issued: u64,
    answered: u64,
    done: u64,
    failed: u64,
    aborted: u64,
    timeouts: u64,
}
