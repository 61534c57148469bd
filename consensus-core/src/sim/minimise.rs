//! Shrinks a failing run to fewer fault kinds, operations and nodes, as long as it violates the
//! same property in no more events.

use super::{
    faults::KINDS,
    run::{Outcome, Settings},
};
use crate::fault::FaultKind;
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

/// The smallest run found that violates the same property.
#[derive(Clone, Debug)]
pub struct Minimal {
    /// The settings that reproduce it.
    pub settings: Settings,
    /// The violation, with its trace.
    pub outcome: Outcome,
    /// How many runs were tried.
    pub tried: u32,
}

impl Minimal {
    /// The command that replays this run.
    #[must_use]
    pub fn replay(&self, algorithm: &str) -> String {
        replay(algorithm, self.outcome.seed, &self.settings)
    }
}

/// The command that replays a seed. It uses the default time limits, [`Settings::safety`] and
/// [`Settings::liveness`]. To replay with other limits, use [`run_with`](super::run_with).
#[must_use]
pub fn replay(algorithm: &str, seed: u64, settings: &Settings) -> String {
    let defaults = Settings::default();
    let mut command = format!("cargo xtask sim --algorithm {algorithm} --seed {seed}");
    if let Some(node_count) = settings.nodes {
        command.push_str(&format!(" --nodes {node_count}"));
    }
    if settings.operations != defaults.operations {
        command.push_str(&format!(" --operations {}", settings.operations));
    }
    if settings.faults != KINDS {
        let fault_names: Vec<_> = settings.faults.iter().map(ToString::to_string).collect();
        let fault_list =
            if fault_names.is_empty() { String::from("none") } else { fault_names.join(",") };
        command.push_str(&format!(" --faults {fault_list}"));
    }
    command
}

/// Shrinks a failing run. `rerun` reruns the same seed with different settings. Each fault kind has
/// its own random stream, so kinds that play no part in the failure can be removed.
///
/// Returns `None` if the run does not fail with `settings`.
#[must_use]
pub fn minimise(settings: &Settings, rerun: &dyn Fn(&Settings) -> Outcome) -> Option<Minimal> {
    let mut shrinker = Shrinker {
        settings: Settings { trace: false, ..settings.clone() },
        outcome: rerun(settings),
        property: "",
        attempt_count: 1,
    };
    shrinker.property = shrinker.outcome.violation.as_ref()?.property;
    // Start from the fault kinds that this run actually drew. A subset of the default list would
    // count as an explicit request, and enable kinds outside the algorithm's assumptions.
    if let Some(drawn_faults) = shrinker.outcome.drawn_faults() {
        shrinker.settings.faults = drawn_faults;
    }
    shrinker.shrink_faults(rerun);
    shrinker.shrink_operations(rerun);
    shrinker.shrink_nodes(rerun);
    shrinker.shrink_faults(rerun);
    let settings = Settings { trace: true, ..shrinker.settings };
    let outcome = rerun(&settings);
    Some(Minimal { settings, outcome, tried: shrinker.attempt_count + 1 })
}

struct Shrinker {
    settings: Settings,
    outcome: Outcome,
    property: &'static str,
    attempt_count: u32,
}

impl Shrinker {
    /// Adopts `candidate` if it violates the same property in no more events.
    fn try_smaller(&mut self, candidate: Settings, rerun: &dyn Fn(&Settings) -> Outcome) -> bool {
        self.attempt_count += 1;
        let outcome = rerun(&candidate);
        let violated_property = outcome.violation.as_ref().map(|violation| violation.property);
        if violated_property != Some(self.property) || outcome.events > self.outcome.events {
            return false;
        }
        self.settings = candidate;
        self.outcome = outcome;
        true
    }

    /// Removes fault kinds in halves first, down to one at a time.
    fn shrink_faults(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        let mut chunk_len = self.settings.faults.len().div_ceil(2);
        while chunk_len > 0 {
            let mut position = 0;
            while position < self.settings.faults.len() {
                let mut faults: Vec<FaultKind> = self.settings.faults.clone();
                faults.drain(position..(position + chunk_len).min(faults.len()));
                if !self.try_smaller(Settings { faults, ..self.settings.clone() }, rerun) {
                    position += chunk_len;
                }
            }
            chunk_len /= 2;
        }
    }

    fn shrink_operations(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        let (mut low, mut high) = (0, self.settings.operations);
        while low + 1 < high {
            let operation_count = low + (high - low) / 2;
            if self.try_smaller(
                Settings { operations: operation_count, ..self.settings.clone() },
                rerun,
            ) {
                high = operation_count;
            } else {
                low = operation_count;
            }
        }
    }

    fn shrink_nodes(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        for node_count in 2..self.outcome.nodes {
            if self
                .try_smaller(Settings { nodes: Some(node_count), ..self.settings.clone() }, rerun)
            {
                return;
            }
        }
    }
}
