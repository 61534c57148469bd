//! Node identity and admission: which disk a membership entry refers to, and whose messages a node
//! accepts.
//!
//! A node that has lost its disk returns under its old node ID with a new [`DiskId`]. The new disk
//! has forgotten the votes, promises and acknowledgements of the old one, so no quorum may count
//! the two as the same member. The group therefore removes the node and adds it again as a learner
//! with the new disk ID. Two rules keep the disks apart, whatever part of that history each node
//! has missed:
//!
//! 1. **A membership entry applies to a node only if it refers to the node's current disk**
//!    ([`OwnDisk::is_meant_by`]). A new disk replays old entries and snapshots that list its node
//!    ID as a voter. Until its log has the entry that adds this disk, the node does not campaign,
//!    vote, promise or serve. This costs no liveness: a learner is promoted only after it has
//!    stored that entry.
//! 2. **A node exchanges messages with a peer only if [`admit`] accepts the peer's disk.** The peer
//!    sends a [`Claim`] with its disk ID and the index of the newest committed membership that
//!    lists that disk. Normally the receiver accepts only the disk that its own [`Roster`] lists.
//!    If the claimed index is beyond the receiver's commit index, the receiver may have missed the
//!    readmission, and accepts the new disk. A disk can make that claim only after it has caught
//!    up. It then holds everything that the old disk acknowledged, so it cannot help a stale leader
//!    or candidate, and it may be the only node from which the receiver can catch up.
//!
//! Rule 2 has three further cases:
//!
//! - The initial membership lists no disk IDs. For such a voter, the receiver accepts the disk that
//!   it recorded at bootstrap, and never a replacement that has not caught up.
//! - A peer that the roster does not list, or lists as a learner without a disk ID, may have any
//!   disk, because no quorum counts it.
//! - While the receiver's commit index is below a claim that it has accepted, it rejects every other
//!   disk of that peer that does not claim a higher index.
//!
//! The QUIC handshake, hosts of groups, shards and the simulator all call [`admit`].

mod identity;
mod rule;

pub use identity::{Claim, OwnDisk, Roster, Standing};
pub use rule::{PeerHistory, Rejection, admit};

#[cfg(doc)]
use crate::DiskId;

#[cfg(test)]
mod tests;
