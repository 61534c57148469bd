//! The failure detector of a connection. It acts for all calls at once, so that a late call costs no
//! more than a prompt one.
//!
//! While calls are late, the watcher connects to other nodes, the *witnesses*, which report the
//! leader. It ends the calls when another node leads, or when its own node is silent and another
//! can serve.

use super::call_table::Routing;
use super::connection::ClientConnection;
use super::connector::Connector;
use super::directory::LeaderTracker;
use super::liveness::{CHECK_INTERVAL, Liveness, Prober, SILENCE_PERIOD_MIN, silence_period};
use super::route::ResendPolicy;
use crate::error::CallError;
use consensus_core::{Epoch, GroupId, NodeId};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::{Instant, timeout_at};

/// How many witnesses are added at a time. Enough to find one that is up and knows the leader,
/// unless the group runs on a few of many nodes.
const WITNESS_BATCH_SIZE: usize = 4;

/// A group whose oldest call is late.
struct LateGroup {
    tracker: Arc<LeaderTracker>,
    /// The newest reported leader, if it is another node.
    other_leader: Option<(Epoch, NodeId)>,
    /// That leader is connected, and the watched node neither serves nor redirects.
    is_misdirected: bool,
}

impl LateGroup {
    /// The leader to which `call` should go instead.
    fn leader_for(&self, call: &Routing) -> Option<NodeId> {
        let (epoch, leader) = self.other_leader?;
        (epoch > call.known_epoch || (self.is_misdirected && !call.is_to_nearest)).then_some(leader)
    }
}

/// A search for leaders, which lasts as long as calls are overdue.
struct Search {
    witness_count: usize,
    extended_at: Instant,
}

pub(super) struct Watcher<'a> {
    connection: &'a ClientConnection,
    connector: &'a Arc<Connector>,
    search: Option<Search>,
    last_dials: BTreeMap<NodeId, Instant>,
}

impl<'a> Watcher<'a> {
    pub(super) const fn new(
        connection: &'a ClientConnection,
        connector: &'a Arc<Connector>,
    ) -> Self {
        Self { connection, connector, search: None, last_dials: BTreeMap::new() }
    }

    /// Completes when the connection must be closed to withdraw an abandoned write.
    pub(super) async fn run(mut self, mut prober: Prober<'_>) {
        let directory = &self.connector.directory;
        let mut check_at = Instant::now() + CHECK_INTERVAL;
        let mut wake_at = check_at;
        loop {
            let is_check_due = Instant::now() >= check_at;
            if is_check_due {
                let has_calls = self.connection.calls().expects_response();
                prober.check(has_calls).await;
                check_at = Instant::now() + CHECK_INTERVAL;
            }
            let directory_change = directory.changed.notified();
            let now = Instant::now();
            let oldest_calls = self.oldest_calls();
            let has_left_node = self.handle_late_calls(&oldest_calls, now);
            if self.must_withdraw(has_left_node) {
                return;
            }
            if is_check_due && let Some(started_at) = oldest_calls.values().min() {
                // Waiting for the next check would prolong an outage.
                wake_at = check_at.min(*started_at + silence_period(self.connection.round_trip()));
            }
            if wake_at <= now {
                wake_at = check_at;
            }
            let _ = timeout_at(wake_at, directory_change).await;
        }
    }

    /// The start of each group's oldest waiting call.
    fn oldest_calls(&self) -> BTreeMap<GroupId, Instant> {
        let mut oldest_calls = BTreeMap::new();
        for call in self.connection.calls().routed_calls() {
            let oldest = oldest_calls.entry(call.group).or_insert(call.started_at);
            *oldest = call.started_at.min(*oldest);
        }
        oldest_calls
    }

    /// Returns whether calls have left the node because it is silent.
    fn handle_late_calls(
        &mut self,
        oldest_calls: &BTreeMap<GroupId, Instant>,
        now: Instant,
    ) -> bool {
        let connection = self.connection;
        let liveness = connection.liveness.state();
        let is_suspect = liveness >= Liveness::Suspect;
        let period = silence_period(connection.round_trip());
        let mut late_groups = BTreeMap::new();
        let mut overdue_groups = Vec::new();
        for (&group, &started_at) in oldest_calls {
            // A leader that hands over gets this long to respond to its last calls.
            if !is_suspect && now < started_at + SILENCE_PERIOD_MIN {
                continue;
            }
            let is_overdue = is_suspect || now >= started_at + period;
            if is_overdue {
                overdue_groups.push(group);
            }
            let tracker = self.connector.directory.leader(group);
            let other_leader = tracker.other_leader(connection.node);
            let is_misdirected = is_overdue
                && !connection.has_responded_recently(started_at)
                && other_leader.is_some_and(|(_, leader)| self.dial(leader, now).is_some());
            late_groups.insert(group, LateGroup { tracker, other_leader, is_misdirected });
        }
        self.search_leaders(&overdue_groups, now);
        let may_leave =
            |group: &LateGroup| !group.tracker.is_only_server(connection.node, ResendPolicy::Query);
        let mut substitute = None;
        if is_suspect && late_groups.values().any(may_leave) {
            // Probe the others during the second period, so that the result is ready at its end.
            substitute = self.nearest_responsive_node().filter(|_| liveness == Liveness::Silent);
        }
        let has_other_leader = late_groups.values().any(|group| group.other_leader.is_some());
        (has_other_leader || substitute.is_some()) && self.move_calls(&late_groups, substitute)
    }

