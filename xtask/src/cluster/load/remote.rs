//! Load generators on the machines of `--hosts`: one process for each site, beside its nearest node.
//!
//! ```text
//! parent    → stdin    an `Assignment`, as one line of JSON
//! generator → stdout   ready
//! parent    → stdin    start
//! generator → stdout   a `Summary` as one line of JSON, then the journal of its operations
//! ```
//!
//! Each generator times operations by its own clock, from the arrival of `start`. Their measured
//! windows therefore differ by the delay of ssh, which is too coarse to order a history.

use super::{Connections, Load, LoadSpec, clients_at, start};
use crate::{
    certs::Files,
    cluster::{
        hosts::{Host, Session},
        nodes::{Nodes, client},
        plan::Plan,
    },
    exit_status::DONE,
};
use anyhow::{Context as _, anyhow, ensure};
use consensus_core::NodeId;
use net_quic::Role;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};

const READY_LINE: &str = "ready\n";
const START_LINE: &str = "start\n";
/// Time limit for opening the clients' sessions, in addition to the slack of the links.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the summary after the run, in addition to the clients' timeout.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(30);

/// The work of one generator.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Assignment {
    load: LoadSpec,
    site: usize,
    addresses: BTreeMap<u16, SocketAddr>,
}

/// Precedes the journal.
#[derive(Serialize, Deserialize)]
struct Summary {
    journal_bytes: u64,
    /// The most common reason for which nodes rejected operations.
    #[serde(rename = "refused")]
    most_common_rejection: Option<String>,
}

/// The generators of a run. Dropping them closes their input, upon which they exit.
#[derive(Default)]
pub(crate) struct Generators(Vec<Generator>);

struct Generator {
    /// The name of its site.
    site: String,
    session: Session,
}

impl Generators {
    /// Starts a generator for each site, and waits until all have connected their clients.
    ///
    /// # Errors
    /// When one fails, with its error output.
    pub(crate) async fn prepare(
        plan: &Plan,
        load: &LoadSpec,
        nodes: &Nodes,
    ) -> anyhow::Result<Self> {
        let mut generators = Vec::new();
        for (index, site) in plan.sites.iter().enumerate() {
            let (host, cluster_name, directory) = nodes.location(site.nearest_node());
            let host = host.context("the nodes run on this machine")?;
            let mut generator =
                Generator::spawn(&site.name, index, host, cluster_name, directory).await?;
            let addresses = nodes.addresses().iter();
            let assignment = Assignment {
                load: load.clone(),
                site: index,
                addresses: addresses.map(|(node, address)| (node.0, *address)).collect(),
            };
            generator.send(&(serde_json::to_string(&assignment)? + "\n")).await?;
            generators.push(generator);
        }
        for generator in &mut generators {
            let line = generator.receive(READY_TIMEOUT + nodes.slack()).await?;
            ensure!(
                line == READY_LINE,
                "the load generator at {} printed {line:?}",
                generator.site
            );
        }
        Ok(Self(generators))
    }

    /// Starts the load.
    ///
    /// # Errors
    /// When a generator has failed.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        for generator in &mut self.0 {
            generator.send(START_LINE).await?;
        }
        Ok(())
    }

    /// Waits for the end of the load, and adds the operations of all generators to its records.
    ///
    /// # Errors
    /// When a generator has failed: figures without one of the sites would mislead.
    pub(crate) async fn collect(self, load: &Load<Connections>) -> anyhow::Result<()> {
        for mut generator in self.0 {
            let line = generator.receive(SUMMARY_TIMEOUT + load.window.timeout).await?;
            let context = || format!("reading the results of the clients at {}", generator.site);
            let summary: Summary = serde_json::from_str(&line).with_context(context)?;
            let mut journal = Vec::new();
            let mut journal_reader = generator.session.stdout.take(summary.journal_bytes);
            let received_bytes =
                journal_reader.read_to_end(&mut journal).await.with_context(context)?;
            ensure!(
                received_bytes as u64 == summary.journal_bytes,
                "{}: they are incomplete",
                context()
            );
            load.records.replay(&journal, load.clients).with_context(context)?;
            if let Some(reason) = summary.most_common_rejection {
                load.refusals.note(&reason);
            }
        }
        Ok(())
    }
}

impl Generator {
    /// Copies the clients' certificate from `directory` to the host, and starts the process there.
    async fn spawn(
        site_name: &str,
        site_index: usize,
        host: &Host,
        cluster_name: &str,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let Files { certificate, key, authority } = Files::of(Role::Client, Path::new(""));
        let files = [certificate, key, authority].map(|file| file.display().to_string());
        host.upload_files(cluster_name, directory, &files).await?;
        let session = host.start_load_generator(cluster_name, site_index).await;
        Ok(Self {
            site: site_name.to_owned(),
            session: session
                .with_context(|| format!("starting the load generator at {site_name}"))?,
        })
    }

    async fn send(&mut self, line: &str) -> anyhow::Result<()> {
        match self.session.stdin.write_all(line.as_bytes()).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.failure("exited").await),
        }
    }

    async fn receive(&mut self, time_limit: Duration) -> anyhow::Result<String> {
        let mut line = String::new();
        match timeout(time_limit, self.session.stdout.read_line(&mut line)).await {
            Ok(Ok(1..)) => Ok(line),
            Ok(_) => Err(self.failure("exited").await),
            Err(_) => Err(self.failure("did not respond in time").await),
        }
    }

    async fn failure(&mut self, description: &str) -> anyhow::Error {
        let stderr = self.session.stderr.tail().await;
        let last_line = stderr.lines().last().unwrap_or("it printed no error");
        anyhow!("the load generator at {} {description}: {last_line}", self.site)
    }
}

/// The hidden command `load`: runs one generator, with the clients' certificate in `directory`.
///
/// # Errors
/// When the assignment is invalid, or the parent has gone.
pub(crate) fn command(directory: &Path) -> anyhow::Result<u8> {
    let Assignment { load, site, addresses } = serde_json::from_str(&read_line()?)
        .context("reading the assignment; all machines must run the same version")?;
    let addresses: BTreeMap<_, _> =
        addresses.into_iter().map(|(node, address)| (NodeId(node), address)).collect();
    crate::proc::raise_open_files_limit();
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let _entered = runtime.enter();
    let mut load = load.build(|link| client(Role::Client, directory, addresses.clone(), link))?;
    load.records = load.records.with_journal();
    let load = Arc::new(load);
    let clients = runtime.block_on(clients_at(&load, site))?;
    write_output(&[READY_LINE.as_bytes()])?;
    ensure!(read_line()? == START_LINE, "the parent did not start the load");
    std::thread::spawn(|| {
        // The parent sends nothing more, so this returns when it has gone.
        let _ = read_line();
        std::process::exit(crate::exit_status::FAILED.into());
    });
    let mut load = Arc::into_inner(load).context("nobody else has the load yet")?;
    load.began = Instant::now();
    let load = Arc::new(load);
    runtime.block_on(start(&load, clients)?.join_all());
    load.backlog.check()?;
    let journal = load.records.take_journal();
    let summary = Summary {
        journal_bytes: journal.len() as u64,
        most_common_rejection: load.refusals.most_common(),
    };
    write_output(&[&serde_json::to_vec(&summary)?, b"\n", &journal])?;
    Ok(DONE)
}

fn read_line() -> io::Result<String> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line)
}

fn write_output(parts: &[&[u8]]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    parts.iter().try_for_each(|part| out.write_all(part))?;
    out.flush()
}
