#![allow(clippy::unwrap_used)]

use super::*;
use crate::{Boot, ClientId, Effects, Input, Lsn, RecoverError, Sequence, codec, service::Answer};
use alloc::vec;

mod repeats;

/// A protocol that never runs. The tests supply its events.
#[derive(Debug)]
struct StubProtocol;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Nothing {
    Nothing {},
}

codec! {
    Nothing version 1 {
        1 since 1 Log => Nothing {},
    }
}

impl Protocol for StubProtocol {
    type Config = ();
    type Message = Nothing;
    type Record = Nothing;
    type Request = Request;
    type Event = Event;
    type Timer = ();
    type Status = ();
    fn recover(
        (): (),
        _: Boot,
        _: impl IntoIterator<Item = (Lsn, Nothing)>,
    ) -> Result<Self, RecoverError> {
        Ok(Self)
    }
    fn handle(&mut self, _: Time, _: Input<Self>, _: &mut Effects<Self>) {}
    fn flush(&mut self, _: Time, _: &mut Effects<Self>) {}
    fn status(&self) {}
}

/// A service and its last output.
struct Fixture {
    now: Time,
    service: RegisterService,
    out: Outbox<StubProtocol>,
    call_count: u64,
}

fn new_fixture(node: u16) -> Fixture {
    fixture_with(node, Limits::default())
}

fn fixture_with(node: u16, limits: Limits) -> Fixture {
    Fixture {
        now: Time::ZERO,
        service: RegisterService::new(NodeId(node), limits),
        out: Outbox::default(),
        call_count: 0,
    }
}

const KEY: Bytes = Bytes::from_static(b"key");

fn put(value: &'static str) -> Operation {
    let (key, value) = (KEY, value.into());
    Operation::Put { key, value }
}

fn compare_and_set(expected_version: u64, value: &'static str) -> Operation {
    let (key, value) = (KEY, value.into());
    let expected_version = Version(expected_version);
    Operation::CompareAndSet { key, expected: expected_version, value }
}

impl Fixture {
    fn call(&mut self, operation: &Operation) -> CallId {
        self.call_count += 1;
        let id = CallId(self.call_count);
        let call = Call {
            id,
            client: ClientId(u128::from(self.service.node.0)),
            sequence: Sequence(self.call_count),
            body: kv::encode(operation),
        };
        Service::call(&mut self.service, self.now, call, &mut self.out);
        id
    }

    fn deliver(&mut self, event: Event) {
        Service::event(&mut self.service, self.now, event, &mut self.out);
    }

    /// Takes the only request made since the last check.
    fn take_request(&mut self) -> Request {
        assert_eq!(self.out.requests.len(), 1, "{:?}", self.out.requests);
        self.out.requests.remove(0)
    }

    fn expect_read(&mut self) -> Token {
        match self.take_request() {
            Request::Read { token, key } if key == KEY => token,
            other => panic!("{other:?}"),
        }
    }

    fn expect_proposal(&mut self) -> (Token, u64, Bytes) {
        match self.take_request() {
            Request::Propose { token, instance, value } => (token, instance.version.0, value),
            other => panic!("{other:?}"),
        }
    }

    fn complete_read(&mut self, token: Token, version: u64, value: &Bytes) {
        self.deliver(Event::Newest {
            token,
            key: KEY,
            version: Version(version),
            value: value.clone(),
        });
    }

    fn deliver_chosen(&mut self, token: Option<Token>, version: u64, value: &Bytes) {
        self.deliver(Event::Chosen { token, instance: instance_at(version), value: value.clone() });
    }

    fn deliver_superseded(&mut self, token: Token, version: u64, was_offered: bool) {
        self.deliver(Event::Superseded {
            token,
            instance: instance_at(version),
            by: Version(version + 1),
            offered: was_offered,
        });
    }

    /// Takes the only response produced since the last check.
    fn take_response(&mut self) -> (CallId, Answer) {
        assert_eq!(self.out.answers.len(), 1, "{:?}", self.out.answers);
        self.out.answers.remove(0)
    }

