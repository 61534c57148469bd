//! The schema of `report.json`.
//!
//! External scripts read these names, so fields may be added but never renamed. Latencies are in
//! microseconds, times in seconds. A value that was not measured is null in the file, and is read
//! as zeros or `NaN`.

use super::{Split, missing, planned, written::WrittenRun};
use serde::{Deserialize, Serialize};

pub use super::details::{Details, Setting, Site};

/// The number in [`Report::schema`].
pub const SCHEMA: u32 = 1;

/// A whole `report.json`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// Always [`SCHEMA`].
    pub schema: u32,
    /// The command line, including the seed, to repeat the measurement. [Joined](Self::join)
    /// reports have one line each.
    pub command: String,
    /// The machine and the build.
    pub environment: Environment,
    /// The runs, in execution order.
    pub runs: Vec<Run>,
    /// Results of searches, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub searches: Vec<Search>,
}

/// The search for the highest rate at which an algorithm keeps its 99th percentile within a bound.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Search {
    /// Name of the algorithm.
    pub algorithm: String,
    /// Index of the repetition, from 0. Repetitions of different algorithms are interleaved.
    pub repetition: u32,
    /// The 99th percentile of response time must not exceed this, microseconds.
    pub bound_us: u64,
    /// The highest tried rate that stayed within the bound, in operations per second; null if none
    /// did. The steps show whether the system or the measurement was the limit.
    pub rate: Option<f64>,
    /// All rates that were tried, in order.
    pub steps: Vec<SearchStep>,
}

/// One rate that was tried.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SearchStep {
    /// Intended operations per second.
    pub rate: f64,
    /// Successful operations per second; null if a safety property was violated.
    #[serde(deserialize_with = "missing::number")]
    pub throughput_ops: f64,
    /// 99th percentile of response time, microseconds.
    #[serde(with = "missing")]
    pub p99_us: u64,
    /// Whether the run was valid and stayed within the bound.
    pub held: bool,
    /// Why the run missed the bound or could not be [measured](Self::is_measured); empty if it
    /// held.
    pub why: String,
}

/// The machine and the build.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "WrittenEnvironment", into = "WrittenEnvironment")]
pub struct Environment {
    /// The commit, with `-dirty` when the tree differs from it; `unknown` outside a repository, and for a
    /// program that may have been built from another commit.
    pub git: String,
    /// Output of `rustc --version` of the compiler that built the program; then the Cargo profile of the build,
    /// which [`build`](Self::build) separates.
    pub rustc: String,
    /// The CPU model.
    pub cpu: String,
    /// The number of threads that this process can run in parallel.
    pub cores: u32,
    /// The kernel's release.
    pub kernel: String,
    /// Whether more busy processes shared the machine than it has cores. Then the figures compare algorithms,
    /// but do not predict results with one machine for each node.
    pub oversubscribed: bool,
}

/// Separates compiler and profile in [`Environment::rustc`].
const PROFILE: &str = ", profile ";

impl Environment {
    /// Returns the compiler and the Cargo profile. Older reports have no profile.
    #[must_use]
    pub fn build(&self) -> (&str, Option<&str>) {
        match self.rustc.split_once(PROFILE) {
            Some((rustc, profile)) => (rustc, Some(profile)),
            None => (&self.rustc, None),
        }
    }

    /// The inverse of [`build`](Self::build).
    pub(super) fn joined(rustc: &str, profile: Option<&str>) -> String {
        match profile {
            Some(profile) => format!("{rustc}{PROFILE}{profile}"),
            None => rustc.to_owned(),
        }
    }
}

/// An [`Environment`] in the file, where the profile is a separate field. The public type cannot
/// gain that field, because programs list all of them in struct literals.
#[derive(Serialize, Deserialize)]
struct WrittenEnvironment {
    git: String,
    rustc: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    profile: Option<String>,
    cpu: String,
    cores: u32,
    kernel: String,
    oversubscribed: bool,
}

impl From<Environment> for WrittenEnvironment {
    fn from(it: Environment) -> Self {
        let (rustc, profile) = it.build();
        Self {
            rustc: rustc.to_owned(),
            profile: profile.map(str::to_owned),
            git: it.git,
            cpu: it.cpu,
            cores: it.cores,
            kernel: it.kernel,
            oversubscribed: it.oversubscribed,
        }
    }
}

impl From<WrittenEnvironment> for Environment {
    fn from(it: WrittenEnvironment) -> Self {
        Self {
            rustc: Self::joined(&it.rustc, it.profile.as_deref()),
            git: it.git,
            cpu: it.cpu,
            cores: it.cores,
            kernel: it.kernel,
            oversubscribed: it.oversubscribed,
        }
    }
}

