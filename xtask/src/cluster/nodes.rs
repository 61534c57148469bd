//! The node processes of one cluster: started on free ports, introduced to each other, watched, and stopped.

mod connected;
mod distance;
mod joining;
mod stopped;

use super::{
    child::Child,
    costs::{Costs, Counters},
    folder::Folder,
    hosts::{Host, Hosts},
    node_file::{adapt_to_machine, config, data, write},
    plan::Plan,
    program,
};
use crate::{
    certs::{self, Files},
    node::{Inspection, config::Config},
    proc::Usage,
    supervised::NodeAddress,
};
use anyhow::anyhow;
use consensus_core::{ClusterId, GroupId, NodeId};
use net_quic::{Client, ClusterCa, Identity, Limits, LinkControl, Role};
use rustix::process::Signal;
use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// A node that is not ready after this time never will be.
const READY_WITHIN: Duration = Duration::from_secs(20);
/// A node that has not drained after this time, and the slack of its links, never will. Its own waits for a successor, for open
/// calls and for its connections add up to 4.5 s and six round trips. After a pause those seem long, and then it syncs its log.
const STOP_WITHIN: Duration = Duration::from_secs(20);
/// Certificates are valid for little longer than the longest run.
const VALIDITY: Duration = Duration::from_secs(3600);

/// A running cluster. Dropping it kills every process and removes its folder.
pub(crate) struct Nodes {
    // Dropped before the folder that they write to.
    children: BTreeMap<NodeId, Child>,
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// None until all nodes listen.
    operator: Option<Arc<Client>>,
    /// What processes that have ended have used and counted.
    retired: Costs,
    /// Last counters of processes that are about to stop, and then cannot be asked any more.
    last_counters: BTreeMap<NodeId, Counters>,
    /// Nodes that have ended by themselves, with the end of their error output.
    fallen: BTreeMap<NodeId, String>,
    /// Stopped processes, with the commands for their links that wait until they go on.
    stopped: BTreeMap<NodeId, Vec<String>>,
    folder: Folder,
    /// Machines on which the nodes run, and the name of this cluster there.
    hosts: Hosts,
    name: String,
    slack: Duration,
    /// The longest round trip from this machine to a node on another one.
    away: Duration,
}

/// A node that has started, and does not know the others yet.
pub(crate) struct Listening {
    child: Child,
    place: NodeAddress,
}

impl Listening {
    async fn of(mut child: Child) -> anyhow::Result<Self> {
        let place = child.ready(READY_WITHIN).await?;
        Ok(Self { child, place })
    }
}

impl Nodes {
    /// Starts the nodes of a plan, and waits until every one of them listens and knows its peers.
    ///
    /// # Errors
    /// When one does not start, with its own error.
    pub(crate) async fn start(plan: &Plan, parent: &Path, hosts: &Hosts) -> anyhow::Result<Self> {
        crate::proc::raise_open_files_limit();
        let folder = Folder::new(parent, &plan.name)?;
        let name = format!("{}-{:x}", plan.name, rand::random::<u32>());
        let validity = VALIDITY + 2 * plan.window.end();
        let cluster = ClusterId(rand::random());
        let ever = plan.processes().max(plan.faults.last_added());
        certs::write(folder.path(), cluster, ever, validity)?;
        let links = &plan.links;
        let emulated = !links.are_bare() || plan.faults.need_links();
        let mut nodes = Self {
            children: BTreeMap::new(),
            addresses: BTreeMap::new(),
            operator: None,
            retired: Costs::default(),
            last_counters: BTreeMap::new(),
            fallen: BTreeMap::new(),
            stopped: BTreeMap::new(),
            folder,
            hosts: hosts.clone(),
            name,
            slack: plan.slack(),
            away: Duration::ZERO,
        };
        for node in (1..=plan.processes()).map(NodeId) {
            let links = emulated.then(|| links.of(node));
            let config = config(plan, nodes.folder.path(), node, links);
            let child = nodes.begin(config, Some(cluster)).await?;
            nodes.children.insert(node, child);
        }
        nodes.introduce().await?;
        if !hosts.is_here() {
            nodes.measure_distances().await;
        }
        Ok(nodes)
    }

