//! State machines that keep their state on disk.

use super::*;
use consensus_core::sim::may_crash;
use std::{cell::RefCell, rc::Rc};

/// A node's disk: the state, its applied index, and the newest results.
#[derive(Clone, Default)]
struct DiskState {
    store: Store,
    applied: Index,
    results: BTreeMap<Index, Bytes>,
}

type Disks = Rc<RefCell<BTreeMap<NodeId, DiskState>>>;

/// A store that commits three commands per transaction. A crash rolls back the open transaction.
struct OnDisk {
    node: NodeId,
    disks: Disks,
    open: DiskState,
    bug: Option<DiskBug>,
    flush: Flush,
}

/// How the store implements `make_durable`.
#[derive(Clone, Copy)]
enum Flush {
    Unsupported,
    Immediately,
    /// Reports the last stored transaction, like a store that is flushed in the background.
    Lagging,
    /// A bug: reports the open transaction without storing it.
    Pretended,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DiskBug {
    /// The applied index is stored one transaction after the state.
    IndexApart,
    /// The applied index is stored right after the state, but in a separate transaction.
    IndexAfterwards,
    /// The result of an entry is that of the entry before.
    OlderResult,
    /// A restored state lacks the last word.
    RestoreDropsAWord,
    /// Queries do not see the transaction that is open.
    StaleRead,
}

impl OnDisk {
    fn test(bug: Option<DiskBug>) -> MachineTest<Self> {
        Self::test_with(bug, Flush::Unsupported)
    }

    fn test_with(bug: Option<DiskBug>, flush: Flush) -> MachineTest<Self> {
        let disks = move || {
            let disks = Disks::default();
            move |node| Self {
                node,
                open: disks.borrow().get(&node).cloned().unwrap_or_default(),
                disks: Rc::clone(&disks),
                bug,
                flush,
            }
        };
        MachineTest::on_disk(disks, command)
            .compare_by(|on_disk| format!("{:?}", on_disk.open.store))
    }

    fn store(&self) {
        let is_apart = matches!(
            self.bug,
            Some(DiskBug::IndexApart | DiskBug::IndexAfterwards)
        );
        self.write(|saved| {
            let before = saved.applied;
            saved.clone_from(&self.open);
            if is_apart {
                saved.applied = before;
            }
        });
        // The other bugs have few seeds, whose runs must not change.
        if matches!(self.bug, None | Some(DiskBug::IndexAfterwards)) {
            may_crash();
        }
        if self.bug == Some(DiskBug::IndexAfterwards) {
            self.write(|saved| saved.applied = self.open.applied);
        }
    }

    /// Applies `change` as one transaction.
    fn write(&self, change: impl FnOnce(&mut DiskState)) {
        change(self.disks.borrow_mut().entry(self.node).or_default());
    }
}

impl StateMachine for OnDisk {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        assert!(index > self.open.applied, "entry {index} is applied again");
        let result = self.open.store.apply(index, command);
        self.open.applied = index;
        self.open.results.insert(index, result.clone());
        if self.open.results.len() > 3 {
            self.open.results.pop_first();
        }
        if self.open.store.writes.is_multiple_of(3) {
            self.store();
        }
        result
    }

    fn applied(&self) -> Index {
        self.open.applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        match self.flush {
            Flush::Unsupported => return None,
            Flush::Pretended => return Some(self.open.applied),
            Flush::Immediately => self.store(),
            Flush::Lagging => {}
        }
        let disks = self.disks.borrow();
        Some(disks.get(&self.node).map_or(Index::ZERO, |s| s.applied))
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        let index = match self.bug {
            Some(DiskBug::OlderResult) => index.previous(),
            _ => index,
        };
        self.open.results.get(&index).cloned()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        self.open.store.is_read(body)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        if self.bug == Some(DiskBug::StaleRead) {
            let disks = self.disks.borrow();
            let saved = disks.get(&self.node).cloned().unwrap_or_default();
            return saved.store.read(applied, query);
        }
        self.open.store.read(applied, query)
    }

