//! Batches the flushes of all groups on a multi-group node.
//!
//! Each group ends its batches independently. If each also flushed independently, every batch would
//! be sent in its own packet, and with many active groups most CPU time would go to packet
//! processing.

use crate::transport::peer::Peer;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::{sync::Notify, task::yield_now};

/// A peer, and which of its send queues (one per message class) have unflushed writes.
pub(crate) type UnflushedPeer = (Arc<Peer>, [bool; 3]);

/// Flushes the marked queues and clears their marks.
pub(crate) fn flush(unflushed_peer: &mut UnflushedPeer) {
    let (peer, flush_flags) = unflushed_peer;
    for (queue, needs_flush) in peer.queues.iter().zip(flush_flags) {
        if std::mem::take(needs_flush) {
            queue.flush();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Flusher {
    unflushed_peers: Mutex<Vec<UnflushedPeer>>,
    wake: Notify,
}

impl Flusher {
    /// Schedules the marked queues for flushing and clears their marks.
    pub(crate) fn add(&self, batch: &mut [UnflushedPeer]) {
        let mut scheduled_peers =
            self.unflushed_peers.lock().unwrap_or_else(PoisonError::into_inner);
        let was_empty = scheduled_peers.is_empty();
        for (peer, flush_flags) in batch {
            let flush_flags = std::mem::take(flush_flags);
            if flush_flags == [false; 3] {
                continue;
            }
            match scheduled_peers
                .iter_mut()
                .find(|(scheduled_peer, _)| scheduled_peer.node == peer.node)
            {
                Some((_, scheduled_flags)) => {
                    for (is_scheduled, needs_flush) in scheduled_flags.iter_mut().zip(flush_flags) {
                        *is_scheduled |= needs_flush;
                    }
                }
                None => scheduled_peers.push((Arc::clone(peer), flush_flags)),
            }
        }
        let should_wake = was_empty && !scheduled_peers.is_empty();
        drop(scheduled_peers);
        if should_wake {
            self.wake.notify_one();
        }
    }

    /// Flushes scheduled queues, after yielding so that other active groups can add their messages.
    pub(crate) async fn run(&self) {
        loop {
            self.wake.notified().await;
            yield_now().await;
            let unflushed_peers = std::mem::take(
                &mut *self.unflushed_peers.lock().unwrap_or_else(PoisonError::into_inner),
            );
            for mut unflushed_peer in unflushed_peers {
                flush(&mut unflushed_peer);
            }
        }
    }
}
