use super::*;
use alloc::vec;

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

/// Otherwise a late reply to an earlier disk would complete an unrelated call.
#[test]
fn consecutive_disks_do_not_share_request_ids() {
    for shift in [0, 64] {
        let first_id = |number: u128| {
            let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
            gateway.set_origin_from_disk(DiskId(number << shift));
            gateway.next_id()
        };
        let mut first_ids: Vec<u64> = (0..100).map(first_id).collect();
        first_ids.sort_unstable();
        assert!(
            first_ids.windows(2).all(|pair| pair[1] - pair[0] > first_call_number(Boot(1_000)))
        );
    }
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
    write_call(client, 200_000)
}

fn write_call(client: ClientId, value_bytes: usize) -> Call {
    let put = Step::Put { key: "key".into(), value: vec![7; value_bytes].into() };
    Call {
        id: CallId(1),
        client,
        sequence: Sequence(1),
        body: encode(&Operation::Transact { steps: vec![put] }),
    }
}

const TRANSACTION: Transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };

#[test]
fn large_writes_of_one_key_take_turns() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    for number in 1..=6 {
        let call = Call { id: CallId(number), ..large_write_call(ClientId(number.into())) };
        gateway.call(Time::ZERO, call, &mut out);
    }
    // After a caller has left, the newest call is next.
    for (expected_client, leaving_call) in
        [(1, None), (2, Some(3)), (6, None), (4, None), (5, None)]
    {
        let [(id, ShardRequest::Transact { client, .. })] = shard_requests(out.requests)[..] else {
            panic!("exactly one transaction runs");
        };
        assert_eq!(client, ClientId(expected_client));
        leaving_call.into_iter().for_each(|number| gateway.abandon(CallId(number)));
        let reply = encode(&Reply::Committed { transaction: TRANSACTION });
        gateway.on_reply(Time::ZERO, id, Some(reply), &mut out);
        gateway.wake(Time::ZERO, &mut out);
    }
    assert_eq!(out.responses.len(), 5);
    assert!(gateway.writers.is_empty() && gateway.next_deadline().is_none());
}

/// Starts a read, and completes its first round with a large value in each shard. Returns that item.
fn read_large_values(gateway: &mut Gateway, out: &mut GatewayOutput<'_>) -> Item {
    let item = Item { version: Some(TRANSACTION), value: Some(vec![7; 50_000].into()) };
    gateway.call(Time::ZERO, read_call(), out);
    for (id, _) in shard_requests(out.requests) {
        let reply = Reply::Found { items: vec![item.clone()], locked: false };
        gateway.on_reply(Time::ZERO, id, Some(encode(&reply)), out);
    }
    item
}

#[test]
fn a_known_value_is_restored_and_a_deletion_is_not_taken_for_it() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let known_item = read_large_values(&mut gateway, &mut out);
    let omitted_item = Item { version: Some(TRANSACTION), value: None };
    let deleted_item =
        Item { version: Some(Transaction { sequence: 2, ..TRANSACTION }), value: None };
    // The deletion makes the second round differ from the first.
    for round in [2, 3] {
        let now = if round == 2 { Time::ZERO } else { gateway.next_deadline().expect("a retry") };
        gateway.wake(now, &mut out);
        let sent_requests = shard_requests(out.requests);
        assert!(
            matches!(&sent_requests[0].1, ShardRequest::ReadChanged { versions, .. } if *versions == [Some(TRANSACTION)])
        );
        for ((id, _), item) in sent_requests.into_iter().zip([&omitted_item, &deleted_item]) {
            let reply = Reply::FoundInGeneration {
                items: vec![item.clone()],
                locked: false,
                generation: (Boot(1), 0),
            };
            gateway.on_reply(now, id, Some(encode(&reply)), &mut out);
        }
    }
    let values = Outcome::Values { items: vec![known_item, deleted_item] };
    assert_eq!(responses, [(CallId(1), Answer::Done(encode(&values)))]);
}

