//! Load generator: the clients, their operations, their schedule and their records.

mod attempt;
mod backoff;
mod client;
mod closed;
mod compat;
pub mod connected;
mod connections;
mod groups;
mod journal;
mod observe;
mod open;
mod options;
mod outage;
mod preload;
mod probe;
mod records;
mod refusals;
mod reread;
mod store;

pub use crate::recorder::breakdown::Breakdown;
pub use attempt::{Caller, Request};
pub use client::{LoadClient, Question};
#[allow(deprecated)]
pub use compat::Router;
pub use connections::Connections;
pub use consensus_node_core::routing::{group_ids, place_of};
pub use groups::{Groups, Replica};
pub use observe::{observe, read_all, unobserved};
pub use open::Backlog;
pub use options::{LoadOptions, Participants};
pub use outage::{Away, Outages, Traffic};
pub use preload::{fill, is_needed, trial};
pub use probe::{probe, serves};
pub use records::{Begun, ClientRecords, RecordShards, Transfers};
pub use refusals::Refusals;
pub use reread::read_written;
pub use store::Transaction;

use crate::{recorder::Window, workload::Workload};
use consensus_core::{Contract, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

/// A load and everything that its clients share.
pub struct Load<C> {
    /// The number of nodes that hold data, counting from node 1.
    pub nodes: u16,
    /// The nodes' contract, which decides how clients call.
    pub contract: Contract,
    /// The operations.
    pub workload: Workload,
    /// The number of clients.
    pub clients: u32,
    /// Operations per second of an open loop.
    pub rate: Option<f64>,
    /// The measurement window and the client timeout.
    pub window: Window,
    /// The extra time that a response may take because of the links between the nodes.
    pub slack: Duration,
    /// Sends calls to the nodes.
    pub caller: C,
    /// The groups, and the sites of the clients.
    pub groups: Groups,
    /// Results of the operations.
    pub records: RecordShards,
    /// Tracks when service resumed after each fault.
    pub outages: Arc<Outages>,
    /// The reasons for which nodes rejected operations.
    pub refusals: Refusals,
    /// The operations of an open loop that wait for a free client.
    pub backlog: Backlog,
    /// When the run began, warm-up included.
    pub began: Instant,
}

impl Load<Connections> {
    /// Connects to the nodes that are called first. A handshake costs more than a thousand
    /// operations. Operations that waited for hundreds of handshakes would time out, which would
    /// send clients to other nodes and open yet more connections.
    pub async fn connect(&self) {
        self.connect_sites(|_| true).await;
    }

    /// Like [`connect`](Self::connect), for some of the sites.
    async fn connect_sites(&self, is_selected: impl Fn(usize) -> bool) {
        // The leaders of the groups are spread over the nodes, starting with node 1.
        let nodes = (1..=self.groups.nodes()).map(NodeId).take(self.groups.count());
        let mut routes = BTreeSet::new();
        for node in nodes {
            routes.insert((None, node));
            for (site, nearest_node) in self.groups.sites().enumerate() {
                if is_selected(site) {
                    routes.extend([(Some(site), node), (Some(site), nearest_node)]);
                }
            }
        }
        self.caller.open(&routes, self.window.timeout).await;
    }

    /// Updates the addresses: nodes may have joined.
    pub fn reach(&self, addresses: &BTreeMap<NodeId, SocketAddr>) {
        for (node, address) in addresses {
            self.caller.set_address(*node, *address);
            self.groups.grow(node.0);
        }
    }
}

/// Creates the measured clients. With several groups their sessions are opened here, because each
/// client needs one per group and the warm-up may be too short for that. The same applies to
/// clients at a site, which may be far from the leader.
///
/// # Errors
/// When the workload is invalid.
pub async fn clients<C: Caller>(load: &Arc<Load<C>>) -> anyhow::Result<Vec<LoadClient>> {
    let (index, count) = load.caller.options().generator.unwrap_or((0, 1));
    let numbers = (index..load.clients).step_by(count as usize);
    let clients = numbers.map(|number| load.measured_client(number));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    match load.groups.count() {
        1 if load.groups.sites().len() == 0 => Ok(clients),
        _ => Ok(open::open_sessions(load, clients).await),
    }
}

/// The measured clients of one site, connected and with open sessions.
///
/// # Errors
/// When the workload is invalid.
pub async fn clients_at(
    load: &Arc<Load<Connections>>,
    site: usize,
) -> anyhow::Result<Vec<LoadClient>> {
    load.connect_sites(|other_site| other_site == site).await;
    let client_numbers =
        (0..load.clients).filter(|number| load.groups.site_of(*number) == Some(site));
    let clients = client_numbers.map(|number| load.measured_client(number));
    Ok(open::open_sessions(load, clients.collect::<Result<_, _>>()?).await)
}

/// Starts all clients. They finish by themselves: they send nothing after the window, and every
/// operation completes or times out.
///
/// # Errors
/// When the rate is invalid.
pub fn start<C: Caller>(
    load: &Arc<Load<C>>,
    clients: Vec<LoadClient>,
) -> anyhow::Result<JoinSet<()>> {
    match load.rate {
        None => Ok(closed::start(load, clients)),
        Some(rate) => open::start(load, clients, rate),
    }
}
