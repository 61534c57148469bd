//! A state machine that panics: the node's error names the entry, and a corrected program continues.

#![allow(clippy::unwrap_used)]

use crate::support::TIMEOUT;
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine,
    runtime::{NodeError, Placement},
    service::replicated_log::Limits,
};
use net_quic::{node, testing::TestDir};
use raft::Raft;
use std::iter::Once;

/// Adds up numbers. Its first version panics at zero.
struct Sum {
    is_fixed: bool,
    sum: u64,
}

impl StateMachine for Sum {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let number: u64 = str::from_utf8(command).unwrap().parse().unwrap();
        assert!(self.is_fixed || number > 0, "zero was not expected");
        self.sum += number;
        self.sum.to_string().into()
    }
    type Snapshot = Once<Bytes>;
    fn snapshot(&self) -> Once<Bytes> {
        std::iter::once(self.sum.to_string().into())
    }
    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Err("no snapshot is taken here")
    }
}

async fn an_application_panics_and_is_fixed(placement: Placement) {
    let cluster_dir = TestDir::new(1);

    let start_node = async |is_fixed| {
        let mut settings = cluster_dir.settings::<Raft>(NodeId(1)).unwrap();
        settings.runtime.placement = placement;
        let machine = Sum { is_fixed, sum: 0 };
        node::start_replica(settings, Limits::default(), machine).await.unwrap()
    };
    let mut node = start_node(false).await;
    let mut session = cluster_dir.client().unwrap().session(TIMEOUT).await.unwrap();
    assert_eq!(session.call("5").await.unwrap(), "5");
    let panicking_call = tokio::spawn(async move { session.call("0").await });
    let mut failed_index = None;
    for attempt in 1..=2 {
        let error = tokio::time::timeout(TIMEOUT, node.wait()).await.unwrap().unwrap_err();
        let NodeError::Apply { entry, reason } = &error else {
            panic!("start {attempt}: {error}");
        };
        assert_eq!((entry.bytes, entry.sequence.0), (1, 2));
        assert!(reason.contains("zero was not expected"), "{reason}");
        assert!(error.to_string().contains(&format!("--entry {}", entry.index)), "{error}");
        assert_eq!(*failed_index.get_or_insert(entry.index), entry.index);
        // The node's address is free, although connections were open.
        drop(node);
        // The command is committed, so a program without the correction fails at it again.
        node = start_node(attempt == 2).await;
    }
    node.wait_until_ready().await.unwrap();
    let mut session = cluster_dir.client().unwrap().session(TIMEOUT).await.unwrap();
    assert_eq!(session.call("7").await.unwrap(), "12");
    node.shutdown().await.unwrap();
    panicking_call.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_on_a_task_of_its_own_panics_and_is_fixed() {
    an_application_panics_and_is_fixed(Placement::Apart).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_on_the_protocols_task_panics_and_is_fixed() {
    an_application_panics_and_is_fixed(Placement::Together).await;
}
