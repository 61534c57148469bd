//! Shares a client connection's limit on calls in flight among the groups of a multi-group node.

use consensus_core::GroupId;
use std::collections::BTreeMap;

/// The calls in flight on one connection, per group. Not used on a single-group node.
#[derive(Default)]
pub(crate) struct OpenCalls(BTreeMap<GroupId, usize>);

impl OpenCalls {
    /// Whether `group` may start another call, given `remaining` free slots in total. A group may do so
    /// only while it holds fewer slots than are free, so unresponsive groups leave slots to the
    /// others.
    pub(crate) fn has_room(&self, group: Option<GroupId>, remaining: usize) -> bool {
        let open = group.and_then(|group| self.0.get(&group));
        open.is_none_or(|open| *open < remaining)
    }

    pub(crate) fn begin(&mut self, group: Option<GroupId>) {
        if let Some(group) = group {
            *self.0.entry(group).or_default() += 1;
        }
    }

    pub(crate) fn end(&mut self, group: Option<GroupId>) {
        if let Some(group) = group
            && let Some(open) = self.0.get_mut(&group)
        {
            *open -= 1;
            if *open == 0 {
                self.0.remove(&group);
            }
        }
    }
}
