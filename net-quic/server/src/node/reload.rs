//! Reloads a running node's configuration on SIGHUP.
//!
//! | what | when it is in force |
//! |---|---|
//! | certificate, key, authority, revoked certificates | for new connections; see [`identity_reload`](super::identity_reload) |
//! | addresses of `[[peer]]`, `preferred_leaders`, `snapshot_bytes`, `log_memory`, `calls_open`, `commit_delay`, `checksum_interval` | at once |
//! | `election_timeout` | a longer one at once, a shorter one after ten seconds |
//! | `algorithm`, `node`, `disk`, `joins`, `groups`, `shards`, the nodes of `[[peer]]` | never: the node's log says so |
//! | everything else | at the next start; the node's log names what has changed |

use super::{
    Config,
    config::{Joins, Peer},
    identity_reload::IdentityReloader,
    options,
    references::{not_a_member, unlisted_leaders},
    replicas::Replicas,
};
use consensus_core::{
    NodeId,
    log::Eviction,
    runtime::{self, Leases, Runnable},
};
use consensus_node_core::registry::Registry;
use std::{collections::BTreeSet, path::Path, time::Duration};

/// Applies the changes in `file`, and updates `config`, which holds the settings in effect.
pub(super) async fn reload<R: Registry, A: Runnable>(
    node: &Replicas<A>,
    file: &Path,
    config: &mut Config,
    identity: &mut IdentityReloader,
) {
    let new = match config.supervisor {
        // Its settings come from the process that started it.
        Some(_) => None,
        None => {
            let read = Config::read(file).and_then(|mut new| {
                super::name_algorithm::<R>(&mut new);
                super::accept_addresses::<R>(file, &new)?;
                Ok(new)
            });
            let read = read.inspect_err(|error| {
                tracing::error!("the old configuration stays in use: {error}");
            });
            read.ok()
        }
    };
    let files = new.as_ref().map(|new| &new.identity);
    identity.reload(node.first(), files).await;
    let Some(new) = new else { return };
    config.identity.clone_from(&new.identity);
    log_unknown_leaders(node, file, &new);
    log_unapplied(file, config, &new);
    node.first().set_hosts(new.hosts());
    // Track the current addresses, for the error if a later file omits a peer.
    for peer in &mut config.peers {
        if let Some(moved) = new.peers.iter().find(|other| other.node == peer.node) {
            peer.address.clone_from(&moved.address);
        }
    }
    node.prefer_leaders(&new);
    config.preferred_leaders.clone_from(&new.preferred_leaders);
    if new.election_timeout != config.election_timeout {
        set_election_timeout::<R, A>(node, config, &new);
    }
    if new.snapshot_bytes != config.snapshot_bytes {
        let bytes = usize::try_from(new.snapshot_bytes).unwrap_or(usize::MAX);
        let durability = config.durability();
        for replica in node.all() {
            replica.set_snapshot_bytes(durability.snapshot_bytes(bytes));
        }
        config.snapshot_bytes = new.snapshot_bytes;
        tracing::warn!("snapshot_bytes = {bytes} is in force");
    }
    if new.log_memory != config.log_memory {
        config.log_memory = new.log_memory;
        limit_log_memory(node, config);
        tracing::warn!("the new log_memory is in force");
    }
    if new.calls_open != config.calls_open {
        let calls = new.calls_open;
        let calls = calls.unwrap_or_else(|| runtime::Options::default().calls_open);
        for replica in node.all() {
            replica.set_calls_open(calls);
        }
        config.calls_open = new.calls_open;
        tracing::warn!("calls_open = {calls} is in force");
    }
    if new.commit_delay != config.commit_delay {
        config.commit_delay = new.commit_delay;
        delay_commits(node, config);
        tracing::warn!("the new commit_delay is in force");
    }
    if new.checksum_interval != config.checksum_interval {
        config.checksum_interval = new.checksum_interval;
        schedule_checksums(node, config);
        tracing::warn!("the new checksum_interval is in force");
    }
}

/// Makes every group compare its checksums at the configured interval.
pub(super) fn schedule_checksums<A: Runnable>(node: &Replicas<A>, config: &Config) {
    let interval = config.checksum_interval.map_or(Duration::ZERO, Into::into);
    for replica in node.all() {
        replica.compare_checksums_every(interval);
    }
}

/// Applies the configured memory limit to every replicated log.
pub(super) fn limit_log_memory<A: Runnable>(node: &Replicas<A>, config: &Config) {
    let bytes = config.log_memory.map_or(Eviction::BYTES_DEFAULT, |bytes| {
        usize::try_from(bytes).unwrap_or(usize::MAX)
    });
    for replica in node.all() {
        replica.set_log_memory(bytes);
    }
}

/// Applies `commit_delay` to every replica.
pub(super) fn delay_commits<A: Runnable>(node: &Replicas<A>, config: &Config) {
    let delay = config.commit_delay.map_or(Duration::ZERO, Into::into);
    for replica in node.all() {
        replica.set_commit_delay(delay);
    }
}

