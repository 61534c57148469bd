//! `cargo xtask sim`: runs seeds through the simulator.

mod json;
mod seeds;
mod whole_node;

use crate::{
    algorithms::{self, Catalogue},
    exit_status::{DONE, FAILED, one_line, refusal},
    flags::{Coordinator, SimFlags},
    playground::{self, InitialView},
    progress::Progress,
    variant::{self, Defaults, Options, Variant},
};
use bench::{
    algorithms::{Registry, Visitor},
    harness::Load,
    ready_made,
    replicated::{OverRaft, OverShards},
};
use consensus_core::{
    Algorithm as _,
    fault::{FaultError, FaultKind},
    runtime::Runnable,
    sim::{Chance, KINDS, Settings},
};
use json::{Assumptions, Run, Simulation, WholeNode};
use seeds::SeedTotals;
use std::{any::Any, collections::BTreeMap, ops::Range, rc::Rc, time::Duration};
use twophase::TwoPhase;
use whole_node::Launcher;

/// Runs `sim`.
pub(crate) fn command<R: Registry>(flags: &SimFlags) -> anyhow::Result<u8> {
    let supported_faults =
        if flags.whole_node { whole_node::fault_kinds() } else { KINDS.to_vec() };
    let settings = Settings {
        nodes: flags.nodes.map(usize::from),
        operations: flags.operations.into(),
        faults: parse_fault_kinds(flags.faults.as_deref(), supported_faults)?,
        trace: flags.trace,
        ..Settings::default()
    };
    if flags.first_seed.checked_add(flags.seeds).is_none() {
        return Err(refusal(format!(
            "--first-seed: the last seed must be below {}; choose a lower one, or fewer --seeds",
            u64::MAX
        )));
    }
    let catalogue = Catalogue::of::<R>();
    let mut variants = catalogue.variants(&flags.algorithm, Defaults::Keep)?;
    let mut selected_algorithms = algorithms::distinct_algorithms(&variants);
    if let Some(groups) = flags.groups {
        let contract = |name: &str| catalogue.contract(name);
        selected_algorithms = algorithms::filter_supporting_groups(
            groups.into(),
            (&flags.algorithm, &selected_algorithms),
            contract,
        )?;
    }
    check_coordinator_placement(flags, &selected_algorithms)?;
    variants.retain(|variant| selected_algorithms.contains(&variant.algorithm));
    for variant in &variants {
        check_options(flags, variant, catalogue)?;
    }
    if flags.whole_node {
        crate::proc::raise_open_files_limit();
        if whole_node::concurrent_seeds_max() == 0 {
            return Err(refusal(format!(
                "--whole-node needs {} open files: raise the limit with `ulimit -n`",
                whole_node::OPEN_FILES_PER_SEED
            )));
        }
    }
    let mut simulation = Simulation::default();
    for variant in &variants {
        let name = variant.algorithm;
        let mut algorithm_run = AlgorithmRun {
            flags,
            options: &variant.options,
            settings: &settings,
            results: Vec::new(),
            machine_error: None,
        };
        match flags.coordinator {
            _ if flags.shards.is_some() => algorithm_run.simulate::<OverShards>(),
            Coordinator::Replicated => algorithm_run.simulate::<OverRaft>(),
            Coordinator::Together | Coordinator::Apart => {
                R::named(name, &mut algorithm_run);
            }
        }
        if let Some(error) = algorithm_run.machine_error {
            return Err(refusal(error));
        }
        simulation.runs.append(&mut algorithm_run.results);
    }
    if flags.json {
        crate::output::showln!("{}", serde_json::to_string_pretty(&simulation)?);
    }
    let violations = simulation.runs.iter().flat_map(|run| &run.violations);
    let mut status = DONE;
    for violation in violations {
        crate::output::eshowln!(
            "violated: {}; replay: {}",
            violation.property,
            violation.replay_command
        );
        status = FAILED;
    }
    let needs_replay = status == FAILED || flags.seed.is_some();
    if flags.whole_node && needs_replay && !net_quic::simulation::Simulation::REPLAYS_EXACTLY {
        crate::output::eshowln!(
            "note: this build does not replay whole-node seeds exactly; add `--cfg tokio_unstable` \
             to RUSTFLAGS"
        );
    }
    for run in &simulation.runs {
        let missed_situations = run.never_reached().join(", ");
        if flags.requires_full_coverage && !missed_situations.is_empty() {
            crate::output::eshowln!("no seed of {} reached: {missed_situations}", run.algorithm);
            status = FAILED;
        }
        if let Some(reason) = run.inconclusive_reason() {
            crate::output::eshowln!("nothing is shown about {}: {reason}", run.algorithm);
            status = FAILED;
        } else if run.is_without_faults() {
            let (name, kinds) = (&run.algorithm, run.never_injected().join(", "));
            crate::output::eshowln!(
                "nothing is shown about {name} under {kinds}: no such fault was injected"
            );
        }
    }
    if let Some(file) = &flags.playground {
        let initial_view = initial_view_of(flags, &simulation);
        match initial_view.and_then(|initial_view| playground::write(file, &initial_view)) {
            // The exit status is that of the run.
            Err(error) if status == FAILED => {
                crate::output::eshowln!("error: {}", one_line(&error));
            }
            result => result?,
        }
    }
    Ok(status)
}

