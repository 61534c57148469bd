//! `cargo xtask study`: answers prepared questions with `cluster` measurements, on one page.

mod questions;

use crate::{
    algorithms::Catalogue,
    cluster::{self, Batch, HostSpec, Hosts, OpenShells, ReportDir},
    exit_status::{DONE, FAILED, refusal},
    flags::StudyFlags,
    interrupt,
    output::{eshowln, show},
    variant::Defaults,
};
use bench::report::{
    self,
    study::{Experiment, Study},
};
use questions::{QUESTIONS, Question};
use std::{path::Path, time::Instant};

const PAGE_FILE: &str = "study.html";
const JSON_FILE: &str = "study.json";

/// Runs `study`.
pub(crate) fn command(flags: &StudyFlags, catalogue: Catalogue) -> anyhow::Result<u8> {
    // Keep the seed short enough to retype.
    let seed = flags.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let host_specs = flags.hosts.as_deref().map(cluster::read_hosts);
    let host_specs = host_specs.transpose()?.unwrap_or_default();
    let batches = plan_batches(flags, &host_specs, seed, catalogue)?;
    let signals = interrupt::Handler::install()?;
    Batch::check_disk(&host_specs)?;
    let directory = match &flags.out {
        Some(requested_dir) => ReportDir::from_flag(requested_dir)?,
        None => ReportDir::new()?,
    };
    eshowln!("seed {seed}");
    let shells = OpenShells::default();
    let run_studies = async {
        let hosts = Hosts::open(&host_specs, &flags.ssh, &shells).await?;
        let command = cluster::seeded_command(seed);
        run(&batches, &hosts, &command, &directory.path, flags).await
    };
    // The shells remove directories and processes on other machines, after a Ctrl-C too.
    signals.run_then(run_studies, shells.clone().wait_for_exit())
}

/// Plans all runs first, so that a mistake does not surface after minutes of measuring.
fn plan_batches(
    flags: &StudyFlags,
    hosts: &[HostSpec],
    seed: u64,
    catalogue: Catalogue,
) -> anyhow::Result<Vec<(&'static Question, Batch)>> {
    let is_selected = |q: &&Question| flags.names.is_empty() || flags.names.contains(&q.study);
    let selected_variants = catalogue.variants(&flags.algorithm, Defaults::Keep)?;
    let (mut batches, mut skipped_names) = (Vec::new(), Vec::new());
    for question in QUESTIONS.iter().filter(is_selected) {
        match &question.commands(flags, &selected_variants, hosts.len())?[..] {
            [] => skipped_names.push(question.name),
            commands => batches.push((question, Batch::new(commands, hosts, seed, catalogue)?)),
        }
    }
    let skipped_note =
        format!("`{}` has no rows for --algorithm {}", skipped_names.join(","), flags.algorithm);
    if batches.is_empty() {
        return Err(refusal(format!("{skipped_note}; choose another study or algorithm")));
    }
    if !skipped_names.is_empty() {
        eshowln!("{skipped_note}, and is left out");
    }
    Ok(batches)
}

async fn run(
    batches: &[(&Question, Batch)],
    hosts: &Hosts,
    command: &str,
    directory: &Path,
    flags: &StudyFlags,
) -> anyhow::Result<u8> {
    let total_runs: usize = batches.iter().map(|(_, batch)| batch.run_count()).sum();
    let (started_at, mut run_number, mut sections) = (Instant::now(), 0, Vec::new());
    let mut write_result = Ok(());
    for (question, batch) in batches {
        let (run_count, load_seconds) = (batch.run_count(), batch.load_time().as_secs());
        eshowln!("{}: {run_count} runs, {load_seconds} s under load", question.title);
        let progress_label = || {
            run_number += 1;
            let elapsed_seconds = started_at.elapsed().as_secs();
            format!(
                "[{run_number}/{total_runs}, {}:{:02}]",
                elapsed_seconds / 60,
                elapsed_seconds % 60
            )
        };
        let report = batch.run(hosts, progress_label).await;
        let mut section = Experiment::new(question.name, question.title, question.text, report);
        section.topic = Some(question.topic(flags));
        sections.push(section);
        // After each section, so that an interrupted study keeps its results.
        write_result = write_results(command, &sections, directory);
        if write_result.is_err() {
            break;
        }
    }
    // Shown even if the disk is full: then nothing else is left of the measurement.
    match flags.json {
        true => show!("{}", Study::new(command, &sections).to_json()),
        false => show!("{}", Study::new(command, &sections).to_text()),
    }
    write_result?;
    eshowln!("study: {}", directory.join(PAGE_FILE).display());
    let mut runs = sections.iter().flat_map(|section| &section.report.runs);
    Ok(if runs.any(cluster::has_failed) { FAILED } else { DONE })
}

