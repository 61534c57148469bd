//! Sessions, snapshots and reads in the service that all replicated logs share.

use bytes::Bytes;
use consensus_core::{
    ClientId, Epoch, Index, NodeId, Sequence, StateMachine, Time, Token,
    contract::replicated_log::{Event, Request},
    kv::{self, Operation, Outcome},
    log::{Commands, EntryKind, Place},
    service::{
        Answer, Call, CallId, Outbox, Refusal, Service, SnapshotOrder, SnapshotReport,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
};
use raft::Raft;

mod checkpoints;
mod deposed;
mod repeats;
mod ticks;

const CLIENT: ClientId = ClientId(7);

struct Node<S = KeyValue> {
    service: LogService<S>,
    outbox: Outbox<Raft>,
    last_call_id: u64,
}

impl Node {
    fn new(node: u16, limits: Limits) -> Self {
        Self::with_machine(node, KeyValue::default(), limits)
    }

    fn version(&self) -> u64 {
        let query = kv::encode(&get());
        let result = self.service.machine().read(self.service.applied(), &query);
        match decode_outcome(result) {
            Outcome::Value { version, .. } => version.0,
            other => panic!("{other:?}"),
        }
    }
}

impl<S: StateMachine + 'static> Node<S> {
    fn with_machine(node: u16, machine: S, limits: Limits) -> Self {
        Self {
            service: LogService::new(NodeId(node), machine, limits),
            outbox: Outbox::default(),
            last_call_id: 0,
        }
    }

    fn call(&mut self, sequence: u64, body: Bytes) -> CallId {
        self.last_call_id += 1;
        let call = Call {
            id: CallId(self.last_call_id),
            client: CLIENT,
            sequence: Sequence(sequence),
            body,
        };
        self.service.call(Time::ZERO, call, &mut self.outbox);
        CallId(self.last_call_id)
    }

    /// The commands it asks to be proposed.
    fn take_proposed(&mut self) -> Commands {
        let requests = std::mem::take(&mut self.outbox.requests);
        let mut proposed_commands = Commands::default();
        for request in requests {
            if let Request::Propose { commands, .. } = request {
                proposed_commands.append(commands);
            }
        }
        proposed_commands
    }

    fn deliver(&mut self, event: Event) {
        self.service.event(Time::ZERO, event, &mut self.outbox);
    }

    fn commit(&mut self, commands: Commands) {
        let position = Place {
            first: self.service.applied().next(),
            epoch: Epoch::of_term(1),
            previous: Epoch::of_term(1),
            kind: EntryKind::Command,
        };
        self.deliver(Event::Committed(commands.place(position)));
    }
}

fn decode_outcome(bytes: Bytes) -> Outcome {
    use consensus_core::Wire;
    Outcome::decode(bytes).expect("an outcome")
}

fn get() -> Operation {
    let key = Bytes::from_static(b"x");
    Operation::Get { key }
}

fn put(value: &'static str) -> Bytes {
    kv::encode(&Operation::Put {
        key: Bytes::from_static(b"x"),
        value: Bytes::from_static(value.as_bytes()),
    })
}

/// RF-87: a call that a client retries after a restore from a snapshot is not executed again.
#[test]
fn rf87_sessions_are_in_the_snapshot() {
    let mut first_node = Node::new(1, Limits::default());
    first_node.call(0, Bytes::new());
    let open_session = first_node.take_proposed();
    first_node.commit(open_session);
    first_node.call(1, put("first"));
    let first_write = first_node.take_proposed();
    first_node.commit(first_write.clone());
    assert_eq!(first_node.version(), 1);

    let mut second_node = Node::new(2, Limits::default());
    let restore_result =
        second_node.service.restore(first_node.service.frozen(), &mut second_node.outbox);
    assert_eq!(restore_result, Ok(()));
    assert_eq!(second_node.service.applied(), Index(2));
    second_node.commit(first_write.clone());
    assert_eq!(second_node.version(), 1, "an old duplicate was executed again");
    first_node.call(2, put("second"));
    let second_write = first_node.take_proposed();
    second_node.commit(second_write);
    assert_eq!(second_node.version(), 2);

    // Without the sessions it would be executed again, or rejected for lack of a session.
    let mut sessionless_node = Node::new(3, Limits::default());
    sessionless_node.commit(first_write);
    assert_eq!(sessionless_node.version(), 0);
}

