//! A service that is wrapped in another keeps the rules of a full disk.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{
    Boot, NodeId, Protocol, Time, Wire as _, bank,
    contract::atomic_commit::{Outcome, Transaction},
    kv,
    runtime::Runnable,
    service::{Call, Outbox, Refusal, Service, SnapshotReport},
};
use net_quic::{
    ClusterDir, SessionError, node,
    simulation::{Simulation, World},
};
use raft::Raft;
use std::time::Duration;
use tokio::time::sleep;
use twophase::TwoPhase;

const VOLUME_BYTES: u64 = 8 << 20;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards by hand, and none of the hidden methods, unless it `names_inner`.
struct Wrapper<S> {
    inner: S,
    names_inner: bool,
}

impl<P: Protocol, S: Service<P>> Service<P> for Wrapper<S> {
    fn wrapped(&self) -> Option<&dyn Service<P>> {
        self.names_inner.then_some(&self.inner)
    }

    fn wrapped_mut(&mut self) -> Option<&mut dyn Service<P>> {
        self.names_inner.then_some(&mut self.inner)
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.inner.call(now, call, out);
    }

    fn event(&mut self, now: Time, event: P::Event, out: &mut Outbox<P>) {
        self.inner.event(now, event, out);
    }

    fn snapshot(&mut self, now: Time, report: SnapshotReport, out: &mut Outbox<P>) {
        self.inner.snapshot(now, report, out);
    }

    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        self.inner.shorten_log(now, out);
    }

    fn set_snapshot_bytes(&mut self, bytes: usize) {
        self.inner.set_snapshot_bytes(bytes);
    }
}

fn start<A: Runnable>(world: &World, node_count: u16, names_inner: bool) -> ClusterDir {
    let nodes = (1..=node_count).map(NodeId);
    let addresses: Vec<_> = nodes.clone().map(|id| world.address(id)).collect();
    let dir = ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap();
    for id in nodes {
        world.set_volume(id, &dir.data(id), VOLUME_BYTES);
        let dir = dir.clone();
        world.install(id, async move |_| {
            let mut node =
                node::start_with(dir.settings::<A>(id)?, |options, members, id, boot| {
                    Box::new(Wrapper { inner: A::service(options, members, id, boot), names_inner })
                })
                .await?;
            node.set_snapshot_bytes(VOLUME_BYTES as usize / 32);
            Ok(node.wait().await?)
        });
    }
    dir
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_wrapped_log_keeps_room_for_its_snapshot() {
    for names_inner in [false, true] {
        Simulation::new(1).check(async move |world| {
            let client = start::<Raft>(&world, 1, names_inner).client().unwrap();
            let mut session = client.session(TIMEOUT).await.unwrap();
            let value = vec![1; 32 << 10];
            let mut state_bytes = 0_u64;
            let error = loop {
                match session.call(kv::put(&state_bytes.to_le_bytes(), &value)).await {
                    Ok(_) => state_bytes += value.len() as u64,
                    Err(error) => break error,
                }
            };
            let free_bytes = world.free_space(NodeId(1)).unwrap();
            assert!(free_bytes > state_bytes, "{free_bytes} bytes for a state of {state_bytes}");
            assert!(state_bytes > VOLUME_BYTES / 3, "{state_bytes}");
            assert!(matches!(error, SessionError::Refused(Refusal::DiskFull)), "{error}");
            // Only the inner service can tell which commands free space.
            let shrink_result = session.call(kv::put(&[0; 8], b"")).await;
            assert_eq!(shrink_result.is_ok(), names_inner, "{shrink_result:?}");
        });
    }
}

#[test]
fn a_wrapped_participant_without_room_votes_no_and_accepts_a_settlement() {
    Simulation::new(1).check(async |world| {
        let [coordinator, participant] = [1, 2].map(NodeId);
        let dir = start::<TwoPhase>(&world, 2, false);
        let client = dir.client().unwrap();
        let mut session = client.session(TIMEOUT).await.unwrap();
        let mut transfer = async || {
            let updates = [(coordinator, 1), (participant, -1)].map(|(node, delta)| bank::Update {
                node,
                account: 1,
                delta,
            });
            let operation =
                bank::Operation::Transfer { age: 1, updates: updates.into(), note: Bytes::new() };
            let response = session.call(kv::encode(&operation)).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            match bank::Outcome::decode(response).unwrap() {
                bank::Outcome::Aborted { reason, .. } => Err(reason.escape_ascii().to_string()),
                _ => Ok(()),
            }
        };
        assert_eq!(transfer().await, Ok(()));
        let used_bytes = VOLUME_BYTES - world.free_space(participant).unwrap();
        world.set_volume(participant, &dir.data(participant), used_bytes + (160 << 10));
        // An idle node measures its disk only with its next work.
        let _ = transfer().await;
        let reason = transfer().await.unwrap_err();
        assert!(reason.contains("disk is full"), "{reason}");
        let transaction = Transaction { coordinator, boot: Boot(1), sequence: 1 };
        let transactions = client.transactions(coordinator);
        transactions.settle(participant, transaction, Outcome::Commit).await.unwrap();
        world.set_volume(participant, &dir.data(participant), VOLUME_BYTES);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(transfer().await, Ok(()));
    });
}