/// Checks where the coordinator is to run, before anything is simulated.
///
/// # Errors
/// A refusal when one of the chosen algorithms, or the page, has no such coordinator.
fn check_coordinator_placement(
    flags: &SimFlags,
    selected_algorithms: &[&str],
) -> anyhow::Result<()> {
    if flags.shards.is_some() && selected_algorithms != [TwoPhase::NAME] {
        return Err(refusal(
            "--shards: only two-phase commit has shards; add `--algorithm twophase`",
        ));
    }
    let is_supported = match flags.coordinator {
        Coordinator::Together => return Ok(()),
        Coordinator::Apart => false,
        Coordinator::Replicated => selected_algorithms.iter().all(|name| *name == "twophase"),
    };
    if !is_supported {
        return Err(refusal(
            "--coordinator: a simulation runs twophase `replicated`, and everything `together`",
        ));
    }
    if flags.playground.is_some() {
        return Err(refusal("--playground: the page has no replicated coordinator"));
    }
    Ok(())
}

/// Checks the options of a variant, before anything is simulated.
fn check_options(flags: &SimFlags, variant: &Variant, catalogue: Catalogue) -> anyhow::Result<()> {
    if variant.options.is_empty() {
        return Ok(());
    }
    let is_plain = flags.shards.is_none() && flags.coordinator == Coordinator::Together;
    if !is_plain || flags.playground.is_some() {
        return Err(refusal(format!(
            "{variant}: options cannot be combined with --shards, --coordinator or --playground"
        )));
    }
    if flags.nodes.is_none() && variant::sets_quorums(&variant.options) {
        return Err(refusal(format!(
            "{variant}: quorum sizes depend on the size of the cluster; add --nodes"
        )));
    }
    catalogue.validate(variant.algorithm, &variant.options, flags.nodes.unwrap_or(3))
}

/// The run at which the playground opens: that of the first algorithm whose seed violated a property, or the
/// first.
fn initial_view_of(flags: &SimFlags, simulation: &Simulation) -> anyhow::Result<InitialView> {
    let has_violations =
        |run: &&Run| !run.violations.is_empty() || !run.expected_violations.is_empty();
    let run = simulation.runs.iter().find(has_violations).or(simulation.runs.first());
    let run = run.ok_or_else(|| refusal("--playground: nothing was run"))?;
    let mut args = format!("seed={}", flags.seed.unwrap_or(1));
    if let Some(nodes) = flags.nodes {
        args.push_str(&format!(" nodes={nodes}"));
    }
    args.push_str(&format!(" operations={}", flags.operations));
    if flags.faults.is_some() {
        let faults =
            format_fault_kinds(&parse_fault_kinds(flags.faults.as_deref(), KINDS.to_vec())?);
        args.push_str(&format!(" faults={faults}"));
    }
    Ok(InitialView::Seed { algorithm: run.algorithm.clone(), arguments: args })
}

