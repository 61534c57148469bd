//! Decides which entries a new group keeps when only a minority of the old group has survived.

use super::History;
use crate::{Epoch, Index, log::Run};
use alloc::vec::Vec;

impl History {
    /// Combines the logs of one group's surviving nodes. Returns the position of one survivor in
    /// `survivors`, and a history that starts from that survivor's snapshot. It holds every entry
    /// whose commit a survivor has recorded, or that a survivor accepted in the epoch that committed it.
    ///
    /// Under Raft, that is the log of the survivor that would win an election. Under Multi-Paxos,
    /// no single log need have all these entries, so each slot gets the entry with the highest
    /// ballot, as in phase 1. The chosen survivor is then the one whose log agrees longest with the
    /// result. A history ends at a node's first empty slot, so later slots of that node do not count.
    ///
    /// `None` if there is no survivor.
    #[must_use]
    pub fn combine<'a>(survivors: impl IntoIterator<Item = &'a Self>) -> Option<(usize, Self)> {
        let survivors: Vec<_> = survivors.into_iter().collect();
        let most_informed = *survivors.iter().max_by_key(|log| log.last_committed())?;
        let candidates = survivors.iter().copied().enumerate();
        if survivors.iter().all(|log| log.acceptances.is_none()) {
            let (position, best) = candidates
                .filter(|(_, log)| log.last() >= most_informed.last_committed())
                .max_by_key(|(_, log)| log.rank())?;
            return Some((position, best.clone()));
        }

        let mut merged = most_informed.prefix(most_informed.last_committed());
        while let Some((epoch, entries)) = highest_accepted(&survivors, merged.last().next()) {
            merged.follow_with_accepted(&entries, epoch);
        }
        let (position, best) =
            candidates.max_by_key(|(_, log)| (log.agrees_through(&merged), log.rank()))?;
        let mut combined = best.prefix(best.agrees_through(&merged));
        while let Some((epoch, entries)) = merged.accepted_from(combined.last().next()) {
            combined.follow_with_accepted(&entries, epoch);
        }
        combined.committed = merged.committed;
        combined.epoch = survivors.iter().map(|log| log.epoch).max()?;
        Some((position, combined))
    }

    /// Orders the logs of one group, if only one of them can be kept: the highest epoch in which an
    /// entry was accepted, and the last entry that is of that epoch or committed. This is exact for
    /// Raft. Under Multi-Paxos, a log of a lower rank may have committed entries that this one lacks,
    /// which only [`combine`](Self::combine) keeps.
    #[must_use]
    pub fn rank(&self) -> (Epoch, Index) {
        let Some(acceptances) = &self.acceptances else {
            return (self.accepted, self.last());
        };
        let snapshot = self.snapshot.iter().map(|manifest| (manifest.epoch, manifest.index));
        let runs = acceptances.iter().map(|(last, epoch)| (*epoch, *last));
        let (epoch, last) = snapshot.chain(runs).max().unwrap_or((self.accepted, Index::ZERO));
        (epoch, last.max(self.last_committed()))
    }

    fn last_committed(&self) -> Index {
        self.committed.min(self.last())
    }

    /// The history up to `last`, which must not be before the end of the snapshot.
    fn prefix(&self, last: Index) -> Self {
        let mut prefix = Self::of_slots(self.snapshot.clone());
        while let Some((epoch, entries)) = self.accepted_from(prefix.last().next())
            && let Some(entries) = entries.cut(entries.first()..last.next())
        {
            prefix.follow_with_accepted(&entries, epoch);
        }
        prefix.committed = self.committed.min(last);
        prefix
    }

    /// The rest of the run that holds `first`, and the epoch in which it was accepted.
    fn accepted_from(&self, first: Index) -> Option<(Epoch, Run)> {
        let run = self.runs.get(self.runs.partition_point(|run| run.last() < first))?;
        let entries = run.cut(first..run.last().next()).filter(|rest| rest.first() == first)?;
        let acceptances = self.acceptances.as_deref().unwrap_or_default();
        let position = acceptances.partition_point(|(last, _)| *last < first);
        let epoch = acceptances.get(position).map_or(self.accepted, |(_, epoch)| *epoch);
        Some((epoch, entries))
    }

    /// The last index up to which this log is known to equal `merged`. A leader proposes one entry
    /// per index, so equal epochs imply equal entries. Entries in a snapshot cannot be compared.
    fn agrees_through(&self, merged: &Self) -> Index {
        let mut last = self.last_committed();
        while let Some((_, own)) = self.accepted_from(last.next())
            && let Some((_, other)) = merged.accepted_from(last.next())
            && own.epoch() == other.epoch()
        {
            last = own.last().min(other.last());
        }
        last
    }
}