    /// Waits until all nodes listen, and sends each the addresses of the others.
    async fn introduce(&mut self) -> anyhow::Result<()> {
        let children = &mut self.children;
        let mut places = Vec::new();
        for child in children.values_mut() {
            places.push(child.ready(READY_WITHIN).await?);
        }
        for child in children.values_mut() {
            child.introduce(&places).await?;
        }
        let addresses: BTreeMap<_, _> = places
            .iter()
            .map(|place| (NodeId(place.node), place.address))
            .collect();
        let operator = client(Role::Operator, self.folder.path(), addresses.clone(), None)?;
        (self.operator, self.addresses) = (Some(Arc::new(operator)), addresses);
        Ok(())
    }

    /// Starts a node's process on its machine. With `format` its disk is formatted first.
    async fn begin(&self, mut config: Config, format: Option<ClusterId>) -> anyhow::Result<Child> {
        let (folder, node) = (self.folder.path(), NodeId(config.node));
        let log = folder.join(format!("node-{node}.log"));
        let Some(host) = self.hosts.of(node) else {
            if let Some(cluster) = format {
                crate::node::format(&config, cluster)?;
            }
            let file = write(&config, folder)?;
            return Child::start(node.0, program::again()?, &file, &log);
        };
        let files = adapt_to_machine(&mut config, host.address());
        write(&config, folder)?;
        host.send(&self.name, folder, &files).await?;
        if format.is_some() {
            host.format(&self.name, node).await?;
        }
        Child::start_at(node.0, host, &self.name, &log).await
    }

