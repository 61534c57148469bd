//! Tasks that run while a replica leads its group.

use super::hosts::{Hosts, Sum};
use crate::cluster::{WAIT_LIMIT, until};
use consensus_core::{Epoch, GroupId, NodeId, runtime::Management as _};
use multipaxos::MultiPaxos;
use net_quic::{
    Role,
    node::{LogProtocol, ReplicaNode},
    testing::TestCluster,
};
use std::{
    collections::BTreeSet,
    future::pending,
    sync::{Arc, Mutex},
};
use tokio::{task::JoinHandle, time::timeout};

/// The tasks of one group that are running, by node and epoch.
#[derive(Clone, Default)]
struct RunningTasks(Arc<Mutex<BTreeSet<(NodeId, Epoch)>>>);

/// Removes its task from `RunningTasks` when it is cancelled.
struct Registration(RunningTasks, (NodeId, Epoch));

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.0.lock().unwrap().remove(&self.1);
    }
}

impl RunningTasks {
    fn spawn<A: LogProtocol>(&self, replica: &ReplicaNode<A>) -> JoinHandle<()> {
        let (tasks, node) = (self.clone(), replica.id());
        tokio::spawn(replica.while_leading(move |epoch| {
            tasks.0.lock().unwrap().insert((node, epoch));
            let registration = Registration(tasks.clone(), (node, epoch));
            async move {
                let _registration = registration;
                pending().await
            }
        }))
    }

    /// Waits until exactly one task runs, in an epoch later than `after_epoch` that its node leads.
    async fn wait_for_single_task<'a, A: LogProtocol>(
        &self,
        after_epoch: Epoch,
        replica_of: impl Fn(NodeId) -> &'a ReplicaNode<A>,
    ) -> (NodeId, Epoch) {
        let active_task = Mutex::new(None);
        until("exactly one task runs, at the leader", || {
            let running_tasks: Vec<_> = self.0.lock().unwrap().iter().copied().collect();
            let [(node, epoch)] = running_tasks[..] else {
                return false;
            };
            *active_task.lock().unwrap() = Some((node, epoch));
            let leadership = replica_of(node).progress().leadership;
            epoch > after_epoch && (leadership.leader, leadership.epoch) == (Some(node), epoch)
        })
        .await;
        active_task.into_inner().unwrap().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_moves_with_the_leader_of_its_group_and_stops_with_its_replica() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([1, 2]).await;
    let tasks_by_group = [RunningTasks::default(), RunningTasks::default()];
    let mut supervisors = Vec::new();
    for ((_, group), replica) in &hosts.replicas {
        supervisors.push((*group, tasks_by_group[*group as usize - 1].spawn(replica)));
    }
    let group_1_replica = |node: NodeId| &hosts.replicas[&(node.0, 1)];
    let (leader, epoch) =
        tasks_by_group[0].wait_for_single_task(Epoch::ZERO, group_1_replica).await;

    let operator = hosts.client(Role::Operator).group(GroupId(1));
    let target = Some(NodeId(leader.0 % 3 + 1));
    // On a loaded machine a transfer can time out. Any later epoch will do.
    let transfer =
        async { while operator.transfer_leadership(target, WAIT_LIMIT).await.is_err() {} };
    timeout(WAIT_LIMIT, transfer).await.unwrap();
    tasks_by_group[0].wait_for_single_task(epoch, group_1_replica).await;

    hosts.replicas.retain(|(_, group), _| *group != 1);
    for (_, supervisor) in supervisors.into_iter().filter(|(group, _)| *group == 1) {
        timeout(WAIT_LIMIT, supervisor).await.unwrap().unwrap();
    }
    assert!(tasks_by_group[0].0.lock().unwrap().is_empty());
    let group_2_replica = |node: NodeId| &hosts.replicas[&(node.0, 2)];
    tasks_by_group[1].wait_for_single_task(Epoch::ZERO, group_2_replica).await;
}

/// A Multi-Paxos election appends no entry, and the task must not wait for a client's command.
#[tokio::test]
async fn a_task_starts_in_an_idle_multi_paxos_group() {
    let mut cluster = TestCluster::<MultiPaxos, _>::start(1, |_, _| Sum::default()).await;
    let tasks = RunningTasks::default();
    let supervisor = tasks.spawn(cluster.node(NodeId(1)));
    tasks.wait_for_single_task(Epoch::ZERO, |node| cluster.node(node)).await;
    cluster.stop(NodeId(1)).await;
    timeout(WAIT_LIMIT, supervisor).await.unwrap().unwrap();
    assert!(tasks.0.lock().unwrap().is_empty());
}
