//! Checks the nodes and hosts that a node file refers to. A start accepts any of them, because
//! members and DNS records may appear later, so a typing error would go unnoticed.

use super::config::Config;
use consensus_core::NodeId;
use std::{
    collections::BTreeMap,
    io,
    net::ToSocketAddrs as _,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

/// Time limit for resolving all host names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The entries of `preferred_leaders` that are neither this node nor a `[[peer]]`.
pub(super) fn unlisted_leaders(config: &Config) -> Vec<NodeId> {
    let (initial_members, local_node) = (config.founders(), NodeId(config.node));
    let preferred_leaders = config.preferred_leaders.iter().copied().map(NodeId);
    let unlisted_nodes =
        preferred_leaders.filter(|node| *node != local_node && !initial_members.contains(node));
    unlisted_nodes.collect()
}

/// The message for an entry of `preferred_leaders` that is not a member.
pub(super) fn not_a_member_message(node: NodeId) -> String {
    format!(
        "preferred_leaders names node {node}, which is not a member: remove it, or add the node \
         first"
    )
}

/// A warning for each `[[peer]]` whose host name does not resolve. This is not a problem: in
/// Kubernetes, for example, the name of a pod that is down has no address.
pub(super) fn unresolved_hosts(config: &Config) -> Vec<String> {
    unresolved_hosts_with(config, |host| host.to_socket_addrs().map(drop))
}

fn unresolved_hosts_with(config: &Config, resolve: fn(&str) -> io::Result<()>) -> Vec<String> {
    let mut hosts = config.listed();
    hosts.retain(|_, host| host.name().is_some());
    let (sender, result_receiver) = mpsc::channel();
    let mut failures = BTreeMap::new();
    for (&node, host) in &hosts {
        failures.insert(node, "the name server does not respond".to_owned());
        let (host, sender) = (host.to_string(), sender.clone());
        // A lookup cannot be cancelled, so each gets a detached thread.
        thread::spawn(move || sender.send((node, resolve(&host))));
    }
    drop(sender);
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let time_remaining = || deadline.saturating_duration_since(Instant::now());
    while let Ok((node, result)) = result_receiver.recv_timeout(time_remaining()) {
        match result {
            Ok(()) => failures.remove(&node),
            Err(error) => failures.insert(node, error.to_string()),
        };
    }
    let warning = |(node, error)| {
        let host = &hosts[&node];
        format!("[[peer]] of node {node}: cannot resolve {host}: {error}; check the name")
    };
    failures.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::new_disk::tests::TestDir;
    use net_quic::processes::free_addresses;

    #[test]
    fn a_host_name_without_an_address_is_reported() {
        let (_directory, _, mut config) = TestDir::new("unresolved", &free_addresses(3));
        config.peers[1].address = "good.invalid:4700".to_owned();
        config.peers[2].address = "typo.invalid:4700".to_owned();
        let warnings = unresolved_hosts_with(&config, |host| match host {
            "good.invalid:4700" => Ok(()),
            _ => Err(io::Error::other("no such host")),
        });
        let expected = "[[peer]] of node 3: cannot resolve typo.invalid:4700: ";
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with(expected), "{warnings:?}");
    }
}