#[test]
fn a_host_that_ignores_known_versions_is_asked_for_whole_values() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let item = read_large_values(&mut gateway, &mut out);
    out.requests.clear();
    let reply = encode(&Reply::Found { items: vec![item], locked: false });
    for _ in 0..SHARD_COUNT {
        let now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
        for (id, request) in shard_requests(out.requests) {
            if matches!(request, ShardRequest::Read { .. }) {
                gateway.on_reply(now, id, Some(reply.clone()), &mut out);
            }
        }
    }
    assert!(matches!(out.responses[..], [(_, Answer::Done(_))]));
    // Later reads do not wait for a probe again.
    read_large_values(&mut gateway, &mut out);
    assert!(matches!(
        shard_requests(out.requests)[..],
        [(_, ShardRequest::Read { .. }), (_, ShardRequest::Read { .. })]
    ));
}

/// Lets the next timeout pass, and answers each probe with `reply`.
fn answer_probes(gateway: &mut Gateway, reply: &Reply, out: &mut GatewayOutput<'_>) -> Time {
    let now = gateway.next_deadline().expect("a call is pending");
    gateway.wake(now, out);
    for (id, request) in shard_requests(out.requests) {
        assert_eq!(request, ShardRequest::Read { keys: Vec::new() });
        gateway.on_reply(now, id, Some(encode(reply)), out);
    }
    now
}

#[test]
fn a_transaction_waits_at_the_gateway_while_its_shard_is_silent() {
    for (round_trip_ms, timeout_ms) in [(Some(0), 100), (Some(600), 1_300), (None, 1_000)] {
        let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
        let (mut requests, mut responses) = (Vec::new(), Vec::new());
        let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
        if let Some(round_trip) = round_trip_ms.map(Duration::from_millis) {
            gateway.on_call_reply(Time::ZERO, shard_of(b"key", SHARD_COUNT), round_trip);
        }
        gateway.call(Time::ZERO, large_write_call(ClientId(1)), &mut out);
        gateway.wake(Time::ZERO + RESEND_TIMEOUT, &mut out);
        gateway.abandon(CallId(1));
        out.requests.clear();

        let time_at = |silence_ms| Time::ZERO + RESEND_TIMEOUT + Duration::from_millis(silence_ms);
        gateway.call(time_at(timeout_ms - 1), large_write_call(ClientId(2)), &mut out);
        assert!(matches!(shard_requests(out.requests)[..], [(_, ShardRequest::Transact { .. })]));
        gateway.abandon(CallId(1));

        gateway.call(time_at(timeout_ms), large_write_call(ClientId(3)), &mut out);
        assert!(matches!(shard_requests(out.requests)[..], [(_, ShardRequest::Read { .. })]));
        let now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
        gateway.wake(now, &mut out);
        assert!(matches!(shard_requests(out.requests)[..], [(_, ShardRequest::Transact { .. })]));
    }
}

#[test]
fn a_request_is_resent_only_if_its_shard_lacks_it() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    for id in 1..=3 {
        gateway.call(
            Time::ZERO,
            Call { id: CallId(id), ..write_call(ClientId(0), 1_000) },
            &mut out,
        );
    }
    let ids: Vec<u64> = shard_requests(out.requests).iter().map(|(id, _)| *id).collect();
    gateway.wake(Time::ZERO + RESEND_TIMEOUT, &mut out);
    assert_eq!(shard_requests(out.requests).len(), 1, "the calls share a probe");
    answer_probes(&mut gateway, &Reply::working(ids.clone()), &mut out);
    assert_eq!(shard_requests(out.requests), []);
    answer_probes(&mut gateway, &Reply::working(vec![ids[2], ids[0]]), &mut out);
    let resent = shard_requests(out.requests);
    assert!(matches!(resent[..], [(_, ShardRequest::Transact { sequence: Sequence(2), .. })]));

    let now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
    assert_eq!(shard_requests(out.requests).len(), 3);

    let target_shard = shard_of(b"key", SHARD_COUNT);
    gateway.on_shard_restarted(now, NodeId(3 - target_shard.0), &mut out);
    assert_eq!(shard_requests(out.requests), []);
    gateway.on_shard_restarted(now, target_shard, &mut out);
    assert_eq!(shard_requests(out.requests).len(), 3);
}

