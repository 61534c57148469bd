//! `cargo xtask compare`: two reports or studies side by side.

use crate::{
    exit_status::{DONE, FAILED, refusal, refused},
    flags::CompareFlags,
};
use bench::report::{
    compare::Diff,
    flags_of,
    model::{Report, Run, SCHEMA},
};
use serde::Deserialize;
use std::{collections::BTreeSet, fs, path::Path};

/// The parts of `study.json` that are compared.
#[derive(Deserialize)]
struct Study {
    schema: u32,
    #[serde(rename = "studies")]
    sections: Vec<Section>,
}

#[derive(Deserialize)]
struct Section {
    name: String,
    report: Report,
}

impl Study {
    /// Reads a study's directory or JSON file. None if `path` is something else.
    fn read(path: &Path) -> anyhow::Result<Option<Self>> {
        let is_study_directory =
            path.join("study.json").exists() && !path.join("report.json").exists();
        let file = if is_study_directory { path.join("study.json") } else { path.to_owned() };
        // A pipe can be read only once, and is left to the reader of reports.
        if !file.is_file() {
            return Ok(None);
        }
        let parse = || -> anyhow::Result<serde_json::Value> {
            Ok(serde_json::from_str(&consensus_core::text::read(&fs::read(&file)?)?)?)
        };
        let json = parse();
        if !is_study_directory && !json.as_ref().is_ok_and(|json| json.get("studies").is_some()) {
            return Ok(None);
        }
        let study = json.and_then(|json| {
            let study: Self = serde_json::from_value(json)?;
            anyhow::ensure!(
                study.schema == SCHEMA,
                "it has schema {}, this program reads {SCHEMA}",
                study.schema
            );
            Ok(Some(study))
        });
        study.map_err(|error| refusal(format!("cannot read the study {}: {error}", file.display())))
    }

    fn report(&self, name: &str) -> Option<&Report> {
        self.sections.iter().find(|section| section.name == name).map(|section| &section.report)
    }
}

/// Runs `compare`.
pub(crate) fn run(flags: &CompareFlags) -> anyhow::Result<u8> {
    match (Study::read(&flags.first_directory)?, Study::read(&flags.second_directory)?) {
        (Some(first), Some(second)) => return compare_studies(&first, &second, flags),
        (None, None) => {}
        (first, _) => {
            let other =
                if first.is_some() { &flags.second_directory } else { &flags.first_directory };
            return Err(refusal(format!(
                "{} is not a study; name two studies, or the directory of one section, such as STUDY/latency",
                other.display()
            )));
        }
    }
    let first_report = Report::read(&flags.first_directory).map_err(refused)?;
    let second_report = Report::read(&flags.second_directory).map_err(refused)?;
    compare_reports(&first_report, &second_report, 1, flags).ok_or_else(|| {
        refusal(format!(
            "nothing was compared: the reports have no valid run of the same algorithm under the same conditions \
             in common; {} has {}, {} has {}; `cargo xtask report A B --into DIR` shows runs with different \
             settings in one report",
            flags.first_directory.display(),
            summarize_runs(&first_report),
            flags.second_directory.display(),
            summarize_runs(&second_report)
        ))
    })
}

/// Compares the sections of the same name. A section without a counterpart fails like a missing row.
fn compare_studies(first: &Study, second: &Study, flags: &CompareFlags) -> anyhow::Result<u8> {
    let mut statuses = Vec::new();
    let mut unmatched_names = Vec::new();
    for Section { name, report } in &first.sections {
        crate::output::show!("== {name} ==\n");
        match second
            .report(name)
            .and_then(|other| compare_reports(report, other, first.sections.len(), flags))
        {
            Some(status) => statuses.push(status),
            None => {
                crate::output::show!("not compared: the second study has no comparable run\n");
                unmatched_names.push(name.as_str());
            }
        }
    }
    for section in second.sections.iter().filter(|section| first.report(&section.name).is_none()) {
        crate::output::show!("== {} ==\nnot compared: only in the second\n", section.name);
    }
    if statuses.is_empty() {
        return Err(refusal(
            "nothing was compared: the studies have no valid run in common; run both with the same flags",
        ));
    }
    if flags.regression_percent_max.is_some() && !unmatched_names.is_empty() {
        crate::output::eshowln!("FAILED {}: not compared", unmatched_names.join(", "));
        return Ok(FAILED);
    }
    Ok(if statuses.contains(&FAILED) { FAILED } else { DONE })
}

