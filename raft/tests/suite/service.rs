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
mod repeats;

const CLIENT: ClientId = ClientId(7);

struct Node<S = KeyValue> {
    service: LogService<S>,
    out: Outbox<Raft>,
    calls: u64,
}

impl Node {
    fn new(node: u16, limits: Limits) -> Self {
        Self::with_machine(node, KeyValue::default(), limits)
    }

    fn version(&self) -> u64 {
        let query = kv::encode(&get());
        let result = self.service.machine().read(self.service.applied(), &query);
        match outcome(result) {
            Outcome::Value { version, .. } => version.0,
            other => panic!("{other:?}"),
        }
    }
}

impl<S: StateMachine + 'static> Node<S> {
    fn with_machine(node: u16, machine: S, limits: Limits) -> Self {
        Self {
            service: LogService::new(NodeId(node), machine, limits),
            out: Outbox::default(),
            calls: 0,
        }
    }

    fn call(&mut self, sequence: u64, body: Bytes) -> CallId {
        self.calls += 1;
        let call = Call {
            id: CallId(self.calls),
            client: CLIENT,
            sequence: Sequence(sequence),
            body,
        };
        self.service.call(Time::ZERO, call, &mut self.out);
        CallId(self.calls)
    }

    /// The commands it asks to be proposed.
    fn proposed(&mut self) -> Commands {
        let requests = std::mem::take(&mut self.out.requests);
        let mut proposed = Commands::default();
        for request in requests {
            if let Request::Propose { commands, .. } = request {
                proposed.append(commands);
            }
        }
        proposed
    }

    fn deliver(&mut self, event: Event) {
        self.service.event(Time::ZERO, event, &mut self.out);
    }

    fn committed(&mut self, commands: Commands) {
        let place = Place {
            first: self.service.applied().next(),
            epoch: Epoch::of_term(1),
            previous: Epoch::of_term(1),
            kind: EntryKind::Command,
        };
        self.deliver(Event::Committed(commands.place(place)));
    }
}

fn outcome(bytes: Bytes) -> Outcome {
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
    let opening = first_node.proposed();
    first_node.committed(opening);
    first_node.call(1, put("first"));
    let first = first_node.proposed();
    first_node.committed(first.clone());
    assert_eq!(first_node.version(), 1);

    let mut second_node = Node::new(2, Limits::default());
    let restored = second_node
        .service
        .restore(first_node.service.frozen(), &mut second_node.out);
    assert_eq!(restored, Ok(()));
    assert_eq!(second_node.service.applied(), Index(2));
    second_node.committed(first.clone());
    assert_eq!(
        second_node.version(),
        1,
        "an old duplicate was executed again"
    );
    first_node.call(2, put("second"));
    let second = first_node.proposed();
    second_node.committed(second);
    assert_eq!(second_node.version(), 2);

    // Without the sessions it would be executed again, or rejected for lack of a session.
    let mut none = Node::new(3, Limits::default());
    none.committed(first);
    assert_eq!(none.version(), 0);
}

/// RF-54: a node that may serve a read waits until it has applied the read index.
#[test]
fn rf54_a_read_waits_until_its_index_is_applied() {
    let limits = Limits {
        reads_anywhere: true,
        ..Limits::default()
    };
    let mut leader = Node::new(1, limits);
    leader.call(0, Bytes::new());
    let opening = leader.proposed();
    leader.call(1, put("seen"));
    let write = leader.proposed();

    let mut follower = Node::new(2, limits);
    follower.deliver(Event::LeaderChanged {
        epoch: Epoch::of_term(1),
        leader: Some(NodeId(1)),
    });
    follower.committed(opening);
    let read = follower.call(1, kv::encode(&get()));
    let [Request::Read { token }] = follower.out.requests[..] else {
        panic!("{:?}", follower.out.requests);
    };
    assert!(
        follower.out.answers.is_empty(),
        "it asks its protocol first"
    );
    follower.deliver(Event::ReadReady {
        token,
        index: Index(2),
    });
    assert!(follower.out.answers.is_empty(), "it has not applied so far");
    follower.committed(write);
    let (call_id, Answer::Done(result)) = follower.out.answers.remove(0) else {
        panic!("refused");
    };
    assert_eq!(call_id, read);
    let result = outcome(result);
    assert!(
        matches!(&result, Outcome::Value { value, .. } if value == "seen"),
        "{result:?}"
    );

    // Only the leader accepts writes.
    follower.call(2, put("not here"));
    assert!(matches!(
        follower.out.answers[..],
        [(_, Answer::Refused(_))]
    ));
}

/// A leader lost its entries, and leads again. Another node may still have them, and be elected before anything else is
/// committed in their place.
#[test]
fn a_command_appended_in_an_older_term_may_still_be_applied() {
    let mut node = Node::new(1, Limits::default());
    let call = node.call(0, Bytes::new());
    for term in [1, 3] {
        let [
            Request::Propose {
                token: Some(token), ..
            },
        ] = node.out.requests[..]
        else {
            panic!("{:?}", node.out.requests);
        };
        node.out.requests.clear();
        let (first, epoch) = (Index(5), Epoch::of_term(term));
        node.deliver(Event::Appended {
            token,
            first,
            epoch,
        });
        if term == 1 {
            node.call(0, Bytes::new());
        }
    }
    assert_eq!(node.out.answers, [(call, Answer::Unknown)]);
}

