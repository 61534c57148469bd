//! Attaches a repeated call to its proposal in flight. Clients repeat calls when the log is slow,
//! and replicating every copy would slow it further, until no call completes in time.

use crate::{
    ClientId, Sequence, Time,
    service::{Call, CallId},
};
use alloc::{
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};
use core::time::Duration;

/// A proposal is indexed only at this age, which is below the clients' default timeouts. A log that
/// keeps up therefore pays for a queue, and for no map.
const OVERDUE_AGE: Duration = Duration::from_millis(500);

type CommandId = (ClientId, Sequence);

/// The calls whose commands this node has proposed and not yet responded to.
#[derive(Debug, Default)]
pub(super) struct InFlightCalls {
    /// Calls that are not indexed yet, in order of arrival.
    recent_calls: VecDeque<(CallId, CommandId, Time)>,
    /// The call that proposed each overdue command.
    overdue_commands: BTreeMap<CommandId, CallId>,
    /// The command of each overdue call, and the repeated calls that share its response.
    attached_retries: BTreeMap<CallId, (CommandId, Vec<CallId>)>,
}

impl InFlightCalls {
    /// Records a call. Returns true if it was attached to an earlier one, and needs no proposal.
    #[inline]
    pub(super) fn attach_or_insert(&mut self, now: Time, call: &Call) -> bool {
        while let Some(&(id, command_id, arrived_at)) = self.recent_calls.front()
            && now.since(arrived_at) >= OVERDUE_AGE
        {
            self.recent_calls.pop_front();
            self.overdue_commands.insert(command_id, id);
            self.attached_retries.insert(id, (command_id, Vec::new()));
        }
        let command_id = (call.client, call.sequence);
        // Sequence zero does not identify a command: all checksum commands share it.
        if let Some(original_call) = self.overdue_commands.get(&command_id)
            && call.sequence != Sequence(0)
            && let Some((_, retries)) = self.attached_retries.get_mut(original_call)
        {
            retries.push(call.id);
            return true;
        }
        self.recent_calls.push_back((call.id, command_id, now));
        false
    }

    /// Removes a call, and returns the calls that were attached to it. This is fast for the oldest
    /// and the newest call.
    #[inline]
    pub(super) fn remove(&mut self, id: CallId) -> Vec<CallId> {
        if self.recent_calls.front().is_some_and(|call| call.0 == id) {
            self.recent_calls.pop_front();
        } else if let Some((command_id, retries)) = self.attached_retries.remove(&id) {
            if self.overdue_commands.get(&command_id) == Some(&id) {
                self.overdue_commands.remove(&command_id);
            }
            return retries;
        } else if let Some(position) = self.recent_calls.iter().rposition(|call| call.0 == id) {
            self.recent_calls.remove(position);
        }
        Vec::new()
    }
}