/// Prints the comparison and returns the exit status. None if nothing could be compared.
fn compare_reports(
    first_report: &Report,
    second_report: &Report,
    section_count: usize,
    flags: &CompareFlags,
) -> Option<u8> {
    let first_report = &without_unsearched_loads(first_report, second_report);
    let second_report = &without_unsearched_loads(second_report, first_report);
    let comparison = Diff::between_sections(first_report, second_report, section_count);
    crate::output::show!("{}", comparison.render());
    let regions = [first_report, second_report].map(Report::region_lines);
    crate::output::show!("{}", regions[0]);
    if regions[1] != regions[0] {
        crate::output::show!("{}", regions[1]);
    }
    warn_about_differences(first_report, second_report);
    let invalidated_runs = match flags.regression_percent_max {
        Some(_) => Diff::invalidated(first_report, second_report),
        None => Vec::new(),
    };
    // A run that has become invalid also leaves nothing to compare, but that is a result.
    if comparison.is_empty() && invalidated_runs.is_empty() {
        return None;
    }
    let Some(tolerance_percent) = flags.regression_percent_max else {
        return Some(DONE);
    };
    let mut status = DONE;
    for description in invalidated_runs {
        status = FAILED;
        crate::output::eshowln!("FAILED {description}");
    }
    for regression in comparison.worse_by(tolerance_percent / 100.0) {
        status = FAILED;
        crate::output::eshowln!("FAILED {}", regression.describe());
    }
    for row in &comparison.missing {
        status = FAILED;
        crate::output::eshowln!("FAILED {row}: missing from the second report");
    }
    let unresolved_count = comparison.unresolved(tolerance_percent / 100.0).count();
    if unresolved_count > 0 {
        crate::output::eshowln!(
            "not resolved: {unresolved_count} of the figures appear over {tolerance_percent} % worse, which may be noise; a higher --repeat can decide"
        );
    }
    Some(status)
}

/// Two searches for the peak may stop at different numbers of clients, so a load that the other
/// search did not reach is not a missing row.
fn without_unsearched_loads(report: &Report, other: &Report) -> Report {
    let mut report = report.clone();
    report.runs.retain(|run| {
        let counterparts =
            || other.runs.iter().filter(|counterpart| counterpart.title() == run.title());
        !counterparts().any(|counterpart| counterpart.sustained)
            || counterparts().any(|counterpart| counterpart.clients == run.clients)
    });
    report
}

/// The loads that one search for the peak only probed, and the other measured in full.
fn unequally_measured_loads(first: &Report, second: &Report) -> BTreeSet<String> {
    let is_search = |report: &Report| report.runs.iter().any(|run| run.sustained);
    if !is_search(first) || !is_search(second) {
        return BTreeSet::new();
    }
    let is_unequal = |run: &&Run| {
        second.runs.iter().any(|other| {
            other.sustained != run.sustained
                && other.clients == run.clients
                && other.title() == run.title()
        })
    };
    let describe = |run: &Run| format!("{} with {} clients", run.title(), run.clients);
    first.runs.iter().filter(is_unequal).map(describe).collect()
}

/// Warns about differences in flags and environment that the comparison does not account for, and
/// that may explain the figures.
fn warn_about_differences(first_report: &Report, second_report: &Report) {
    let (first_command, second_command) = (&first_report.command, &second_report.command);
    let flags = different_flags(first_command, second_command);
    if !flags.is_empty() {
        let flags = flags.into_iter().collect::<Vec<_>>().join(", ");
        crate::output::eshowln!(
            "warning: the commands differ in {flags}:\n  {first_command}\n  {second_command}"
        );
    }
    for load in unequally_measured_loads(first_report, second_report) {
        crate::output::eshowln!(
            "warning: {load} is a short probe in one report and a full run in the other; \
             compare two runs of `cluster` with that load instead"
        );
    }
    let environment_differences = first_report.environment.differences(&second_report.environment);
    if !environment_differences.is_empty() {
        let difference_list = environment_differences.join(", ");
        crate::output::eshowln!("warning: the environments differ: {difference_list}");
    }
    let unknown_fields = first_report.environment.unknown_to_both(&second_report.environment);
    if !unknown_fields.is_empty() {
        let field_list = unknown_fields.join(", ");
        crate::output::eshowln!(
            "warning: unknown in both reports, and perhaps different: {field_list}"
        );
    }
}

/// Flags that do not affect the measurements.
const IGNORED_FLAGS: [&str; 5] = ["--no-baselines", "--out", "--seed", "--json", "--history"];

/// The flags that only one of two commands has, or that have other values there.
fn different_flags<'a>(first: &'a str, second: &'a str) -> BTreeSet<&'a str> {
    let (first, second) = (flags_of(first), flags_of(second));
    let differing_flags = first.symmetric_difference(&second).map(|(flag, _)| *flag);
    differing_flags.filter(|flag| !IGNORED_FLAGS.contains(flag)).collect()
}