    fn take_outcome(&mut self) -> Outcome {
        match self.take_response().1 {
            Answer::Done(body) => crate::Wire::decode(body).unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

fn instance_at(version: u64) -> Instance {
    Instance { key: KEY, version: Version(version) }
}

fn written_outcome(version: u64) -> Outcome {
    Outcome::Written { position: version, version: Version(version) }
}

fn mismatch_outcome(version: u64) -> Outcome {
    Outcome::Mismatch { position: version, version: Version(version) }
}

/// The value that another node's service would propose for `version` after `previous_value`.
fn rival_proposal(node: u16, version: u64, previous_value: Option<&Bytes>) -> Bytes {
    let identity =
        Identity { client: ClientId(u128::from(node) << 64), sequence: Sequence(version) };
    let previous_version = Version(version - 1);
    let value = alloc::format!("{node} at {version}").into();
    let history_len = Limits::default().history;
    let envelope = Envelope::for_write_after(
        previous_version,
        previous_value,
        NodeId(node),
        identity,
        value,
        history_len,
    );
    kv::encode(&envelope)
}

#[test]
fn a_put_on_a_new_key_proposes_version_1_and_then_trusts_its_cache() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, version, value) = fixture.expect_proposal();
    assert_eq!(version, 1);
    fixture.deliver_chosen(Some(token), 1, &value);
    assert_eq!(fixture.take_outcome(), written_outcome(1));
    fixture.call(&put("y"));
    assert_eq!(fixture.expect_proposal().1, 2);
}

#[test]
fn a_put_that_loses_a_version_continues_at_the_next() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    let rival_value = rival_proposal(2, 1, None);
    fixture.deliver_chosen(Some(token), 1, &rival_value);
    let (token, version, value) = fixture.expect_proposal();
    assert_eq!(version, 2);
    fixture.deliver_chosen(Some(token), 2, &value);
    assert_eq!(fixture.take_outcome(), written_outcome(2));
}

#[test]
fn a_stale_cache_costs_a_read_but_never_changes_the_outcome() {
    let mut fixture = new_fixture(1);
    let (first_value, newest_value) = (rival_proposal(2, 1, None), rival_proposal(2, 9, None));
    fixture.deliver_chosen(None, 1, &first_value);
    fixture.call(&put("x"));
    let (token, version, _) = fixture.expect_proposal();
    assert_eq!(version, 2);
    fixture.deliver_superseded(token, 2, false);
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 9, &newest_value);
    let (token, version, value) = fixture.expect_proposal();
    assert_eq!(version, 10);
    fixture.deliver_chosen(Some(token), 10, &value);
    assert_eq!(fixture.take_outcome(), written_outcome(10));
}

#[test]
fn a_mismatch_is_decided_by_a_read_and_not_by_the_cache() {
    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 3, &rival_proposal(2, 3, None));
    fixture.call(&compare_and_set(1, "x"));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 5, &rival_proposal(2, 5, None));
    assert_eq!(fixture.take_outcome(), mismatch_outcome(5));
}

/// A client may pass the maximum version to mean "never".
#[test]
fn expecting_the_maximum_version_is_a_mismatch() {
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(u64::MAX, "x"));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 5, &rival_proposal(2, 5, None));
    assert_eq!(fixture.take_outcome(), mismatch_outcome(5));
}

#[test]
fn compare_and_set_that_loses_its_version_reads_the_current_value() {
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(0, "x"));
    let (token, version, _) = fixture.expect_proposal();
    assert_eq!(version, 1, "a first version needs no read");
    fixture.deliver_chosen(Some(token), 1, &rival_proposal(2, 1, None));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 4, &rival_proposal(2, 4, None));
    assert_eq!(fixture.take_outcome(), mismatch_outcome(4));
}

/// The value was chosen, but this node only learned that later versions exist.
#[test]
fn superseded_write_finds_its_own_id_in_later_versions() {
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(0, "x"));
    let (token, _, own_value) = fixture.expect_proposal();
    fixture.deliver_superseded(token, 1, true);
    let read_token = fixture.expect_read();
    let second_value = rival_proposal(2, 2, Some(&own_value));
    let third_value = rival_proposal(3, 3, Some(&second_value));
    fixture.complete_read(read_token, 3, &third_value);
    assert_eq!(fixture.take_outcome(), written_outcome(1));
}

/// Some clients use the same identity for all their calls.
#[test]
fn a_superseded_write_ignores_another_nodes_write_with_the_same_identity() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("mine"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver_superseded(token, 1, true);
    let identity = Identity { client: ClientId(1), sequence: Sequence(1) };
    let history_len = Limits::default().history;
    let node = NodeId(2);
    let rival_value =
        Envelope::for_write_after(Version(0), None, node, identity, "other".into(), history_len);
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 1, &kv::encode(&rival_value));
    assert_eq!(fixture.expect_proposal().1, 2);
}

#[test]
fn a_superseded_write_that_lost_is_tried_again() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver_superseded(token, 1, true);
    let read_token = fixture.expect_read();
    let second_value = rival_proposal(3, 2, Some(&rival_proposal(2, 1, None)));
    fixture.complete_read(read_token, 2, &second_value);
    let (token, version, value) = fixture.expect_proposal();
    assert_eq!(version, 3);
    fixture.deliver_chosen(Some(token), 3, &value);
    assert_eq!(fixture.take_outcome(), written_outcome(3));
}

