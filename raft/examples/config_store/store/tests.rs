use super::*;
use consensus_core::Epoch;
use proptest::prelude::*;

fn execute(store: &mut Store, index: u64, operation: &Operation) -> Outcome {
    let response = store.apply(Index(index), &encode(operation));
    Outcome::decode(response).expect("just written")
}

fn tick(term: u64, leader_time: u64) -> Operation {
    let epoch = Epoch::of_term(term);
    Operation::Tick { tick: Tick { epoch, led: leader_time } }
}

fn restored(store: &Store) -> Store {
    let mut restored = Store::default();
    restored.restore(store.snapshot()).expect("just written");
    restored
}

#[test]
fn key_is_kept_if_its_lease_overflows_the_clock() {
    let mut store = Store::default();
    execute(&mut store, 1, &tick(1, 0));
    execute(&mut store, 2, &tick(1, 5));
    let grant_outcome = execute(&mut store, 3, &Operation::Grant { ttl: u64::MAX });
    assert_eq!(grant_outcome, Outcome::Lease { lease: 3 });
    let put = Operation::Put { key: "a".into(), value: "1".into(), lease: Some(3) };
    execute(&mut store, 4, &put);
    let renewal_outcome = execute(&mut store, 5, &Operation::KeepAlive { lease: 3 });
    assert_eq!(renewal_outcome, Outcome::Lease { lease: 3 });
    execute(&mut store, 6, &tick(1, u64::MAX));
    let mut store = restored(&store);
    let get = Operation::Get { key: "a".into() };
    assert!(matches!(execute(&mut store, 7, &get), Outcome::Value { .. }));
}

/// The client starts the lease when it sends the request, which may be just before a tick.
#[test]
fn lease_lasts_its_full_duration_after_grant_or_renewal() {
    let mut store = Store::default();
    execute(&mut store, 1, &tick(1, 0));
    execute(&mut store, 2, &tick(1, 100));
    // At 199.
    execute(&mut store, 3, &Operation::Grant { ttl: 1_000 });
    execute(&mut store, 4, &tick(1, 1_100));
    // At 1198.
    let keep_alive = Operation::KeepAlive { lease: 3 };
    assert_eq!(execute(&mut store, 5, &keep_alive), Outcome::Lease { lease: 3 });
    let mut store = restored(&store);
    // A former leader wrote this tick before the command.
    execute(&mut store, 6, &tick(2, 0));
    execute(&mut store, 7, &Operation::Grant { ttl: 1_000 });
    execute(&mut store, 8, &tick(1, 1_150));
    execute(&mut store, 9, &tick(2, 90));
    execute(&mut store, 10, &tick(2, 1_090));
    let keep_alive = Operation::KeepAlive { lease: 7 };
    assert_eq!(execute(&mut store, 11, &keep_alive), Outcome::Lease { lease: 7 });
    execute(&mut store, 12, &tick(2, 2_000));
    execute(&mut store, 13, &tick(2, 3_001));
    assert_eq!(execute(&mut store, 14, &keep_alive), Outcome::Missing {});
}

/// Every replica must reach the same state, even from a log written by an earlier version.
#[test]
fn lease_in_an_old_log_keeps_its_expiry() {
    let mut store = Store::default();
    execute(&mut store, 1, &tick(1, 100));
    execute(&mut store, 2, &Operation::EarlierGrant { ttl: 1_000 });
    let keep_alive = Operation::EarlierKeepAlive { lease: 2 };
    execute(&mut store, 3, &tick(1, 1_099));
    assert_eq!(execute(&mut store, 4, &keep_alive), Outcome::Lease { lease: 2 });
    execute(&mut store, 5, &tick(1, 2_098));
    assert!(store.leases.contains_key(&2));
    execute(&mut store, 6, &tick(1, 2_099));
    assert_eq!(execute(&mut store, 7, &keep_alive), Outcome::Missing {});
}

