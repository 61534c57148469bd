//! The transport interface: what a node needs of a network.

use crate::NodeId;
use alloc::vec::Vec;
use core::{num::NonZeroU64, time::Duration};

/// Sends messages to peers. Lossy and non-blocking: a full queue drops its oldest message, messages
/// to an unreachable peer are dropped, and protocols retransmit as needed. It must be able to
/// deliver a message with the largest command that a client may send, because a command that is
/// always lost blocks all later ones.
///
/// Messages are ordered only within one [`Class`](crate::Class), peer and connection.
pub trait Transport<M>: Send + 'static {
    /// Queues `message` for `to`.
    fn send(&mut self, to: NodeId, message: M);

    /// Ends a batch: sends the queued messages, with one write per peer and class.
    fn flush(&mut self);

    /// Whether other tasks on the node's runtime still have to send the flushed messages. If so,
    /// the node yields to them before less urgent work. Default false.
    fn is_carried(&self) -> bool {
        false
    }

    /// The smoothed round-trip time to each connected peer, to which timeouts adapt. The default
    /// reports none, which leaves timeouts unchanged. Called ten times per second.
    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        Vec::new()
    }

    /// How much longer than its round trip a response from a peer may take, because a full link drops
    /// packets or is about to. Timeouts allow for it. Default zero. Called up to twenty times per second.
    fn congestion_delay(&self, _peer: NodeId) -> Duration {
        Duration::ZERO
    }

    /// The bytes per second to which random loss will slow the link to a peer, however fast it still is.
    /// Admission starts no queue that depends on more. The default knows of no such limit. Called ten times per second.
    fn steady_state_rate(&self, _peer: NodeId) -> Option<NonZeroU64> {
        None
    }
}
