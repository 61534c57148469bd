use super::*;
use consensus_core::Epoch;
use proptest::prelude::*;

fn execute(service: &mut Service, index: u64, operation: &Operation) -> Outcome {
    let response = service.apply(Index(index), &encode(operation));
    Outcome::decode(response).expect("just written")
}

/// Opens a session with a lease of `lease_ms` milliseconds and queues it for the lock.
fn enqueue(service: &mut Service, index: u64, lease_ms: u64) -> Outcome {
    execute(service, index, &Operation::Open { lease: lease_ms });
    let acquire = Operation::Acquire { session: index, name: "door".into(), waits: true };
    execute(service, index + 1, &acquire)
}

fn tick(service: &mut Service, index: u64, leader_time_ms: u64) {
    let epoch = Epoch::of_term(1);
    let tick = Tick { epoch, led: leader_time_ms };
    execute(service, index, &Operation::Tick { tick });
}

/// The leases start at the next tick.
fn service_with_waiters() -> Service {
    let mut service = Service::default();
    tick(&mut service, 1, 0);
    let holder_outcome = enqueue(&mut service, 10, 100);
    assert_eq!(holder_outcome, Outcome::Held { token: 11 });
    for (queue_position, index) in [(0, 20), (1, 30), (2, 40)] {
        let waiter_outcome = enqueue(&mut service, index, if index == 40 { 900 } else { 100 });
        assert_eq!(waiter_outcome, Outcome::Waiting { before: queue_position });
    }
    service
}

#[test]
fn waiter_that_expires_with_the_holder_is_not_granted_the_lock() {
    let mut service = service_with_waiters();
    tick(&mut service, 49, 50);
    tick(&mut service, 50, 150);
    assert_eq!(service.locks["door".as_bytes()].token, 11);
    tick(&mut service, 51, 151);
    let lock = &service.locks["door".as_bytes()];
    assert_eq!((lock.holder, lock.token), (40, 51));
    assert!(lock.waiting.is_empty());
    let events: Vec<_> = service.events.iter().map(|e| (e.token, e.change)).collect();
    let expected = [(11, Change::Granted), (11, Change::Lost), (51, Change::Granted)];
    assert_eq!(events, expected);
}

#[test]
fn renewal_restarts_the_lease() {
    let mut service = service_with_waiters();
    tick(&mut service, 50, 50);
    tick(&mut service, 51, 150);
    execute(&mut service, 52, &Operation::Keep { session: 10 });
    tick(&mut service, 53, 200);
    tick(&mut service, 54, 300);
    assert_eq!(service.locks["door".as_bytes()].holder, 10);
    tick(&mut service, 55, 301);
    assert_eq!(service.locks["door".as_bytes()].holder, 40);
    let keep_alive = Operation::Keep { session: 10 };
    assert_eq!(execute(&mut service, 56, &keep_alive), Outcome::NoSession {});
}

/// Every replica must reach the same state, even from a log written by an earlier version.
#[test]
fn session_in_an_old_log_keeps_its_expiry() {
    let mut service = Service::default();
    tick(&mut service, 1, 100);
    execute(&mut service, 10, &Operation::EarlierOpen { lease: 100 });
    tick(&mut service, 11, 199);
    let keep_alive = Operation::EarlierKeep { session: 10 };
    assert_eq!(execute(&mut service, 12, &keep_alive), Outcome::Done {});
    tick(&mut service, 13, 298);
    assert!(service.sessions.contains_key(&10));
    tick(&mut service, 14, 299);
    assert_eq!(execute(&mut service, 15, &keep_alive), Outcome::NoSession {});
}

/// The client starts the lease when it sends the request, which may be just before a tick.
#[test]
fn lock_is_not_reassigned_while_the_holder_considers_it_valid() {
    let mut service = Service::default();
    tick(&mut service, 1, 0);
    tick(&mut service, 2, 100);
    // At 199.
    enqueue(&mut service, 10, 1_000);
    enqueue(&mut service, 20, 9_000);
    tick(&mut service, 30, 1_100);
    assert_eq!(service.locks["door".as_bytes()].holder, 10);
    tick(&mut service, 31, 1_150);
    // At 1249. The last tick is delivered again.
    let keep_alive = Operation::Keep { session: 10 };
    assert_eq!(execute(&mut service, 32, &keep_alive), Outcome::Done {});
    tick(&mut service, 33, 1_150);
    tick(&mut service, 34, 1_250);
    tick(&mut service, 35, 2_200);
    assert_eq!(service.locks["door".as_bytes()].holder, 10);
}

#[test]
fn lock_is_kept_if_its_lease_overflows_the_clock() {
    let mut service = Service::default();
    tick(&mut service, 1, 0);
    tick(&mut service, 2, 5);
    enqueue(&mut service, 10, u64::MAX);
    let mut restored_service = Service::default();
    restored_service.restore(service.snapshot()).expect("just written");
    for mut replica in [service, restored_service] {
        tick(&mut replica, 20, u64::MAX);
        assert_eq!(replica.locks["door".as_bytes()].holder, 10);
    }
}

