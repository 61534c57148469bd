//! A hosted shard's handling of resent requests.

use super::{calls::TRACKED_CALLS_MAX, *};
use crate::{Wire as _, contract::atomic_commit::Vote};

fn submit(hosted_shard: &mut HostedShard, call_number: u64, request_id: u64) -> Vec<Request> {
    submit_from(hosted_shard, NodeId(1), ClientId(call_number.into()), call_number, request_id)
}

fn submit_from(
    hosted_shard: &mut HostedShard,
    machine: NodeId,
    client: ClientId,
    call_number: u64,
    request_id: u64,
) -> Vec<Request> {
    let steps = alloc::vec![Step::Delete { key: "key".into() }];
    let request = ShardRequest::Transact {
        origin: 0,
        call: call_number,
        client,
        sequence: Sequence(1),
        age: 0,
        steps,
    };
    let requester = Requester { machine, id: request_id };
    let mut requests = Vec::new();
    hosted_shard.on_request(requester, kv::encode(&request), &mut requests);
    requests
}

/// The only shard, once it is restored.
fn recovered_shard() -> HostedShard {
    let mut requests = Vec::new();
    let limits = Limits::default();
    let mut hosted_shard = HostedShard::new(NodeId(1), 1, Boot(1), &limits, &mut requests);
    let in_doubt_event = Event::InDoubt { token: Token(1), transactions: Vec::new() };
    hosted_shard.on_event(in_doubt_event, &mut requests);
    hosted_shard
}

/// A request that is not listed is resent, and its reply may be a whole page.
#[test]
fn a_probe_lists_every_pending_request_of_its_machine() {
    let mut hosted_shard = recovered_shard();
    submit_from(&mut hosted_shard, NodeId(1), ClientId(9), 1, 2);
    submit_from(&mut hosted_shard, NodeId(2), ClientId(9), 1, 77);
    let cut = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
    let shard_requests = [
        ShardRequest::Scan { cut, after: None, bytes: 1 << 20 },
        ShardRequest::Read { keys: alloc::vec!["key".into()] },
        ShardRequest::Read { keys: Vec::new() },
    ];
    let mut requests = Vec::new();
    for (id, request) in (3..).zip(shard_requests) {
        hosted_shard.on_request(
            Requester { machine: NodeId(1), id },
            kv::encode(&request),
            &mut requests,
        );
    }
    let Some(Request::Answer { id: 5, body, .. }) = requests.pop() else {
        panic!("the probe has no reply");
    };
    assert_eq!(Reply::decode(body).map(Reply::into_working_ids), Ok(alloc::vec![2, 3, 4]));
}

/// With a new disk, a machine's boot number and call numbers start again.
#[test]
fn calls_from_a_new_disk_are_not_duplicates_of_calls_from_the_old_disk() {
    let mut hosted_shard = recovered_shard();
    let mut submit = |origin| {
        let request = ShardRequest::Transact {
            origin,
            call: 1,
            client: ClientId(0),
            sequence: Sequence(1),
            age: 0,
            steps: alloc::vec![Step::Delete { key: "key".into() }],
        };
        let (machine, mut requests) = (NodeId(1), Vec::new());
        hosted_shard.on_request(Requester { machine, id: 2 }, kv::encode(&request), &mut requests);
        matches!(requests[..], [Request::Node { .. }])
    };
    assert_eq!([submit(0), submit(0), submit(77)], [true, false, true]);
}

/// The machine resends the request when the reply is slow.
#[test]
fn a_call_without_a_session_begins_one_transaction() {
    let mut hosted_shard = recovered_shard();
    let mut submit = |machine, call_number, request_id| {
        let (machine, no_session) = (NodeId(machine), ClientId(0));
        submit_from(&mut hosted_shard, machine, no_session, call_number, request_id).len()
    };
    assert_eq!([submit(1, 1, 2), submit(1, 1, 3)], [1, 0]);
    assert_eq!(submit(2, 1, 2), 1, "another machine's");
}

/// A machine may have more open calls than a shard remembers, and resends each until it gets a
/// reply.
#[test]
fn a_call_gets_its_reply_after_more_later_calls_than_the_shard_tracks() {
    let mut hosted_shard = recovered_shard();
    let call_count = TRACKED_CALLS_MAX as u64 + 1;
    let first_requests = submit(&mut hosted_shard, 1, 1);
    let Some(Request::Node { request: atomic_commit::Request::Begin { token, .. }, .. }) =
        first_requests.first()
    else {
        panic!("not begun: {first_requests:?}");
    };
    (2..=call_count).for_each(|call_number| {
        assert_eq!(submit(&mut hosted_shard, call_number, call_number).len(), 1)
    });
    let retry_id = call_count + 1;
    assert_eq!(submit(&mut hosted_shard, 1, retry_id), [], "it is under way");
    assert_eq!(submit(&mut hosted_shard, 1, 1), [], "overtaken");

    let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
    let token = *token;
    let started_event = Event::Started { token, transaction };
    let ended_event =
        Event::Ended { token, transaction, outcome: Outcome::Commit, reason: AbortReason::None };
    let mut requests = Vec::new();
    hosted_shard.on_event(started_event, &mut requests);
    hosted_shard.on_event(ended_event, &mut requests);
    let replied_id = requests.iter().find_map(|request| match request {
        Request::Answer { id, .. } => Some(*id),
        _ => None,
    });
    assert_eq!(replied_id, Some(retry_id));
}

