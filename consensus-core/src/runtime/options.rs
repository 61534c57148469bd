//! Options of one node's driver, for operators.

use alloc::string::String;
use core::time::Duration;

/// Limits and timing of one node's driver. Every queue is bounded.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum number of messages, and separately of calls, per batch. Default 1024: a larger batch
    /// gains nothing, outgrows the CPU caches and delays its first response.
    pub batch: usize,
    /// Capacity of each inbox lane, in messages. Default 65536.
    pub inbox_messages: usize,
    /// Capacity of each inbox lane, in bytes. Default 64 MiB.
    pub inbox_bytes: usize,
    /// Maximum number of calls queued for the service. Further calls are rejected as busy. Default
    /// 16384.
    pub calls_queued: usize,
    /// Maximum body bytes of those calls. Further calls are rejected as busy. Default 64 MiB.
    pub calls_bytes: usize,
    /// Maximum number of calls open at the service. Further calls are rejected as busy. Default
    /// 65536.
    pub calls_open: usize,
    /// Bytes queued for the disk above which the node stops reading calls and log messages. Above
    /// twice this, it reads nothing from peers. Default 64 MiB.
    pub disk_backlog: usize,
    /// Events that wait for a service on a task of its own, above which the node takes no calls and
    /// no log messages. The same applies while those events cover more than this number times 4 KiB of
    /// log. Default 65536, hence 256 MiB, or the
    /// [log memory](super::Running::set_log_memory) if that is less.
    pub events_waiting: usize,
    /// Where the service runs.
    pub placement: Placement,
    /// How long a shutdown waits for open calls, plus two round trips, before it completes them as
    /// *unknown*. Default 1 s.
    pub drain: Duration,
    /// Minimum interval between status updates. A leader change is published immediately. Default
    /// 100 ms.
    pub status_every: Duration,
    /// How long a node busy-polls after handling a command before it sleeps. Default zero. Waking a
    /// thread takes a large part of a commit's latency, especially on virtual machines, so 1 ms
    /// (about one commit) speeds up a lone client. It also keeps one core busy per node from a
    /// thousand commands per second, so use it only on dedicated machines. The poll yields to other
    /// threads and tasks, and heartbeats alone do not trigger it.
    pub idle_poll: Duration,
    /// Seeds the randomized timers. Use a different value for every node and every start. Default
    /// 0.
    pub seed: u64,
}

impl Options {
    /// Describes an option value with which the node could never make progress.
    pub(super) fn invalid_option(&self, has_peers: bool) -> Option<String> {
        let option_name = match self {
            Self { batch: 0, .. } => "batch",
            Self { inbox_messages: 0, .. } if has_peers => "inbox_messages",
            _ => return None,
        };
        Some(alloc::format!(
            "`{option_name}` of its runtime options is 0, so it would never handle a message: set it to 1 or more"
        ))
    }
}

/// Where the service runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Placement {
    /// On the protocol's task, which saves a task switch in each direction. For services that never
    /// block; a slow one delays the protocol.
    #[default]
    Together,
    /// On its own task, so that slow applying never delays the protocol. Events wait in a queue on
    /// which the protocol never blocks. Above [`Options::events_waiting`], the node accepts no
    /// commands until the service has caught up.
    Apart,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            batch: 1024,
            inbox_messages: 65_536,
            inbox_bytes: 64 << 20,
            calls_queued: 16_384,
            calls_bytes: 64 << 20,
            calls_open: 65_536,
            disk_backlog: 64 << 20,
            events_waiting: 65_536,
            placement: Placement::default(),
            drain: Duration::from_secs(1),
            status_every: Duration::from_millis(100),
            idle_poll: Duration::ZERO,
            seed: 0,
        }
    }
}
