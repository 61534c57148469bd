//! Application state machines in the simulator: correct ones pass, and planted bugs are found.
#![allow(clippy::unwrap_used)]

mod on_disk;

use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine,
    runtime::Shared,
    sim::{
        Chance, MachineTest, Settings, run_machine,
        suite::{is_long_tier, tier_seeds},
    },
};
use raft::Raft;
use std::{
    cell::Cell,
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
    time::Duration,
    vec,
};

/// A store of words, in which a planted bug shows only under some orders of events.
#[derive(Clone, Debug, Default)]
struct Store {
    words: BTreeMap<String, String>,
    write_count: u64,
    bug: Option<Bug>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// The last word is missing from every snapshot.
    SnapshotDropsAnEntry,
    /// A counter that results reveal is missing from every snapshot, and so from the state
    /// comparison.
    SnapshotDropsACounter,
    /// Eviction depends on the iteration order of a hash table.
    HashOrder,
    /// The state is the same everywhere, but the order of a snapshot is that of a hash table.
    HashOrderInSnapshots,
    /// A query makes it panic.
    PanicsAtQueries,
}

impl Store {
    fn with_bug(bug: Bug) -> Self {
        Self { bug: Some(bug), ..Self::default() }
    }

    fn key_to_evict(&self) -> Option<String> {
        if self.bug != Some(Bug::HashOrder) {
            return self.words.keys().next().cloned();
        }
        #[expect(clippy::disallowed_types, reason = "this is the planted bug")]
        let hashed_keys: std::collections::HashSet<_> = self.words.keys().cloned().collect();
        hashed_keys.into_iter().next()
    }
}

impl StateMachine for Store {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let command = str::from_utf8(command).unwrap();
        self.write_count += 1;
        let (key, value) = command.split_once('=').unwrap();
        self.words.insert(key.into(), value.into());
        if self.words.len() > 5 {
            let evicted_key = self.key_to_evict().unwrap();
            self.words.remove(&evicted_key);
        }
        format!("write {}", self.write_count).into()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        !body.contains(&b'=')
    }

    fn read(&self, _: Index, query: &[u8]) -> Bytes {
        assert!(self.bug != Some(Bug::PanicsAtQueries), "the planted bug is triggered");
        let value = self.words.get(str::from_utf8(query).unwrap());
        value.cloned().unwrap_or_default().into()
    }

    type Snapshot = vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let mut words = self.words.clone();
        if self.bug == Some(Bug::SnapshotDropsAnEntry) {
            words.pop_last();
        }
        let write_count = match self.bug {
            Some(Bug::SnapshotDropsACounter) => 0,
            _ => self.write_count,
        };
        let words = words.into_iter().map(|(k, v)| format!("{k}={v}").into());
        let mut chunks: Vec<Bytes> = vec![write_count.to_string().into()];
        if self.bug == Some(Bug::HashOrderInSnapshots) {
            #[expect(clippy::disallowed_types, reason = "this is the planted bug")]
            let hashed_words: std::collections::HashSet<Bytes> = words.collect();
            chunks.extend(hashed_words);
        } else {
            chunks.extend(words);
        }
        chunks.into_iter()
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let text = |chunk: Bytes| String::from_utf8(chunk.into()).map_err(|_| "no text");
        let write_count = text(chunks.next().ok_or("no counter")?)?;
        self.write_count = write_count.parse().map_err(|_| "no number")?;
        self.words.clear();
        for chunk in chunks {
            let chunk = text(chunk)?;
            let (key, value) = chunk.split_once('=').ok_or("no word")?;
            self.words.insert(key.into(), value.into());
        }
        Ok(())
    }
}

/// Writes, and one read in four.
fn random_command(rng: &mut Chance) -> Vec<u8> {
    let key = rng.below(12);
    match rng.below(4) {
        0 => format!("{key}").into(),
        _ => format!("{key}={}", rng.below(1_000)).into(),
    }
}

#[test]
fn a_correct_state_machine_passes_random_seeds() {
    let totals = run_machine::<Raft, Store>(tier_seeds(0..1_000), random_command);
    println!("{} events, {:?}, {:?}", totals.events, totals.snapshots, totals.checks);
    if is_long_tier() {
        assert!(totals.snapshots.0 > 1_000 && totals.snapshots.1 > 100, "{:?}", totals.snapshots);
        assert!(totals.checks["replicas have the same state"] > 100_000);
        assert!(totals.checks["snapshots restore the state"] > 1_000);
    }
}

