//! A short run of each algorithm before the first whole measurement, so that a newcomer sees a table a minute sooner.

use super::{Todo, measured};
use crate::output::eshowln;
use bench::{
    baseline::Baseline,
    report::{
        json::{Report, Run},
        table,
    },
};
use std::{env, path::Path, time::Duration};

const WARMUP: Duration = Duration::from_millis(250);
const MEASURED: Duration = Duration::from_secs(1);

/// Whether the command was given without any flag, and `parent` has no report yet.
pub(super) fn is_due(parent: &Path) -> bool {
    env::args_os().skip(1).eq(["cluster"]) && !has_report(parent)
}

fn has_report(parent: &Path) -> bool {
    let folders = parent.read_dir().into_iter().flatten().flatten();
    folders
        .into_iter()
        .any(|folder| folder.path().join("report.json").exists())
}

/// Measures each algorithm for a second, and shows the table. What breaks off is left to the whole measurement to explain.
pub(super) async fn show(todo: &Todo<'_>, parent: &Path, report: impl FnOnce(Vec<Run>) -> Report) {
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
        let first = table::first_look(&report(runs));
        eshowln!(
            "a first look, one second each:\n{first}the whole measurement follows, and takes about a minute"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::folder::Folder;
    use std::fs;

    #[test]
    fn a_report_makes_the_first_look_superfluous() {
        let parent = Folder::new(&env::temp_dir(), "xtask-look").expect("a folder");
        let report = parent.path().join("2026-12-24T10-00-00Z");
        fs::create_dir(&report).expect("a folder of a report under way");
        assert!(!has_report(parent.path()));
        fs::write(report.join("report.json"), "{}").expect("a report");
        assert!(has_report(parent.path()));
        assert!(!has_report(&parent.path().join("none")));
    }
}
