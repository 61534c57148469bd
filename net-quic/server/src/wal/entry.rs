//! `consensus-node wal DIR --entry INDEX`: shows one replicated log entry from a node's disk, such as
//! one that makes the application panic.

use crate::exit_status::{DONE, refusal, refused};
use consensus_core::{
    Algorithm, Contract, GroupId, Index, Wire as _,
    log::{EntryKind, Run},
    runtime::Runnable,
    service::replicated_log::asked,
    storage::{
        founding::Founding,
        wal::{RealFileSystem, RecordPlace, places},
    },
};
use consensus_node_core::registry::{Registry, Visitor};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::Path,
};

/// Maximum bytes of a command to show.
const MAX_SHOWN_BYTES: usize = 4096;

/// Runs `wal --entry`.
///
/// # Errors
/// A refusal if there is no such entry.
pub(super) fn run<R: Registry>(dir: &Path, group: Option<u32>, index: u64) -> anyhow::Result<u8> {
    let mut locations = places(dir).map_err(super::unreadable_log_error)?;
    let group = select_group(dir, &locations, group)?;
    locations.retain(|location| location.group == group);
    let group_dir = match group {
        GroupId(0) => dir.to_owned(),
        GroupId(group_number) => dir.join("groups").join(group_number.to_string()),
    };
    let bootstrap_record = Founding::read(&RealFileSystem, &group_dir).map_err(refused)?;
    let mut search = EntrySearch {
        protocol: bootstrap_record.and_then(|bootstrap_record| bootstrap_record.protocol),
        records: read_records(&locations).map_err(refused)?,
        index: Index(index),
        result: None,
        is_replicated_log: false,
    };
    R::each(&mut search);
    let dir = dir.display();
    match search.result {
        Some(text) => {
            crate::output::show!("{text}");
            Ok(DONE)
        }
        None if !search.is_replicated_log => {
            Err(refusal(format!("{dir} is not the replicated log of a known algorithm")))
        }
        None => Err(refusal(format!(
            "{dir} has no entry {index}: it was compacted into a snapshot, removed by a later \
             leader, or never received"
        ))),
    }
}

/// Selects the group. With several it must be named, because each has its own indexes.
fn select_group(
    dir: &Path,
    locations: &[RecordPlace],
    requested_group: Option<u32>,
) -> anyhow::Result<GroupId> {
    let groups: BTreeSet<_> = locations.iter().map(|location| location.group).collect();
    let dir = dir.display();
    match (requested_group.map(GroupId), groups.first()) {
        (None, Some(first_group)) if groups.len() > 1 => Err(refusal(format!(
            "{dir} has entries of {} groups: name one, such as --group {}",
            groups.len(),
            first_group.0
        ))),
        (None, first_group) => Ok(first_group.copied().unwrap_or_default()),
        (Some(requested_group), _) if groups.contains(&requested_group) => Ok(requested_group),
        (Some(requested_group), _) => {
            Err(refusal(format!("{dir} has no entry of group {}", requested_group.0)))
        }
    }
}

/// The bytes of every record, in order.
fn read_records(locations: &[RecordPlace]) -> std::io::Result<Vec<bytes::Bytes>> {
    let mut file_contents = BTreeMap::new();
    let mut records = Vec::new();
    for location in locations {
        if !file_contents.contains_key(&location.file) {
            let contents = bytes::Bytes::from(fs::read(&location.file)?);
            file_contents.insert(location.file.clone(), contents);
        }
        let (start_offset, end_offset) =
            (location.offset as usize, (location.offset + location.bytes) as usize);
        records.push(file_contents[&location.file].slice(start_offset..end_offset));
    }
    Ok(records)
}

struct EntrySearch {
    /// `None` for a directory of the first release. The first algorithm that can decode it is used
    /// then.
    protocol: Option<String>,
    records: Vec<bytes::Bytes>,
    index: Index,
    result: Option<String>,
    is_replicated_log: bool,
}

impl Visitor for EntrySearch {
    fn visit<A: Runnable>(&mut self) {
        let is_selected = self.protocol.as_ref().is_none_or(|name| name == A::NAME);
        if self.is_replicated_log || !is_selected || A::CONTRACT != Contract::ReplicatedLog {
            return;
        }
        let records = self.records.iter().cloned().map(A::Record::decode);
        let Ok(records) = records.collect::<Result<Vec<_>, _>>() else {
            return;
        };
        self.is_replicated_log = true;
        if A::NAME == raft::Raft::NAME {
            let records = self.records.iter().cloned().map(raft::Record::decode);
            let records: Vec<_> = records.filter_map(Result::ok).collect();
            let run = find_raft_run(&records, self.index);
            self.result = run.and_then(|run| format_entry(run, self.index));
            return;
        }
        let mut runs_newest_first = records.iter().rev().filter_map(<A as Algorithm>::entries);
        // Slots are independent, so the newest record for the slot wins.
        let run =
            runs_newest_first.find(|run| run.first() <= self.index && run.last() >= self.index);
        self.result = run.and_then(|run| format_entry(run, self.index));
    }
}

