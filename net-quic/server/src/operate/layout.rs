//! `consensus-node init`: creates a new cluster's directory, from which its nodes can be started.

use crate::{
    exit_status::{DONE, refusal, refused},
    flags::InitFlags,
    names,
    node::{SHARDED, config, initial_options_line, write_group_count},
    program,
    quoted::quoted,
};
use anyhow::Context as _;
use consensus_core::{GroupId, Members, NodeId, service::BUILT_IN_APPLICATION, storage::wal};
use consensus_node_core::registry::Registry;
use net_quic::{ClusterDir, HostAddress, node::stored_application};
use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

/// Runs `init`.
///
/// # Errors
/// A refusal if the cluster cannot be created.
pub(crate) fn init<R: Registry>(flags: &InitFlags) -> anyhow::Result<u8> {
    let (dir, hosts) = (&flags.directory, &flags.at.at);
    let algorithm = names::known(&flags.algorithm, &R::names()).ok_or_else(|| {
        let (requested_name, known_names) = (&flags.algorithm, R::names().join(", "));
        refusal(format!("algorithm `{requested_name}` is not one of {known_names}"))
    })?;
    if flags.shards.is_some() && algorithm != SHARDED {
        return Err(refusal(format!("--shards is for {SHARDED}; {algorithm} has none")));
    }
    let addresses = socket_addresses(hosts)?;
    if dir.exists() {
        return Err(refusal(format!(
            "{} exists: a new cluster needs a directory of its own",
            dir.display()
        )));
    }
    // Finish despite a signal: a directory without node files would make a second attempt fail.
    let _signals = crate::interrupt::Handler::install()?;
    let cluster = ClusterDir::open_or_create(dir, &addresses).map_err(refused)?;
    let shards_line = flags.shards.map(|shards| format!("shards = {shards}\n"));
    let extra_lines = shards_line.unwrap_or_default() + initial_options_line(algorithm);
    write_node_files(&cluster, dir, (algorithm, &extra_lines), hosts)?;
    show_start_commands(dir, hosts);
    if flags.skips_data_directories {
        remove_data_directories(&cluster, dir, hosts.len()).map_err(refused)?;
        crate::output::showln!(
            "first format each node's disk on its machine: run the same command with --format"
        );
    }
    Ok(DONE)
}

/// Removes the data directories and their disk IDs. They are created on the nodes' own machines
/// instead.
fn remove_data_directories(
    cluster: &ClusterDir,
    dir: &Path,
    node_count: usize,
) -> anyhow::Result<()> {
    for node in (1..).map(NodeId).take(node_count) {
        fs::remove_dir_all(cluster.data(node))?;
        config::remove_disks(&dir.join(format!("node-{node}.toml")))?;
    }
    Ok(())
}

/// The addresses for a [`ClusterDir`]. Host names are resolved by the nodes, not by this command.
///
/// # Errors
/// A refusal if there are too many nodes, or two have the same address.
pub(super) fn socket_addresses(hosts: &[HostAddress]) -> anyhow::Result<Vec<SocketAddr>> {
    if hosts.len() > Members::MAX {
        let (node_count, nodes_max) = (hosts.len(), Members::MAX);
        return Err(refusal(format!(
            "--at lists {node_count} nodes: a cluster can have at most {nodes_max}"
        )));
    }
    let mut seen_hosts = BTreeSet::new();
    if let Some(duplicate) = hosts.iter().find(|host| !seen_hosts.insert(host.to_string())) {
        return Err(refusal(format!("--at names {duplicate} twice")));
    }
    let unresolved_address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let addresses = hosts.iter().map(|host| host.socket().unwrap_or(unresolved_address));
    Ok(addresses.collect())
}

