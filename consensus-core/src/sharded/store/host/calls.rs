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
    /// Records request `request_id`, and returns whether it is the newest for `call_number`.
    pub(super) fn admit(&mut self, call_number: u64, request_id: u64) -> bool {
        let newest_id = self.newest_request_by_call.get(&call_number).copied();
        if Some(request_id) <= self.evicted_through.max(newest_id) {
            return false;
        }
        if let Some(previous_id) = self.newest_request_by_call.insert(call_number, request_id) {
            self.call_by_request.remove(&previous_id);
        }
        self.call_by_request.insert(request_id, call_number);
        if self.newest_request_by_call.len() > TRACKED_CALLS_MAX
            && let Some((oldest_id, call_number)) = self.call_by_request.pop_first()
        {
            self.newest_request_by_call.remove(&call_number);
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
    (machine, disk_origin): (NodeId, u64),
    call_number: u64,
    client_and_sequence: (ClientId, Sequence),
) -> (ClientId, Sequence) {
    match client_and_sequence {
        (ClientId(0), Sequence(slot @ 1..)) => {
            let sender_bits =
                u128::from(disk_origin) << 80 | u128::from(machine.0) << 64 | u128::from(slot);
            (ClientId(!sender_bits), Sequence(call_number))
        }
        other => other,
    }
}
