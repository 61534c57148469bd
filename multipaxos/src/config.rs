//! The configuration of a node, and the options of its cluster.

use consensus_core::{
    DiskId, Flexible, Members, NodeId, QuorumError,
    contract::replicated_log::{Member, Membership},
    service::Churn,
};
use core::{ops::RangeInclusive, time::Duration};

/// Cluster-wide options.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Number of members that must promise before a leader proposes \[Howard16\]. Default: `None`,
    /// a majority. Majorities also apply whenever this and [`phase2`](Self::phase2) are invalid for
    /// the current number of voters.
    ///
    /// **Must be the same on every node, and must never change**: with different sizes a new leader
    /// may miss chosen values, which loses acknowledged commands. A node whose sizes differ from
    /// those of most nodes never leads, follows none of them, and does not become ready. That check
    /// no longer helps once more than half of the nodes run with new sizes.
    ///
    /// A leader steps down when it reaches fewer voters than the larger of the two sizes. A small
    /// quorum therefore needs fewer responses, but tolerates no more failures than majorities do.
    pub phase1: Option<usize>,
    /// Number of members that must accept before a slot is chosen, and that must confirm a read.
    /// Default: `None`, a majority. **Must be the same on every node, and must never change**: see
    /// [`phase1`](Self::phase1), also for the limits of small quorums.
    pub phase2: Option<usize>,
    /// Whether nodes elect a leader automatically. Default on. If off, a node campaigns only when
    /// its application requests a leadership transfer to that node, so that an external system
    /// chooses the leader.
    pub elections: bool,
    /// Interval at which a node asks its peers whether they are alive and which leader they follow.
    /// Default 50 ms, well above a round trip plus a disk write. A leader that is silent for two
    /// rounds is presumed dead.
    #[doc(alias = "heartbeat_interval")]
    pub heartbeat: Duration,
    /// Range of the random delay between losing the leader and campaigning. Default 20–150 ms, wide
    /// enough that two nodes rarely campaign together.
    pub campaign: RangeInclusive<Duration>,
    /// Lease duration. After confirming its leader, an acceptor promises no other node's ballot for
    /// this long, so the leader can serve reads without contacting a quorum. Off (`None`) by
    /// default. Unless the leader transferred leadership, its successor waits for up to one lease.
    ///
    /// **Must be the same on every node**: an acceptor whose lease is shorter than its leader's
    /// grants none. A node that granted leases must stay down for one lease before it restarts
    /// without them.
    ///
    /// A node detects that its machine was suspended, but may not detect that a hypervisor paused
    /// or migrated it. Reads may then be stale, so do not use leases in such virtual machines.
    ///
    /// A node with a lease of zero grants none and uses none, and works with nodes that have any
    /// lease. To change the lease in a running cluster, first restart every node with zero, then
    /// with the new value.
    pub lease: Option<Duration>,
    /// Maximum drift of any node's clock during a lease, in percent. With more drift, lease reads
    /// may be stale. Default 5, far above the drift of real clocks; at most 49.
    pub clock_drift_percent: u8,
    /// Whether a leader sends entries in parallel with its own disk write. Default on.
    pub parallel_write: bool,
    /// Maximum payload bytes of one accept, promise page or catch-up page. Default 1 MiB. A larger
    /// entry is sent alone.
    pub append_bytes_max: usize,
    /// Maximum payload bytes in flight to one acceptor. At least 1. Default 16 MiB.
    pub inflight_bytes_max: usize,
    /// A membership entry in slot c takes effect in slot c + α [Lamport01 §3], so a leader has
    /// fewer than α slots in flight. At least 2. Default 16,384, enough to saturate any link. A
    /// membership change costs up to α no-ops. **Must be the same on every node, and must never
    /// change**; checked like [`phase1`](Self::phase1).
    pub alpha: u64,
    /// Maximum number of accepts in flight to one acceptor. At least 1. Default 256.
    pub inflight_accepts_max: usize,
    /// Payload bytes of entries that a node retains although its newest snapshot covers them, so
    /// that a slightly lagging replica needs no snapshot. Default 64 MiB.
    pub keep_bytes: usize,
    /// Maximum payload bytes of commands at a leader that are not chosen yet. Further commands are
    /// rejected as busy. Default 64 MiB.
    pub unchosen_bytes_max: usize,
    /// For test harnesses: the number of nodes, counted from the last, that start as learners.
    /// Default 0.
    pub learners: usize,
    /// The service takes a snapshot after it has applied this many bytes of commands. Default 0,
    /// which leaves the interval to the node's own settings.
    pub snapshot_bytes: usize,
    /// For simulations: leadership transfers and membership changes that the service requests on
    /// its own. Default: none.
    pub unrest: Churn,
    /// A planted bug, for the tests that must find it. Feature `faults`. Default: `None`.
    #[cfg(feature = "faults")]
    pub fault: Option<crate::PlantedBug>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            phase1: None,
            phase2: None,
            elections: true,
            heartbeat: Duration::from_millis(50),
            campaign: Duration::from_millis(20)..=Duration::from_millis(150),
            lease: None,
            clock_drift_percent: 5,
            parallel_write: true,
            append_bytes_max: 1 << 20,
            inflight_bytes_max: 16 << 20,
            inflight_accepts_max: 256,
            alpha: 16_384,
            keep_bytes: 64 << 20,
            unchosen_bytes_max: 64 << 20,
            learners: 0,
            snapshot_bytes: 0,
            unrest: Churn::default(),
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