/// Reads `--faults`.
fn parse_fault_kinds(
    list: Option<&str>,
    supported_faults: Vec<FaultKind>,
) -> anyhow::Result<Vec<FaultKind>> {
    let Some(list) = list else {
        return Ok(supported_faults);
    };
    if list.trim().eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    let invalid_faults_error =
        |reason: String| refusal(format!("invalid --faults '{list}': {reason}"));
    let kinds = FaultKind::list(list).map_err(|error| {
        let kind_names = supported_faults.iter().map(|kind| kind.word());
        let suggestion = match &error {
            FaultError::UnknownKind(word) => algorithms::meant(word, kind_names),
            _ => String::new(),
        };
        invalid_faults_error(format!("{error}{suggestion}"))
    })?;
    match kinds.iter().find(|kind| !supported_faults.contains(kind)) {
        Some(kind) => Err(invalid_faults_error(format!(
            "{kind} needs real processes; the simulator knows {}",
            supported_faults.iter().map(|kind| kind.word()).collect::<Vec<_>>().join(", ")
        ))),
        None => Ok(kinds),
    }
}

/// These kinds as the text of `--faults`, one word for a shell.
fn format_fault_kinds(kinds: &[FaultKind]) -> String {
    match kinds {
        [] => "none".to_owned(),
        kinds => {
            let kind_names: Vec<_> = kinds.iter().map(|kind| kind.word()).collect();
            kind_names.join(",")
        }
    }
}

/// All seeds of one algorithm.
struct AlgorithmRun<'a> {
    flags: &'a SimFlags,
    /// Options that replace those that a seed draws.
    options: &'a Options,
    settings: &'a Settings,
    results: Vec<Run>,
    /// Why this machine could not run a seed.
    machine_error: Option<String>,
}

