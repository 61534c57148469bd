//! Named examples of histories that are not linearizable, and of histories that only appear not to
//! be.

use super::{Method, Report, check, check_versions, group_by_key, search, select_method};
use crate::{Time, check::Entry, contract::register::Version, kv};
use alloc::{string::ToString, vec};
use bytes::Bytes;

const KEY: Bytes = Bytes::from_static(b"k");

pub(super) fn at_ms(milliseconds: u64) -> Time {
    Time::from_nanos(milliseconds * 1_000_000)
}

fn entry(span_ms: (u64, u64), operation: kv::Operation, outcome: kv::Outcome) -> Entry {
    Entry {
        client: span_ms.0 as u32,
        invoked: at_ms(span_ms.0),
        returned: Some(at_ms(span_ms.1)),
        operation,
        outcome: Some(outcome),
    }
}

pub(super) fn get(span_ms: (u64, u64), version: u64, value: &str) -> Entry {
    let outcome = kv::Outcome::Value {
        position: version,
        version: Version(version),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    entry(span_ms, kv::Operation::Get { key: KEY }, outcome)
}

pub(super) fn written(version: u64) -> kv::Outcome {
    kv::Outcome::Written { position: version, version: Version(version) }
}

pub(super) fn mismatch(version: u64) -> kv::Outcome {
    kv::Outcome::Mismatch { position: version, version: Version(version) }
}

fn put_operation(value: &str) -> kv::Operation {
    kv::Operation::Put { key: KEY, value: Bytes::copy_from_slice(value.as_bytes()) }
}

fn cas_operation(expected_version: u64, value: &str) -> kv::Operation {
    kv::Operation::CompareAndSet {
        key: KEY,
        expected: Version(expected_version),
        value: Bytes::copy_from_slice(value.as_bytes()),
    }
}

pub(super) fn put(span_ms: (u64, u64), version: u64, value: &str) -> Entry {
    entry(span_ms, put_operation(value), written(version))
}

pub(super) fn cas(
    span_ms: (u64, u64),
    expected_version: u64,
    value: &str,
    outcome: kv::Outcome,
) -> Entry {
    entry(span_ms, cas_operation(expected_version, value), outcome)
}

fn unknown_entry(invoked_ms: u64, operation: kv::Operation) -> Entry {
    Entry {
        client: invoked_ms as u32,
        invoked: at_ms(invoked_ms),
        returned: None,
        operation,
        outcome: None,
    }
}

pub(super) fn set_position(entry: &mut Entry, new_position: u64) {
    if let Some(
        kv::Outcome::Value { position, .. }
        | kv::Outcome::Written { position, .. }
        | kv::Outcome::Mismatch { position, .. },
    ) = &mut entry.outcome
    {
        *position = new_position;
    }
}

pub(super) fn assert_linearizable(history: &[Entry]) -> Report {
    check(history).expect("the history is linearizable")
}

#[track_caller]
fn assert_rejected(history: &[Entry], expected_text: &str) {
    let error = check(history).expect_err("no order explains this").to_string();
    assert!(error.contains(expected_text), "{error}");
    for (_, ops) in group_by_key(history).expect("the operations are well-formed") {
        let spec = if select_method(&ops) == Method::Zones {
            search::Spec::Values
        } else {
            search::Spec::Versions
        };
        assert!(search::check(&ops, spec).is_err(), "the search accepts it");
    }
}

#[test]
fn concurrent_operations_may_take_effect_in_either_order() {
    for (version_a, version_b, last_value) in [(1, 2, "b"), (2, 1, "a")] {
        let writes = [put((0, 10), version_a, "a"), put((0, 10), version_b, "b")];
        assert_linearizable(&[&writes[..], &[get((20, 30), 2, last_value)]].concat());
    }
}

/// The second write reused the version of the first, which no client had read.
#[test]
fn a_lost_write_that_was_overwritten_is_seen_by_its_version() {
    let history_with =
        |version| [put((0, 10), 1, "a"), put((20, 30), version, "b"), get((40, 50), version, "b")];
    assert_linearizable(&history_with(1));
    let error = check_versions(&history_with(1)).expect_err("two writes made version 1");
    assert!(error.detail.contains("one version, two writes"), "{error}");
    assert_eq!(check_versions(&history_with(2)), Ok(()));
}

#[test]
fn a_stale_read_is_rejected() {
    assert_rejected(
        &[put((0, 1), 1, "a"), put((2, 3), 2, "b"), get((4, 5), 1, "a")],
        "within that time",
    );
}

#[test]
fn a_read_that_goes_back_behind_another_read_is_rejected() {
    // Both overlap the write, but the first read has seen it.
    assert_rejected(
        &[put((0, 1), 1, "a"), put((2, 20), 2, "b"), get((3, 4), 2, "b"), get((5, 6), 1, "a")],
        "within that time",
    );
}

#[test]
fn a_lost_write_is_rejected() {
    assert_rejected(&[put((0, 1), 1, "a"), get((2, 3), 0, "")], "nothing is written until");
}

#[test]
fn a_read_of_a_value_never_written_is_rejected() {
    assert_rejected(&[put((0, 1), 1, "a"), get((2, 3), 2, "b")], "nobody ever wrote");
}

/// For example, the value of a first write that is not committed yet.
#[test]
fn a_value_with_the_version_of_an_unwritten_key_is_rejected() {
    for history in [vec![get((0, 1), 0, "a")], vec![put((0, 5), 1, "a"), get((0, 1), 0, "a")]] {
        let error = check(&history).expect_err("an unwritten key has no value");
        assert!(error.detail.contains("with version 0"), "{error}");
    }
}

#[test]
fn a_read_from_the_future_is_rejected() {
    assert_rejected(&[get((0, 1), 1, "a"), put((2, 3), 1, "a")], "from the future");
}

#[test]
fn a_write_that_takes_effect_twice_is_rejected() {
    assert_rejected(
        &[
            put((0, 1), 1, "a"),
            get((2, 3), 1, "a"),
            put((4, 5), 2, "b"),
            get((6, 7), 2, "b"),
            get((8, 9), 3, "a"),
        ],
        "within that time",
    );
}

#[test]
fn a_split_brain_is_rejected() {
    // Split brain: each half is consistent on its own.
    assert_rejected(
        &[
            put((0, 5), 1, "left"),
            put((0, 5), 1, "right"),
            get((6, 7), 1, "left"),
            get((6, 7), 1, "right"),
            get((8, 9), 1, "left"),
            get((8, 9), 1, "right"),
        ],
        "within that time",
    );
}

#[test]
fn an_unknown_write_may_take_effect_late_or_never() {
    let write = unknown_entry(0, put_operation("a"));
    assert_eq!(assert_linearizable(&[write.clone(), get((5, 6), 0, "")]).unknown, 1);
    assert_linearizable(&[write.clone(), get((5, 6), 0, ""), get((7, 8), 1, "a")]);
    assert_rejected(
        &[write.clone(), get((5, 6), 1, "a"), put((7, 8), 2, "b"), get((9, 10), 3, "a")],
        "within that time",
    );
    assert_rejected(
        &[get((0, 1), 1, "b"), unknown_entry(5, put_operation("b"))],
        "from the future",
    );
    // The client gave up at 3 without an outcome: the write still counts as unknown.
    let abandoned_write = Entry { returned: Some(at_ms(3)), ..write };
    assert_linearizable(&[abandoned_write, get((5, 6), 0, ""), get((7, 8), 1, "a")]);
}

#[test]
fn one_version_taken_by_two_conditional_writes_is_rejected() {
    assert_rejected(
        &[put((0, 1), 1, "a"), cas((2, 5), 1, "b", written(2)), cas((2, 5), 1, "c", written(2))],
        "one version, two writes",
    );
    assert_rejected(
        &[put((0, 1), 1, "a"), cas((2, 5), 1, "b", written(2)), cas((2, 5), 1, "c", written(3))],
        "the newest is v2",
    );
}

#[test]
fn a_conditional_write_that_fails_on_its_own_expectation_is_rejected() {
    let error = check(&[put((0, 1), 1, "a"), cas((2, 3), 1, "b", mismatch(1))])
        .expect_err("version 1 is version 1");
    assert!(error.detail.contains("is told that version 1 is not"));
}

#[test]
fn conditional_write_that_fails_on_a_stale_version_is_a_violation() {
    assert_rejected(
        &[
            cas((0, 1), 0, "a", written(1)),
            cas((2, 3), 1, "b", written(2)),
            cas((4, 5), 2, "c", mismatch(1)),
        ],
        "claims to come after",
    );
}

#[test]
fn a_lost_conditional_write_is_rejected() {
    assert_rejected(
        &[cas((0, 1), 0, "a", written(1)), cas((2, 3), 1, "b", written(2)), get((4, 5), 1, "a")],
        "claims to come after",
    );
}

#[test]
fn another_value_under_the_same_version_is_rejected() {
    assert_rejected(&[cas((0, 1), 0, "a", written(1)), get((2, 3), 1, "z")], "is another value");
}

#[test]
fn version_that_was_never_written_is_a_violation() {
    assert_rejected(
        &[cas((0, 1), 0, "a", written(1)), cas((2, 3), 2, "b", written(3))],
        "nobody wrote it",
    );
}

#[test]
fn unknown_conditional_write_explains_its_observed_effect() {
    let unknown_write = unknown_entry(2, cas_operation(1, "b"));
    let first_write = cas((0, 1), 0, "a", written(1));
    // A later response reveals the unknown write by its value, by its version alone, or not at all.
    assert_linearizable(&[first_write.clone(), unknown_write.clone(), get((4, 5), 2, "b")]);
    assert_linearizable(&[
        first_write.clone(),
        unknown_write.clone(),
        cas((4, 5), 2, "c", written(3)),
    ]);
    assert_linearizable(&[
        first_write.clone(),
        unknown_write.clone(),
        cas((4, 5), 1, "c", written(2)),
    ]);
    // The unknown write expected version 1, so it cannot have followed version 2.
    assert_rejected(
        &[first_write, cas((1, 2), 1, "c", written(2)), unknown_write, get((4, 5), 3, "b")],
        "the newest is v2",
    );
}

#[test]
fn positions_in_a_log_need_not_be_dense_but_must_agree_with_time() {
    let at_position = |position, mut entry: Entry| {
        set_position(&mut entry, position);
        entry
    };
    let valid_history = [
        at_position(10, cas((0, 1), 0, "a", written(1))),
        at_position(10, get((2, 3), 1, "a")),
        at_position(15, get((2, 3), 1, "a")),
        at_position(17, cas((4, 5), 7, "x", mismatch(1))),
        at_position(20, cas((6, 7), 1, "b", written(2))),
    ];
    assert_eq!(assert_linearizable(&valid_history).witness, 1);
    let mut invalid_history = valid_history.clone();
    invalid_history[4] = at_position(16, invalid_history[4].clone());
    assert_rejected(&invalid_history, "by its version it stands at 18 or later");
    let mut invalid_history = valid_history;
    invalid_history[1] = at_position(9, invalid_history[1].clone());
    assert_rejected(&invalid_history, "by its version it stands at 10 or later");
}

#[test]
fn response_of_the_wrong_kind_is_a_violation() {
    let error = check(&[entry((0, 1), put_operation("a"), mismatch(3))])
        .expect_err("a blind write cannot mismatch");
    assert!(error.detail.contains("is told"), "{error}");
}

#[test]
fn keys_are_checked_separately_and_leader_queries_are_ignored() {
    let mut other_key_write = put((0, 1), 1, "a");
    other_key_write.operation =
        kv::Operation::Put { key: Bytes::from_static(b"other"), value: Bytes::from_static(b"a") };
    let leader_query =
        entry((0, 1), kv::Operation::WhoLeads {}, kv::Outcome::Leader { node: crate::NodeId(1) });
    let report = assert_linearizable(&[other_key_write, get((2, 3), 0, ""), leader_query]);
    assert_eq!((report.operations, report.keys, report.zones), (2, 2, 2));
}
