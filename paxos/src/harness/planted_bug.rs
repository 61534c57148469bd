//! Bugs that can be planted, to show that the checks find them.

use crate::{Paxos, slots::SlotId};

/// Bugs that can be injected to show that the checkers detect them. The list is closed; each bug
/// violates one rule of the paper.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// A promise is sent before it is durable. After a power loss, the acceptor accepts an older
    /// ballot although it reported to a newer proposer that it had accepted nothing.
    PromiseBeforeDisk,
    /// An acceptance is sent before it is durable, so a power loss can erase a chosen value.
    AcceptedBeforeDisk,
    /// Misuse of `Early`: the proposer counts its own promise and acceptance before they are
    /// durable, and announces a value as chosen that is not durable on a quorum.
    WrongEarly,
    /// Ballots omit the boot number. A restarted proposer that lost its own promise reuses a ballot
    /// with a different value.
    BallotReused,
    /// Acceptances of different ballots are counted together, although no single ballot has a
    /// quorum.
    LearnerMixesBallots,
    /// The proposer adopts the first value that a promise reports instead of the value with the
    /// highest ballot, and may thus ignore a chosen value [Lamport01 §2.2, P2c].
    WrongPromiseValue,
    /// Accepting a ballot does not raise the promise. An acceptor that accepted ballot 2 without
    /// seeing its `Prepare` can then accept ballot 1.
    AcceptDoesNotRaisePromise,
    /// A read returns the newest accepted value that it finds, whether or not it is chosen.
    ReadUnchosen,
}

impl PlantedBug {
    /// All injectable bugs.
    pub const ALL: [Self; 8] = [
        Self::PromiseBeforeDisk,
        Self::AcceptedBeforeDisk,
        Self::WrongEarly,
        Self::BallotReused,
        Self::LearnerMixesBallots,
        Self::WrongPromiseValue,
        Self::AcceptDoesNotRaisePromise,
        Self::ReadUnchosen,
    ];
}

/// Bugs of sticky Paxos that can be injected to show that the checkers detect them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub enum StickyBug {
    /// A proposer that adopted a value also gets round 0.
    AdopterOwnsRoundZero,
    /// A proposer may use round 0 of any later version.
    RoundZeroOfAnyVersion,
    /// Round 0 can be used twice.
    RoundZeroReused,
    /// A restarted node infers its right to round 0 from its last acceptance.
    RoundZeroSurvivesRestart,
}

impl Paxos {
    /// Injects a bug. Call this before the first input.
    #[doc(hidden)]
    pub fn plant(&mut self, bug: StickyBug) {
        self.sticky_bug = Some(bug);
        if bug == StickyBug::RoundZeroSurvivesRestart {
            for slot in (0..self.slots.len()).map(SlotId) {
                let slot_state = &mut self.slots[slot];
                if let Some((version, acceptance)) = &slot_state.register.accepted
                    && acceptance.ballot.node == self.config.node()
                {
                    slot_state.round_zero_claim.version = version.next();
                }
            }
        }
    }
}