/// A summary of a report's content.
fn summarize_runs(report: &Report) -> String {
    let describe = |run: &Run| {
        let invalid_suffix = if run.verdict.valid { "" } else { ", invalid" };
        let (name, node_count, payload) = (run.title(), run.nodes, run.payload);
        format!("{name} ({node_count} nodes, {} clients, {payload} B{invalid_suffix})", run.clients)
    };
    let run_descriptions: BTreeSet<String> = report.runs.iter().map(describe).collect();
    match run_descriptions.is_empty() {
        true => "no run at all".to_owned(),
        false => run_descriptions.into_iter().collect::<Vec<_>>().join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_comparison_ignores_order_and_report_location() {
        let old =
            "cargo xtask cluster --rate 20 --fault kill:1@1s --fault kill:2@2s --out a --seed 1";
        let equivalent =
            "cargo xtask cluster --fault=kill:1@1s --fault kill:2@2s --rate=20 --json --seed=2";
        assert_eq!(different_flags(old, equivalent), BTreeSet::new());
        let old = "cargo xtask cluster --ssh ssh -F conf --out=my reports";
        let quoted = "cargo xtask cluster --ssh 'ssh -F conf' '--out=my reports'";
        assert_eq!(different_flags(old, quoted), BTreeSet::new());
        let old = "cargo xtask cluster --rate 20 --fault kill:1@1s --fault kill:2@2s";
        let other = "cargo xtask cluster --rate 30 --fault kill:1@1s --commit-delay 2ms";
        let flags = ["--commit-delay", "--fault", "--rate"];
        assert_eq!(different_flags(old, other), BTreeSet::from(flags));
        // Joined reports have a line for each.
        let joined = "cargo xtask cluster --payload 64\ncargo xtask cluster --payload 1KiB";
        let other = "cargo xtask cluster --payload 1KiB\ncargo xtask cluster --payload 64";
        assert_eq!(different_flags(joined, other), BTreeSet::new());
    }

    #[test]
    fn only_a_search_for_the_peak_may_lack_a_load() {
        let report: Report = serde_json::from_str(include_str!("../../bench/testdata/report.json"))
            .expect("a report");
        let mut other = report.clone();
        other.runs[0].clients /= 2;
        assert_eq!(without_unsearched_loads(&report, &other).runs.len(), report.runs.len());
        other.runs[0].sustained = true;
        assert_eq!(without_unsearched_loads(&report, &other).runs.len(), report.runs.len() - 1);
    }

    #[test]
    fn a_probe_against_a_full_run_is_reported() {
        let search = |peak_clients| {
            let mut report: Report =
                serde_json::from_str(include_str!("../../bench/testdata/report.json"))
                    .expect("a report");
            report.runs = vec![report.runs[0].clone(); 3];
            for (run, clients) in report.runs.iter_mut().zip([8, 16, 32]) {
                run.clients = clients;
                run.sustained = clients >= peak_clients;
            }
            report
        };
        let loads = Vec::from_iter(unequally_measured_loads(&search(16), &search(32)));
        assert!(loads.len() == 1 && loads[0].ends_with(" with 16 clients"), "{loads:?}");
        assert!(unequally_measured_loads(&search(16), &search(16)).is_empty());
    }

    #[test]
    fn studies_are_compared_section_by_section() {
        use bench::report::study::{Experiment, Study};
        let directory = tempfile::tempdir().expect("a directory");
        let sample = include_str!("../../bench/testdata/report.json");
        for (name, sections) in [
            ("old", &[("latency", 100.0), ("size", 900.0)][..]),
            ("same", &[("size", 900.0), ("latency", 100.0)]),
            ("slow", &[("latency", 100.0), ("size", 300.0)]),
            ("part", &[("size", 900.0)]),
            ("other", &[("regions", 900.0)]),
        ] {
            let mut experiments = Vec::new();
            for (section, throughput_ops) in sections {
                let mut report: Report = serde_json::from_str(sample).expect("a report");
                report.runs[0].throughput_ops = *throughput_ops;
                experiments.push(Experiment::new(section, "", "", report));
            }
            let path = directory.path().join(name);
            fs::create_dir(&path).expect("it is writable");
            fs::write(path.join("study.json"), Study::new("", &experiments).to_json())
                .expect("it is writable");
        }
        for (second, status) in [
            ("same/study.json", Some(DONE)),
            ("slow", Some(FAILED)),
            ("part", Some(FAILED)),
            ("other", None),
            ("absent", None),
        ] {
            let flags = CompareFlags {
                first_directory: directory.path().join("old"),
                second_directory: directory.path().join(second),
                regression_percent_max: Some(5.0),
            };
            assert_eq!(run(&flags).ok(), status, "{second}");
        }
    }
}
