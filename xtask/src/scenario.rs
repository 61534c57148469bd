//! `cargo xtask scenario`: runs scenarios step by step.

mod annotate;
mod names;

use crate::{
    cluster::root_dir,
    exit_status::{DONE, FAILED, refusal, refused},
    flags::ScenarioFlags,
    playground::InitialView,
};
use anyhow::Context as _;
use consensus_core::{
    Algorithm,
    sim::scenario::{
        self, CommitWords, LogWords, RegisterWords, ScenarioError, Transcript, Words, play_with,
    },
    sorted::SortedSet,
    text,
};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// An algorithm that can run scenarios.
trait Playable: Algorithm {
    /// The scenario vocabulary of its contract.
    type Words: Words<Self>;
    /// Sets an option by the name that the `nodes` step uses.
    fn set(options: &mut Self::Options, name: &str, value: &str) -> Result<(), String>;
}

macro_rules! impl_playable {
    ($($algorithm:ty, $options:ty, $words:ty;)*) => {
        $(impl Playable for $algorithm {
            type Words = $words;
            fn set(options: &mut Self::Options, name: &str, value: &str) -> Result<(), String> {
                if name == "planted" {
                    return Err("planted bugs run only in the playground".to_owned());
                }
                <$options>::set(options, name, value)
            }
        })*
        /// One player per algorithm.
        const PLAYERS: &[Player] = &[$(Player::of::<$algorithm>()),*];
    };
}

impl_playable! {
    paxos::Paxos, paxos::Options, RegisterWords;
    multipaxos::MultiPaxos, multipaxos::Options, LogWords;
    raft::Raft, raft::Options, LogWords;
    twophase::TwoPhase, twophase::Options, CommitWords;
    threephase::ThreePhase, threephase::Options, CommitWords;
}

/// A type-erased algorithm that can run scenarios.
#[derive(Clone, Copy, Debug)]
struct Player {
    /// The algorithm's name, which is also its crate's directory.
    name: &'static str,
    play: fn(&str) -> Result<Transcript, ScenarioError>,
    /// Returns an error for each line that cannot be parsed.
    parse_errors: fn(&str) -> Vec<ScenarioError>,
}

impl Player {
    const fn of<P: Playable>() -> Self {
        Self {
            name: P::NAME,
            play: |text| play_with::<P, P::Words>(text, &P::set),
            parse_errors: |text| scenario::unreadable::<P, P::Words>(text, &P::set),
        }
    }
}

/// The directory of the playground's stories.
const STORIES_DIR: &str = "xtask/playground/stories";

/// One scenario on one algorithm.
struct Scenario {
    /// The name on the command line, which is the file's stem.
    name: String,
    file: PathBuf,
    player: Player,
    /// The steps, without the expected transcript.
    script: String,
}

impl Scenario {
    fn new(file: &Path, player: Player, script: &str) -> Self {
        Self {
            name: file.file_stem().unwrap_or_default().to_string_lossy().into(),
            file: file.to_owned(),
            player,
            script: script.to_owned(),
        }
    }

    /// The first comment of the script.
    fn title(&self) -> &str {
        let first_line = self.script.lines().next().unwrap_or_default();
        first_line.trim_start_matches(['#', ' '])
    }

    /// The comments at the top of the script.
    fn description(&self) -> String {
        let lines = self.script.lines();
        let lines = lines.take_while(|line| line.starts_with('#'));
        lines.map(|line| format!("{line}\n")).collect()
    }

    /// Inserts the algorithm's name into `file`: `story-raft.svg`.
    fn path_with_algorithm(&self, file: &Path) -> PathBuf {
        let mut name = file.file_stem().unwrap_or_default().to_owned();
        name.push(format!("-{}", self.player.name));
        if let Some(extension) = file.extension() {
            name.push(".");
            name.push(extension);
        }
        file.with_file_name(name)
    }

    /// Runs the scenario, if every line parses.
    fn play(&self) -> anyhow::Result<Result<Transcript, ScenarioError>> {
        match &(self.player.parse_errors)(&self.script)[..] {
            [] => Ok((self.player.play)(&self.script)),
            [first_error, other_errors @ ..] => {
                let (file, line) = (self.file.display(), first_error.line);
                let mut message =
                    format!("{file}:{line}: `{}`: {}", first_error.text, first_error.reason);
                if !other_errors.is_empty() {
                    let line_numbers: Vec<_> =
                        other_errors.iter().map(|error| error.line.to_string()).collect();
                    message
                        .push_str(&format!("; nor can line {} be read", line_numbers.join(", ")));
                }
                Err(refusal(message))
            }
        }
    }
}

