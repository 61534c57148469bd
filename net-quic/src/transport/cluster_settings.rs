//! Settings that must be equal on all nodes, and their comparison on every connection.
//!
//! A setting is a name and a value, and belongs either to one group or to the whole node. Nodes
//! announce their settings when they connect, and again when a replica starts or stops: see
//! [`exchange`]. While a name has different values on two nodes, each drops the other's messages
//! for that group, or for all groups if the setting is the node's. A node that differs from the
//! majority therefore reaches no quorum. The connection stays open, because other groups may agree.
//!
//! A name that only one side announces is unknown, and blocks nothing. A node that is restarted
//! with the right value takes part again, unless it has written records with another value of a
//! permanent setting: see `node::permanent`.

pub(crate) mod exchange;
#[cfg(test)]
mod tests;

use consensus_core::{GroupId, NodeId, options::conflicting_setting};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::sync::Notify;

/// Values by name.
pub(crate) type SettingValues = BTreeMap<String, String>;

/// The owner of some settings: a group, or with `None` the whole node.
pub(crate) type Scope = Option<GroupId>;

/// Identifies one connection. A node has two while a connection is being replaced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ConnectionId(u64);

/// Whether a peer's messages may be passed to a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// No setting is known to differ.
    Deliver,
    Differs,
    /// The peer's first announcements are still in flight.
    Incomplete,
    /// The message has overtaken the announcement of its replica, or the replica has stopped.
    Unannounced,
}

/// The settings of this node and of its connected peers.
#[derive(Debug, Default)]
pub(crate) struct ClusterSettings {
    state: RwLock<State>,
    /// Whether any peer differs. Lets client requests skip the lock.
    has_differences: AtomicBool,
    /// Notified when a peer has sent its first announcements, or has disconnected.
    exchange_completed: Notify,
}

#[derive(Debug, Default)]
struct State {
    local: BTreeMap<Scope, Arc<SettingValues>>,
    remotes: BTreeMap<ConnectionId, RemoteSettings>,
    last_connection_id: u64,
}

/// The other end of one connection.
#[derive(Debug)]
struct RemoteSettings {
    node: NodeId,
    progress: ExchangeProgress,
    announced_settings: BTreeMap<Scope, Arc<SettingValues>>,
    /// A description of each scope in which the peer differs.
    differences: BTreeMap<Scope, String>,
    /// Descriptions that were logged. A thousand groups may differ in the same way.
    logged_differences: BTreeSet<String>,
    /// Local scopes that have changed since they were last sent to the peer.
    unsent_scopes: BTreeSet<Scope>,
    wake_sender: Arc<Notify>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExchangeProgress {
    Incomplete,
    /// The peer has announced everything that it had when it connected.
    Complete,
}

impl RemoteSettings {
    fn difference(&self, scope: Scope) -> Option<&String> {
        let differences = &self.differences;
        differences.get(&None).or_else(|| differences.get(&scope))
    }

    /// Compares one scope again after either side has changed it.
    fn compare(&mut self, scope: Scope, local_values: Option<&Arc<SettingValues>>) {
        let local_and_remote = local_values.zip(self.announced_settings.get(&scope));
        let Some(difference) = local_and_remote
            .and_then(|(local_values, remote)| describe_conflicts(local_values, remote, self.node))
        else {
            self.differences.remove(&scope);
            return;
        };
        if self.logged_differences.insert(difference.clone()) {
            tracing::error!(
                peer = %self.node,
                group = scope.map(|group| group.0),
                "{difference}, so the two nodes ignore each other: restart the misconfigured node \
                 with the value of the others"
            );
        }
        self.differences.insert(scope, difference);
    }
}

/// Describes the settings in which the two sides conflict.
fn describe_conflicts(
    local: &SettingValues,
    remote: &SettingValues,
    node: NodeId,
) -> Option<String> {
    let descriptions = local.iter().filter_map(|(name, local_value)| {
        let (name, remote_value) = conflicting_setting(name, local_value, remote)?;
        let remote_value = remote_value.escape_debug();
        Some(format!(
            "the setting `{name}` is {local_value} on this node and {remote_value} on node {node}"
        ))
    });
    let descriptions: Vec<_> = descriptions.collect();
    (!descriptions.is_empty()).then(|| descriptions.join("; "))
}

impl State {
    /// Compares and announces a local scope that has changed.
    fn on_local_change(&mut self, scope: Scope) {
        for remote in self.remotes.values_mut() {
            remote.compare(scope, self.local.get(&scope));
            remote.unsent_scopes.insert(scope);
            remote.wake_sender.notify_one();
        }
    }
}

impl ClusterSettings {
    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn update<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let result = update(&mut state);
        let mut remotes = state.remotes.values();
        let has_differences = remotes.any(|remote| !remote.differences.is_empty());
        self.has_differences.store(has_differences, Relaxed);
        result
    }

    /// Adds settings of this node to a scope. Without any, it only announces that the scope exists.
    pub(crate) fn declare(&self, scope: Scope, values: SettingValues) {
        self.update(|state| {
            Arc::make_mut(state.local.entry(scope).or_default()).extend(values);
            state.on_local_change(scope);
        });
    }

    /// Adds one setting to a group, unless its replica has stopped.
    pub(crate) fn add(&self, group: GroupId, name: &str, value: String) {
        self.update(|state| {
            if let Some(values) = state.local.get_mut(&Some(group)) {
                Arc::make_mut(values).insert(name.to_owned(), value);
                state.on_local_change(Some(group));
            }
        });
    }

