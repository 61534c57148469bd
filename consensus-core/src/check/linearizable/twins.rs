//! Compares each fast method with the exhaustive search on thousands of small histories, both
//! correct and corrupted. Also tests large histories.

use super::tests::{at, cas, get, mismatch, put, report, set_position, written};
use super::{Method, by_key, check, search, witness, zones};
use crate::{Time, check::Entry, contract::register::Version, kv};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

/// One operation of a random history. Steps are listed in the order in which they take effect.
#[derive(Clone, Debug)]
struct Step {
    kind: u8,
    before: u64,
    after: u64,
    /// 0: unknown outcome, took effect. 1: unknown outcome, did not take effect. Otherwise the
    /// outcome is known.
    outcome_draw: u8,
    corrupt: u8,
    corruption: u64,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..6u8, 0..25u64, 0..25u64, 0..10u8, 0..10u8, 0..4u64).prop_map(
        |(kind, before, after, outcome_draw, corrupt, corruption)| Step {
            kind,
            before,
            after,
            outcome_draw,
            corrupt,
            corruption,
        },
    );
    proptest::collection::vec(step, 1..9)
}

/// The history of a correct register on which each step takes effect at a distinct time. With
/// `log`, positions count operations instead of versions.
fn build(steps: &[Step], conditional: bool, log: bool) -> Vec<Entry> {
    let (mut version, mut value) = (0, String::new());
    let mut history = Vec::new();
    for (i, step) in steps.iter().enumerate() {
        let effective_at = 50 + 10 * i as u64;
        let span = (effective_at - step.before, effective_at + step.after);
        let new = format!("v{i}");
        let effective = step.outcome_draw != 1;
        let mut operation = match step.kind {
            0 | 4 | 5 => get(span, version, &value),
            1 if conditional && step.corruption != 0 => {
                cas(span, version, &new, written(version + 1))
            }
            2 if conditional => {
                let expected = version + step.corruption;
                if step.corruption == 0 {
                    cas(span, expected, &new, written(version + 1))
                } else {
                    cas(span, expected, &new, mismatch(version))
                }
            }
            _ => put(span, version + 1, &new),
        };
        if effective && matches!(operation.outcome, Some(kv::Outcome::Written { .. })) {
            (version, value) = (version + 1, new);
        }
        if log {
            set_position(&mut operation, 3 * i as u64 + 3);
        }
        if step.outcome_draw < 2 {
            (operation.outcome, operation.returned) = (None, None);
        }
        history.push(operation);
    }
    history
}

fn corrupt(history: &mut [Entry], steps: &[Step]) {
    for (entry, step) in history.iter_mut().zip(steps) {
        match (step.corrupt, &mut entry.outcome) {
            (0, _) => entry.invoked = at(50 + 20 * step.corruption),
            (1, _) => {
                entry.invoked =
                    entry.invoked + core::time::Duration::from_millis(9 * step.corruption)
            }
            (2, Some(kv::Outcome::Value { version, value, .. })) => {
                *version = Version(step.corruption);
                *value = Bytes::from(format!("v{}", step.corruption));
            }
            (3, Some(kv::Outcome::Written { version, .. })) => version.0 = 1 + step.corruption,
            (3, Some(kv::Outcome::Value { version, .. })) => version.0 = step.corruption,
            (3, Some(kv::Outcome::Mismatch { version, .. })) => version.0 = step.corruption,
            (4, Some(_)) => set_position(entry, 4 * step.corruption),
            (5, outcome) => {
                *outcome = None;
                entry.returned = None;
            }
            _ => {}
        }
        if entry
            .returned
            .is_some_and(|returned| returned < entry.invoked)
        {
            entry.returned = Some(entry.invoked);
        }
    }
}

fn config() -> Config {
    Config {
        cases: 4_000,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..Config::default()
    }
}