/// The shard remembers one call per slot, so that a resent request is executed once.
#[test]
fn a_write_without_a_session_holds_a_slot_until_it_has_a_result() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let begin_call = |gateway: &mut Gateway, id, out: &mut GatewayOutput<'_>| {
        let id = CallId(id);
        let call = write_call(ClientId(0), 1_000);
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
    let now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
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

/// A probe's reply may overtake the reply to a request.
#[test]
fn a_read_round_uses_the_first_reply_of_each_shard() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let item = Item { version: Some(TRANSACTION), value: None };
    let reply = || {
        let items = vec![item.clone()];
        encode(&Reply::Found { items, locked: false })
    };
    let mut now = Time::ZERO;
    gateway.call(now, read_call(), &mut out);
    for round in 1..=2 {
        let sent_requests = shard_requests(out.requests);
        let [(first_request_id, _), (second_request_id, _)] = sent_requests[..] else {
            panic!("round {round} does not begin anew in both shards: {sent_requests:?}");
        };
        now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
        gateway.on_reply(now, first_request_id, Some(reply()), &mut out);
        assert_eq!(shard_requests(out.requests).len(), 2);
        now = answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
        assert_eq!(shard_requests(out.requests).len(), 1, "the first shard has answered");
        assert!(out.responses.is_empty(), "half of it is no answer");
        gateway.on_reply(now, second_request_id, Some(reply()), &mut out);
    }
    let items = vec![item; 2];
    let outcome = encode(&Outcome::Values { items });
    assert_eq!(*out.responses, [(CallId(1), Answer::Done(outcome))]);
}

/// Starts a read whose first round finds keys without versions.
fn gateway_reading_absent_keys(out: &mut GatewayOutput<'_>) -> Gateway {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    gateway.call(Time::ZERO, read_call(), out);
    let reply = Reply::Found { items: vec![Item::default()], locked: false };
    for (id, _) in shard_requests(out.requests) {
        gateway.on_reply(Time::ZERO, id, Some(encode(&reply)), out);
    }
    gateway
}

/// Between two rounds, a key may have been written together with those of other shards, and deleted.
#[test]
fn rounds_without_versions_agree_only_if_no_deletion_was_forgotten_between_them() {
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let mut gateway = gateway_reading_absent_keys(&mut out);
    let mut now = Time::ZERO;
    for generation in [(Boot(1), 0), (Boot(1), 1), (Boot(2), 1), (Boot(2), 1)] {
        assert_eq!(*out.responses, []);
        if out.requests.is_empty() {
            now = gateway.next_deadline().expect("it tries again");
            gateway.wake(now, &mut out);
        }
        for (id, request) in shard_requests(out.requests) {
            assert!(matches!(request, ShardRequest::ReadWithGeneration { .. }));
            let items = vec![Item::default()];
            let reply = Reply::FoundInGeneration { items, locked: false, generation };
            gateway.on_reply(now, id, Some(encode(&reply)), &mut out);
        }
    }
    let outcome = encode(&Outcome::Values { items: vec![Item::default(); 2] });
    assert_eq!(responses, [(CallId(1), Answer::Done(outcome))]);
}

