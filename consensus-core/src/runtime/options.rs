//! Options of one node's driver, for operators.

use alloc::string::String;
use core::time::Duration;

/// Bounds and timing of one node's driver. Every queue has a bound.
#[derive(Clone, Debug)]
pub struct Options {
    /// Messages, and as many calls, handled before the batch is flushed. Default 1024: beyond that a
    /// batch gains nothing, outgrows the processor's caches and delays its first answer.
    pub batch: usize,
    /// Messages a lane of the inbox holds. Default 65536.
    pub inbox_messages: usize,
    /// Bytes a lane of the inbox holds. Default 64 MiB.
    pub inbox_bytes: usize,
    /// Calls accepted and not yet seen by the service; more are refused as busy. Default 16384.
    pub calls_queued: usize,
    /// Bytes of the bodies of those calls; more are refused as busy. Default 64 MiB.
    pub calls_bytes: usize,
    /// Calls that the service works on; more are refused as busy. Default 65536.
    pub calls_open: usize,
    /// Bytes on their way to the disk above which the node takes no calls and no log messages; above
    /// twice that it reads nothing from peers at all. Default 64 MiB.
    pub disk_backlog: usize,
    /// Events that wait for a service on a task of its own, above which the node takes no calls and
    /// no log messages. It takes none either while they stand for more than so many times 4 KiB of its
    /// log. Default 65536, hence 256 MiB, or the
    /// [log memory](super::Running::set_log_memory) if that is less.
    pub events_waiting: usize,
    /// Where the service runs.
    pub placement: Placement,
    /// How long a shutdown waits for open calls, and two round trips, before it answers them with *unknown*.
    /// Default 1 s.
    pub drain: Duration,
    /// How often the published status is renewed at most; a change of leader renews it at once. Default
    /// 100 ms.
    pub status_every: Duration,
    /// How long a node that has worked on a command polls for more before it sleeps. Default zero: it sleeps at
    /// once. To wake a thread takes as long as a good part of a commit, above all on virtual machines, so that 1 ms,
    /// about what a commit takes, answers a lone client sooner. It also keeps a core busy at every node, at a
    /// thousand commands a second already: only for machines that have nothing else to do. Other threads and tasks
    /// with work get the processor meanwhile, and heartbeats alone keep no node awake.
    pub idle_poll: Duration,
    /// Seeds the moments at which timers fire. Give every node and every start another. Default 0.
    pub seed: u64,
}

impl Options {
    /// A value with which a node would run and never do anything.
    pub(super) fn mistake(&self, has_peers: bool) -> Option<String> {
        let option = match self {
            Self { batch: 0, .. } => "batch",
            Self {
                inbox_messages: 0, ..
            } if has_peers => "inbox_messages",
            _ => return None,
        };
        Some(alloc::format!(
            "`{option}` of its runtime options is 0, so it would never handle a message: set it to 1 or more"
        ))
    }
}

/// Where the service runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Placement {
    /// On the task that steps the protocol: a hop less each way. For services that compute and never
    /// wait; a slow one delays its node's agreement.
    #[default]
    Together,
    /// On a task of its own: applying, however slow, never delays agreement. Events that the protocol has
    /// emitted and the service has not taken wait in a queue. The pump never waits for room in it: above
    /// [`Options::events_waiting`] the node takes no more commands until the service has caught up.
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
