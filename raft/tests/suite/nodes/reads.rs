//! Reads at nodes that do not lead.

use super::group::Group;
use bytes::Bytes;
use consensus_core::{
    ClientId, Sequence, Wire,
    kv::{self, Operation, Outcome},
    service::{Answer, key_value::KeyValue, replicated_log::Limits},
};

/// RF-54 on real nodes: once a write is acknowledged, a read at any node returns its value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn rf54_every_node_returns_the_latest_acknowledged_write() {
    let group = Group::new();
    let limits = Limits { reads_anywhere: true, ..Limits::default() };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = group.start_machine(id, KeyValue::default(), limits, |_| {});
        nodes.push(node.await.unwrap());
    }
    let progress = nodes[0].wait_until_ready().await.expect("it runs");
    let leader = progress.leadership.leader.expect("ready means led");
    for node in &mut nodes {
        node.wait_until_ready().await.expect("it runs");
    }
    let mut session = group.session().await;
    let key = Bytes::from_static(b"x");
    let mut follower_read_count = 0;
    for value_byte in 0..30_u8 {
        let value = Bytes::copy_from_slice(&[value_byte]);
        let put = Operation::Put { key: key.clone(), value: value.clone() };
        session.call(kv::encode(&put)).await.unwrap();
        for node in &nodes {
            let get = kv::encode(&Operation::Get { key: key.clone() });
            let read = node.handle().call(ClientId(9), Sequence(1), get);
            match read.await {
                Answer::Done(result) => {
                    let result = Outcome::decode(result).expect("an outcome");
                    let is_latest_value =
                        matches!(&result, Outcome::Value { value: v, .. } if *v == value);
                    assert!(is_latest_value, "node {} shows {result:?}", node.id());
                    follower_read_count += u32::from(node.id() != leader);
                }
                // An election on a busy machine: retry with the next value.
                Answer::Refused(_) | Answer::Unknown => {}
            }
        }
    }
    assert!(follower_read_count > 20, "{follower_read_count} reads at nodes that do not lead");
}
