//! Connects an operator to a cluster, using either a node's configuration and the operator
//! certificate, or the directory of a service's `ClusterDir`.

use super::membership::{request_first_status, request_status};
use crate::{
    exit_status::{refusal, refused},
    flags::{NodeAt, Nodes, Reach},
    interrupt::{boxed, unless_stopped},
    node::config::Config,
};
use consensus_core::{GroupId, NodeId};
use net_quic::{Client, ClusterDir, HostAddress, Limits, status::NodeStatus};
use std::{collections::BTreeMap, path::Path, time::Duration};

/// Timeout for shutting down the runtime. DNS lookups cannot be cancelled, and dropping the runtime
/// would wait for them before the result is printed.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// An operator's client for these nodes. Must be called inside a runtime.
///
/// # Errors
/// A refusal when a file cannot be read.
pub(super) fn client_to(nodes: &Nodes) -> anyhow::Result<Client> {
    match (nodes.reach(), &nodes.service.cluster) {
        (Some(reach), _) => client_from_config(&reach),
        (None, Some(directory)) => service_client(directory, &nodes.service.at),
        (None, None) => Err(refusal("pass a node's configuration file with --config")),
    }
}

/// Like [`client_to`], for a service whose `ClusterDir` is in `directory`.
///
/// # Errors
/// A refusal when a file cannot be read.
pub(super) fn service_client(directory: &Path, addresses: &[NodeAt]) -> anyhow::Result<Client> {
    // Checked here, in order to name the files that an operator needs.
    let ca_path = directory.join("ca.pem");
    let ca_exists = ca_path.try_exists().map_err(|error| {
        // The directory belongs to the service's user, and others may lack access.
        refusal(format!("cannot read {}: {error}", ca_path.display()))
    })?;
    if !ca_exists {
        return Err(refusal(format!(
            "{} holds no cluster: give the directory of the service's `ClusterDir`, or a copy of its ca.pem, \
             operator.pem and operator.key",
            directory.display()
        )));
    }
    // Set the addresses afterwards, because `open` does not accept host names.
    let cluster = ClusterDir::open(directory, &[]).map_err(refused)?;
    let client = cluster.operator().map_err(refused)?;
    for (node, host) in hosts_by_id(addresses) {
        client.set_host(node, host);
    }
    Ok(client)
}

/// Makes `client` ignore the nodes that the leaders of all `groups` have removed. A configuration
/// keeps listing the initial members, and a request to one that is gone takes a full timeout.
pub(super) async fn ignore_removed(client: &Client, groups: &[GroupId]) {
    for node in removed_nodes(client, groups).await.unwrap_or_default() {
        client.ignore_node(node);
    }
}

/// `None` if there are none, or a membership is unknown.
async fn removed_nodes(client: &Client, groups: &[GroupId]) -> Option<Vec<NodeId>> {
    let mut nodes: Vec<_> = client.nodes().collect();
    let mut drop_members = |status: &NodeStatus| {
        let members = status.members()?;
        nodes.retain(|node| members.all().all(|member| member.node != node.0));
        (!nodes.is_empty()).then_some(())
    };
    for group in groups {
        let group_client = client.group(*group);
        let status = request_first_status(&group_client).await?;
        drop_members(&status)?;
        // The node that responded first may have missed an addition.
        drop_members(&request_status(&group_client, status.leader()?).await.ok()?)?;
    }
    (!groups.is_empty()).then_some(nodes)
}

/// A service's nodes by ID. Initial members are numbered in list order.
fn hosts_by_id(addresses: &[NodeAt]) -> BTreeMap<NodeId, HostAddress> {
    let mut initial_members = (1..).map(NodeId);
    let hosts = addresses.iter().filter_map(|entry| {
        let node = entry.node.or_else(|| initial_members.next())?;
        Some((node, entry.host.clone()))
    });
    hosts.collect()
}

/// A client with the operator's certificate. Call it inside a runtime.
///
/// # Errors
/// A refusal when a file cannot be read.
pub(super) fn client_from_config(reach: &Reach) -> anyhow::Result<Client> {
    let config = Config::read(&reach.config)?;
    client_with_hosts(reach, &config, config.hosts())
}