/// The verdicts of the fast method and of the search. `None` if the history is malformed.
fn verdicts(history: &[Entry], fast: Method) -> Option<(Result<(), String>, bool)> {
    let keys = by_key(history).ok()?;
    let (_, ops) = keys.first()?;
    Some(match fast {
        Method::Zones => (
            zones::check(ops),
            search::check(ops, search::Spec::Values).is_ok(),
        ),
        _ => (
            witness::check(ops),
            search::check(ops, search::Spec::Versions).is_ok(),
        ),
    })
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn histories_of_a_correct_register_are_accepted(
        steps in steps(), conditional: bool, log: bool,
    ) {
        let history = build(&steps, conditional, log);
        prop_assert!(check(&history).is_ok(), "{:?}", check(&history));
    }

    #[test]
    fn zones_and_search_agree(steps in steps()) {
        let mut history = build(&steps, false, false);
        corrupt(&mut history, &steps);
        let Some((fast, slow)) = verdicts(&history, Method::Zones) else { return Ok(()) };
        prop_assert_eq!(fast.is_ok(), slow, "{:?}\n{:#?}", fast, history);
    }

    #[test]
    fn witness_and_search_agree(steps in steps(), conditional: bool, log: bool) {
        let mut history = build(&steps, conditional, log);
        corrupt(&mut history, &steps);
        let Some((fast, slow)) = verdicts(&history, Method::Witness) else { return Ok(()) };
        prop_assert_eq!(fast.is_ok(), slow, "{:?}\n{:#?}", fast, history);
    }
}

/// The properties above would prove nothing if all corrupted histories were accepted, or all were
/// rejected.
#[test]
fn mutated_histories_include_valid_and_invalid_ones() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::new(config());
    let mut counts = vec![[0; 2]; 2];
    for _ in 0..2_000 {
        let drawn = steps()
            .new_tree(&mut runner)
            .expect("nothing is filtered")
            .current();
        for (i, fast) in [Method::Zones, Method::Witness].into_iter().enumerate() {
            let mut history = build(&drawn, i == 1, false);
            corrupt(&mut history, &drawn);
            if let Some((fast, _)) = verdicts(&history, fast) {
                counts[i][usize::from(fast.is_ok())] += 1;
            }
        }
    }
    assert!(
        counts.iter().flatten().all(|count| *count > 200),
        "{counts:?}"
    );
}

/// A correct history of `count` operations by `clients` clients on `keys` keys.
fn large(count: usize, clients: usize, keys: u64, conditional: bool) -> Vec<Entry> {
    use rand::{RngExt, SeedableRng};
    let mut random = rand_pcg::Pcg64Mcg::seed_from_u64(1);
    let mut versions = vec![(0u64, Bytes::new()); keys as usize];
    let step = 1_000;
    (0..count)
        .map(|i| {
            let effective_at = (i + clients) as u64 * step;
            let reach = clients as u64 * step / 2;
            let key = random.random_range(0..keys);
            let (version, value) = &mut versions[key as usize];
            let (position, name) = (i as u64 + 1, Bytes::from(key.to_string()));
            let (operation, outcome) = if random.random_bool(0.5) {
                let (version, value) = (Version(*version), value.clone());
                let outcome = kv::Outcome::Value {
                    position,
                    version,
                    value,
                };
                (kv::Operation::Get { key: name }, outcome)
            } else {
                let expected = Version(*version);
                *version += 1;
                *value = Bytes::from(i.to_string());
                let (key, value) = (name, value.clone());
                let version = Version(*version);
                let operation = if conditional {
                    kv::Operation::CompareAndSet {
                        key,
                        expected,
                        value,
                    }
                } else {
                    kv::Operation::Put { key, value }
                };
                (operation, kv::Outcome::Written { position, version })
            };
            Entry {
                client: (i % clients) as u32,
                invoked: Time::from_nanos(effective_at - random.random_range(0..reach)),
                returned: Some(Time::from_nanos(
                    effective_at + random.random_range(0..reach),
                )),
                operation,
                outcome: Some(outcome),
            }
        })
        .collect()
}

/// A hundred thousand in a debug build, a million in a release build.
const OPERATION_COUNT: usize = if cfg!(debug_assertions) {
    100_000
} else {
    1_000_000
};

#[test]
fn many_operations_of_512_clients_are_checked_by_zones() {
    check_large_history(false);
}

#[test]
fn many_operations_of_512_clients_are_checked_by_witness() {
    check_large_history(true);
}

fn check_large_history(conditional: bool) {
    for keys in [1, 1_000] {
        let mut history = large(OPERATION_COUNT, 512, keys, conditional);
        let report = report(&history);
        assert_eq!(report.operations, OPERATION_COUNT);
        assert_eq!(report.witness as u64, if conditional { keys } else { 0 });
        // Make a single read stale.
        let read = history
            .iter()
            .rposition(|entry| matches!(entry.operation, kv::Operation::Get { .. }))
            .expect("half of them read");
        if let Some(kv::Outcome::Value { version, value, .. }) = &mut history[read].outcome {
            (*version, *value) = (Version(0), Bytes::new());
        }
        assert!(check(&history).is_err());
    }
}