#[test]
fn a_restore_responds_only_to_unanswered_calls() {
    for applied_count in 0..=2 {
        let mut old_leader = Node::new(1, Limits::default());
        old_leader.call(0, Bytes::new());
        old_leader.call(1, put("first"));
        let [Request::Propose { token: Some(token), .. }] = old_leader.outbox.requests[..] else {
            panic!("{:?}", old_leader.outbox.requests);
        };
        old_leader.deliver(Event::Appended { token, first: Index(1), epoch: Epoch::of_term(1) });
        let mut new_leader = Node::new(2, Limits::default());
        for (sequence, body) in [(0, Bytes::new()), (1, put("first")), (2, put("second"))] {
            new_leader.call(sequence, body);
            let commands = new_leader.take_proposed();
            if sequence < applied_count {
                old_leader.commit(commands.clone());
            }
            new_leader.commit(commands);
        }
        let restore_result =
            old_leader.service.restore(new_leader.service.frozen(), &mut old_leader.outbox);
        assert_eq!(restore_result, Ok(()));
        assert_eq!(old_leader.outbox.answers.len(), 2, "{applied_count} applied");
    }
}

/// RF-54: a node that may serve a read waits until it has applied the read index.
#[test]
fn rf54_a_read_waits_until_its_index_is_applied() {
    let limits = Limits { reads_anywhere: true, ..Limits::default() };
    let mut leader = Node::new(1, limits);
    leader.call(0, Bytes::new());
    let open_session = leader.take_proposed();
    leader.call(1, put("seen"));
    let write = leader.take_proposed();

    let mut follower = Node::new(2, limits);
    follower.deliver(Event::LeaderChanged { epoch: Epoch::of_term(1), leader: Some(NodeId(1)) });
    follower.commit(open_session);
    let read_call = follower.call(1, kv::encode(&get()));
    let [Request::Read { token }] = follower.outbox.requests[..] else {
        panic!("{:?}", follower.outbox.requests);
    };
    assert!(follower.outbox.answers.is_empty(), "it asks its protocol first");
    follower.deliver(Event::ReadReady { token, index: Index(2) });
    assert!(follower.outbox.answers.is_empty(), "it has not applied so far");
    follower.commit(write);
    let (call_id, Answer::Done(result)) = follower.outbox.answers.remove(0) else {
        panic!("refused");
    };
    assert_eq!(call_id, read_call);
    let result = decode_outcome(result);
    assert!(matches!(&result, Outcome::Value { value, .. } if value == "seen"), "{result:?}");

    // Only the leader accepts writes.
    follower.call(2, put("not here"));
    assert!(matches!(follower.outbox.answers[..], [(_, Answer::Refused(_))]));
}

/// A leader lost its entries, and leads again. Another node may still have them, and be elected before anything else is
/// committed in their place.
#[test]
fn a_command_appended_in_an_older_term_may_still_be_applied() {
    let mut node = Node::new(1, Limits::default());
    let call = node.call(0, Bytes::new());
    for term in [1, 3] {
        let [Request::Propose { token: Some(token), .. }] = node.outbox.requests[..] else {
            panic!("{:?}", node.outbox.requests);
        };
        node.outbox.requests.clear();
        let (first_index, epoch) = (Index(5), Epoch::of_term(term));
        node.deliver(Event::Appended { token, first: first_index, epoch });
        if term == 1 {
            node.call(0, Bytes::new());
        }
    }
    assert_eq!(node.outbox.answers, [(call, Answer::Unknown)]);
}

/// New clients must not wait behind calls that the protocol has yet to reject.
#[test]
fn a_deposed_leader_redirects_clients_even_when_it_accepts_no_more_calls() {
    let limits = Limits { calls_max: 1, ..Limits::default() };
    let mut node = Node::new(1, limits);
    let leader_changed =
        |leader, term| Event::LeaderChanged { leader, epoch: Epoch::of_term(term) };
    node.deliver(leader_changed(Some(NodeId(1)), 1));
    node.call(0, Bytes::new());
    let busy_call = node.call(1, put("more"));
    node.deliver(leader_changed(None, 2));
    let late_call = node.call(1, put("more"));
    let rejection = |refusal| Answer::Refused(refusal);
    assert_eq!(
        node.outbox.answers,
        [(busy_call, rejection(Refusal::Busy)), (late_call, rejection(Refusal::NotLeader(None)))]
    );
}

/// Regression: a large state took longer to write than the node's retry interval, and was written
/// twice.
#[test]
fn a_long_log_gets_one_snapshot_however_often_the_node_asks() {
    let limits = Limits { snapshot_bytes: usize::MAX, ..Limits::default() };
    let mut node = Node::new(1, limits);
    node.call(0, Bytes::new());
    let open_session = node.take_proposed();
    node.commit(open_session);
    // For a backup. It may be too old to shorten the log.
    node.service.keep_snapshot(Time::ZERO, &mut node.outbox);
    for expected_order_count in [1, 0] {
        for _ in 0..2 {
            node.service.shorten_log(Time::ZERO, &mut node.outbox);
        }
        let Some(SnapshotOrder::Keep { manifest, .. }) = node.outbox.snapshots.pop() else {
            panic!("none was ordered");
        };
        let report = SnapshotReport::Kept(manifest);
        node.service.snapshot(Time::ZERO, report, &mut node.outbox);
        assert_eq!(node.outbox.snapshots.len(), expected_order_count);
    }
}

