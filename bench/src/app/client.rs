//! A client for every contract that writes only to its own keys or accounts. Clients never
//! conflict, so the measurement excludes contention.

use super::{bank, kv};
use crate::recorder::Outcome;
use bytes::Bytes;
use consensus_core::{
    ClientId, Contract, NodeId, Sequence,
    service::{Answer, Refusal},
};

/// One client. Its operations write `payload` bytes to a key, or move money between accounts, that no
/// other client uses; each value is written once.
#[derive(Clone, Debug)]
pub struct Client {
    contract: Contract,
    client_number: u64,
    node_count: u16,
    home: NodeId,
    sequence: u64,
    payload: Vec<u8>,
}

impl Client {
    /// Creates client `client_number` for a cluster of nodes 1 to `node_count`. The payload is at least eight
    /// bytes. A register has no leader, so its clients are spread over the nodes. Others start at
    /// node 1 and follow redirects.
    #[must_use]
    pub fn new(
        contract: Contract,
        client_number: u32,
        node_count: u16,
        payload_bytes: usize,
    ) -> Self {
        let home = match contract {
            Contract::Register => 1 + (client_number % u32::from(node_count)) as u16,
            Contract::ReplicatedLog | Contract::AtomicCommit => 1,
        };
        Self {
            contract,
            client_number: client_number.into(),
            node_count,
            home: NodeId(home),
            sequence: 0,
            payload: vec![7; payload_bytes.max(8)],
        }
    }

    /// The client ID that it sends.
    #[must_use]
    pub fn id(&self) -> ClientId {
        ClientId(u128::from(self.client_number) + 1)
    }

    /// The node to which it sends.
    #[must_use]
    pub const fn home(&self) -> NodeId {
        self.home
    }

    /// The sequence number of its current call. The first call opens the session; contracts without sessions
    /// ignore that number.
    #[must_use]
    pub const fn sequence(&self) -> Sequence {
        Sequence(self.sequence)
    }

    /// Moves on to the next operation.
    pub fn advance(&mut self) {
        self.sequence += 1;
        self.payload[..8].copy_from_slice(&self.sequence.to_be_bytes());
    }

    /// The body of the current operation. It is the same in every retry.
    #[must_use]
    pub fn body(&self) -> Bytes {
        if self.sequence == 0 {
            return Bytes::new();
        }
        self.write_body(self.client_number)
    }

    /// The body of a read of the client's own key.
    pub(crate) fn read_body(&self) -> Bytes {
        let key = kv::key(self.client_number);
        consensus_core::kv::encode(&consensus_core::kv::Operation::Get { key })
    }

    /// The body of a write to the one key, or of a transfer between the accounts, that all clients share.
    pub(crate) fn contended_body(&self) -> Bytes {
        self.write_body(u64::MAX)
    }

    fn write_body(&self, key: u64) -> Bytes {
        match self.contract {
            Contract::Register | Contract::ReplicatedLog => {
                consensus_core::kv::put(&key.to_be_bytes(), &self.payload)
            }
            Contract::AtomicCommit => {
                let value = Bytes::copy_from_slice(&self.payload);
                bank::body(&bank::transfer(self.node_count, key, self.sequence, value))
            }
        }
    }

    /// Classifies a response.
    #[must_use]
    pub fn outcome(&self, response: &Answer) -> Outcome {
        match self.contract {
            Contract::Register | Contract::ReplicatedLog => kv::outcome(response),
            Contract::AtomicCommit => bank::outcome(response),
        }
    }

    /// Whether to retry after this rejection. Follows a redirect.
    pub fn retries(&mut self, refusal: Refusal) -> bool {
        if let Refusal::NotLeader(hint) = refusal {
            let next_node = 1 + self.home.0 % self.node_count;
            self.home = hint.filter(|node| *node != self.home).unwrap_or(NodeId(next_node));
        }
        kv::may_retry(refusal)
    }
}
