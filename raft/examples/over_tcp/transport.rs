//! Carries Raft messages: one TCP connection per peer and direction.

use crate::{
    Addresses, Failure,
    frames::{self, Connection, Request},
};
use consensus_core::{
    ClusterId, NodeId,
    runtime::{Inbox, Transport},
};
use raft::Message;
use std::{collections::BTreeMap, mem, net::SocketAddr, time::Duration};
use tokio::{sync::mpsc, time::sleep};

/// Batches that may wait for one peer. Further batches are dropped, and Raft retransmits.
const QUEUED_BATCHES_MAX: usize = 256;
/// Below the election timeout, so that a restarted node soon hears from its leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

pub(crate) struct Tcp(BTreeMap<NodeId, Peer>);

struct Peer {
    /// The frames of the current batch.
    batch: Vec<u8>,
    queue: mpsc::Sender<Vec<u8>>,
}

impl Tcp {
    pub(crate) fn new(cluster: ClusterId, from: NodeId, addresses: &Addresses) -> Self {
        let mut peers = BTreeMap::new();
        for (id, address) in addresses.iter().filter(|(id, _)| **id != from) {
            let (queue, batches) = mpsc::channel(QUEUED_BATCHES_MAX);
            tokio::spawn(send(*address, Request::Messages { cluster, from }, batches));
            let batch = Vec::new();
            peers.insert(*id, Peer { batch, queue });
        }
        Self(peers)
    }
}

// These methods run on the protocol's task, so they must never wait.
impl Transport<Message> for Tcp {
    fn send(&mut self, to: NodeId, message: Message) {
        if let Some(peer) = self.0.get_mut(&to) {
            frames::encode(&message, &mut peer.batch);
        }
    }

    fn flush(&mut self) {
        for peer in self.0.values_mut().filter(|peer| !peer.batch.is_empty()) {
            let _ = peer.queue.try_send(mem::take(&mut peer.batch));
        }
    }
}

/// Writes batches to one peer until the node stops, and connects whenever necessary.
async fn send(address: SocketAddr, hello: Request, mut batches: mpsc::Receiver<Vec<u8>>) {
    let mut connection = None;
    while let Some(batch) = batches.recv().await {
        if connection.is_none() {
            connection = Connection::open(address, &hello).await.ok();
        }
        if let Some(open_connection) = &mut connection
            && open_connection.send_encoded(&batch).await.is_ok()
        {
            continue;
        }
        connection = None;
        sleep(RECONNECT_DELAY).await;
        // The queued messages would be stale when the peer returns.
        while batches.try_recv().is_ok() {}
    }
}

/// Passes a peer's messages to the node until the connection fails or is idle.
pub(crate) async fn receive(
    mut connection: Connection,
    from: NodeId,
    inbox: &Inbox<Message>,
) -> Result<(), Failure> {
    loop {
        let (message, message_bytes) = connection.receive().await?;
        // Heartbeats share the connection with log entries. `offer` drops an entry if the inbox is
        // full, whereas `Inbox::receive` would wait and block the heartbeats behind it.
        inbox.offer(from, message, message_bytes);
    }
}
