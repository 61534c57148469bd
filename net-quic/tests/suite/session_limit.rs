//! The same sessions expire on every node, whatever `sessions_max` each is given later.
#![allow(clippy::unwrap_used)]

use crate::cluster::{WAIT_LIMIT, in_virtual_time, until};
use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine, fault::Fault, service::replicated_log::Limits};
use net_quic::{
    explain,
    processes::free_addresses,
    recovery::{self, RecoveryOptions, Source, Survivor},
    simulation::Simulation,
    testing::TestDir,
};
use raft::Raft;
use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The commands that were applied.
#[derive(Clone, Default)]
struct AppliedCommands(Arc<Mutex<Vec<Bytes>>>);

impl AppliedCommands {
    fn commands(&self) -> Vec<Bytes> {
        self.0.lock().unwrap().clone()
    }
}

impl StateMachine for AppliedCommands {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let command = Bytes::copy_from_slice(command);
        self.0.lock().unwrap().push(command);
        Bytes::new()
    }

    type Snapshot = std::vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.commands().into_iter()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self.0.lock().unwrap() = chunks.collect();
        Ok(())
    }
}

/// The new nodes replay the whole log, because there is no snapshot yet.
#[test]
fn new_nodes_let_the_same_sessions_expire_as_the_old_ones() {
    in_virtual_time(async {
        let cluster = TestDir::new(1);
        let address = free_addresses(1)[0];
        let (node_1, node_2) = (NodeId(1), NodeId(2));
        let joiner_state = AppliedCommands::default();
        let join =
            |timeout| cluster.join::<Raft, _>(node_2, address, joiner_state.clone(), timeout);
        // No node can report the limit, so the next attempt has to ask again.
        join(Duration::from_millis(100)).await.unwrap_err();

        let (initial_state, limits) =
            (AppliedCommands::default(), Limits { sessions_max: 2, ..cluster.log_limits() });
        let settings = cluster.settings::<Raft>(node_1).unwrap();
        let start_future = cluster.start_with(settings, limits, initial_state.clone());
        let initial_member = start_future.await.unwrap();
        let client = cluster.client().unwrap();
        let mut sessions = Vec::new();
        for _ in 0..3 {
            sessions.push(client.session(WAIT_LIMIT).await.unwrap());
        }
        sessions[2].call("first").await.unwrap();
        let expired_result = sessions[0].call("late").await;
        assert!(expired_result.is_err(), "{expired_result:?}");

        // The programs now configure another limit.
        let joined_node = join(WAIT_LIMIT).await.unwrap();
        let last_applied = initial_member.progress().applied;
        until("the new node has it all", || joined_node.progress().applied >= last_applied).await;
        assert_eq!(joiner_state.commands(), ["first"]);
        let stored_limit = fs::read_to_string(cluster.data(node_2).join("sessions"));
        assert_eq!(stored_limit.unwrap(), "2 2\n");
        joined_node.shutdown().await.unwrap();
        initial_member.shutdown().await.unwrap();

        let survivor = Survivor::read::<Raft>(&cluster.data(node_1)).unwrap();
        let new_cluster = recovery::create_cluster::<Raft>(
            Source::Survivors(std::slice::from_ref(&survivor)),
            &cluster.scratch("new"),
            &free_addresses(1),
            RecoveryOptions::default(),
        )
        .unwrap();
        let recovered_state = AppliedCommands::default();
        let node = new_cluster.start::<Raft, _>(node_1, recovered_state.clone()).await.unwrap();
        until("the new group has it all", || node.progress().applied >= survivor.last()).await;
        assert_eq!(recovered_state.commands(), ["first"]);
        node.shutdown().await.unwrap();

        // A survivor with a corrupt file is still readable, because another may know the limit.
        fs::write(cluster.data(node_1).join("sessions"), "2 3\n").unwrap();
        let damaged_survivor = Survivor::read::<Raft>(&cluster.data(node_1)).unwrap();
        let result = recovery::create_cluster::<Raft>(
            Source::Survivors(std::slice::from_ref(&damaged_survivor)),
            &cluster.scratch("newer"),
            &free_addresses(1),
            RecoveryOptions::default(),
        );
        let reason = explain(&result.unwrap_err());
        assert!(reason.contains("sessions") && reason.contains("damaged"), "{reason}");

        fs::write(new_cluster.data(node_1).join("sessions"), "2 3\n").unwrap();
        let result = new_cluster.start::<Raft, _>(node_1, AppliedCommands::default()).await;
        let reason = explain(&result.unwrap_err());
        assert!(reason.contains("sessions") && reason.contains("damaged"), "{reason}");
    });
}

/// The late member's configuration has changed meanwhile. The other initial members are a majority,
/// and have started without it.
#[test]
fn an_initial_member_that_starts_late_adopts_the_groups_limit() {
    in_virtual_time(async {
        let cluster = TestDir::new(3);
        let stored_limit = |node| fs::read_to_string(cluster.data(node).join("sessions"));
        let has_limit_of_two =
            |node| stored_limit(node).is_ok_and(|stored_limit| stored_limit == "2 2\n");
        let mut nodes = Vec::new();
        for node in [NodeId(1), NodeId(2)] {
            let limits = Limits { sessions_max: 2, ..cluster.log_limits() };
            let settings = cluster.settings::<Raft>(node).unwrap();
            let start_future = cluster.start_with(settings, limits, AppliedCommands::default());
            nodes.push(start_future.await.unwrap());
        }
        until("the group has begun", || has_limit_of_two(NodeId(1)) && has_limit_of_two(NodeId(2)))
            .await;
        let late_node = cluster.start::<Raft, _>(NodeId(3), AppliedCommands::default());
        nodes.push(late_node.await.unwrap());
        until("the last initial member keeps a limit", || stored_limit(NodeId(3)).is_ok()).await;
        assert!(has_limit_of_two(NodeId(3)), "{:?}", stored_limit(NodeId(3)));
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}

/// Each node asks the others for the limit before it takes part, so that query's timeout must allow
/// for the round trip.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_new_group_with_round_trips_of_more_than_a_second_gets_a_leader() {
    Simulation::new(1).check(async |world| {
        world.inject(&Fault::Delay { mean: Duration::from_millis(520), jitter: Duration::ZERO });
        let cluster = TestDir::new(3);
        let mut nodes = Vec::new();
        for node in 1..=3 {
            let start_future = cluster.start::<Raft, _>(NodeId(node), AppliedCommands::default());
            nodes.push(start_future.await.unwrap());
        }
        // Elections take many round trips.
        let election = tokio::time::timeout(4 * WAIT_LIMIT, async {
            while !nodes.iter().all(|node| node.progress().is_ready()) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(election.await.is_ok(), "it has no leader");
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    });
}
