//! Shares a client connection's limit on calls in flight among the groups of a multi-group node.

use consensus_core::GroupId;
use std::collections::BTreeMap;

/// The calls in flight on one connection, per group. Not used on a single-group node.
#[derive(Default)]
pub(crate) struct OpenCalls(BTreeMap<GroupId, usize>);

impl OpenCalls {
    /// Whether `group` may start another call, given `free_slots` in total. A group may do so
    /// only while it holds fewer slots than are free, so unresponsive groups leave slots to the
    /// others.
    pub(crate) fn may_begin(&self, group: Option<GroupId>, free_slots: usize) -> bool {
        let in_flight = group.and_then(|group| self.0.get(&group));
        in_flight.is_none_or(|in_flight| *in_flight < free_slots)
    }

    pub(crate) fn begin(&mut self, group: Option<GroupId>) {
        if let Some(group) = group {
            *self.0.entry(group).or_default() += 1;
        }
    }

    pub(crate) fn end(&mut self, group: Option<GroupId>) {
        if let Some(group) = group
            && let Some(in_flight) = self.0.get_mut(&group)
        {
            *in_flight -= 1;
            if *in_flight == 0 {
                self.0.remove(&group);
            }
        }
    }
}
