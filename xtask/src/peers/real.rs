//! Compares three etcd nodes with three of ours, under the same clients, in alternating runs.

use super::{
    etcd::{self, Etcd},
    table::{Row, figures, of_turns, table},
};
use crate::{algorithms::Catalogue, cluster, exit_status::DONE, interrupt};
use anyhow::{Context as _, bail};
use bench::{
    report::model::{Environment, Report, Run, Verdict},
    statistics::median,
};
use std::{path::Path, process::Command, time::Duration};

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
const OURS: [&str; 2] = ["multipaxos", "raft"];
/// Repetitions per system and workload. The median is reported.
const TURNS: u32 = 5;
/// The title of the baseline's column.
const FLOOR: &str = "floor: one node";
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
/// `program` is the etcd load generator. After an interruption or error, the table has the
/// completed workloads and the report all completed runs.
///
/// # Errors
/// If etcd does not start or serve.
pub(super) fn show(
    signals: interrupt::Handler,
    catalogue: Catalogue,
    program: &Path,
    directory: Option<&Path>,
) -> anyhow::Result<u8> {
    let names = names()?;
    // Capture this first: the tree may be at another commit when the runs end.
    let environment = cluster::environment(BUSY);
    let (mut rows, mut runs) = (Vec::new(), Vec::new());
    let ended = signals.run(async {
        measure(catalogue, program, &names[0], &mut rows, &mut runs).await?;
        Ok(DONE)
    });
    if !rows.is_empty() {
        let profile = environment.profile.as_deref().unwrap_or("unknown");
        crate::output::show!("{}", table(&names, &rows, profile));
    }
    if let Some(directory) = directory.filter(|_| !runs.is_empty()) {
        report(environment, runs).write(directory)?;
        crate::output::eshowln!("report: {}", directory.join("report.html").display());
    }
    ended
}

pub(super) fn report(environment: Environment, runs: Vec<Run>) -> Report {
    Report::new(cluster::command_line(), environment, runs)
}

fn names() -> anyhow::Result<Vec<String>> {
    let theirs = etcd::version()? + ", no TLS";
    let ours = OURS.map(|name| format!("{name}, TLS"));
    Ok(std::iter::once(theirs)
        .chain(ours)
        .chain([FLOOR.to_owned()])
        .collect())
}

/// Appends each run, and a row per workload, as soon as it is measured. `name` is etcd's column
/// title.
async fn measure(
    catalogue: Catalogue,
    program: &Path,
    name: &str,
    rows: &mut Vec<Row>,
    runs: &mut Vec<Run>,
) -> anyhow::Result<()> {
    for load in LOADS {
        // One list each for etcd, our protocols and the baseline.
        let (mut turns, mut bandwidths) = (vec![Vec::new(); 2 + OURS.len()], Vec::new());
        for turn in 0..TURNS {
            crate::output::eshowln!("real nodes, {}, turn {} of {TURNS}", load.title(), turn + 1);
            let mut measured = vec![theirs(program, name, load).await?];
            measured.extend(ours(catalogue, load).await?);
            for (turns, mut run) in turns.iter_mut().zip(measured) {
                turns.push(figures(&run));
                run.repetition = turn;
                runs.push(run);
            }
            if load.bytes >= DISK_BOUND_BYTES {
                bandwidths.push(bandwidth().await?);
            }
        }
        rows.push(Row {
            load,
            cells: turns.into_iter().map(of_turns).collect(),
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

/// Runs one repetition on etcd, which is stopped again before our nodes run.
async fn theirs(program: &Path, name: &str, load: Load) -> anyhow::Result<Run> {
    let (parent, program) = (cluster::parent(), program.to_owned());
    let measured = tokio::task::spawn_blocking(move || -> anyhow::Result<Run> {
        let etcd = Etcd::start(&parent)?;
        let endpoint = etcd.leader().context("etcd has lost its leader")?;
        let output = Command::new(program)
            .args(["etcd", &endpoint, &SECONDS.to_string()])
            .args([load.bytes, load.clients, load.rate].map(|number| number.to_string()))
            .args(etcd.processes().map(|process| process.to_string()))
            .output()
            .context("starting the etcd load generator")?;
        if !output.status.success() {
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            bail!("the etcd load generator failed: {words}");
        }
        let run: Run = serde_json::from_slice(&output.stdout)
            .context("reading the result of the etcd load generator")?;
        if run.operations == 0 {
            bail!("etcd completed no operation in {SECONDS} s: there is nothing to compare with");
        }
        Ok(run)
    });
    let mut run = measured.await??;
    run.verdict.reasons.extend(cluster::warnings());
    run.system = Some(name.to_owned());
    let begins = Verdict::ANOTHER_SYSTEM;
    run.verdict.reasons.push(format!(
        "{begins}{name}, as its makers deliver it; ours uses TLS, and fewer connections"
    ));
    Ok(run)
}

async fn ours(catalogue: Catalogue, load: Load) -> anyhow::Result<Vec<Run>> {
    let mut line = format!(
        "--algorithm {} --clients {} --duration {SECONDS} --warmup 0.7 --payload {}",
        OURS.join(","),
        load.clients,
        load.bytes
    );
    if load.rate > 0 {
        line.push_str(&format!(" --rate {}", load.rate));
    }
    cluster::runs(&line, catalogue).await
}
