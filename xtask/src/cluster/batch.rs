//! One `cluster` command line as a library call, for `study`.

use super::{
    environment_of,
    hosts::Hosts,
    measure::Job,
    measured, out, parent,
    plan::{self, Plan},
};
use crate::{
    algorithms::Catalogue,
    exit_status::{one_line, refusal},
    flags::ClusterFlags,
    output::eshowln,
    variant::Defaults,
};
use bench::report::model::Report;
use std::time::Duration;

/// The planned runs of a command line: on this machine, and without baselines.
pub(crate) struct Batch {
    command: String,
    plans: Vec<Plan>,
    catalogue: Catalogue,
}

impl Batch {
    /// Plans the runs of `cargo xtask cluster FLAGS`.
    ///
    /// # Errors
    /// A refusal if the flags are invalid, or nodes cannot store their logs.
    pub(crate) fn new(flags: &str, seed: u64, catalogue: Catalogue) -> anyhow::Result<Self> {
        let command = format!("cargo xtask cluster {flags} --seed {seed}");
        let flags = ClusterFlags::of(flags).map_err(|error| refusal(error.to_string()))?;
        let variants = catalogue.variants(&flags.algorithm, Defaults::Drop)?;
        let mut plans = plan::plans(&flags, &variants, &[], &[], seed)?;
        plan::validate(&mut plans, &flags, catalogue)?;
        for plan in &mut plans {
            plan.idles = false;
        }
        Ok(Self {
            command,
            plans,
            catalogue,
        })
    }

    /// Checks that nodes can store their logs on this machine.
    ///
    /// # Errors
    /// A refusal that names the remedy.
    pub(crate) fn check_disk() -> anyhow::Result<()> {
        out::try_out(&parent(), true)
    }

    /// The number of runs.
    pub(crate) const fn runs(&self) -> usize {
        self.plans.len()
    }

    /// The time under load of all runs, without starting and stopping nodes.
    pub(crate) fn load_time(&self) -> Duration {
        self.plans.iter().map(|plan| plan.window.end()).sum()
    }

    /// Executes the runs, and prints a line for each. `position` returns the prefix of that line.
    pub(crate) async fn run(&self, mut position: impl FnMut() -> String) -> Report {
        let environment = environment_of(&self.plans, &Hosts::default());
        let (parent, hosts, mut runs) = (parent(), Hosts::default(), Vec::new());
        for plan in &self.plans {
            let job = Job {
                plan,
                catalogue: self.catalogue,
                hosts: &hosts,
                parent: &parent,
            };
            let (run, error) = measured(&job).await;
            match error {
                None => eshowln!("{} {}", position(), run.preview()),
                Some(error) => eshowln!(
                    "{} error: {}: {}",
                    position(),
                    plan.title(),
                    one_line(&error)
                ),
            }
            runs.push(run);
        }
        Report::new(self.command.clone(), environment, runs)
    }
}
