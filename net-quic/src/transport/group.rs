//! Decodes frames into the messages of a group, and passes them to its handler.

use crate::transport::peer::Peer;
use bytes::Bytes;
use consensus_core::{DecodeError, NodeId, Wire};
use std::{marker::PhantomData, pin::Pin};

/// Receives messages from peers.
pub trait Inbound<M>: Clone + Send + Sync + 'static {
    /// Handles a message of `bytes` encoded bytes from an authenticated node. While this waits,
    /// nothing more is read from the peer's stream, which eventually applies backpressure to the
    /// peer.
    fn receive(&self, from: NodeId, message: M, bytes: usize) -> impl Future<Output = ()> + Send;

    /// The connection to a node is lost. Must not block.
    fn unreachable(&self, node: NodeId);
}

/// The result of delivering some frames.
#[derive(Debug)]
pub(crate) enum DeliveryOutcome {
    All,
    /// The sender has restarted, so this many remaining frames were dropped.
    Stale(usize),
}

type Delivery<'a> = Pin<Box<dyn Future<Output = Result<DeliveryOutcome, DecodeError>> + Send + 'a>>;

/// A group's message handler with the message type erased.
pub(crate) trait Deliver: Send + Sync + 'static {
    /// Decodes and delivers all `frames` with a single future, and empties the vector.
    fn deliver<'a>(
        &'a self,
        peer: &'a Peer,
        incarnation: u64,
        frames: &'a mut Vec<Bytes>,
    ) -> Delivery<'a>;

    fn unreachable(&self, node: NodeId);
}

pub(crate) struct TypedHandler<M, I> {
    inbound: I,
    message: PhantomData<fn(M)>,
}

impl<M, I> TypedHandler<M, I> {
    pub(crate) const fn new(inbound: I) -> Self {
        Self { inbound, message: PhantomData }
    }
}

impl<M: Wire + Send + 'static, I: Inbound<M>> Deliver for TypedHandler<M, I> {
    fn deliver<'a>(
        &'a self,
        peer: &'a Peer,
        incarnation: u64,
        frames: &'a mut Vec<Bytes>,
    ) -> Delivery<'a> {
        Box::pin(async move {
            let mut frames = frames.drain(..);
            while let Some(frame) = frames.next() {
                let encoded_bytes = frame.len();
                let message = M::decode(frame)?;
                // Check every message, because the peer may have restarted during the previous
                // await.
                if !peer.is_current_incarnation(incarnation) {
                    return Ok(DeliveryOutcome::Stale(1 + frames.len()));
                }
                self.inbound.receive(peer.node, message, encoded_bytes).await;
            }
            Ok(DeliveryOutcome::All)
        })
    }

    fn unreachable(&self, node: NodeId) {
        self.inbound.unreachable(node);
    }
}