/// Entries from `first` on that no survivor has accepted in a higher epoch. Once a value is chosen,
/// every higher ballot proposes the same value [Lamport01 §2.2].
fn highest_accepted(survivors: &[&History], first: Index) -> Option<(Epoch, Run)> {
    let accepted = || survivors.iter().filter_map(|log| log.accepted_from(first));
    // Another survivor's next run may have a higher epoch.
    let last = accepted().map(|(_, entries)| entries.last()).min()?;
    let (epoch, entries) = accepted().max_by_key(|(epoch, _)| *epoch)?;
    Some((epoch, entries.cut(first..last.next())?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        contract::replicated_log::{Manifest, Membership, SnapshotId},
        log::{Commands, Place},
    };
    use alloc::string::String;

    /// A Multi-Paxos log. Each letter is a command, and each part has the ballot that accepted it.
    fn slots(snapshot_index: u64, committed: u64, parts: &[(u64, &str)]) -> History {
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(snapshot_index),
            epoch: Epoch::of_term(1),
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        let mut log = History::of_slots(Some(manifest));
        for (ballot, letters) in parts {
            let mut commands = Commands::default();
            letters.bytes().for_each(|letter| commands.push(&[letter]));
            let epoch = Epoch::of_term(*ballot);
            let place = Place { first: log.last().next(), epoch, ..Place::default() };
            assert!(log.follow_with_accepted(&commands.place(place), epoch));
        }
        log.committed = Index(committed);
        log
    }

    /// The best survivor and the commands after its snapshot, which must not depend on the order.
    fn combine(survivors: [History; 2]) -> (usize, String) {
        let (best, combined) = History::combine(&survivors).expect("there are survivors");
        let reversed = History::combine(survivors.iter().rev());
        assert_eq!(reversed, Some((1 - best, combined.clone())));
        assert_eq!(combined.committed, survivors[0].committed.max(survivors[1].committed));
        let letters = combined.runs.iter().flat_map(Run::iter);
        (best, letters.map(|command| char::from(command[0])).collect())
    }

    #[test]
    fn stale_slots_of_a_former_leader_do_not_hide_its_newer_ones() {
        for committed in [1, 3] {
            let former_leader = slots(0, committed, &[(2, "abc"), (1, "xy")]);
            let lagging = slots(0, 1, &[(2, "a")]);
            assert!(former_leader.rank() > lagging.rank());
            assert_eq!(combine([former_leader, lagging]), (0, "abcxy".into()));
        }
    }

    /// The new leader had proposed only the first of the chosen slots again.
    #[test]
    fn chosen_slots_of_an_older_ballot_follow_those_of_a_newer_one() {
        let survivors = [slots(0, 0, &[(1, "abc")]), slots(0, 0, &[(2, "a")])];
        assert_eq!(combine(survivors).1, "abc");
    }

    #[test]
    fn each_slot_comes_from_the_survivor_with_the_highest_ballot() {
        let survivors =
            [slots(0, 0, &[(3, "ab"), (1, "xy")]), slots(0, 0, &[(1, "z"), (2, "wcde")])];
        assert_eq!(combine(survivors), (0, "abcde".into()));
    }

    #[test]
    fn a_committed_slot_outranks_any_ballot_and_a_snapshot_is_continued() {
        let survivors = [slots(2, 3, &[(1, "c")]), slots(0, 0, &[(2, "xyzde")])];
        assert_eq!(combine(survivors), (0, "cde".into()));
    }

    /// A busy node records its commit index late.
    #[test]
    fn a_longer_log_of_the_same_ballot_outranks_a_higher_commit_index() {
        let survivors = [slots(2, 2, &[]), slots(0, 1, &[(1, "abcd")])];
        assert!(survivors[1].rank() > survivors[0].rank());
        assert_eq!(combine(survivors), (0, "cd".into()));
    }

    /// Figure 8 of the Raft paper: the entry with the higher term is not the committed one.
    #[test]
    fn raft_logs_are_never_mixed() {
        let mut survivors = [slots(0, 0, &[(2, "a"), (4, "b")]), slots(0, 0, &[(3, "xyz")])];
        survivors.iter_mut().for_each(|log| log.acceptances = None);
        assert_eq!(combine(survivors), (0, "ab".into()));
    }
}