#[test]
fn a_read_takes_locks_if_a_host_reports_no_generation() {
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let mut gateway = gateway_reading_absent_keys(&mut out);
    out.requests.clear();
    answer_probes(&mut gateway, &Reply::working(Vec::new()), &mut out);
    let sent_requests = shard_requests(out.requests);
    assert!(!sent_requests.is_empty());
    assert!(
        sent_requests.iter().all(|(_, request)| matches!(request, ShardRequest::Transact { .. }))
    );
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

#[test]
fn readers_of_one_key_share_few_requests_and_get_no_earlier_value() {
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let read = |gateway: &mut Gateway, id, out: &mut GatewayOutput<'_>| {
        let body = encode(&Operation::Read { keys: vec!["key".into()] });
        gateway.call(Time::ZERO, Call { id: CallId(id), body, ..read_call() }, out);
    };
    let answer = |gateway: &mut Gateway, request_id, out: &mut GatewayOutput<'_>| {
        let reply = Reply::Found { items: vec![Item::default()], locked: false };
        gateway.on_reply(Time::ZERO, request_id, Some(encode(&reply)), out);
        gateway.wake(Time::ZERO, out);
        let mut ids: Vec<u64> = out.responses.drain(..).map(|(id, _)| id.0).collect();
        ids.sort_unstable();
        ids
    };
    (0..100).for_each(|id| read(&mut gateway, id, &mut out));
    let first_requests = shard_requests(out.requests);
    assert_eq!(first_requests.len(), 4);
    assert_eq!(answer(&mut gateway, first_requests[0].0, &mut out), [0]);
    assert_eq!(shard_requests(out.requests).len(), 1);

    // Another call takes the place of the one that was to serve all.
    gateway.abandon(CallId(4));
    gateway.wake(Time::ZERO, &mut out);
    let shared_request_id = shard_requests(out.requests)[0].0;
    read(&mut gateway, 100, &mut out);
    assert_eq!(answer(&mut gateway, shared_request_id, &mut out), Vec::from_iter(5..100));
    let last_request_id = shard_requests(out.requests)[0].0;
    assert_eq!(answer(&mut gateway, last_request_id, &mut out), [100]);
    (1..4).for_each(|id| gateway.abandon(CallId(id)));
    assert!(gateway.readers.is_empty() && gateway.next_deadline().is_none());
}

/// Each caller reads again after a pause of its own, and a reply takes 200 ms.
#[test]
fn a_shared_read_waits_at_most_a_quarter_of_the_latency() {
    let latency = Duration::from_millis(200);
    let mut gateway = Gateway::new(SHARD_COUNT, Limits::default(), Boot(1));
    let (mut requests, mut responses) = (Vec::new(), Vec::new());
    let mut out = GatewayOutput { requests: &mut requests, responses: &mut responses };
    let (mut started_at, mut replies) = (BTreeMap::new(), BTreeSet::new());
    let mut next_calls: BTreeSet<_> = (0..50).map(|caller| (7 * caller, CallId(caller))).collect();
    let mut latency_max = Duration::ZERO;
    for millis in 0..5_000 {
        let now = Time::ZERO + Duration::from_millis(millis);
        while let Some(&(_, id)) = replies.first().filter(|(at, _)| *at <= now) {
            replies.pop_first();
            let reply = Reply::Found { items: vec![Item::default()], locked: false };
            gateway.on_reply(now, id, Some(encode(&reply)), &mut out);
        }
        for (id, _) in out.responses.drain(..) {
            next_calls.insert((millis + 1 + id.0, id));
            if millis > 1_000 {
                latency_max = latency_max.max(now.since(started_at[&id]));
            }
        }
        while let Some(&(_, id)) = next_calls.first().filter(|(at, _)| *at <= millis) {
            next_calls.pop_first();
            started_at.insert(id, now);
            let body = encode(&Operation::Read { keys: vec!["key".into()] });
            gateway.call(now, Call { id, body, ..read_call() }, &mut out);
        }
        gateway.wake(now, &mut out);
        let is_read = |(_, request): &(_, _)| *request != ShardRequest::Read { keys: Vec::new() };
        let reads = shard_requests(out.requests).into_iter().filter(is_read);
        replies.extend(reads.map(|(id, _)| (now + latency, id)));
    }
    assert!((latency..=latency * 5 / 4).contains(&latency_max), "{latency_max:?}");
}
