//! The released `Run`. It cannot gain fields, so it stores its details and its idle CPU usage in
//! entries of `Verdict::reasons`, and its split in a suffix of `placement`.

use super::{fault::FaultReport, verdict::CheckReport};
use crate::report::{
    model::{
        self, Durability, Floor, Latency, Load, Loop, Setting, Site, Split, Stages, TimelinePoint,
        Verdict,
    },
    upgrade,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Marks the entry of the verdict that stores the details.
const DETAILS_PREFIX: &str = "details: ";

/// One run of one algorithm, or of one baseline. The file also has the fields of its [`Details`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "model::Run", into = "model::Run")]
#[deprecated(note = "use `report::model::Run`")]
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

/// Additional settings and results of a run. Reports of older releases have the default.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[deprecated(note = "use `report::model::Run`")]
pub struct Details {
    /// Protocol options that differ from the defaults, such as `reads` = `lease`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The region of each node, starting with node 1. Empty if the nodes have no regions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
    /// The locations of the clients, with the results at each. Empty if clients have no location.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<Site>,
    /// The settings for which the command was given several values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub swept: Vec<Setting>,
    /// Lost ballots and aborted attempts per completed operation; `per_operation.retries` in the
    /// file. None if they were not counted, or if no operation completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<f64>,
    /// The longest interval of the measured time in which no operation completed, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_stall_ms: Option<f64>,
    /// Jain's fairness index of the operations that each client completed: 1 if all completed the
    /// same number, 1/n if one of n clients completed all. None in an open loop, and if no
    /// operation completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fairness: Option<f64>,
    /// Whether the nodes kept retrying while operations made almost no progress. Such a run is a
    /// valid result, even if no operation completed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub livelocked: bool,
    /// Preserved so that a conversion does not make different loads comparable.
    #[serde(skip_serializing_if = "Load::is_default")]
    load: Load,
}

/// The cost of one operation, summed over all nodes. Null if the system does not report it.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "model::PerOperation", into = "model::PerOperation")]
#[deprecated(note = "use `report::model::PerOperation`")]
pub struct PerOperation {
    /// Messages between nodes.
    pub messages: f64,
    /// Bytes between nodes.
    pub bytes: f64,
    /// `fdatasync` calls.
    pub syncs: f64,
    /// User and system time; null where the kernel does not report it.
    pub cpu_us: f64,
}

impl From<PerOperation> for model::PerOperation {
    fn from(old: PerOperation) -> Self {
        Self {
            messages: old.messages,
            bytes: old.bytes,
            syncs: old.syncs,
            cpu_us: old.cpu_us,
            ..Self::default()
        }
    }
}

impl From<model::PerOperation> for PerOperation {
    fn from(new: model::PerOperation) -> Self {
        Self { messages: new.messages, bytes: new.bytes, syncs: new.syncs, cpu_us: new.cpu_us }
    }
}

impl From<Run> for model::Run {
    fn from(old: Run) -> Self {
        let details = old.details();
        let (placement, split) = Split::parse_placement(&old.placement);
        let mut new = Self {
            placement: placement.to_owned(),
            split,
            idle_cores: old.idle_cores(),
            verdict: Verdict {
                valid: old.verdict.valid,
                reasons: old.reasons().cloned().collect(),
            },
            per_operation: old.per_operation.into(),
            faults: old.faults.into_iter().map(Into::into).collect(),
            algorithm: old.algorithm,
            nodes: old.nodes,
            coordinator: old.coordinator,
            clients: old.clients,
            mode: old.mode,
            rate: old.rate,
            payload: old.payload,
            durability: old.durability,
            link: old.link,
            rate_percent: old.share,
            seed: old.seed,
            repetition: old.repetition,
            keys: old.keys,
            zipf: old.zipf,
            read_ratio: old.read_ratio,
            warmup_s: old.warmup_s,
            seconds: old.seconds,
            operations: old.operations,
            failed: old.failed,
            aborted: old.aborted,
            timeouts: old.timeouts,
            throughput_ops: old.throughput_ops,
            latency_us: old.latency_us,
            service_us: old.service_us,
            reads_us: old.reads_us,
            writes_us: old.writes_us,
            stages_us: old.stages_us,
            histogram: old.histogram,
            rss_bytes_max: old.rss_bytes_max,
            timeline: old.timeline,
            check: old.check.map(Into::into),
            in_flight: old.in_flight,
            floor: old.floor,
            options: details.options,
            regions: details.regions,
            sites: details.sites,
            swept: details.swept,
            longest_stall_ms: details.longest_stall_ms,
            fairness: details.fairness,
            livelocked: details.livelocked,
            load: details.load,
            ..Self::default()
        };
        new.per_operation.set_retries(details.retries);
        upgrade::upgrade_run(&mut new);
        new
    }
}

impl From<model::Run> for Run {
    fn from(new: model::Run) -> Self {
        let mut old = Self {
            placement: new.split.at(&new.placement),
            per_operation: new.per_operation.into(),
            faults: new.faults.into_iter().map(Into::into).collect(),
            algorithm: new.algorithm,
            nodes: new.nodes,
            coordinator: new.coordinator,
            clients: new.clients,
            mode: new.mode,
            rate: new.rate,
            payload: new.payload,
            durability: new.durability,
            link: new.link,
            share: new.rate_percent,
            seed: new.seed,
            repetition: new.repetition,
            keys: new.keys,
            zipf: new.zipf,
            read_ratio: new.read_ratio,
            warmup_s: new.warmup_s,
            seconds: new.seconds,
            operations: new.operations,
            failed: new.failed,
            aborted: new.aborted,
            timeouts: new.timeouts,
            throughput_ops: new.throughput_ops,
            latency_us: new.latency_us,
            service_us: new.service_us,
            reads_us: new.reads_us,
            writes_us: new.writes_us,
            stages_us: new.stages_us,
            histogram: new.histogram,
            rss_bytes_max: new.rss_bytes_max,
            timeline: new.timeline,
            check: new.check.map(Into::into),
            verdict: new.verdict,
            in_flight: new.in_flight,
            floor: new.floor,
        };
        if let Some(cores) = new.idle_cores {
            old.set_idle_cores(cores);
        }
        old.set_details(&Details {
            retries: new.per_operation.retries,
            load: new.load,
            options: new.options,
            regions: new.regions,
            sites: new.sites,
            swept: new.swept,
            longest_stall_ms: new.longest_stall_ms,
            fairness: new.fairness,
            livelocked: new.livelocked,
        });
        old
    }
}

const IDLE_PREFIX: &str = "idle: all nodes together use ";
const IDLE_SUFFIX: &str = " % of a core";

fn format_idle_cores(cores: f64) -> String {
    format!("{IDLE_PREFIX}{:.2}{IDLE_SUFFIX}", cores * 100.0)
}

fn parse_idle_cores(entry: &str) -> Option<f64> {
    let percent = entry.strip_prefix(IDLE_PREFIX)?.strip_suffix(IDLE_SUFFIX)?;
    let hundredths = (percent.parse::<f64>().ok()? * 100.0).round();
    Some(hundredths / 10_000.0)
}

/// Whether an entry of a verdict stores the details instead of a reason.
fn is_details_entry(entry: &str) -> bool {
    entry.starts_with(DETAILS_PREFIX)
}

impl Run {
    /// The run's additional settings and results. Each call decodes them.
    #[must_use]
    pub fn details(&self) -> Details {
        let mut entries = self.verdict.reasons.iter();
        let details_json = entries.find_map(|entry| entry.strip_prefix(DETAILS_PREFIX));
        details_json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Replaces the run's additional settings and results.
    pub fn set_details(&mut self, details: &Details) {
        self.verdict.reasons.retain(|entry| !is_details_entry(entry));
        if *details != Details::default() {
            let json = serde_json::to_string(details).expect("all keys are strings");
            self.verdict.reasons.push(format!("{DETAILS_PREFIX}{json}"));
        }
    }

    /// The total number of cores that the nodes used while idle, or `None` if it was not measured.
    #[must_use]
    pub fn idle_cores(&self) -> Option<f64> {
        self.verdict.reasons.iter().find_map(|entry| parse_idle_cores(entry))
    }

    /// Records how many cores its nodes used together while idle.
    pub fn set_idle_cores(&mut self, used_cores: f64) {
        let reasons = &mut self.verdict.reasons;
        reasons.retain(|entry| parse_idle_cores(entry).is_none());
        reasons.push(format_idle_cores(used_cores));
    }

    /// The reasons why the run is invalid, and its warnings. Unlike [`Verdict::reasons`], this
    /// skips the entries that only store [`idle_cores`](Self::idle_cores) and
    /// [`details`](Self::details).
    pub fn reasons(&self) -> impl Iterator<Item = &String> {
        let reasons = self.verdict.reasons.iter();
        reasons.filter(|entry| parse_idle_cores(entry).is_none() && !is_details_entry(entry))
    }

    /// How its data was split.
    #[must_use]
    pub fn split(&self) -> Split {
        Split::parse_placement(&self.placement).1
    }

    pub(super) fn to_model(&self) -> model::Run {
        self.clone().into()
    }

    /// See [`model::Run::title`].
    #[must_use]
    #[inline]
    pub fn title(&self) -> String {
        self.to_model().title()
    }

    /// See [`model::Run::variant`].
    #[must_use]
    #[inline]
    pub fn variant(&self) -> String {
        self.to_model().variant()
    }

    /// See [`model::Run::is_safe`].
    #[must_use]
    #[inline]
    pub fn is_safe(&self) -> bool {
        self.to_model().is_safe()
    }

    /// See [`model::Run::is_baseline`].
    #[must_use]
    #[inline]
    pub fn is_baseline(&self) -> bool {
        self.to_model().is_baseline()
    }

    /// See [`model::Run::has_figures`].
    #[must_use]
    #[inline]
    pub const fn has_figures(&self) -> bool {
        !self.throughput_ops.is_nan()
    }

    /// Adds warnings about figures that would mislead to the verdict.
    #[doc(hidden)]
    #[inline]
    pub fn add_caveats(&mut self, read_ratio: f64) {
        let mut new = self.to_model();
        new.verdict.reasons.clear();
        new.add_caveats(read_ratio);
        self.verdict.reasons.extend(new.verdict.reasons);
    }
}

impl Setting {
    /// The setting's value in a run.
    #[must_use]
    #[deprecated(note = "use `report::model::Run::setting`")]
    #[inline]
    pub fn value(self, run: &Run) -> f64 {
        run.to_model().setting(self)
    }
}

impl Split {
    /// The text for [`Run::placement`] of a run whose nodes and clients ran at `location`.
    #[must_use]
    #[deprecated(note = "use `report::model::Run::split`")]
    pub fn at(self, location: &str) -> String {
        match self {
            Self::Whole => location.to_owned(),
            split => format!("{location}, {split}"),
        }
    }

    /// The inverse of [`at`](Self::at).
    fn parse_placement(placement: &str) -> (&str, Self) {
        let split = || {
            let (location, split_suffix) = placement.rsplit_once(", ")?;
            let (count, unit) = split_suffix.split_once(' ')?;
            let count = count.parse().ok()?;
            match unit {
                "groups" => Some((location, Self::Groups(count))),
                "shards" => Some((location, Self::Shards(count))),
                _ => None,
            }
        };
        split().unwrap_or((placement, Self::Whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_is_read_as_it_was_written() {
        for split in [Split::Whole, Split::Groups(48), Split::Shards(1)] {
            for location in ["same host", "nodes on 10.0.0.1, 10.0.0.2"] {
                assert_eq!(Split::parse_placement(&split.at(location)), (location, split));
            }
        }
    }
}
