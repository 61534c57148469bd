//! A short preview run of each algorithm before the first full measurement, so that a new user sees
//! a table a minute sooner.

use super::{RunSet, measured};
use crate::output::eshowln;
use bench::{
    baseline::Baseline,
    report::model::{Report, Run},
};
use std::{env, path::Path, time::Duration};

const WARMUP: Duration = Duration::from_millis(250);
const MEASURED: Duration = Duration::from_secs(1);

/// Whether the command was given without any flag, and `parent` has no report yet.
pub(super) fn is_due(parent: &Path) -> bool {
    env::args_os().skip(1).eq(["cluster"]) && !has_report(parent)
}

fn has_report(parent: &Path) -> bool {
    let directories = parent.read_dir().into_iter().flatten().flatten();
    directories
        .into_iter()
        .any(|directory| directory.path().join("report.json").exists())
}

/// Measures each algorithm for a second, and prints the table. Failures are left for the full
/// measurement to report.
pub(super) async fn show(
    todo: &RunSet<'_>,
    parent: &Path,
    report: impl FnOnce(Vec<Run>) -> Report,
) {
    let mut runs = Vec::new();
    for plan in todo.plans {
        if Baseline::named(&plan.name).is_some() {
            continue;
        }
        let mut plan = plan.clone();
        (plan.window.warmup, plan.window.measured) = (WARMUP, MEASURED);
        plan.idles = false;
        let (run, error) = measured(&todo.job(&plan, parent)).await;
        if error.is_none() {
            runs.push(run);
        }
    }
    if !runs.is_empty() {
        let first = report(runs).main_table();
        eshowln!(
            "a first look, one second each:\n{first}the full measurement follows, and takes about a minute"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_report_makes_the_first_look_superfluous() {
        let parent = tempfile::tempdir().expect("a directory");
        let report = parent.path().join("2026-12-24T10-00-00Z");
        fs::create_dir(&report).expect("the directory of an unfinished report");
        assert!(!has_report(parent.path()));
        fs::write(report.join("report.json"), "{}").expect("a report");
        assert!(has_report(parent.path()));
        assert!(!has_report(&parent.path().join("none")));
    }
}
