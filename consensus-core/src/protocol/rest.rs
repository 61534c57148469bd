//! Quiescence ("rest" in identifiers): shared logic for protocols that stop their timers while
//! their group is idle, as [`Protocol::may_rest`](crate::Protocol::may_rest) allows.
//!
//! The leader *offers* to quiesce in its heartbeats, a follower *accepts* in its response, and the
//! leader quiesces once every member has accepted. The offer and the acceptance are flags in the
//! two highest bits of the round number that heartbeats and responses carry. A node of an older
//! release treats the flags as part of the number, so it responds as usual and never accepts.
//!
//! A voter that has stopped responding is *away*. The leader quiesces without it if the voters that
//! have accepted form a quorum; otherwise the loss of one node would keep thousands of groups
//! active on the others. When the voter returns, it receives no heartbeats and contacts the other
//! members, which wakes them. The periodic [check](CHECK) of any follower wakes them too. A Raft
//! learner would wait silently instead, so the leader never quiesces without its learners.

use crate::contract::replicated_log::Request;
use core::{ops::RangeInclusive, time::Duration};

const OFFER_FLAG: u64 = 1 << 63;
const ACCEPTANCE_FLAG: u64 = 1 << 62;

/// Sets the flag with which a heartbeat offers to quiesce.
#[must_use]
pub const fn offer(round: u64) -> u64 {
    round | OFFER_FLAG
}

/// Sets the flag with which a response accepts the offer.
#[must_use]
pub const fn acceptance(round: u64) -> u64 {
    round | ACCEPTANCE_FLAG
}

/// Whether a heartbeat with this round offers to quiesce.
#[must_use]
pub const fn is_offer(round: u64) -> bool {
    round & OFFER_FLAG != 0
}

/// Whether a response with this round accepts the offer.
#[must_use]
pub const fn is_acceptance(round: u64) -> bool {
    round & ACCEPTANCE_FLAG != 0
}

/// The round number without the flags.
#[must_use]
pub const fn number(round: u64) -> u64 {
    round & !(OFFER_FLAG | ACCEPTANCE_FLAG)
}

/// Whether `request` wakes a quiesced group, which it does if it needs other nodes. The remaining
/// requests only report local progress.
#[must_use]
pub const fn wakes(request: &Request) -> bool {
    match request {
        Request::Propose { .. }
        | Request::Read { .. }
        | Request::ChangeMembers { .. }
        | Request::TransferLeadership { .. } => true,
        Request::Cancel { .. }
        | Request::SnapshotTaken(_)
        | Request::SnapshotProgress { .. }
        | Request::SnapshotReceived { .. }
        | Request::SnapshotFailed { .. } => false,
    }
}

/// How long a quiesced follower waits before it asks its leader for a heartbeat, in case an
/// unreachability report from its driver was lost.
pub const CHECK: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(120);

/// A leader's progress towards quiescence.
///
/// ```
/// use consensus_core::rest::LeaderRest;
///
/// let mut rest = LeaderRest::default();
/// assert!(!rest.offers(true, 1)); // the first heartbeat without a request
/// assert!(rest.offers(true, 1));
/// rest.heartbeat(7, true);
/// rest.heartbeat(8, true);
/// assert!(rest.counts(7) && !rest.counts(6));
/// rest.heartbeat(9, false); // for a read
/// assert!(!rest.counts(8));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct LeaderRest {
    /// Number of consecutive heartbeats without a request.
    idle_heartbeats: u8,
    /// First round of the current unbroken series of offers, during which nothing else was sent.
    /// Zero if there is no such series.
    first_offer_round: u64,
    /// Whether the last heartbeat was an offer. If so, followers may be quiesced even if the leader
    /// is not.
    last_was_offer: bool,
    is_quiescent: bool,
}

impl LeaderRest {
    /// Whether the leader is quiesced.
    #[must_use]
    pub const fn is_resting(&self) -> bool {
        self.is_quiescent
    }

    /// Call when a heartbeat is due. Returns whether the heartbeat should offer to quiesce: the
    /// group `is_idle` now and was idle at the previous `idle_heartbeats_min` heartbeats.
    pub const fn offers(&mut self, is_idle: bool, idle_heartbeats_min: u8) -> bool {
        if !is_idle {
            self.busy();
            return false;
        }
        if self.idle_heartbeats < idle_heartbeats_min {
            self.idle_heartbeats += 1;
            return false;
        }
        true
    }

    /// Records that the heartbeat of `round` is sent, and whether it is an offer.
    pub const fn heartbeat(&mut self, round: u64, has_offer: bool) {
        self.last_was_offer = has_offer;
        if !has_offer {
            self.first_offer_round = 0;
        } else if self.first_offer_round == 0 {
            self.first_offer_round = round;
        }
    }

    /// Whether an acceptance of the heartbeat of `round` is still valid. If anything else has been
    /// sent since, the follower may have woken up.
    #[must_use]
    pub const fn counts(&self, round: u64) -> bool {
        self.first_offer_round > 0 && round >= self.first_offer_round
    }

    /// Whether followers may be quiesced. Only a heartbeat without an offer, or the messages for a
    /// new entry, wake them.
    #[must_use]
    pub const fn may_followers_rest(&self) -> bool {
        self.last_was_offer
    }

    /// Records that the leader has a request, which restarts the idle count.
    pub const fn busy(&mut self) {
        self.idle_heartbeats = 0;
        self.first_offer_round = 0;
    }

    /// Records that a follower has woken up, which invalidates earlier acceptances.
    pub const fn interrupt(&mut self) {
        self.first_offer_round = 0;
    }

    /// Quiesces the leader. Call once every member that is not away has accepted.
    pub const fn begin(&mut self) {
        self.is_quiescent = true;
    }

    /// Wakes the leader. Returns whether it was quiesced.
    pub const fn end(&mut self) -> bool {
        if self.is_quiescent {
            self.first_offer_round = 0;
        }
        core::mem::replace(&mut self.is_quiescent, false)
    }
}
