//! The admission of calls: a service is given only the work that it can finish in time.
//!
//! A call that has entered a protocol is executed even if its caller has left. Under overload the
//! queue there would outlast every timeout, and all work would be wasted. So calls wait here, where
//! they cost nothing, and are rejected as busy when too little of their timeout is left.
//!
//! | part | question |
//! |---|---|
//! | [`path`] | How fast are calls completed, and how long does one take without a queue? |
//! | [`host`] | What do all groups of this machine have open? |
//! | [`window`] | How many calls, and how many bytes, may be open? |
//! | [`queue`] | Which waiting call is next? Sources take turns, and so do sizes, so a busy client or an import delays only itself. |
//!
//! # Example
//!
//! A leader's links carry 500 writes per second, and a lone write takes 40 ms. 2,000 callers arrive,
//! each with a timeout of 1 s. With all of them admitted, every write would take 4 s, and none would succeed.
//!
//! 1. The window measures the rate, and admits the 500 calls that fit their timeout. Others are rejected.
//! 2. That shows an overload. The window *drains*: it cuts its limit for a round, and the latency falls.
//!    Had the latency stayed, the path would have become slower, and the whole limit would be restored.
//! 3. The window returns to the load that the links hold without a queue, and grows while the latency
//!    is below what it allows: about 100 ms here, or 50 open calls.
//! 4. The other 1,950 calls wait. About 400 of them get their turn in time, and the rest are rejected
//!    after 0.8 s, without having been executed. The links stay full of writes that succeed.
//!
//! # What does not wait
//!
//! - Reads have a window and a queue of their own, because most need neither the links nor the disk.
//!   So do the openings of sessions, which skip the application and would make a slow one look fast.
//! - A call that [waits for a key](crate::service::Service::next_blocked_call) gives up its room.
//! - Without overload, a call that is short of time is [admitted without room](CallQueue::expire), so a false alarm rejects nothing.
//! - Calls without a deadline are not counted. Without one, a node cannot tell when work is wasted.
//!
//! # Other reasons for `Busy`
//!
//! These bound memory or disk space, also for calls without a deadline:
//!
//! | limit | where |
//! |---|---|
//! | [`calls_queued`](super::Options::calls_queued), [`calls_bytes`](super::Options::calls_bytes) | `handle.rs`, and `applier/held_calls.rs` for the waiting calls |
//! | [`calls_open`](super::Options::calls_open), and the disk space that calls may take | `applier.rs` |
//! | `calls_max` of a service's limits | `service/replicated_log.rs`, `sharded/store/gateway.rs` |
//! | one group's share of a connection | `transport/server.rs` in `net-quic` |

mod host;
mod path;
mod queue;
#[cfg(test)]
mod tests;
mod window;
mod work;

pub(super) use {host::BusyWindows, queue::CallQueue};

/// What to do with a new call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Admit,
    Hold,
    Reject,
}
