//! `cluster` command lines as a library call, for `study`.

use super::{
    clusters_dir, directories, environment_of, execute_job,
    hosts::{Hosts, Spec},
    measure::Job,
    plan::{self, Plan},
    prediction,
};
use crate::{
    algorithms::Catalogue,
    exit_status::{one_line, refusal},
    flags::ClusterFlags,
    output::eshowln,
    quoted::quoted,
    variant::Defaults,
};
use bench::report::model::Report;
use consensus_core::Algorithm as _;
use std::time::Duration;

/// The planned runs of one report, without baselines.
pub(crate) struct Batch {
    /// One line for each `cluster` command.
    pub(crate) command: String,
    plans: Vec<Plan>,
    catalogue: Catalogue,
}

impl Batch {
    /// Plans the runs of `cargo xtask cluster` for each list of arguments.
    ///
    /// # Errors
    /// A refusal if the arguments are invalid.
    pub(crate) fn new(
        commands: &[Vec<String>],
        hosts: &[Spec],
        seed: u64,
        catalogue: Catalogue,
    ) -> anyhow::Result<Self> {
        let (mut lines, mut plans) = (Vec::new(), Vec::new());
        for arguments in commands {
            let quoted_args: Vec<_> = arguments.iter().map(|word| quoted(word)).collect();
            lines.push(format!("cargo xtask cluster {} --seed {seed}", quoted_args.join(" ")));
            let flags = parse_flags(arguments)?;
            let variants = catalogue.variants(&flags.algorithm, Defaults::Drop)?;
            let mut command_plans = plan::build_plans(&flags, &variants, &[], hosts, seed)?;
            plan::validate(&mut command_plans, &flags, catalogue)?;
            plans.extend(command_plans);
        }
        // Interleave the repetitions of different commands too.
        plans.sort_by_key(|plan| plan.repetition);
        for plan in &mut plans {
            plan.measures_idle = false;
        }
        Ok(Self { command: lines.join("\n"), plans, catalogue })
    }

    /// The regions of `--regions` and `--nodes-at` among `arguments`, as items of a new `--nodes-at`
    /// that starts with the best region for a leader.
    ///
    /// # Errors
    /// A refusal if the regions are invalid.
    pub(crate) fn best_region_first(arguments: &[String]) -> anyhow::Result<Vec<String>> {
        let flags = parse_flags(arguments)?;
        let plan = &plan::build_plans(&flags, &[raft::Raft::NAME], &[], &[], 0)?[0];
        let region_names = plan.links.region_names();
        let mut region_items: Vec<_> = match &flags.node_regions {
            Some(list) => list.split(',').map(str::to_owned).collect(),
            // A name also matches without its punctuation.
            None => region_names.iter().map(|name| name.replace(',', "")).collect(),
        };
        let best_region = prediction::best_leader(plan).map(|best_region| best_region.region);
        let best_index = region_names.iter().position(|name| Some(name) == best_region.as_ref());
        region_items[..=best_index.unwrap_or(0)].rotate_right(1);
        Ok(region_items)
    }

    /// Checks that this machine can store the nodes' files, and without `hosts` their logs.
    ///
    /// # Errors
    /// A refusal that names the remedy.
    pub(crate) fn check_disk(hosts: &[Spec]) -> anyhow::Result<()> {
        directories::check_storage(&clusters_dir(), hosts.is_empty())
    }

    /// The number of runs.
    pub(crate) const fn run_count(&self) -> usize {
        self.plans.len()
    }

    /// The time under load of all runs, without starting and stopping nodes.
    pub(crate) fn load_time(&self) -> Duration {
        self.plans.iter().map(|plan| plan.window.end()).sum()
    }

    /// Executes the runs, and prints a line for each. `progress_prefix` returns the prefix of that line.
    pub(crate) async fn run(
        &self,
        hosts: &Hosts,
        mut progress_prefix: impl FnMut() -> String,
    ) -> Report {
        let environment = environment_of(&self.plans, hosts);
        let (parent_dir, mut runs) = (clusters_dir(), Vec::new());
        for plan in &self.plans {
            let job = Job { plan, catalogue: self.catalogue, hosts, parent_dir: &parent_dir };
            let (run, error) = execute_job(&job).await;
            match error {
                None => eshowln!("{} {}", progress_prefix(), run.preview()),
                Some(error) => {
                    eshowln!("{} error: {}: {}", progress_prefix(), plan.title(), one_line(&error))
                }
            }
            runs.push(run);
        }
        Report::new(self.command.clone(), environment, runs)
    }
}

fn parse_flags(arguments: &[String]) -> anyhow::Result<ClusterFlags> {
    ClusterFlags::from_arguments(arguments.iter().map(String::as_str))
        .map_err(|error| refusal(error.to_string()))
}