/// Runs `scenario`.
pub(crate) fn run(flags: &ScenarioFlags) -> anyhow::Result<u8> {
    let all_scenarios = find_scenarios(&root_dir())?;
    if flags.name == "list" {
        if flags.svg.is_some() {
            return Err(refusal("--svg draws one scenario; name it"));
        }
        if flags.playground.is_some() {
            return Err(refusal("--playground opens one scenario; name it"));
        }
        for scenario in &all_scenarios {
            crate::output::showln!(
                "{:10} {:44} {}",
                scenario.player.name,
                scenario.name,
                scenario.title()
            );
        }
        return Ok(DONE);
    }
    let file_scenarios = load_if_path(&all_scenarios, &flags.name)?;
    let selected_scenarios = match &file_scenarios {
        Some(scenarios) => scenarios.iter().collect(),
        None => select_scenarios(&all_scenarios, &flags.name)?,
    };
    let has_several_files = selected_scenarios.windows(2).any(|pair| pair[0].file != pair[1].file);
    if flags.svg.is_some() && has_several_files {
        return Err(refusal("--svg draws one scenario; name it"));
    }
    if let Some(file) = &flags.playground {
        let initial_view = initial_view_of(&selected_scenarios)?;
        crate::playground::write(file, &initial_view)?;
    }
    // One scenario may run on several algorithms.
    let compares_algorithms = selected_scenarios.len() > 1 && !has_several_files;
    let mut status = DONE;
    for (index, scenario) in selected_scenarios.into_iter().enumerate() {
        let result = scenario.play()?;
        if flags.name != "all" && index == 0 {
            crate::output::showln!("{}", scenario.description());
        }
        if compares_algorithms {
            crate::output::showln!("on {}:", scenario.player.name);
        }
        let svg_path = flags.svg.as_ref().map(|file| match compares_algorithms {
            true => scenario.path_with_algorithm(file),
            false => file.clone(),
        });
        match result {
            Ok(transcript) => {
                print_transcript(scenario, &transcript, flags);
                if let Some(file) = svg_path {
                    bench::report::write(&file, &transcript.svg()).map_err(refused)?;
                    crate::output::eshowln!("wrote {}", file.display());
                }
            }
            Err(error) => {
                status = FAILED;
                crate::output::show!("{}", error.transcript);
                let (file, name) = (scenario.file.display(), scenario.player.name);
                crate::output::showln!("FAILED {file} ({name}): {error}");
                if let Some(file) = svg_path {
                    let stale_note = match file.exists() {
                        true => "; the file has an earlier drawing",
                        false => "",
                    };
                    crate::output::eshowln!(
                        "{} is not drawn, because the scenario failed{stale_note}",
                        file.display()
                    );
                }
            }
        }
    }
    Ok(status)
}

/// The initial content of a playground page: one scenario on one or two algorithms.
fn initial_view_of(selected_scenarios: &[&Scenario]) -> anyhow::Result<InitialView> {
    match selected_scenarios {
        [first, others @ ..] if others.len() < 2 && others.iter().all(|o| o.file == first.file) => {
            Ok(InitialView::Scenario {
                name: first.name.clone(),
                title: first.title().to_owned(),
                algorithms: selected_scenarios.iter().map(|s| s.player.name.to_owned()).collect(),
                text: first.script.clone(),
            })
        }
        _ => Err(refusal("--playground opens one scenario; name it")),
    }
}

/// Prints a scenario's transcript or, for `all`, a one-line summary.
fn print_transcript(scenario: &Scenario, transcript: &Transcript, flags: &ScenarioFlags) {
    if flags.name == "all" {
        crate::output::showln!("ok     {:44} {}", scenario.name, scenario.title());
        return;
    }
    let annotated_transcript =
        annotate::annotate(&scenario.script, scenario.player.name, &transcript.to_string());
    crate::output::showln!("{annotated_transcript}");
}

/// Loads the file at path `name`, once per algorithm that runs it. `None` if `name` is a scenario
/// name rather than a path.
fn load_if_path(all_scenarios: &[Scenario], name: &str) -> anyhow::Result<Option<Vec<Scenario>>> {
    let path = Path::new(name);
    let is_path = path.components().count() > 1 || path.extension().is_some() || path.is_file();
    if !is_path || name == "all" || all_scenarios.iter().any(|scenario| scenario.name == name) {
        return Ok(None);
    }
    let scenarios = load_scenarios(path)?;
    let lines = scenarios.iter().flat_map(|candidate| candidate.script.lines());
    let mut lines = lines.map(str::trim);
    if lines.all(|line| line.is_empty() || line.starts_with('#')) {
        return Err(refusal(format!(
            "{name} holds no step; `cargo xtask scenario list` names examples"
        )));
    }
    Ok(Some(scenarios))
}

