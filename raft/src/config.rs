//! The configuration of a node.

use consensus_core::{NodeId, contract::replicated_log::Membership};
use core::{ops::RangeInclusive, time::Duration};

/// One node's configuration. Checked by [`Config::validate`] before a node starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The initial membership, in effect until the log changes it. The same on every node.
    pub members: Membership,
    /// Range of the random time that a follower waits for its leader before it campaigns. Default
    /// 150–300 ms [Ongaro14 §9.3]: an order of magnitude above a round trip plus a disk write, and
    /// wide enough that two nodes rarely campaign together. **With leases, must be the same on
    /// every node**: a leader relies on the others to ignore candidates for its own minimum
    /// timeout.
    pub election_timeout: RangeInclusive<Duration>,
    /// A leader's heartbeat interval, whether busy or idle. Default 50 ms, a third of the minimum
    /// election timeout. A host scales up both defaults while hundreds of its groups are awake.
    #[doc(alias = "heartbeat_interval")]
    pub heartbeat: Duration,
    /// Whether to collect pre-votes before campaigning, so that a partitioned node does not disrupt
    /// the group when it returns [Ongaro14 §9.6]. Default on.
    pub pre_vote: bool,
    /// A leader that has not heard from a quorum for an election timeout steps down, and a follower
    /// that hears its leader ignores candidates [Ongaro14 §6.2, §4.2.3]. Default on.
    pub check_quorum: bool,
    /// Serves reads from a lease instead of a heartbeat round. The value is the lease duration in
    /// percent of the minimum election timeout; the remainder is the margin for clock drift. Off
    /// (`None`) by default; needs `check_quorum`. **Must be on or off on all nodes alike**: a node
    /// without leases votes right after a restart, although it may just have confirmed a leader.
    ///
    /// With `Some(0)` a node honours the leases of others and uses none itself. To turn leases on or
    /// off in a running cluster, first restart every node with `Some(0)`, then with the new value.
    /// To change the election timeout too, use the longer of the two timeouts with `Some(0)`.
    ///
    /// A node detects that its machine was suspended, but may not detect that a hypervisor paused
    /// or migrated it. Reads may then be stale, so do not use leases in such virtual machines.
    pub lease_percent: Option<u8>,
    /// Whether a leader sends entries in parallel with its own disk write [Ongaro14 §10.2.1].
    /// Default on.
    pub parallel_write: bool,
    /// Maximum payload bytes of one append. Default 1 MiB. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Maximum payload bytes in flight to one follower. At least 1. Default 16 MiB.
    pub inflight_bytes_max: usize,
    /// Maximum number of appends in flight to one follower. At least 1. Default 256.
    pub inflight_appends_max: usize,
    /// Payload bytes of entries that a node retains although its newest snapshot covers them, so
    /// that a slightly lagging follower needs no snapshot. Default 64 MiB.
    pub keep_bytes: usize,
    /// Maximum payload bytes of uncommitted commands at a leader. Further commands are rejected as
    /// busy. Default 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// A planted bug, for the tests that must find it. Feature `faults`.
    #[cfg(feature = "faults")]
    pub fault: Option<crate::PlantedBug>,
}

impl Config {
    /// The defaults, for `node` in a group of `members`.
    #[must_use]
    pub const fn new(node: NodeId, members: Membership) -> Self {
        Self {
            node,
            members,
            election_timeout: Duration::from_millis(150)..=Duration::from_millis(300),
            heartbeat: Duration::from_millis(50),
            pre_vote: true,
            check_quorum: true,
            lease_percent: None,
            parallel_write: true,
            append_bytes_max: 1 << 20,
            inflight_bytes_max: 16 << 20,
            inflight_appends_max: 256,
            keep_bytes: 64 << 20,
            uncommitted_bytes_max: 64 << 20,
            #[cfg(feature = "faults")]
            fault: None,
        }
    }

    /// Checks that a node can run with this configuration.
    ///
    /// # Errors
    /// The first invalid field, with its value and the rule that it violates.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.members.voters.is_empty() {
            return Err(ConfigError::NoVoters);
        }
        if self.election_timeout.start() > self.election_timeout.end() {
            return Err(ConfigError::ElectionTimeout {
                start: *self.election_timeout.start(),
                end: *self.election_timeout.end(),
            });
        }
        if self.heartbeat.is_zero() || self.heartbeat >= *self.election_timeout.start() {
            return Err(ConfigError::Heartbeat {
                heartbeat: self.heartbeat,
                timeout: *self.election_timeout.start(),
            });
        }
        let limits = [
            ("inflight_bytes_max", self.inflight_bytes_max),
            ("inflight_appends_max", self.inflight_appends_max),
        ];
        if let Some((name, _)) = limits.into_iter().find(|(_, limit)| *limit == 0) {
            return Err(ConfigError::NothingInFlight { name });
        }
        match self.lease_percent {
            Some(percent) if percent >= 100 => Err(ConfigError::Lease { percent }),
            Some(_) if !self.check_quorum => Err(ConfigError::LeaseWithoutCheckQuorum),
            _ => Ok(()),
        }
    }
}

/// An invalid configuration, which the operator must correct.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No node could ever lead.
    #[error("members.voters is empty; name at least one voter")]
    NoVoters,
    /// The range of election timeouts is empty.
    #[error("election_timeout {start:?}..={end:?} is empty; the first must not exceed the second")]
    ElectionTimeout {
        /// The lower bound.
        start: Duration,
        /// The upper bound.
        end: Duration,
    },
    /// Followers would time out between two heartbeats.
    #[error(
        "heartbeat {heartbeat:?} must be above zero and below the shortest election timeout {timeout:?}"
    )]
    Heartbeat {
        /// The interval.
        heartbeat: Duration,
        /// The shortest election timeout.
        timeout: Duration,
    },
    /// An in-flight limit is zero, so the leader could send no entries.
    #[error("{name} is 0, so that followers would get no entries; set it to 1 or more")]
    NothingInFlight {
        /// The name of the field.
        name: &'static str,
    },
    /// The lease is not shorter than the election timeout.
    #[error("lease_percent {percent} must lie between 0 and 99")]
    Lease {
        /// The value.
        percent: u8,
    },
    /// Without `check_quorum`, followers could elect another leader during a lease.
    #[error("lease_percent needs check_quorum, without which a lease protects nothing")]
    LeaseWithoutCheckQuorum,
}