/// One run of one algorithm, or of one baseline. The file also has the fields of its [`Details`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "WrittenRun", into = "WrittenRun")]
pub struct Run {
    /// The algorithm's name on the command line. Baselines are `echo`, `unreplicated` and
    /// `unreplicated-sync`. Reports of `cargo xtask peers` also use `etcd`.
    pub algorithm: String,
    /// The number of node processes.
    pub nodes: u32,
    /// Where the coordinator ran, if not on a participant.
    pub coordinator: Option<String>,
    /// Concurrent clients.
    pub clients: u32,
    /// Whether the load is an open or a closed loop.
    pub mode: Loop,
    /// The intended operations per second of an open loop; null for a closed one.
    pub rate: Option<f64>,
    /// Bytes per command.
    pub payload: u32,
    /// Which failures an acknowledged operation survives.
    pub durability: Durability,
    /// The emulated link, as given; null for the bare network.
    pub link: Option<String>,
    /// The load as a percentage of the rate that a search found; null without a search.
    pub share: Option<u32>,
    /// Seed of workload and emulated faults.
    pub seed: u64,
    /// Index of the repetition, from 0. Repetitions of different algorithms are interleaved.
    pub repetition: u32,
    /// Distinct keys.
    pub keys: u64,
    /// The exponent of the distribution of keys; 0 is uniform.
    pub zipf: f64,
    /// Share of reads, 0 to 1.
    pub read_ratio: f64,
    /// Warm-up time in seconds.
    pub warmup_s: f64,
    /// Where clients and nodes ran, such as `same host`, and how the data was
    /// [`split`](Self::split). In the file the split has its own fields, `groups` and `shards`.
    pub placement: String,
    /// Length of the measurement window in seconds.
    pub seconds: f64,
    /// Successful operations whose intended start is within the window.
    pub operations: u64,
    /// Of the operations intended in that time, those that were rejected or failed.
    pub failed: u64,
    /// Those that were rolled back by a lock policy or a no vote.
    pub aborted: u64,
    /// Those with an unknown outcome; the histogram counts them at the timeout.
    pub timeouts: u64,
    /// Successful operations per second that completed within the window.
    pub throughput_ops: f64,
    /// Response time, from the intended start.
    pub latency_us: Latency,
    /// Service time, from when the operation was actually sent.
    pub service_us: Latency,
    /// Response time of reads; null when there were none.
    pub reads_us: Option<Latency>,
    /// Response time of writes; null when there were none.
    pub writes_us: Option<Latency>,
    /// Mean time of a write in each stage, as the nodes counted it.
    pub stages_us: Stages,
    /// Response time in microseconds: HdrHistogram V2, deflated, in base64.
    pub histogram: String,
    /// The cost of one operation, summed over all nodes.
    pub per_operation: PerOperation,
    /// The largest resident set of any node.
    pub rss_bytes_max: u64,
    /// One point per measured second.
    pub timeline: Vec<TimelinePoint>,
    /// Injected faults, in chronological order.
    pub faults: Vec<FaultReport>,
    /// Result of the history's checker; null when the history was not checked.
    pub check: Option<CheckReport>,
    /// Whether the figures are valid. In the file, the field [`idle_cores`](Self::idle_cores)
    /// follows.
    pub verdict: Verdict,
    /// Mean number of operations in flight, from intended start to end.
    pub in_flight: f64,
    /// The minimum latency of a single commit on this machine. Present only for runs with one
    /// client and no link emulation.
    pub floor: Option<Floor>,
}

/// The minimum latency of a single commit: the sum of its parts, each measured in the same run.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Floor {
    /// Round trips in sequence, the client's included.
    pub round_trips: u64,
    /// Duration of one round trip: the median from a client to a node that only echoes.
    pub round_trip_us: f64,
    /// Disk writes in sequence.
    pub syncs: u64,
    /// Duration of one disk write, median.
    pub sync_us: f64,
    /// The sum.
    pub least_us: f64,
    /// Median response time of writes divided by the sum.
    pub ratio: f64,
}

impl std::fmt::Display for Floor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "p50 of writes is {:.2} times the floor of {:.0} µs: {} round trips of {:.0} µs and {} syncs of {:.0} µs",
            self.ratio,
            self.least_us,
            self.round_trips,
            self.round_trip_us,
            self.syncs,
            self.sync_us
        )
    }
}

impl Run {
    /// The display name. It includes the coordinator's placement, the number of groups or shards,
    /// and the number of a [joined](Report::join) report from another machine or commit.
    #[must_use]
    pub fn title(&self) -> String {
        let variant = self.variant();
        let title = match (&self.coordinator, self.split()) {
            (Some(coordinator), _) => format!("{variant}, coordinator {coordinator}"),
            (None, Split::Whole) => variant,
            (None, split) => format!("{variant}, {split}"),
        };
        match self.origin() {
            None => title,
            Some(number) => format!("{title}, report {number}"),
        }
    }
}

