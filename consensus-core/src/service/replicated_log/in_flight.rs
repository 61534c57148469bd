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
const OVERDUE_AFTER: Duration = Duration::from_millis(500);

type CommandId = (ClientId, Sequence);

/// The calls whose commands this node has proposed and not yet responded to.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// Calls that are not indexed yet, in order of arrival.
    recent: VecDeque<(CallId, CommandId, Time)>,
    /// The call that proposed each overdue command.
    overdue: BTreeMap<CommandId, CallId>,
    /// The command of each overdue call, and the repeated calls that share its response.
    attached: BTreeMap<CallId, (CommandId, Vec<CallId>)>,
}

impl InFlight {
    /// Records a call. Returns true if it was attached to an earlier one, and needs no proposal.
    #[inline]
    pub(super) fn attach_or_insert(&mut self, now: Time, call: &Call) -> bool {
        while let Some(&(id, command, arrived)) = self.recent.front()
            && now.since(arrived) >= OVERDUE_AFTER
        {
            self.recent.pop_front();
            self.overdue.insert(command, id);
            self.attached.insert(id, (command, Vec::new()));
        }
        let command = (call.client, call.sequence);
        // Sequence zero does not identify a command: all checksum commands share it.
        if let Some(first) = self.overdue.get(&command)
            && call.sequence != Sequence(0)
            && let Some((_, repeats)) = self.attached.get_mut(first)
        {
            repeats.push(call.id);
            return true;
        }
        self.recent.push_back((call.id, command, now));
        false
    }

    /// Removes a call, and returns the calls that were attached to it. This is fast for the oldest
    /// and the newest call.
    #[inline]
    pub(super) fn remove(&mut self, id: CallId) -> Vec<CallId> {
        if self.recent.front().is_some_and(|call| call.0 == id) {
            self.recent.pop_front();
        } else if let Some((command, repeats)) = self.attached.remove(&id) {
            if self.overdue.get(&command) == Some(&id) {
                self.overdue.remove(&command);
            }
            return repeats;
        } else if let Some(position) = self.recent.iter().rposition(|call| call.0 == id) {
            self.recent.remove(position);
        }
        Vec::new()
    }

    /// Stops attaching calls to the current proposals, which a new leader may have discarded.
    pub(super) fn on_leader_change(&mut self) {
        self.overdue.clear();
        for (id, command, _) in self.recent.drain(..) {
            self.attached.insert(id, (command, Vec::new()));
        }
    }
}
