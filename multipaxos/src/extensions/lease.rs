//! Leases: the leader serves reads without contacting a quorum [Gray89 §2], like the master in
//! [Chandra07 §5.2].
//!
//! An acceptor grants a lease by responding to its leader's `Confirm`. For the duration of the
//! lease, by its own clock, it promises no ballot of another node. Nor does it follow another
//! leader, which would be an implicit promise: a removed node can still be elected by members of
//! its old configuration that are unaware of the removal.
//!
//! Every phase 1 quorum intersects every phase 2 quorum. So while the leases of a phase 2 quorum
//! last, no other node becomes leader, only this leader's values are chosen, and it can serve reads
//! locally. The leader measures the lease from when it sent the request, and shortens it so that no
//! clock within [`Options::clock_drift_percent`] can see it expire first:
//!
//! ```text
//!   leader    asked ├────── trusted ──────┤ ← shortened by the maximum clock drift
//!   acceptor          answered ├────────── lease ──────────┤ promises others again
//! ```
//!
//! Lease expiry is never persisted. Instead, a restarted acceptor behaves as if it had just granted
//! a lease. Two candidates need not wait for expiry: the leaseholder itself, which stops using its
//! lease when it campaigns again, and the target of a leadership transfer, whose leader has already
//! given up the lease.
//!
//! [`Options::clock_drift_percent`]: crate::Options::clock_drift_percent
//! [`Options::lease`]: crate::Options::lease

use crate::{
    config::Options,
    node::{MultiPaxos, Role},
};
use alloc::collections::VecDeque;
use consensus_core::{Ballot, Time};
use core::time::Duration;

impl Options {
    /// How long a leader relies on a lease, by its own clock. Assumes the worst case: the leader's
    /// clock is slow by the maximum drift, and an acceptor's is fast by as much.
    #[must_use]
    pub fn lease_trusted(&self) -> Option<Duration> {
        let drift_percent = u32::from(self.clock_drift_percent.min(99));
        self.lease.map(|lease| {
            if planted!(self, LeaseWithoutBound) {
                return lease * (100 + 8 * drift_percent) / 100;
            }
            lease * (100 - drift_percent) / (100 + drift_percent)
        })
    }
}

/// The lease that an acceptor has granted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Grant {
    /// The leaseholder's ballot.
    holder: Ballot,
    /// The expiry, by this node's clock.
    expires_at: Time,
}

/// A leader's lease state.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Lease {
    /// Start times of the rounds that no quorum has granted yet.
    round_starts: VecDeque<(u64, Time)>,
    /// The latest round that a quorum has granted, and its start time.
    latest_grant: Option<(u64, Time)>,
    /// Whether a `Confirm` round is due even if no read is pending.
    pub(crate) renewal_due: bool,
    /// Whether the lease was given up. This ballot then serves no more lease reads.
    is_released: bool,
}

impl Lease {
    /// Starts `round`, and returns whether it should request a lease. `trusted_duration` is how long the
    /// leader would rely on it.
    pub(crate) fn begin_round(
        &mut self,
        round: u64,
        now: Time,
        trusted_duration: Option<Duration>,
    ) -> bool {
        let requests_lease = trusted_duration.is_some() && !self.is_released;
        if requests_lease {
            // Forget requests whose lease would already have expired if it were granted now.
            while let (Some((_, started_at)), Some(trusted_duration)) =
                (self.round_starts.front(), trusted_duration)
                && *started_at + trusted_duration <= now
            {
                self.round_starts.pop_front();
            }
            self.round_starts.push_back((round, now));
        }
        requests_lease
    }

    /// Records that a quorum of every active configuration has granted `round`. After a
    /// reconfiguration, that may be an earlier round than before.
    pub(crate) fn grant(&mut self, round: u64) {
        self.latest_grant = self.latest_grant.filter(|(granted_round, _)| *granted_round <= round);
        while let Some(oldest_round) = self.round_starts.front().copied()
            && oldest_round.0 <= round
        {
            self.latest_grant = Some(oldest_round);
            self.round_starts.pop_front();
        }
    }

    pub(crate) fn give_up(&mut self) {
        *self = Self { is_released: true, ..Self::default() };
    }

    pub(crate) fn is_valid(&self, now: Time, trusted_duration: Option<Duration>) -> bool {
        let (Some((_, started_at)), Some(trusted_duration)) = (self.latest_grant, trusted_duration)
        else {
            return false;
        };
        now < started_at + trusted_duration
    }
}

impl MultiPaxos {
    /// Called on restart. The node has forgotten which leases it granted, so it behaves as if it
    /// had just granted one to the ballot it last promised.
    pub(crate) fn grant_after_restart(&mut self, now: Time) {
        if self.promised.node != self.config.node {
            self.grant(now, self.promised);
        }
    }

    /// Grants a lease to the leader of `ballot`, unless `requested_nanos` is
    /// zero or exceeds the configured lease. Returns whether it was granted.
    pub(crate) fn grant_if_acceptable(
        &mut self,
        now: Time,
        ballot: Ballot,
        requested_nanos: u64,
    ) -> bool {
        let lease_duration = self.config.options.lease.unwrap_or_default();
        let is_within_limit =
            requested_nanos > 0 && Duration::from_nanos(requested_nanos) <= lease_duration;
        if is_within_limit {
            self.grant(now, ballot);
        }
        is_within_limit
    }

    fn grant(&mut self, now: Time, holder: Ballot) {
        if let Some(lease_duration) = self.config.options.lease
            && holder != Ballot::ZERO
        {
            let expires_at = now + lease_duration;
            self.lease_grant = Some(Grant { holder, expires_at });
        }
    }

    /// Whether a lease granted by this node forbids promising `ballot`. `released_ballot` is the ballot,
    /// if any, whose leader gave up its lease to transfer leadership to this candidate.
    pub(crate) fn lease_forbids_promise(
        &self,
        now: Time,
        ballot: Ballot,
        released_ballot: Ballot,
    ) -> bool {
        self.lease_grant.is_some_and(|grant| {
            let is_allowed = grant.expires_at <= now
                || grant.holder.node == ballot.node
                || grant.holder == released_ballot;
            !is_allowed && !planted!(self.config.options, LeaseNotKept)
        })
    }

    /// The lease duration to request, in nanoseconds. Zero if leases are disabled.
    pub(crate) fn requested_lease_nanos(&self) -> u64 {
        let lease_duration = self.config.options.lease.unwrap_or_default();
        u64::try_from(lease_duration.as_nanos()).unwrap_or(u64::MAX)
    }

    /// Schedules a lease renewal for the next `Confirm` round.
    pub(crate) fn renew_lease(&mut self) {
        let is_enabled = self.config.options.lease.is_some();
        if let Role::Leader(leader) = &mut self.role {
            leader.lease.renewal_due = is_enabled && !leader.lease.is_released;
        }
    }
}
