//! Model checking of the production code: every order of two candidates, three acceptors, their disks
//! and a crash. Nodes campaign only on request, so that no heartbeat multiplies the states.

use consensus_core::contract::replicated_log::{Event, Request};
use consensus_core::log::{Commands, EntryKind};
use consensus_core::model::{Bounds, Exploration, State, World};
use consensus_core::{DiskId, Members, NodeId, Token, admission::OwnDisk};
use multipaxos::{MultiPaxos, Options, Record};

fn campaign_request(node: u16) -> Request {
    Request::TransferLeadership { token: Token(0), to: Some(NodeId(node)) }
}

fn propose_request(command: &[u8]) -> Request {
    Request::Propose { token: None, commands: Commands::one(command) }
}

fn without_elections() -> Options {
    Options { elections: false, ..Options::default() }
}

fn has_committed(state: &State<MultiPaxos>, command: &[u8]) -> bool {
    state.told().any(|(_, event)| match event {
        Event::Committed(run) => run.iter().any(|entry| entry == command),
        _ => false,
    })
}

/// *Validity*: disks hold only proposed values.
fn only_proposals_are_accepted(state: &State<MultiPaxos>) -> bool {
    let mut records = state.nodes().flat_map(|(_, node)| node.records());
    records.all(|record| match record {
        Record::Accepted { run, .. } | Record::Learned { run } => {
            run.kind() == EntryKind::Noop || run.iter().all(|c| [&b"x"[..], b"y"].contains(&c))
        }
        _ => true,
    })
}

/// Node 1 leads and wants x; node 2 leads and wants y.
fn competing_requests() -> [Vec<Request>; 2] {
    [
        vec![campaign_request(1), propose_request(b"x")],
        vec![campaign_request(2), propose_request(b"y")],
    ]
}

fn explore(options: &Options, bounds: Bounds, requests: &[Vec<Request>]) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let mut world = World::<MultiPaxos>::new(options, &members, bounds).expect("the options fit");
    for (node, requests) in members.iter().zip(requests) {
        for request in requests {
            world = world.ask(node, request.clone());
        }
    }
    world
        .remember(|event| matches!(event, Event::Committed(_)))
        .always("validity", only_proposals_are_accepted)
        .sometimes("x is chosen", |state| has_committed(state, b"x"))
        .sometimes("y is chosen", |state| has_committed(state, b"y"))
        .explore()
}

/// Bounds the messages in flight, so that the state space is finite.
const NARROW_BOUNDS: Bounds =
    Bounds { crashes: 0, alarms: 0, reclaims: 0, messages: 2, repeats: 0, transitions: 3_000_000 };

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_leaders_agree() {
    let report = explore(&without_elections(), NARROW_BOUNDS, &competing_requests());
    report.assert_complete("two leaders", 10_000, &[]);
}

/// Nodes 2 and 3 have blank disks, while the membership that all three know refers to the lost
/// ones. Nodes 1 and 2 are asked to lead.
fn explore_with_two_blank_disks(make_disk: fn(DiskId) -> OwnDisk) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    let bounds = Bounds { crashes: 1, ..NARROW_BOUNDS };
    let world = World::<MultiPaxos>::new(&without_elections(), &members, bounds);
    let mut world = world.expect("the options fit");
    for (node, requests) in members.iter().zip(competing_requests()) {
        for request in requests {
            world = world.ask(node, request);
        }
    }
    let has_node_1_sent =
        |state: &State<MultiPaxos>| state.network().any(|sent| sent.from == NodeId(1));
    world
        .own_disk(NodeId(2), make_disk(DiskId(2)))
        .own_disk(NodeId(3), make_disk(DiskId(3)))
        .remember(|event| matches!(event, Event::Committed(_)))
        .always("nothing is chosen", |state| state.told().next().is_none())
        .sometimes("node 1 asks for promises", has_node_1_sent)
        .explore()
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn blank_disks_complete_no_quorum() {
    explore_with_two_blank_disks(OwnDisk::replacement).assert_complete("two blank disks", 20, &[]);
    assert!(explore_with_two_blank_disks(OwnDisk::initial).counterexample.is_some());
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_leaders_agree_through_a_crash() {
    let bounds = Bounds { crashes: 1, ..NARROW_BOUNDS };
    let report = explore(&without_elections(), bounds, &competing_requests());
    report.assert_complete("two leaders, one crash", 150_000, &[]);
}

#[test]
#[ignore = "long tier: exhaustive search"]
fn two_leaders_agree_although_a_log_is_rewritten_before_a_crash() {
    let bounds = Bounds { crashes: 1, reclaims: 1, ..NARROW_BOUNDS };
    let requests = [vec![campaign_request(1), propose_request(b"x")], vec![campaign_request(2)]];
    let report = explore(&without_elections(), bounds, &requests);
    report.assert_complete("two leaders, one crash, one log rewritten", 300_000, &["y is chosen"]);
}

/// Each planted bug violates one rule of the paper, and the checker must find it. Run by
/// `cargo test -p multipaxos --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use multipaxos::PlantedBug;

    #[track_caller]
    fn assert_bug_found(
        fault: PlantedBug,
        options: Options,
        bounds: Bounds,
        requests: &[Vec<Request>],
    ) {
        let options = Options { fault: Some(fault), ..options };
        let report = explore(&options, bounds, requests);
        eprintln!("{fault:?}: {report}");
        assert!(report.counterexample.is_some(), "{fault:?}: {report}");
    }

    #[test]
    fn a_promise_sent_before_it_is_durable_is_found() {
        assert_bug_found(
            PlantedBug::PromiseBeforeDisk,
            without_elections(),
            NARROW_BOUNDS,
            &competing_requests(),
        );
    }

    /// All nodes must accept: an acceptance of node 2 that the first ballot asked for arrives when node
    /// 1 leads again, and node 2 never hears of that.
    #[test]
    fn an_acceptance_counted_after_a_pre_emption_is_found() {
        let options = Options { phase1: Some(1), phase2: Some(3), ..without_elections() };
        let requests = [
            vec![campaign_request(1), propose_request(b"x"), campaign_request(1)],
            vec![],
            vec![campaign_request(3)],
        ];
        let bounds = Bounds { messages: 3, ..NARROW_BOUNDS };
        assert_bug_found(PlantedBug::LateAcceptances, options, bounds, &requests);
    }
}
