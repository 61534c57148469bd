//! Compares each fast method with the exhaustive search on thousands of small histories, both
//! correct and corrupted. Also tests large histories.

use super::tests::{assert_linearizable, at_ms, cas, get, mismatch, put, set_position, written};
use super::{Method, check, group_by_key, search, witness, zones};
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
    ms_before_effect: u64,
    ms_after_effect: u64,
    /// 0: unknown outcome, took effect. 1: unknown outcome, did not take effect. Otherwise the
    /// outcome is known.
    outcome_draw: u8,
    corruption_kind: u8,
    corruption_amount: u64,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..6u8, 0..25u64, 0..25u64, 0..10u8, 0..10u8, 0..4u64).prop_map(
        |(
            kind,
            ms_before_effect,
            ms_after_effect,
            outcome_draw,
            corruption_kind,
            corruption_amount,
        )| Step {
            kind,
            ms_before_effect,
            ms_after_effect,
            outcome_draw,
            corruption_kind,
            corruption_amount,
        },
    );
    proptest::collection::vec(step, 1..9)
}

/// The history of a correct register on which each step takes effect at a distinct time. With
/// `uses_log_positions`, positions count operations instead of versions.
fn build_history(
    steps: &[Step],
    has_conditional_writes: bool,
    uses_log_positions: bool,
) -> Vec<Entry> {
    let (mut version, mut value) = (0, String::new());
    let mut history = Vec::new();
    for (i, step) in steps.iter().enumerate() {
        let effective_at = 50 + 10 * i as u64;
        let span_ms = (effective_at - step.ms_before_effect, effective_at + step.ms_after_effect);
        let new_value = format!("v{i}");
        let takes_effect = step.outcome_draw != 1;
        let mut entry = match step.kind {
            0 | 4 | 5 => get(span_ms, version, &value),
            1 if has_conditional_writes && step.corruption_amount != 0 => {
                cas(span_ms, version, &new_value, written(version + 1))
            }
            2 if has_conditional_writes => {
                let expected_version = version + step.corruption_amount;
                if step.corruption_amount == 0 {
                    cas(span_ms, expected_version, &new_value, written(version + 1))
                } else {
                    cas(span_ms, expected_version, &new_value, mismatch(version))
                }
            }
            _ => put(span_ms, version + 1, &new_value),
        };
        if takes_effect && matches!(entry.outcome, Some(kv::Outcome::Written { .. })) {
            (version, value) = (version + 1, new_value);
        }
        if uses_log_positions {
            set_position(&mut entry, 3 * i as u64 + 3);
        }
        if step.outcome_draw < 2 {
            (entry.outcome, entry.returned) = (None, None);
        }
        history.push(entry);
    }
    history
}

