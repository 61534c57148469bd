//! Membership changes and leadership transfer under load.

use super::injector::FaultInjector;
use crate::{
    cluster::nodes::Nodes,
    operate::every_group::{Change, in_each},
};
use anyhow::Context as _;
use consensus_core::{
    Index, NodeId,
    fault::{Fault, Target},
    runtime::{ManageError, Management as _},
    service::Manage,
};
use std::time::{Duration, Instant};

/// Timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

impl FaultInjector {
    pub(super) async fn change_members(
        &mut self,
        fault_index: usize,
        fault: &Fault,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        for node in targets {
            let started_at = Instant::now();
            let detail = match fault {
                Fault::Add(_) => self.add_member(*node, nodes).await,
                Fault::Readmit(_) => self.readmit(*node, nodes).await,
                Fault::Remove(_) => {
                    apply_change(nodes, &Change::Remove(*node)).await?;
                    let removal_time = started_at.elapsed();
                    if nodes.running_nodes().contains(node) {
                        self.record_full_disks(&[*node], nodes).await;
                        nodes.stop_node(*node).await?;
                    }
                    Ok(format!(
                        "node {node} was removed after {}, and stopped",
                        format_ms(removal_time)
                    ))
                }
                _ => transfer_leadership(fault, *node, nodes).await,
            }?;
            self.add_note(
                fault_index,
                &format!("{detail} after {}", format_ms(started_at.elapsed())),
            );
        }
        Ok(())
    }

    async fn add_member(&mut self, node: NodeId, nodes: &mut Nodes) -> anyhow::Result<String> {
        let member = nodes.join(node).await?;
        self.node_count = self.node_count.max(node.0);
        self.reapply_active_faults(node, nodes).await?;
        apply_change(nodes, &Change::Add(member)).await?;
        apply_change(nodes, &Change::Promote(node)).await?;
        Ok(format!("node {node} votes"))
    }

    async fn readmit(&mut self, node: NodeId, nodes: &mut Nodes) -> anyhow::Result<String> {
        let member = nodes.replace_disk(node)?;
        let readmission_index = apply_change(nodes, &Change::Readmit(member)).await?;
        nodes.rejoin(node, readmission_index).await?;
        self.reapply_active_faults(node, nodes).await?;
        self.damaged_nodes.remove(&node);
        apply_change(nodes, &Change::Promote(node)).await?;
        Ok(format!("node {node} votes again"))
    }
}

async fn apply_change(nodes: &Nodes, change: &Change) -> anyhow::Result<Index> {
    in_each(nodes.operator(), &nodes.groups()?, change, STEP_TIMEOUT).await
}

/// Transfers leadership: to the best placed node when the target is the leader, otherwise to `node`.
async fn transfer_leadership(fault: &Fault, node: NodeId, nodes: &Nodes) -> anyhow::Result<String> {
    let successor = match fault {
        Fault::Transfer(Target::Leader | Target::Coordinator) => None,
        _ => Some(node),
    };
    let (groups, mut new_leaders) = (nodes.groups()?, Vec::new());
    for group in &groups {
        let group_client = nodes.operator().group(*group);
        // Do not retry: a failed transfer is a valid result.
        let response = group_client.manage(Manage::Transfer(successor), STEP_TIMEOUT).await;
        match ManageError::decode::<NodeId>(response) {
            Ok(leader) => new_leaders.push(leader),
            Err(ManageError::TransferFailed) => {}
            Err(error) => return Err(error).context("handing leadership over"),
        }
    }
    Ok(match (&new_leaders[..], groups.len()) {
        ([], _) => "leadership stayed where it was".to_owned(),
        ([leader], 1) => format!("node {leader} leads"),
        (new_leaders, group_count) => {
            format!("leadership was handed over in {} of {group_count} groups", new_leaders.len())
        }
    })
}

fn format_ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}
