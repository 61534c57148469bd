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
        let call_count = group.and_then(|group| self.0.get(&group));
        call_count.is_none_or(|call_count| *call_count < free_slots)
    }

    pub(crate) fn begin(&mut self, group: Option<GroupId>) {
        if let Some(group) = group {
            *self.0.entry(group).or_default() += 1;
        }
    }

    pub(crate) fn end(&mut self, group: Option<GroupId>) {
        if let Some(group) = group
            && let Some(call_count) = self.0.get_mut(&group)
        {
            *call_count -= 1;
            if *call_count == 0 {
                self.0.remove(&group);
            }
        }
    }
}
