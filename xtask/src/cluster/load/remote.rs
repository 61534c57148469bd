//! Load generators on the machines of `--hosts`: one process for each site, beside its nearest node, or
//! one on each machine for clients.
//!
//! ```text
//! parent    → stdin    an `Assignment`, as one line of JSON
//! generator → stdout   ready
//! parent    → stdin    start
//! generator → stdout   `Update`s as lines of JSON; the last has a `Summary`
//! ```
//!
//! Each generator times operations by its own clock, from the arrival of `start`. Their measured
//! windows therefore differ by the delay of ssh, which is too coarse to order a history.

use super::{Connections, Load, LoadSpec, clients, clients_at, start};
use crate::{
    certs::Files,
    cluster::{
        generator_cpu::CpuSample,
        hosts::{Host, Hosts, Session},
        nodes::{Nodes, client, reachable::round_trip},
        pauses::PauseWatcher,
        plan::Plan,
    },
    exit_status::DONE,
};
use anyhow::{Context as _, anyhow, ensure};
use bench::report::model::Pauses;
use consensus_core::NodeId;
use futures_util::future::try_join_all;
use net_quic::Role;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    net::SocketAddr,
    path::Path,
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

const READY_LINE: &str = "ready\n";
const START_LINE: &str = "start\n";
/// Time limit for opening the clients' sessions, in addition to the slack of the links.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// A generator hands over its figures this often, so that its memory does not grow.
const UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for the next update.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(40);

/// The work of one generator.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Assignment {
    load: LoadSpec,
    /// None on a machine for clients, whose part `load` names.
    site: Option<usize>,
    addresses: BTreeMap<u16, SocketAddr>,
}

#[derive(Serialize, Deserialize)]
struct Update {
    /// The operations since the previous update.
    figures: String,
    summary: Option<Summary>,
}

/// What a generator has observed besides its operations.
#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    /// The most common reason for which nodes rejected operations.
    most_common_rejection: Option<String>,
    /// To the node that its clients call first.
    pub(crate) round_trip: Duration,
    /// The number of cores that it kept busy within the measurement window.
    pub(crate) cores: Option<f64>,
    pub(crate) pauses: Option<Pauses>,
}

/// The generators of a run. Dropping them closes their input, upon which they exit.
#[derive(Default)]
pub(crate) struct Generators(Vec<Generator>);

struct Generator {
    /// Names it and its machine in errors.
    name: String,
    session: Session,
}

/// The machine of each generator of a plan, and the index of its site.
pub(crate) fn placements<'a>(plan: &Plan, hosts: &'a Hosts) -> Vec<(&'a Arc<Host>, Option<usize>)> {
    let sites = plan.sites.iter().enumerate();
    let beside_nodes =
        sites.filter_map(|(index, site)| Some((hosts.host_of(site.nearest_node())?, Some(index))));
    let client_hosts = hosts.for_clients().take(plan.client_hosts.len());
    beside_nodes.chain(client_hosts.map(|host| (host, None))).collect()
}

impl Generators {
    /// Starts the generators, and waits until all have connected their clients.
    ///
    /// # Errors
    /// When one fails, with its error output.
    pub(crate) async fn prepare(
        plan: &Plan,
        load: &LoadSpec,
        nodes: &Nodes,
    ) -> anyhow::Result<Self> {
        let (hosts, cluster_name, directory) = nodes.location();
        let placements = placements(plan, hosts);
        let prepare = async |index: usize| {
            let (host, site) = placements[index];
            let mut generator = Generator::spawn(index, host, cluster_name, directory).await?;
            let addresses = nodes.addresses().iter();
            let assignment = Assignment {
                load: match site {
                    Some(_) => load.clone(),
                    None => load.part(index as u32, placements.len() as u32),
                },
                site,
                addresses: addresses.map(|(node, address)| (node.0, *address)).collect(),
            };
            generator.send(&(serde_json::to_string(&assignment)? + "\n")).await?;
            let line = generator.receive(READY_TIMEOUT + nodes.slack()).await?;
            ensure!(line == READY_LINE, "{} printed {line:?}", generator.name);
            Ok(generator)
        };
        Ok(Self(try_join_all((0..placements.len()).map(prepare)).await?))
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

    /// Adds the operations of all generators to the load's records, until they have ended.
    ///
    /// # Errors
    /// When a generator has failed: figures without its clients would mislead.
    pub(crate) async fn collect(self, load: &Load<Connections>) -> anyhow::Result<Vec<Summary>> {
        try_join_all(self.0.into_iter().map(|generator| generator.collect(load))).await
    }
}

impl Generator {
    /// Copies the clients' certificate from `directory` to the host, and starts the process there.
    async fn spawn(
        index: usize,
        host: &Host,
        cluster_name: &str,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let Files { certificate, key, authority } = Files::of(Role::Client, Path::new(""));
        let files = [certificate, key, authority].map(|file| file.display().to_string());
        host.upload_files(cluster_name, directory, &files).await?;
        let name = format!("the load generator on {host}");
        let session = host.start_load_generator(cluster_name, index).await;
        Ok(Self { session: session.with_context(|| format!("starting {name}"))?, name })
    }

