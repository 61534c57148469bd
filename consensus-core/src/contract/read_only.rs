//! Lets a participant log a read-only vote as a yes vote. The resource takes no part in phase two,
//! so the participant acknowledges the outcome without calling it.

use bytes::Bytes;

const READ_ONLY_MARKER: &[u8] = b"\0voted read-only: nothing to redo\0";

/// The `redo` that is logged for a read-only vote.
#[must_use]
pub const fn read_only_redo() -> Bytes {
    Bytes::from_static(READ_ONLY_MARKER)
}

/// Whether a logged `redo` marks a read-only vote.
#[must_use]
pub fn is_read_only_redo(redo: &Bytes) -> bool {
    *redo == READ_ONLY_MARKER
}

/// The `redo` that is logged for a resource's yes vote. A resource may take `redo` from a client,
/// so a value that equals the read-only marker is altered. Otherwise this participant would skip a
/// transaction that the others apply.
#[must_use]
pub fn resource_redo(redo: Bytes) -> Bytes {
    match is_read_only_redo(&redo) {
        true => [READ_ONLY_MARKER, b"\0"].concat().into(),
        false => redo,
    }
}
