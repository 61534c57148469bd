//! Rest: what protocols share that stop their timers while their group is idle, as
//! [`Protocol::may_rest`](crate::Protocol::may_rest) allows.
//!
//! The leader *offers* rest with its heartbeats, a follower *accepts* with its answer, and the leader rests when every
//! member has accepted. Offer and acceptance are marks in the highest bits of the round that heartbeats and answers
//! carry. A node of an older release takes them for a part of the number: it answers as always, and accepts nothing.
//!
//! A voter that has stopped answering is *away*, and the leader rests without it if those that have accepted are a quorum.
//! Otherwise the loss of one node would keep thousands of groups awake on the others. When it is back, it misses heartbeats and
//! turns to the others, which wakes them; and so does the [check](CHECK) of any follower. A learner of Raft would wait in
//! silence, so rest waits for learners.

use crate::contract::replicated_log::Request;
use core::{ops::RangeInclusive, time::Duration};

const OFFER: u64 = 1 << 63;
const ACCEPTANCE: u64 = 1 << 62;

/// The round of a heartbeat that offers rest.
#[must_use]
pub const fn offer(round: u64) -> u64 {
    round | OFFER
}

/// The round of an answer that accepts.
#[must_use]
pub const fn acceptance(round: u64) -> u64 {
    round | ACCEPTANCE
}

/// Whether a heartbeat with this round offers rest.
#[must_use]
pub const fn is_offer(round: u64) -> bool {
    round & OFFER != 0
}

/// Whether an answer with this round accepts.
#[must_use]
pub const fn is_acceptance(round: u64) -> bool {
    round & ACCEPTANCE != 0
}

/// The round without marks.
#[must_use]
pub const fn number(round: u64) -> u64 {
    round & !(OFFER | ACCEPTANCE)
}

/// Whether a request wakes the group: if other nodes are needed for it. The others report what this node has done.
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

/// How long a follower rests before it asks its leader for a heartbeat, in case a report of its host was lost.
pub const CHECK: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(120);

/// A leader's way to rest.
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
    /// Heartbeats in a row without a request.
    idle: u8,
    /// Every heartbeat since this round has offered rest, and nothing else was sent. Zero: not the last one.
    since: u64,
    /// The last heartbeat offered rest: followers may rest, whether or not the leader does.
    offered: bool,
    is_resting: bool,
}

impl LeaderRest {
    /// Whether the leader rests.
    #[must_use]
    pub const fn is_resting(&self) -> bool {
        self.is_resting
    }

    /// A heartbeat is due. Returns whether it offers rest: if the group `is_idle`, and was `after` times before.
    pub const fn offers(&mut self, is_idle: bool, after: u8) -> bool {
        if !is_idle {
            self.busy();
            return false;
        }
        if self.idle < after {
            self.idle += 1;
            return false;
        }
        true
    }

    /// The heartbeat of `round` leaves.
    pub const fn heartbeat(&mut self, round: u64, offers: bool) {
        self.offered = offers;
        if !offers {
            self.since = 0;
        } else if self.since == 0 {
            self.since = round;
        }
    }

    /// Whether an answer to the heartbeat of `round` counts. If something else was sent since, the follower may have
    /// woken.
    #[must_use]
    pub const fn counts(&self, round: u64) -> bool {
        self.since > 0 && round >= self.since
    }

    /// Whether followers may rest. Only a heartbeat that offers no rest, or what comes with a new entry, wakes them.
    #[must_use]
    pub const fn may_followers_rest(&self) -> bool {
        self.offered
    }

    /// The leader has a request.
    pub const fn busy(&mut self) {
        self.idle = 0;
        self.since = 0;
    }

    /// A follower has woken: what was accepted before counts no more.
    pub const fn interrupt(&mut self) {
        self.since = 0;
    }

    /// Every member that is there has accepted.
    pub const fn begin(&mut self) {
        self.is_resting = true;
    }

    /// The leader wakes. Returns whether it was at rest.
    pub const fn end(&mut self) -> bool {
        if self.is_resting {
            self.since = 0;
        }
        core::mem::replace(&mut self.is_resting, false)
    }
}
