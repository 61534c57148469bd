use super::*;

const SHARD_COUNT: u16 = 2;

fn one_key_per_shard() -> Vec<Bytes> {
    let key_in_shard = |shard| {
        let keys = (0..=u8::MAX).map(|byte| Bytes::from(vec![byte]));
        let mut keys = keys.filter(|key| shard_of(key, SHARD_COUNT) == NodeId(shard));
        keys.next().expect("every shard has keys")
    };
    vec![key_in_shard(1), key_in_shard(2)]
}

fn read_call() -> Call {
    Call {
        id: CallId(1),
        client: ClientId(1),
        sequence: Sequence(1),
        body: encode(&Operation::Read { keys: one_key_per_shard() }),
    }
}

/// The shard requests in `requests`, each with its ID.
fn shard_requests(requests: &mut Vec<Request>) -> Vec<(u64, ShardRequest)> {
    let shard_requests = requests.drain(..).map(|request| match request {
        Request::Ask { id, body, .. } => {
            (id, ShardRequest::decode(body).expect("it was encoded here"))
        }
        other => panic!("no question: {other:?}"),
    });
    shard_requests.collect()
}

/// The shard that does not know the transaction replies first.
#[test]
fn a_read_that_fails_at_one_shard_restarts_at_all_shards() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let mut now = Time::ZERO;
    gateway.call(now, read_call(), &mut out);
    let locked_reply = || Reply::Found { items: vec![Item::default()], locked: true };
    let lock_request_id = loop {
        let sent_requests = shard_requests(out.requests);
        if let [(id, ShardRequest::Transact { .. })] = sent_requests[..] {
            break id;
        }
        for (id, _) in sent_requests {
            gateway.on_reply(now, id, Some(encode(&locked_reply())), &mut out);
        }
        if out.requests.is_empty() {
            now = gateway.next_deadline().expect("it tries again");
            gateway.wake(now, &mut out);
        }
    };
    let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
    let committed_reply = encode(&Reply::Committed { transaction });
    gateway.on_reply(now, lock_request_id, Some(committed_reply), &mut out);
    let fetch_requests = shard_requests(out.requests);
    let [
        (first_request_id, ShardRequest::Seen { .. }),
        (second_request_id, ShardRequest::Seen { .. }),
    ] = fetch_requests[..]
    else {
        panic!("both shards are asked: {fetch_requests:?}");
    };
    let reply = Reply::Found { items: vec![Item::default()], locked: false };
    gateway.on_reply(now, second_request_id, Some(encode(&Reply::Conflict {})), &mut out);
    gateway.on_reply(now, first_request_id, Some(encode(&reply)), &mut out);
    assert!(out.responses.is_empty(), "half of it is no answer");
    now = gateway.next_deadline().expect("it goes on");
    gateway.wake(now, &mut out);
    assert!(matches!(shard_requests(out.requests)[..], [(_, ShardRequest::Transact { .. })]));
}

/// A call that writes 200 kB.
fn large_write_call(client: ClientId) -> Call {
    let put = Step::Put { key: "key".into(), value: vec![7; 200_000].into() };
    Call {
        id: CallId(1),
        client,
        sequence: Sequence(1),
        body: encode(&Operation::Transact { steps: vec![put] }),
    }
}

const TRANSACTION: Transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };

/// On a link of 1 Mbit/s each request takes 1.6 s, and queues behind earlier ones.
#[test]
fn a_large_transaction_completes_over_a_slow_link() {
    const REQUEST_TRANSFER_TIME: Duration = Duration::from_millis(1_600);
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let transaction = TRANSACTION;
    let committed_reply = encode(&Reply::Committed { transaction });
    let (mut now, mut link_free_at, mut sent_count) = (Time::ZERO, Time::ZERO, 0);
    let mut arrivals = BTreeMap::new();
    gateway.call(now, large_write_call(ClientId(1)), &mut out);
    while out.responses.is_empty() {
        for (id, _) in shard_requests(out.requests) {
            link_free_at = link_free_at.max(now) + REQUEST_TRANSFER_TIME;
            arrivals.insert(link_free_at, id);
            sent_count += 1;
        }
        let next_deadline = gateway.next_deadline().expect("it waits for an answer");
        let arrival =
            arrivals.first_entry().filter(|first_arrival| *first_arrival.key() <= next_deadline);
        if let Some((arrives_at, id)) = arrival.map(|first_arrival| first_arrival.remove_entry()) {
            now = arrives_at;
            gateway.on_reply(now, id, Some(committed_reply.clone()), &mut out);
        } else {
            now = next_deadline;
            gateway.wake(now, &mut out);
        }
    }
    let outcome = encode(&Outcome::Committed { transaction });
    assert_eq!(*out.responses, [(CallId(1), Answer::Done(outcome))]);
    assert!(
        now <= Time::ZERO + REQUEST_TRANSFER_TIME && sent_count <= 2,
        "{sent_count} copies until {now}"
    );
}

/// A machine that no longer hosts the shard drops the request.
#[test]
fn only_the_first_resend_of_a_large_transaction_is_prompt() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    gateway.call(Time::ZERO, large_write_call(ClientId(1)), &mut out);
    let second_send_at = gateway.next_deadline().expect("it asks again");
    assert_eq!(second_send_at, Time::ZERO + RESEND_TIMEOUT);
    gateway.wake(second_send_at, &mut out);
    assert_eq!(shard_requests(out.requests).len(), 2);
    let third_send_at = gateway.next_deadline().expect("it asks again");
    assert!(third_send_at > second_send_at + RESEND_TIMEOUT * 10, "{third_send_at}");
    // The shard's host has crashed, and another machine has taken over.
    let target_shard = shard_of(b"key", SHARD_COUNT);
    gateway.on_shard_restarted(second_send_at, NodeId(3 - target_shard.0), &mut out);
    assert_eq!(shard_requests(out.requests), []);
    gateway.on_shard_restarted(second_send_at, target_shard, &mut out);
    assert_eq!(shard_requests(out.requests).len(), 1);
}

