//! Data upgrade: directories written by the first release open without loss, and the cluster keeps
//! working.
//!
//! `released_directories/folders.tar.gz` holds a group of three nodes for each protocol, with its
//! certificates. `released_directories/make.rs` is the program that made them.

#![allow(clippy::unwrap_used)]

use crate::support::{ANY_PORT, call_until_final, exchange_addresses, holdings, transfer, until};
use bytes::Bytes;
use consensus_core::{
    Algorithm, ClientId, Contract, NodeId, Wire,
    kv::{self, Operation},
    runtime::Runnable,
    storage::{
        founding::{Founders, Founding},
        wal::{RealFileSystem, inspect},
    },
};
use flate2::read::GzDecoder;
use net_quic::{
    Client, Identity, Limits, Role,
    node::{self, Durability, RunningNode, Settings, StartError},
};
use std::{fs, io::Read as _, os::unix::fs::PermissionsExt as _, path::PathBuf};
use tempfile::TempDir;

/// One group's directory as the release left it.
struct Group(TempDir);

impl Group {
    /// Unpacks the files of one group. `tar` writes a header of 512 bytes before each file, and pads the file
    /// to the next multiple of 512.
    fn unpack(name: &str) -> Self {
        let packed = include_bytes!("released_directories/folders.tar.gz");
        let mut tar = Vec::new();
        GzDecoder::new(&packed[..]).read_to_end(&mut tar).unwrap();
        let group = Self(TempDir::new().unwrap());
        let text = |bytes: &[u8]| {
            let end = bytes.iter().position(|byte| *byte == 0 || *byte == b' ');
            String::from_utf8(bytes[..end.unwrap_or(bytes.len())].to_vec()).unwrap()
        };
        let mut rest = &tar[..];
        while rest[0] != 0 {
            let (header, after) = rest.split_at(512);
            let size = usize::from_str_radix(&text(&header[124..135]), 8).unwrap();
            let (path, is_file) = (text(&header[..100]), header[156] == b'0');
            if let Some(file) = path.strip_prefix(&format!("{name}/")).filter(|_| is_file) {
                let file = group.0.path().join(file);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(&file, &after[..size]).unwrap();
                fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            }
            rest = &after[size.next_multiple_of(512)..];
        }
        group
    }

    fn data(&self, id: u16) -> PathBuf {
        self.0.path().join(format!("data-{id}"))
    }

    fn identity(&self, role: Role) -> Identity {
        let name = role.to_string().replace('/', "-");
        let file = |kind| self.0.path().join(format!("{name}.{kind}"));
        Identity::load(&file("pem"), &file("key"), &self.0.path().join("ca.pem")).unwrap()
    }

    async fn start<A: Runnable>(
        &self,
        id: u16,
        founders: &[u16],
    ) -> Result<RunningNode<A>, StartError> {
        let identity = self.identity(Role::Node(NodeId(id)));
        let founders = founders.iter().map(|id| (NodeId(*id), ANY_PORT.into()));
        let cluster = identity.name().cluster;
        let mut settings = Settings::<A>::new(cluster, NodeId(id), identity, founders.collect());
        settings.durability = Durability::fsync(self.data(id));
        if id > 3 {
            (settings.joins, settings.listen) = (node::Joins::New, Some(ANY_PORT.into()));
        }
        node::start(settings).await
    }

    /// Starts nodes and a client.
    async fn run<A: Runnable>(&self, ids: &[u16]) -> (Vec<RunningNode<A>>, Client) {
        let mut nodes = Vec::new();
        for id in ids {
            nodes.push(self.start::<A>(*id, &[1, 2, 3]).await.unwrap());
        }
        let identity = self.identity(Role::Client);
        let client =
            Client::connect(exchange_addresses(nodes.iter()), &identity, Limits::default(), None)
                .unwrap();
        (nodes, client)
    }
}

