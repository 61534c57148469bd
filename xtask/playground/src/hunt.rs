//! Searches simulator seeds for failures, minimises them, and prepares them for display.

use crate::{
    live::{ViewChange, ViewRecorder, watcher},
    shown::PlaygroundAlgorithm,
    view::{Event, millis},
};
use consensus_core::{
    fault::FaultKind,
    sim::{Outcome, RunOptions, Settings, minimise, simulate},
};
use serde::Serialize;
use std::{cell::RefCell, rc::Rc};

/// The maximum number of events shown for a seed. If there are more, the last ones are kept.
const EVENTS_MAX: usize = 12_000;

/// A seed and the settings of its run.
#[derive(Clone, Debug)]
pub(crate) struct SeedConfig {
    pub(crate) number: u64,
    pub(crate) settings: Settings,
    pub(crate) bug: Option<String>,
}

impl SeedConfig {
    /// Reads `seed=7 nodes=3 operations=20 faults=kill,cut planted=VoteBeforeDisk`.
    pub(crate) fn parse(arguments: &[&str]) -> Result<Self, String> {
        let mut seed = Self { number: 1, settings: Settings::default(), bug: None };
        for argument in arguments {
            let (name, value) = argument.split_once('=').unwrap_or((argument, ""));
            let parse_number = || value.parse().map_err(|_| format!("`{value}` is not a number"));
            match name {
                "seed" => seed.number = parse_number()?,
                "nodes" => seed.settings.nodes = Some(parse_number()? as usize),
                "operations" => seed.settings.operations = parse_number()?,
                "faults" if value == "none" => seed.settings.faults = Vec::new(),
                "faults" => {
                    let kinds = FaultKind::list(value).map_err(|error| error.to_string())?;
                    seed.settings.faults = kinds;
                }
                "planted" => seed.bug = Some(value.to_owned()),
                _ => return Err(format!("`{name}` is not a setting of a seed")),
            }
        }
        Ok(seed)
    }

    fn to_arguments(&self) -> String {
        let defaults = Settings::default();
        let mut args = format!("seed={}", self.number);
        if let Some(nodes) = self.settings.nodes {
            args += &format!(" nodes={nodes}");
        }
        if self.settings.operations != defaults.operations {
            args += &format!(" operations={}", self.settings.operations);
        }
        if self.settings.faults != defaults.faults {
            let faults: Vec<_> = self.settings.faults.iter().map(|f| f.word()).collect();
            let faults = if faults.is_empty() { vec!["none"] } else { faults };
            args += &format!(" faults={}", faults.join(","));
        }
        if let Some(bug) = &self.bug {
            args += &format!(" planted={bug}");
        }
        args
    }

    fn run<A: PlaygroundAlgorithm>(
        &self,
        view_recorder: Option<&Rc<RefCell<ViewRecorder>>>,
    ) -> Outcome {
        let plant_bug = |options: &mut A::Options| {
            if let Some(bug) = &self.bug {
                // The name has already been validated.
                let _ = A::plant(options, bug);
            }
        };
        let mut options = RunOptions::<A>::new(&self.settings).with_adjustment(plant_bug);
        if let Some(mut watch) = view_recorder.map(watcher::<A>) {
            options = options.with_watch(move |_, world, node| watch(world, node));
        }
        simulate(self.number, options).outcome
    }
}

/// Result of running some seeds.
#[derive(Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SearchResult {
    /// The arguments that replay the minimised seed.
    #[serde(skip_serializing_if = "Option::is_none")]
    replay_arguments: Option<String>,
    /// The original seed, before minimisation.
    #[serde(skip_serializing_if = "Option::is_none")]
    original_seed: Option<u64>,
    property: String,
    detail: String,
}

/// Runs one seed. If it breaks a property, it is minimised.
pub(crate) fn run_and_minimise_seed<A: PlaygroundAlgorithm>(
    seed: &SeedConfig,
) -> Result<SearchResult, String> {
    if let Some(bug) = &seed.bug {
        A::plant(&mut A::Options::default(), bug)?;
    }
    let outcome = seed.run::<A>(None);
    let violation_found = outcome.violation.clone();
    let Some(violation) = violation_found.filter(|violation| violation.property != "liveness")
    else {
        return Ok(SearchResult {
            replay_arguments: None,
            original_seed: None,
            property: String::new(),
            detail: String::new(),
        });
    };
    let rerun = |settings: &Settings| {
        let smaller_seed = SeedConfig { settings: settings.clone(), ..seed.clone() };
        smaller_seed.run::<A>(None)
    };
    let minimal = minimise(&seed.settings, &rerun);
    let minimal_settings =
        minimal.map_or_else(|| seed.settings.clone(), |minimal| minimal.settings);
    let minimal_seed =
        SeedConfig { settings: Settings { trace: false, ..minimal_settings }, ..seed.clone() };
    Ok(SearchResult {
        replay_arguments: Some(minimal_seed.to_arguments()),
        original_seed: Some(seed.number),
        property: violation.property.to_owned(),
        detail: violation.detail,
    })
}

/// A whole run of a seed.
#[derive(Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SeedReplay {
    now_ms: f64,
    node_count: u16,
    /// Events at the beginning that were left out.
    skipped_event_count: usize,
    events: Vec<Event>,
    changes: Vec<ViewChange>,
    seed_arguments: String,
    /// The settings that the seed chose at random.
    random_settings: String,
    operation_count: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    property: Option<String>,
    detail: String,
    is_violation_expected: bool,
}

/// Runs a seed and shows it.
pub(crate) fn replay_seed<A: PlaygroundAlgorithm>(seed: &SeedConfig) -> Result<SeedReplay, String> {
    if let Some(bug) = &seed.bug {
        A::plant(&mut A::Options::default(), bug)?;
    }
    let view_recorder = Rc::default();
    let traced_seed =
        SeedConfig { settings: Settings { trace: true, ..seed.settings.clone() }, ..seed.clone() };
    let outcome = traced_seed.run::<A>(Some(&view_recorder));
    let skipped_event_count = outcome.trace.len().saturating_sub(EVENTS_MAX);
    let is_violation_expected = outcome.expected.is_some();
    let violation = outcome.violation.or(outcome.expected);
    let now_nanos = outcome.trace.last().map_or(0, |event| event.at.as_nanos());
    Ok(SeedReplay {
        now_ms: millis(now_nanos),
        node_count: outcome.nodes as u16,
        skipped_event_count,
        events: outcome.trace[skipped_event_count..].iter().map(Event::of).collect(),
        changes: std::mem::take(&mut view_recorder.borrow_mut().changes),
        seed_arguments: seed.to_arguments(),
        random_settings: outcome.drawn,
        operation_count: outcome.operations,
        property: violation.as_ref().map(|v| v.property.to_owned()),
        detail: violation.map_or(String::new(), |v| v.detail),
        is_violation_expected,
    })
}