/// The shard remembers one call per slot, so that a resent request is executed once.
#[test]
fn a_write_without_a_session_holds_a_slot_until_it_has_a_result() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let begin_call = |gateway: &mut Gateway, id, out: &mut GatewayOutput<'_>| {
        let id = CallId(id);
        let call = large_write_call(ClientId(0));
        gateway.call(Time::ZERO, Call { id, ..call }, out);
    };
    let sent_slots = |out: &mut GatewayOutput<'_>| {
        let sent_requests = shard_requests(out.requests).into_iter();
        let sent_requests = sent_requests.map(|(id, request)| match request {
            ShardRequest::Transact { client: ClientId(0), sequence, call, .. } => {
                (id, sequence.0, call)
            }
            other => panic!("no call without a session: {other:?}"),
        });
        sent_requests.collect::<Vec<_>>()
    };
    begin_call(&mut gateway, 1, &mut out);
    begin_call(&mut gateway, 2, &mut out);
    let first_batch = sent_slots(&mut out);
    let [(request_id, 1, first_call_number), (_, 2, second_call_number)] = first_batch[..] else {
        panic!("they are two: {first_batch:?}");
    };
    let now = gateway.next_deadline().expect("it asks again");
    gateway.wake(now, &mut out);
    let resent_batch = sent_slots(&mut out);
    let [(_, 1, first_resent_number), (_, 2, second_resent_number)] = resent_batch[..] else {
        panic!("they are the same: {resent_batch:?}");
    };
    assert_eq!(
        (first_resent_number, second_resent_number),
        (first_call_number, second_call_number)
    );

    // The first reply completes the first call, and frees its slot.
    let transaction = TRANSACTION;
    let committed_reply = encode(&Reply::Committed { transaction });
    gateway.on_reply(now, request_id, Some(committed_reply), &mut out);
    let outcome = encode(&Outcome::Committed { transaction });
    assert_eq!(*out.responses, [(CallId(1), Answer::Done(outcome))]);
    gateway.abandon(CallId(2));
    begin_call(&mut gateway, 3, &mut out);
    begin_call(&mut gateway, 4, &mut out);
    let next_batch = sent_slots(&mut out);
    assert!(
        matches!(next_batch[..], [(_, 1, third_call_number), (_, 3, _)] if third_call_number > second_call_number),
        "the second call may be under way yet: {next_batch:?}"
    );
}

/// On a slow link, the first reply arrives long before the reply to the newest request.
#[test]
fn a_read_round_uses_the_first_reply_of_each_shard() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let reply = || {
        let items = vec![Item::default()];
        encode(&Reply::Found { items, locked: false })
    };
    let mut now = Time::ZERO;
    gateway.call(now, read_call(), &mut out);
    for round in 1..=2 {
        let sent_requests = shard_requests(out.requests);
        let [(first_request_id, _), (second_request_id, _)] = sent_requests[..] else {
            panic!("round {round} does not begin anew in both shards: {sent_requests:?}");
        };
        now = gateway.next_deadline().expect("it asks again");
        gateway.wake(now, &mut out);
        gateway.on_reply(now, first_request_id, Some(reply()), &mut out);
        assert_eq!(shard_requests(out.requests).len(), 2);
        now = gateway.next_deadline().expect("it asks again");
        gateway.wake(now, &mut out);
        assert_eq!(shard_requests(out.requests).len(), 1, "the first shard has answered");
        assert!(out.responses.is_empty(), "half of it is no answer");
        gateway.on_reply(now, second_request_id, Some(reply()), &mut out);
    }
    let items = vec![Item::default(); 2];
    let outcome = encode(&Outcome::Values { items });
    assert_eq!(*out.responses, [(CallId(1), Answer::Done(outcome))]);
}

/// Each transaction stays in memory until its shards have replied.
#[test]
fn a_burst_of_large_transactions_is_rejected() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let call = |id| Call { id: CallId(id), ..large_write_call(ClientId(0)) };
    for id in 1..=336 {
        gateway.call(Time::ZERO, call(id), &mut out);
    }
    let busy_response = Answer::Refused(Refusal::Busy);
    assert_eq!(*out.responses, [(CallId(336), busy_response)]);
    gateway.abandon(CallId(1));
    gateway.call(Time::ZERO, call(337), &mut out);
    assert_eq!(out.responses.len(), 1);
}

/// The old host may have committed the first request, whose locks the repeated request then meets.
#[test]
fn a_transaction_resent_to_a_new_host_is_never_reported_as_rejected() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let mut now = Time::ZERO;
    gateway.call(now, large_write_call(ClientId(1)), &mut out);
    assert_eq!(shard_requests(out.requests).len(), 1);
    gateway.on_shard_restarted(now, shard_of(b"key", SHARD_COUNT), &mut out);
    while out.responses.is_empty() {
        for (id, _) in shard_requests(out.requests) {
            gateway.on_reply(now, id, Some(encode(&Reply::Conflict {})), &mut out);
        }
        now = gateway.next_deadline().expect("the call is pending");
        gateway.wake(now, &mut out);
    }
    assert_eq!(responses, [(CallId(1), Answer::Unknown)]);
}
