//! Counts the commands that a leader has accepted but not yet applied. The service does not know of
//! this growth yet, so without a claim their room would be granted again at every check.

use crate::Index;
use alloc::collections::VecDeque;
use core::mem;

/// An upper bound on the bytes of this node's unapplied proposals.
#[derive(Debug, Default)]
pub(in crate::runtime) struct UnappliedProposals {
    /// Proposed in the current batch, whose records the disk does not have yet.
    batch_bytes: u64,
    /// Proposed in earlier batches since the last check.
    recent_bytes: u64,
    /// The log's last index at earlier checks, each with the `recent_bytes` of that check.
    checks: VecDeque<(Index, u64)>,
}

impl UnappliedProposals {
    #[inline]
    pub(in crate::runtime) const fn on_proposal(&mut self, bytes: usize) {
        self.batch_bytes += bytes as u64;
    }

    #[inline]
    pub(in crate::runtime) fn on_batch_end(&mut self) {
        self.recent_bytes += mem::take(&mut self.batch_bytes);
    }

    /// The space that these proposals will still take, with `held_bytes` that wait for a later batch.
    pub(super) fn claim(
        &mut self,
        applied_index: Index,
        last_index: Index,
        held_bytes: u64,
    ) -> u64 {
        let mut bytes = mem::take(&mut self.recent_bytes);
        // The log may have been truncated since.
        while let Some((_, earlier_bytes)) =
            self.checks.pop_back_if(|(index, _)| *index >= last_index)
        {
            bytes += earlier_bytes;
        }
        self.checks.push_back((last_index, bytes));
        self.checks.retain(|(index, bytes)| *index > applied_index && *bytes > 0);
        let logged_bytes: u64 = self.checks.iter().map(|(_, bytes)| bytes).sum();
        // The others need room in the log as well as in the snapshot.
        logged_bytes + 2 * (self.batch_bytes + held_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proposal_is_claimed_until_it_is_applied_or_truncated() {
        let mut proposals = UnappliedProposals::default();
        assert_eq!(proposals.claim(Index(4), Index(4), 100), 200);
        proposals.on_proposal(100);
        assert_eq!(proposals.claim(Index(4), Index(5), 0), 200);
        proposals.on_batch_end();
        assert_eq!(proposals.claim(Index(4), Index(5), 0), 100);
        proposals.on_proposal(30);
        proposals.on_batch_end();
        assert_eq!(proposals.claim(Index(4), Index(8), 0), 130);
        assert_eq!(proposals.claim(Index(5), Index(8), 0), 30);
        assert_eq!(proposals.claim(Index(6), Index(6), 0), 0);
    }
}
