//! Bugs that can be planted, to show that the checks find them.

/// Bugs that can be injected to show that the checkers detect them. The list is closed; each bug
/// violates one rule of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// A yes vote is sent before the `Prepared` record is durable. The transaction commits, and a
    /// power loss makes the participant forget its vote.
    VoteBeforeDisk,
    /// A commit decision is sent before it is durable. After a power loss, the coordinator aborts a
    /// transaction that one participant has already committed.
    CommitBeforeDisk,
    /// Misuse of `Early`: the client is notified of a commit that is not yet durable.
    WrongEarly,
    /// The coordinator forgets a commit after the first acknowledgement. A participant that is
    /// still in doubt then learns that the transaction aborted.
    ForgetsEarly,
    /// An in-doubt participant aborts after a timeout.
    InDoubtTimesOut,
    /// Participants neither remember aborts nor check the incarnation in a `Prepare`. A late
    /// `Prepare` is then prepared and, under presumed commit, committed.
    LatePrepare,
    /// Transaction IDs omit the boot number. An ID is reused after a restart, and old votes and
    /// outcomes count for the new transaction.
    IdReused,
    /// A participant without a record claims that it never voted, even if the `Prepare` was
    /// addressed to another incarnation.
    AmnesiacVoter,
    /// A vote that times out counts as yes.
    SilenceIsConsent,
    /// A client that asks for a forgotten outcome receives the presumption.
    PresumesForClients,
}

impl PlantedBug {
    /// All injectable bugs.
    pub const ALL: [Self; 10] = [
        Self::VoteBeforeDisk,
        Self::CommitBeforeDisk,
        Self::WrongEarly,
        Self::ForgetsEarly,
        Self::InDoubtTimesOut,
        Self::LatePrepare,
        Self::IdReused,
        Self::AmnesiacVoter,
        Self::SilenceIsConsent,
        Self::PresumesForClients,
    ];
}
