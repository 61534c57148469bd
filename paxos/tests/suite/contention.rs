//! Goodput, fairness and cost of clients that write one key, in virtual time.
#![allow(clippy::unwrap_used)]

use crate::cluster::*;
use consensus_core::{
    ClientId, Input, Members, NodeId, Sequence, Time, kv,
    service::{Answer, Call, CallId},
    sim::{Counts, Step, World, WorldConfig},
};
use paxos::{Backoff, GiveUp, Message, Options, Paxos, Timer};
use std::time::Duration;

const VALUE_BYTES: usize = 1_000;

/// One client at each of the first `proposers` nodes, in a closed loop.
#[derive(Clone, Copy, Debug)]
struct Load {
    backoff: Backoff,
    nodes: u16,
    proposers: usize,
    round_trip: Duration,
    /// As a share of the round trip.
    jitter_percent: u32,
    /// Whether every write has a new key instead.
    has_new_keys: bool,
}

const UNCONTENDED: Load = Load {
    backoff: Backoff::TURNS,
    nodes: 9,
    proposers: 1,
    round_trip: Duration::from_millis(10),
    jitter_percent: 0,
    has_new_keys: false,
};

/// The totals of [`MEASURED_WRITES`] writes after a warm-up.
#[derive(Debug)]
struct Measurement {
    round_trips: f64,
    /// Jain's index of the clients' writes.
    fairness: f64,
    counts: Counts,
}

const WARM_UP_WRITES: u64 = 16;
const MEASURED_WRITES: u64 = 120;

fn measure(load: Load) -> Measurement {
    let options = Options {
        backoff: load.backoff,
        // A real node scales its timers like this.
        resend: Options::default().resend.max(5 * load.round_trip),
        ..Options::default()
    };
    let mut config = WorldConfig::constant(load.round_trip / 2, Duration::from_micros(200));
    config.weather.jitter = (load.round_trip * load.jitter_percent / 100).as_nanos() as u64;
    config.wire = true;
    let members = Members::new((1..=load.nodes).map(NodeId)).unwrap();
    let mut world = World::<Paxos>::new(1, members, options, config).unwrap();
    for node in 0..load.nodes {
        world.start(node.into()).unwrap();
    }
    let client_count = load.proposers as u64;
    for client in 0..client_count {
        world.call_at(Time::ZERO + load.round_trip * client as u32 / 3, client);
    }
    let (mut call_count, mut completed_count) = (0_u64, 0);
    let mut writes_by_client = vec![0.0; load.proposers];
    let mut measurement_start = (world.now(), world.counts());
    while completed_count < WARM_UP_WRITES + MEASURED_WRITES {
        assert!(world.next().unwrap() < Time::ZERO + 10_000 * load.round_trip, "{load:?}");
        if let Step::Called(client) = world.step().unwrap() {
            call_count += 1;
            let key = if load.has_new_keys { call_count } else { 0 };
            let call = Call {
                id: CallId(call_count * client_count + client),
                client: ClientId(client.into()),
                sequence: Sequence(call_count),
                body: kv::encode(&kv::Operation::Put {
                    key: key.to_string().into(),
                    value: vec![7; VALUE_BYTES].into(),
                }),
            };
            world.call(client as usize, call).unwrap();
        }
        for (_, CallId(id), response) in world.take_answers() {
            assert!(matches!(response, Answer::Done(_)), "{load:?}: {response:?}");
            completed_count += 1;
            match completed_count <= WARM_UP_WRITES {
                true => measurement_start = (world.now(), world.counts()),
                false => writes_by_client[(id % client_count) as usize] += 1.0,
            }
            world.call_at(world.now() + Duration::from_micros(200), id % client_count);
        }
    }
    let sum_of_squares: f64 = writes_by_client.iter().map(|count| count * count).sum();
    Measurement {
        round_trips: world.now().since(measurement_start.0).div_duration_f64(load.round_trip),
        fairness: (MEASURED_WRITES * MEASURED_WRITES) as f64
            / (client_count as f64 * sum_of_squares),
        counts: world.counts().since(measurement_start.1),
    }
}

