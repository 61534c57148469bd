//! Runs an unmodified protocol node on a replicated log instead of a disk, so that it survives the
//! loss of its machine.
//!
//! One node of a protocol, such as the two-phase commit coordinator, is *hosted*. Its records are
//! proposed to a consensus group, and a record is durable once it is committed there. The hosted
//! node runs on the machine of the group's leader. If that leader fails, the next one recovers the
//! node from the committed records with [`Protocol::recover`]. Each such start is an *incarnation*
//! of the hosted node, called `run` in messages. Neither protocol knows about the other.
//!
//! Every machine of the cluster holds:
//!
//! | component | stores its records | runs |
//! |---|---|---|
//! | a replica of the group, unless [only others have one](Options::replicas) | on the machine's disk | always |
//! | its own node of the outer protocol, such as a participant | on the same disk | always |
//! | the hosted node [`HOSTED`] | in the group's log | while this replica leads |
//!
//! # Why two hosts cannot contradict each other
//!
//! 1. **Proposals are bound to the leader's epoch.** A new host first proposes
//!    [the start of a new incarnation](command), and every record names its incarnation and its
//!    predecessor. A record has no effect if it is appended after a newer incarnation began, or if
//!    it follows a gap. Proposals are never forwarded or retried: a host whose proposal is
//!    rejected, or appended in another epoch, ends its incarnation.
//! 2. **Non-early output waits for a later proof of leadership.** A batch that has output but
//!    writes nothing still consumes an LSN. Its output is held until a
//!    [linearizable read][`Request::Read`] of the group, requested after the batch, has returned
//!    and the entries that it covers start no newer incarnation. Otherwise a leader that has not
//!    noticed being deposed could respond "no record, so presumed aborted" while its successor
//!    commits. For a batch that writes, the commit of its record is the proof.
//! 3. **A new incarnation recovers only once its own start is committed**, because no record of an
//!    older incarnation can take effect after that.
//!
//! The group only has to provide the guarantees of [`contract::replicated_log`]. An incarnation's
//! number is the count of starts in the log, so the hosted node never reuses an identifier.
//!
//! Two machines that cannot reach each other relay the outer protocol's messages through a third.
//!
//! # Limits
//!
//! - A record of about eight times [`Options::snapshot_part`] or more is split into several
//!   commands. Replicas of the first release cannot read those, nor could such a record have been
//!   sent to them whole. A checkpoint of more than 32 KiB is always split, and written in the
//!   background, so that other records do not wait for it.
//! - A replica keeps the records that the hosted node has not released
//!   ([`Options::reclaim_every`]), and the group's log entries since its last snapshot
//!   ([`Options::compact_every`]). The group's log is truncated behind released records, without
//!   copying the others. A snapshot that does hold records is written in pieces, and sent to a
//!   lagging replica in messages of [`Options::snapshot_part`] bytes.
//! - Requests that are pending when an incarnation ends get no response. Either the service is
//!   notified through [`Hosting::moved`], or requesters need a timeout.
//!
//! [`Protocol::recover`]: crate::Protocol::recover
//! [`Request::Read`]: crate::contract::replicated_log::Request::Read
//! [`contract::replicated_log`]: crate::contract::replicated_log

mod algorithm;
mod checkpoint;
#[doc(hidden)]
pub mod command;
mod compaction;
pub(crate) mod config;
pub(crate) mod host;
mod hosted;
pub(crate) mod inner;
pub(crate) mod invariant;
mod log;
mod message;
mod node;
mod part;
mod pieces;
mod proposals;
mod relay;
mod room;
mod rope;
mod run;
mod snapshot;

pub use config::{Config, Options};
pub use host::LogAlgorithm;
pub use invariant::ReplicatedInvariants;
pub use message::{Message, Record};
pub use node::{Replicated, Status, Timer};

use crate::{
    Algorithm, Boot, Members, NodeId, Protocol, contract::replicated_log, service::Service,
};
use core::fmt;
pub(crate) use hosted::EventOrder;

/// The hosted node's ID in the outer protocol. No machine has this ID.
pub const HOSTED: NodeId = NodeId(u16::MAX);

/// Connects a protocol with the group that hosts one of its nodes.
pub trait Hosting: Clone + fmt::Debug + Send + Sized + 'static {
    /// The name in simulations, benchmarks and models.
    const NAME: &'static str;

    /// The consensus protocol whose log serves as the hosted node's disk.
    type Group: Algorithm<Request = replicated_log::Request, Event = replicated_log::Event>;

    /// The outer protocol, one node of which is hosted.
    type Outer: Algorithm;

    /// The service of the machine's own node, and of the hosted node while it runs there.
    type Service: Service<Replicated<Self>>;

    /// Returns `options` with [`HOSTED`] as the coordinator.
    fn outer(options: &<Self::Outer as Algorithm>::Options) -> <Self::Outer as Algorithm>::Options;

    /// As [`Algorithm::service`]. `options` is the result of [`Self::outer`].
    fn service(
        options: &<Self::Outer as Algorithm>::Options,
        members: &Members,
        node: NodeId,
        boot: Boot,
    ) -> Self::Service;

    /// Whether a request is for the hosted node rather than the machine's own node.
    fn is_for_hosted(request: &<Self::Outer as Protocol>::Request) -> bool;

    /// The event that rejects a request for the hosted node on a machine that is not the host.
    /// `hint` is the likely host.
    fn refusal(
        request: &<Self::Outer as Protocol>::Request,
        hint: Option<NodeId>,
    ) -> Option<<Self::Outer as Protocol>::Event>;

    /// The response to a request that the hosted node cannot execute on any machine, such as one
    /// that needs a local application, which it does not have. Default: `None`.
    fn mistake(
        request: &<Self::Outer as Protocol>::Request,
    ) -> Option<<Self::Outer as Protocol>::Event> {
        let _ = request;
        None
    }

    /// The event that tells the service that the hosted node has left this machine and will not
    /// respond to pending requests. `hint` is the likely new host. Default: `None`, so the service
    /// is not told.
    fn moved(hint: Option<NodeId>) -> Option<<Self::Outer as Protocol>::Event> {
        let _ = hint;
        None
    }
}

/// The default of [`Options::compact_every`].
pub(crate) const COMPACT_EVERY_DEFAULT: usize = 16_384;

/// Records up to this total size are ignored when budgeting disk space.
const NEGLIGIBLE_BYTES: usize = 32 << 10;
