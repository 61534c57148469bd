//! Model checking of the production code: every order of two candidates, three voters, their disks and
//! a crash. The bound on timers bounds terms; requests bound entries.

use consensus_core::contract::replicated_log::{Event, Request};
use consensus_core::log::{Commands, EntryKind};
use consensus_core::model::{Bounds, Exploration, State, World};
use consensus_core::{DiskId, Members, NodeId, admission::OwnDisk};
use raft::{Options, Raft, Record};

fn propose(command: &[u8]) -> Request {
    Request::Propose { token: None, commands: Commands::one(command) }
}

/// Elections as in the paper's third section; pre-votes and the quorum check have their own tests.
fn basic_election_options() -> Options {
    Options { pre_vote: false, check_quorum: false, ..Options::default() }
}

fn has_committed(state: &State<Raft>, command: &[u8]) -> bool {
    state.told().any(|(_, event)| match event {
        Event::Committed(run) => run.iter().any(|entry| entry == command),
        _ => false,
    })
}

/// Disks hold only proposed commands.
fn only_proposals_are_appended(state: &State<Raft>) -> bool {
    let mut records = state.nodes().flat_map(|(_, node)| node.records());
    records.all(|record| match record {
        Record::Append { run } => {
            run.kind() == EntryKind::Noop
                || run.iter().all(|command| [&b"x"[..], b"y"].contains(&command))
        }
        _ => true,
    })
}

fn explore(options: &Options, bounds: Bounds, requests: &[Vec<Request>]) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let mut world = World::<Raft>::new(options, &members, bounds).expect("the options fit");
    for (node, requests) in members.iter().zip(requests) {
        for request in requests {
            world = world.ask(node, request.clone());
        }
    }
    world
        .remember(|event| matches!(event, Event::Committed(_)))
        .always("validity", only_proposals_are_appended)
        .sometimes("x is committed", |state| has_committed(state, b"x"))
        .sometimes("y is committed", |state| has_committed(state, b"y"))
        .explore()
}

/// Bounds the messages in flight, so that the state space is finite. A candidacy takes two timers.
const NARROW_BOUNDS: Bounds =
    Bounds { crashes: 0, alarms: 4, reclaims: 0, messages: 2, repeats: 0, transitions: 4_000_000 };

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_candidates_agree() {
    let requests = [vec![propose(b"x")], vec![propose(b"y")]];
    let report = explore(&basic_election_options(), NARROW_BOUNDS, &requests);
    eprintln!("two candidates: {report}");
    assert!(report.exhausted && report.unreached.is_empty(), "{report}");
    assert!(report.states > 10_000, "{report}");
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn one_leader_and_a_crash() {
    let bounds = Bounds { crashes: 1, alarms: 2, ..NARROW_BOUNDS };
    let requests = [vec![propose(b"x"), propose(b"y")]];
    let report = explore(&basic_election_options(), bounds, &requests);
    eprintln!("one leader, one crash: {report}");
    assert!(report.exhausted && report.unreached.is_empty(), "{report}");
    assert!(report.states > 1_000, "{report}");
}

/// Node 2 reads at any point of an election and of the first commit.
fn explore_with_read(options: &Options) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let bounds = Bounds { alarms: 2, messages: 3, ..NARROW_BOUNDS };
    let world = World::<Raft>::new(options, &members, bounds).expect("the options fit");
    world
        .ask(NodeId(2), Request::Read { token: consensus_core::Token(1) })
        .remember(|event| matches!(event, Event::ReadReady { .. }))
        .always("a read covers the first entry of the leader's term", |state| {
            !state
                .told()
                .any(|(_, event)| matches!(event, Event::ReadReady { index, .. } if index.0 == 0))
        })
        .sometimes("a follower is sent its read index", |state| {
            state
                .network()
                .any(|envelope| matches!(envelope.message, raft::Message::ReadIndexed { .. }))
        })
        .explore()
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn a_follower_reads_only_after_the_first_commit() {
    explore_with_read(&basic_election_options()).assert_complete("a follower's read", 100, &[]);
    #[cfg(feature = "faults")]
    {
        let fault = Some(raft::PlantedBug::ReadBeforeOwnCommit);
        assert!(
            explore_with_read(&Options { fault, ..basic_election_options() })
                .counterexample
                .is_some()
        );
    }
}

/// Nodes 2 and 3 have blank disks, while the membership that all three know refers to the lost
/// ones.
fn explore_with_two_blank_disks(make_own_disk: fn(DiskId) -> OwnDisk) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let bounds = Bounds { crashes: 1, ..NARROW_BOUNDS };
    let world =
        World::<Raft>::new(&basic_election_options(), &members, bounds).expect("the options fit");
    let has_requested_votes =
        |state: &State<Raft>| state.network().any(|envelope| envelope.from == NodeId(1));
    world
        .own_disk(NodeId(2), make_own_disk(DiskId(2)))
        .own_disk(NodeId(3), make_own_disk(DiskId(3)))
        .always("no blank disk votes, for itself or for another node", |state| {
            let mut records = state.nodes().skip(1).flat_map(|(_, node)| node.records());
            !records.any(|record| matches!(record, Record::HardState { vote: Some(_), .. }))
        })
        .sometimes("node 1 asks for votes", has_requested_votes)
        .explore()
}

#[test]
fn blank_disks_neither_campaign_nor_vote() {
    explore_with_two_blank_disks(OwnDisk::replacement).assert_complete("two blank disks", 100, &[]);
    assert!(explore_with_two_blank_disks(OwnDisk::initial).counterexample.is_some());
}

/// Each planted bug violates one rule of the paper, and the checker must find it. Run by
/// `cargo test -p raft --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use raft::PlantedBug;

    #[track_caller]
    fn assert_bug_found(fault: PlantedBug, bounds: Bounds, requests: &[Vec<Request>]) {
        let options = Options { fault: Some(fault), ..basic_election_options() };
        let report = explore(&options, bounds, requests);
        eprintln!("{fault:?}: {report}");
        assert!(report.counterexample.is_some(), "{fault:?}: {report}");
    }

    #[test]
    fn an_own_acknowledgement_before_the_disk_is_found() {
        let bounds = Bounds { crashes: 1, alarms: 2, ..NARROW_BOUNDS };
        assert_bug_found(PlantedBug::OwnAckBeforeSync, bounds, &[vec![propose(b"x")]]);
    }
}