    type Snapshot = vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let mut chunks = vec![self.open.applied.0.to_string().into()];
        chunks.extend(self.open.store.snapshot());
        chunks.into_iter()
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let applied = chunks.next().ok_or("it does not say how far it is")?;
        let applied = str::from_utf8(&applied)
            .ok()
            .and_then(|text| text.parse().ok());
        self.open.store.restore(chunks)?;
        if self.bug == Some(DiskBug::RestoreDropsAWord) {
            self.open.store.words.pop_last();
        }
        self.open.applied = Index(applied.ok_or("no index")?);
        self.open.results.clear();
        self.store();
        Ok(())
    }
}

#[test]
fn a_state_on_disk_has_each_command_applied_once() {
    let sum = OnDisk::test(None).hold::<Raft>(0..500);
    println!(
        "{} events, {:?}, {:?}",
        sum.events, sum.snapshots, sum.checks
    );
    assert!(sum.checks["replicas have the same state"] > 50_000);
    assert!(sum.checks[CRASH] > 10);
}

#[test]
fn replicas_on_disk_agree_when_checkpoints_truncate_their_logs() {
    for flush in [Flush::Immediately, Flush::Lagging] {
        let sum = OnDisk::test_with(None, flush).hold::<Raft>(0..100);
        println!("{:?}, {:?}", sum.snapshots, sum.checks);
        let (stored, received) = sum.snapshots;
        assert!(stored > 500 && received > 10, "{:?}", sum.snapshots);
    }
}

#[test]
fn a_state_that_is_less_durable_than_it_reports_is_found_within_fifty_seeds() {
    let test = OnDisk::test_with(None, Flush::Pretended);
    let violation = (0..50).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 50 seeds");
    assert!(violation.detail.contains("was truncated"), "{violation}");
}

const CRASH: &str = "a state and its index survive a crash within `apply`";

/// This happens if the library that an integration test links is built without the call of
/// `may_crash`.
#[test]
fn a_state_on_disk_that_no_crash_has_cut_short_is_not_checked_for_it() {
    let outcome = MachineTest::on_disk(|| |_| Store::default(), command).run::<Raft>(1);
    assert!(outcome.violation.is_none(), "{:?}", outcome.violation);
    assert_eq!(outcome.checks[CRASH], 0);
}

#[test]
fn a_state_on_disk_is_restored_from_each_snapshot_where_that_is_asked_for() {
    let sum = OnDisk::test(None).with_copies().hold::<Raft>(0..100);
    assert!(sum.checks["snapshots restore the state"] > 100);
}

/// No node need be sent a snapshot for it.
#[test]
fn a_state_on_disk_that_restores_too_little_is_found_within_five_seeds() {
    let test = OnDisk::test(Some(DiskBug::RestoreDropsAWord)).with_copies();
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    assert_eq!(
        violation.property, "snapshots restore the state",
        "{violation}"
    );
}

#[test]
fn responses_that_lag_behind_the_state_are_found_within_a_hundred_seeds() {
    let test = OnDisk::test(Some(DiskBug::StaleRead)).with_copies();
    let violation = (0..100).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 100 seeds");
    println!("{violation}");
    assert!(violation.detail.contains("the query `"), "{violation}");
}

/// The transaction must include both the state and its applied index, or a restart applies commands
/// again.
#[test]
fn a_state_stored_apart_from_its_index_is_found_within_five_seeds() {
    let test = OnDisk::test(Some(DiskBug::IndexApart));
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    println!("{violation}");
    assert!(violation.property.contains("state"), "{violation}");
}

/// Crashes between two commands never show it.
#[test]
fn an_index_stored_just_after_the_state_is_found_within_twenty_seeds() {
    let test = OnDisk::test(Some(DiskBug::IndexAfterwards));
    let violation = (0..20).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 20 seeds");
    println!("{violation}");
    assert!(violation.property.contains("state"), "{violation}");
}

/// A client that retries its call after a crash would get another call's result.
#[test]
fn a_wrong_result_after_a_restart_is_found_within_five_seeds() {
    let test = OnDisk::test(Some(DiskBug::OlderResult));
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    println!("{violation}");
    assert!(violation.detail.contains("`applied_result`"), "{violation}");
}
