//! A saved state and the commits that follow it contain each commit exactly once.

use crate::{
    applications::Log,
    cluster::TestStore,
    lone_node::{ID, commit_contents, log_contents, reopen, run},
};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Index, Token,
    contract::atomic_commit::{Event, Kept, Request, Transaction, Vote},
    node::{LogEvent, Node, NodeError, NodeOptions, NodeProtocol},
};

fn start<P: NodeProtocol>() -> Node<P, TestStore> {
    let mut options = NodeOptions::from(P::Options::default());
    options.compact_bytes = 100;
    options.part_bytes = usize::MAX;
    let mut node = Node::create(ID, &[ID], TestStore::default(), options).unwrap();
    run(&mut node);
    node
}

pub(crate) fn append<P: Log>(node: &mut Node<P, TestStore>, command: &str) -> Index {
    node.propose(Token(1), command.as_bytes());
    match &run(node)[0] {
        LogEvent::Committed { commands, .. } => commands.last(),
        other => panic!("{other:?}"),
    }
}

#[allow(deprecated, reason = "released programs call `snapshot`")]
fn collecting_events_loses_no_command<P: Log>() {
    let mut node = start::<P>();
    for number in 0..10 {
        node.propose(Token(number.into()), &[number]);
        node.step(node.deadline().unwrap(), |_, _| {}).unwrap();
    }
    let mut state = Vec::new();
    for event in run(&mut node) {
        match event {
            LogEvent::Committed { commands, .. } => state.extend(commands.iter().flatten()),
            LogEvent::SnapshotDue => node.snapshot(state.clone()).unwrap(),
            _ => {}
        }
    }
    run(&mut node);
    assert_eq!(log_contents(run(&mut reopen(node))), [Vec::from_iter(0..10)]);
}

fn a_late_snapshot_covers_only_its_index<P: Log>() {
    let mut node = start::<P>();
    let [a, b] = ["a", "b"].map(|command| append(&mut node, command));
    // The last command is of a later epoch.
    node = reopen(node);
    run(&mut node);
    let c = append(&mut node, "c");
    assert!(matches!(node.snapshot_at(c.next(), "?"), Err(NodeError::SnapshotAhead { .. })));
    node.snapshot_at(b, "ab").unwrap();
    node.snapshot_at(a, "a").unwrap();
    run(&mut node);
    node = reopen(node);
    node.snapshot_at(Index::ZERO, "").unwrap();
    run(&mut node);
    assert_eq!((node.snapshot_index(), node.skipped_snapshots()), (b, 1));
    assert_eq!(log_contents(run(&mut reopen(node))), ["ab", "c"]);
}

fn a_snapshot_is_no_import<P: Log>() {
    let mut node =
        Node::<P, _>::create(ID, &[ID], TestStore::default(), P::Options::default()).unwrap();
    assert!(matches!(node.snapshot_at(Index::ZERO, "data"), Err(NodeError::EmptyLog)));
    assert!(matches!(node.snapshot_at(Index(7), "data"), Err(NodeError::SnapshotAhead { .. })));
    // Raft's leader appends a no-op.
    run(&mut node);
    assert!(matches!(node.snapshot_at(Index::ZERO, "data"), Err(NodeError::EmptyLog)));
    append(&mut node, "a");
    assert!(matches!(node.snapshot_at(Index::ZERO, "data"), Err(NodeError::EmptyLog)));
    node = reopen(node);
    node.snapshot_at(Index::ZERO, "data").unwrap();
    let events = run(&mut node);
    assert!(events.iter().any(|event| matches!(event, LogEvent::Warning { .. })));
    assert_eq!((node.snapshot_index(), node.skipped_snapshots()), (Index::ZERO, 1));
}

for_both_logs!(
    a_snapshot_is_no_import,
    collecting_events_loses_no_command,
    a_late_snapshot_covers_only_its_index
);

#[test]
#[ignore = "long tier: exhaustive search"]
fn a_snapshot_of_several_blocks_survives_every_crash() {
    let state = Bytes::from(vec![7; 17 << 20]);
    for offset in 0.. {
        let mut node = start::<raft::Raft>();
        let a = append(&mut node, "a");
        let crash_points = node.store().crash_points.clone();
        crash_points.fail_at.set(Some(crash_points.passed_count.get() + offset));
        node.snapshot_at(a, state.clone()).unwrap();
        let mut has_crashed = false;
        while node.is_saving() && !has_crashed {
            has_crashed = node.step(node.deadline().unwrap(), |_, _| {}).is_err();
        }
        crash_points.fail_at.set(None);
        assert!(node.store().contents().iter().all(|(_, block)| block.len() < state.len()));
        node = reopen(node);
        let contents = log_contents(run(&mut node));
        assert!(contents == [&state] || has_crashed && contents == ["a"]);
        // The parts of an unfinished snapshot must not join the next one.
        let b = append(&mut node, "b");
        node.snapshot_at(b, "ab").unwrap();
        run(&mut node);
        assert!(log_contents(run(&mut reopen(node))) == ["ab"]);
        if !has_crashed {
            break;
        }
    }
}

