//! Deduplication of the requests that a machine resends for one call.

use crate::{ClientId, NodeId, Sequence};
use alloc::collections::BTreeMap;

/// Number of calls per machine that a shard remembers, to detect reordered requests.
pub(super) const CALLS: usize = 16_384;

/// The newest request ID for each call of one machine.
#[derive(Debug, Default)]
pub(super) struct Calls {
    newest: BTreeMap<u64, u64>,
    /// The inverse of `newest`.
    by_request: BTreeMap<u64, u64>,
    /// Requests up to this ID are forgotten and ignored. Their calls still succeed, because a
    /// machine without a reply resends with a higher ID.
    forgotten: Option<u64>,
}

impl Calls {
    /// Records request `id`, and returns whether it is the newest for `call`.
    pub(super) fn admit(&mut self, call: u64, id: u64) -> bool {
        let newest = self.newest.get(&call).copied();
        if Some(id) <= self.forgotten.max(newest) {
            return false;
        }
        if let Some(before) = self.newest.insert(call, id) {
            self.by_request.remove(&before);
        }
        self.by_request.insert(id, call);
        if self.newest.len() > CALLS
            && let Some((oldest, call)) = self.by_request.pop_first()
        {
            self.newest.remove(&call);
            self.forgotten = Some(oldest);
        }
        true
    }
}

/// The client ID and sequence number under which a call is deduplicated.
///
/// For a call without a session, the ID is derived from the sending machine, whose resends would
/// otherwise each be executed. Session IDs are random, and in practice never collide with these.
pub(super) fn caller(
    (machine, origin): (NodeId, u64),
    call: u64,
    identity: (ClientId, Sequence),
) -> (ClientId, Sequence) {
    match identity {
        (ClientId(0), Sequence(slot @ 1..)) => {
            let client = u128::from(origin) << 80 | u128::from(machine.0) << 64 | u128::from(slot);
            (ClientId(!client), Sequence(call))
        }
        other => other,
    }
}