    /// Removes the settings of a replica that has stopped. The next replica may have others.
    pub(crate) fn withdraw(&self, group: GroupId) {
        self.update(|state| {
            state.local.remove(&Some(group));
            state.on_local_change(Some(group));
        });
    }

    /// This node's settings for a scope, including those of the whole node.
    pub(crate) fn local_values(&self, scope: Scope) -> SettingValues {
        let state = self.read();
        let scopes = [None, scope].map(|scope| state.local.get(&scope));
        let values = scopes.into_iter().flatten();
        values.flat_map(|values| SettingValues::clone(values)).collect()
    }

    /// Registers a connection.
    fn connect(&self, node: NodeId, wake_sender: Arc<Notify>) -> ConnectionId {
        self.update(|state| {
            state.last_connection_id += 1;
            let id = ConnectionId(state.last_connection_id);
            let remote = RemoteSettings {
                node,
                progress: ExchangeProgress::Incomplete,
                announced_settings: BTreeMap::new(),
                differences: BTreeMap::new(),
                logged_differences: BTreeSet::new(),
                unsent_scopes: state.local.keys().copied().collect(),
                wake_sender,
            };
            state.remotes.insert(id, remote);
            id
        })
    }

    fn disconnect(&self, connection: ConnectionId) {
        self.update(|state| state.remotes.remove(&connection));
        self.exchange_completed.notify_waiters();
    }

    /// Records a peer's settings for some scopes. Without `values` it has withdrawn them.
    fn receive(&self, connection: ConnectionId, scopes: &[Scope], values: Option<SettingValues>) {
        let values = values.map(Arc::new);
        self.update(|state| {
            let Some(remote) = state.remotes.get_mut(&connection) else {
                return;
            };
            for scope in scopes {
                match &values {
                    Some(values) => remote.announced_settings.insert(*scope, Arc::clone(values)),
                    None => remote.announced_settings.remove(scope),
                };
                remote.compare(*scope, state.local.get(scope));
            }
        });
    }

    fn mark_complete(&self, connection: ConnectionId) {
        self.update(|state| {
            if let Some(remote) = state.remotes.get_mut(&connection) {
                remote.progress = ExchangeProgress::Complete;
            }
        });
        self.exchange_completed.notify_waiters();
    }

    /// Takes the local changes that a peer has not been sent, the node's own scope first.
    fn take_unsent(&self, connection: ConnectionId) -> Vec<(Scope, Option<Arc<SettingValues>>)> {
        self.update(|state| {
            let remote = state.remotes.get_mut(&connection);
            let unsent_scopes = remote.map(|remote| std::mem::take(&mut remote.unsent_scopes));
            let with_values = |scope| (scope, state.local.get(&scope).cloned());
            unsent_scopes.into_iter().flatten().map(with_values).collect()
        })
    }

    /// Decides on the messages for `group` that arrive on a connection.
    pub(crate) fn verdict(&self, connection: ConnectionId, group: GroupId) -> Verdict {
        let (state, scope) = (self.read(), Some(group));
        // Liveness probes and the groups of a bare `Endpoint` have nothing to compare.
        if state.local.get(&scope).is_none_or(|local| local.is_empty()) {
            return Verdict::Deliver;
        }
        let Some(remote) = state.remotes.get(&connection) else {
            return Verdict::Unannounced;
        };
        match remote.progress {
            ExchangeProgress::Incomplete => Verdict::Incomplete,
            ExchangeProgress::Complete if remote.difference(scope).is_some() => Verdict::Differs,
            ExchangeProgress::Complete if remote.announced_settings.contains_key(&scope) => {
                Verdict::Deliver
            }
            ExchangeProgress::Complete => Verdict::Unannounced,
        }
    }

    /// Waits for a verdict other than [`Verdict::Incomplete`].
    pub(crate) async fn final_verdict(&self, connection: ConnectionId, group: GroupId) -> Verdict {
        loop {
            let exchange_completed = self.exchange_completed.notified();
            match self.verdict(connection, group) {
                Verdict::Incomplete => exchange_completed.await,
                verdict => return verdict,
            }
        }
    }

    /// A description of the difference to each connected node that differs in a scope.
    pub(crate) fn differences(&self, scope: Scope) -> BTreeMap<NodeId, String> {
        if !self.has_differences.load(Relaxed) {
            return BTreeMap::new();
        }
        let state = self.read();
        let remotes = state.remotes.values();
        let differences_by_node =
            remotes.filter_map(|remote| Some((remote.node, remote.difference(scope)?.clone())));
        differences_by_node.collect()
    }

    /// The distinct descriptions of all differences, in any scope.
    pub(crate) fn all_differences(&self) -> BTreeSet<String> {
        let state = self.read();
        let remotes = state.remotes.values();
        let differences = remotes.flat_map(|remote| remote.differences.values());
        differences.cloned().collect()
    }

    /// One of the differences, unless this node agrees with a majority of the nodes that it can see.
    pub(crate) fn minority_difference(&self, group: GroupId) -> Option<String> {
        let differences = self.differences(Some(group));
        let difference = differences.values().next()?;
        let state = self.read();
        let connected_nodes: BTreeSet<_> =
            state.remotes.values().map(|remote| remote.node).collect();
        (2 * differences.len() > connected_nodes.len()).then(|| difference.clone())
    }
}
