//! State machines that keep their state on disk.

use super::*;
use consensus_core::sim::may_crash;
use consensus_core::sim::suite::{is_long_tier, tier_seeds};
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
struct OnDiskStore {
    node: NodeId,
    disks: Disks,
    working_state: DiskState,
    bug: Option<DiskBug>,
    flush_mode: FlushMode,
}

/// How the store implements `make_durable`.
#[derive(Clone, Copy)]
enum FlushMode {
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
    IndexLagsState,
    /// The applied index is stored right after the state, but in a separate transaction.
    IndexInSeparateTransaction,
    /// The result of an entry is that of the entry before.
    OlderResult,
    /// A restored state lacks the last word.
    RestoreDropsAWord,
    /// Queries do not see the transaction that is open.
    StaleRead,
}

impl OnDiskStore {
    fn machine_test(bug: Option<DiskBug>) -> MachineTest<Self> {
        Self::machine_test_with(bug, FlushMode::Unsupported)
    }

    fn machine_test_with(bug: Option<DiskBug>, flush_mode: FlushMode) -> MachineTest<Self> {
        let begin_run = move || {
            let disks = Disks::default();
            move |node| Self {
                node,
                working_state: disks.borrow().get(&node).cloned().unwrap_or_default(),
                disks: Rc::clone(&disks),
                bug,
                flush_mode,
            }
        };
        MachineTest::on_disk(begin_run, random_command)
            .compare_by(|on_disk| format!("{:?}", on_disk.working_state.store))
    }

    fn commit_transaction(&self) {
        let omits_index =
            matches!(self.bug, Some(DiskBug::IndexLagsState | DiskBug::IndexInSeparateTransaction));
        self.update_disk(|saved_state| {
            let previous_applied = saved_state.applied;
            saved_state.clone_from(&self.working_state);
            if omits_index {
                saved_state.applied = previous_applied;
            }
        });
        // The other bugs have few seeds, whose runs must not change.
        if matches!(self.bug, None | Some(DiskBug::IndexInSeparateTransaction)) {
            may_crash();
        }
        if self.bug == Some(DiskBug::IndexInSeparateTransaction) {
            self.update_disk(|saved_state| saved_state.applied = self.working_state.applied);
        }
    }

    /// Applies `change` as one transaction.
    fn update_disk(&self, change: impl FnOnce(&mut DiskState)) {
        change(self.disks.borrow_mut().entry(self.node).or_default());
    }
}

impl StateMachine for OnDiskStore {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        assert!(index > self.working_state.applied, "entry {index} is applied again");
        let result = self.working_state.store.apply(index, command);
        self.working_state.applied = index;
        self.working_state.results.insert(index, result.clone());
        if self.working_state.results.len() > 3 {
            self.working_state.results.pop_first();
        }
        if self.working_state.store.write_count.is_multiple_of(3) {
            self.commit_transaction();
        }
        result
    }

    fn applied(&self) -> Index {
        self.working_state.applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        match self.flush_mode {
            FlushMode::Unsupported => return None,
            FlushMode::Pretended => return Some(self.working_state.applied),
            FlushMode::Immediately => self.commit_transaction(),
            FlushMode::Lagging => {}
        }
        let disks = self.disks.borrow();
        Some(disks.get(&self.node).map_or(Index::ZERO, |saved_state| saved_state.applied))
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        let index = match self.bug {
            Some(DiskBug::OlderResult) => index.previous(),
            _ => index,
        };
        self.working_state.results.get(&index).cloned()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        self.working_state.store.is_read(body)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        if self.bug == Some(DiskBug::StaleRead) {
            let disks = self.disks.borrow();
            let saved_state = disks.get(&self.node).cloned().unwrap_or_default();
            return saved_state.store.read(applied, query);
        }
        self.working_state.store.read(applied, query)
    }

    type Snapshot = vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let mut chunks = vec![self.working_state.applied.0.to_string().into()];
        chunks.extend(self.working_state.store.snapshot());
        chunks.into_iter()
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let applied = chunks.next().ok_or("it does not say how far it is")?;
        let applied = str::from_utf8(&applied).ok().and_then(|text| text.parse().ok());
        self.working_state.store.restore(chunks)?;
        if self.bug == Some(DiskBug::RestoreDropsAWord) {
            self.working_state.store.words.pop_last();
        }
        self.working_state.applied = Index(applied.ok_or("no index")?);
        self.working_state.results.clear();
        self.commit_transaction();
        Ok(())
    }
}