#[test]
fn overwritten_values_do_not_fill_the_memory() {
    let mut store = Store::default();
    for index in 1..=100 {
        let put = Operation::Put { key: "a".into(), value: vec![0; 1 << 20].into(), lease: None };
        execute(&mut store, index, &put);
    }
    let mut store = restored(&store);
    let snapshot_bytes: usize = store.snapshot().map(|piece| piece.len()).sum();
    assert!(snapshot_bytes < 32 << 20, "{snapshot_bytes}");
    let watch = |after| Operation::Watch { prefix: "a".into(), after };
    let old_watch_outcome = execute(&mut store, 101, &watch(50));
    assert_eq!(old_watch_outcome, Outcome::Forgotten { revision: 100 });
    let recent_watch_outcome = execute(&mut store, 102, &watch(99));
    assert!(matches!(recent_watch_outcome, Outcome::Changes { changes, .. } if changes.len() == 1));
}

fn put(store: &mut Store, index: u64, key: &'static str, lease: u64) {
    let put = Operation::Put { key: key.into(), value: "1".into(), lease: Some(lease) };
    assert_eq!(execute(store, index, &put), Outcome::Done { revision: index });
}

/// Other nodes may run an earlier version, which scanned the keys once per lease.
#[test]
fn keys_that_expire_together_are_ordered_by_lease_then_key() {
    let mut store = Store::default();
    execute(&mut store, 1, &tick(1, 0));
    for lease in [2, 3, 4] {
        let ttl = if lease == 4 { 9_000 } else { 100 };
        execute(&mut store, lease, &Operation::Grant { ttl });
    }
    for (index, key, lease) in [(5, "d", 2), (6, "b", 3), (7, "a", 3), (8, "c", 2), (9, "e", 4)] {
        put(&mut store, index, key, lease);
    }
    execute(&mut store, 10, &tick(1, 1));
    execute(&mut store, 11, &tick(1, 200));
    let watch = Operation::Watch { prefix: Bytes::new(), after: 10 };
    let Outcome::Changes { changes, .. } = execute(&mut store, 12, &watch) else {
        panic!("expected the complete history");
    };
    let expected = ["c", "d", "a", "b"].map(|key| (Bytes::from(key), None));
    assert_eq!(changes, expected);
    assert_eq!(store.leases.keys().collect::<Vec<_>>(), [&4]);
}

#[test]
fn state_larger_than_one_response_is_listed_in_pages() {
    let mut store = Store::default();
    for index in 0..40 {
        let put = Operation::Put {
            key: format!("a{index:02}").into(),
            value: vec![0; 1 << 20].into(),
            lease: None,
        };
        execute(&mut store, index, &put);
    }
    for (index, key) in (40..).zip(["", "a", "b"]) {
        let put = Operation::Put { key: key.into(), value: "1".into(), lease: None };
        execute(&mut store, index, &put);
    }
    let (mut listed_keys, mut after_key) = (Vec::new(), None);
    loop {
        let prefix = "a".into();
        let page_query = encode(&Operation::Page { prefix, after: after_key });
        assert!(store.is_read(&page_query));
        let response = store.read(Index(50), &page_query);
        assert!(response.len() < 8 << 20, "{}", response.len());
        let Ok(Outcome::Page { entries, is_last }) = Outcome::decode(response) else {
            panic!("expected a page");
        };
        listed_keys.extend(entries.into_iter().map(|(key, _)| key));
        if is_last {
            break;
        }
        after_key = listed_keys.last().cloned();
    }
    let all_keys = store.entries.keys().filter(|key| key.starts_with(b"a"));
    assert!(listed_keys.iter().eq(all_keys));
    assert_eq!(listed_keys.len(), 41);
}

