//! The information that a service gives its driver about itself.

use crate::{
    Protocol,
    contract::{atomic_commit, register, replicated_log},
};
use core::fmt;

/// The limits of the service of one contract.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ServiceLimits {
    /// Of a replicated log.
    Log(super::replicated_log::Limits),
    /// Of registers.
    Register(super::register::Limits),
    /// Of atomic commit.
    Commit(super::atomic_commit::Limits),
    /// Of the sharded store.
    Store(crate::sharded::store::Limits),
}

/// The disk space that a call or a message takes, which decides whether a node without headroom
/// accepts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DiskUse {
    /// Usually none, or a few bytes for an operator. Accepted while the log can grow.
    Negligible,
    /// Space in the log until the next compaction, as for a deletion. Accepted in limited amounts.
    Temporary,
    /// The state may grow. Rejected.
    Permanent,
}

/// Identity functions, which show to generic code that the requests and events of `P` are those of
/// a contract.
#[non_exhaustive]
pub enum ContractTypes<P: Protocol> {
    /// [`replicated_log`].
    Log(fn(&P::Request) -> &replicated_log::Request, fn(&P::Event) -> &replicated_log::Event),
    /// [`register`].
    Register(fn(&P::Request) -> &register::Request, fn(&P::Event) -> &register::Event),
    /// [`atomic_commit`].
    Commit(fn(&P::Request) -> &atomic_commit::Request, fn(&P::Event) -> &atomic_commit::Event),
}

impl<P: Protocol> fmt::Debug for ContractTypes<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContractTypes")
    }
}
