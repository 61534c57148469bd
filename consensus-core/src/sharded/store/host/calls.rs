//! Deduplication of the requests that a machine resends for one call.

use crate::{ClientId, NodeId, Sequence};
use alloc::collections::BTreeMap;

/// Number of calls per machine that a shard remembers, to detect reordered requests.
pub(super) const TRACKED_CALLS_MAX: usize = 16_384;

/// The newest request ID for each call of one machine.
#[derive(Debug, Default)]
pub(super) struct RequestDeduplicator {
    newest_request_by_call: BTreeMap<u64, u64>,
    /// The inverse of `newest_request_by_call`.
    call_by_request: BTreeMap<u64, u64>,
    /// Requests up to this ID are forgotten and ignored. Their calls still succeed, because a
    /// machine without a reply resends with a higher ID.
    evicted_through: Option<u64>,
}

impl RequestDeduplicator {
    /// Records request `id`, and returns whether it is the newest for `call`.
    pub(super) fn admit(&mut self, call: u64, id: u64) -> bool {
        let newest_id = self.newest_request_by_call.get(&call).copied();
        if Some(id) <= self.evicted_through.max(newest_id) {
            return false;
        }
        if let Some(previous_id) = self.newest_request_by_call.insert(call, id) {
            self.call_by_request.remove(&previous_id);
        }
        self.call_by_request.insert(id, call);
        if self.newest_request_by_call.len() > TRACKED_CALLS_MAX
            && let Some((oldest_id, call)) = self.call_by_request.pop_first()
        {
            self.newest_request_by_call.remove(&call);
            self.evicted_through = Some(oldest_id);
        }
        true
    }
}

/// The client ID and sequence number under which a call is deduplicated.
///
/// For a call without a session, the ID is derived from the sending machine, whose resends would
/// otherwise each be executed. Session IDs are random, and in practice never collide with these.
pub(super) fn deduplication_key(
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