/// A machine with another number of shards routes keys differently.
#[test]
fn a_shard_rejects_keys_of_other_shards() {
    let key_of = |shard| {
        let mut keys = (0..=u8::MAX).map(|byte| Bytes::copy_from_slice(&[byte]));
        keys.find(|key| shard_of(key, 2) == NodeId(shard)).expect("every shard has keys")
    };
    let (own_key, foreign_key) = (key_of(1), key_of(2));
    let reason = Bytes::from_static(refusal::WRONG_SHARD);
    let transaction = Transaction { coordinator: NodeId(2), boot: Boot(1), sequence: 1 };
    for (key, is_foreign) in [(own_key.clone(), false), (foreign_key, true)] {
        let mut hosted_shard = recovered_shard();
        hosted_shard.shard_count = 2;
        let keys = alloc::vec![own_key.clone(), key.clone()];
        let steps = alloc::vec![Step::Delete { key }];
        let shard_requests = [
            ShardRequest::Read { keys: keys.clone() },
            ShardRequest::Seen { transaction, keys },
            ShardRequest::Transact {
                origin: 0,
                call: 1,
                client: ClientId(1),
                sequence: Sequence(1),
                age: 0,
                steps: steps.clone(),
            },
        ];
        let reason = reason.clone();
        let rejection = kv::encode(&Reply::Refused { reason: reason.clone() });
        for (id, request) in (1..).zip(shard_requests) {
            let (machine, mut requests) = (NodeId(2), Vec::new());
            hosted_shard.on_request(Requester { machine, id }, kv::encode(&request), &mut requests);
            let is_rejected =
                matches!(&requests[..], [Request::Answer { body, .. }] if *body == rejection);
            assert_eq!(is_rejected, is_foreign, "{request:?}: {requests:?}");
        }
        let work = Work::encode(&Work { age: 0, call: None, steps: steps.into(), rejection: None });
        let mut requests = Vec::new();
        hosted_shard.on_event(Event::Prepare { transaction, work }, &mut requests);
        let [Request::Node { request: atomic_commit::Request::Vote { vote, .. }, .. }] =
            &requests[..]
        else {
            panic!("{requests:?}");
        };
        assert_eq!(*vote == Vote::No { reason }, is_foreign, "{vote:?}");
    }
}

fn commit_put(
    hosted_shard: &mut HostedShard,
    transaction: Transaction,
    requests: &mut Vec<Request>,
) {
    let steps = alloc::vec![Step::Put { key: "key".into(), value: "value".into() }];
    let work = Work { age: 0, call: None, steps: steps.into(), rejection: None }.encode();
    hosted_shard.on_event(Event::Prepare { transaction, work }, requests);
    let Some(Request::Node {
        request: atomic_commit::Request::Vote { vote: Vote::Yes { redo }, .. },
        ..
    }) = requests.pop()
    else {
        panic!("no yes vote");
    };
    hosted_shard.on_event(Event::Commit { transaction, redo }, requests);
}

#[test]
fn a_reply_omits_only_the_value_of_the_given_version() {
    let (mut hosted_shard, mut requests) = (recovered_shard(), Vec::new());
    let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
    commit_put(&mut hosted_shard, transaction, &mut requests);
    // The last key has no version in the request.
    let versions =
        alloc::vec![Some(transaction), Some(Transaction { sequence: 2, ..transaction }), None];
    let read = PendingRead {
        requester: Requester { machine: NodeId(1), id: 1 },
        keys: alloc::vec!["key".into(); 4],
        kind: ReadKind::CurrentWithGeneration(versions),
    };
    let Reply::FoundInGeneration { items, .. } = hosted_shard.read_reply(&read) else {
        panic!("no values");
    };
    assert!(items.iter().all(|item| item.version == Some(transaction)));
    assert!(items.iter().map(|item| item.value.is_some()).eq([false, true, true, true]));
}

#[test]
fn without_headroom_a_checkpoint_waits_for_the_driver() {
    let limits = Limits { checkpoint_every: 1, ..Limits::default() };
    for lacks_headroom in [false, true] {
        let mut hosted_shard =
            HostedShard { store: Store::new(&limits), lacks_headroom, ..recovered_shard() };
        let take_checkpoint_count = |requests: &mut Vec<Request>| {
            let is_checkpoint = |request: &Request| {
                matches!(
                    request,
                    Request::Node { request: atomic_commit::Request::Checkpoint { .. }, .. }
                )
            };
            requests.drain(..).filter(is_checkpoint).count()
        };
        let mut requests = Vec::new();
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
        commit_put(&mut hosted_shard, transaction, &mut requests);
        assert_eq!(take_checkpoint_count(&mut requests), usize::from(!lacks_headroom));
        assert_eq!(hosted_shard.checkpoint_effect().1 > 0, lacks_headroom);
        hosted_shard.checkpoint(Time::ZERO, &mut requests);
        assert_eq!(take_checkpoint_count(&mut requests), 1);
        assert_eq!(hosted_shard.checkpoint_effect().1, 0, "another checkpoint frees nothing");
    }
}