#[test]
fn a_shared_state_passes_the_same_checks_as_an_unshared_state() {
    let unshared_totals = run_machine::<Raft, Store>(tier_seeds(0..20), random_command);
    let shared_totals = run_machine::<Raft, Shared<Store>>(tier_seeds(0..20), random_command);
    assert_eq!(shared_totals.checks, unshared_totals.checks);
}

/// The first of `seed_count` that finds the bug, and its report.
fn first_failure(bug: Bug, seed_count: u64) -> (u64, String) {
    let test = MachineTest::new(move |_| Store::with_bug(bug), random_command);
    let violation =
        (0..seed_count).find_map(|seed| Some((seed, test.run::<Raft>(seed).violation?)));
    let (seed, violation) =
        violation.unwrap_or_else(|| panic!("{bug:?} survives {seed_count} seeds"));
    println!("{bug:?}, seed {seed}: {violation}");
    (seed, violation.to_string())
}

#[test]
fn a_snapshot_that_drops_an_entry_is_found_within_five_seeds() {
    let (_, report) = first_failure(Bug::SnapshotDropsAnEntry, 5);
    assert!(report.starts_with("snapshots restore the state: node "), "{report}");
    assert!(report.contains("snapshot at entry "), "{report}");
}

/// States are compared through their snapshots, so only a later result shows the bug.
#[test]
fn state_missing_from_every_snapshot_is_found_within_five_seeds() {
    let (_, report) = first_failure(Bug::SnapshotDropsACounter, 5);
    assert!(report.contains("the result of entry "), "{report}");
    // Otherwise the message would point users to `apply`.
    assert!(report.contains("snapshot"), "{report}");
}

#[test]
fn a_command_that_depends_on_hash_order_is_found_within_five_seeds() {
    // Whichever differs first: another node, or a copy of its own.
    let (_, report) = first_failure(Bug::HashOrder, 5);
    assert!(report.contains("entry ") && report.contains(" node "), "{report}");
}

/// This is harmless if nothing depends on the order, so the message names the remedy.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn snapshots_in_hash_order_fail_with_a_hint_and_pass_when_states_are_shown_as_text() {
    let (_, report) = first_failure(Bug::HashOrderInSnapshots, 5);
    assert!(
        report.contains("`BTreeMap`") && report.contains("`MachineTest::compare_by`"),
        "{report}"
    );
    let test = MachineTest::new(|_| Store::with_bug(Bug::HashOrderInSnapshots), random_command);
    let totals = test.compare_by(|store| format!("{:?}", store.words)).hold::<Raft>(0..20);
    assert!(totals.checks["replicas have the same state"] > 100);
}

/// A real node rejects such a query and continues. It is recognized by its tokio runtime, which a
/// test may have too.
#[test]
fn a_query_at_which_the_application_panics_is_found_inside_a_runtime_too() {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.build().unwrap();
    let failure_outside_runtime = first_failure(Bug::PanicsAtQueries, 5);
    let _runtime_guard = runtime.enter();
    let failure_in_runtime = first_failure(Bug::PanicsAtQueries, 5);
    assert!(failure_in_runtime.1.starts_with("panic: node "), "{}", failure_in_runtime.1);
    assert!(
        failure_in_runtime.1.contains("the planted bug is triggered"),
        "{}",
        failure_in_runtime.1
    );
    assert_eq!(failure_in_runtime, failure_outside_runtime);
}

/// Counts how often each word was written. Its snapshots are not frozen: they share the words, which change while they
/// are read.
#[derive(Default)]
struct UnfrozenCounts(Arc<Mutex<BTreeMap<String, u64>>>);

impl StateMachine for UnfrozenCounts {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let word = str::from_utf8(command).unwrap().to_owned();
        let mut words = self.0.lock().unwrap();
        let count = words.entry(word).or_default();
        *count += 1;
        count.to_string().into()
    }

    type Snapshot = Box<dyn Iterator<Item = Bytes> + Send>;

    fn snapshot(&self) -> Self::Snapshot {
        let (words, mut last_word) = (Arc::clone(&self.0), String::new());
        Box::new(std::iter::from_fn(move || {
            let words = words.lock().unwrap();
            let remaining_range = (Excluded(last_word.clone()), Unbounded);
            let (word, count) = words.range(remaining_range).next()?;
            last_word.clone_from(word);
            Some(format!("{word}={count}").into())
        }))
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let mut words = BTreeMap::new();
        for chunk in chunks {
            let text = str::from_utf8(&chunk).map_err(|_| "no text")?;
            let (word, count) = text.split_once('=').ok_or("no word")?;
            words.insert(word.into(), count.parse().map_err(|_| "no number")?);
        }
        self.0 = Arc::new(Mutex::new(words));
        Ok(())
    }
}

