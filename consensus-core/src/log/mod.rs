//! Building blocks of a replicated log: [`Commands`] that have no index yet, immutable [`Run`]s of
//! entries that the log, disk, network and application share, the in-memory [`Tail`], and
//! the [`Eviction`] that bounds its memory.

mod deferred_drop;
mod eviction;
pub(crate) mod growth;
mod run;
mod tail;

pub use deferred_drop::Spent;
pub use eviction::{Evictable, Eviction, MissingEntry, ReadBack};
pub use run::{Commands, EntryKind, Place, Run};
pub use tail::Tail;
