//! `cargo xtask compare`: two report directories side by side.

use crate::{
    exit_status::{DONE, FAILED, refusal, refused},
    flags::CompareFlags,
};
use bench::report::{
    compare::Diff,
    flags_of,
    model::{Report, Run},
};
use std::collections::BTreeSet;

/// Runs `compare`.
pub(crate) fn run(flags: &CompareFlags) -> anyhow::Result<u8> {
    let first_report = Report::read(&flags.first_directory).map_err(refused)?;
    let second_report = Report::read(&flags.second_directory).map_err(refused)?;
    let comparison = Diff::between(&first_report, &second_report);
    crate::output::show!("{}", comparison.render());
    let regions = [&first_report, &second_report].map(Report::region_lines);
    crate::output::show!("{}", regions[0]);
    if regions[1] != regions[0] {
        crate::output::show!("{}", regions[1]);
    }
    warn_about_differences(&first_report, &second_report);
    let invalidated_runs = match flags.regression_percent_max {
        Some(_) => Diff::invalidated(&first_report, &second_report),
        None => Vec::new(),
    };
    // A run that has become invalid also leaves nothing to compare, but that is a result.
    if comparison.is_empty() && invalidated_runs.is_empty() {
        return Err(refusal(format!(
            "nothing was compared: the reports have no valid run of the same algorithm under the same conditions \
             in common; {} has {}, {} has {}; `cargo xtask report A B --into DIR` shows runs with different \
             settings in one report",
            flags.first_directory.display(),
            summarize_runs(&first_report),
            flags.second_directory.display(),
            summarize_runs(&second_report)
        )));
    }
    let Some(tolerance_percent) = flags.regression_percent_max else {
        return Ok(DONE);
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
    Ok(status)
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
const IGNORED_FLAGS: [&str; 4] = ["--out", "--seed", "--json", "--history"];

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
}
