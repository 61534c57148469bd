//! Asks the nodes which groups they have. No single node knows all groups of a cluster.

use super::super::{
    BackupError, BackupOptions, LEADER_TIMEOUT, RESPONSE_TIMEOUT, RETRY_DELAY, shards::has_shards,
    source::UnresponsiveNodes,
};
use crate::{CallError, Client, status::NodeStatus, transport::call::WHOLE_HOST};
use consensus_core::{GroupId, NodeId};
use futures_util::future::join_all;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// The groups that a node's status lists.
#[derive(PartialEq, Eq, Debug)]
enum Listing {
    /// All groups that have a replica or data on the node, running or not.
    Groups(BTreeSet<GroupId>),
    /// A node before release 0.1.2 runs group 0, whose status hides any other groups.
    GroupZeroOrMore,
    Shards,
}

impl Listing {
    /// `None` if the node is shutting down, and so describes neither a host nor a replica.
    fn from_status(status: &NodeStatus) -> Option<Self> {
        if let Some(host) = &status.host {
            let groups = host.groups.iter().map(|hosted_group| GroupId(hosted_group.group));
            return Some(Self::Groups(groups.collect()));
        }
        status.replica.as_ref().map(|_| match status.settings {
            _ if has_shards(status) => Self::Shards,
            // Since the release that added this field, a host would have listed its groups.
            Some(_) => Self::Groups([GroupId::default()].into()),
            None => Self::GroupZeroOrMore,
        })
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Groups(groups) if groups.is_empty())
    }
}

type Listings = Vec<(NodeId, Result<Listing, CallError>)>;

impl Client {
    /// Whether any responding node has a group other than group 0, so that a complete backup needs
    /// [`backup_groups`](Self::backup_groups). A node before release 0.1.2 that runs group 0 does
    /// not reveal its other groups.
    ///
    /// # Errors
    /// If no node that has a group responds within 30 s.
    pub async fn has_several_groups(&self) -> Result<bool, BackupError> {
        let listings = self.fetch_listings(LEADER_TIMEOUT).await?;
        Ok(listings.iter().any(|(_, listing)| {
            matches!(listing, Ok(Listing::Groups(groups)) if groups.last() > Some(&GroupId::default()))
        }))
    }

    /// The groups that a backup has to contain; at least one.
    pub(super) async fn all_groups(
        &self,
        options: &BackupOptions,
        unresponsive_nodes: &UnresponsiveNodes,
    ) -> Result<BTreeSet<GroupId>, BackupError> {
        let (mut groups, mut failed_nodes) = (options.required_groups.clone(), Vec::new());
        for (node, listing) in self.fetch_listings(options.patience.min(LEADER_TIMEOUT)).await? {
            unresponsive_nodes.record_result(node, &listing);
            match listing {
                Ok(Listing::Groups(node_groups)) => groups.extend(node_groups),
                Ok(Listing::Shards) => return Err(BackupError::HasShards),
                Ok(Listing::GroupZeroOrMore) => {
                    groups.insert(GroupId::default());
                    failed_nodes.push((node, "it needs release 0.1.2".to_owned()));
                }
                Err(error) => failed_nodes.push((node, error.to_string())),
            }
        }
        match failed_nodes.into_iter().nth(options.nodes_down_max) {
            Some((node, reason)) => Err(BackupError::Unlisted { node, reason }),
            None => Ok(groups),
        }
    }

    /// Asks all nodes concurrently, and again until one of them has a group.
    async fn fetch_listings(&self, timeout: Duration) -> Result<Listings, BackupError> {
        let deadline = Instant::now() + timeout;
        let mut listings = Listings::new();
        loop {
            // A response may tell the client about further nodes.
            let is_unqueried =
                |node: &NodeId| listings.iter().all(|(queried_node, _)| queried_node != node);
            let nodes: Vec<_> = self.nodes().filter(is_unqueried).collect();
            if !nodes.is_empty() {
                let fetch_listing = async |node| (node, self.fetch_listing(node).await);
                listings.extend(join_all(nodes.into_iter().map(fetch_listing)).await);
                continue;
            }
            let mut results = listings.iter().map(|(_, listing)| listing);
            if results.any(|listing| listing.as_ref().is_ok_and(|listing| !listing.is_empty())) {
                return Ok(listings);
            }
            if Instant::now() >= deadline {
                let error = listings.into_iter().find_map(|(_, listing)| listing.err());
                return Err(error.map_or(BackupError::Empty, BackupError::Call));
            }
            listings.clear();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn fetch_listing(&self, node: NodeId) -> Result<Listing, CallError> {
        let status = match self.group(WHOLE_HOST).status(node, RESPONSE_TIMEOUT).await {
            // A single-group node, or an earlier release.
            Err(CallError::Denied(_)) => {
                self.group(GroupId::default()).status(node, RESPONSE_TIMEOUT).await
            }
            status => status,
        };
        Listing::from_status(&status?)
            .ok_or_else(|| CallError::Denied("its status is invalid".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::{host_status, replica_status};
    use serde_json::json;

    #[test]
    fn a_status_that_may_hide_groups_is_not_a_list() {
        let listing_of =
            |ids: &[u32]| Some(Listing::Groups(ids.iter().copied().map(GroupId).collect()));
        assert_eq!(Listing::from_status(&host_status(&[0, 9])), listing_of(&[0, 9]));
        let mut status = replica_status(&json!({ "settings": {} }));
        assert_eq!(Listing::from_status(&status), listing_of(&[0]));
        status.settings = None;
        assert_eq!(Listing::from_status(&status), Some(Listing::GroupZeroOrMore));
        status.replica = None;
        assert_eq!(Listing::from_status(&status), None);
    }
}
