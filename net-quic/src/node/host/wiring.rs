//! Connects a replica's runtime to the endpoint of its host.

use super::identity::{AddressedInbox, AddressedPeers, ReplicaIdentity};
use crate::{
    Endpoint, Inbound,
    node::GROUP_ZERO,
    transport::{host_peers::HostPeers, snapshots::SessionLimit, tenancy::Tenancy},
};
use consensus_core::{
    GroupId, NodeId, Wire,
    runtime::{Inbox, Transport},
};
use std::sync::Arc;

/// [`Wiring::connect_group_zero`] or [`Wiring::connect_any_group`]. The caller of a start chooses, so that a
/// program with only single-group nodes does not compile the transport of other groups.
pub(in crate::node) type ConnectFn<M> = fn(&Wiring, Inbox<M>) -> Box<dyn Transport<M>>;

/// The transport's view of a replica.
pub(in crate::node) struct Wiring {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) tenancy: Tenancy,
    pub(super) group: GroupId,
    pub(super) session_limit: Arc<SessionLimit>,
    /// `None` for group 0, whose messages name no replica: the endpoint admits their senders.
    pub(super) identity: Option<Arc<ReplicaIdentity>>,
}

impl Wiring {
    /// Registers `inbox` for the messages of group 0, and returns the sending side.
    pub(in crate::node) fn connect_group_zero<M: Wire + Send + 'static>(
        &self,
        inbox: Inbox<M>,
    ) -> Box<dyn Transport<M>> {
        let tenancy = self.tenancy;
        let inbound = self.session_limit.gate(GroupZeroInbox { inbox, tenancy }, tenancy);
        Box::new(self.endpoint.peers(GROUP_ZERO, inbound))
    }

    /// Registers `inbox` for the messages of the replica's group, and returns the sending side.
    pub(super) fn connect_any_group<M: Wire + Send + 'static>(
        &self,
        inbox: Inbox<M>,
    ) -> Box<dyn Transport<M>> {
        let Some(identity) = self.identity.clone() else {
            return self.connect_group_zero(inbox);
        };
        let inbound = AddressedInbox { inbox, identity: Arc::clone(&identity) };
        let inbound = self.session_limit.gate(inbound, self.tenancy);
        let peers = HostPeers::new(self.endpoint.peers(self.group, inbound));
        Box::new(AddressedPeers { peers, identity })
    }
}

/// Forwards the messages of group 0 to its runtime.
struct GroupZeroInbox<M> {
    inbox: Inbox<M>,
    tenancy: Tenancy,
}

impl<M> Clone for GroupZeroInbox<M> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), tenancy: self.tenancy }
    }
}

impl<M: Wire + Send + 'static> Inbound<M> for GroupZeroInbox<M> {
    async fn receive(&self, from: NodeId, message: M, message_bytes: usize) {
        if self.tenancy.is_shared() {
            // Waiting would hold up the other groups, which share the stream.
            self.inbox.offer(from, message, message_bytes);
        } else {
            // This fails only if the node has stopped, and then its endpoint is about to close.
            let _ = self.inbox.receive(from, message, message_bytes).await;
        }
    }

    fn unreachable(&self, node: NodeId) {
        self.inbox.unreachable(node);
    }
}