/// Whether the load is an open or a closed loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Loop {
    /// Each client sends its next operation when the previous one completes.
    Closed,
    /// At scheduled times, independently of the responses.
    Open,
}

/// Which failures an acknowledged operation survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Loss of power.
    Fsync,
    /// Nothing.
    Memory,
}

/// A distribution of times, in microseconds. All zero when nothing was recorded.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Latency {
    /// Exact.
    pub min: u64,
    /// Exact.
    pub mean: f64,
    /// To three significant digits, as are the other percentiles.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p999: u64,
    /// Exact.
    pub max: u64,
}

/// The mean time of an operation in each stage, in microseconds, on the node that served the most.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Stages {
    /// In the node's queue before the protocol saw it.
    pub queue: f64,
    /// One write to this node's disk.
    pub sync: f64,
    /// The remainder: waiting for peers and their disks. Null if an operation took less time than a
    /// local disk write, because the other nodes formed a quorum sooner.
    #[serde(deserialize_with = "missing::number")]
    pub network: f64,
    /// In the state machine.
    pub apply: f64,
}

/// The cost of one operation, summed over all nodes. Null if the system does not report it.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct PerOperation {
    /// Messages between nodes.
    #[serde(deserialize_with = "missing::number")]
    pub messages: f64,
    /// Bytes between nodes.
    #[serde(deserialize_with = "missing::number")]
    pub bytes: f64,
    /// `fdatasync` calls.
    #[serde(deserialize_with = "missing::number")]
    pub syncs: f64,
    /// User and system time; null where the kernel does not report it.
    #[serde(deserialize_with = "missing::number")]
    pub cpu_us: f64,
}

/// The operations that ended within one second of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TimelinePoint {
    /// Seconds since the start of the measurement window.
    pub second: u32,
    /// Successful operations.
    pub operations: u64,
    /// Median response time in microseconds; null if no operation completed or timed out in this
    /// second.
    #[serde(with = "missing")]
    pub p50: u64,
    /// The 99th percentile, likewise.
    #[serde(with = "missing")]
    pub p99: u64,
    /// The maximum, likewise.
    #[serde(with = "missing")]
    pub max: u64,
}

/// One fault that was injected.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FaultReport {
    /// The name of the fault, such as `kill`.
    pub kind: String,
    /// The target as given, such as `leader`.
    pub target: String,
    /// The affected node; null if there were several.
    pub node: Option<u16>,
    /// When it was injected, in seconds since measurement began.
    pub at_s: f64,
    /// The outage: from the fault until an operation that began after it completed. For a fault
    /// with delayed effect, such as a restart, it is the longest time without a completed operation
    /// since the fault began. Null if the outage lasted until the end of the run, if the fault
    /// [had no target](Self::struck_nothing), or if the run violated a safety property.
    pub outage_ms: Option<f64>,
    /// The phases of the outage; null without a leader, or if nothing was observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Further details, such as the message with which a node refused to start. In memory they
    /// follow the fault's scheduled time, which the file stores separately as
    /// [`planned_s`](Self::planned_s).
    #[serde(flatten, with = "planned")]
    pub detail: Option<String>,
}

impl FaultReport {
    /// The detail of a fault whose target was not running.
    pub const NO_TARGET: &str = "its target did not run";
    /// The detail of a fault that was delayed beyond the end of the run.
    pub const TOO_LATE: &str = "the fault before it took until the end of the run";

    /// Whether the fault was scheduled but never injected.
    #[must_use]
    pub fn struck_nothing(&self) -> bool {
        let detail = self.detail.as_deref().unwrap_or_default();
        detail.contains(Self::NO_TARGET) || detail.contains(Self::TOO_LATE)
    }

    /// The outage in milliseconds: infinite if it did not end, `NaN` if the fault was never
    /// injected.
    pub(super) fn away_ms(&self) -> f64 {
        match self.struck_nothing() {
            true => f64::NAN,
            false => self.outage_ms.unwrap_or(f64::INFINITY),
        }
    }
}

/// The phases of a recovery after a fault, as the nodes reported them when polled. The first three follow one
/// another, and their sum is the outage. A phase that did not happen is null.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Recovery {
    /// From the fault until a survivor no longer followed its old leader.
    pub detect_ms: Option<f64>,
    /// From then until a survivor reported that it leads.
    pub elect_ms: Option<f64>,
    /// From then until an operation that started afterwards succeeded. If there was no leader
    /// before the fault, this phase starts at the fault.
    pub commit_ms: Option<f64>,
    /// From the failed node's return until it had applied every entry that the others had applied
    /// at its return.
    pub catch_up_ms: Option<f64>,
    /// The longest gap between two responses of a node, which bounds the precision of these
    /// durations.
    pub resolution_ms: f64,
}

