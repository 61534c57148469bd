//! Results of a simulation, as JSON for scripts and as text for people.

use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// The whole output of `--json`.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub(crate) struct Simulation {
    /// The version of this schema.
    pub(crate) schema: u32,
    /// One for each algorithm.
    pub(crate) runs: Vec<Run>,
}

impl Default for Simulation {
    fn default() -> Self {
        Self { schema: 1, runs: Vec::new() }
    }
}

/// All seeds of one algorithm.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub(crate) struct Run {
    /// Its name.
    pub(crate) algorithm: String,
    /// The options that were fixed for all seeds; left out if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) options: BTreeMap<String, String>,
    /// The number of replicated shards; omitted without `--shards`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shards: Option<u16>,
    /// How many groups each node had; left out without `--groups`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) groups: Option<u16>,
    /// Present with `--whole-node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) whole_node: Option<WholeNode>,
    /// Whether the faults stay within the algorithm's assumptions.
    pub(crate) assumptions: Assumptions,
    /// How many seeds were run.
    #[serde(rename = "seeds")]
    pub(crate) seed_count: u64,
    /// Simulated events of all runs.
    #[serde(rename = "events")]
    pub(crate) event_count: u64,
    /// Simulated events per second of real time, all threads together.
    pub(crate) events_per_second: f64,
    /// Client operations that finished, with a known or unknown outcome.
    #[serde(rename = "operations")]
    pub(crate) operation_count: u64,
    /// Those with an unknown outcome.
    #[serde(rename = "unknown")]
    pub(crate) unknown_outcome_count: u64,
    /// How often each kind of fault took effect; zero for one that was asked for by name and never did.
    #[serde(rename = "faults")]
    pub(crate) fault_counts: BTreeMap<String, u64>,
    /// How often each property was checked.
    #[serde(rename = "checks")]
    pub(crate) check_counts: BTreeMap<String, u64>,
    /// How often the operator performed each action; omitted if seeds have no run with an operator.
    #[serde(rename = "operator", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) operator_action_counts: BTreeMap<String, u64>,
    /// Violated properties.
    pub(crate) violations: Vec<Violation>,
    /// Properties that were violated as expected, under faults outside of the algorithm's assumptions.
    #[serde(rename = "expected")]
    pub(crate) expected_violations: Vec<Violation>,
}

/// Whether the faults of a run stay within the algorithm's assumptions.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Assumptions {
    /// The algorithm tolerates every fault that was possible.
    Inside,
    /// The run included faults that break its assumptions.
    Outside,
}

/// A violated property.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Debug)]
pub(crate) struct Violation {
    /// The seed of the run.
    pub(crate) seed: u64,
    /// Its name.
    pub(crate) property: String,
    /// The contradiction.
    pub(crate) detail: String,
    /// The command that replays it.
    #[serde(rename = "replay")]
    pub(crate) replay_command: String,
}

/// The figures of a run with `--whole-node`.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub(crate) struct WholeNode {
    pub(crate) simulated_seconds: f64,
    /// Wall-clock time, with all threads.
    pub(crate) real_seconds: f64,
    /// A hash of the packets, file operations and logs of all seeds, in hexadecimal.
    pub(crate) digest: String,
    /// How many seeds have reached each situation that applies to this kind of cluster.
    #[serde(rename = "situations")]
    pub(crate) seeds_by_situation: BTreeMap<String, u64>,
}

impl Violation {
    fn write_with_label(&self, label: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, property, detail, replay_command } = self;
        writeln!(f, "  {label} {property} (seed {seed}): {detail}")?;
        writeln!(f, "    {replay_command}")
    }
}

impl Run {
    /// Properties that were never checked, because no run reached a state in which they are.
    pub(crate) fn never_checked(&self) -> Vec<&str> {
        let unchecked_properties = self.check_counts.iter().filter(|(_, count)| **count == 0);
        unchecked_properties.map(|(property, _)| property.as_str()).collect()
    }

    /// Situations that no whole-node seed has reached.
    pub(crate) fn never_reached(&self) -> Vec<&str> {
        let situations = self.whole_node.iter().flat_map(|run| &run.seeds_by_situation);
        let missed_situations = situations.filter(|(_, seed_count)| **seed_count == 0);
        missed_situations.map(|(situation, _)| situation.as_str()).collect()
    }