/// Writes the report of the newest section, and the page and the JSON of all sections.
fn write_results(command: &str, sections: &[Experiment], directory: &Path) -> anyhow::Result<()> {
    if let Some(newest_section) = sections.last() {
        let directory = directory.join(&newest_section.name);
        newest_section.report.write(&directory)?;
        newest_section.report.write_drawings(&directory)?;
    }
    report::write(&directory.join(JSON_FILE), &Study::new(command, sections).to_json())?;
    report::write(&directory.join(PAGE_FILE), &Study::new(command, sections).to_html())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{Arguments, Command, Study};
    use bench::algorithms::Shipped;
    use clap::{Parser as _, ValueEnum as _};
    use std::time::Duration;

    fn planned_batches(line: &str) -> Vec<(&'static Question, Batch)> {
        let args = ["xtask", "study"].into_iter().chain(line.split_whitespace());
        let Command::Study(flags) = Arguments::parse_from(args).command else {
            unreachable!("the command is `study`");
        };
        let hosts = flags.hosts.as_deref().map(cluster::read_hosts).transpose();
        let hosts = hosts.expect("they are addresses").unwrap_or_default();
        plan_batches(&flags, &hosts, 7, Catalogue::of::<Shipped>()).expect("every study can be run")
    }

    #[test]
    fn names_select_their_sections_in_the_order_of_the_page() {
        let section_names =
            |line| -> Vec<_> { planned_batches(line).iter().map(|(q, _)| q.name).collect() };
        assert_eq!(
            section_names("size Contention,size"),
            ["contention", "contention-delayed", "size"]
        );
        assert_eq!(section_names("failover --duration 100ms"), ["failover"]);
        for study in Study::value_variants() {
            assert!(QUESTIONS.iter().any(|question| question.study == *study));
        }
    }

    #[test]
    fn flags_reach_the_cluster_commands() {
        for (line, expected_args) in [
            (
                "latency --algorithm 3pc,raft,raft:reads=lease,paxos:thrifty",
                "--algorithm threephase:mode=quorum,raft,raft:reads=lease,paxos:thrifty=on ",
            ),
            ("contention --timeout 8s", " --timeout=8000ms "),
            ("size --duration-factor 2", " --duration 1.5 "),
            ("regions", "--nodes-at=canada,ireland,california,"),
            (
                "regions --nodes-at singapore,ireland,ireland",
                "--nodes-at=ireland,singapore,ireland --clients=12",
            ),
            ("regions --hosts 127.0.0.1,127.0.0.2", " --clients-at all "),
        ] {
            let command = &planned_batches(line)[0].1.command;
            assert!(command.contains(expected_args), "{command}");
        }
        assert_eq!(planned_batches("--hosts 127.0.0.1,127.0.0.2").len(), QUESTIONS.len());
        assert_eq!(planned_batches("--algorithm 2pc").len(), QUESTIONS.len() - 1);
    }

    #[test]
    fn failover_has_ten_kills_and_includes_a_replicated_coordinator() {
        let command = &planned_batches("failover")[0].1.command;
        assert!(command.contains("--coordinator replicated"), "{command}");
        for line in command.lines() {
            assert!(line.matches("kill:").count() == 5 && line.contains("--repeat 2"), "{line}");
        }
    }

    /// Allows a second for each run to start and stop its nodes.
    #[test]
    fn all_studies_are_planned_to_fit_into_fifteen_minutes() {
        let estimated_duration =
            |batch: &Batch| batch.load_time() + Duration::from_secs(batch.run_count() as u64);
        let total_duration: Duration =
            planned_batches("").iter().map(|(_, batch)| estimated_duration(batch)).sum();
        assert!(total_duration < Duration::from_secs(14 * 60), "{total_duration:?}");
    }
}
