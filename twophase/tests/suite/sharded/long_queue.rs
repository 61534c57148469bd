//! Late responses of a shard must cause no aborts and no relayed copies, which would delay it further.

use super::{ShardOptions, Shards};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, Class, NodeId, Protocol as _, Token, Wire as _,
    contract::atomic_commit::{self, Kept, Outcome, Vote},
    kv::encode,
    sharded::{Event, Message, Request},
    sim::manual_cluster::Cluster,
};
use std::time::Duration;

fn vote_yes(event: &Event) -> Option<Request> {
    let Event::Node { shard, run, event } = event.clone() else {
        return None;
    };
    let request = match event {
        atomic_commit::Event::Prepare { transaction, work } => {
            atomic_commit::Request::Vote { transaction, vote: Vote::Yes { redo: work } }
        }
        atomic_commit::Event::Commit { transaction, .. } => {
            atomic_commit::Request::Done { transaction, kept: Kept::Log }
        }
        _ => return None,
    };
    Some(Request::Node { shard, run, request })
}

fn host_of(cluster: &Cluster<Shards>, shard: NodeId) -> (u16, Boot) {
    let host = (1..=3).find_map(|machine| {
        let mut statuses = cluster[machine].protocol.status().into_iter();
        let status = statuses.find(|status| status.shard == shard && status.node.is_some())?;
        Some((machine, status.run))
    });
    host.expect("every shard has a leader")
}

/// The first of `shards` coordinates.
fn begin(cluster: &mut Cluster<Shards>, token: u64, shards: &[u16], work_bytes: usize) {
    let shard = NodeId(shards[0]);
    let (machine, run) = host_of(cluster, shard);
    let work = Bytes::from(vec![7; work_bytes]);
    let work = shards.iter().map(|shard| (NodeId(*shard), work.clone())).collect();
    let request = atomic_commit::Request::Begin { token: Token(token), work };
    cluster.ask(machine, Request::Node { shard, run, request });
}

fn outcome_of(cluster: &Cluster<Shards>, wanted_token: u64) -> Option<Outcome> {
    cluster.events.iter().find_map(|(_, event)| match event {
        Event::Node { event: atomic_commit::Event::Ended { token, outcome, .. }, .. } => {
            (token.0 == wanted_token).then_some(*outcome)
        }
        _ => None,
    })
}

/// Three machines with links of 1 Mbit/s, on which control messages overtake the queue.
fn slow_cluster() -> Cluster<Shards> {
    let mut cluster = Cluster::<Shards>::default();
    cluster.application = |_, _, event| vote_yes(event);
    cluster.randomize_timeouts(1);
    for link in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.limit_bandwidth(link, Duration::from_micros(8), |message| {
            if message.class() == Class::Control { 0 } else { encode(message).len() }
        });
    }
    cluster.bootstrap(3, &ShardOptions::default());
    // This driver reports a step's events before its state, from which the checker learns of commits.
    cluster.invariants = None;
    cluster.run(Duration::from_secs(2));
    cluster
}

#[test]
fn a_shard_behind_a_long_queue_is_not_taken_for_dead() {
    let mut cluster = slow_cluster();
    for token in 1..=50 {
        begin(&mut cluster, token, &[2], 10_000);
    }
    begin(&mut cluster, 51, &[1, 2], 10);
    cluster.run(Duration::from_secs(3));
    assert_eq!(outcome_of(&cluster, 51), None);
    cluster.run(Duration::from_secs(3));
    assert_eq!(outcome_of(&cluster, 51), Some(Outcome::Commit));
}

#[test]
fn requests_are_relayed_after_two_round_trips_of_silence_and_not_to_a_new_host() {
    let shard = NodeId(1);
    let mut cluster = slow_cluster();
    let caller = host_of(&cluster, shard).0 % 3 + 1;
    let relays_within = |cluster: &mut Cluster<Shards>, tenths_of_seconds: u64| {
        cluster.sent.clear();
        for id in 0..tenths_of_seconds {
            cluster.ask(caller, Request::Ask { shard, id, body: Bytes::new() });
            cluster.run(Duration::from_millis(100));
        }
        cluster.sent.iter().any(|(.., message)| matches!(message, Message::Relayed { .. }))
    };
    cluster.node(caller).protocol.set_round_trip(Duration::from_millis(600));
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        cluster.cut(a, b);
    }
    assert!(!relays_within(&mut cluster, 15));
    assert!(relays_within(&mut cluster, 5));
    cluster.heal();
    cluster.run(Duration::from_secs(2));
    assert!(!relays_within(&mut cluster, 1));
}
