//! A replicated log that its own clients fill keeps the room for its next snapshot.
#![allow(clippy::unwrap_used)]

use consensus_core::{
    NodeId, Wire as _,
    fault::{Fault, Target},
    kv::{self, store::KeyValue},
    service::Refusal,
};
use futures_util::future::join_all;
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir, Session, SessionError,
    node::LogProtocol,
    simulation::{Simulation, World},
};
use raft::Raft;
use std::{cell::Cell, num::NonZeroU64, time::Duration};
use tokio::time::{sleep, timeout};

const VOLUME_BYTES: u64 = 4 << 20;
/// Almost half of a segment, and more than the overdraft.
const VALUE_BYTES: u64 = 30 << 10;
const TIMEOUT: Duration = Duration::from_secs(6);

struct Store {
    world: World,
    dir: ClusterDir,
    next_key: Cell<u64>,
}

impl Store {
    fn start<A: LogProtocol>(world: &World, node_count: u16) -> Self {
        let nodes = (1..=node_count).map(NodeId);
        let addresses: Vec<_> = nodes.clone().map(|id| world.address(id)).collect();
        let dir = ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap();
        for id in nodes {
            world.set_volume(id, &dir.data(id), VOLUME_BYTES);
            let dir = dir.clone();
            world.install(id, async move |process| {
                let mut replica = dir.start::<A, _>(id, KeyValue::default()).await?;
                let watch = replica.watch().clone();
                process.report_leadership(move || {
                    let leadership = watch.progress().leadership;
                    (leadership.leader == Some(id)).then_some(leadership.epoch)
                });
                Ok(replica.wait().await?)
            });
        }
        Self { world: world.clone(), dir, next_key: Cell::new(0) }
    }

    async fn session(&self) -> Session {
        self.dir.client().unwrap().session(TIMEOUT).await.unwrap()
    }

    /// Writes a new key.
    async fn insert(&self, session: &mut Session, bytes: u64) -> Result<(), SessionError> {
        let key = self.next_key.replace(self.next_key.get() + 1);
        session.call(kv::put(&key.to_le_bytes(), &vec![1; bytes as usize])).await.map(drop)
    }

    async fn leader(&self) -> NodeId {
        let election = async {
            loop {
                if let Some(leader) = self.world.leader() {
                    return leader;
                }
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, election).await.unwrap()
    }

    fn enlarge(&self, id: NodeId) {
        self.world.set_volume(id, &self.dir.data(id), 8 * VOLUME_BYTES);
    }

    async fn back_up(&self) {
        let file = self.world.root().join("backup");
        self.dir.operator().unwrap().backup(&file, &Default::default()).await.unwrap();
    }
}

/// With two nodes, every leader inherits the uncommitted entries, and every commit needs both disks.
fn check_backup_after_elections<A: LogProtocol>() {
    Simulation::new(7).check(async |world| {
        let store = Store::start::<A>(&world, 2);
        let client = store.dir.client().unwrap();
        let mut sessions = Vec::new();
        for _ in 0..24 {
            let mut session = client.session(TIMEOUT).await.unwrap();
            store.insert(&mut session, 2 * VALUE_BYTES).await.unwrap();
            sessions.push(session);
        }
        let partition = Fault::Cut(Target::Node(NodeId(1)), Target::Node(NodeId(2)));
        for _ in 0..8 {
            store.leader().await;
            world.inject(&partition);
            world.set_bandwidth(None);
            let burst = sessions.iter_mut().map(|session| store.insert(session, VALUE_BYTES));
            let _ = timeout(Duration::from_millis(20), join_all(burst)).await;
            sleep(Duration::from_secs(1)).await;
            // The next leader is cut off before its entries arrive.
            world.set_bandwidth(NonZeroU64::new(1 << 20));
            world.heal();
        }
        world.set_bandwidth(None);
        let mut session = store.session().await;
        while store.insert(&mut session, VALUE_BYTES).await.is_ok() {}
        store.back_up().await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_raft_store_that_is_filled_during_elections_can_be_backed_up() {
    check_backup_after_elections::<Raft>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_multipaxos_store_that_is_filled_during_elections_can_be_backed_up() {
    check_backup_after_elections::<MultiPaxos>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_large_command_is_rejected_only_if_no_compaction_makes_room_for_it() {
    Simulation::new(1).check(async |world| {
        let store = Store::start::<Raft>(&world, 1);
        let mut session = store.session().await;
        let large_bytes = VOLUME_BYTES / 7;
        for _ in 0..5 {
            session.call(kv::put(b"key", &vec![1; large_bytes as usize])).await.unwrap();
        }
        let error = loop {
            if let Err(error) = store.insert(&mut session, large_bytes).await {
                break error;
            }
        };
        assert!(matches!(error, SessionError::Refused(Refusal::DiskFull)), "{error}");
        store.back_up().await;
        store.insert(&mut session, VALUE_BYTES).await.unwrap();
    });
}

fn check_full_followers<A: LogProtocol>() {
    Simulation::new(1).check(async |world| {
        let store = Store::start::<A>(&world, 3);
        let mut session = store.session().await;
        let leader = store.leader().await;
        store.enlarge(leader);
        while store.insert(&mut session, VALUE_BYTES).await.is_ok() {}
        let operator = store.dir.operator().unwrap();
        let followers = [1, 2].map(|offset| NodeId((leader.0 + offset - 1) % 3 + 1));
        for id in followers {
            assert_eq!(operator.status(id, TIMEOUT).await.unwrap().disk_full, Some(true));
            assert!(world.free_space(id).unwrap() > VOLUME_BYTES / 3);
        }
        let get = kv::encode(&kv::Operation::Get { key: vec![0; 8].into() });
        let outcome = kv::Outcome::decode(operator.read(get, TIMEOUT).await.unwrap());
        assert!(
            matches!(outcome, Ok(kv::Outcome::Value { value, .. }) if value.len() as u64 == VALUE_BYTES)
        );
        store.enlarge(followers[0]);
        store.insert(&mut session, VALUE_BYTES).await.unwrap();
        store.back_up().await;
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn full_followers_of_a_roomier_leader_allow_reads_and_resume_when_one_has_room() {
    check_full_followers::<Raft>();
    check_full_followers::<MultiPaxos>();
}
