//! Node configuration, validated on construction.

use crate::Epoch;
use alloc::string::String;
use consensus_core::{
    Members, NodeId, contract::atomic_commit::Transaction, options::apply_in_scenario,
    service::atomic_commit::Limits,
};
use core::{ops::RangeInclusive, time::Duration};

/// The termination protocol: how survivors finish a transaction whose coordinator has failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Mode {
    /// Decide by the states of the operational sites \[SkeenStonebraker83\]. Never blocks while a
    /// site that has not failed remains. Atomic only if every unresponsive site has really failed.
    #[default]
    Classic,
    /// Decide by the newest attempt in a quorum \[KeidarDolev98\]. Atomic under partitions and
    /// arbitrary delays. Sites outside a quorum are blocked.
    Quorum,
}

/// Cluster-wide options.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Options {
    /// How the participants finish a transaction whose coordinator has failed. Must be the same on
    /// every node. Default: [`Mode::Classic`], which is **not atomic in a partition**; use
    /// [`Mode::Quorum`] in production.
    pub mode: Mode,
    /// The only node that may coordinate, or `None` if every node may. Default: node 1.
    pub coordinator: Option<NodeId>,
    /// How long a coordinator waits for votes before it aborts. Must not be zero. Default: 1 s. The
    /// work is sent only once and must arrive within this time: 1 MiB takes 0.9 s on a 10 Mbit/s
    /// link. In quorum mode, the wait starts again while the participants that have not voted are
    /// still voting on earlier transactions.
    #[doc(alias = "vote_timeout")]
    pub votes: Duration,
    /// The maximum message delay, including the disk write that the message waits for. **Classic
    /// mode is atomic only while this bound holds**; in quorum mode it is a hint. All timeouts
    /// other than `votes` are derived from it. Must not be zero. Default: 500 ms.
    pub bound: Duration,
    /// Decide on the first quorum of reports instead of briefly waiting for all. Quorum mode only.
    /// Default: off, because a late report may be the one that lets the transaction commit.
    pub eager: bool,
    /// Maximum number of transactions in flight at a coordinator. Further ones are rejected as
    /// busy. At least 1. Default: 65,536.
    pub running_max: usize,
    /// Maximum number of one coordinator's transactions that a participant tracks, including those
    /// that it retains because another participant has not acknowledged an older one. It votes no on
    /// further ones. At least 1. Default: 1,048,576.
    pub parts_max: usize,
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
            mode: Mode::Classic,
            coordinator: Some(NodeId(1)),
            votes: Duration::from_secs(1),
            bound: Duration::from_millis(500),
            eager: false,
            running_max: 65_536,
            parts_max: 1 << 20,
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
        match (name, value) {
            ("eager", "") => self.eager = true,
            _ => apply_in_scenario::<crate::ThreePhase>(self, (name, value), "")?,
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
            required_members.into_iter().flatten().find(|node| !members.contains(*node))
        {
            return Err(ConfigError::NotAMember(non_member));
        }
        let nonzero_checks = [
            ("votes", !options.votes.is_zero()),
            ("bound", !options.bound.is_zero()),
            ("running_max", options.running_max > 0),
            ("parts_max", options.parts_max > 0),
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

    /// The members.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// The cluster-wide options.
    #[must_use]
    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// Whether this node may coordinate transactions.
    #[must_use]
    pub fn coordinates(&self) -> bool {
        let sole_coordinator = self.options.coordinator;
        sole_coordinator.is_none_or(|node| node == self.node)
    }

    pub(crate) const fn is_classic(&self) -> bool {
        matches!(self.options.mode, Mode::Classic)
    }
}

/// The coordinator's own round, before any election.
pub(crate) const fn initial_epoch(transaction: Transaction) -> Epoch {
    Epoch { round: 1, node: transaction.coordinator }
}

/// Exponential backoff: 1 to 1.5 times `base · 2^min(round, 6)`.
pub(crate) fn backoff(base: Duration, round: u32) -> RangeInclusive<Duration> {
    let min_delay = base.saturating_mul(1 << round.min(6));
    min_delay..=min_delay.saturating_add(min_delay / 2)
}

/// Why a configuration is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The node is not a member of the cluster.
    #[error("node {0} is not a member: add node {0} to the members")]
    NotAMember(NodeId),
    /// The named option must not be zero.
    #[error("{0} must be more than zero")]
    Zero(&'static str),
}