/// Generates boundary values and arbitrary numbers.
fn edge_case_number() -> impl Strategy<Value = u64> {
    prop_oneof![0..6_u64, (u64::MAX - 3)..=u64::MAX, Just(u64::MAX / 2 + 1), any::<u64>()]
}

fn operation() -> impl Strategy<Value = Operation> {
    let name = || prop_oneof![Just(""), Just("a"), Just("ab")].prop_map(Bytes::from);
    prop_oneof![
        edge_case_number().prop_map(|lease| Operation::Open { lease }),
        edge_case_number().prop_map(|session| Operation::Keep { session }),
        edge_case_number().prop_map(|session| Operation::Close { session }),
        (edge_case_number(), name(), any::<bool>()).prop_map(|(session, name, should_wait)| {
            Operation::Acquire { session, name, waits: should_wait }
        }),
        (edge_case_number(), name())
            .prop_map(|(session, name)| Operation::Release { session, name }),
        (edge_case_number(), name())
            .prop_map(|(session, name)| Operation::Stands { session, name }),
        (name(), edge_case_number()).prop_map(|(name, token)| Operation::Check { name, token }),
        name().prop_map(|name| Operation::Holder { name }),
        (name(), edge_case_number())
            .prop_map(|(prefix, after)| Operation::Events { prefix, after }),
        edge_case_number().prop_map(|index_offset| Operation::Raise { by: index_offset }),
        (edge_case_number(), edge_case_number()).prop_map(|(term, leader_time)| {
            let epoch = Epoch::of_term(term);
            Operation::Tick { tick: Tick { epoch, led: leader_time } }
        }),
    ]
}

proptest! {
    #[test]
    fn no_client_command_crashes_the_lock_service(
        operations in proptest::collection::vec(operation(), 0..40),
        random_bytes in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let mut service = Service::default();
        for (index, operation) in (1..).zip(&operations) {
            execute(&mut service, index, operation);
        }
        service.apply(Index(100), &random_bytes);
        let mut restored_service = Service::default();
        restored_service.restore(service.snapshot()).expect("just written");
        prop_assert_eq!(restored_service, service);
    }
}

/// The protected resource has seen the tokens issued after the backup, and rejects lower ones.
#[test]
fn raise_after_a_restore_yields_tokens_above_all_earlier_ones() {
    let service = service_with_waiters();
    let mut restored_service = Service::default();
    restored_service.restore(service.snapshot()).expect("just written");
    assert_eq!(
        execute(&mut restored_service, 42, &Operation::Raise { by: 1_000 }),
        Outcome::Done {}
    );
    // The clock is behind the one used for the previous raise.
    let outcome = execute(&mut restored_service, 42, &Operation::Raise { by: 999 });
    assert_eq!(outcome, Outcome::NotRaised { above: 1_000 });
    let mut second_copy = Service::default();
    second_copy.restore(restored_service.snapshot()).expect("just written");
    for mut replica in [restored_service, second_copy] {
        let Outcome::Session { session } = execute(&mut replica, 43, &Operation::Open { lease: 9 })
        else {
            panic!("expected an opened session");
        };
        let acquire = Operation::Acquire { session, name: "gate".into(), waits: false };
        let token = 1_044;
        assert_eq!(execute(&mut replica, 44, &acquire), Outcome::Held { token });
    }
}

#[test]
fn everything_survives_a_snapshot() {
    let mut service = service_with_waiters();
    tick(&mut service, 49, 50);
    tick(&mut service, 50, 200);
    enqueue(&mut service, 60, 100);
    let mut restored_service = Service::default();
    restored_service.restore(service.snapshot()).expect("just written");
    assert_eq!(restored_service, service);
}

#[test]
fn locks_with_long_names_do_not_fill_the_memory() {
    let mut service = Service::default();
    let Outcome::Session { session } = execute(&mut service, 1, &Operation::Open { lease: 9 })
    else {
        panic!("expected an opened session");
    };
    for index in (2..202).step_by(2) {
        let name = Bytes::from(vec![b'a'; 1 << 20]);
        let acquire = Operation::Acquire { session, name: name.clone(), waits: false };
        assert_eq!(execute(&mut service, index, &acquire), Outcome::Held { token: index });
        let release_outcome =
            execute(&mut service, index + 1, &Operation::Release { session, name });
        assert_eq!(release_outcome, Outcome::Done {});
    }
    let snapshot_bytes: usize = service.snapshot().map(|piece| piece.len()).sum();
    assert!(snapshot_bytes < 8 << 20, "{snapshot_bytes}");
    let mut restored_service = Service::default();
    restored_service.restore(service.snapshot()).expect("just written");
    assert_eq!(restored_service, service);
    let events_query = |after| Operation::Events { prefix: Bytes::new(), after };
    let old_events_outcome = execute(&mut restored_service, 202, &events_query(100));
    assert_eq!(old_events_outcome, Outcome::Forgotten { until: 201 });
    let new_events_outcome = execute(&mut restored_service, 203, &events_query(199));
    assert!(matches!(new_events_outcome, Outcome::Events { events, .. } if events.len() == 2));
}
