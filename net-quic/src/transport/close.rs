//! The code and reasons with which nodes and clients close a connection.

use quinn::VarInt;

/// The code of a graceful close.
pub(crate) const CLOSED: VarInt = VarInt::from_u32(0);

/// The reason sent when a node is dropped without a shutdown, perhaps after a failure.
pub(crate) const DROPPED_REASON: &[u8] = b"ended";