/// Like [`client_from_config`], with other addresses than those in the configuration.
///
/// # Errors
/// A refusal when a file cannot be read.
pub(super) fn client_with_hosts(
    reach: &Reach,
    config: &Config,
    hosts: BTreeMap<NodeId, HostAddress>,
) -> anyhow::Result<Client> {
    let certificate_dir = config.identity.authority.parent().unwrap_or(Path::new(""));
    let directory = reach.operator.as_deref().unwrap_or(certificate_dir);
    let identity = config.identity.operator(directory);
    let client = Client::connect_to(hosts, &identity.map_err(refused)?, Limits::default(), None);
    client.map_err(refused)
}

/// The group that a command applies to.
///
/// # Errors
/// A refusal when the nodes do not have it, or have several and none is named.
pub(super) fn select_group(
    config: &Config,
    requested_group: Option<u32>,
) -> anyhow::Result<GroupId> {
    let group_count = config.groups;
    match requested_group.map(GroupId) {
        None if group_count == 1 => Ok(GroupId::default()),
        Some(requested_group)
            if config.group_ids().any(|configured_group| configured_group == requested_group) =>
        {
            Ok(requested_group)
        }
        _ if group_count == 1 => {
            Err(refusal("--group is for nodes with several groups; these have one"))
        }
        _ => Err(refusal(format!(
            "the nodes have groups 1 to {group_count}: name one, such as --group 1"
        ))),
    }
}

/// Like [`select_group`], for a service's nodes, which may have any groups.
///
/// # Errors
/// A refusal when they have several and none is named.
pub(super) async fn service_group(
    client: &Client,
    requested_group: Option<u32>,
) -> anyhow::Result<GroupId> {
    if let Some(requested_group) = requested_group {
        return Ok(GroupId(requested_group));
    }
    // Only a host without the default group 0 lists its groups. If no node responds, the command's
    // own request will report why.
    if request_first_status(client).await.is_some_and(|status| !status.groups().is_empty()) {
        return Err(refusal(
            "the nodes have several groups, which `inspect --json` lists: name one, such as --group 1",
        ));
    }
    Ok(GroupId::default())
}

/// Runs an operator command, and cancels it on a signal by dropping its future.
pub(super) fn run_stoppable(
    command: impl Future<Output = anyhow::Result<u8>>,
) -> anyhow::Result<u8> {
    run(unless_stopped(boxed(command)))
}

/// Runs an operator's command.
pub(crate) fn run<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build()?;
    let result = runtime.block_on(boxed(command));
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc,
    };
    use tokio::{sync::oneshot, task::spawn_blocking};

    #[test]
    fn initial_members_of_a_service_are_numbered_in_order_and_others_by_name() {
        let addresses = ["db1:1", "4=db4:1", "db2:1"].map(|text| text.parse::<NodeAt>());
        let addresses: Result<Vec<_>, _> = addresses.into_iter().collect();
        let hosts = hosts_by_id(&addresses.expect("they can be reached"));
        let hosts: Vec<_> =
            hosts.iter().map(|(node, address)| format!("{node} {address}")).collect();
        assert_eq!(hosts, ["1 db1:1", "2 db2:1", "4 db4:1"]);
    }

    #[test]
    fn a_result_does_not_wait_for_a_name_server() {
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let has_ended = Arc::new(AtomicBool::new(false));
        let ended_flag = Arc::clone(&has_ended);
        let result = run(async {
            let (started_tx, started_rx) = oneshot::channel();
            // This is how tokio resolves a name.
            drop(spawn_blocking(move || {
                let _ = started_tx.send(());
                let _ = release_rx.recv_timeout(Duration::from_secs(20));
                ended_flag.store(true, SeqCst);
            }));
            started_rx.await?;
            Ok(())
        });
        assert!(result.is_ok());
        assert!(!has_ended.load(SeqCst), "the command has waited for it");
        drop(release_tx);
    }
}
