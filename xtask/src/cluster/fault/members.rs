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
const TIMEOUT: Duration = Duration::from_secs(20);

impl FaultInjector {
    pub(super) async fn change_members(
        &mut self,
        fault: usize,
        kind: &Fault,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        for node in targets {
            let started_at = Instant::now();
            let detail = match kind {
                Fault::Add(_) => self.add(*node, nodes).await,
                Fault::Readmit(_) => self.readmit(*node, nodes).await,
                Fault::Remove(_) => {
                    change(nodes, &Change::Remove(*node)).await?;
                    let removed_after = started_at.elapsed();
                    if nodes.alive().contains(node) {
                        self.record_full_disks(&[*node], nodes).await;
                        nodes.halt(*node).await?;
                    }
                    Ok(format!(
                        "node {node} was removed after {}, and stopped",
                        ms(removed_after)
                    ))
                }
                _ => transfer(kind, *node, nodes).await,
            }?;
            self.note(
                fault,
                &format!("{detail} after {}", ms(started_at.elapsed())),
            );
        }
        Ok(())
    }

    async fn add(&mut self, node: NodeId, nodes: &mut Nodes) -> anyhow::Result<String> {
        let member = nodes.join(node).await?;
        self.nodes = self.nodes.max(node.0);
        self.resume_faults(node, nodes).await?;
        change(nodes, &Change::Add(member)).await?;
        change(nodes, &Change::Promote(node)).await?;
        Ok(format!("node {node} votes"))
    }

    async fn readmit(&mut self, node: NodeId, nodes: &mut Nodes) -> anyhow::Result<String> {
        let member = nodes.renew(node)?;
        let index = change(nodes, &Change::Readmit(member)).await?;
        nodes.rejoin(node, index).await?;
        self.resume_faults(node, nodes).await?;
        self.damaged.remove(&node);
        change(nodes, &Change::Promote(node)).await?;
        Ok(format!("node {node} votes again"))
    }
}

async fn change(nodes: &Nodes, change: &Change) -> anyhow::Result<Index> {
    in_each(nodes.operator(), &nodes.groups()?, change, TIMEOUT).await
}

/// Transfers leadership: to the best placed node when the target is the leader, otherwise to `node`.
async fn transfer(kind: &Fault, node: NodeId, nodes: &Nodes) -> anyhow::Result<String> {
    let to = match kind {
        Fault::Transfer(Target::Leader | Target::Coordinator) => None,
        _ => Some(node),
    };
    let (groups, mut new_leaders) = (nodes.groups()?, Vec::new());
    for group in &groups {
        let group = nodes.operator().group(*group);
        // Do not retry: a failed transfer is a valid result.
        let response = group.manage(Manage::Transfer(to), TIMEOUT).await;
        match ManageError::decode::<NodeId>(response) {
            Ok(leader) => new_leaders.push(leader),
            Err(ManageError::TransferFailed) => {}
            Err(error) => return Err(error).context("handing leadership over"),
        }
    }
    Ok(match (&new_leaders[..], groups.len()) {
        ([], _) => "leadership stayed where it was".to_owned(),
        ([leader], 1) => format!("node {leader} leads"),
        (moved, all) => format!(
            "leadership was handed over in {} of {all} groups",
            moved.len()
        ),
    })
}

fn ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}
