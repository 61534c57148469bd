//! Limits of a replicated state machine, and how often it takes snapshots.

#[cfg(doc)]
use super::{LogService, Refusal};
use crate::{log::growth, service::Churn};

/// Limits of a [`LogService`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of pending calls on this node. Further calls are rejected with
    /// [`Refusal::Busy`]. Default: 65,536.
    pub calls_max: usize,
    /// Maximum size of a command. Default: 1 MiB + 64 KiB, enough for a 1 MiB value and its key.
    ///
    /// Larger commands are rejected as `TooLarge`. Keep this below
    /// `net_quic::Limits::frame_bytes_max`.
    pub command_bytes_max: usize,
    /// Maximum number of open sessions. The least recently used session expires first. Default:
    /// 100,000.
    ///
    /// The limit must be the same on every node and must never change, because session expiry is
    /// determined by the log alone. A node that replays its log with a different limit rejects
    /// commands that were applied before. `net_quic::node::start_replica` persists the initial
    /// limit, and a node that joins later gets it from the group. Snapshots contain it too.
    ///
    /// A node that restarts with another limit keeps the first one and logs a warning. An initial
    /// member that starts late also adopts the limit of its group, except on a host of many groups.
    pub sessions_max: usize,
    /// Whether followers serve reads. A follower needs two more message delays, to get the read
    /// index from the leader. Default: off, which redirects clients to the leader. They are also
    /// redirected if the protocol supports reads only on the leader.
    #[doc(alias = "follower_reads")]
    pub reads_anywhere: bool,
    /// A snapshot is taken once this many bytes of commands have been applied since the last one.
    /// Default: 0, which disables automatic snapshots, for drivers that cannot store them.
    pub snapshot_bytes: usize,
    /// A snapshot also waits until the applied bytes reach this percentage of the last snapshot's
    /// size, if that is 1 MiB or more. This keeps the cost of snapshots proportional to the bytes
    /// written. From 150 on, a snapshot also waits for four times the last one's size or four times
    /// `snapshot_bytes`, whichever is less. Default: 150.
    ///
    /// Intervals of 4 MiB or more are up to a quarter longer, depending on the node ID, so that
    /// nodes take their snapshots at different times.
    ///
    /// Shards have their own rule. From 1 MiB on, a shard writes a checkpoint only once that makes
    /// 1.5 times its size of log obsolete (at most 64 MiB or its own size, whichever is larger). It
    /// then drops the older entries without copying records.
    pub snapshot_growth_percent: u8,
    /// For simulations: leadership transfers and membership changes that the service requests on
    /// its own. Default: none.
    pub unrest: Churn,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_max: 65_536,
            command_bytes_max: (1 << 20) + (64 << 10),
            sessions_max: 100_000,
            reads_anywhere: false,
            snapshot_bytes: 0,
            snapshot_growth_percent: growth::PERCENT_DEFAULT,
            unrest: Churn::default(),
        }
    }
}