    async fn collect(mut self, load: &Load<Connections>) -> anyhow::Result<Summary> {
        loop {
            let line = self.receive(UPDATE_TIMEOUT).await?;
            let context = || format!("reading the results of {}", self.name);
            let update: Update = serde_json::from_str(&line).with_context(context)?;
            load.records.add_figures(&update.figures).with_context(context)?;
            if let Some(summary) = update.summary {
                if let Some(reason) = &summary.most_common_rejection {
                    load.refusals.note(reason);
                }
                return Ok(summary);
            }
        }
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
        anyhow!("{} {description}: {last_line}", self.name)
    }
}

/// The hidden command `load`: runs one generator, with the clients' certificate in `directory`.
///
/// # Errors
/// When the assignment is invalid, the nodes cannot be reached, or the parent has gone.
pub(crate) fn command(directory: &Path) -> anyhow::Result<u8> {
    let Assignment { load: spec, site, addresses } = serde_json::from_str(&read_line()?)
        .context("reading the assignment; all machines must run the same version")?;
    let addresses: BTreeMap<_, _> =
        addresses.into_iter().map(|(node, address)| (NodeId(node), address)).collect();
    crate::proc::raise_open_files_limit();
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let _entered = runtime.enter();
    let first_node = spec.first_node(site);
    let address = *addresses.get(&first_node).context("the first node has no address")?;
    let round_trip = runtime.block_on(round_trip(address))?.with_context(|| {
        format!("node {first_node} at {address} does not respond to UDP from here; allow all UDP ports in the firewall")
    })?;
    let load =
        Arc::new(spec.build(|link| client(Role::Client, directory, addresses.clone(), link))?);
    let clients = runtime.block_on(async {
        if let Some(site) = site {
            return clients_at(&load, site).await;
        }
        load.connect().await;
        clients(&load).await
    })?;
    write_line(READY_LINE)?;
    ensure!(read_line()? == START_LINE, "the parent did not start the load");
    std::thread::spawn(|| {
        // The parent sends nothing more, so this returns when it has gone.
        let _ = read_line();
        std::process::exit(crate::exit_status::FAILED.into());
    });
    let mut load = Arc::into_inner(load).context("nobody else has the load yet")?;
    load.began = Instant::now();
    let load = Arc::new(load);
    runtime.block_on(report_until_done(&load, start(&load, clients)?, round_trip))?;
    Ok(DONE)
}

/// Sends updates until all clients have ended.
async fn report_until_done(
    load: &Load<Connections>,
    client_tasks: JoinSet<()>,
    round_trip: Duration,
) -> anyhow::Result<()> {
    let mut summary = pin!(async {
        sleep_until(load.began + load.window.warmup).await;
        let pause_watcher = PauseWatcher::start();
        let cpu_before = CpuSample::now().await;
        sleep_until(load.began + load.window.end()).await;
        let pauses = pause_watcher.finish();
        let cores = cpu_before.cores_since().await;
        client_tasks.join_all().await;
        Summary { most_common_rejection: load.refusals.most_common(), round_trip, cores, pauses }
    });
    loop {
        let summary = timeout(UPDATE_INTERVAL, &mut summary).await.ok();
        load.backlog.check()?;
        let update = Update { figures: load.records.take_figures(), summary };
        write_line(&(serde_json::to_string(&update)? + "\n"))?;
        if update.summary.is_some() {
            return Ok(());
        }
    }
}

fn read_line() -> io::Result<String> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line)
}

fn write_line(line: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(line.as_bytes())?;
    out.flush()
}