#[test]
fn a_superseded_write_older_than_the_history_has_an_unknown_outcome() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, _, own_value) = fixture.expect_proposal();
    fixture.deliver_superseded(token, 1, true);
    let mut newest_value = own_value;
    for version in 2..=12 {
        newest_value = rival_proposal(version as u16, version, Some(&newest_value)); // Each from a different node.
    }
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 12, &newest_value);
    assert_eq!(fixture.take_response().1, Answer::Unknown);
    assert_eq!(fixture.service.waiting(), 0);
}

#[test]
fn gets_share_a_read_and_do_not_wait_for_writes() {
    let mut fixture = new_fixture(1);
    let get = Operation::Get { key: KEY };
    fixture.call(&put("x"));
    fixture.expect_proposal();
    fixture.call(&get);
    let first_read_token = fixture.expect_read();
    let [first_id, _, second_id] = [&get, &put("y"), &get].map(|call| fixture.call(call));
    assert_eq!(fixture.out.requests, [], "one at a time");
    fixture.complete_read(first_read_token, 0, &Bytes::new());
    let _ = fixture.take_response();
    let shared_read_token = fixture.expect_read();
    fixture.complete_read(shared_read_token, 0, &Bytes::new());
    let completed_calls: Vec<CallId> = fixture.out.answers.drain(..).map(|(id, _)| id).collect();
    assert_eq!(completed_calls, [first_id, second_id]);
    assert_eq!((fixture.service.waiting(), fixture.out.requests.len()), (2, 0), "the puts remain");
}

#[test]
fn a_get_returns_the_clients_value() {
    let mut fixture = new_fixture(1);
    fixture.call(&Operation::Get { key: KEY });
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 2, &rival_proposal(2, 2, None));
    let expected_outcome =
        Outcome::Value { position: 2, version: Version(2), value: "2 at 2".into() };
    assert_eq!(fixture.take_outcome(), expected_outcome);
}

#[test]
fn an_abandoned_call_is_cancelled_and_the_next_one_starts() {
    let mut fixture = new_fixture(1);
    let first_call = fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    let second_call = fixture.call(&put("y"));
    Service::abandon(&mut fixture.service, Time::ZERO, first_call, &mut fixture.out);
    assert_eq!(fixture.out.requests.remove(0), Request::Cancel { token });
    let (next_token, ..) = fixture.expect_proposal();
    fixture.deliver_chosen(Some(token), 1, &rival_proposal(2, 1, None));
    assert_eq!(fixture.out.answers, []);
    Service::abandon(&mut fixture.service, Time::ZERO, second_call, &mut fixture.out);
    assert_eq!(fixture.take_request(), Request::Cancel { token: next_token });
    assert_eq!(fixture.service.waiting(), 0);
}

#[test]
fn waiting_calls_give_up_their_room_except_the_newest_write() {
    let mut fixture = new_fixture(1);
    let operations = [put("a"), put("b"), put("c"), put("d")];
    let calls = operations.map(|operation| fixture.call(&operation));
    let take_blocked = |fixture: &mut Fixture| {
        let next_blocked = || Service::<StubProtocol>::next_blocked_call(&mut fixture.service);
        Vec::from_iter(core::iter::from_fn(next_blocked))
    };
    assert_eq!(take_blocked(&mut fixture), calls[1..3]);
    let (token, version, value) = fixture.expect_proposal();
    fixture.deliver_chosen(Some(token), version, &value);
    assert_eq!(take_blocked(&mut fixture), [calls[2]], "the driver checks the oldest's deadline");
    let gets = [(); 3].map(|()| fixture.call(&Operation::Get { key: KEY }));
    assert_eq!(take_blocked(&mut fixture), gets[1..]);
}

/// Otherwise the driver would let it retry long after its caller has left.
#[test]
fn a_put_that_loses_to_another_node_is_reported_as_blocked() {
    for is_superseded in [false, true] {
        let mut fixture = new_fixture(1);
        let call = fixture.call(&put("x"));
        let (token, ..) = fixture.expect_proposal();
        match is_superseded {
            true => fixture.deliver_superseded(token, 1, false),
            false => fixture.deliver_chosen(Some(token), 1, &rival_proposal(2, 1, None)),
        }
        assert_eq!(Service::<StubProtocol>::next_blocked_call(&mut fixture.service), Some(call));
    }
}

#[test]
fn the_newest_call_is_next_after_a_caller_has_left() {
    let mut fixture = new_fixture(1);
    let calls = ["a", "b", "c", "d", "e"].map(|value| fixture.call(&put(value)));
    Service::abandon(&mut fixture.service, Time::ZERO, calls[1], &mut fixture.out);
    for expected_value in ["a", "e", "c", "d"] {
        let (token, version, value) = fixture.expect_proposal();
        assert_eq!(Envelope::payload(&value), expected_value);
        fixture.deliver_chosen(Some(token), version, &value);
    }
}