#[test]
fn a_state_on_disk_has_each_command_applied_once() {
    let totals = OnDiskStore::machine_test(None).hold::<Raft>(tier_seeds(0..500));
    println!("{} events, {:?}, {:?}", totals.events, totals.snapshots, totals.checks);
    if is_long_tier() {
        assert!(totals.checks["replicas have the same state"] > 50_000);
        assert!(totals.checks[CRASH_CHECK_NAME] > 10);
    }
}

#[test]
fn replicas_on_disk_agree_whether_flushes_are_immediate_or_lag() {
    for flush_mode in [FlushMode::Immediately, FlushMode::Lagging] {
        let totals =
            OnDiskStore::machine_test_with(None, flush_mode).hold::<Raft>(tier_seeds(0..100));
        println!("{:?}, {:?}", totals.snapshots, totals.checks);
        if is_long_tier() {
            let (stored_count, received_count) = totals.snapshots;
            assert!(stored_count > 500 && received_count > 10, "{:?}", totals.snapshots);
        }
    }
}

#[test]
fn a_state_that_is_less_durable_than_it_reports_is_found_within_fifty_seeds() {
    let test = OnDiskStore::machine_test_with(None, FlushMode::Pretended);
    let violation = (0..50).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 50 seeds");
    assert!(violation.detail.contains("was truncated"), "{violation}");
}

const CRASH_CHECK_NAME: &str = "a state and its index survive a crash within `apply`";

/// This happens if the library that an integration test links is built without the call of
/// `may_crash`.
#[test]
fn the_crash_check_is_not_counted_without_a_may_crash_call() {
    let outcome = MachineTest::on_disk(|| |_| Store::default(), random_command).run::<Raft>(1);
    assert!(outcome.violation.is_none(), "{:?}", outcome.violation);
    assert_eq!(outcome.checks[CRASH_CHECK_NAME], 0);
}

#[test]
fn with_copies_restores_a_state_on_disk_from_each_snapshot() {
    let totals = OnDiskStore::machine_test(None).with_copies().hold::<Raft>(tier_seeds(0..100));
    if is_long_tier() {
        assert!(totals.checks["snapshots restore the state"] > 100);
    }
}

/// No node need be sent a snapshot for it.
#[test]
fn a_state_on_disk_that_restores_too_little_is_found_within_five_seeds() {
    let test = OnDiskStore::machine_test(Some(DiskBug::RestoreDropsAWord)).with_copies();
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    assert_eq!(violation.property, "snapshots restore the state", "{violation}");
}

#[test]
fn responses_that_lag_behind_the_state_are_found_within_a_hundred_seeds() {
    let test = OnDiskStore::machine_test(Some(DiskBug::StaleRead)).with_copies();
    let violation = (0..100).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 100 seeds");
    println!("{violation}");
    assert!(violation.detail.contains("the query `"), "{violation}");
}

/// The transaction must include both the state and its applied index, or a restart applies commands
/// again.
#[test]
fn a_state_stored_apart_from_its_index_is_found_within_five_seeds() {
    let test = OnDiskStore::machine_test(Some(DiskBug::IndexLagsState));
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    println!("{violation}");
    assert!(violation.property.contains("state"), "{violation}");
}

/// Crashes between two commands never show it.
#[test]
fn an_index_stored_just_after_the_state_is_found_within_twenty_seeds() {
    let test = OnDiskStore::machine_test(Some(DiskBug::IndexInSeparateTransaction));
    let violation = (0..20).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 20 seeds");
    println!("{violation}");
    assert!(violation.property.contains("state"), "{violation}");
}

/// A client that retries its call after a crash would get another call's result.
#[test]
fn a_wrong_result_after_a_restart_is_found_within_five_seeds() {
    let test = OnDiskStore::machine_test(Some(DiskBug::OlderResult));
    let violation = (0..5).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    println!("{violation}");
    assert!(violation.detail.contains("`applied_result`"), "{violation}");
}
