//! Bugs that can be planted, to show that the checks find them.

/// Bugs that can be injected to show that the checkers detect them. The list is closed; each bug
/// violates one rule of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// A yes vote is sent before its record is durable.
    VoteBeforeDisk,
    /// A pre-commit is acknowledged before its record is durable.
    UnloggedPreCommit,
    /// A vote that times out counts as yes.
    SilenceIsConsent,
    /// A recovered site relies on its own state as if it had never failed.
    RecoveredDecides,
    /// A site reports its state without persisting the election round, and continues to obey older
    /// rounds.
    ReportsBeforeElected,
    /// Any pre-commit in a quorum of reports counts, even if a newer attempt was reported.
    IgnoresAttempts,
}

impl PlantedBug {
    /// All injectable bugs.
    pub const ALL: [Self; 6] = [
        Self::VoteBeforeDisk,
        Self::UnloggedPreCommit,
        Self::SilenceIsConsent,
        Self::RecoveredDecides,
        Self::ReportsBeforeElected,
        Self::IgnoresAttempts,
    ];
}
