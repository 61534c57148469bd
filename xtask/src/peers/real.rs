//! Compares three nodes of other systems with three of ours, under the same clients, in alternating runs.

use super::{
    servers::{Servers, System},
    table::{Row, SystemResult, figures_of, median_of_repetitions, render_table},
};
use crate::{
    algorithms::Catalogue,
    cluster,
    exit_status::{DONE, FAILED},
    interrupt,
};
use anyhow::{Context as _, bail};
use bench::{
    report::model::{Environment, Report, Run, Verdict},
    statistics::median,
};
use std::{path::Path, time::Duration};
use tokio::process::Command;

/// The workloads: few to many closed-loop clients, a typical fixed rate, and large values.
pub(super) const LOADS: [Load; 8] = [
    Load::closed_loop(1),
    Load::closed_loop(16),
    Load::closed_loop(128),
    Load::closed_loop(512),
    Load { rate: 1_000, ..Load::closed_loop(64) },
    Load { value_bytes: 4 << 10, ..Load::closed_loop(64) },
    Load { value_bytes: 64 << 10, ..Load::closed_loop(64) },
    Load { value_bytes: 1 << 20, ..Load::closed_loop(8) },
];
/// The titles of the runs of [`run_our_nodes`].
const OUR_RUN_TITLES: [&str; 4] =
    ["multipaxos, TLS", "raft, TLS", "raft, TLS, --apply-apart", "floor: one node"];
/// The load that warms a JVM up.
const WARMUP_LOAD: Load = Load::closed_loop(128);
/// Repetitions per system and workload. The median is reported.
const REPETITIONS: u32 = 5;
/// The logs that share the disk.
const LOG_COUNT: usize = 3;
/// The disk's bandwidth is measured for values of at least this size. With shorter ones, the CPU
/// is the limit.
const DISK_BOUND_BYTES: u32 = 4 << 10;
/// Measured seconds per repetition.
const RUN_SECONDS: u64 = 2;
/// Busy processes: the nodes of one system, and the clients.
pub(super) const BUSY_PROCESSES: u32 = 4;

/// A client workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    client_count: u32,
    /// Total operations per second. Zero means a closed loop.
    rate: u32,
    /// Value size.
    pub(super) value_bytes: u32,
}

impl Load {
    /// A closed loop: each client sends its next operation when the previous one completes.
    const fn closed_loop(client_count: u32) -> Self {
        Self { client_count, rate: 0, value_bytes: 256 }
    }

    pub(super) fn title(self) -> String {
        let mut title = match self.client_count {
            1 => "1 client".to_owned(),
            client_count => format!("{client_count} clients"),
        };
        if self.rate > 0 {
            title.push_str(&format!(", {} /s", self.rate));
        }
        match self.value_bytes {
            value_bytes if value_bytes < 1 << 10 => title.push_str(&format!(", {value_bytes} B")),
            value_bytes if value_bytes < 1 << 20 => {
                title.push_str(&format!(", {} KiB", value_bytes >> 10))
            }
            value_bytes => title.push_str(&format!(", {} MiB", value_bytes >> 20)),
        }
        title
    }
}