/// Sticky proposers are compared with a lone textbook proposer, because contention ends stickiness.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn proposers_that_take_turns_keep_most_of_the_goodput_and_share_it_fairly() {
    let mut failures = Vec::new();
    for (round_trip_ms, jitter_percent) in [(10, 1), (10, 20), (100, 0), (100, 2)] {
        let uncontended_load = Load {
            round_trip: Duration::from_millis(round_trip_ms),
            jitter_percent,
            ..UNCONTENDED
        };
        let baseline_round_trips = measure(uncontended_load).round_trips;
        for backoff in [Options::default().backoff, Backoff::STICKY] {
            for proposer_count in [2, 3, 8] {
                let load = Load { backoff, proposers: proposer_count, ..uncontended_load };
                let Measurement { round_trips, fairness, .. } = measure(load);
                let relative_goodput = baseline_round_trips / round_trips;
                println!("{load:?}: goodput {relative_goodput:.2}, fairness {fairness:.2}");
                if relative_goodput < 0.6 || fairness < 0.9 {
                    failures.push(load);
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn a_write_costs_its_phases_and_one_copy_of_the_value_per_peer() {
    for node_count in [3, 5, 7] {
        for (backoff, has_new_keys, phase_count) in [
            (Backoff::TURNS, false, 2),
            (Backoff::TURNS, true, 2),
            (Backoff::STICKY, true, 2),
            (Backoff::STICKY, false, 1),
        ] {
            let load = Load { backoff, nodes: node_count, has_new_keys, ..UNCONTENDED };
            let Measurement { round_trips, counts, .. } = measure(load);
            let peer_count = u64::from(node_count) - 1;
            assert!(
                round_trips < 1.05 * (phase_count * MEASURED_WRITES) as f64,
                "{load:?}: {round_trips}"
            );
            assert_eq!(
                counts.messages,
                (2 * phase_count + 1) * peer_count * MEASURED_WRITES,
                "{load:?}"
            );
            let value_copies =
                counts.bytes as f64 / (peer_count * MEASURED_WRITES * VALUE_BYTES as u64) as f64;
            assert!(value_copies < 1.15, "{load:?}: {value_copies}");
        }
    }
}

#[test]
fn a_preempted_proposer_waits_for_the_winner_unless_it_is_unreachable() {
    let options = Options { give_up: GiveUp::FirstReject, ..Options::default() };
    let mut cluster = cluster_with(3, options.clone());
    let token = cluster.propose(1, "x");
    cluster.propose(3, "y");
    cluster.deliver(1, 3, "Prepare");
    cluster.deliver(3, 1, "Reject");
    assert_eq!(*cluster[1].timers[&Timer::Retry(1)].start(), options.resend);
    cluster.input(1, Input::Unreachable(NodeId(3)));
    assert!(*cluster[1].timers[&Timer::Retry(1)].end() < options.resend / 10);
    assert!(cluster.fire_timer(1, Timer::Retry));
    cluster.settle_without(&[3]);
    assert_eq!(cluster.chosen_value(1, token), Some(&b"x"[..]));
}

#[test]
fn an_acceptor_whose_rejection_is_late_still_gets_the_chosen_value() {
    let mut cluster = cluster(3);
    cluster.propose(1, "x");
    let token = cluster.propose(3, "y");
    for (request, response) in [("Prepare", "Promise"), ("Accept", "Accepted")] {
        cluster.deliver(1, 2, request);
        cluster.deliver(2, 1, response);
    }
    cluster.deliver(1, 3, "Accept");
    assert!(matches!(cluster.deliver(1, 3, "Chosen"), Message::Chosen { value: None, .. }));
    cluster.deliver(3, 1, "Reject");
    cluster.deliver(1, 3, "Chosen");
    assert_eq!(cluster.chosen_value(3, token), Some(&b"x"[..]));
}