/// Replays a Raft node's records, and returns the run that holds the current entry at `index`.
fn find_raft_run(records: &[raft::Record], index: Index) -> Option<&Run> {
    // Each run with its last index that has not been overwritten.
    let mut log: Vec<(&Run, Index)> = Vec::new();
    let mut snapshot_index = Index::ZERO;
    let contains =
        |(run, last_index): &&(&Run, Index), index| run.first() <= index && *last_index >= index;
    for record in records {
        match record {
            // An append truncates the log at its first index, even if the old log was longer.
            raft::Record::Append { run } => {
                while log.pop_if(|(earlier_run, _)| earlier_run.first() >= run.first()).is_some() {}
                // A gap before the run must be covered by a snapshot.
                let previous_index = run.first().previous();
                if previous_index > log.last().map_or(snapshot_index, |(_, last_index)| *last_index)
                {
                    snapshot_index = previous_index;
                }
                if let Some((_, last_index)) = log.last_mut() {
                    *last_index = (*last_index).min(run.first().previous());
                }
                log.push((run, run.last()));
            }
            // A leader's snapshot replaces a log that conflicts with it or ends before it.
            raft::Record::Snapshot { manifest } if manifest.index > snapshot_index => {
                snapshot_index = manifest.index;
                let run_at_snapshot = log.iter().find(|run| contains(run, snapshot_index));
                if run_at_snapshot.is_none_or(|(run, _)| run.epoch() != manifest.epoch) {
                    log.clear();
                }
            }
            _ => {}
        }
    }
    let matching_run = log.iter().find(|run| contains(run, index));
    matching_run.map(|(run, _)| *run)
}

/// Formats an entry.
fn format_entry(run: &Run, index: Index) -> Option<String> {
    let payload = run.iter().nth((index.0 - run.first().0) as usize)?;
    let mut text = format!("entry {index}  epoch {}  ", run.epoch());
    let command = match run.kind() {
        EntryKind::Command => asked(payload),
        EntryKind::Noop => return Some(text + "nothing: a leader's first entry\n"),
        EntryKind::Membership => return Some(text + "membership of the group\n"),
    };
    let Some((client, sequence, body)) = command else {
        return Some(text + "no command that a client can send\n");
    };
    let body_len = body.len();
    let _ = writeln!(text, "client {client}  call {sequence}  {body_len} bytes");
    for (row, bytes) in body[..body_len.min(MAX_SHOWN_BYTES)].chunks(16).enumerate() {
        let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let printable = |byte: &u8| match byte {
            b' '..=b'~' => char::from(*byte),
            _ => '.',
        };
        let ascii: String = bytes.iter().map(printable).collect();
        let _ = writeln!(text, "{:08x}  {:47}  {ascii}", row * 16, hex.join(" "));
    }
    if body_len > MAX_SHOWN_BYTES {
        let _ = writeln!(text, "… and {} bytes more", body_len - MAX_SHOWN_BYTES);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{
        Epoch,
        contract::replicated_log::{Manifest, Membership, SnapshotId},
        log::{Commands, Place},
    };

    fn run(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Run {
        let mut commands = Commands::default();
        let first = Index(*indexes.start());
        indexes.for_each(|_| commands.push(b"x"));
        commands.place(Place {
            first,
            epoch: Epoch::of_term(term),
            previous: Epoch::of_term(1),
            kind: EntryKind::Command,
        })
    }

    fn snapshot(term: u64, index: u64) -> raft::Record {
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(index),
            epoch: Epoch::of_term(term),
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        raft::Record::Snapshot { manifest: Box::new(manifest) }
    }

    /// A partitioned leader has written entries 5 to 7. A later leader then sends a different entry
    /// 5, or a snapshot.
    #[test]
    fn an_entry_that_a_later_leader_has_removed_is_not_shown() {
        let append = |term, indexes| raft::Record::Append { run: run(term, indexes) };
        let epoch_at = |newer_record: &raft::Record, index| {
            let records = [append(1, 1..=4), append(2, 5..=7), newer_record.clone()];
            find_raft_run(&records, Index(index)).map(Run::epoch)
        };
        let conflicting_append = append(3, 5..=5);
        assert_eq!(epoch_at(&conflicting_append, 7), None);
        assert_eq!(epoch_at(&conflicting_append, 5), Some(Epoch::of_term(3)));
        assert_eq!(epoch_at(&conflicting_append, 4), Some(Epoch::of_term(1)));
        for replacement in [snapshot(3, 100), snapshot(3, 6)] {
            assert_eq!(epoch_at(&replacement, 6), None);
        }
        // The snapshot record was rewritten after the entries before 101 were deleted.
        let records = [append(1, 101..=110), snapshot(1, 100)];
        assert!(find_raft_run(&records, Index(105)).is_some());
        // The node's own snapshot covers entries that are still on its disk.
        assert_eq!(epoch_at(&snapshot(2, 6), 6), Some(Epoch::of_term(2)));
    }
}