/// Writes the node files of a restored or recovered cluster with these groups, in ascending order,
/// and prints how to start its nodes.
///
/// # Errors
/// A refusal if a file cannot be written.
pub(super) fn finish_with_groups(
    cluster: &ClusterDir,
    dir: &Path,
    (algorithm, groups): (&str, &[GroupId]),
    hosts: &[HostAddress],
) -> anyhow::Result<()> {
    let group_count = groups.len() as u32;
    if !config::group_ids(group_count).eq(groups.iter().copied()) {
        // These are the groups of a service: no value of `groups` describes them.
        crate::output::showln!(
            "{} holds a new cluster; start its nodes with your program, each with every group",
            dir.display()
        );
        return Ok(());
    }
    let mut extra_lines = String::new();
    if group_count > 1 {
        extra_lines = format!("groups = {group_count}\n");
        for node in (1..).map(NodeId).take(hosts.len()) {
            let data_dir = cluster.data(node);
            let write_result = write_group_count(&data_dir, group_count);
            let write_result =
                write_result.with_context(|| format!("cannot write into {}", data_dir.display()));
            write_result.map_err(refused)?;
        }
    }
    // The operator's commands accept these files for any application.
    write_node_files(cluster, dir, (algorithm, &extra_lines), hosts)?;
    let first_group = groups.first().copied().unwrap_or_default();
    let application = stored_application(&cluster.data(NodeId(1)), first_group).map_err(refused)?;
    let addresses: Vec<_> = hosts.iter().map(ToString::to_string).collect();
    let own_program_hint = format!(
        "start its nodes with your program: give `ClusterDir::open` this directory and the \
         addresses {}, and run {algorithm} with empty states",
        addresses.join(",")
    );
    match application.as_deref() {
        Some(BUILT_IN_APPLICATION) => show_start_commands(dir, hosts),
        Some(name) => crate::output::showln!(
            "{} holds a new cluster of the application {name:?}; {own_program_hint}",
            dir.display()
        ),
        None => {
            crate::output::showln!(
                "the data does not name its application; if it is that of your own service, skip \
                 the commands below, and {own_program_hint}"
            );
            show_start_commands(dir, hosts);
        }
    }
    Ok(())
}

/// Writes the nodes' configuration files into a cluster's directory.
/// `extra_lines` are further lines for every file.
///
/// # Errors
/// A refusal if a file cannot be written.
fn write_node_files(
    cluster: &ClusterDir,
    dir: &Path,
    (algorithm, extra_lines): (&str, &str),
    hosts: &[HostAddress],
) -> anyhow::Result<()> {
    let nodes = || (1..).map(NodeId).zip(hosts);

    let mut peer_tables = String::new();
    for (node, host) in nodes() {
        let (_, disk) = wal::whose(&cluster.data(node)).map_err(refused)?;
        let _ = write!(
            peer_tables,
            "\n[[peer]]\nnode = {node}\naddress = \"{host}\"\ndisk = \"{disk}\"\n"
        );
    }
    for (node, host) in nodes() {
        let (_, disk) = wal::whose(&cluster.data(node)).map_err(refused)?;
        let text = format!(
            "algorithm = \"{algorithm}\"\n{extra_lines}node = {node}\nlisten = \"{}\"\ndata = \"data-{node}\"\ndisk = \"{disk}\"\n\n\
             [identity]\ncertificate = \"node-{node}.pem\"\nkey = \"node-{node}.key\"\nauthority = \"ca.pem\"\n{peer_tables}",
            listen_address(host)
        );
        let file = dir.join(format!("node-{node}.toml"));
        crate::output::write_file(&file, &text)?;
    }
    Ok(())
}

fn show_start_commands(dir: &Path, hosts: &[HostAddress]) {
    crate::output::showln!("{} holds a new cluster; start its nodes:", dir.display());
    for node in 1..=hosts.len() {
        let config_path = dir.join(format!("node-{node}.toml"));
        let config_path = config_path.display().to_string();
        crate::output::showln!("  {} node --config {}", program::name(), quoted(&config_path));
    }
}

/// A node's listen address: its own IP address or, if it has a host name, all IPv4 and IPv6
/// addresses of its machine.
pub(super) fn listen_address(host: &HostAddress) -> String {
    match host.socket() {
        Some(address) => address.to_string(),
        None => {
            let text = host.to_string();
            let port = text.rsplit(':').next().unwrap_or_default();
            format!("[::]:{port}")
        }
    }
}