    /// Ends the calls that another node should serve. Returns whether any has left for `substitute`.
    fn move_calls(
        &self,
        late_groups: &BTreeMap<GroupId, LateGroup>,
        substitute: Option<NodeId>,
    ) -> bool {
        let node = self.connection.node;
        let mut has_left_node = false;
        self.connection.calls().abandon(node, |call| {
            let call = call?;
            let group = late_groups.get(&call.group)?;
            if let Some(leader) = group.leader_for(call) {
                group.tracker.switch_preferred(node, leader);
                if call.policy != ResendPolicy::Never {
                    return Some(CallError::LeaderChanged { from: node, to: leader });
                }
            }
            let substitute =
                substitute.filter(|_| !group.tracker.is_only_server(node, call.policy))?;
            group.tracker.switch_preferred(node, substitute);
            has_left_node = true;
            Some(CallError::Disconnected(node))
        });
        has_left_node
    }

    /// A stalled node would start an abandoned write when it resumes, and overwrite what the caller
    /// has since written through other nodes. A node starts no request of a closed connection.
    fn must_withdraw(&self, has_left_node: bool) -> bool {
        if !self.connection.liveness.is_silent() {
            return false;
        }
        let calls = self.connection.calls();
        let group = calls.abandoned_write().filter(|_| has_left_node || calls.call_count() == 0);
        drop(calls);
        group.is_some_and(|group| {
            let tracker = self.connector.directory.leader(group);
            !tracker.is_only_server(self.connection.node, ResendPolicy::Never)
        })
    }

    /// Asks witnesses for the leaders of `groups`. Starts with a few, and adds more if they may not
    /// be enough.
    fn search_leaders(&mut self, groups: &[GroupId], now: Instant) {
        if groups.is_empty() {
            self.search = None;
            return;
        }
        let new_search = Search { witness_count: WITNESS_BATCH_SIZE, extended_at: now };
        let mut search = self.search.take().unwrap_or(new_search);
        let other_nodes = self.other_nodes();
        let is_connected = |node: &NodeId| self.connector.directory.connection(*node).is_some();
        // Any member of group 0 knows its leader, but a witness may have no replica of another
        // group. After a failure any node may lead next, and its handshake would prolong the outage.
        let has_enough = groups == [GroupId::default()]
            && !self.connection.liveness.is_silent()
            && other_nodes.iter().take(search.witness_count).any(is_connected);
        if !has_enough && now >= search.extended_at + SILENCE_PERIOD_MIN {
            search.witness_count += WITNESS_BATCH_SIZE;
            search.extended_at = now;
        }
        self.connection.query_leaders(groups, now);
        for node in other_nodes.into_iter().take(search.witness_count) {
            if let Some(witness) = self.dial(node, now) {
                witness.query_leaders(groups, now);
            }
        }
        self.search = Some(search);
    }

    /// The other nodes in ID order, starting after the watched one.
    fn other_nodes(&self) -> Vec<NodeId> {
        let node = self.connection.node;
        let nodes = self.connector.directory.nodes();
        let mut other_nodes: Vec<_> =
            nodes.keys().copied().filter(|other| *other != node).collect();
        other_nodes.sort_by_key(|other| (*other < node, *other));
        other_nodes
    }

    /// Returns the connection to `node`, or starts to connect. Attempts are spaced out, because the
    /// node may reject clients.
    fn dial(&mut self, node: NodeId, now: Instant) -> Option<Arc<ClientConnection>> {
        let connection = self.connector.directory.connection(node);
        let is_due =
            self.last_dials.get(&node).is_none_or(|last| now >= *last + SILENCE_PERIOD_MIN);
        if connection.is_none() && is_due {
            self.last_dials.insert(node, now);
            return self.connector.connect_in_background(node);
        }
        connection
    }

    /// If no node responds, the fault is probably in the client's own network, and calls keep waiting.
    fn nearest_responsive_node(&self) -> Option<NodeId> {
        self.other_nodes()
            .into_iter()
            .filter_map(|node| self.connector.directory.connection(node))
            .filter(|connection| connection.liveness.watch() == Liveness::Responsive)
            .min_by_key(|connection| connection.round_trip())
            .map(|connection| connection.node)
    }
}
