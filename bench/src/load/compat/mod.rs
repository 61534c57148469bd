//! Routing for a [`Caller`] of release 0.1.2, which can only call a given node. No command uses it.
#![allow(deprecated)]

mod router;

pub use router::Router;

use super::{Caller, Groups, Load, LoadClient, Replica, Request, attempt::Response};
use crate::{
    app::kv::may_retry,
    recorder::{Kind, Outcome},
};
use consensus_core::{
    NodeId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::CallError;
use std::time::Duration;
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The number of attempts that fit into the timeout of a client with a session.
const ATTEMPTS_PER_TIMEOUT: u32 = 4;

/// A router for each group, and for the reads and the writes of each site.
pub(super) struct Routers {
    unlocated_routers: Vec<Router>,
    sites: Vec<[Vec<Router>; 2]>,
}

impl Routers {
    pub(super) fn new(initial_nodes: impl Iterator<Item = NodeId>, node_count: u16) -> Self {
        Self {
            unlocated_routers: initial_nodes.map(|node| Router::from(node, node_count)).collect(),
            sites: Vec::new(),
        }
    }

    pub(super) fn set_sites(&mut self, nearest_nodes: &[NodeId]) {
        let new_routers = |node| {
            self.unlocated_routers
                .iter()
                .map(|group_router| Router::from(node, group_router.nodes()))
                .collect()
        };
        self.sites =
            nearest_nodes.iter().map(|node| [new_routers(*node), new_routers(*node)]).collect();
    }

    pub(super) fn grow(&self, node_count: u16) {
        for router in self.sites.iter().flatten().flatten().chain(&self.unlocated_routers) {
            router.grow(node_count);
        }
    }
}

impl Groups {
    /// The replica to which a client sends an operation now, and the router that chose it.
    #[deprecated(since = "0.1.3", note = "`net_quic::Client` routes the calls of a load")]
    pub fn route(&self, client: u32, group: usize, kind: Kind) -> (Replica, &Router) {
        let client_site = self.site_of(client);
        let router = match client_site {
            None => self.router(group),
            Some(site) => &self.routers.sites[site][usize::from(kind == Kind::Write)][group],
        };
        let node = router.preferred();
        (Replica { group, node, from: client_site }, router)
    }

    /// Directs the routers of every site to their nearest node again.
    #[deprecated(since = "0.1.3", note = "`net_quic::Client` routes the calls of a load")]
    pub fn return_to_nearest(&self) {
        for (routers, nearest_node) in self.routers.sites.iter().zip(self.sites()) {
            routers.iter().flatten().for_each(|router| router.prefer(nearest_node));
        }
    }

    /// The router of the group's clients that have no location.
    #[deprecated(since = "0.1.3", note = "`net_quic::Client` routes the calls of a load")]
    pub fn router(&self, group: usize) -> &Router {
        &self.routers.unlocated_routers[group]
    }

    /// The replica that this router selects.
    #[deprecated(since = "0.1.3", note = "`net_quic::Client` routes the calls of a load")]
    pub fn preferred(&self, group: usize) -> Replica {
        let node = self.router(group).preferred();
        Replica { group, node, from: None }
    }
}

/// Executes a request with [`Caller::call`] alone.
pub(super) async fn execute<C: Caller>(
    load: &Load<C>,
    client: &LoadClient,
    request: Request,
) -> Response {
    let has_session = client.keeps_session();
    if request.sequence == Sequence(0) && !has_session {
        return (Outcome::Done, None);
    }
    let deadline = load.now() + request.timeout;
    let timeout = client.timeout.unwrap_or(load.window.timeout);
    let max_attempt_timeout =
        timeout.max(load.slack) / if has_session { ATTEMPTS_PER_TIMEOUT } else { 1 };
    let mut outcome = Outcome::Failed;
    while load.now() < deadline {
        let (replica, router) = load.groups.route(client.number, request.group, client.kind);
        let (node, sent_at, body) = (replica.node, load.now(), request.body.clone());
        let timeout = max_attempt_timeout.min(deadline.saturating_sub(sent_at));
        match load.caller.call(replica, client.id, request.sequence, body, timeout).await {
            Ok(Answer::Refused(refusal)) if may_retry(refusal) => {
                load.refusals.note(&refusal);
                match refusal {
                    Refusal::NotLeader(leader) => router.redirected(node, leader),
                    Refusal::Busy => {}
                    _ => router.away_from(node),
                }
            }
            Ok(response) => {
                router.answered(node, load.now());
                let outcome = client.outcome(&response);
                if let (Outcome::Failed, Answer::Refused(refusal)) = (outcome, &response) {
                    load.refusals.note_for_good(refusal);
                }
                return (outcome, Some(response));
            }
            Err(CallError::Timeout) => {
                router.timed_out(node, sent_at, load.now());
                outcome = Outcome::Timeout;
            }
            Err(error) if error.is_unknown() => {
                router.away_from(node);
                outcome = Outcome::Unknown;
            }
            Err(error @ (CallError::Unreachable { .. } | CallError::UnknownNode(_))) => {
                load.refusals.note(&error);
                router.away_from(node);
            }
            Err(error) => {
                load.refusals.note_for_good(&error);
                break;
            }
        }
        if outcome != Outcome::Failed && !has_session {
            break;
        }
        sleep(RETRY_DELAY.min(deadline.saturating_sub(load.now()))).await;
    }
    (outcome, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_moves_only_the_writes_of_one_site() {
        let groups = Groups::new(1, 3).with_sites(&[NodeId(2), NodeId(3)], 4);
        let routed_nodes =
            |kind| [0, 1, 2, 3, 4].map(|client| groups.route(client, 0, kind).0.node.0);
        assert_eq!(routed_nodes(Kind::Write), [2, 3, 2, 3, 1]);
        let (replica, router) = groups.route(1, 0, Kind::Write);
        router.redirected(replica.node, Some(NodeId(1)));
        assert_eq!(routed_nodes(Kind::Write), [2, 1, 2, 1, 1]);
        assert_eq!(routed_nodes(Kind::Read), [2, 3, 2, 3, 1]);
        groups.return_to_nearest();
        assert_eq!(routed_nodes(Kind::Write), [2, 3, 2, 3, 1]);
    }
}
