//! The example applications must not panic on extreme or invalid commands. A panic while applying a
//! command would stop every node, at every start.

use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, Index, NodeId, Sequence, StateMachine,
    bank::{Update, Work},
    contract::{
        atomic_commit::{Transaction, Vote},
        register::Version,
    },
    kv::{Operation, encode},
    service::replicated_log::{Limits, session::Sessions},
    service::{
        bank::{Bank, Resource, Votes},
        key_value::KeyValue,
        locks::LockPolicy,
    },
};
use proptest::{collection::vec, prelude::*};
use std::collections::BTreeMap;

/// Numbers at which arithmetic overflows, and any others.
fn edge_case_number() -> impl Strategy<Value = u64> {
    prop_oneof![0..4_u64, (u64::MAX - 3)..=u64::MAX, Just(u64::MAX / 2 + 1), any::<u64>()]
}

fn edge_case_amount() -> impl Strategy<Value = i64> {
    prop_oneof![-3..4_i64, Just(i64::MIN), Just(i64::MAX), Just(i64::MAX / 2 + 1), any::<i64>()]
}

fn text() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(""), Just("a"), Just("ab")].prop_map(Bytes::from)
}

fn command() -> impl Strategy<Value = Bytes> {
    let valid_operations = prop_oneof![
        text().prop_map(|key| Operation::Get { key }),
        (text(), text()).prop_map(|(key, value)| Operation::Put { key, value }),
        (text(), edge_case_number(), text()).prop_map(|(key, expected_version, value)| {
            Operation::CompareAndSet { key, expected: Version(expected_version), value }
        }),
        Just(Operation::WhoLeads {}),
    ];
    let random_bytes = vec(any::<u8>(), 0..30).prop_map(Bytes::from);
    prop_oneof![3 => valid_operations.prop_map(|operation| encode(&operation)), 1 => random_bytes]
}

/// The initial balance of every account.
const INITIAL_BALANCE: i64 = 10;

fn transaction(sequence: u64) -> Transaction {
    Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
}

proptest! {
    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_key_value_store_survives_every_command(commands in vec(command(), 0..40)) {
        let mut store = KeyValue::default();
        for (index, command) in (1..).zip(&commands) {
            store.apply(Index(index), command);
            store.read(Index(index), command);
        }
        let mut restored_store = KeyValue::default();
        restored_store.restore(store.snapshot()).expect("just written");
        prop_assert_eq!(restored_store, store);
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn sessions_survive_every_sequence(
        calls in vec((0..3_u128, edge_case_number(), vec(any::<u8>(), 0..4)), 0..200),
    ) {
        let mut sessions = Sessions::new(2);
        for (index, (client, sequence, response)) in (1..).zip(calls) {
            let (index, client) = (Index(index), ClientId(client));
            if sequence == 0 {
                sessions.open(index, client);
                continue;
            }
            let mut result = Vec::new();
            let execute = |result: &mut Vec<u8>| result.extend_from_slice(&response);
            sessions.once(index, client, Sequence(sequence), &mut result, execute);
        }
    }

    /// Compared with a bank whose numbers cannot overflow: money is neither made nor lost.
    #[test]
    fn a_bank_counts_exactly_or_rejects_the_operation(
        transfers in vec((edge_case_number(), vec((0..3_u64, edge_case_amount()), 0..4), any::<bool>()), 0..30),
        policy in prop_oneof![
            Just(LockPolicy::NoWait),
            Just(LockPolicy::WaitDie),
            Just(LockPolicy::WoundWait),
        ],
    ) {
        let mut bank = Bank::new(NodeId(1), INITIAL_BALANCE, policy, 4);
        let mut expected_changes: BTreeMap<u64, i128> = BTreeMap::new();
        for (sequence, (age, changes, should_commit)) in (1..).zip(transfers) {
            let updates = changes.iter().map(|(account, delta)| Update {
                node: NodeId(1),
                account: *account,
                delta: *delta,
            });
            let work = Work { age, updates: updates.collect(), note: Bytes::new() };
            let (transaction_id, mut votes) = (transaction(sequence), Votes::new());
            bank.prepare(transaction_id, work.encode(), &mut votes);
            let Some((_, Vote::Yes { redo })) = votes.pop() else {
                continue;
            };
            if !should_commit {
                bank.abort(transaction_id, &mut votes);
                continue;
            }
            bank.commit(transaction_id, redo, &mut votes);
            bank.checkpoint();
            for (account, delta) in changes {
                *expected_changes.entry(account).or_default() += i128::from(delta);
            }
        }
        expected_changes.retain(|_, change| *change != 0);
        let actual_changes = bank.holdings().0.into_iter();
        let actual_changes: BTreeMap<_, _> = actual_changes.map(|u| (u.account, i128::from(u.delta))).collect();
        prop_assert_eq!(actual_changes, expected_changes);
    }
}

#[test]
fn a_value_of_one_mebibyte_is_accepted_by_default() {
    let put =
        encode(&Operation::Put { key: vec![7; 1 << 10].into(), value: vec![0; 1 << 20].into() });
    assert!(put.len() <= Limits::default().command_bytes_max);
}