/// The calls that a deposed leader has accepted wait until it reaches its peers. New clients must
/// not wait behind them.
#[test]
fn a_deposed_leader_redirects_clients_even_when_it_accepts_no_more_calls() {
    let limits = Limits {
        calls_max: 1,
        ..Limits::default()
    };
    let mut node = Node::new(1, limits);
    let leader_changed = |leader, term| Event::LeaderChanged {
        leader,
        epoch: Epoch::of_term(term),
    };
    node.deliver(leader_changed(Some(NodeId(1)), 1));
    node.call(0, Bytes::new());
    let busy = node.call(1, put("more"));
    node.deliver(leader_changed(None, 2));
    let late_call = node.call(1, put("more"));
    let rejected = |refusal| Answer::Refused(refusal);
    assert_eq!(
        node.out.answers,
        [
            (busy, rejected(Refusal::Busy)),
            (late_call, rejected(Refusal::NotLeader(None)))
        ]
    );
}

/// Regression: a large state took longer to write than the node's retry interval, and was written
/// twice.
#[test]
fn a_long_log_gets_one_snapshot_however_often_the_node_asks() {
    let limits = Limits {
        snapshot_bytes: usize::MAX,
        ..Limits::default()
    };
    let mut node = Node::new(1, limits);
    node.call(0, Bytes::new());
    let opening = node.proposed();
    node.committed(opening);
    // For a backup. It may be too old to shorten the log.
    node.service.keep_snapshot(Time::ZERO, &mut node.out);
    for follow in [1, 0] {
        for _ in 0..2 {
            node.service.shorten_log(Time::ZERO, &mut node.out);
        }
        let Some(SnapshotOrder::Keep { manifest, .. }) = node.out.snapshots.pop() else {
            panic!("none was ordered");
        };
        let report = SnapshotReport::Kept(manifest);
        node.service.snapshot(Time::ZERO, report, &mut node.out);
        assert_eq!(node.out.snapshots.len(), follow);
    }
}

/// Keeps its state on disk, where it has the first two entries, and no results.
struct Stored;

impl StateMachine for Stored {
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
    let mut node = Node::with_machine(1, Stored, Limits::default());
    for sequence in [0, 1] {
        node.call(sequence, Bytes::new());
        let before = node.proposed();
        node.committed(before);
    }
    let repeat = node.call(1, Bytes::new());
    let [
        Request::Propose {
            token: Some(token), ..
        },
    ] = node.out.requests[..]
    else {
        panic!("{:?}", node.out.requests);
    };
    node.deliver(Event::Appended {
        token,
        first: Index(3),
        epoch: Epoch::of_term(1),
    });
    let repeated = node.proposed();
    node.committed(repeated);
    let rejected = Answer::Refused(Refusal::SessionExpired);
    assert_eq!(node.out.answers, [(repeat, rejected)]);
}

/// The state claims two entries, but this node proposes the first one itself, or reads at it.
#[test]
fn a_state_that_is_ahead_of_the_log_of_its_group_stops_the_node() {
    let (index, epoch) = (Index(1), Epoch::of_term(1));
    let mut writer = Node::with_machine(1, Stored, Limits::default());
    writer.call(0, Bytes::new());
    let (token, first) = (Token(1), index);
    writer.deliver(Event::Appended {
        token,
        first,
        epoch,
    });
    let commands = writer.proposed();
    writer.committed(commands);

    let mut reader = Node::with_machine(1, Stored, Limits::default());
    let caught_up = Index(2);
    for index in [caught_up, index] {
        assert_eq!(Service::<Raft>::failure(&reader.service), None);
        reader.deliver(Event::ReadReady { token, index });
    }
    for node in [writer, reader] {
        let failure = Service::<Raft>::failure(&node.service).expect("it stops");
        assert!(failure.contains("up to 2, but the cluster's log ends at 1"));
        assert_eq!(node.out.answers, []);
    }
}

/// Records the number of commands in each batch.
#[derive(Default)]
struct Batches {
    open: usize,
    ended: Vec<usize>,
}

impl StateMachine for Batches {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.open += 1;
        Bytes::new()
    }

    fn end_batch(&mut self) {
        self.ended.push(std::mem::take(&mut self.open));
    }

    type Snapshot = std::iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        assert_eq!(self.open, 0, "a snapshot within a batch");
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

#[test]
fn commands_that_are_committed_together_are_one_batch() {
    let limits = Limits {
        snapshot_bytes: 1,
        ..Limits::default()
    };
    let mut node = Node::with_machine(1, Batches::default(), limits);
    // The last batch holds only a repeated command, which is not applied.
    for sequences in [0..=3, 4..=4, 4..=4] {
        for sequence in sequences {
            node.call(sequence, Bytes::new());
        }
        let commands = node.proposed();
        node.committed(commands);
    }
    assert_eq!(node.service.machine().ended, [3, 1]);
    assert_eq!(node.out.snapshots.len(), 1);
}
