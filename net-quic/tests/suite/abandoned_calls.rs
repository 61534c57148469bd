//! A client sends no call that has ended, and withdraws the writes that it abandons. All times are
//! virtual.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Echo, WAIT_LIMIT, client, config, generate_ca, node, start};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    fault::{Fault, Target},
    runtime::CallOptions,
    service::{Answer, Refusal},
};
use futures_util::{FutureExt as _, future::join_all};
use net_quic::{
    CallError, Client, Counter, Gateway, Limits, Role,
    simulation::{Simulation, World},
};
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Records the sequence number of every call that a node starts.
#[derive(Clone, Default)]
struct StartedCalls(Arc<Mutex<Vec<u64>>>);

impl StartedCalls {
    fn count(&self, sequence: u64) -> usize {
        self.0.lock().unwrap().iter().filter(|started| **started == sequence).count()
    }
}

impl Gateway for StartedCalls {
    async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
        self.0.lock().unwrap().push(sequence.0);
        Answer::Done(Bytes::new())
    }
}

/// Starts two machines that both serve, like Paxos nodes, and connects a client to the first.
async fn start_machines(world: &World) -> (Client, StartedCalls) {
    let ca = generate_ca();
    let started = StartedCalls::default();
    let addresses = BTreeMap::from([1, 2].map(NodeId).map(|id| (id, world.address(id))));
    for (&id, &address) in &addresses {
        let identity = ca.issue(Role::Node(id)).unwrap();
        let started = started.clone();
        world.install(id, async move |machine| {
            let mut settings = config(identity.clone(), id.0, 1);
            settings.address = address;
            let node = start(settings);
            node.endpoint.serve(started.clone(), String::new);
            machine.terminated().await;
            Ok(())
        });
    }
    let identity = ca.issue(Role::Client).unwrap();
    let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
    client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
    (client, started)
}

async fn write(
    client: &Client,
    sequence: u64,
    size: usize,
    timeout: Duration,
) -> Result<Answer, CallError> {
    client.call(ClientId(1), Sequence(sequence), vec![0; size].into(), timeout).await
}

fn pause_first_node(world: &World) {
    world.inject(&Fault::Pause(Target::Node(NodeId(1))));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_burst_of_expired_calls_does_not_delay_later_ones() {
    for size in [10_000, 100_000] {
        Simulation::new(1).check(async move |world| {
            let (client, started) = start_machines(&world).await;
            world.set_bandwidth(NonZeroU64::new(10_000_000 / 8));
            let burst = (1..=400).map(|sequence| write(&client, sequence, size, SECOND));
            let results = join_all(burst).await;
            client.inspect(NodeId(1), SECOND).await.unwrap();
            for (sequence, result) in (1..).zip(results) {
                let was_sent = result != Ok(Answer::Refused(Refusal::Busy));
                assert_eq!(started.count(sequence), usize::from(was_sent), "{result:?}");
            }
        });
    }
}

/// Rejects the calls that cannot wait for this long, like a node with a long queue.
#[derive(Clone)]
struct LongQueue(Duration);

impl Gateway for LongQueue {
    async fn call(&self, _: ClientId, _: Sequence, body: Bytes) -> Answer {
        sleep(self.0).await;
        Answer::Done(body)
    }

    async fn call_with(
        &self,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
        options: CallOptions,
    ) -> Answer {
        if options.deadline.is_some_and(|deadline| deadline < Instant::now() + self.0) {
            return Answer::Refused(Refusal::Busy);
        }
        self.call(client, sequence, body).await
    }
}

/// A client that has never been served cannot know that the node is overloaded.
#[test]
fn a_new_client_whose_timeout_covers_the_queue_is_served() {
    for queue_seconds in [1, 2, 4] {
        Simulation::new(1).check(async move |_| {
            let ca = generate_ca();
            let node = node(&ca, 1, 1);
            node.endpoint.serve(LongQueue(queue_seconds * SECOND), String::new);
            let client = client(&ca, Role::Client, &[&node]);
            assert_eq!(client.read("query", 10 * SECOND).await.unwrap(), "query");
        });
    }
}

#[test]
fn cancelled_calls_are_neither_sent_nor_kept_in_memory() {
    Simulation::new(1).check(async |_| {
        let ca = generate_ca();
        let node = node(&ca, 1, 1);
        node.endpoint.serve(Echo, String::new);
        let client = client(&ca, Role::Client, &[&node]);
        client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
        // This call fills the stream.
        assert_eq!(write(&client, 1, 1 << 20, WAIT_LIMIT).now_or_never(), None);
        let body = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..300 {
            let call = client.call(ClientId(1), Sequence(2), body.clone(), WAIT_LIMIT);
            assert_eq!(call.now_or_never(), None);
            assert!(body.is_unique());
        }
        write(&client, 3, 1, WAIT_LIMIT).await.unwrap();
        assert_eq!(node.count(Counter::Calls), 2);
    });
}

#[test]
fn a_stalled_node_does_not_start_a_write_that_the_client_has_abandoned() {
    let short = Duration::from_millis(80);
    // The client leaves the node, the call times out, or the caller cancels it.
    for (call_timeout, cancel_after) in [(WAIT_LIMIT, SECOND), (short, SECOND), (WAIT_LIMIT, short)]
    {
        Simulation::new(1).check(async move |world| {
            let (client, started) = start_machines(&world).await;
            pause_first_node(&world);
            if let Ok(result) = timeout(cancel_after, write(&client, 1, 1, call_timeout)).await {
                assert!(result.unwrap_err().is_unknown());
            }
            sleep(SECOND).await;
            world.heal();
            client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
            assert_eq!(started.count(1), 0, "{call_timeout:?}, cancelled after {cancel_after:?}");
        });
    }
}

#[test]
fn a_write_that_was_not_yet_sent_to_a_silent_node_succeeds_at_another() {
    Simulation::new(1).check(async |world| {
        let (client, started) = start_machines(&world).await;
        pause_first_node(&world);
        let (sent, unsent) =
            tokio::join!(write(&client, 1, 1 << 20, WAIT_LIMIT), write(&client, 2, 1, WAIT_LIMIT));
        assert_eq!(sent, Err(CallError::Disconnected(NodeId(1))));
        assert_eq!(unsent, Ok(Answer::Done(Bytes::new())));
        world.heal();
        sleep(SECOND).await;
        assert_eq!([started.count(1), started.count(2)], [0, 1]);
    });
}
