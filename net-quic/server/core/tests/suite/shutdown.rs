//! The requests that a node makes of its service before it stops.

#![allow(clippy::unwrap_used)]

use crate::support::{ANY_PORT, CLUSTER};
use consensus_core::{
    GroupId, NodeId, Protocol, Time,
    service::{Answer, Call, CallId, Manage, Outbox, Refusal, Service},
};
use consensus_node_core::replicated::OverShards;
use net_quic::{
    ClusterCa, Role,
    node::{self, Host, HostSettings, ReplicaSettings, Settings},
};
use std::sync::{Arc, Mutex};

const NODE: NodeId = NodeId(2);

/// Records the management requests that it receives.
#[derive(Clone, Default)]
struct RequestRecorder(Arc<Mutex<Vec<Manage>>>);

impl Service<OverShards> for RequestRecorder {
    fn call(&mut self, _: Time, call: Call, out: &mut Outbox<OverShards>) {
        out.answer(call.id, Answer::Unknown);
    }
    fn event(&mut self, _: Time, _: <OverShards as Protocol>::Event, _: &mut Outbox<OverShards>) {}
    fn manage(&mut self, _: Time, id: CallId, request: Manage, out: &mut Outbox<OverShards>) {
        self.0.lock().unwrap().push(request);
        out.answer(id, Answer::Refused(Refusal::NotLeader(None)));
    }
}

/// The status names the leader of the first shard only, and here that shard has no leader.
#[tokio::test]
async fn a_node_that_stops_hands_over_whichever_shards_it_leads() {
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    let identity = || ca.issue(Role::Node(NODE)).unwrap();
    let members = [1, 2, 3].map(NodeId);
    let addresses = || members.map(|node| (node, ANY_PORT.into())).into();
    let expected_requests = [Manage::Transfer(None)];

    let recorder = RequestRecorder::default();
    let settings = Settings::<OverShards>::new(CLUSTER, NODE, identity(), addresses());
    let service = Box::new(recorder.clone());
    let node = node::start_with(settings, |_, _, _, _| service);
    let node = node.await.unwrap();
    assert_eq!(node.status().leader, None);
    node.shutdown().await.unwrap();
    assert_eq!(*recorder.0.lock().unwrap(), expected_requests);

    let recorder = RequestRecorder::default();
    let host = Host::start(HostSettings::new(CLUSTER, NODE, identity(), addresses()));
    let host = host.await.unwrap();
    let settings = ReplicaSettings::<OverShards>::new(GroupId(1), members);
    let service = Box::new(recorder.clone());
    let replica = host.start_service(settings, |_, _, _, _| service);
    let replica = replica.await.unwrap();
    assert_eq!(replica.status().leader, None);
    host.shutdown().await;
    assert_eq!(*recorder.0.lock().unwrap(), expected_requests);
}
