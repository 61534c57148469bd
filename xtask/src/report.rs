//! `cargo xtask report`: rebuilds the page of a report, joins reports, or prints the cost table.

use crate::{
    exit_status::{DONE, refusal, refused},
    flags::ReportFlags,
};
use anyhow::Context as _;
use bench::{
    algorithms::Registry,
    cost,
    report::{JoinError, model::Report},
};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Runs `report`.
pub(crate) fn run<R: Registry>(flags: &ReportFlags) -> anyhow::Result<u8> {
    if flags.prints_cost_table {
        crate::output::show!("{}", cost::markdown::<R>().map_err(refusal)?);
        return Ok(DONE);
    }
    if let Some(destination) = &flags.merged_directory {
        let report = join(&flags.directories, destination, flags.allows_mixed_conditions)?;
        return print_report(&report, destination, flags.svg);
    }
    let [directory] = &flags.directories[..] else {
        return Err(refusal(
            "several reports: `--into DIR` joins them in a new one, `compare A B` compares two",
        ));
    };
    if fs::metadata(directory).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir()) {
        let report = Report::read(directory).map_err(refused)?;
        crate::output::show!("{}", report.to_text());
        crate::output::eshowln!(
            "nothing was written: {} is not a regular file; `--into DIR` writes a report there",
            directory.display()
        );
        return Ok(DONE);
    }
    let report = Report::rebuild(directory).map_err(refused)?;
    print_report(&report, directory, flags.svg)
}

/// Prints a report whose page has been written, and writes its charts if `writes_charts`.
fn print_report(report: &Report, directory: &Path, writes_charts: bool) -> anyhow::Result<u8> {
    crate::output::show!("{}", report.to_text());
    crate::output::eshowln!("wrote {}", Report::page(directory).display());
    if writes_charts {
        let chart_paths = report.write_drawings(directory).map_err(refused)?;
        for chart_path in &chart_paths {
            crate::output::eshowln!("wrote {}", chart_path.display());
        }
        if chart_paths.is_empty() {
            crate::output::eshowln!("nothing to draw: no operation was recorded");
        }
    }
    Ok(DONE)
}

/// Joins reports in a new one.
fn join(sources: &[PathBuf], destination: &Path, allows_mixed: bool) -> anyhow::Result<Report> {
    if let Some(source) = sources.iter().find(|source| is_report_of_directory(source, destination))
    {
        return Err(refusal(format!(
            "--into {}: the new report would replace {}, which is joined",
            destination.display(),
            source.display()
        )));
    }
    let (first_source, other_sources) = sources.split_first().context("there is no report")?;
    let mut joined_report = Report::read(first_source).map_err(refused)?;
    for (report_number, source) in (2..).zip(other_sources) {
        let report = Report::read(source).map_err(refused)?;
        joined_report.join(report, report_number, allows_mixed).map_err(|error| {
            let remedy = match error {
                JoinError::Conditions(_) => "; `--mixed` joins them anyway",
                _ => "",
            };
            let (first_source, source) = (first_source.display(), source.display());
            refusal(format!("{first_source} and {source}: {error}{remedy}"))
        })?;
    }
    joined_report.write(destination).map_err(refused)?;
    Ok(joined_report)
}

/// Whether `report` is this directory or its `report.json`.
fn is_report_of_directory(report: &Path, directory: &Path) -> bool {
    let (Ok(report), Ok(directory)) = (fs::canonicalize(report), fs::canonicalize(directory))
    else {
        return false;
    };
    report == directory || report == directory.join("report.json")
}
