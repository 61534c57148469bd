//! The writer's queue of commands, and the choice of which go into the next sync.
//!
//! While the backlog is small, all of them do. When it is large, the protocol groups take turns. A
//! leader steps down if its own record is not durable within a few hundred milliseconds, and
//! without turns the bulk writes of other groups could cause that.

use super::inbox::Command;
use crate::GroupId;
use std::collections::{BTreeMap, VecDeque};

/// The approximate size of a sync while groups take turns. Larger syncs gain almost nothing.
pub(super) const SYNC_BYTES: usize = 4 << 20;
/// Each group may put this many bytes into every sync.
const GROUP_SHARE_BYTES: usize = 64 << 10;

/// The commands that wait for the writer. Each group's commands stay in order.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The commands for the next sync, as far as the segment has space. Invariant: they precede all
    /// commands of the same group in `deferred_commands`.
    next_batch: VecDeque<Command>,
    /// The commands that wait for their group's turn. No queue in the map is empty.
    deferred_commands: BTreeMap<GroupId, VecDeque<Command>>,
    /// The groups in `deferred_commands`, in round-robin order.
    round_robin_groups: VecDeque<GroupId>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.next_batch.is_empty() && self.round_robin_groups.is_empty()
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn extend(&mut self, commands: impl Iterator<Item = Command>) {
        if self.round_robin_groups.is_empty() {
            self.next_batch.extend(commands);
        } else {
            commands.for_each(|command| self.defer(command));
        }
    }

    fn defer(&mut self, command: Command) {
        let group = command.group();
        let queue = self.deferred_commands.entry(group).or_default();
        if queue.is_empty() {
            self.round_robin_groups.push_back(group);
        }
        queue.push_back(command);
    }

    /// Selects the commands for the next sync. `is_congested`: several groups are writing and the
    /// backlog is large.
    pub(super) fn select_batch(&mut self, is_congested: bool) {
        if is_congested && self.round_robin_groups.is_empty() {
            for command in core::mem::take(&mut self.next_batch) {
                self.defer(command);
            }
        }
        // Commands that were selected earlier but did not fit into their segment go first.
        if self.next_batch.is_empty() && !self.round_robin_groups.is_empty() {
            self.fill_round_robin();
        }
    }

    fn fill_round_robin(&mut self) {
        let Self { next_batch, deferred_commands, round_robin_groups } = self;
        let mut batch_bytes = 0;
        round_robin_groups.retain(|group| {
            let Some(queue) = deferred_commands.get_mut(group) else {
                return false;
            };
            let mut budget_bytes = GROUP_SHARE_BYTES;
            while let Some(command) = queue.pop_front_if(|command| command.bytes() <= budget_bytes)
            {
                budget_bytes -= command.bytes();
                next_batch.push_back(command);
            }
            batch_bytes += GROUP_SHARE_BYTES - budget_bytes;
            let has_more = !queue.is_empty();
            if !has_more {
                deferred_commands.remove(group);
            }
            has_more
        });
        // Add at least one more command even if the sync is full, or a large command could starve.
        while let Some(group) = round_robin_groups.pop_front() {
            if let Some(queue) = deferred_commands.get_mut(&group) {
                if let Some(command) = queue.pop_front() {
                    batch_bytes += command.bytes();
                    next_batch.push_back(command);
                }
                match queue.is_empty() {
                    true => drop(deferred_commands.remove(&group)),
                    false => round_robin_groups.push_back(group),
                }
            }
            if batch_bytes >= SYNC_BYTES {
                break;
            }
        }
    }

    /// The next command for the sync that is being assembled.
    pub(super) fn front(&self) -> Option<&Command> {
        self.next_batch.front()
    }

    pub(super) fn pop(&mut self) -> Option<Command> {
        self.next_batch.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Lsn, storage::Append, wire::Splices};
    use std::vec::Vec;

    fn append_command(group: u32, lsn: u64, bytes: usize) -> Command {
        let mut append = Append::new(GroupId(group), Lsn(lsn));
        append.push(|out| out.resize(bytes, 7));
        Command::Append(append, Splices::default())
    }

    /// Runs one sync. Returns the group and LSN of each record in it, and its size.
    fn run_sync(queue: &mut Queue) -> (Vec<(u32, u64)>, usize) {
        queue.select_batch(true);
        let (mut records, mut bytes) = (Vec::new(), 0);
        while let Some(command) = queue.pop() {
            bytes += command.bytes();
            if let Some(append) = command.records() {
                records.push((append.group.0, append.first.0));
            }
        }
        (records, bytes)
    }

    #[test]
    fn bulk_writes_of_some_groups_delay_no_record_of_another() {
        const LARGE_BYTES: usize = 1 << 20;
        let mut queue = Queue::default();
        let bulk_records =
            (1..=5).flat_map(|lsn| [1, 2, 3].map(|group| append_command(group, lsn, LARGE_BYTES)));
        queue.extend(bulk_records.chain([append_command(4, 1, 100)]));
        let mut written_lsns = BTreeMap::<u32, Vec<u64>>::new();
        for sync_number in 0.. {
            if queue.is_empty() {
                break;
            }
            // Arrives while the others are waiting.
            let has_new_record = sync_number < 3;
            if has_new_record {
                queue.extend([append_command(4, sync_number + 2, 100)].into_iter());
            }
            let (records, bytes) = run_sync(&mut queue);
            assert!(bytes <= SYNC_BYTES + LARGE_BYTES, "{bytes} bytes");
            if has_new_record {
                assert!(records.iter().any(|(group, _)| *group == 4), "{records:?}");
            }
            for (group, lsn) in records {
                written_lsns.entry(group).or_default().push(lsn);
            }
        }
        let lsns_up_to = |last_lsn: u64| (1..=last_lsn).collect::<Vec<_>>();
        let expected =
            [(1, lsns_up_to(5)), (2, lsns_up_to(5)), (3, lsns_up_to(5)), (4, lsns_up_to(4))];
        assert_eq!(written_lsns, expected.into());
    }

    #[test]
    fn short_records_do_not_starve_a_long_one() {
        let mut queue = Queue::default();
        queue.extend(
            [
                append_command(1, 1, GROUP_SHARE_BYTES + 1),
                append_command(2, 1, GROUP_SHARE_BYTES + 1),
            ]
            .into_iter(),
        );
        let mut large_records = Vec::new();
        for lsn in 1..=2 {
            queue.extend((3..=70).map(|group| append_command(group, lsn, GROUP_SHARE_BYTES)));
            let (records, bytes) = run_sync(&mut queue);
            assert!(bytes > SYNC_BYTES);
            large_records.extend(records.into_iter().filter(|(group, _)| *group < 3));
        }
        assert_eq!(large_records, [(1, 1), (2, 1)]);
    }

    #[test]
    fn records_that_hit_a_full_disk_precede_later_ones() {
        let mut queue = Queue::default();
        queue.extend((1..=3).map(|lsn| append_command(1, lsn, SYNC_BYTES)));
        queue.select_batch(true);
        queue.extend([append_command(1, 4, 1)].into_iter());
        let mut written_records = Vec::new();
        while !queue.is_empty() {
            written_records.extend(run_sync(&mut queue).0);
        }
        assert_eq!(written_records, [(1, 1), (1, 2), (1, 3), (1, 4)]);
    }
}
