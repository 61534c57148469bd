//! Reloads a running node's configuration on SIGHUP.
//!
//! | setting | takes effect |
//! |---|---|
//! | certificate, key, authority, revoked certificates | for new connections; see [`identity_reload`](super::identity_reload) |
//! | addresses of `[[peer]]`, `preferred_leaders`, `snapshot_bytes`, `log_memory`, `calls_open`, `commit_delay`, `checksum_interval` | immediately |
//! | `election_timeout` | a longer one immediately, a shorter one after ten seconds |
//! | `algorithm`, `node`, `disk`, `joins`, `groups`, `shards`, the nodes of `[[peer]]` | never: the node's log says so |
//! | everything else | at the next start; the node's log names the changed settings |

use super::{
    Config, blocking,
    config::{Joins, Peer},
    identity_reload::IdentityReloader,
    options,
    references::{not_a_member, unlisted_leaders},
};
use consensus_core::{
    GroupId, NodeId,
    log::Eviction,
    runtime::{self, Leases, Runnable},
};
use consensus_node_core::registry::Registry;
use net_quic::node::RunningNode;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

/// The replicas of a running node; at least one. Node-wide state, such as connections, is changed
/// through the first.
type Replicas<'a, A> = [(GroupId, &'a RunningNode<A>)];

/// Applies changes of a node's configuration file and identity files to the running node. Failures
/// are logged, because a wrong file must not stop a node.
pub struct Reloader {
    file: PathBuf,
    /// The settings in effect.
    pub(super) config: Config,
    pub(super) identity: IdentityReloader,
}

impl Reloader {
    /// `config` holds the contents of `file`. Call this before the identity files are first read,
    /// so that a change during the start is noticed.
    #[must_use]
    pub fn new(file: &Path, config: Config) -> Self {
        Self {
            file: file.to_owned(),
            identity: IdentityReloader::new(config.identity.clone()),
            config,
        }
    }

    /// Rereads the files, and applies the changes to `replicas`.
    ///
    /// # Panics
    /// If there is no replica.
    pub async fn reload<R: Registry, A: Runnable>(&mut self, replicas: &Replicas<'_, A>) {
        let new = match self.config.supervisor {
            // Its settings come from the process that started it.
            Some(_) => None,
            None => {
                let file = self.file.clone();
                let read = blocking(move || {
                    let mut config = Config::read(&file)?;
                    super::data_directory::recall_joins(&mut config);
                    anyhow::Ok(config)
                })
                .await;
                let read = read.and_then(|mut new| {
                    super::name_algorithm::<R>(&mut new);
                    super::accept_addresses::<R>(&self.file, &new)?;
                    Ok(new)
                });
                let read = read.inspect_err(|error| {
                    tracing::error!("the old configuration stays in use: {error}");
                });
                read.ok()
            }
        };
        let files = new.as_ref().map(|new| &new.identity);
        self.identity.reload(replicas[0].1, files).await;
        if let Some(new) = new {
            apply::<R, A>(replicas, &self.file, &mut self.config, &new);
        }
    }
}

/// Applies the settings in `new`, and updates `config`, which holds the settings in effect.
fn apply<R: Registry, A: Runnable>(
    replicas: &Replicas<'_, A>,
    file: &Path,
    config: &mut Config,
    new: &Config,
) {
    let first = replicas[0].1;
    config.identity.clone_from(&new.identity);
    log_unknown_leaders(first, file, new);
    log_unapplied(file, config, new);
    first.set_hosts(new.hosts());
    // Track the current addresses, for the error if a later file omits a peer.
    for peer in &mut config.peers {
        if let Some(moved) = new.peers.iter().find(|other| other.node == peer.node) {
            peer.address.clone_from(&moved.address);
        }
    }
    prefer_leaders(replicas, new);
    config.preferred_leaders.clone_from(&new.preferred_leaders);
    if new.election_timeout != config.election_timeout {
        set_election_timeout::<R, A>(replicas, config, new);
    }
    if new.snapshot_bytes != config.snapshot_bytes {
        let bytes = usize::try_from(new.snapshot_bytes).unwrap_or(usize::MAX);
        let durability = config.durability();
        for (_, replica) in replicas {
            replica.set_snapshot_bytes(durability.snapshot_bytes(bytes));
        }
        config.snapshot_bytes = new.snapshot_bytes;
        if super::holds_groups::<R>(&config.algorithm) {
            tracing::warn!("snapshot_bytes = {bytes} is in force");
        } else if new.snapshot_bytes != super::config::snapshot_bytes() {
            tracing::warn!("{}", super::UNUSED_SNAPSHOT_BYTES);
        }
    }
    if new.log_memory != config.log_memory {
        config.log_memory = new.log_memory;
        limit_log_memory(replicas, config);
        tracing::warn!("the new log_memory is in force");
    }
    if new.calls_open != config.calls_open {
        let calls = new.calls_open;
        let calls = calls.unwrap_or_else(|| runtime::Options::default().calls_open);
        for (_, replica) in replicas {
            replica.set_calls_open(calls);
        }
        config.calls_open = new.calls_open;
        tracing::warn!("calls_open = {calls} is in force");
    }
    if new.commit_delay != config.commit_delay {
        config.commit_delay = new.commit_delay;
        delay_commits(replicas, config);
        tracing::warn!("the new commit_delay is in force");
    }
    if new.checksum_interval != config.checksum_interval {
        config.checksum_interval = new.checksum_interval;
        schedule_checksums(replicas, config);
        tracing::warn!("the new checksum_interval is in force");
    }
}