fn set_election_timeout<R: Registry, A: Runnable>(
    node: &Replicas<A>,
    config: &mut Config,
    new: &Config,
) {
    if !config.has_election_timeout() {
        return tracing::error!("election_timeout is for raft and multipaxos");
    }
    let wanted = Config {
        election_timeout: new.election_timeout,
        ..config.clone()
    };
    let Some(options) = options::<R, A>(&wanted) else {
        return;
    };
    // The configuration file cannot enable leases.
    match node
        .all()
        .try_for_each(|replica| replica.set_timeouts(&options, Leases::Off))
    {
        Ok(()) => {
            config.election_timeout = new.election_timeout;
            let set = config.election_timeout.map(Duration::from);
            let set = set.map_or("the default".to_owned(), |set| format!("{set:?}"));
            tracing::warn!(
                "election_timeout is {set} now; a decrease takes effect after ten seconds"
            );
        }
        Err(error) => tracing::error!("the old election_timeout stays in use: {error}"),
    }
}

/// Logs the entries of `preferred_leaders` that have no effect.
fn log_unknown_leaders<A: Runnable>(node: &Replicas<A>, file: &Path, config: &Config) {
    let group = node.first().group();
    for leader in unlisted_leaders(config) {
        let mut members = group.iter().flat_map(|group| {
            let members = &group.members;
            members.voters.iter().chain(&members.learners)
        });
        if group.is_some() && !members.any(|member| member.node == leader) {
            tracing::warn!("{}: {}", file.display(), not_a_member(leader));
        }
    }
}

/// Logs the changes that cannot be applied.
fn log_unapplied(file: &Path, now: &Config, new: &Config) {
    let file = file.display();
    for key in restart_changes(now, new) {
        tracing::error!("{file}: `{key}` cannot change while the node runs: restart it");
    }
    for key in immutable_changes(now, new) {
        let life = match key {
            // `--rejoin` writes both.
            "disk" | "joins" => "disk",
            _ => "cluster",
        };
        tracing::error!(
            "{file}: `{key}` never changes in the life of a {life}: {} before the next start",
            undo_advice(now, key)
        );
    }
    let others = other_founders(now, new);
    if !others.is_empty() {
        tracing::error!(
            "{file}: [[peer]] must always list the initial members of the cluster, or the next start may fail: undo the \
             change of node {}. `{} members` adds and removes nodes",
            others.join(", "),
            crate::program::name()
        );
    }
}

/// Tells the operator how to undo the change of a key, since the old value may be recorded nowhere
/// else.
fn undo_advice(now: &Config, key: &str) -> String {
    match toml::Table::try_from(now).map(|mut lines| lines.remove(key)) {
        Ok(Some(value)) => format!("write `{key} = {value}` again"),
        Ok(None) => format!("remove the line `{key}`"),
        Err(_) => "write the old value again".to_owned(),
    }
}

/// The changed keys that even a restart cannot apply.
fn immutable_changes(now: &Config, new: &Config) -> Vec<&'static str> {
    differing([
        ("algorithm", now.algorithm == new.algorithm),
        ("groups", now.groups == new.groups),
        ("shards", now.shards == new.shards),
        ("node", now.node == new.node),
        ("disk", keeps_disk(now, new)),
        ("joins", now.joins == new.joins),
    ])
}

/// Whether the new file has the node's current disk ID, or none. A file from before a `--rejoin`
/// has the old one.
fn keeps_disk(now: &Config, new: &Config) -> bool {
    let own = |config: &Config| config.disks().remove(&NodeId(now.node));
    match (own(now), own(new)) {
        (Some(before), Some(after)) => before == after,
        _ => true,
    }
}

/// The initial members that only one of the two files lists, with their current addresses. A node
/// that joined later does not count, although its own file may list it.
fn other_founders(now: &Config, new: &Config) -> Vec<String> {
    let founders = |config: &Config| -> BTreeSet<_> {
        let is_founder = |peer: &&Peer| now.joins == Joins::Founds || peer.node != now.node;
        let founders = config.peers.iter().filter(is_founder);
        founders.map(|peer| peer.node).collect()
    };
    // Include the address, which may be recorded nowhere else.
    let described = |node: &u16| match now.peers.iter().find(|peer| peer.node == *node) {
        Some(peer) => format!("{node} ({})", peer.address),
        None => node.to_string(),
    };
    let others = &founders(now) ^ &founders(new);
    others.iter().map(described).collect()
}

/// The changed keys that need a restart.
fn restart_changes(now: &Config, new: &Config) -> Vec<&'static str> {
    differing([
        ("coordinator", now.coordinator == new.coordinator),
        ("listen", now.listen == new.listen),
        ("data", now.data == new.data),
        ("durability", now.durability == new.durability),
        ("monitor", now.monitor == new.monitor),
        ("clients", now.clients == new.clients),
        ("workers", now.workers == new.workers),
        ("idle_poll", now.idle_poll == new.idle_poll),
        ("apply_apart", now.apply_apart == new.apply_apart),
        ("link", now.link == new.link),
    ])
}

fn differing<const N: usize>(keys: [(&'static str, bool); N]) -> Vec<&'static str> {
    let changed = keys.into_iter().filter(|(_, is_same)| !is_same);
    changed.map(|(key, _)| key).collect()
}