/// Regression: snapshots in quick succession filled the disk, so that the log could record none of
/// them, and none could be deleted.
#[test]
fn a_service_without_headroom_takes_only_the_snapshots_that_the_node_times() {
    let mut node = Node::new(1, Limits { snapshot_bytes: 1, ..Limits::default() });
    Service::<Raft>::set_lacks_headroom(&mut node.service, true);
    node.call(0, Bytes::new());
    let open_session = node.take_proposed();
    node.commit(open_session);
    assert!(node.outbox.snapshots.is_empty(), "the interval has passed");
    // A backup does not wait. The node asks for a shorter log meanwhile, and again afterwards.
    node.service.keep_snapshot(Time::ZERO, &mut node.outbox);
    for _ in 0..2 {
        node.service.shorten_log(Time::ZERO, &mut node.outbox);
        let Some(SnapshotOrder::Keep { manifest, .. }) = node.outbox.snapshots.pop() else {
            panic!("none was ordered");
        };
        node.service.snapshot(Time::ZERO, SnapshotReport::Kept(manifest), &mut node.outbox);
        assert!(node.outbox.snapshots.is_empty());
    }
}

/// Keeps its state on disk, where it has the first two entries, and no results.
struct OnDiskMachine;

impl StateMachine for OnDiskMachine {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn applied(&self) -> Index {
        Index(2)
    }

    type Snapshot = std::iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

/// A client retries a call with an unknown outcome, and would otherwise do so forever.
#[test]
fn a_repeat_whose_result_was_lost_in_a_crash_is_rejected_as_of_an_expired_session() {
    let mut node = Node::with_machine(1, OnDiskMachine, Limits::default());
    for sequence in [0, 1] {
        node.call(sequence, Bytes::new());
        let commands = node.take_proposed();
        node.commit(commands);
    }
    let retry_call = node.call(1, Bytes::new());
    let [Request::Propose { token: Some(token), .. }] = node.outbox.requests[..] else {
        panic!("{:?}", node.outbox.requests);
    };
    node.deliver(Event::Appended { token, first: Index(3), epoch: Epoch::of_term(1) });
    let retry_commands = node.take_proposed();
    node.commit(retry_commands);
    let rejection = Answer::Refused(Refusal::SessionExpired);
    assert_eq!(node.outbox.answers, [(retry_call, rejection)]);
}

/// The state claims two entries, but this node proposes the first one itself, or reads at it.
#[test]
fn a_state_that_is_ahead_of_the_log_of_its_group_stops_the_node() {
    let (index, epoch) = (Index(1), Epoch::of_term(1));
    let mut writer = Node::with_machine(1, OnDiskMachine, Limits::default());
    writer.call(0, Bytes::new());
    let (token, first_index) = (Token(1), index);
    writer.deliver(Event::Appended { token, first: first_index, epoch });
    let commands = writer.take_proposed();
    writer.commit(commands);

    let mut reader = Node::with_machine(1, OnDiskMachine, Limits::default());
    let caught_up_index = Index(2);
    for index in [caught_up_index, index] {
        assert_eq!(Service::<Raft>::failure(&reader.service), None);
        reader.deliver(Event::ReadReady { token, index });
    }
    for node in [writer, reader] {
        let failure = Service::<Raft>::failure(&node.service).expect("it stops");
        assert!(failure.contains("up to 2, but the cluster's log ends at 1"));
        assert_eq!(node.outbox.answers, []);
    }
}

/// Records the number of commands in each batch.
#[derive(Default)]
struct BatchRecorder {
    current_batch_size: usize,
    batch_sizes: Vec<usize>,
}

impl StateMachine for BatchRecorder {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.current_batch_size += 1;
        Bytes::new()
    }

    fn end_batch(&mut self) {
        self.batch_sizes.push(std::mem::take(&mut self.current_batch_size));
    }

    type Snapshot = std::iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        assert_eq!(self.current_batch_size, 0, "a snapshot within a batch");
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

#[test]
fn commands_that_are_committed_together_are_one_batch() {
    let limits = Limits { snapshot_bytes: 1, ..Limits::default() };
    let mut node = Node::with_machine(1, BatchRecorder::default(), limits);
    // The last batch holds only a repeated command, which is not applied.
    for sequences in [0..=3, 4..=4, 4..=4] {
        for sequence in sequences {
            node.call(sequence, Bytes::new());
        }
        let commands = node.take_proposed();
        node.commit(commands);
    }
    assert_eq!(node.service.machine().batch_sizes, [3, 1]);
    assert_eq!(node.outbox.snapshots.len(), 1);
}
