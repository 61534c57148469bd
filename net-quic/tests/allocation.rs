//! The cost of a call. This is a program of its own, because the counters are process-wide.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{Boot, ClientId, ClusterId, DiskId, NodeId, Sequence, service::Answer};
use net_quic::{
    Client, ClusterCa, Endpoint, EndpointConfig, Gateway, Limits, Role, simulation::Simulation,
};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use std::{alloc::System, collections::BTreeMap, future::poll_fn, pin::pin, time::Duration};
use tokio::{task::JoinSet, time::sleep};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const CLUSTER: ClusterId = ClusterId(7);
const TIMEOUT: Duration = Duration::from_secs(20);
const FEW_CALLS: usize = 100;
const MANY_CALLS: usize = 10_000;

/// Responds after a fixed time.
struct DelayedGateway(Duration);

impl Gateway for DelayedGateway {
    async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
        sleep(self.0).await;
        Answer::Done(Bytes::new())
    }
}

fn start_node(ca: &ClusterCa, node: NodeId, latency: Duration) -> Endpoint {
    let config = EndpointConfig {
        node,
        boot: Boot(1),
        disk: DiskId(node.0.into()),
        cluster: CLUSTER,
        address: ([127, 0, 0, 1], 0).into(),
        identity: ca.issue(Role::Node(node)).unwrap(),
        members: BTreeMap::new(),
        limits: Limits { calls: MANY_CALLS, ..Limits::default() },
        link: None,
    };
    let endpoint = Endpoint::bind(config).unwrap();
    endpoint.serve(DelayedGateway(latency), String::new);
    endpoint
}

/// Makes one call, and returns how often it was polled. Every timer that fires adds a poll.
async fn count_polls(client: Client) -> usize {
    let mut call = pin!(client.call(ClientId(1), Sequence(1), Bytes::new(), TIMEOUT));
    let mut poll_count = 0;
    let response = poll_fn(|context| {
        poll_count += 1;
        call.as_mut().poll(context)
    });
    assert_eq!(response.await, Ok(Answer::Done(Bytes::new())));
    poll_count
}

/// The polls of concurrent calls, and the allocations and allocated bytes of client and nodes.
fn total_cost(call_count: usize, latency: Duration) -> [usize; 3] {
    Simulation::new(1).check(async move |_| {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let nodes = [1, 2, 3].map(|id| start_node(&ca, NodeId(id), latency));
        let addresses = nodes.iter().map(|node| node.local_address().unwrap());
        let addresses = (1..).map(NodeId).zip(addresses).collect();
        let identity = ca.issue(Role::Client).unwrap();
        let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
        client.inspect(NodeId(1), TIMEOUT).await.unwrap();
        let region = Region::new(ALLOCATOR);
        let calls: JoinSet<_> = (0..call_count).map(|_| count_polls(client.clone())).collect();
        let poll_count = calls.join_all().await.into_iter().sum();
        let change = region.change();
        [poll_count, change.allocations, change.bytes_allocated]
    })
}

/// Subtracting a run with few calls removes the cost per connection.
fn cost_per_call(latency: Duration) -> [f64; 3] {
    let few = total_cost(FEW_CALLS, latency);
    let many = total_cost(MANY_CALLS, latency);
    [0, 1, 2].map(|index| (many[index] - few[index]) as f64 / (MANY_CALLS - FEW_CALLS) as f64)
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_late_call_costs_as_much_as_a_prompt_one() {
    let prompt = cost_per_call(Duration::from_millis(10));
    let late = cost_per_call(Duration::from_secs(1));
    println!("polls, allocations and bytes per call: prompt {prompt:.2?}, late {late:.2?}");
    assert!(late[0] <= 2.0, "a call is polled only to start it and to take its result");
    for (late, prompt) in late.into_iter().zip(prompt) {
        assert!(late <= 1.05 * prompt, "{late} against {prompt}");
    }
}