/// Loads a scenario file, once per algorithm that runs it.
fn load_scenarios(file: &Path) -> anyhow::Result<Vec<Scenario>> {
    let text = read(file)?;
    let algorithm_names = PLAYERS.iter().map(|player| player.name).collect::<Vec<_>>();
    let script = names::resolve_script(file, scenario::script(&text), &algorithm_names)?;
    let scenario_on = |player: Player| Scenario::new(file, player, &script);
    Ok(players_for_file(file, &script).into_iter().map(scenario_on).collect())
}

/// The algorithms that run a file: those it names, else that of its crate, else those that can
/// parse the most of its lines.
fn players_for_file(path: &Path, script: &str) -> Vec<Player> {
    let declared_players = script.lines().find_map(|line| {
        let listed_algorithms = line.strip_prefix("algorithm ")?.split('#').next()?;
        let find_player = |name| PLAYERS.iter().find(|player| player.name == name).copied();
        Some(listed_algorithms.split(' ').filter_map(find_player).collect())
    });
    let testdata_dir = path.parent().filter(|directory| directory.ends_with("testdata"));
    let crate_players = testdata_dir.and_then(|directory| {
        let name = directory.parent()?.file_name()?;
        let player = PLAYERS.iter().find(|player| name == player.name)?;
        Some(vec![*player])
    });
    if let Some(players) = declared_players.or(crate_players) {
        return players;
    }
    let error_count = |player: &Player| (player.parse_errors)(script).len();
    let fewest_errors = PLAYERS.iter().map(error_count).min();
    let best_players = PLAYERS.iter().filter(|player| Some(error_count(player)) == fewest_errors);
    best_players.copied().collect()
}

/// The text of a scenario file.
fn read(file: &Path) -> anyhow::Result<String> {
    let read_error = || format!("cannot read {}", file.display());
    let bytes = fs::read(file).with_context(read_error).map_err(refused)?;
    text::read(&bytes).with_context(read_error).map_err(refused)
}

/// The scenarios that `name` selects: all of them, an exact match, or a unique prefix match.
fn select_scenarios<'a>(
    all_scenarios: &'a [Scenario],
    name: &str,
) -> anyhow::Result<Vec<&'a Scenario>> {
    if name == "all" {
        return Ok(all_scenarios.iter().collect());
    }
    let exact_matches: Vec<_> =
        all_scenarios.iter().filter(|scenario| scenario.name == name).collect();
    let prefix_matches: Vec<_> =
        all_scenarios.iter().filter(|scenario| scenario.name.starts_with(name)).collect();
    let is_single_file = |matches: &[&Scenario]| {
        let files = matches.iter().map(|scenario| &scenario.file);
        files.collect::<SortedSet<_>>().len() == 1
    };
    match (&exact_matches[..], &prefix_matches[..]) {
        (matches, _) if is_single_file(matches) => Ok(exact_matches),
        ([], matches) if is_single_file(matches) => Ok(prefix_matches),
        ([], []) => Err(refusal(format!(
            "no scenario is called `{name}`; `cargo xtask scenario list` names all"
        ))),
        _ => Err(refusal(format!(
            "`{name}` could be any of {}",
            prefix_matches
                .iter()
                .map(|scenario| scenario.name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        ))),
    }
}

/// All scenarios in the source tree, by directory and then by name.
fn find_scenarios(root: &Path) -> anyhow::Result<Vec<Scenario>> {
    let mut found_scenarios = Vec::new();
    let directories = PLAYERS.iter().map(|player| root.join(player.name).join("testdata"));
    for directory in directories.chain([root.join(STORIES_DIR)]) {
        for file in scenario_files(&directory).map_err(refused)? {
            found_scenarios.extend(load_scenarios(&file)?);
        }
    }
    Ok(found_scenarios)
}

/// The playground's stories, each as one script for all the algorithms that it covers.
pub(crate) fn stories(root: &Path) -> anyhow::Result<Vec<InitialView>> {
    let load = |file: PathBuf| initial_view_of(&load_scenarios(&file)?.iter().collect::<Vec<_>>());
    let files = scenario_files(&root.join(STORIES_DIR)).map_err(refused)?;
    files.into_iter().map(load).collect()
}

fn scenario_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| {
        format!("cannot read {}; run inside the source tree", directory.display())
    })?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = paths.collect::<Result<Vec<_>, _>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests;