/// Sets each replica's preferred leaders, based on its group's current voters.
pub(super) fn prefer_leaders<A: Runnable>(replicas: &Replicas<'_, A>, config: &Config) {
    for (group, replica) in replicas {
        let members = replica.group();
        let voters = members.iter().flat_map(|group| &group.members.voters);
        let mut voters: Vec<_> = voters.map(|member| member.node).collect();
        if voters.is_empty() {
            voters = config.founders();
        }
        replica.prefer_leaders(config.leader_weights(*group, &voters));
    }
}

/// Makes every group compare its checksums at the configured interval.
pub(super) fn schedule_checksums<A: Runnable>(replicas: &Replicas<'_, A>, config: &Config) {
    let interval = config.checksum_interval.map_or(Duration::ZERO, Into::into);
    for (_, replica) in replicas {
        replica.compare_checksums_every(interval);
    }
}

/// Applies the configured memory limit to every replicated log.
pub(super) fn limit_log_memory<A: Runnable>(replicas: &Replicas<'_, A>, config: &Config) {
    let bytes = config.log_memory.map_or(Eviction::BYTES_DEFAULT, |bytes| {
        usize::try_from(bytes).unwrap_or(usize::MAX)
    });
    for (_, replica) in replicas {
        replica.set_log_memory(bytes);
    }
}

/// Applies `commit_delay` to every replica.
pub(super) fn delay_commits<A: Runnable>(replicas: &Replicas<'_, A>, config: &Config) {
    let delay = config.commit_delay.map_or(Duration::ZERO, Into::into);
    for (_, replica) in replicas {
        replica.set_commit_delay(delay);
    }
}

fn set_election_timeout<R: Registry, A: Runnable>(
    replicas: &Replicas<'_, A>,
    config: &mut Config,
    new: &Config,
) {
    if !config.has_election_timeout() {
        return tracing::error!("election_timeout is for raft and multipaxos");
    }
    if super::uses_lease(&config.options) {
        return tracing::error!(
            "the old election_timeout stays in use, because leases depend on it: change it with \
             the two rolling restarts in docs/operating/settings.md"
        );
    }
    let requested = Config {
        election_timeout: new.election_timeout,
        ..config.clone()
    };
    let Some(options) = options::<R, A>(&requested) else {
        return;
    };
    // A node without leases exchanges no messages with a leader that uses them.
    match replicas
        .iter()
        .try_for_each(|(_, replica)| replica.set_timeouts(&options, Leases::Off))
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
fn log_unknown_leaders<A: Runnable>(replica: &RunningNode<A>, file: &Path, config: &Config) {
    let group = replica.group();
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
        let fixed_scope = match key {
            // `--rejoin` writes both.
            "disk" | "joins" => "disk",
            _ => "cluster",
        };
        tracing::error!(
            "{file}: `{key}` never changes in the life of a {fixed_scope}: {} before the next start",
            undo_advice(now, key)
        );
    }
    let others = changed_initial_members(now, new);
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
        ("disk", has_same_disk(now, new)),
        ("joins", now.joins == new.joins),
    ])
}

/// Whether the new file has the node's current disk ID, or none. A file from before a `--rejoin`
/// has the old one.
fn has_same_disk(now: &Config, new: &Config) -> bool {
    let own_disk = |config: &Config| config.disks().remove(&NodeId(now.node));
    match (own_disk(now), own_disk(new)) {
        (Some(before), Some(after)) => before == after,
        _ => true,
    }
}

/// The initial members that only one of the two files lists, with their current addresses. A node
/// that joined later does not count, although its own file may list it.
fn changed_initial_members(now: &Config, new: &Config) -> Vec<String> {
    let founders = |config: &Config| -> BTreeSet<_> {
        let is_initial_member = |peer: &&Peer| now.joins == Joins::Founds || peer.node != now.node;
        let founders = config.peers.iter().filter(is_initial_member);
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
        ("options", now.options == new.options),
        ("link", now.link == new.link),
    ])
}

fn differing<const N: usize>(keys: [(&'static str, bool); N]) -> Vec<&'static str> {
    let changed = keys.into_iter().filter(|(_, is_same)| !is_same);
    changed.map(|(key, _)| key).collect()
}
