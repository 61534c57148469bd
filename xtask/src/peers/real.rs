//! Compares three nodes of other systems with three of ours, under the same clients, in alternating runs.

use super::{
    servers::{Servers, System},
    table::{Line, Row, figures, of_turns, table},
};
use crate::{algorithms::Catalogue, cluster, exit_status::DONE, interrupt};
use anyhow::{Context as _, bail};
use bench::{
    report::model::{Environment, Report, Run, Verdict},
    statistics::median,
};
use std::{path::Path, time::Duration};
use tokio::process::Command;

/// The workloads: few to many closed-loop clients, a typical fixed rate, and large values.
pub(super) const LOADS: [Load; 8] = [
    Load::closed(1),
    Load::closed(16),
    Load::closed(128),
    Load::closed(512),
    Load {
        rate: 1_000,
        ..Load::closed(64)
    },
    Load {
        bytes: 4 << 10,
        ..Load::closed(64)
    },
    Load {
        bytes: 64 << 10,
        ..Load::closed(64)
    },
    Load {
        bytes: 1 << 20,
        ..Load::closed(8)
    },
];
/// The titles of the runs of [`ours`].
const OURS: [&str; 4] = [
    "multipaxos, TLS",
    "raft, TLS",
    "raft, TLS, --apply-apart",
    "floor: one node",
];
/// The load that warms a JVM up.
const WARMUP_LOAD: Load = Load::closed(128);
/// Repetitions per system and workload. The median is reported.
const TURNS: u32 = 5;
/// The logs that share the disk.
const LOGS: usize = 3;
/// The disk's bandwidth is measured for values of at least this size. With shorter ones, the CPU
/// is the limit.
const DISK_BOUND_BYTES: u32 = 4 << 10;
/// Measured seconds per repetition.
const SECONDS: u64 = 2;
/// Busy processes: the nodes of one system, and the clients.
pub(super) const BUSY: u32 = 4;

/// A client workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    clients: u32,
    /// Total operations per second. Zero means a closed loop.
    rate: u32,
    /// Value size.
    pub(super) bytes: u32,
}

impl Load {
    /// A closed loop: each client sends its next operation when the previous one completes.
    const fn closed(clients: u32) -> Self {
        Self {
            clients,
            rate: 0,
            bytes: 256,
        }
    }

    pub(super) fn title(self) -> String {
        let mut title = match self.clients {
            1 => "1 client".to_owned(),
            clients => format!("{clients} clients"),
        };
        if self.rate > 0 {
            title.push_str(&format!(", {} /s", self.rate));
        }
        match self.bytes {
            bytes if bytes < 1 << 10 => title.push_str(&format!(", {bytes} B")),
            bytes if bytes < 1 << 20 => title.push_str(&format!(", {} KiB", bytes >> 10)),
            bytes => title.push_str(&format!(", {} MiB", bytes >> 20)),
        }
        title
    }
}