pub(crate) trait Commit: Algorithm<Request = Request, Event = Event> {}
impl<P: Algorithm<Request = Request, Event = Event>> Commit for P {}

/// Takes the events up to the commit, without reporting `Done`.
pub(crate) fn commit<P: Commit>(node: &mut Node<P, TestStore>, work: &'static str) -> Transaction {
    node.request(Request::Begin { token: Token(1), work: vec![(ID, work.into())] });
    for _ in 0..10 {
        node.step(node.deadline().unwrap(), |_, _| {}).unwrap();
        while let Some(event) = node.next_event() {
            match event {
                Event::Prepare { transaction, work } => {
                    node.request(Request::Vote { transaction, vote: Vote::Yes { redo: work } })
                }
                Event::Commit { transaction, .. } => return transaction,
                _ => {}
            }
        }
    }
    panic!("no commit");
}

fn check_checkpoints<P: Commit>() {
    let done = |transaction| Request::Done { transaction, kept: Kept::Log };
    let checkpoint = |state: &'static str| Request::Checkpoint { state: state.into() };
    let mut node = start::<P>();
    for work in ["a", "b"] {
        let transaction = commit(&mut node, work);
        node.request(done(transaction));
    }
    node.request(checkpoint("ab"));
    // Before `Done`.
    let c = commit(&mut node, "c");
    node.request(checkpoint("abc"));
    node.request(done(c));
    run(&mut node);
    assert_eq!(node.skipped_checkpoints(), 1);

    // Before `Restore` is queued, before it is taken, and before it is handled.
    node = reopen(node);
    node.request(checkpoint(""));
    node.step(node.deadline().unwrap(), |_, _| {}).unwrap();
    node.request(checkpoint(""));
    run(&mut node);
    node.request(checkpoint(""));
    run(&mut node);
    assert_eq!(node.skipped_checkpoints(), 3);
    node = reopen(node);
    assert_eq!(commit_contents(run(&mut node)), ["ab", "c"]);

    // A stated position holds whichever commits are done, and an older one changes nothing.
    let [d, e] = ["d", "e"].map(|work| commit(&mut node, work));
    node.request(done(e));
    node.checkpoint_at(d, "abcd");
    node.checkpoint_at(c, "abc");
    run(&mut node);
    assert_eq!(node.skipped_checkpoints(), 1);
    assert_eq!(commit_contents(run(&mut reopen(node))), ["abcd", "e"]);
}

#[test]
fn twophase_checkpoints_are_safe_in_any_order() {
    check_checkpoints::<twophase::TwoPhase>();
}

#[test]
fn threephase_checkpoints_are_safe_in_any_order() {
    check_checkpoints::<threephase::ThreePhase>();
}

fn check_pipelined_checkpoints<P: Commit>() {
    let mut node = start::<P>();
    let mut previous = commit(&mut node, "a");
    for (state, work) in [("", "b"), ("a", "c"), ("ab", "d")] {
        let next = commit(&mut node, work);
        node.request(Request::Checkpoint { state: state.into() });
        node.request(Request::Done { transaction: previous, kept: Kept::Log });
        previous = next;
    }
    run(&mut node);
    assert_eq!(node.skipped_checkpoints(), 0);
    assert_eq!(commit_contents(run(&mut reopen(node))), ["ab", "c", "d"]);
}

#[test]
fn a_resource_that_always_has_an_open_commit_can_checkpoint() {
    check_pipelined_checkpoints::<twophase::TwoPhase>();
    check_pipelined_checkpoints::<threephase::ThreePhase>();
}

#[test]
fn generic_code_need_not_name_the_event_type() {
    fn list_in_doubt<P: Algorithm<Request = Request>>() -> Vec<P::Event> {
        let mut node = start::<P>();
        node.request(Request::ListInDoubt { token: Token(1) });
        run(&mut node)
    }
    assert!(matches!(list_in_doubt::<twophase::TwoPhase>()[..], [Event::InDoubt { .. }]));
}
