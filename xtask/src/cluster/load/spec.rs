//! The description of a load, from which this process or a remote generator builds its clients.

use super::{Backlog, Connections, Groups, Load, Outages, RecordShards, Refusals};
use crate::cluster::{link, plan::Plan, sites::Site};
use bench::{load::LoadOptions, recorder::Window, report::environment::cores, workload::Workload};
use consensus_core::Contract;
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
    nodes: u16,
    processes: u16,
    groups: u32,
    shards: Option<u16>,
    clients: u32,
    sites: Vec<Site>,
    rate: Option<f64>,
    slack: Duration,
    faults: usize,
    check: bool,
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
        Self {
            options,
            contract,
            workload: plan.workload,
            window: plan.window,
            // On shards, a transaction has this many keys.
            nodes: plan
                .shard_count
                .and(plan.participant_count)
                .unwrap_or(plan.node_count),
            processes: plan.process_count(),
            groups: plan.group_count,
            shards: plan.shard_count,
            clients: plan.client_count,
            sites: plan.sites.clone(),
            rate: plan.rate,
            slack,
            faults: plan.faults.faults.len(),
            check: plan.checks_history,
        }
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
        let groups = match self.shards {
            Some(shard_count) => Groups::of_shards(shard_count, self.processes),
            None => Groups::new(self.groups, self.processes),
        };
        let nearest_nodes: Vec<_> = self.sites.iter().map(Site::nearest_node).collect();
        let groups = groups.with_sites(&nearest_nodes, self.clients);
        let mut caller = Connections::new(&open_connections(self.clients, None)?, &groups.ids());
        for site in &self.sites {
            let client_count = self.clients.div_ceil(self.sites.len() as u32);
            caller.add_site(
                &open_connections(client_count, site.link()?.as_ref())?,
                &groups.ids(),
            );
        }
        let records = RecordShards::new(self.window, self.check, cores() as usize);
        Ok(Load {
            contract: self.contract,
            workload: self.workload,
            clients: self.clients,
            rate: self.rate,
            window: self.window,
            slack: self.slack,
            caller: caller.with_options(self.options),
            outages: Arc::new(Outages::new(self.faults, groups.parts())),
            groups,
            nodes: self.nodes,
            records: records.with_sites(self.sites.len()),
            refusals: Refusals::default(),
            backlog: Backlog::default(),
            began: Instant::now(),
        })
    }
}