fn corrupt(history: &mut [Entry], steps: &[Step]) {
    for (entry, step) in history.iter_mut().zip(steps) {
        match (step.corruption_kind, &mut entry.outcome) {
            (0, _) => entry.invoked = at_ms(50 + 20 * step.corruption_amount),
            (1, _) => {
                entry.invoked =
                    entry.invoked + core::time::Duration::from_millis(9 * step.corruption_amount)
            }
            (2, Some(kv::Outcome::Value { version, value, .. })) => {
                *version = Version(step.corruption_amount);
                *value = Bytes::from(format!("v{}", step.corruption_amount));
            }
            (3, Some(kv::Outcome::Written { version, .. })) => {
                version.0 = 1 + step.corruption_amount
            }
            (3, Some(kv::Outcome::Value { version, .. })) => version.0 = step.corruption_amount,
            (3, Some(kv::Outcome::Mismatch { version, .. })) => version.0 = step.corruption_amount,
            (4, Some(_)) => set_position(entry, 4 * step.corruption_amount),
            (5, outcome) => {
                *outcome = None;
                entry.returned = None;
            }
            _ => {}
        }
        if entry.returned.is_some_and(|returned| returned < entry.invoked) {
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
fn verdicts(history: &[Entry], fast_method: Method) -> Option<(Result<(), String>, bool)> {
    let ops_by_key = group_by_key(history).ok()?;
    let (_, ops) = ops_by_key.first()?;
    Some(match fast_method {
        Method::Zones => (zones::check(ops), search::check(ops, search::Spec::Values).is_ok()),
        _ => (witness::check(ops), search::check(ops, search::Spec::Versions).is_ok()),
    })
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn histories_of_a_correct_register_are_accepted(
        steps in steps(), has_conditional_writes: bool, uses_log_positions: bool,
    ) {
        let history = build_history(&steps, has_conditional_writes, uses_log_positions);
        prop_assert!(check(&history).is_ok(), "{:?}", check(&history));
    }

    #[test]
    fn zones_and_search_agree(steps in steps()) {
        let mut history = build_history(&steps, false, false);
        corrupt(&mut history, &steps);
        let Some((fast_verdict, is_accepted_by_search)) = verdicts(&history, Method::Zones) else { return Ok(()) };
        prop_assert_eq!(fast_verdict.is_ok(), is_accepted_by_search, "{:?}\n{:#?}", fast_verdict, history);
    }

    #[test]
    fn witness_and_search_agree(steps in steps(), has_conditional_writes: bool, uses_log_positions: bool) {
        let mut history = build_history(&steps, has_conditional_writes, uses_log_positions);
        corrupt(&mut history, &steps);
        let Some((fast_verdict, is_accepted_by_search)) = verdicts(&history, Method::Witness) else { return Ok(()) };
        prop_assert_eq!(fast_verdict.is_ok(), is_accepted_by_search, "{:?}\n{:#?}", fast_verdict, history);
    }
}

/// The properties above would prove nothing if all corrupted histories were accepted, or all were
/// rejected.
#[test]
fn mutated_histories_include_valid_and_invalid_ones() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::new(config());
    let mut verdict_counts = vec![[0; 2]; 2];
    for _ in 0..2_000 {
        let random_steps = steps().new_tree(&mut runner).expect("nothing is filtered").current();
        for (i, fast_method) in [Method::Zones, Method::Witness].into_iter().enumerate() {
            let mut history = build_history(&random_steps, i == 1, false);
            corrupt(&mut history, &random_steps);
            if let Some((verdict, _)) = verdicts(&history, fast_method) {
                verdict_counts[i][usize::from(verdict.is_ok())] += 1;
            }
        }
    }
    assert!(verdict_counts.iter().flatten().all(|count| *count > 200), "{verdict_counts:?}");
}

/// A correct history of `operation_count` operations by `client_count` clients on `key_count` keys.
fn large_history(
    operation_count: usize,
    client_count: usize,
    key_count: u64,
    has_conditional_writes: bool,
) -> Vec<Entry> {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand_pcg::Pcg64Mcg::seed_from_u64(1);
    let mut key_states = vec![(0u64, Bytes::new()); key_count as usize];
    let step_nanos = 1_000;
    (0..operation_count)
        .map(|i| {
            let effective_at = (i + client_count) as u64 * step_nanos;
            let max_offset_nanos = client_count as u64 * step_nanos / 2;
            let key = rng.random_range(0..key_count);
            let (version, value) = &mut key_states[key as usize];
            let (position, key_bytes) = (i as u64 + 1, Bytes::from(key.to_string()));
            let (operation, outcome) = if rng.random_bool(0.5) {
                let (version, value) = (Version(*version), value.clone());
                let outcome = kv::Outcome::Value { position, version, value };
                (kv::Operation::Get { key: key_bytes }, outcome)
            } else {
                let expected = Version(*version);
                *version += 1;
                *value = Bytes::from(i.to_string());
                let (key, value) = (key_bytes, value.clone());
                let version = Version(*version);
                let operation = if has_conditional_writes {
                    kv::Operation::CompareAndSet { key, expected, value }
                } else {
                    kv::Operation::Put { key, value }
                };
                (operation, kv::Outcome::Written { position, version })
            };
            Entry {
                client: (i % client_count) as u32,
                invoked: Time::from_nanos(effective_at - rng.random_range(0..max_offset_nanos)),
                returned: Some(Time::from_nanos(
                    effective_at + rng.random_range(0..max_offset_nanos),
                )),
                operation,
                outcome: Some(outcome),
            }
        })
        .collect()
}

/// A hundred thousand in a debug build, a million in a release build.
const OPERATION_COUNT: usize = if cfg!(debug_assertions) { 100_000 } else { 1_000_000 };

#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_operations_of_512_clients_are_checked_by_zones() {
    check_large_history(false);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn many_operations_of_512_clients_are_checked_by_witness() {
    check_large_history(true);
}

fn check_large_history(has_conditional_writes: bool) {
    for key_count in [1, 1_000] {
        let mut history = large_history(OPERATION_COUNT, 512, key_count, has_conditional_writes);
        let report = assert_linearizable(&history);
        assert_eq!(report.operations, OPERATION_COUNT);
        assert_eq!(report.witness as u64, if has_conditional_writes { key_count } else { 0 });
        // Make a single read stale.
        let last_read_index = history
            .iter()
            .rposition(|entry| matches!(entry.operation, kv::Operation::Get { .. }))
            .expect("half of them read");
        if let Some(kv::Outcome::Value { version, value, .. }) =
            &mut history[last_read_index].outcome
        {
            (*version, *value) = (Version(0), Bytes::new());
        }
        assert!(check(&history).is_err());
    }
}
