//! A user's service, whose nodes have no configuration: operated by the directory of its
//! `ClusterDir`.

use super::cluster::TestDir;
use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine};
use net_quic::testing::TestCluster;
use raft::Raft;
use std::{iter, time::Duration};

/// Counts its commands.
#[derive(Default)]
pub(super) struct CommandCounter(u64);

impl StateMachine for CommandCounter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.0 += 1;
        self.0.to_string().into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(self.0.to_string().into())
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let text = chunks.flatten().collect();
        let text = String::from_utf8(text).map_err(|_| "no text")?;
        self.0 = text.parse().map_err(|_| "no number")?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn nodes_of_a_service_are_reached_by_its_directory() {
    let directory = TestDir::new("service");
    let mut cluster = TestCluster::<Raft, _>::start(3, |_, _| CommandCounter::default()).await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(Duration::from_secs(60)).await.unwrap();
    assert_eq!(session.call("one").await.unwrap(), "1");

    let address_list = [1, 2, 3].map(|node| cluster.node(NodeId(node)).address().to_string());
    let address_list = address_list.join(",");
    let data_dir = cluster.dir().data(NodeId(1));
    let dir = data_dir.parent().unwrap().to_str().unwrap();
    let run = |status, args: &[&str]| {
        let args = [args, &["--cluster", dir, "--at", &address_list[..]]].concat();
        tokio::task::block_in_place(|| directory.expect_exit(status, &args))
    };
    let table = run(0, &["inspect"]);
    assert!(table.contains("leader"), "{table}");
    let output = run(0, &["backup", "state.backup"]);
    assert!(output.contains("is valid"), "{output}");

    let leader = cluster.leader().await;
    let follower = [1, 2, 3].map(NodeId).into_iter().find(|id| *id != leader);
    let follower = follower.unwrap();
    let follower_id = follower.to_string();
    let output = run(0, &["members", "--lead", &follower_id]);
    assert_eq!(output, format!("node {follower_id} leads\n"));
    let output = run(0, &["members", "--remove", &leader.to_string()]);
    assert!(output.ends_with("stop it\n"), "{output}");
    cluster.stop(leader).await;
    assert_eq!(session.call("two").await.unwrap(), "2");

    // Only the program has the state machine.
    let output = run(2, &["members", "--add", "127.0.0.1:4704"]);
    assert!(output.contains("ClusterDir::join"), "{output}");
    let output = run(2, &["members", "--move", "1=127.0.0.1:4704"]);
    assert!(output.contains("ClusterDir::join"), "{output}");
}

/// `ClusterDir` creates a missing directory, so a mistyped name would give the operator a second
/// cluster.
#[test]
fn mistyped_directory_creates_no_cluster() {
    let directory = TestDir::new("mistyped");
    let args = ["inspect", "--cluster", "clutser", "--at", "127.0.0.1:4701"];
    let output = directory.expect_exit(2, &args);
    assert!(output.contains("clutser holds no cluster"), "{output}");
    assert_eq!(directory.count_with_prefix(""), 0);

    // Make the path unreadable, like another user's directory.
    std::fs::write(directory.0.join("clutser"), "").unwrap();
    let output = directory.expect_exit(2, &args);
    assert!(output.contains("cannot read clutser/ca.pem"), "{output}");
}