/// A checker's result for a run's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckReport {
    /// `linearizable`, `strictly serializable` or `atomic`.
    pub kind: String,
    /// How many operations it checked.
    pub operations: u64,
    /// Whether the property holds.
    pub ok: bool,
    /// The violation that was found, or `unchecked: ` and the reason why no check was possible.
    /// Empty if the property holds.
    pub detail: String,
}

impl CheckReport {
    /// Whether a violation was found. Otherwise the property holds or [could not be
    /// checked](Self::detail).
    #[must_use]
    pub fn is_broken(&self) -> bool {
        !self.ok && !self.detail.starts_with("unchecked: ")
    }
}

/// Whether a run's figures may be used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    /// A run with `false` is shown and marked, but never ranked.
    pub valid: bool,
    /// Why it is invalid, and warnings, which leave it valid.
    pub reasons: Vec<String>,
}

impl Verdict {
    /// Prefix of the warning that a run measured a third-party system. Its name and version follow.
    pub const ANOTHER_SYSTEM: &str = "another system: ";
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) const SAMPLE: &str = include_str!("../../testdata/report.json");

    #[test]
    fn report_round_trips_through_json() {
        let report: Report = serde_json::from_str(SAMPLE).unwrap();
        assert_eq!(report.schema, SCHEMA);
        let ours: serde_json::Value = serde_json::to_value(&report).unwrap();
        let theirs: serde_json::Value = serde_json::from_str(SAMPLE).unwrap();
        assert_eq!(ours, theirs);
    }

    #[test]
    fn a_missing_field_is_an_error_and_not_a_zero() {
        let cut = SAMPLE.replacen("\"timeouts\"", "\"time_outs\"", 1);
        let error = serde_json::from_str::<Report>(&cut).unwrap_err();
        assert!(error.to_string().contains("timeouts"), "{error}");
    }

    #[test]
    fn unmeasured_value_is_null_and_never_zero() {
        let mut report: Report = serde_json::from_str(SAMPLE).unwrap();
        let run = &mut report.runs[0];
        run.latency_us = Latency::default();
        run.per_operation = PerOperation::default();
        (run.throughput_ops, run.rss_bytes_max) = (f64::NAN, 0);
        run.timeline[0].p50 = 0;
        let value = serde_json::to_value(&report).unwrap();
        let first = &value["runs"][0];
        for name in [
            "latency_us",
            "per_operation",
            "throughput_ops",
            "rss_bytes_max",
        ] {
            assert!(first[name].is_null(), "{name}");
        }
        assert!(first["timeline"][0]["p50"].is_null());
        let read: Report = serde_json::from_value(value).unwrap();
        assert!(read.runs[0].throughput_ops.is_nan());
        assert_eq!(read.runs[0].latency_us, Latency::default());
    }

    #[test]
    fn a_search_that_found_a_broken_property_can_be_read_back() {
        let mut report: Report = serde_json::from_str(SAMPLE).unwrap();
        report.searches = vec![Search {
            algorithm: "raft".into(),
            repetition: 0,
            bound_us: 10_000,
            rate: None,
            steps: vec![SearchStep {
                rate: 500.0,
                throughput_ops: f64::NAN,
                p99_us: 0,
                held: false,
                why: "not linearizable: a stale read".into(),
            }],
        }];
        let read: Report = serde_json::from_str(&report.to_json()).unwrap();
        let step = &read.searches[0].steps[0];
        assert!(step.throughput_ops.is_nan() && step.rate == 500.0);
    }

    /// Earlier releases wrote zeros.
    #[test]
    fn a_report_of_the_first_release_reads_the_same() {
        let zeros = serde_json::to_string(&Stages::default()).unwrap();
        let old = SAMPLE
            .replace("\"stages_us\": null", &format!("\"stages_us\": {zeros}"))
            .replace("\"rss_bytes_max\": null", "\"rss_bytes_max\": 0");
        assert_ne!(old, SAMPLE);
        let [old, new] =
            [old.as_str(), SAMPLE].map(|text| serde_json::from_str::<Report>(text).unwrap());
        assert_eq!(old, new);
    }

    #[test]
    fn fields_added_later_do_not_stop_a_reader() {
        let more = SAMPLE.replacen("\"schema\"", "\"later\": 1, \"schema\"", 1);
        assert!(serde_json::from_str::<Report>(&more).is_ok());
    }
}