/// Runs the comparison, prints the table, writes a report to `directory`, and returns the exit status.
/// `program` is their load generator. After an interruption or error, the table has the
/// completed workloads and the report all completed runs.
///
/// # Errors
/// If another system does not start or serve.
pub(super) fn show(
    signals: interrupt::Handler,
    catalogue: Catalogue,
    systems: &[&'static System],
    program: &Path,
    directory: Option<&Path>,
) -> anyhow::Result<u8> {
    // Capture this first: the tree may be at another commit when the runs end.
    let environment = cluster::environment(BUSY);
    let (mut rows, mut runs) = (Vec::new(), Vec::new());
    let result = signals.run(async {
        measure(catalogue, program, systems, &mut rows, &mut runs).await?;
        Ok(DONE)
    });
    if !rows.is_empty() {
        let profile = environment.profile.as_deref().unwrap_or("unknown");
        crate::output::show!("{}", table(&rows, profile));
    }
    if let Some(directory) = directory.filter(|_| !runs.is_empty()) {
        report(environment, runs).write(directory)?;
        crate::output::eshowln!("report: {}", directory.join("report.html").display());
    }
    result
}

pub(super) fn report(environment: Environment, runs: Vec<Run>) -> Report {
    Report::new(cluster::command_line(), environment, runs)
}

/// Appends each run, and a row per workload, as soon as it is measured.
async fn measure(
    catalogue: Catalogue,
    program: &Path,
    systems: &[&'static System],
    rows: &mut Vec<Row>,
    runs: &mut Vec<Run>,
) -> anyhow::Result<()> {
    for load in LOADS {
        let mut peers = Vec::new();
        for system in systems
            .iter()
            .filter(|system| load.bytes <= system.bytes_max)
        {
            peers.push(Peer::new(system, program).await?);
        }
        if peers.is_empty() {
            continue;
        }
        let (mut rounds, mut bandwidths) = (vec![Vec::new(); peers.len() + OURS.len()], Vec::new());
        for turn in 0..TURNS {
            crate::output::eshowln!("real nodes, {}, turn {} of {TURNS}", load.title(), turn + 1);
            let mut measured = Vec::new();
            for peer in &mut peers {
                measured.push(peer.run(program, load).await?);
            }
            measured.extend(ours(catalogue, load).await?);
            for (rounds, mut run) in rounds.iter_mut().zip(measured) {
                rounds.push(figures(&run));
                run.repetition = turn;
                runs.push(run);
            }
            if load.bytes >= DISK_BOUND_BYTES {
                bandwidths.push(bandwidth().await?);
            }
        }
        let titles = peers.iter().map(|peer| peer.title.clone());
        let titles = titles.chain(OURS.map(str::to_owned));
        let mut lines: Vec<Line> = titles.zip(rounds.into_iter().map(of_turns)).collect();
        rows.push(Row {
            load,
            ours: lines.split_off(peers.len()),
            peers: lines,
            disk_ops: median(&bandwidths).map(|bytes| bytes / f64::from(load.bytes)),
        });
    }
    Ok(())
}

/// The bytes per second that the disk takes for each of the logs.
async fn bandwidth() -> anyhow::Result<f64> {
    let (parent, span) = (cluster::parent(), Duration::from_secs(SECONDS));
    let measure = move || cluster::disk_bandwidth(&parent, LOGS, span);
    let measured = tokio::task::spawn_blocking(measure).await?;
    Ok(measured.context("measuring the disk's bandwidth")? / LOGS as f64)
}

/// Another system, during the repetitions of one workload.
struct Peer {
    system: &'static System,
    title: String,
    /// Servers that need a warm-up stay idle between their runs. Others start anew for each.
    warm: Option<Servers>,
}

impl Peer {
    async fn new(system: &'static System, program: &Path) -> anyhow::Result<Self> {
        let (title, mut warm) = ((system.version)()? + ", no TLS", None);
        if system.warmup_s > 0 {
            crate::output::eshowln!("warming {} up for {} s", system.name, system.warmup_s);
            let servers = warm.insert(Servers::start(system, &cluster::parent())?);
            generate(program, servers, WARMUP_LOAD, system.warmup_s).await?;
        }
        Ok(Self {
            system,
            title,
            warm,
        })
    }

    /// Runs one repetition.
    async fn run(&mut self, program: &Path, load: Load) -> anyhow::Result<Run> {
        let servers = match &mut self.warm {
            Some(warm) => warm,
            None => &mut Servers::start(self.system, &cluster::parent())?,
        };
        let mut run = generate(program, servers, load, SECONDS).await?;
        run.verdict.reasons.extend(cluster::warnings());
        run.system = Some(self.title.clone());
        let (prefix, title) = (Verdict::ANOTHER_SYSTEM, &self.title);
        run.verdict.reasons.push(format!(
            "{prefix}{title}, as its makers deliver it; ours uses TLS, and fewer connections"
        ));
        Ok(run)
    }
}

/// Runs the load generator against the leader.
async fn generate(
    program: &Path,
    servers: &mut Servers,
    load: Load,
    seconds: u64,
) -> anyhow::Result<Run> {
    let (name, leader) = (servers.system.name, servers.leader().await?);
    let output = Command::new(program)
        .args([name, &leader.to_string(), &seconds.to_string()])
        .args([load.bytes, load.clients, load.rate].map(|number| number.to_string()))
        .args(servers.processes().map(|process| process.to_string()))
        .kill_on_drop(true)
        .output()
        .await
        .context("starting the load generator")?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("the load generator for {name} failed: {stderr}");
    }
    let run: Run = serde_json::from_slice(&output.stdout)
        .context("reading the result of the load generator")?;
    if run.operations == 0 {
        bail!("{name} completed no operation in {seconds} s: there is nothing to compare with");
    }
    Ok(run)
}

/// One run for each of [`OURS`].
async fn ours(catalogue: Catalogue, load: Load) -> anyhow::Result<Vec<Run>> {
    let mut line = format!(
        "--clients {} --duration {SECONDS} --warmup 0.7 --payload {}",
        load.clients, load.bytes
    );
    if load.rate > 0 {
        line.push_str(&format!(" --rate {}", load.rate));
    }
    let inline = format!("{line} --algorithm multipaxos,raft");
    let mut runs = cluster::runs(&inline, true, catalogue).await?;
    let apply_apart = format!("{line} --algorithm raft --apply-apart");
    for mut run in cluster::runs(&apply_apart, false, catalogue).await? {
        // A report would otherwise take it for a repetition of the other Raft.
        run.options.insert("apply".to_owned(), "apart".to_owned());
        runs.insert(runs.len() - 1, run);
    }
    Ok(runs)
}