    /// Kinds of fault that were asked for and never took effect.
    pub(crate) fn never_injected(&self) -> Vec<&str> {
        let uninjected_faults = self.fault_counts.iter().filter(|(_, count)| **count == 0);
        uninjected_faults.map(|(kind, _)| kind.as_str()).collect()
    }

    /// Whether faults were requested and none took effect, so that the run says nothing about them.
    pub(crate) fn is_without_faults(&self) -> bool {
        !self.fault_counts.is_empty() && self.fault_counts.values().all(|count| *count == 0)
    }

    /// Why the run proves nothing, if that is so.
    pub(crate) fn inconclusive_reason(&self) -> Option<&'static str> {
        if self.operation_count == 0 {
            return Some("no operation completed");
        }
        let has_checks = self.check_counts.values().any(|count| *count > 0);
        // A run that ended with a violation has been checked, whatever the counters say.
        let has_violations = !self.violations.is_empty() || !self.expected_violations.is_empty();
        (!has_checks && !has_violations).then_some("no property was checked")
    }

    /// The summary in one line.
    pub(crate) fn summary(&self) -> String {
        let mut summary = format!(
            "{} seeds, {} events ({:.0} per second), {} operations, {}",
            self.seed_count,
            self.event_count,
            self.events_per_second,
            self.operation_count,
            match self.violations.len() {
                0 => "no violation".to_owned(),
                1 => "1 violation".to_owned(),
                many => format!("{many} violations"),
            }
        );
        let unchecked_properties = self.never_checked();
        if !unchecked_properties.is_empty() {
            summary.push_str(&format!("; never checked: {}", unchecked_properties.join(", ")));
        }
        let uninjected_faults = self.never_injected();
        if !uninjected_faults.is_empty() {
            summary.push_str(&format!("; never injected: {}", uninjected_faults.join(", ")));
        }
        if self.assumptions == Assumptions::Outside {
            let expected_violation_count = self.expected_violations.len();
            summary.push_str(&format!(
                "; outside its assumptions: {expected_violation_count} seeds end as expected of it"
            ));
        }
        summary
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layout_flag = self.shards.map(|shards| format!(" --shards {shards}"));
        let groups_flag = self.groups.map(|groups| format!(" --groups {groups}"));
        let layout_flag = layout_flag.or(groups_flag).unwrap_or_default();
        let name = crate::variant::canonical_name(&self.algorithm, &self.options);
        writeln!(f, "{name}{layout_flag}: {}", self.summary())?;
        if let Some(WholeNode { simulated_seconds, real_seconds, digest, .. }) = &self.whole_node {
            writeln!(
                f,
                "  simulated  {simulated_seconds:.0} s in {real_seconds:.1} s, digest {digest}"
            )?;
        }
        writeln!(f, "  operations of unknown outcome  {}", self.unknown_outcome_count)?;
        let mut injected_faults = self.fault_counts.clone();
        injected_faults.retain(|_, count| *count > 0);
        writeln!(f, "  faults injected  {}", format_counts(&injected_faults))?;
        writeln!(f, "  properties checked  {}", format_counts(&self.check_counts))?;
        if !self.operator_action_counts.is_empty() {
            writeln!(f, "  operator  {}", format_counts(&self.operator_action_counts))?;
        }
        if let Some(whole_node) = &self.whole_node {
            writeln!(f, "  seeds that reached  {}", format_counts(&whole_node.seeds_by_situation))?;
        }
        for violation in &self.violations {
            violation.write_with_label("VIOLATED", f)?;
        }
        // One example is enough.
        for violation in self.expected_violations.iter().take(1) {
            violation.write_with_label("expected", f)?;
        }
        Ok(())
    }
}

fn format_counts(counts: &BTreeMap<String, u64>) -> String {
    if counts.is_empty() {
        return "none".to_owned();
    }
    let entries = counts.iter().map(|(name, count)| format!("{name} {count}"));
    entries.collect::<Vec<_>>().join(", ")
}
