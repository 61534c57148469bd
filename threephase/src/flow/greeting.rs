//! Tracks which nodes are reachable, and their incarnations.

use crate::ThreePhase;
use consensus_core::{Boot, Effects, NodeId};

impl ThreePhase {
    pub(crate) fn on_hello(&mut self, from: NodeId, boot: Boot, effects: &mut Effects<Self>) {
        if self.known_boots.get(&from).is_some_and(|known_boot| *known_boot < boot) {
            // The node has restarted, so it was down even if that was not reported.
            self.unreachable.insert(from);
        }
        self.note_boot(from, boot);
        self.resume_awaiting_boots(effects);
    }

    /// Marks `node` as reachable and resumes the work that waited for it.
    pub(crate) fn mark_reachable(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        if self.unreachable.remove(&node) {
            self.resume_awaiting_boots(effects);
            self.reset_election_backoff(node, effects);
        }
        self.retry_blocked_elections(node, effects);
    }

    /// Records that the incarnation of `node` is at least `boot`.
    pub(crate) fn note_boot(&mut self, node: NodeId, boot: Boot) {
        let known_boot = self.known_boots.entry(node).or_insert(boot);
        *known_boot = boot.max(*known_boot);
    }
}
