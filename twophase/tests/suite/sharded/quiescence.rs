//! Machines whose shards have nothing to do, and machines that are about to stop.

use super::{
    ListAppend, ShardOptions, Shards,
    cluster::{Cluster, MESSAGE_DELAY, add_operation, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    Boot, Field as _, Input, NodeId, Protocol as _, Time,
    service::{Answer, CallId, Manage, Outbox, Refusal, Service},
    sharded::{
        Event, Request,
        store::{Limits, Outcome, StoreService},
    },
    sim::{
        RunOptions,
        measure::{Idle, Laboratory},
        simulate,
        suite::tier_seeds,
    },
};
use std::{collections::BTreeSet, time::Duration};

const MINUTE: Duration = Duration::from_secs(60);

/// The activity of three machines with three shards in ten minutes without requests.
fn measure_idle(configure_machine: Option<fn(&mut Shards)>) -> Idle {
    let laboratory = Laboratory::<ShardOptions> { settle: MINUTE, ..Laboratory::default() };
    let idle = laboratory.idle::<Shards>(configure_machine, 10 * MINUTE);
    idle.expect("no violation")
}

#[test]
fn the_machines_of_a_new_cluster_lead_one_shard_each() {
    for seed in 0..10 {
        let (options, settle_time) = (ShardOptions::default(), Duration::from_secs(2));
        let may_rest: fn(&mut Shards) = |machine| machine.may_rest(3);
        let cluster = Cluster::with_quiescence_setup(seed, options, settle_time, Some(may_rest));
        let hosts: Vec<_> = cluster.hosts().into_values().map(|(host, _)| host).collect();
        assert_eq!(hosts, [0, 1, 2], "seed {seed}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn idle_shards_cost_next_to_nothing() {
    let (awake_activity, quiescent_activity) =
        (measure_idle(None), measure_idle(Some(|machine| machine.may_rest(10))));
    println!("in ten minutes awake {awake_activity:?}, resting {quiescent_activity:?}");
    assert!(
        awake_activity.messages > 120_000 && awake_activity.records > 1_200,
        "{awake_activity:?}"
    );
    assert!(
        quiescent_activity.messages <= 300 && quiescent_activity.timers <= 300,
        "{quiescent_activity:?}"
    );
    let records_and_leader_changes =
        (quiescent_activity.records, quiescent_activity.leader_changes);
    assert_eq!(records_and_leader_changes, (0, 0), "{quiescent_activity:?}");
}

#[test]
fn quiescent_shards_are_strictly_serializable() {
    for seed in tier_seeds(0..60) {
        let configure_machine: fn(&mut Shards) = match seed % 2 {
            0 => |machine| machine.may_rest(0),
            _ => |machine| machine.may_rest(2),
        };
        let workload = Box::new(ListAppend::default());
        let options = RunOptions::default().with_quiescence(configure_machine);
        let outcome = simulate(seed, options.with_workload(workload)).outcome;
        let violation = &outcome.violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}\n{}", outcome.drawn);
    }
}

#[test]
fn quiescent_shards_serve_although_a_machine_is_lost() {
    for victim in 0..3 {
        let options = ShardOptions::default();
        let allow_quiescence: fn(&mut Shards) = |machine| machine.may_rest(2);
        let mut cluster = Cluster::with_quiescence_setup(
            1,
            options,
            Duration::from_secs(10),
            Some(allow_quiescence),
        );
        let counts_before = cluster.world.counts();
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(cluster.world.counts().since(counts_before).messages, 0);
        cluster.world.crash(victim, None);
        let keys = one_key_per_shard();
        let changes = keys.each_ref().map(|key| (key, 1));
        let started_at = cluster.world.now();
        let call = cluster.call((victim + 1) % 3, 1, &add_operation(&changes));
        let (responded_at, outcome) = cluster.await_response(call);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        let elapsed = responded_at.since(started_at);
        assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    }
}

/// Without a handover, each shard waits for an election timeout when the machine stops.
#[test]
fn a_machine_that_is_asked_hands_its_shards_over() {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    let hosts = cluster.hosts();
    let node_index = hosts[&NodeId(1)].0;
    let hand_over = Input::Request(Request::HandOver);
    cluster.world.input(node_index, hand_over).expect("every property holds");
    // An election timeout is many times longer.
    cluster.run_for(MESSAGE_DELAY * 30);
    let hosts = cluster.hosts();
    assert!(
        hosts.len() == 3 && hosts.values().all(|(host, _)| *host != node_index),
        "{node_index} has asked: {hosts:?}"
    );
}

/// Otherwise the shutdown would wait half a second, and the shard for an election timeout.
#[test]
fn no_shard_is_handed_to_a_machine_that_is_down() {
    for down_index in [1, 2] {
        let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
        cluster.world.crash(down_index, None);
        for node_index in [0, 3 - down_index] {
            // Wait until the leaders know that the machine is down.
            cluster.run_for(Duration::from_secs(5));
            let hand_over = Input::Request(Request::HandOver);
            let world = &mut cluster.world;
            world.input(node_index, hand_over).expect("every property holds");
            cluster.run_for(MESSAGE_DELAY * 30);
            let hosts = cluster.hosts();
            assert!(
                hosts.len() == 3
                    && hosts.values().all(|(host, _)| *host == 3 - down_index - node_index),
                "{down_index} is down and {node_index} has asked: {hosts:?}"
            );
        }
    }
}

/// Quiescent followers have the same entries, so every group would choose the same machine.
#[test]
fn machines_that_stop_in_turn_leave_no_machine_with_all_shards() {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    for node_index in 0..3 {
        let hand_over = Input::Request(Request::HandOver);
        let world = &mut cluster.world;
        world.input(node_index, hand_over).expect("every property holds");
        cluster.run_for(MESSAGE_DELAY * 30);
    }
    let hosts = cluster.hosts();
    let machines: BTreeSet<_> = hosts.values().map(|(host, _)| *host).collect();
    assert!(machines.len() > 1, "{hosts:?}");
}

#[test]
fn a_stop_waits_until_the_shards_are_handed_over() {
    let mut service = StoreService::new(3, Limits::default(), Boot(1));
    let mut outbox = Outbox::<Shards>::default();
    let mut request_transfer = |service: &mut StoreService, id, event: Option<Event>| {
        service.manage(Time::ZERO, CallId(id), Manage::Transfer(None), &mut outbox);
        if let Some(event) = event {
            service.event(Time::ZERO, event, &mut outbox);
        }
        let requests = std::mem::take(&mut outbox.requests);
        let was_requested = requests.contains(&Request::HandOver);
        (was_requested, std::mem::take(&mut outbox.answers))
    };
    let rejection = |id, refusal| vec![(CallId(id), Answer::Refused(refusal))];
    let transfer_without_shards = request_transfer(&mut service, 1, None);
    assert_eq!(transfer_without_shards, (false, rejection(1, Refusal::NotLeader(None))));
    let hosting_event = Event::Hosting { shard: NodeId(2), run: Some(Boot(1)) };
    Service::<Shards>::event(&mut service, Time::ZERO, hosting_event, &mut Outbox::default());
    let leader = Some(NodeId(3));
    let mut body = Vec::new();
    NodeId(3).put(&mut body);
    let success_response = vec![(CallId(2), Answer::Done(Bytes::from(body)))];
    let successful_transfer = request_transfer(&mut service, 2, Some(Event::HandedOver { leader }));
    assert_eq!(successful_transfer, (true, success_response));
    let failed_transfer =
        request_transfer(&mut service, 3, Some(Event::HandedOver { leader: None }));
    assert_eq!(failed_transfer, (true, rejection(3, Refusal::TransferFailed)));
}