#[test]
fn a_transaction_changes_all_its_keys_at_one_revision_or_none() {
    let mut store = Store::default();
    execute(&mut store, 1, &tick(1, 0));
    execute(&mut store, 2, &Operation::Grant { ttl: 100 });
    put(&mut store, 3, "a", 2);
    put(&mut store, 4, "b", 2);
    let changes = [("a", Some("2")), ("b", None), ("c", Some("2")), ("d", None)];
    let changes = changes.map(|(key, value)| (Bytes::from(key), value.map(Bytes::from)));
    let transact = |compare: [(&'static str, u64); 2], lease| Operation::Transact {
        compare: compare.map(|(key, revision)| (Bytes::from(key), revision)).to_vec(),
        changes: changes.to_vec(),
        lease,
    };
    let snapshot_before = store.snapshot().collect::<Vec<_>>();
    let mismatch_outcome = execute(&mut store, 5, &transact([("a", 3), ("b", 3)], None));
    let key = Bytes::from("b");
    assert_eq!(mismatch_outcome, Outcome::Differs { key, revision: 4 });
    let outcome = execute(&mut store, 6, &transact([("a", 3), ("b", 4)], Some(1)));
    assert_eq!(outcome, Outcome::Missing {});
    assert_eq!(store.snapshot().collect::<Vec<_>>(), snapshot_before);

    let success_outcome = execute(&mut store, 7, &transact([("a", 3), ("c", 0)], Some(2)));
    assert_eq!(success_outcome, Outcome::Done { revision: 7 });
    let watch = Operation::Watch { prefix: Bytes::new(), after: 4 };
    // Deleting an absent key is not a change.
    let expected = Outcome::Changes { revision: 7, changes: changes[..3].to_vec() };
    assert_eq!(execute(&mut store, 8, &watch), expected);
    execute(&mut store, 9, &tick(1, 1));
    execute(&mut store, 10, &tick(1, 200));
    assert!(store.entries.is_empty(), "the keys expire with the lease");
}

/// Generates boundary values and arbitrary numbers.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..6_u64, (u64::MAX - 3)..=u64::MAX, Just(u64::MAX / 2 + 1), any::<u64>()]
}

fn text() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(""), Just("a"), Just("ab"), Just("\u{10ffff}")].prop_map(Bytes::from)
}

fn transaction() -> impl Strategy<Value = Operation> {
    let compare = proptest::collection::vec((text(), number()), 0..2);
    let change = (text(), proptest::option::of(text()));
    let changes = proptest::collection::vec(change, 0..4);
    let lease = proptest::option::of(number());
    (compare, changes, lease).prop_map(|(compare, changes, lease)| Operation::Transact {
        compare,
        changes,
        lease,
    })
}

fn operation() -> impl Strategy<Value = Operation> {
    let lease = proptest::option::of(number());
    prop_oneof![
        (text(), text(), lease).prop_map(|(key, value, lease)| Operation::Put {
            key,
            value,
            lease
        }),
        (text(), number(), text()).prop_map(|(key, revision, value)| {
            Operation::CompareAndSwap { key, revision, value }
        }),
        text().prop_map(|key| Operation::Delete { key }),
        text().prop_map(|prefix| Operation::List { prefix }),
        (text(), proptest::option::of(text()))
            .prop_map(|(prefix, after)| Operation::Page { prefix, after }),
        (text(), number()).prop_map(|(prefix, after)| Operation::Watch { prefix, after }),
        number().prop_map(|ttl| Operation::Grant { ttl }),
        number().prop_map(|lease| Operation::KeepAlive { lease }),
        (number(), number()).prop_map(|(term, leader_time)| tick(term, leader_time)),
        transaction(),
    ]
}

proptest! {
    #[test]
    fn no_client_command_crashes_the_store(
        operations in proptest::collection::vec(operation(), 0..40),
        noise in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let mut store = Store::default();
        for (index, operation) in (1..).zip(&operations) {
            execute(&mut store, index, operation);
        }
        store.apply(Index(100), &noise);
        let pieces = |store: &Store| store.snapshot().collect::<Vec<_>>();
        prop_assert_eq!(pieces(&restored(&store)), pieces(&store));
    }
}

/// Otherwise 10,000 keys that once had 1 MiB values would pin 10 GiB.
#[test]
fn key_does_not_pin_the_command_that_first_wrote_it() {
    let mut store = Store::default();
    execute(&mut store, 1, &Operation::Grant { ttl: 10 });
    let command = Bytes::from(vec![b'a'; 1 << 20]);
    let put = |index: u64, value: Bytes| Operation::Put {
        key: command.slice(..index as usize),
        value,
        lease: Some(1),
    };
    for index in 2..=4 {
        store.execute(index, put(index, command.slice(8..)));
        store.execute(index + 10, put(index, "short".into()));
    }
    // The lease's expiry records the deleted keys in the history.
    store.history.clear();
    store.expire_leases(20, &[1]);
    assert_eq!(store.history.len(), 3);
    for (index, value) in [(21, Some(command.slice(8..))), (22, None)] {
        let transact = Operation::Transact {
            compare: Vec::new(),
            changes: vec![(command.slice(..5), value)],
            lease: None,
        };
        store.execute(index, transact);
    }
    assert_eq!(store.history.len(), 5);
    assert!(command.is_unique());
}