impl AlgorithmRun<'_> {
    fn seeds(&self) -> Range<u64> {
        match self.flags.seed {
            Some(seed) => seed..seed.saturating_add(1),
            None => self.flags.first_seed..self.flags.first_seed + self.flags.seeds,
        }
    }

    /// The command that replays one seed exactly as it was run here.
    fn replay_command(&self, algorithm_name: &str, faults: Option<&str>, seed: u64) -> String {
        let mut command_line =
            format!("cargo xtask sim --algorithm {algorithm_name} --seed {seed}");
        if self.flags.whole_node {
            command_line.push_str(" --whole-node");
        }
        if let Some(bug) = self.flags.planted_bug {
            command_line.push_str(&format!(" --plant {}", bug.name()));
        }
        if self.flags.coordinator == Coordinator::Replicated {
            command_line.push_str(" --coordinator replicated");
        }
        if let Some(shards) = self.flags.shards {
            command_line.push_str(&format!(" --shards {shards}"));
        }
        if let Some(groups) = self.flags.groups {
            command_line.push_str(&format!(" --groups {groups}"));
        }
        if let Some(nodes) = self.flags.nodes {
            command_line.push_str(&format!(" --nodes {nodes}"));
        }
        if self.flags.operations != 200 {
            command_line.push_str(&format!(" --operations {}", self.flags.operations));
        }
        if let Some(faults) = faults {
            command_line.push_str(&format!(" --faults {faults}"));
        }
        command_line.push_str(" --trace");
        command_line
    }

    /// Runs all seeds with `settings`; `faults` is the text of `--faults` that has the same effect.
    fn run_seeds<A: Runnable>(
        &mut self,
        settings: &Settings,
        faults: Option<&str>,
        assumptions: Assumptions,
    ) {
        let seeds = self.seeds();
        let seed_count = seeds.end - seeds.start;
        let (shards, groups) = (self.flags.shards, self.flags.groups);
        let name = shards.map_or(A::NAME, |_| TwoPhase::NAME);
        let title = variant::canonical_name(name, self.options);
        let mut progress = Progress::new(&title, seed_count, "seeds");
        let mut totals = SeedTotals::default();
        if faults.is_some() {
            totals.expect_kinds(&settings.faults);
        }
        let elapsed = seeds::run_in_parallel(
            seeds,
            usize::MAX,
            |seed| {
                let adjust_options =
                    |seed_options: &mut A::Options| apply_options::<A>(self.options, seed_options);
                let plain_outcome = match shards {
                    Some(shards) => ready_made::simulate_shards(seed, settings, shards),
                    None => {
                        ready_made::simulate_adjusted::<A>(seed, settings, groups, &adjust_options)
                    }
                };
                let mut operator_stats = None;
                let outcome =
                    seeds::merge_run(plain_outcome, "second run, with an operator", || {
                        let (outcome, stats) = match shards {
                            Some(shards) => {
                                ready_made::simulate_operated_shards(seed, settings, shards)
                            }
                            None => ready_made::simulate_operated::<A>(
                                seed,
                                settings,
                                groups,
                                &adjust_options,
                            )?,
                        };
                        operator_stats = Some(stats);
                        Some(outcome)
                    });
                let outcome = seeds::merge_run(outcome, "last run, under pressure", || {
                    // That run has its own faults, and options such as `backoff=none` give up progress.
                    if faults.is_some() || !self.options.is_empty() {
                        return None;
                    }
                    let adjust_options = |options: &mut A::Options| set_shards(options, shards);
                    ready_made::simulate_under_pressure::<A>(
                        seed,
                        settings,
                        groups,
                        &adjust_options,
                    )
                });
                (outcome, operator_stats)
            },
            |(outcome, operator_stats)| {
                totals.add_operator_stats(operator_stats);
                if self.flags.trace {
                    seeds::show_trace(&outcome, &outcome.trace, self.flags.json);
                }
                totals.add(outcome);
                progress.at(totals.seeds, &format!("{} violations", totals.violations.len()));
            },
        );
        let run = totals
            .finish(name, assumptions, elapsed, |seed| self.replay_command(&title, faults, seed));
        self.report(run, progress);
    }

    /// An algorithm with known failures outside of its assumptions runs there too, unless `--faults` is given.
    fn simulate<A: Runnable>(&mut self) {
        if self.flags.whole_node {
            let (options, shards) = (self.options.clone(), self.flags.shards);
            let adjust_options = move |seed_options: &mut A::Options| {
                apply_options::<A>(&options, seed_options);
                set_shards(seed_options, shards);
            };
            let launcher =
                |nodes, rng: &mut _| whole_node::launcher::<A>(nodes, rng, adjust_options.clone());
            return self.run_whole_node_seeds(A::NAME, &launcher);
        }
        let settings = self.settings.clone();
        let mut options = A::Options::default();
        apply_options::<A>(self.options, &mut options);
        let is_outside_model = |kind: &FaultKind| A::outside(&options).contains(kind);
        // A variant may do without the assumptions, as the quorum mode of 3PC does.
        let is_exempt = !self.options.is_empty() && !PARTITION_FAULTS.iter().any(is_outside_model);
        let fails_outside_model = !A::EXPECTED.is_empty() && !is_exempt;
        if self.flags.faults.is_some() {
            let has_unmodelled_faults =
                fails_outside_model && settings.faults.iter().any(is_outside_model);
            let assumptions = match has_unmodelled_faults {
                true => Assumptions::Outside,
                false => Assumptions::Inside,
            };
            let faults = format_fault_kinds(&settings.faults);
            return self.run_seeds::<A>(&settings, Some(&faults), assumptions);
        }
        self.run_seeds::<A>(&settings, None, Assumptions::Inside);
        // A single seed is replayed without this second run, which needs `--faults`.
        if fails_outside_model && self.flags.seed.is_none() {
            let partition_settings = Settings { faults: PARTITION_FAULTS.to_vec(), ..settings };
            let kind_names = format_fault_kinds(&PARTITION_FAULTS);
            self.run_seeds::<A>(&partition_settings, Some(&kind_names), Assumptions::Outside);
        }
    }
}

