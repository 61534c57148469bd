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
    let mut line = format!("cargo xtask sim --algorithm {algorithm} --seed {seed}");
    if let Some(nodes) = settings.nodes {
        line.push_str(&format!(" --nodes {nodes}"));
    }
    if settings.operations != defaults.operations {
        line.push_str(&format!(" --operations {}", settings.operations));
    }
    if settings.faults != KINDS {
        let words: Vec<_> = settings.faults.iter().map(ToString::to_string).collect();
        let words = if words.is_empty() {
            String::from("none")
        } else {
            words.join(",")
        };
        line.push_str(&format!(" --faults {words}"));
    }
    line
}

/// Shrinks a failing run. `rerun` reruns the same seed with different settings. Each fault kind has
/// its own random stream, so kinds that play no part in the failure can be removed.
///
/// Returns `None` if the run does not fail with `settings`.
#[must_use]
pub fn minimise(settings: &Settings, rerun: &dyn Fn(&Settings) -> Outcome) -> Option<Minimal> {
    let mut best = Shrinker {
        settings: Settings {
            trace: false,
            ..settings.clone()
        },
        outcome: rerun(settings),
        property: "",
        tried: 1,
    };
    best.property = best.outcome.violation.as_ref()?.property;
    // Start from the fault kinds that this run actually drew. A subset of the default list would
    // count as an explicit request, and enable kinds outside the algorithm's assumptions.
    if let Some(drawn) = best.outcome.drawn_faults() {
        best.settings.faults = drawn;
    }
    best.faults(rerun);
    best.operations(rerun);
    best.nodes(rerun);
    best.faults(rerun);
    let settings = Settings {
        trace: true,
        ..best.settings
    };
    let outcome = rerun(&settings);
    Some(Minimal {
        settings,
        outcome,
        tried: best.tried + 1,
    })
}

struct Shrinker {
    settings: Settings,
    outcome: Outcome,
    property: &'static str,
    tried: u32,
}

impl Shrinker {
    /// Adopts `smaller` if it violates the same property in no more events.
    fn try_smaller(&mut self, smaller: Settings, rerun: &dyn Fn(&Settings) -> Outcome) -> bool {
        self.tried += 1;
        let outcome = rerun(&smaller);
        let breaks = outcome
            .violation
            .as_ref()
            .map(|violation| violation.property);
        if breaks != Some(self.property) || outcome.events > self.outcome.events {
            return false;
        }
        self.settings = smaller;
        self.outcome = outcome;
        true
    }

    /// Removes fault kinds in halves first, down to one at a time.
    fn faults(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        let mut piece = self.settings.faults.len().div_ceil(2);
        while piece > 0 {
            let mut position = 0;
            while position < self.settings.faults.len() {
                let mut faults: Vec<FaultKind> = self.settings.faults.clone();
                faults.drain(position..(position + piece).min(faults.len()));
                if !self.try_smaller(
                    Settings {
                        faults,
                        ..self.settings.clone()
                    },
                    rerun,
                ) {
                    position += piece;
                }
            }
            piece /= 2;
        }
    }

    fn operations(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        let (mut low, mut high) = (0, self.settings.operations);
        while low + 1 < high {
            let operations = low + (high - low) / 2;
            if self.try_smaller(
                Settings {
                    operations,
                    ..self.settings.clone()
                },
                rerun,
            ) {
                high = operations;
            } else {
                low = operations;
            }
        }
    }

    fn nodes(&mut self, rerun: &dyn Fn(&Settings) -> Outcome) {
        for nodes in 2..self.outcome.nodes {
            if self.try_smaller(
                Settings {
                    nodes: Some(nodes),
                    ..self.settings.clone()
                },
                rerun,
            ) {
                return;
            }
        }
    }
}
