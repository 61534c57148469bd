//! The snapshot and entries of one group's log, from which a new group can be bootstrapped.

mod survivors;

use super::replicated_log::{Manifest, Membership};
use crate::{
    Epoch, Index,
    log::{EntryKind, Place, Run},
};
use alloc::vec::Vec;

/// One node's copy of a log, from which a new group can be bootstrapped. All initial members of the
/// new group must use the same history.
///
/// Invariant: the runs are contiguous and start directly after the snapshot, or at the first entry
/// if there is no snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct History {
    /// The state as of some entry. `None` if the runs start at the first entry.
    pub snapshot: Option<Manifest>,
    /// The entries after the snapshot.
    pub runs: Vec<Run>,
    /// The epoch in which the last entry was accepted. Under Multi-Paxos it says nothing about the
    /// earlier entries, so compare the logs of a group with [`combine`](Self::combine).
    pub accepted: Epoch,
    /// The highest epoch that the node has seen. The next epoch must be higher.
    pub epoch: Epoch,
    /// Highest index known to be committed. Later entries may or may not be committed.
    #[doc(alias = "commit_index")]
    pub committed: Index,
    /// The last index of each run, and the epoch in which that run was accepted. `None` if the last
    /// entry's leader has confirmed the whole log, as in Raft.
    acceptances: Option<Vec<(Index, Epoch)>>,
}

impl History {
    /// A history that consists of a snapshot only.
    #[must_use]
    pub fn of_snapshot(manifest: Manifest) -> Self {
        Self {
            accepted: manifest.epoch,
            epoch: manifest.epoch,
            committed: manifest.index,
            snapshot: Some(manifest),
            runs: Vec::new(),
            acceptances: None,
        }
    }

    /// The start of a history whose slots are accepted independently of each other, as in
    /// Multi-Paxos. Continue it with [`follow_with_accepted`](Self::follow_with_accepted).
    #[must_use]
    pub fn of_slots(snapshot: Option<Manifest>) -> Self {
        let history = snapshot.map_or_else(Self::default, Self::of_snapshot);
        Self { acceptances: Some(Vec::new()), ..history }
    }

    /// Like [`follow_with`](Self::follow_with), for entries that this node accepted in `epoch`.
    pub fn follow_with_accepted(&mut self, entries: &Run, epoch: Epoch) -> bool {
        let adds_entries = entries.last() > self.last();
        let is_contiguous = self.follow_with(entries);
        if is_contiguous && adds_entries {
            self.accepted = epoch;
            if let Some(acceptances) = &mut self.acceptances {
                acceptances.push((entries.last(), epoch));
            }
        }
        is_contiguous
    }

    /// Appends the `entries` that come after the last entry. Returns `false`, and appends
    /// nothing, if that would leave a gap.
    pub fn follow_with(&mut self, entries: &Run) -> bool {
        let next_index = self.last().next();
        if entries.first() > next_index {
            return false;
        }
        self.runs.extend(entries.cut(next_index..entries.last().next()));
        true
    }

    /// The index of the last entry, or zero if there is none.
    #[must_use]
    pub fn last(&self) -> Index {
        let snapshot_index = self.snapshot.as_ref().map_or(Index::ZERO, |m| m.index);
        self.runs.last().map_or(snapshot_index, Run::last)
    }

    /// Converts the history for a new group whose initial membership is `members`. The old group's
    /// membership entries become no-ops at the same indexes.
    #[must_use]
    pub fn founded_by(mut self, members: &Membership) -> Self {
        if let Some(manifest) = &mut self.snapshot {
            manifest.members = members.clone();
            manifest.coming.clear();
        }
        for entries in &mut self.runs {
            if entries.kind() == EntryKind::Membership {
                let run_position = Place {
                    first: entries.first(),
                    epoch: entries.epoch(),
                    previous: entries.previous(),
                    kind: EntryKind::Noop,
                };
                let mut noop_entries = crate::log::Commands::default();
                entries.iter().for_each(|_| noop_entries.push(b""));
                *entries = noop_entries.place(run_position);
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, contract::replicated_log::SnapshotId};

    fn run(first_index: u64, payloads: &[&[u8]], kind: EntryKind) -> Run {
        let mut commands = crate::log::Commands::default();
        payloads.iter().for_each(|payload| commands.push(payload));
        let run_position = Place {
            first: Index(first_index),
            epoch: Epoch::of_term(3),
            previous: Epoch::of_term(3),
            kind,
        };
        commands.place(run_position)
    }

    fn manifest(index: u64) -> Manifest {
        Manifest {
            id: SnapshotId(1),
            index: Index(index),
            epoch: Epoch::of_term(3),
            members: Membership::default(),
            coming: alloc::vec![(Index(index), Membership::default())],
            size: 0,
        }
    }

    #[test]
    fn appended_entries_have_no_gaps_or_duplicates() {
        let mut history = History::of_snapshot(manifest(5));
        assert!(history.follow_with(&run(4, &[b"4", b"5", b"6"], EntryKind::Command)));
        assert_eq!(history.runs[0].first(), Index(6));
        assert!(!history.follow_with(&run(8, &[b"8"], EntryKind::Command)));
        assert!(history.follow_with(&run(2, &[b"2"], EntryKind::Command)));
        assert_eq!((history.last(), history.runs.len()), (Index(6), 1));
    }

    /// An old membership entry would hand control of the new group back to the old nodes.
    #[test]
    fn old_members_are_dropped_and_every_entry_keeps_its_index() {
        let mut history = History::of_snapshot(manifest(5));
        let old_membership_entry = Membership::default().to_entry();
        history.follow_with(&run(6, &[&old_membership_entry], EntryKind::Membership));
        history.follow_with(&run(7, &[b"7"], EntryKind::Command));
        let member = crate::contract::replicated_log::Member {
            node: NodeId(1),
            disk: crate::DiskId::default(),
            context: bytes::Bytes::new(),
        };
        let members = Membership { voters: alloc::vec![member], ..Membership::default() };
        let new_history = history.founded_by(&members);
        assert_eq!(new_history.runs[0].kind(), EntryKind::Noop);
        assert_eq!((new_history.runs[0].first(), new_history.runs[0].count()), (Index(6), 1));
        assert_eq!(new_history.runs[1].kind(), EntryKind::Command);
        let manifest = new_history.snapshot.expect("it had one");
        assert_eq!((manifest.members, manifest.coming.len()), (members, 0));
    }
}
