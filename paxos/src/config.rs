//! Node configuration, validated on construction.

use crate::{Backoff, flow::backoff::Policy};
use alloc::string::String;
use consensus_core::{Flexible, Members, NodeId, QuorumError, options::apply_in_scenario};
use core::time::Duration;

/// Cluster-wide options.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Options {
    /// Phase 1 quorum size: the number of promises needed before a value is proposed \[Howard16\].
    /// Reads use the same size. Default: `None`, a majority.
    ///
    /// **Must be the same on every node and must never change.** With
    /// different sizes, a proposer may miss a chosen value and acknowledged writes may be lost.
    pub phase1: Option<usize>,
    /// Phase 2 quorum size: the number of acceptances needed to choose a value. Default: `None`, a
    /// majority.
    ///
    /// **Must be the same on every node and must never change**, for the same reason as `phase1`.
    pub phase2: Option<usize>,
    /// Send requests only to as many members as a quorum needs, and to the others when a response
    /// is late or a peer is unreachable. This saves messages in normal operation but adds a delay
    /// of [`resend`](Self::resend) after a failure, so it is off by default.
    pub thrifty: bool,
    /// How proposers share a key. Default: [`Backoff::TURNS`].
    pub backoff: Backoff,
    /// How the next ballot is picked. Default: [`Ballots::Outrank`].
    pub ballots: Ballots,
    /// When a proposer abandons its ballot. Default: [`GiveUp::QuorumLost`].
    pub give_up: GiveUp,
    /// Number of attempts (new rounds and timeouts) after which a request ends as
    /// `Undecided`. At least 1. Default: `None`, retry until the request is cancelled or, after ten
    /// attempts, the peers reported as unreachable leave it no quorum. With [`Backoff::STICKY`], a
    /// proposal whose value was never sent is then rejected as [`NoQuorum`](crate::Reason::NoQuorum).
    pub attempts: Option<u32>,
    /// Retransmission timeout, randomized between one and two times this value. Must not be zero.
    /// Default: 100 ms, well above a round trip with two disk writes. The timer sends a small probe,
    /// and a request is resent only if that probe is answered first.
    pub resend: Duration,
    /// How long a read that found an accepted but possibly unchosen value waits for the proposer
    /// before it completes the proposal itself. Randomized between one and two times this value.
    /// Default: 10 ms. A shorter wait preempts live proposers; a longer one delays reads after a
    /// proposer has crashed.
    pub repair: Duration,
    /// Maximum number of proposals and reads in flight on this node. Further requests are rejected
    /// as busy. Must not be zero. Default: 65,536.
    pub running_max: usize,
    /// Number of keys that one step of log compaction (`Reclaim`) rewrites, or more if needed to
    /// keep up with log growth. At least 1. Default: 256.
    pub reclaim_step: usize,
    /// Limits of the register service that serves the clients of real nodes. A
    /// [`Node`](crate::Node) has no service. Default: the defaults of each limit, such as 65,536
    /// pending calls.
    pub service: consensus_core::service::register::Limits,
    /// A planted bug, for the tests that must find it. Feature `faults`. Default: `None`.
    #[cfg(feature = "faults")]
    pub fault: Option<crate::PlantedBug>,
}

impl Options {
    /// Whether all waits are defaults, which a driver may adapt to its links.
    pub(crate) fn has_default_waits(&self) -> bool {
        let defaults = Self::default();
        (self.resend, self.repair) == (defaults.resend, defaults.repair)
            && [Backoff::TURNS, Backoff::STICKY, Backoff::EXPONENTIAL].contains(&self.backoff)
    }

    /// Sets an option by the name used in scenario files: `thrifty`, `phase1=2`, `phase2=2`.
    /// Accepts every [named option](consensus_core::options).
    ///
    /// # Errors
    /// Fails if the option is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match (name, value) {
            ("thrifty", "") => self.thrifty = true,
            _ => apply_in_scenario::<crate::Paxos>(self, (name, value), "")?,
        }
        Ok(())
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            phase1: None,
            phase2: None,
            thrifty: false,
            backoff: Backoff::TURNS,
            ballots: Ballots::Outrank,
            give_up: GiveUp::QuorumLost,
            attempts: None,
            resend: Duration::from_millis(100),
            repair: Duration::from_millis(10),
            running_max: 65_536,
            reclaim_step: 256,
            service: consensus_core::service::register::Limits::default(),
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

/// How a proposer picks its next ballot after it is preempted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Ballots {
    /// Pick a ballot above the highest one seen, so that one retry catches up with any competitor.
    Outrank,
    /// Increment the proposer's own ballot and ignore the ballots seen. The proposer is preempted
    /// once for each round that it is behind. Exists for comparison.
    Increment,
}

/// When a proposer abandons its ballot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum GiveUp {
    /// At the first rejection.
    FirstReject,
    /// When the acceptors that have not rejected the ballot cannot form a quorum, or do not
    /// respond.
    QuorumLost,
}

/// One node's configuration.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Config {
    node: NodeId,
    quorums: Flexible,
    options: Options,
    /// [`Options::backoff`], decoded.
    policy: Policy,
}

impl Config {
    /// Validates the options and creates the configuration.
    ///
    /// # Errors
    /// Fails if `node` is not a member, the quorums might not intersect, or an option is out of
    /// range. Nothing has been started; the operator must correct the configuration.
    pub fn new(node: NodeId, members: Members, options: Options) -> Result<Self, ConfigError> {
        if node == NodeId(0) || !members.contains(node) {
            return Err(ConfigError::NotAMember(node));
        }
        let majority = consensus_core::majority(members.count());
        let quorums = Flexible::new(
            members,
            options.phase1.unwrap_or(majority),
            options.phase2.unwrap_or(majority),
        )?;
        let nonzero_checks = [
            ("attempts", options.attempts != Some(0)),
            ("resend", !options.resend.is_zero()),
            ("running_max", options.running_max > 0),
            ("reclaim_step", options.reclaim_step > 0),
        ];
        if let Some((option_name, _)) = nonzero_checks.iter().find(|(_, is_positive)| !is_positive)
        {
            return Err(ConfigError::Zero(option_name));
        }
        Ok(Self { node, quorums, policy: options.backoff.into(), options })
    }

    /// This node's ID.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The members and their quorum system.
    #[must_use]
    pub const fn quorums(&self) -> &Flexible {
        &self.quorums
    }

    /// The cluster-wide options.
    #[must_use]
    pub const fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) const fn policy(&self) -> Policy {
        self.policy
    }
}

/// Why a configuration is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The node is not a member of the cluster.
    #[error("node {0} is not a member: add node {0} to the members")]
    NotAMember(NodeId),
    /// The quorums might not intersect, or cannot be formed.
    #[error(transparent)]
    Quorums(#[from] QuorumError),
    /// The named option must not be zero.
    #[error("{0} must be more than zero")]
    Zero(&'static str),
}
