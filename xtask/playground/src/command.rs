//! Commands of the page, one per call: a verb and its arguments on the first line, a scenario or a step below.

use crate::{
    hunt::{self, SeedConfig},
    live::{LiveRun, Run},
    planted,
    shown::PlaygroundAlgorithm,
};
use consensus_core::{Invariants, Wire};
use serde::Serialize;
use std::{cell::RefCell, collections::BTreeMap, time::Duration};

thread_local! {
    /// The open runs, by the names that the page gave them.
    static RUNS: RefCell<BTreeMap<String, Box<dyn Run>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Calls a generic function for the algorithm of this name.
macro_rules! for_algorithm {
    ($name:expr, $function:ident($($argument:expr),*)) => {
        match $name {
            "paxos" => $function::<paxos::Paxos>($($argument),*),
            "multipaxos" => $function::<multipaxos::MultiPaxos>($($argument),*),
            "raft" => $function::<raft::Raft>($($argument),*),
            "twophase" => $function::<twophase::TwoPhase>($($argument),*),
            "threephase" => $function::<threephase::ThreePhase>($($argument),*),
            name => Err(format!("`{name}` is not an algorithm; choose from {}", ALGORITHMS.join(", "))),
        }
    };
}

const ALGORITHMS: [&str; 5] = ["paxos", "multipaxos", "raft", "twophase", "threephase"];

/// Facts about an algorithm that the page needs before it runs one.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AlgorithmInfo {
    name: &'static str,
    /// Kinds of message.
    message_kinds: &'static [&'static str],
    bugs: Vec<Bug>,
    properties: Vec<Property>,
}

#[derive(Serialize)]
struct Bug {
    name: String,
    description: &'static str,
    source: &'static str,
}

#[derive(Serialize)]
struct Property {
    name: &'static str,
    definition: &'static str,
    source: &'static str,
}

fn describe_algorithm<A: PlaygroundAlgorithm>() -> Result<AlgorithmInfo, String> {
    let bugs = A::bugs().into_iter().filter_map(|name| {
        let (description, source) = planted::bug(A::NAME, &name)?;
        Some(Bug { name, description, source })
    });
    let properties = A::Invariants::PROPERTIES.iter().copied();
    let properties = properties.chain(["linearizability", "panic"]).map(|name| {
        let (definition, source) = planted::property(A::NAME, name);
        Property { name, definition, source }
    });
    Ok(AlgorithmInfo {
        name: A::NAME,
        message_kinds: A::Message::KINDS,
        bugs: bugs.collect(),
        properties: properties.collect(),
    })
}

fn open_run<A: PlaygroundAlgorithm>(script: &str) -> Result<Box<dyn Run>, String> {
    Ok(Box::new(LiveRun::<A>::new(script)))
}

fn to_json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| error.to_string())
}

/// Calls a function with the run of this name.
fn with_run<T>(name: &str, action: impl FnOnce(&mut Box<dyn Run>) -> T) -> Result<T, String> {
    RUNS.with_borrow_mut(|runs| {
        let run = runs.get_mut(name).ok_or_else(|| format!("there is no run `{name}`"))?;
        Ok(action(run))
    })
}

fn parse_millis(millis: &str) -> Result<Duration, String> {
    let millis: f64 = millis.parse().map_err(|_| format!("`{millis}` is not a duration"))?;
    // Whole microseconds: the precision of scenario files.
    Ok(Duration::from_micros((millis.max(0.0) * 1_000.0).round() as u64))
}

fn execute(command: &str) -> Result<String, String> {
    let (head, body) = command.split_once('\n').unwrap_or((command, ""));
    let words: Vec<&str> = head.split_whitespace().collect();
    match words.as_slice() {
        ["known"] => {
            let descriptions =
                ALGORITHMS.iter().map(|name| for_algorithm!(*name, describe_algorithm()));
            to_json(&descriptions.collect::<Result<Vec<_>, _>>()?)
        }
        ["open", run_name, algorithm] => {
            let live_run = for_algorithm!(*algorithm, open_run(body))?;
            RUNS.with_borrow_mut(|runs| runs.insert((*run_name).to_owned(), live_run));
            to_json(&with_run(run_name, |run| run.take_updates())?)
        }
        ["play", run_name] => to_json(&with_run(run_name, |run| {
            body.lines().for_each(|line| run.play(line));
            run.take_updates()
        })?),
        ["pass", run_name, millis] => {
            let duration = parse_millis(millis)?;
            to_json(&with_run(run_name, |run| {
                run.pass(duration);
                run.take_updates()
            })?)
        }
        ["script", run_name] => to_json(&with_run(run_name, |run| run.script())?),
        ["until", run_name, millis] => {
            let time = parse_millis(millis)?;
            to_json(&with_run(run_name, |run| run.script_until(time))?)
        }
        ["transcript", run_name] => to_json(&with_run(run_name, |run| run.transcript())?),
        ["hunt", algorithm, seed_arguments @ ..] => {
            let seed = SeedConfig::parse(seed_arguments)?;
            to_json(&for_algorithm!(*algorithm, run_and_minimise_seed(&seed))?)
        }
        ["seed", algorithm, seed_arguments @ ..] => {
            let seed = SeedConfig::parse(seed_arguments)?;
            to_json(&for_algorithm!(*algorithm, replay_seed(&seed))?)
        }
        _ => Err(format!("`{head}` is not a command")),
    }
}

fn run_and_minimise_seed<A: PlaygroundAlgorithm>(
    seed: &SeedConfig,
) -> Result<hunt::SearchResult, String> {
    hunt::run_and_minimise_seed::<A>(seed)
}

fn replay_seed<A: PlaygroundAlgorithm>(seed: &SeedConfig) -> Result<hunt::SeedReplay, String> {
    hunt::replay_seed::<A>(seed)
}

/// Executes a command and returns JSON; `{"error": "…"}` on failure.
#[must_use]
pub fn respond(command: &str) -> String {
    execute(command).unwrap_or_else(|error| {
        let error = BTreeMap::from([("error", error)]);
        to_json(&error).unwrap_or_default()
    })
}
