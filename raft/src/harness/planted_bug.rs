//! Bugs that can be planted, to show that the checks find them.

use crate::node::{Raft, Role};

/// The bugs that can be planted. Each violates one rule of the paper.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// A vote is sent before it is durable. After a power loss the voter can vote again in the same
    /// term [Ongaro14 §3.8].
    VoteBeforeDisk,
    /// The vote is written before its term. A crash in between leaves it as a second vote in the
    /// old term.
    TermAndVoteApart,
    /// A leader counts its own entries before they are durable, so a committed entry may be on less
    /// than a majority of disks [Ongaro14 §10.2.1].
    OwnAckBeforeSync,
    /// Entries of older terms are committed by counting replicas [Ongaro14 figure 3.7].
    CountsOldTerms,
    /// A delayed, shorter append truncates the entries after it [Ongaro14 §3.5].
    ShorterAppendTruncates,
    /// A follower commits up to the end of its log, beyond the index verified against the leader.
    CommitsUnverified,
    /// The membership is changed while another change is pending, and before an entry of the
    /// current term is committed \[Ongaro15\].
    ChangeWhilePending,
    /// Reads are served before an entry of the current term is committed, when the commit index may
    /// still trail the previous leader's [Ongaro14 §6.4].
    ReadBeforeOwnCommit,
    /// A candidate becomes leader before its term is durable. After a power loss it can lead the
    /// same term again with a different log.
    LeadsBeforeDisk,
    /// A restored snapshot is reported to the application only once its record is durable, so the
    /// following entry is reported first.
    CommitOvertakesSnapshot,
    /// A leader responds to a `ReadIndex` request without confirming its leadership with a quorum
    /// [Ongaro14 §6.4].
    AnswersUnconfirmed,
    /// A node accepts a `ReadIndexed` response that was meant for its previous incarnation.
    AnswersAcrossRuns,
}

impl PlantedBug {
    /// All variants.
    pub const ALL: [Self; 12] = [
        Self::VoteBeforeDisk,
        Self::TermAndVoteApart,
        Self::OwnAckBeforeSync,
        Self::CountsOldTerms,
        Self::ShorterAppendTruncates,
        Self::CommitsUnverified,
        Self::ChangeWhilePending,
        Self::ReadBeforeOwnCommit,
        Self::LeadsBeforeDisk,
        Self::CommitOvertakesSnapshot,
        Self::AnswersUnconfirmed,
        Self::AnswersAcrossRuns,
    ];
}

impl Raft {
    /// Plants a bug: the leader quiesces as soon as the group is idle, without its followers'
    /// consent.
    #[doc(hidden)]
    pub const fn rest_alone(&mut self) {
        self.quiesces_without_consent = true;
    }

    /// Plants a bug in a leader, for the rest of its term: a read request counts as a response to
    /// the latest heartbeat round, so it confirms other reads and extends the lease.
    #[doc(hidden)]
    pub fn count_read_requests_as_heartbeats(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.requests_count_as_heartbeats = true;
        }
    }
}
