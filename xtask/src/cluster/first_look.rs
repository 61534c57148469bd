//! The table of the first round of the first measurement, so that a new user sees one a minute sooner.

use crate::output::eshowln;
use bench::report::model::Report;
use std::{env, path::Path};

/// Whether the command was given without any flag, and `reports_dir` has no report yet.
pub(super) fn should_show(reports_dir: &Path) -> bool {
    env::args_os().skip(1).eq(["cluster"]) && !has_report(reports_dir)
}

fn has_report(reports_dir: &Path) -> bool {
    let directories = reports_dir.read_dir().into_iter().flatten().flatten();
    directories.into_iter().any(|directory| directory.path().join("report.json").exists())
}

/// Prints the table of the runs so far.
pub(super) fn show(report: &Report) {
    let table = report.main_table();
    eshowln!("a first look, after one round:\n{table}the other rounds take about a minute");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_a_finished_report_suppresses_the_preview() {
        let parent = tempfile::tempdir().expect("a directory");
        let report_dir = parent.path().join("2026-12-24T10-00-00Z");
        fs::create_dir(&report_dir).expect("the directory of an unfinished report");
        assert!(!has_report(parent.path()));
        fs::write(report_dir.join("report.json"), "{}").expect("a report");
        assert!(has_report(parent.path()));
        assert!(!has_report(&parent.path().join("none")));
    }
}
