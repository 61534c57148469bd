//! Backups of a running group, and new groups bootstrapped from them or from a survivor's disk.

use super::group::in_virtual_time;
use bytes::Bytes;
use consensus_core::{ClientId, Index, NodeId, Sequence, StateMachine, service::Answer};
use net_quic::{
    Client, ClusterDir, Limits, Role,
    backup::{Backup, BackupOptions},
    node::ReplicaNode,
    processes::free_addresses,
    recovery::{self, RecoveryOptions, Source, Survivor},
};
use raft::Raft;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::Instant;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CLIENT_ID: ClientId = ClientId(77);

/// Counts its commands, which reveals duplicates.
#[derive(Default)]
struct CommandCounter(u64);

impl StateMachine for CommandCounter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.0 += 1;
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    fn is_read(&self, body: &[u8]) -> bool {
        body == b"read"
    }

    fn read(&self, _: Index, _: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    type Snapshot = std::iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        std::iter::once(Bytes::copy_from_slice(&self.0.to_le_bytes()))
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let bytes: Vec<u8> = chunks.flatten().collect();
        self.0 = u64::from_le_bytes(bytes.try_into().map_err(|_| "no count")?);
        Ok(())
    }
}

async fn start(cluster: &ClusterDir, node_count: usize) -> Vec<ReplicaNode<Raft>> {
    let mut nodes = Vec::new();
    for node in (1..).map(NodeId).take(node_count) {
        nodes.push(cluster.start(node, CommandCounter::default()).await.unwrap());
    }
    nodes
}

async fn call(client: &Client, sequence: u64, body: &'static [u8]) -> u64 {
    let (deadline, body) = (Instant::now() + CALL_TIMEOUT, Bytes::from_static(body));
    loop {
        let timeout = Duration::from_secs(5);
        let pending_call = client.call(CLIENT_ID, Sequence(sequence), body.clone(), timeout);
        match pending_call.await {
            Ok(Answer::Done(result)) if sequence == 0 => return result.len() as u64,
            Ok(Answer::Done(result)) => return u64::from_le_bytes(result[..].try_into().unwrap()),
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
    }
}

/// Retries the last call, whose response may have been lost, and then makes the next. Neither is
/// executed twice.
async fn assert_session_continues(cluster: &ClusterDir, node_count: usize, last_sequence: u64) {
    let nodes = start(cluster, node_count).await;
    let client = cluster.client().unwrap();
    assert_eq!(call(&client, last_sequence, b"add").await, last_sequence, "it is repeated");
    assert_eq!(call(&client, last_sequence + 1, b"add").await, last_sequence + 1);
    assert_eq!(call(&client, 1, b"read").await, last_sequence + 1);
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_group_continues_from_a_backup_and_from_a_survivor_and_does_nothing_twice() {
    in_virtual_time(async {
        let directory = TempDir::new().unwrap();
        let old_addresses = free_addresses(3);
        let old_cluster =
            ClusterDir::open_or_create(&directory.path().join("old"), &old_addresses).unwrap();
        let nodes = start(&old_cluster, 3).await;
        let client = old_cluster.client().unwrap();
        call(&client, 0, b"").await;
        for sequence in 1..=20 {
            assert_eq!(call(&client, sequence, b"add").await, sequence);
        }
        // A backup by an operator, over the network.
        let identity = old_cluster.identity(Role::Operator).unwrap();
        let members = (1..).map(NodeId).zip(old_addresses).collect();
        let operator = Client::connect(members, &identity, Limits::default(), None).unwrap();
        let backup_path = directory.path().join("afar.backup");
        let backup = operator.backup(&backup_path, &BackupOptions::default()).await;
        assert_eq!(Backup::verify(&backup_path).unwrap(), backup.unwrap());
        assert!(client.backup(&backup_path, &BackupOptions::default()).await.is_err());

        // Entries after the snapshot that this leaves behind.
        let local_backup = nodes[0].backup(&directory.path().join("local.backup")).await.unwrap();
        assert!(local_backup.manifest().index >= Index(1));
        for sequence in 21..=30 {
            assert_eq!(call(&client, sequence, b"add").await, sequence);
        }
        let running_node_read_result = Survivor::read::<Raft>(&old_cluster.data(NodeId(1)));
        assert!(running_node_read_result.is_err(), "a node that runs is no survivor");
        for node in nodes {
            node.shutdown().await.unwrap();
        }

        let backup = Backup::verify(&backup_path).unwrap();
        for node_count in [1, 3, 5] {
            let dir = directory.path().join(format!("restored-{node_count}"));
            let cluster = recovery::create_cluster::<Raft>(
                Source::Backup(&backup),
                &dir,
                &free_addresses(node_count),
                RecoveryOptions::default(),
            )
            .unwrap();
            assert_session_continues(&cluster, node_count, 20).await;
            assert!(
                recovery::create_cluster::<Raft>(
                    Source::Backup(&backup),
                    &dir,
                    &free_addresses(node_count),
                    RecoveryOptions::default()
                )
                .is_err()
            );
        }

        let read_survivor = |node| Survivor::read::<Raft>(&old_cluster.data(NodeId(node))).unwrap();
        let survivors = [read_survivor(1), read_survivor(2), read_survivor(3)];
        let best_survivor = Survivor::best(&survivors).unwrap();
        let dir = directory.path().join("recovered");
        let cluster = recovery::create_cluster::<Raft>(
            Source::Survivors(std::slice::from_ref(best_survivor)),
            &dir,
            &free_addresses(3),
            RecoveryOptions::default(),
        )
        .unwrap();
        assert_session_continues(&cluster, 3, 30).await;
    });
}
