//! The description of a load, from which this process or a remote generator builds its clients.

use super::{Backlog, Connections, Groups, Load, Outages, RecordShards, Refusals};
use crate::cluster::{link, plan::Plan, sites::Site};
use bench::{load::LoadOptions, recorder::Window, report::environment::cores, workload::Workload};
use consensus_core::{Contract, NodeId};
use net_quic::{Client, LinkControl};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Clients per connection: few enough that the connection is not the bottleneck, enough that they
/// share packets.
const CLIENTS_PER_CONNECTION: u32 = 256;

/// The part of a [`Plan`] that concerns the clients.
#[derive(Clone, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoadSpec {
    #[serde(with = "ContractFields")]
    contract: Contract,
    #[serde(with = "WorkloadFields")]
    workload: Workload,
    #[serde(with = "WindowFields")]
    window: Window,
    #[serde(rename = "nodes")]
    node_count: u16,
    #[serde(rename = "processes")]
    process_count: u16,
    #[serde(rename = "groups")]
    group_count: u32,
    #[serde(rename = "shards")]
    shard_count: Option<u16>,
    #[serde(rename = "clients")]
    client_count: u32,
    sites: Vec<Site>,
    rate: Option<f64>,
    slack: Duration,
    #[serde(rename = "faults")]
    fault_count: usize,
    #[serde(rename = "check")]
    checks_history: bool,
    options: LoadOptions,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Contract")]
enum ContractFields {
    Register,
    ReplicatedLog,
    AtomicCommit,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Workload")]
struct WorkloadFields {
    keys: u64,
    zipf: f64,
    read_ratio: f64,
    payload: usize,
    seed: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Window")]
struct WindowFields {
    warmup: Duration,
    measured: Duration,
    timeout: Duration,
}

impl LoadSpec {
    /// The load of a plan, on nodes whose links have this slack.
    pub(crate) fn from_plan(plan: &Plan, contract: Contract, slack: Duration) -> Self {
        let mut options = LoadOptions::default();
        options.backoff = crate::variant::backs_off(&plan.options);
        options.round_trip = slack / link::SLACK_ROUND_TRIPS;
        (options.participants, options.site_keys) = (plan.participant_count, plan.site_keys);
        options.conflicts = plan.conflicts;
        Self {
            options,
            contract,
            workload: plan.workload,
            window: plan.window,
            // On shards, a transaction has this many keys.
            node_count: plan.shard_count.and(plan.participant_count).unwrap_or(plan.node_count),
            process_count: plan.process_count(),
            group_count: plan.group_count,
            shard_count: plan.shard_count,
            client_count: plan.client_count,
            sites: plan.sites.clone(),
            rate: plan.rate,
            slack,
            fault_count: plan.faults.faults.len(),
            checks_history: plan.checks_history,
        }
    }

    /// The part of the load that one of `count` generators sends.
    pub(super) fn part(&self, index: u32, count: u32) -> Self {
        let mut part = self.clone();
        part.options.generator = Some((index, count));
        part
    }

    /// The node that the clients of a site call first, or those without a site.
    pub(super) fn first_node(&self, site: Option<usize>) -> NodeId {
        site.and_then(|site| self.sites.get(site)).map_or(NodeId(1), Site::nearest_node)
    }

    /// Builds the load. `connect` opens a socket, behind emulated links if it is given any.
    ///
    /// # Errors
    /// When no socket can be opened.
    pub(crate) fn build(
        &self,
        connect: impl Fn(Option<&LinkControl>) -> anyhow::Result<Client>,
    ) -> anyhow::Result<Load<Connections>> {
        let open_connections =
            |client_count: u32, link: Option<&LinkControl>| -> anyhow::Result<Vec<_>> {
                let connection_count = client_count.div_ceil(CLIENTS_PER_CONNECTION);
                (0..connection_count).map(|_| connect(link)).collect()
            };
        let groups = match self.shard_count {
            Some(shard_count) => Groups::of_shards(shard_count, self.process_count),
            None => Groups::new(self.group_count, self.process_count),
        };
        let nearest_nodes: Vec<_> = self.sites.iter().map(Site::nearest_node).collect();
        let groups = groups.with_sites(&nearest_nodes, self.client_count);
        let generator_count = self.options.generator.map_or(1, |(_, count)| count);
        let own_client_count = self.client_count.div_ceil(generator_count);
        let mut caller =
            Connections::new(&open_connections(own_client_count, None)?, &groups.ids());
        for site in &self.sites {
            let client_count = self.client_count.div_ceil(self.sites.len() as u32);
            caller.add_site(&open_connections(client_count, site.link()?.as_ref())?, &groups.ids());
        }
        if self.checks_history && self.shard_count.is_some() {
            caller.add_observer(connect(None)?, &groups.ids());
        }
        let records = RecordShards::new(self.window, self.checks_history, cores() as usize);
        Ok(Load {
            contract: self.contract,
            workload: self.workload,
            clients: self.client_count,
            rate: self.rate,
            window: self.window,
            slack: self.slack,
            caller: caller.with_options(self.options),
            outages: Arc::new(Outages::new(self.fault_count, groups.parts())),
            groups,
            nodes: self.node_count,
            records: records.with_sites(self.sites.len()),
            refusals: Refusals::default(),
            backlog: Backlog::default(),
            began: Instant::now(),
        })
    }
}
