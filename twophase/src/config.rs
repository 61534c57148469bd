//! Node configuration, validated on construction.

use alloc::{format, string::String, vec::Vec};
use consensus_core::{
    DecodeError, Decoder, Field, Members, NodeId, contract::atomic_commit::Outcome,
    options::apply_in_scenario, service::atomic_commit::Limits,
};
use core::{ops::RangeInclusive, time::Duration};

/// The outcome that a coordinator reports to a participant for a transaction of which it has no
/// record. The presumption is a property of the transaction: its coordinator and all its
/// participants use the same one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Presumption {
    /// Presumed abort \[Mohan86\]: aborts are neither forced nor acknowledged.
    Abort,
    /// Presumed commit \[Mohan86\]: commits are not acknowledged. The coordinator logs the
    /// participants before it sends `Prepare`, so that it can distinguish a crash from a commit.
    Commit,
    /// Presumed nothing: every outcome is forced and acknowledged, and a read-only participant is
    /// treated like any other. A transaction without a record was never decided, and is aborted.
    Nothing,
}

impl Presumption {
    /// The outcome reported for a transaction without a record.
    #[must_use]
    pub const fn presumed(self) -> Outcome {
        match self {
            Self::Commit => Outcome::Commit,
            Self::Abort | Self::Nothing => Outcome::Abort,
        }
    }

    /// Whether participants acknowledge `outcome`. They do unless it is the presumed outcome, and
    /// the coordinator must remember it until they have.
    #[must_use]
    pub const fn acknowledges(self, outcome: Outcome) -> bool {
        !matches!((self, outcome), (Self::Abort, Outcome::Abort) | (Self::Commit, Outcome::Commit))
    }
}

impl Field for Presumption {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u32).put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match u32::take(input)? {
            0 => Ok(Self::Abort),
            1 => Ok(Self::Commit),
            2 => Ok(Self::Nothing),
            kind => Err(DecodeError::UnknownKind { kind: kind as u8, what: "Presumption" }),
        }
    }
}

/// Cluster-wide options.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Options {
    /// The only node that may coordinate, or `None` if every node may. Default: node 1.
    pub coordinator: Option<NodeId>,
    /// The outcome that a coordinator presumes for a transaction of which it has no record. That
    /// outcome needs fewer forced writes and messages. A change applies to new transactions.
    /// Default: [`Presumption::Abort`].
    pub presumption: Presumption,
    /// Enables the read-only optimization: a participant with nothing to undo or redo skips the
    /// second phase. Default: on. Has no effect under [`Presumption::Nothing`].
    pub read_only: bool,
    /// Enables one-phase commit: if a transaction has a single participant, the coordinator
    /// delegates the decision to it. Default: on.
    pub one_phase: bool,
    /// Retransmission timeout for votes and acknowledgements, randomized between one and two times
    /// this value. For acknowledgements it doubles with each round, up to a factor of 64. Must not
    /// be zero. Default: 100 ms, well above a round trip with two disk writes.
    ///
    /// The timer sends a small reminder. Work is resent only to a participant that lacks it. From
    /// 1,024 unfinished transactions on, reminders and inquiries become less frequent.
    pub resend: Duration,
    /// Number of `Prepare` rounds without any response from a participant after which the
    /// transaction is aborted. The coordinator keeps waiting for participants that respond that
    /// they are still working. At least 1. Default: 10.
    ///
    /// A participant that is still voting on earlier transactions is not silent. It cannot respond
    /// while it receives work, so its largest unanswered work adds rounds worth 2.5 ms per
    /// KiB, or up to ten times that if the last large work was slow to arrive.
    pub vote_rounds: u32,
    /// How long a prepared participant waits for the outcome before it inquires. Randomized between
    /// one and two times this value, and doubled with each round up to a factor of 64. Must not be
    /// zero. Default: 200 ms.
    ///
    /// Each coordinator's oldest in-doubt transaction serves as a probe: its factor stays at 4 for
    /// 32 rounds and then doubles every 32 rounds. When the probe gets a response, the participant
    /// immediately inquires about the other transactions.
    ///
    /// With the default, a participant releases its locks within 1.6 s after a coordinator outage
    /// of up to 30 s, and within 26 s after a long outage.
    pub inquire: Duration,
    /// Maximum number of transactions in flight at a coordinator. Further ones are rejected as
    /// busy. A participant accepts no new `Prepare` from a coordinator of whose transactions it tracks
    /// twice the larger of this and `span_max`. At least 1. Default: 65,536.
    pub running_max: usize,
    /// Maximum number of transactions that may begin after the oldest one still in flight.
    /// Participants must retain their outcomes until that one has finished. At least 1. Default:
    /// 1,048,576.
    pub span_max: u64,
    /// Number of outcomes that a coordinator retains for clients after all participants have
    /// acknowledged them. Default: 4,096.
    pub remembered_max: usize,
    /// Number of records that one step of log compaction (`Reclaim`) may rewrite. At least 1.
    /// Default: 256.
    pub reclaim_step: usize,
    /// Limits of the service on real nodes. `calls_max` applies to any participant, and the other
    /// fields only to the built-in bank. Default: the defaults of each limit, such as 65,536
    /// pending calls.
    pub service: Limits,
    /// A planted bug, for the tests that must find it. Feature `faults`. Default: `None`.
    #[cfg(feature = "faults")]
    pub fault: Option<crate::PlantedBug>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            coordinator: Some(NodeId(1)),
            presumption: Presumption::Abort,
            read_only: true,
            one_phase: true,
            resend: Duration::from_millis(100),
            vote_rounds: 10,
            inquire: Duration::from_millis(200),
            running_max: 65_536,
            span_max: 1 << 20,
            remembered_max: 4_096,
            reclaim_step: 256,
            service: Limits::default(),
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

