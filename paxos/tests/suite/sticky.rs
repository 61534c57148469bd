//! Sticky Paxos: who may use round 0, by example, in the model checker and in the simulator.
#![allow(clippy::unwrap_used)]

use crate::cluster::*;
use consensus_core::{
    Input, Members, NodeId, Protocol as _, Token,
    contract::register::{Event, Request, Version},
    model::{Bounds, State, World},
    options,
    sim::{Settings, hold, manual_cluster::Node},
};
use paxos::{Backoff, GiveUp, Message, Options, Paxos, Record};

fn sticky() -> Options {
    Options {
        backoff: Backoff::STICKY,
        ..Options::default()
    }
}

/// Writes `version` through node 1. Returns whether it skipped phase 1.
fn skips_phase_1(c: &mut Cluster, version: u64) -> bool {
    let token = c.propose_version(1, version, "x");
    let has_skipped = c.has(1, 2, "Accept");
    c.settle();
    assert_eq!(c.chosen(1, token), Some(&b"x"[..]));
    has_skipped
}

#[test]
fn the_option_requires_turns() {
    let mut named = Options::default();
    named.set("sticky", "on").unwrap();
    assert_eq!(named, sticky());
    named.set("sticky", "off").unwrap();
    assert_eq!(named, Options::default());
    let error = options::apply::<Paxos>(&mut named, [("sticky", "on"), ("backoff", "none")]);
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("requires backoff=turns")
    );
}

#[test]
fn the_right_lapses_with_a_restart_and_with_the_prepare_of_another_node() {
    let mut c = with(3, sticky());
    assert_eq!(
        [1, 2, 3].map(|v| skips_phase_1(&mut c, v)),
        [false, true, true]
    );
    (1..=3).for_each(|node| c.crash(node));
    let token = c.read(2);
    c.settle();
    assert_eq!(
        c.newest(2, token),
        Some((3, &b"x"[..])),
        "round 0 is recovered"
    );
    assert_eq!([4, 5].map(|v| skips_phase_1(&mut c, v)), [false, true]);
    c.invent(2, 1, prepare(1, 2));
    assert_eq!([6, 7].map(|v| skips_phase_1(&mut c, v)), [false, true]);
}

/// A node without the option responds to the negotiation exactly as release 0.1.2 does.
#[test]
fn round_0_is_used_only_while_every_member_is_sticky() {
    let mut c = with(3, sticky());
    let restart_with = |c: &mut Cluster, options| {
        let members = Members::new([1, 2, 3].map(NodeId)).unwrap();
        c.network.clear();
        let config = paxos::Config::new(NodeId(3), members, options).unwrap();
        let disk = c.stop(3).unwrap().disk;
        c.start(3, Node::recover(config, disk).unwrap());
        c.input(1, Input::Unreachable(NodeId(3)));
        c.settle();
    };
    restart_with(&mut c, Options::default());
    assert!((1..=5).all(|version| !skips_phase_1(&mut c, version)));
    restart_with(&mut c, sticky());
    assert!(skips_phase_1(&mut c, 6));
    restart_with(&mut c, Options::default());
    assert!(
        skips_phase_1(&mut c, 7),
        "a peer that is merely down ends nothing"
    );
    assert!(!skips_phase_1(&mut c, 8));
    assert_eq!(c[3].protocol.status().refused, paxos::Refused::default());
}

#[test]
fn seeds_keep_every_guarantee() {
    let adjust = |options: &mut Options| options.backoff = Backoff::STICKY;
    hold::<Paxos>(2_000..2_100, &Settings::default(), &adjust).assert_busy(12, 3_000);
}

/// The application's duty: no node works on version 2 before some node was told of version 1.
fn respects_succession(state: &State<Paxos>) -> bool {
    let is_second = |message: &Message| matches!(message, Message::Prepare { instance, .. } | Message::Accept { instance, .. } if instance.version == Version(2));
    state
        .told()
        .any(|(_, event)| matches!(event, Event::Chosen { .. }))
        || !state.network().any(|envelope| is_second(&envelope.message))
}

fn uses_round_0(state: &State<Paxos>) -> bool {
    let mut records = state.nodes().flat_map(|(_, node)| node.records());
    records.any(|record| matches!(record, Record::Accepted { ballot, .. } if ballot.round == 0))
}