#[test]
fn a_snapshot_that_changes_while_it_is_read_is_found_within_ten_seeds() {
    let test = MachineTest::new(
        |_| UnfrozenCounts::default(),
        |rng| format!("word {}", rng.below(12)).into(),
    );
    let violation = (0..10).find_map(|seed| test.run::<Raft>(seed).violation);
    let violation = violation.expect("it survives 10 seeds");
    println!("{violation}");
    assert!(violation.property.contains("state"), "{violation}");
}

/// Reports the leader itself, without using the log.
#[derive(Default)]
struct LeaderReporter(Store);

const LEADER_QUERY: &[u8] = b"leader=?";

impl StateMachine for LeaderReporter {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        assert_ne!(command, LEADER_QUERY, "it is no command");
        self.0.apply(index, command)
    }

    fn who_leads(&self, body: &[u8], leader: Option<NodeId>) -> Option<Bytes> {
        (body == LEADER_QUERY).then(|| format!("{leader:?}").into())
    }

    type Snapshot = vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0.restore(chunks)
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_query_for_the_leader_is_served_as_at_a_real_node() {
    let totals = run_machine::<Raft, LeaderReporter>(0..20, |rng| match rng.below(3) {
        0 => LEADER_QUERY.into(),
        _ => format!("{}=1", rng.below(12)).into(),
    });
    assert!(totals.checks["replicas have the same state"] > 100);
}

#[test]
fn a_failure_names_the_seed_and_the_smallest_run() {
    let test = MachineTest::new(|_| Store::with_bug(Bug::SnapshotDropsAnEntry), random_command);
    let test = test.compare_by(|store| format!("{:?}", store.words));
    let panic_result = catch_unwind(AssertUnwindSafe(|| test.hold::<Raft>(0..5)));
    let panic_message = *panic_result.unwrap_err().downcast::<String>().unwrap();
    println!("{panic_message}");
    assert!(panic_message.contains("replay it with raft and the seeds "), "{panic_message}");
    assert!(panic_message.contains(" operations and the faults ["), "{panic_message}");
}

/// Minimising begins with the same run again, and ends with one.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_failure_that_does_not_repeat_is_not_called_minimal() {
    for failing_run_count in [1, 2] {
        let run_count = Cell::new(0);
        let begin_run = move || {
            run_count.set(run_count.get() + 1);
            let bug = (run_count.get() <= failing_run_count).then_some(Bug::PanicsAtQueries);
            move |_| Store { bug, ..Store::default() }
        };
        let test = MachineTest::on_disk(begin_run, |_| b"a query".to_vec());
        let panic_result = catch_unwind(AssertUnwindSafe(|| test.hold::<Raft>(0..1)));
        let panic_message = *panic_result.unwrap_err().downcast::<String>().unwrap();
        assert!(panic_message.contains("the order of a hash table"), "{panic_message}");
        assert!(!panic_message.contains("are enough"), "{panic_message}");
    }
}

/// Treats every command as a query.
#[derive(Default)]
struct ReadsOnly(Store);

impl StateMachine for ReadsOnly {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.0.apply(index, command)
    }

    fn is_read(&self, _: &[u8]) -> bool {
        true
    }

    fn read(&self, _: Index, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    type Snapshot = vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0.restore(chunks)
    }
}

#[test]
#[should_panic(expected = "never checked: replicas have the same state")]
fn a_state_machine_to_which_nothing_is_applied_does_not_pass() {
    run_machine::<Raft, ReadsOnly>(0..3, random_command);
}

/// The group also makes no progress, but the violation names the real cause.
#[test]
fn commands_that_are_always_rejected_are_named() {
    let settings = Settings {
        safety: Duration::from_secs(1),
        liveness: Duration::from_secs(1),
        ..Settings::default()
    };
    let test = MachineTest::new(|_| Store::default(), |_| vec![b'='; 2 << 20]).settings(settings);
    let violation = test.run::<Raft>(1).violation.unwrap();
    assert_eq!(violation.property, "commands");
    assert!(violation.detail.contains("too large"), "{violation}");
}

#[test]
fn a_panic_names_the_command_that_caused_it() {
    let test = MachineTest::new(|_| Store::default(), |_| b"no = \xff".to_vec());
    let violation = test.run::<Raft>(1).violation.unwrap();
    assert_eq!(violation.property, "panic");
    assert!(violation.detail.contains(r"`no = \xff`"), "{violation}");
}