#[test]
fn excess_oversized_and_malformed_calls_are_rejected() {
    let limits = Limits { calls_max: 1, value_bytes_max: 3, ..Limits::default() };
    let mut fixture = fixture_with(1, limits);
    fixture.call(&put("long"));
    assert_eq!(fixture.take_response().1, Answer::Refused(Refusal::TooLarge));
    fixture.call(&put("x"));
    fixture.call(&put("y"));
    assert_eq!(fixture.take_response().1, Answer::Refused(Refusal::Busy));
    let call = Call {
        id: CallId(99),
        client: ClientId(1),
        sequence: Sequence(99),
        body: Bytes::from_static(b"\xff"),
    };
    Service::call(&mut fixture.service, Time::ZERO, call, &mut fixture.out);
    assert_eq!(fixture.take_response().1, Answer::Refused(Refusal::Malformed));
    fixture.call(&Operation::WhoLeads {});
    assert_eq!(fixture.take_outcome(), Outcome::Leader { node: NodeId(0) });
}

/// Each call stays in memory, together with its proposal.
#[test]
fn burst_of_long_values_is_rejected() {
    let mut fixture = new_fixture(1);
    let value = Bytes::from(vec![7; 1 << 20]);
    let put = |key: u8| Operation::Put { key: Bytes::from(vec![key]), value: value.clone() };
    let accepted_calls: Vec<CallId> = (0..64).map(|key| fixture.call(&put(key))).collect();
    assert!(fixture.out.answers.is_empty());
    fixture.call(&put(64));
    assert_eq!(fixture.take_response().1, Answer::Refused(Refusal::Busy));
    fixture.call(&Operation::Get { key: KEY });
    assert!(fixture.out.answers.is_empty(), "a read needs no room");
    Service::abandon(&mut fixture.service, Time::ZERO, accepted_calls[0], &mut fixture.out);
    fixture.call(&put(64));
    assert!(fixture.out.answers.is_empty());
}

#[test]
fn undecided_is_unknown_and_busy_is_a_rejection_unless_a_value_was_proposed() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver(Event::Rejected { token, reason: Reason::Busy });
    assert_eq!(fixture.take_response().1, Answer::Refused(Refusal::Busy));
    fixture.call(&compare_and_set(0, "x"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver_superseded(token, 1, true);
    let token = fixture.expect_read();
    fixture.deliver(Event::Rejected { token, reason: Reason::Busy });
    assert_eq!(fixture.take_response().1, Answer::Unknown);
    fixture.call(&compare_and_set(0, "x"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver(Event::Undecided { token });
    assert_eq!(fixture.take_response().1, Answer::Unknown);
}

#[test]
fn a_write_without_a_quorum_is_rejected_unless_its_value_may_be_chosen() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    fixture.deliver(Event::Rejected { token, reason: Reason::NoQuorum });
    assert_eq!(fixture.take_response().1, TRY_ANOTHER_NODE);
    for (was_offered, response) in [(false, TRY_ANOTHER_NODE), (true, Answer::Unknown)] {
        fixture.call(&compare_and_set(0, "x"));
        let (token, ..) = fixture.expect_proposal();
        fixture.deliver_superseded(token, 1, was_offered);
        let token = fixture.expect_read();
        fixture.deliver(Event::Undecided { token });
        assert_eq!(fixture.take_response().1, response);
    }
}

#[test]
fn calls_that_wait_behind_a_request_without_a_quorum_are_rejected_with_it() {
    let mut fixture = new_fixture(1);
    for is_undecided in [false, true] {
        fixture.call(&put("x"));
        let (token, ..) = fixture.expect_proposal();
        let waiting_calls = [put("y"), put("z")].map(|call| fixture.call(&call));
        fixture.deliver(match is_undecided {
            true => Event::Undecided { token },
            false => Event::Rejected { token, reason: Reason::NoQuorum },
        });
        let responses = core::mem::take(&mut fixture.out.answers);
        assert!(waiting_calls.iter().all(|id| responses.contains(&(*id, TRY_ANOTHER_NODE))));
        assert_eq!((fixture.service.waiting(), fixture.out.requests.len()), (0, 0));
    }
}

#[test]
fn the_cache_is_bounded() {
    let limits = Limits { cached_keys_max: 2, ..Limits::default() };
    let mut fixture = fixture_with(1, limits);
    let value = rival_proposal(2, 1, None);
    for key in ["a", "b", "c"] {
        let key = Bytes::from_static(key.as_bytes());
        let instance = Instance { key, version: Version(1) };
        let (token, value) = (None, value.clone());
        fixture.deliver(Event::Chosen { token, instance, value });
    }
    let cached_version = |key: &'static str| fixture.service.cache.version(&key.into());
    assert_eq!(
        vec![cached_version("a"), cached_version("b"), cached_version("c")],
        [None, Some(Version(1)), Some(Version(1))]
    );
}
