//! Large transfers that meet a lock at their coordinator.

use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, NodeId, Sequence, Time,
    bank::{Operation, Update, refusal},
    contract::atomic_commit::{Event, Request, Transaction, Vote},
    kv::encode,
    service::{Call, CallId, Outbox, Service, atomic_commit::Limits, locks::LockPolicy},
};
use twophase::TwoPhase;

/// Begins a transfer while account 7 of the coordinator is locked. Returns its participants, and
/// the coordinator's own vote if that is cast at once.
fn begin_beside_lock(
    policy: LockPolicy,
    accounts: [u64; 2],
    note_bytes: usize,
) -> (Vec<u16>, Option<Vote>) {
    let mut service = Limits { policy, ..Limits::default() }.service(NodeId(1), None);
    let mut begin = |sequence, age, accounts: [u64; 2]| {
        let mut outbox = Outbox::<TwoPhase>::default();
        let deposit = |(node, account)| Update { node: NodeId(node), account, delta: 1 };
        let updates = (1..).zip(accounts).map(deposit).collect();
        let body = encode(&Operation::Transfer { age, updates, note: vec![0; note_bytes].into() });
        let call = Call { id: CallId(sequence), client: ClientId(1), sequence: Sequence(1), body };
        service.call(Time::ZERO, call, &mut outbox);
        let Some(Request::Begin { work, .. }) = outbox.requests.pop() else {
            panic!("no transaction has begun");
        };
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence };
        let prepare = Event::Prepare { transaction, work: work[0].1.clone() };
        service.event(Time::ZERO, prepare, &mut outbox);
        let vote = match outbox.requests.pop() {
            Some(Request::Vote { vote, .. }) => Some(vote),
            _ => None,
        };
        (work.iter().map(|(node, _)| node.0).collect(), vote)
    };
    assert!(matches!(begin(1, 9, [7, 7]).1, Some(Vote::Yes { .. })));
    begin(2, 1, accounts)
}

#[test]
fn only_a_large_transfer_that_must_abort_stays_at_its_coordinator() {
    let locked = Some(Vote::No { reason: Bytes::from_static(refusal::LOCKED) });
    assert_eq!(begin_beside_lock(LockPolicy::NoWait, [7, 8], 20_000), (vec![1], locked.clone()));
    assert_eq!(begin_beside_lock(LockPolicy::NoWait, [7, 8], 100), (vec![1, 2], locked));
    // The older transfer waits for the lock.
    assert_eq!(begin_beside_lock(LockPolicy::WaitDie, [7, 8], 20_000), (vec![1, 2], None));
    // Account 7 of another node is another account.
    let (participants, vote) = begin_beside_lock(LockPolicy::NoWait, [8, 7], 20_000);
    assert!(participants == [1, 2] && matches!(vote, Some(Vote::Yes { .. })), "{vote:?}");
}
