//! Tells lost appends from slow ones without sending their payloads again.
//!
//! The leader sends one small entry behind the stalled appends. On the same stream, the follower's
//! response shows which earlier entries are missing [Ongaro14 §3.5]. The paper uses an append without
//! entries for this, which the wire format cannot express.

use crate::{
    flow::progress::ReplicationState,
    node::{Raft, Role},
};
use consensus_core::{
    Effects, Index, NodeId,
    log::{EntryKind, Place, Run},
};

/// A payload of this size fits one packet, so it costs about as much as an empty one.
const PROBE_BYTES_MAX: usize = 1 << 10;

impl Raft {
    /// Handles a follower that responds to heartbeats, but does not acknowledge its appends.
    #[cold]
    pub(crate) fn probe_for_loss(&mut self, peer: NodeId, effects: &mut Effects<Self>) {
        if planted!(ProgressBug::IgnoresLostAppends) {
            return;
        }
        let probe = self
            .choose_loss_probe(peer, effects)
            .filter(|_| !planted!(ProgressBug::TimerResendsPayload));
        let Some(progress) = self.progress_of(peer) else {
            return;
        };
        match probe {
            Some((index, sent_after)) => progress.send_loss_probe(index, sent_after),
            None => progress.resend_newest(),
        }
    }

    /// Returns a small entry, and the last entry in flight to `peer`. `None` if a copy of the newest
    /// append or entry has to do.
    fn choose_loss_probe(
        &mut self,
        peer: NodeId,
        effects: &mut Effects<Self>,
    ) -> Option<(Index, Index)> {
        let progress = self.progress_of(peer)?;
        let (sent_after, append_bytes) = progress.newest_append()?;
        let previous_probe = progress.loss_probe_after(sent_after);
        let resends_one_entry = progress.state == ReplicationState::Replicate;
        if append_bytes <= PROBE_BYTES_MAX || resends_one_entry && self.is_small(sent_after) {
            return None;
        }
        let index = previous_probe.or_else(|| self.end_log_with_small_entry(effects))?;
        Some((index, sent_after))
    }

    /// Appends a no-op unless the last entry is small. `None` if the log must not grow, because a
    /// successor has to catch up.
    fn end_log_with_small_entry(&mut self, effects: &mut Effects<Self>) -> Option<Index> {
        if !self.is_small(self.log.last()) {
            let Role::Leader(leader) = &self.role else {
                return None;
            };
            if leader.is_leaving
                || leader.transfer.as_ref().is_some_and(|transfer| transfer.is_target_notified)
            {
                return None;
            }
            let position = Place { kind: EntryKind::Noop, ..self.log.next_place(self.epoch()) };
            self.append_as_leader(Run::single(position, b""), effects);
        }
        Some(self.log.last())
    }

    fn is_small(&mut self, index: Index) -> bool {
        self.log.read(index, 1).is_some_and(|entry| entry.payload_bytes() <= PROBE_BYTES_MAX)
    }
}