impl AlgorithmRun<'_> {
    /// Runs the seeds of `--whole-node`.
    fn run_whole_node_seeds(
        &mut self,
        name: &str,
        launcher: &(dyn Fn(u16, &mut Chance) -> Rc<dyn Launcher> + Sync),
    ) {
        let flags = self.flags;
        let faults = flags.faults.as_ref().map(|_| self.settings.faults.clone());
        let kind_names = faults.as_deref().map(format_fault_kinds);
        let mut totals = SeedTotals::default();
        totals.expect_kinds(faults.as_deref().unwrap_or_default());
        let settings = whole_node::Settings {
            nodes: flags.nodes,
            groups: flags.groups,
            shards: flags.shards,
            operations: flags.operations.into(),
            faults,
            trace: flags.trace,
            planted_bug: flags.planted_bug,
        };
        let name = flags.shards.map_or(name, |_| TwoPhase::NAME);
        let (title, seeds) = (variant::canonical_name(name, self.options), self.seeds());
        let mut progress = Progress::new(&title, seeds.end - seeds.start, "seeds");
        let (mut simulated_time, mut digest) = (Duration::ZERO, 0_u64);
        let mut seeds_by_situation = BTreeMap::<String, u64>::new();
        let elapsed = seeds::run_in_parallel(
            seeds,
            whole_node::concurrent_seeds_max(),
            |seed| whole_node::run(seed, &settings, launcher),
            |result| {
                if flags.trace {
                    seeds::show_trace(&result.outcome, &result.trace, flags.json);
                }
                if let Some(error) = result.machine_error() {
                    self.machine_error =
                        Some(format!("seed {} could not run: {error}", result.outcome.seed));
                    return;
                }
                simulated_time += result.elapsed;
                // A sum, because seeds finish in any order.
                digest = digest.wrapping_add(result.outcome.trace_hash);
                for (situation, is_reached) in result.situations {
                    *seeds_by_situation.entry(situation.to_owned()).or_default() +=
                        u64::from(is_reached);
                }
                totals.add_procedures(result.procedures);
                totals.add(result.outcome);
                progress.at(totals.seeds, &format!("{} violations", totals.violations.len()));
            },
        );
        let assumptions = match totals.expected_violations.is_empty() {
            true => Assumptions::Inside,
            false => Assumptions::Outside,
        };
        let replay = |seed| self.replay_command(&title, kind_names.as_deref(), seed);
        let mut run = totals.finish(name, assumptions, elapsed, replay);
        run.whole_node = Some(WholeNode {
            simulated_seconds: simulated_time.as_secs_f64(),
            real_seconds: elapsed.as_secs_f64(),
            digest: format!("{digest:016x}"),
            seeds_by_situation,
        });
        self.report(run, progress);
    }

    fn report(&mut self, mut run: Run, progress: Progress) {
        (run.shards, run.groups) = (self.flags.shards, self.flags.groups);
        run.options.clone_from(self.options);
        progress.end(&run.summary());
        if !self.flags.json {
            crate::output::show!("{run}");
        }
        self.results.push(run);
    }
}

/// Sets the number of shards if `options` are those of a sharded store.
fn set_shards(options: &mut dyn Any, shards: Option<u16>) {
    type ShardOptions = <OverShards as consensus_core::Algorithm>::Options;
    if let Some((options, shards)) = options.downcast_mut::<ShardOptions>().zip(shards) {
        options.shards = shards;
    }
}

impl Visitor for AlgorithmRun<'_> {
    fn visit<A: Runnable, L: Load<A>>(&mut self) {
        self.simulate::<A>();
    }
}

/// The faults that break only protocols that assume a synchronous network.
const PARTITION_FAULTS: [FaultKind; 2] = [FaultKind::Cut, FaultKind::Isolate];

/// Sets the options of a variant.
fn apply_options<A: Runnable>(options: &Options, target: &mut A::Options) {
    variant::apply::<A>(options, target).expect("options are checked when they are parsed");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds_of(list: Option<&str>) -> anyhow::Result<Vec<FaultKind>> {
        parse_fault_kinds(list, KINDS.to_vec())
    }

    #[test]
    fn fault_list_is_parsed_and_unknown_kinds_are_named() {
        assert_eq!(kinds_of(None).expect("all"), KINDS);
        assert_eq!(kinds_of(Some("none")).expect("calm"), []);
        assert_eq!(kinds_of(Some("drop,kill")).expect("two"), [FaultKind::Drop, FaultKind::Kill]);
        for list in ["drop, kill", " Kill ,cut", "none"] {
            let kinds = kinds_of(Some(list)).expect(list);
            let kind_names = format_fault_kinds(&kinds);
            assert!(!kind_names.contains(' '), "{kind_names}");
            assert_eq!(kinds_of(Some(&kind_names)).expect("it reads back"), kinds);
        }
        for (list, reason) in [("drop,melt", "melt"), ("badcert", "needs real processes")] {
            let error = kinds_of(Some(list)).expect_err(list);
            assert!(error.is::<crate::exit_status::Refusal>());
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
