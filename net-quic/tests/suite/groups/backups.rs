//! Backups of a replica whose application fails.

use super::hosts::{Hosts, open_session};
use crate::cluster::{WAIT_LIMIT, until};
use bytes::Bytes;
use consensus_core::{GroupId, Index, NodeId, StateMachine, service::replicated_log::Limits};
use net_quic::{Client, Role, backup::BackupError, node::ReplicaSettings};
use raft::Raft;
use std::{future::ready, iter, pin::pin, sync::mpsc};
use tokio::time::timeout;

/// A state machine whose second command blocks until the test makes it panic.
struct PanickingMachine {
    started_tx: mpsc::Sender<()>,
    panic_rx: mpsc::Receiver<()>,
}

impl StateMachine for PanickingMachine {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        if command == b"second" {
            self.started_tx.send(()).unwrap();
            panic!("as the test wants it: {:?}", self.panic_rx.recv());
        }
        Bytes::new()
    }

    type Snapshot = iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

/// No snapshot is written after that, so the backup would otherwise wait forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_ends_when_the_application_panics_meanwhile() {
    let hosts = Hosts::start().await;
    let (started_tx, started_rx) = mpsc::channel();
    let (panic_tx, panic_rx) = mpsc::channel();
    let settings = ReplicaSettings::<Raft>::new(GroupId(1), [NodeId(1)]);
    let machine = PanickingMachine { started_tx, panic_rx };
    let replica = hosts.hosts[&1].start_replica(settings, Limits::default(), machine);
    let replica = replica.await.unwrap();
    let addresses = [(NodeId(1), hosts.addresses[&NodeId(1)])];
    let identity = hosts.dir.authority().issue(Role::Client).unwrap();
    let client = Client::connect(addresses.into(), &identity, Default::default(), None).unwrap();
    let mut session = open_session(&client, 1).await;
    session.call("first").await.unwrap();
    let second_call = tokio::spawn(async move { session.call("second").await });
    until("the second command is applied", || started_rx.try_recv().is_ok()).await;

    let backup_file = hosts.dir.scratch("a.backup");
    let mut backup = pin!(replica.backup(&backup_file));
    tokio::select! {
        biased;
        backup_result = &mut backup => panic!("while the application works: {backup_result:?}"),
        () = ready(()) => {}
    }
    panic_tx.send(()).unwrap();
    let result = timeout(WAIT_LIMIT, backup).await.expect("it ends");
    let reason = result.expect_err("the state may hold half a command");
    assert!(
        matches!(&reason, BackupError::NotKept(reason) if reason == "the node has stopped"),
        "{reason}"
    );
    assert!(!backup_file.exists());
    second_call.abort();
}