impl Options {
    /// Sets an option by its name and value in scenario files.
    /// Accepts every [named option](consensus_core::options).
    ///
    /// # Errors
    /// Fails if the option is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let parse_number = || value.parse().map_err(|_| format!("`{value}` is not a number"));
        let extra_options_help = "remembered=N, running=N, vote-rounds=N";
        match (name, value) {
            ("remembered", _) => self.remembered_max = parse_number()?,
            ("running", _) => self.running_max = parse_number()?,
            ("vote-rounds", _) => self.vote_rounds = parse_number()? as u32,
            ("one-phase", "off") => self.one_phase = false,
            ("read-only", "off") => self.read_only = false,
            _ => apply_in_scenario::<crate::TwoPhase>(self, (name, value), extra_options_help)?,
        }
        Ok(())
    }
}

/// One node's configuration.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Config {
    node: NodeId,
    members: Members,
    options: Options,
}

impl Config {
    /// Validates the options and creates the configuration.
    ///
    /// # Errors
    /// Fails if `node` or the coordinator is not a member, or an option is out of range. Nothing
    /// has been started; the operator must correct the configuration.
    pub fn new(node: NodeId, members: Members, options: Options) -> Result<Self, ConfigError> {
        let required_members = [Some(node), options.coordinator];
        if let Some(non_member) =
            required_members.into_iter().flatten().find(|n| !members.contains(*n))
        {
            return Err(ConfigError::NotAMember(non_member));
        }
        let nonzero_checks = [
            ("resend", !options.resend.is_zero()),
            ("vote_rounds", options.vote_rounds > 0),
            ("inquire", !options.inquire.is_zero()),
            ("running_max", options.running_max > 0),
            ("span_max", options.span_max > 0),
            ("reclaim_step", options.reclaim_step > 0),
        ];
        if let Some((field, _)) = nonzero_checks.iter().find(|(_, is_positive)| !is_positive) {
            return Err(ConfigError::Zero(field));
        }
        Ok(Self { node, members, options })
    }

    /// This node's ID.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The members of the group.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// The cluster's options.
    #[must_use]
    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// Whether this node may coordinate transactions.
    #[must_use]
    pub fn coordinates(&self) -> bool {
        self.options.coordinator.is_none_or(|node| node == self.node)
    }
}

const DOUBLINGS_MAX: u32 = 6;

/// Exponential backoff: one to two times `base · 2^min(round, 6)`.
pub(crate) fn backoff(base: Duration, round: u32) -> RangeInclusive<Duration> {
    let min_timeout = base.saturating_mul(1 << round.min(DOUBLINGS_MAX));
    min_timeout..=min_timeout.saturating_mul(2)
}

/// Timers slow down in proportion to the number of waiting transactions, counted in these units.
const BACKLOG_UNIT: usize = 512;

/// The round at which the backoff starts while `backlog` transactions are waiting. Under overload
/// all of them are late, and a message for each in every round would make them later still. RTCP
/// scales its intervals in the same way (RFC 3550 §6.2). Timers that release locks cap the result.
pub(crate) fn backlog_doublings(backlog: usize) -> u32 {
    (backlog / BACKLOG_UNIT).checked_ilog2().unwrap_or(0).min(DOUBLINGS_MAX)
}

/// Why a configuration is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The node is not a member of the group.
    #[error("node {0} is not a member: add node {0} to the members")]
    NotAMember(NodeId),
    /// The named option must not be zero.
    #[error("{0} must be more than zero")]
    Zero(&'static str),
}