    /// A new connection for a client.
    ///
    /// # Errors
    /// When no socket can be opened.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        self.client_behind(None)
    }

    /// A new connection for a client, behind emulated links if `link` is given.
    ///
    /// # Errors
    /// When no socket can be opened.
    pub(crate) fn client_behind(&self, link: Option<&LinkControl>) -> anyhow::Result<Client> {
        client(
            Role::Client,
            self.folder.path(),
            self.addresses.clone(),
            link,
        )
    }

    /// The machine of a node, or none for this one; the name of the cluster there; and the local
    /// directory with its certificates.
    pub(super) fn location(&self, node: NodeId) -> (Option<&Host>, &str, &Path) {
        let host = self.hosts.of(node).map(Arc::as_ref);
        (host, &self.name, self.folder.path())
    }

    /// How much longer an election or a transaction may take because of the links.
    pub(crate) const fn slack(&self) -> Duration {
        self.slack
    }

    /// The addresses of all nodes, including those that are down.
    pub(crate) const fn addresses(&self) -> &BTreeMap<NodeId, SocketAddr> {
        &self.addresses
    }

    /// The address of a node.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.addresses.get(&node).copied()
    }

    /// The authority of this cluster, for attackers that need certificates.
    ///
    /// # Errors
    /// When its files cannot be read.
    pub(crate) fn authority(&self) -> anyhow::Result<ClusterCa> {
        Ok(ClusterCa::load(self.folder.path())?)
    }

    /// A client that can inspect nodes and control emulated links.
    ///
    /// # Panics
    /// Before the cluster has started.
    pub(crate) fn operator(&self) -> &Arc<Client> {
        self.operator.as_ref().expect("set when it has started")
    }

    /// Nodes that run.
    pub(crate) fn alive(&self) -> Vec<NodeId> {
        self.children.keys().copied().collect()
    }

    /// The numbers of all running processes; none when one runs on another machine.
    pub(super) fn pids_here(&self) -> Option<Vec<u32>> {
        let children = self.children.values();
        children.map(Child::pid).collect()
    }

    /// What processes that have ended have used and counted.
    pub(super) const fn retired(&self) -> &Costs {
        &self.retired
    }

    /// What the process of a node has used since its start.
    pub(super) async fn usage(&self, node: NodeId) -> Option<Usage> {
        self.children.get(&node)?.usage().await.ok()
    }

    /// What a node has counted since its start.
    pub(super) async fn counters(&self, node: NodeId) -> Option<Counters> {
        match self.last_counters.get(&node) {
            Some(counters) => Some(counters.clone()),
            None => Some(self.inspect(node).await?.counters()),
        }
    }

    /// Reads the counters of nodes that are about to stop. A node that does not answer in time is not waited for.
    pub(super) async fn keep_counters(&mut self, nodes: &[NodeId]) {
        let within = LAST_COUNTERS_WITHIN + 2 * self.away;
        for node in nodes {
            if let Ok(Some(inspection)) = timeout(within, self.inspect(*node)).await {
                self.last_counters.insert(*node, inspection.counters());
            }
        }
    }

    /// An error about the first node that has ended by itself.
    pub(crate) fn casualty(&mut self) -> Option<anyhow::Error> {
        self.children.values_mut().find_map(|child| {
            let how = child.ended()?;
            Some(child.complaint(&how))
        })
    }

    /// Kills a process.
    ///
    /// # Errors
    /// When it does not run.
    pub(crate) async fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.retire(node).await?.kill().await;
        Ok(())
    }

    /// Asks a process to drain and end, and waits until it has.
    ///
    /// # Errors
    /// When it does not run, or ends with an error.
    pub(crate) async fn halt(&mut self, node: NodeId) -> anyhow::Result<()> {
        let within = STOP_WITHIN + self.slack;
        self.retire(node).await?.stop(within).await
    }

    /// Waits until the processes end whose disk faults are to end them. Returns those that were hit in a write: a node that
    /// writes nothing never reaches the fault, and is killed: sooner in a power loss, which is to end all at once.
    ///
    /// # Errors
    /// When one does not run.
    pub(crate) async fn await_ends(
        &mut self,
        nodes: &[NodeId],
        at_once: bool,
    ) -> anyhow::Result<Vec<NodeId>> {
        let (mut running, mut hit) = (Vec::new(), Vec::new());
        for node in nodes {
            running.push((*node, self.retire(*node).await?));
        }
        let mut until = Instant::now() + END_WITHIN + self.slack;
        loop {
            let is_first = hit.is_empty();
            running.retain_mut(|(node, child)| {
                let has_ended = child.ended().is_some();
                hit.extend(has_ended.then_some(*node));
                !has_ended
            });
            if at_once && is_first && !hit.is_empty() {
                // The others may wait for that node, and write nothing before they elect another leader.
                until = until.min(Instant::now() + END_WITHIN);
            }
            if running.is_empty() || Instant::now() >= until {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
        for (_, mut child) in running {
            child.kill().await;
        }
        Ok(hit)
    }

    /// Injects a fault into the disk of a node that was started with such a disk. Returns whether the fault
    /// before has not taken effect yet.
    ///
    /// # Errors
    /// When it does not run, or refuses.
    pub(crate) async fn disk(&mut self, node: NodeId, command: &str) -> anyhow::Result<bool> {
        let (is_stopped, within) = (self.stopped.contains_key(&node), self.look_within());
        let child = self.children.get_mut(&node);
        let child = child.ok_or_else(|| anyhow!("node {node} does not run"))?;
        if !is_stopped {
            return child.disk(command, within).await;
        }
        // It goes on for the moment of its answer, or until this ends it.
        child.signal(Signal::CONT)?;
        let answer = child.disk(command, within).await;
        match command.starts_with("torn") || command.starts_with("lost") {
            true => drop(self.stopped.remove(&node)),
            false => child.signal(Signal::STOP)?,
        }
        answer
    }

    /// Records the nodes that have ended by themselves: they do not run any more.
    pub(crate) fn reap(&mut self) {
        let (fallen, retired) = (&mut self.fallen, &mut self.retired);
        let stopped = &mut self.stopped;
        self.children.retain(|node, child| match child.ended() {
            None => true,
            Some(how) => {
                fallen.insert(*node, child.complaint(&how).to_string());
                stopped.remove(node);
                retired.count(*node, None);
                retired.use_up(None);
                false
            }
        });
    }

    /// Nodes that have ended by themselves, with the end of their error output.
    pub(crate) const fn fallen(&self) -> &BTreeMap<NodeId, String> {
        &self.fallen
    }

    /// The end of the error output of a node that has ended by itself.
    pub(crate) fn fell(&self, node: NodeId) -> Option<&str> {
        self.fallen.get(&node).map(String::as_str)
    }

    /// Removes a process, and adds up what it has used and counted.
    async fn retire(&mut self, node: NodeId) -> anyhow::Result<Child> {
        if !self.last_counters.contains_key(&node) {
            self.keep_counters(&[node]).await;
        }
        let counters = self.last_counters.remove(&node);
        let child = self
            .children
            .remove(&node)
            .ok_or_else(|| anyhow!("node {node} does not run"))?;
        self.stopped.remove(&node);
        self.retired.count(node, counters);
        self.retired.use_up(child.usage().await.ok());
        Ok(child)
    }

    /// Starts a node again with its old data.
    ///
    /// # Errors
    /// When it runs already, or does not start.
    pub(crate) async fn restart(&mut self, node: NodeId) -> anyhow::Result<()> {
        let listening = self.begin_again(node).await?;
        self.admit(listening.await?).await.map(drop)
    }

    /// The first half of a [restart](Self::restart). The future ends when the node has read its log; then
    /// [`admit`](Self::admit) it.
    ///
    /// # Errors
    /// When it runs already, or its program does not start.
    pub(crate) async fn begin_again(
        &mut self,
        node: NodeId,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<Listening>> + use<>> {
        if self.children.contains_key(&node) {
            return Err(anyhow!("node {node} runs already"));
        }
        let mut config = self.config(node)?;
        config.listen = self.addresses[&node];
        Ok(Listening::of(self.begin(config, None).await?))
    }

    fn config(&self, node: NodeId) -> anyhow::Result<Config> {
        let file = self.folder.path().join(format!("node-{node}.toml"));
        Ok(toml::from_str(&fs::read_to_string(&file)?)?)
    }

    /// The groups of the nodes.
    ///
    /// # Errors
    /// When the folder of the cluster cannot be read.
    pub(crate) fn groups(&self) -> anyhow::Result<Vec<GroupId>> {
        Ok(self.config(NodeId(1))?.group_ids().collect())
    }

    /// Starts a node while others run.
    async fn launch(&mut self, config: &Config) -> anyhow::Result<()> {
        let child = self.begin(config.clone(), None).await?;
        self.admit(Listening::of(child).await?).await.map(drop)
    }

    /// Sends a node the addresses of the others. Returns which one it is.
    ///
    /// # Errors
    /// When it has ended meanwhile.
    pub(crate) async fn admit(
        &mut self,
        Listening { mut child, place }: Listening,
    ) -> anyhow::Result<NodeId> {
        let node = NodeId(place.node);
        self.addresses.insert(node, place.address);
        self.operator().set_address(node, place.address);
        let places: Vec<_> = self
            .addresses
            .iter()
            .map(|(node, address)| NodeAddress {
                node: node.0,
                address: *address,
            })
            .collect();
        child.introduce(&places).await?;
        self.children.insert(node, child);
        Ok(node)
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// When the node does not run.
    pub(crate) fn signal(&self, node: NodeId, signal: Signal) -> anyhow::Result<()> {
        self.children
            .get(&node)
            .ok_or_else(|| anyhow!("node {node} does not run"))?
            .signal(signal)
    }

    /// The process id of a node.
    pub(crate) fn pid(&self, node: NodeId) -> Option<u32> {
        self.children.get(&node).and_then(Child::pid)
    }

    /// Asks all nodes to drain and end.
    ///
    /// # Errors
    /// The first node that ended with an error, with its output.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        let children = std::mem::take(&mut self.children);
        let within = STOP_WITHIN + self.slack;
        let mut stopping = tokio::task::JoinSet::new();
        for (_, mut child) in children {
            stopping.spawn(async move { child.stop(within).await });
        }
        let ended = stopping.join_all().await;
        ended.into_iter().collect()
    }
}

/// Connects with a certificate of this cluster.
pub(super) fn client(
    role: Role,
    folder: &Path,
    addresses: BTreeMap<NodeId, SocketAddr>,
    link: Option<&LinkControl>,
) -> anyhow::Result<Client> {
    let files = Files::of(role, folder);
    let identity = Identity::load(&files.certificate, &files.key, &files.authority)?;
    Ok(Client::connect(
        addresses,
        &identity,
        Limits::default(),
        link,
    )?)
}

/// Before a node is stopped its counters are read, if that takes no longer than this. Without them the costs of the whole
/// run are unknown.
const LAST_COUNTERS_WITHIN: Duration = Duration::from_millis(500);
/// A node whose disk ends it at its next write has written something by then and the slack of its links, if it has anything
/// to write. Once a power loss has ended the first node, the others have only this time.
const END_WITHIN: Duration = Duration::from_secs(1);
/// A node that does not answer an operator within this time, and the way there and back, counts as down.
const LOOK_WITHIN: Duration = Duration::from_secs(1);

impl Nodes {
    /// The inspection of a node; none when it does not answer.
    pub(crate) async fn inspect(&self, node: NodeId) -> Option<Inspection> {
        let text = self.operator().inspect(node, self.look_within()).await;
        serde_json::from_str(&text.ok()?).ok()
    }

    fn look_within(&self) -> Duration {
        // A lost packet is sent again.
        LOOK_WITHIN + 2 * self.away
    }

    /// The data folder of a node.
    pub(crate) fn data(&self, node: NodeId) -> PathBuf {
        data(self.folder.path(), node)
    }

    /// The end of the nodes' standard error, for an error message.
    pub(crate) fn last_words(&self) -> String {
        let words = self.children.values().filter_map(Child::last_words);
        let words: Vec<_> = words.collect();
        if words.is_empty() {
            "the nodes said nothing".to_owned()
        } else {
            words.join("; ")
        }
    }
}

#[cfg(test)]
impl Nodes {
    /// Node 1 alone, which is this program. To ask it panics, because no operator is connected.
    pub(crate) fn of(program: tokio::process::Command, slack: Duration) -> Self {
        let mut nodes = Self {
            children: BTreeMap::new(),
            addresses: BTreeMap::new(),
            operator: None,
            retired: Costs::default(),
            last_counters: BTreeMap::new(),
            fallen: BTreeMap::new(),
            stopped: BTreeMap::new(),
            folder: Folder::new(&std::env::temp_dir(), "xtask-alone").expect("a folder"),
            hosts: Hosts::default(),
            name: "alone".to_owned(),
            slack,
            away: Duration::ZERO,
        };
        nodes.and(NodeId(1), program);
        nodes
    }

    /// One more node of that kind.
    fn and(&mut self, node: NodeId, program: tokio::process::Command) {
        let [config, log] = ["no-configuration", "/dev/null"].map(Path::new);
        let child = Child::start(node.0, program, config, log).expect("it can be run");
        self.children.insert(node, child);
        self.last_counters.insert(node, Counters::default());
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.hosts.forget(&self.name);
    }
}