/// Runs the comparison, prints the table, writes a report to `directory`, and returns the exit status.
/// `load_generator` drives the other systems. After an interruption or error, the table has the
/// completed workloads and the report all completed runs.
///
/// # Errors
/// If another system does not start or serve.
pub(super) fn run_comparison(
    signals: interrupt::Handler,
    catalogue: Catalogue,
    systems: &[&'static System],
    load_generator: &Path,
    directory: Option<&Path>,
) -> anyhow::Result<u8> {
    // Capture this first: the tree may be at another commit when the runs end.
    let environment = cluster::environment(BUSY_PROCESSES);
    let (mut rows, mut runs) = (Vec::new(), Vec::new());
    let result = signals.run(async {
        measure(catalogue, load_generator, systems, &mut rows, &mut runs).await?;
        let has_failed = runs.iter().any(cluster::has_failed);
        Ok(if has_failed { FAILED } else { DONE })
    });
    if !rows.is_empty() {
        let profile = environment.profile.as_deref().unwrap_or("unknown");
        crate::output::show!("{}", render_table(&rows, profile));
    }
    if let Some(directory) = directory.filter(|_| !runs.is_empty()) {
        build_report(environment, runs).write(directory)?;
        crate::output::eshowln!("report: {}", directory.join("report.html").display());
    }
    result
}

pub(super) fn build_report(environment: Environment, runs: Vec<Run>) -> Report {
    Report::new(cluster::command_line(), environment, runs)
}

/// Appends each run, and a row per workload, as soon as it is measured.
async fn measure(
    catalogue: Catalogue,
    load_generator: &Path,
    systems: &[&'static System],
    rows: &mut Vec<Row>,
    runs: &mut Vec<Run>,
) -> anyhow::Result<()> {
    for load in LOADS {
        let mut peers = Vec::new();
        for system in systems.iter().filter(|system| load.value_bytes <= system.value_bytes_max) {
            peers.push(PeerSystem::new(system, load_generator).await?);
        }
        if peers.is_empty() {
            continue;
        }
        let (mut figures_by_system, mut bandwidths) =
            (vec![Vec::new(); peers.len() + OUR_RUN_TITLES.len()], Vec::new());
        for repetition in 0..REPETITIONS {
            crate::output::eshowln!(
                "real nodes, {}, turn {} of {REPETITIONS}",
                load.title(),
                repetition + 1
            );
            let mut round_runs = Vec::new();
            for peer in &mut peers {
                round_runs.push(peer.run(load_generator, load).await?);
            }
            round_runs.extend(run_our_nodes(catalogue, load).await?);
            for (system_figures, mut run) in figures_by_system.iter_mut().zip(round_runs) {
                system_figures.push(figures_of(&run));
                run.repetition = repetition;
                runs.push(run);
            }
            if load.value_bytes >= DISK_BOUND_BYTES {
                bandwidths.push(bandwidth_per_log().await?);
            }
        }
        let titles = peers.iter().map(|peer| peer.title.clone());
        let titles = titles.chain(OUR_RUN_TITLES.map(str::to_owned));
        let mut results: Vec<SystemResult> =
            titles.zip(figures_by_system.into_iter().map(median_of_repetitions)).collect();
        rows.push(Row {
            load,
            our_results: results.split_off(peers.len()),
            peer_results: results,
            disk_ops: median(&bandwidths)
                .map(|bytes_per_second| bytes_per_second / f64::from(load.value_bytes)),
        });
    }
    Ok(())
}

/// The bytes per second that the disk takes for each of the logs.
async fn bandwidth_per_log() -> anyhow::Result<f64> {
    let (parent_dir, duration) = (cluster::clusters_dir(), Duration::from_secs(RUN_SECONDS));
    let measure = move || cluster::disk_bandwidth(&parent_dir, LOG_COUNT, duration);
    let total_bandwidth = tokio::task::spawn_blocking(measure).await?;
    Ok(total_bandwidth.context("measuring the disk's bandwidth")? / LOG_COUNT as f64)
}

/// Another system, during the repetitions of one workload.
struct PeerSystem {
    system: &'static System,
    title: String,
    /// Servers that need a warm-up stay idle between their runs. Others start anew for each.
    warm_servers: Option<Servers>,
}

impl PeerSystem {
    async fn new(system: &'static System, load_generator: &Path) -> anyhow::Result<Self> {
        let (title, mut warm_servers) = ((system.version)()? + ", no TLS", None);
        if system.warmup_s > 0 {
            crate::output::eshowln!("warming {} up for {} s", system.name, system.warmup_s);
            let servers = warm_servers.insert(Servers::start(system, &cluster::clusters_dir())?);
            generate_load(load_generator, servers, WARMUP_LOAD, system.warmup_s).await?;
        }
        Ok(Self { system, title, warm_servers })
    }

    /// Runs one repetition.
    async fn run(&mut self, load_generator: &Path, load: Load) -> anyhow::Result<Run> {
        let servers = match &mut self.warm_servers {
            Some(warm_servers) => warm_servers,
            None => &mut Servers::start(self.system, &cluster::clusters_dir())?,
        };
        let mut run = generate_load(load_generator, servers, load, RUN_SECONDS).await?;
        run.verdict.reasons.extend(cluster::machine_warnings());
        run.system = Some(self.title.clone());
        let (prefix, title) = (Verdict::ANOTHER_SYSTEM, &self.title);
        run.verdict.reasons.push(format!(
            "{prefix}{title}, as its makers deliver it; ours uses TLS, and fewer connections"
        ));
        Ok(run)
    }
}

/// Runs the load generator against the leader.
async fn generate_load(
    load_generator: &Path,
    servers: &mut Servers,
    load: Load,
    seconds: u64,
) -> anyhow::Result<Run> {
    let (name, leader) = (servers.system.name, servers.wait_for_leader().await?);
    let output = Command::new(load_generator)
        .args([name, &leader.to_string(), &seconds.to_string()])
        .args([load.value_bytes, load.client_count, load.rate].map(|number| number.to_string()))
        .args(servers.pids().map(|pid| pid.to_string()))
        .kill_on_drop(true)
        .output()
        .await
        .context("starting the load generator")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        bail!("the load generator for {name} failed: {stderr}");
    }
    for warning in stderr.lines() {
        crate::output::eshowln!("{name}: {warning}");
    }
    let run: Run = serde_json::from_slice(&output.stdout)
        .context("reading the result of the load generator")?;
    if run.operations == 0 {
        bail!("{name} completed no operation in {seconds} s: there is nothing to compare with");
    }
    Ok(run)
}

/// One run for each of [`OUR_RUN_TITLES`].
async fn run_our_nodes(catalogue: Catalogue, load: Load) -> anyhow::Result<Vec<Run>> {
    let mut common_flags = format!(
        "--clients {} --duration {RUN_SECONDS} --warmup 0.7 --payload {}",
        load.client_count, load.value_bytes
    );
    if load.rate > 0 {
        common_flags.push_str(&format!(" --rate {}", load.rate));
    }
    let inline_flags = format!("{common_flags} --algorithm multipaxos,raft");
    let mut runs = cluster::run_without_report(&inline_flags, true, catalogue).await?;
    let apply_apart_flags = format!("{common_flags} --algorithm raft --apply-apart");
    for mut run in cluster::run_without_report(&apply_apart_flags, false, catalogue).await? {
        // A report would otherwise take it for a repetition of the other Raft.
        run.options.insert("apply".to_owned(), "apart".to_owned());
        runs.insert(runs.len() - 1, run);
    }
    Ok(runs)
}