/// Every key has the value that the release acknowledged last; then each is written again.
async fn values_are_there_and_continue(client: &Client, run: u64) {
    let id = ClientId(u128::from(run) + 100);
    let mut sequence = 0;
    call_until_final(client, id, 0, Bytes::new()).await;
    for key in 0..10u64 {
        let name = Bytes::from(format!("key-{key}"));
        let expected = match run {
            0 => format!("{}", if key == 0 { 300 } else { 290 + key }),
            _ => format!("run {} of {key}", run - 1),
        };
        sequence += 1;
        let get = kv::encode(&Operation::Get { key: name.clone() });
        match kv::Outcome::decode(call_until_final(client, id, sequence, get).await).unwrap() {
            kv::Outcome::Value { value, .. } => assert_eq!(value, expected, "key {key}"),
            other => panic!("key {key}: {other:?}"),
        }
        sequence += 1;
        let value = format!("run {run} of {key}").into();
        call_until_final(client, id, sequence, kv::encode(&Operation::Put { key: name, value }))
            .await;
    }
}

/// Any two nodes have everything: the directories are opened twice, with different pairs.
async fn values_open_whole<A: Runnable>() {
    let group = Group::unpack(A::NAME);
    for id in 1..=3 {
        let log = inspect(&group.data(id)).unwrap();
        assert!(log.problem.is_none(), "{log}");
        assert_eq!(Founding::read(&RealFileSystem, &group.data(id)).unwrap(), None);
    }
    for (run, ids) in [[1, 2], [2, 3], [1, 3]].iter().enumerate() {
        let (nodes, client) = group.run::<A>(ids).await;
        values_are_there_and_continue(&client, run as u64).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
    // The first start with this release has recorded the initial members.
    for id in 1..=3 {
        let founding = Founding::read(&RealFileSystem, &group.data(id)).unwrap().unwrap();
        assert_eq!(founding.protocol.as_deref(), Some(A::NAME));
        // A snapshot in the log contains the members.
        let founders = match A::CONTRACT {
            Contract::ReplicatedLog => Founders::InLog,
            _ => Founders::Nodes((1..=3).map(NodeId).collect()),
        };
        assert_eq!(founding.founders, founders);
        assert_eq!(founding.disks.len(), 3, "it has met both others: {founding:?}");
    }
    // Started alone, node 1 is rejected, or knows from its log that it has peers.
    match group.start::<A>(1, &[1]).await {
        Err(error) => assert!(matches!(error, StartError::OtherFounders { .. }), "{error}"),
        Ok(alone) => {
            until("it knows its group", || alone.group().is_some()).await;
            assert_eq!(alone.group().unwrap().members.voters.len(), 3);
            alone.shutdown().await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_raft_groups_directories_open_whole() {
    values_open_whole::<raft::Raft>().await;
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_multipaxos_groups_directories_open_whole() {
    values_open_whole::<multipaxos::MultiPaxos>().await;
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_paxos_groups_directories_open_whole() {
    values_open_whole::<paxos::Paxos>().await;
}

/// Every node holds exactly the committed transactions, and new ones can be committed.
async fn holdings_open_whole<A: Runnable>() {
    let group = Group::unpack(<A as Algorithm>::NAME);
    let (nodes, client) = group.run::<A>(&[1, 2, 3]).await;
    // The release made twenty transfers.
    let (id, mut sequence) = (ClientId(11), 1000);
    for committed in 20..25 {
        for (node, each) in [(1, -2), (2, 1), (3, 1)] {
            let held = holdings(&client, id, node).await;
            assert_eq!(held.len(), 1);
            assert_eq!(held[0].delta, each * committed, "node {node}");
        }
        transfer(&client, id, &mut sequence, 1).await;
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn directories_of_two_phase_commit_open_whole() {
    holdings_open_whole::<twophase::TwoPhase>().await;
}

#[tokio::test]
async fn directories_of_three_phase_commit_open_whole() {
    holdings_open_whole::<threephase::ThreePhase>().await;
}

/// Node 4 was added and node 3 removed. The log contains that, and no configuration can override it.
#[tokio::test]
async fn a_directory_whose_log_contains_a_membership_keeps_that() {
    let group = Group::unpack("raft-changed");
    let (nodes, client) = group.run::<raft::Raft>(&[1, 2, 4]).await;
    values_are_there_and_continue(&client, 0).await;
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    let founding = Founding::read(&RealFileSystem, &group.data(1)).unwrap().unwrap();
    assert_eq!(founding.founders, Founders::InLog);
}