impl Options {
    /// Rejects a lease that would expire before it is renewed.
    fn check_lease(&self) -> Result<(), ConfigError> {
        if self.clock_drift_percent > 49 {
            return Err(ConfigError::ClockDrift(self.clock_drift_percent));
        }
        match self.lease_trusted() {
            _ if self.lease == Some(Duration::ZERO) => Ok(()),
            Some(trusted_duration) if trusted_duration <= self.heartbeat * 9 / 8 => {
                Err(ConfigError::Lease { trusted: trusted_duration, heartbeat: self.heartbeat })
            }
            _ => Ok(()),
        }
    }
}

/// One node's configuration. The constructors validate it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The initial membership, in effect until the log changes it. The same on every node,
    /// including nodes that are added later.
    pub members: Membership,
    /// Cluster-wide options.
    pub options: Options,
}

impl Config {
    /// Creates the configuration of `node`, one of the initial `members` of a group.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn new(node: NodeId, members: Members, options: Options) -> Result<Self, ConfigError> {
        if !members.contains(node) {
            return Err(ConfigError::Stranger(node));
        }
        let voters = members.iter().map(|node| Member {
            node,
            disk: DiskId::default(),
            context: bytes::Bytes::new(),
        });
        let membership = Membership { voters: voters.collect(), ..Membership::default() };
        Self::joining(node, membership, options)
    }

    /// Creates the configuration of `node` in a group that was bootstrapped with `members`. A node
    /// that is not among them only follows until the log makes it a voter.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn joining(
        node: NodeId,
        members: Membership,
        options: Options,
    ) -> Result<Self, ConfigError> {
        if options.heartbeat.is_zero() {
            return Err(ConfigError::Heartbeat);
        }
        if options.campaign.start() > options.campaign.end() {
            return Err(ConfigError::Campaign {
                start: *options.campaign.start(),
                end: *options.campaign.end(),
            });
        }
        options.check_lease()?;
        if options.alpha < 2 {
            return Err(ConfigError::Alpha(options.alpha));
        }
        let limits = [
            ("inflight_bytes_max", options.inflight_bytes_max),
            ("inflight_accepts_max", options.inflight_accepts_max),
        ];
        if let Some((name, _)) = limits.into_iter().find(|(_, limit)| *limit == 0) {
            return Err(ConfigError::NothingInFlight { name });
        }
        let voters = Members::new(members.voters.iter().map(|member| member.node))?;
        let majority = consensus_core::majority(voters.count());
        let phase1_size = options.phase1.unwrap_or(majority);
        let phase2_size = options.phase2.unwrap_or(majority);
        // A readmitted node is configured with other members than those the sizes were chosen for.
        if members.find(node).is_some() {
            Flexible::new(voters, phase1_size, phase2_size)?;
        }
        Ok(Self { node, members, options })
    }
}

/// An invalid configuration, which the operator must correct.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The node is not a member, so no other node would contact it.
    #[error("node {0} is not a member: add node {0} to the members")]
    Stranger(NodeId),
    /// The quorum sizes are unreachable, or the quorums need not intersect.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// α is too small for a leader to have any slot in flight.
    #[error("alpha {0} leaves no slot to propose in; set it to 2 or more")]
    Alpha(u64),
    /// An in-flight limit is zero, so the leader could send no entries.
    #[error("{name} is 0, so that acceptors would get no entries; set it to 1 or more")]
    NothingInFlight {
        /// The name of the option.
        name: &'static str,
    },
    /// The lease would expire before it is renewed.
    #[error("a lease trusted for {trusted:?} must last longer than 9/8 of heartbeat {heartbeat:?}")]
    Lease {
        /// The lease duration after allowing for clock drift.
        trusted: Duration,
        /// The renewal interval.
        heartbeat: Duration,
    },
    /// A clock drift so large that no lease can be trusted.
    #[error("clock_drift_percent {0} leaves no usable lease; set it to 49 or less")]
    ClockDrift(u8),
    /// The heartbeat interval is zero.
    #[error("heartbeat must be above zero")]
    Heartbeat,
    /// The range of campaign delays is empty.
    #[error("campaign {start:?}..={end:?} is empty; the first must not exceed the second")]
    Campaign {
        /// The lower bound.
        start: Duration,
        /// The upper bound.
        end: Duration,
    },
}