/// A model in which each `(node, version)` is proposed with a value of its own. The tokens count from 1.
fn model(nodes: u16, options: Options, crashes: u8, proposals: &[(u16, u64)]) -> World<Paxos> {
    let options = Options {
        thrifty: true,
        give_up: GiveUp::FirstReject,
        ..options
    };
    let members = Members::new((1..=nodes).map(NodeId)).unwrap();
    let bounds = Bounds {
        crashes,
        ..Bounds::default()
    };
    let mut world = World::<Paxos>::new(&options, &members, bounds).unwrap();
    for (token, (node, version)) in (1..).zip(proposals) {
        let request = Request::Propose {
            token: Token(token),
            instance: instance(*version),
            value: token.to_string().into(),
        };
        world = world.ask(NodeId(*node), request);
    }
    world
        .begin_when(|state| state.network().len() == 0)
        .remember(|event| matches!(event, Event::Chosen { token: Some(_), .. }))
        .within(respects_succession)
        .sometimes("round 0 is used", uses_round_0)
}

/// Either of two nodes can choose a value alone, once both have promised.
fn flexible(options: Options) -> Options {
    Options {
        phase1: Some(2),
        phase2: Some(1),
        ..options
    }
}

const TWO_DUELS: [(u16, u64); 4] = [(1, 1), (2, 1), (1, 2), (2, 2)];

fn owner_cancels() -> World<Paxos> {
    let cancel = Request::Cancel { token: Token(2) };
    model(2, sticky(), 0, &[(1, 1), (1, 2), (1, 2)]).ask(NodeId(1), cancel)
}

fn owner_restarts() -> World<Paxos> {
    model(2, sticky(), 1, &[(1, 1), (1, 2), (1, 2)])
}

#[test]
fn round_0_agrees_with_a_competitor_in_every_order() {
    for proposals in [[(1, 1), (1, 2), (2, 2)], [(1, 1), (2, 1), (2, 2)]] {
        let found = model(3, sticky(), 0, &proposals).explore();
        found.assert_complete("an owner and a competitor", 500, &[]);
    }
    let found = model(2, flexible(sticky()), 0, &TWO_DUELS).explore();
    found.assert_complete("two versions with flexible quorums", 500, &[]);
}

#[test]
fn round_0_has_one_value_although_its_owner_cancels_or_restarts() {
    owner_cancels()
        .explore()
        .assert_complete("a cancellation", 100, &[]);
    owner_restarts()
        .explore()
        .assert_complete("a restart", 500, &[]);
}

#[test]
fn without_the_option_proposers_take_turns_and_never_use_round_0() {
    for options in [Options::default(), flexible(Options::default())] {
        let found = model(2, options, 0, &TWO_DUELS).explore();
        found.assert_complete("two versions in turns", 500, &["round 0 is used"]);
    }
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::sim::{RunOptions, simulate};
    use paxos::StickyBug;

    #[test]
    fn the_model_checker_finds_a_second_proposal_in_round_0() {
        let duels = model(2, sticky(), 0, &[(1, 1), (2, 1), (2, 2)]);
        for world in [
            duels.prepare(|node| node.plant(StickyBug::AdopterOwnsRoundZero)),
            owner_cancels().prepare(|node| node.plant(StickyBug::RoundZeroReused)),
            owner_restarts().prepare(|node| node.plant(StickyBug::RoundZeroSurvivesRestart)),
        ] {
            let found = world.explore();
            eprintln!("{found}");
            assert!(found.counterexample.is_some(), "{found}");
        }
    }

    #[test]
    fn seeds_find_a_node_that_does_not_own_round_0() {
        let plants: [fn(&mut Paxos); 3] = [
            |node| node.plant(StickyBug::AdopterOwnsRoundZero),
            |node| node.plant(StickyBug::RoundZeroSurvivesRestart),
            |node| node.plant(StickyBug::RoundZeroOfAnyVersion),
        ];
        let adjust = |options: &mut Options| options.backoff = Backoff::STICKY;
        for (index, plant) in plants.into_iter().enumerate() {
            let found = (0..500).find_map(|seed| {
                let options = RunOptions::<Paxos>::default()
                    .with_adjustment(adjust)
                    .with_preparation(plant);
                let outcome = simulate(seed, options).outcome;
                Some((seed, outcome.violation?.property))
            });
            println!("bug {index}: {found:?}");
            assert!(
                matches!(found, Some((_, "accept_needs_promises"))),
                "bug {index}: {found:?}"
            );
        }
    }
}
