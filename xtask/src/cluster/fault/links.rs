//! Link faults: degraded links and partitions.

use super::{
    cuts::{self, Direction},
    injector::{COMMAND_TIMEOUT, FaultInjector, TIME_SLICE},
};
use crate::cluster::nodes::Nodes;
use anyhow::{Context as _, anyhow};
use consensus_core::{
    NodeId,
    fault::{Fault, Rate},
};
use net_quic::CallError;
use tokio::time::{Instant, sleep};

impl FaultInjector {
    /// Degrades every link.
    pub(super) async fn degrade_links(
        &self,
        fault: &Fault,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let (property, value) = link_property(fault)?;
        let commands =
            (1..=self.node_count).map(|node| (NodeId(node), format!("{property} {value}")));
        send_link_commands(nodes, &commands.collect::<Vec<_>>()).await
    }

    /// Restores a link property to the value of `--link`, or of another active fault.
    pub(super) async fn restore_links(
        &self,
        fault: &Fault,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let (property, _) = link_property(fault)?;
        let mut commands = self.baseline_link_commands(property);
        for command in self.active_link_commands().filter(|command| command.starts_with(property)) {
            let node_ids = (1..=self.node_count).map(NodeId);
            commands.extend(node_ids.map(|node| (node, command.clone())));
        }
        send_link_commands(nodes, &commands).await
    }

    /// The commands of the active link faults, oldest first.
    pub(super) fn active_link_commands(&self) -> impl Iterator<Item = String> {
        let active_faults = self.active_faults().into_iter();
        let link_properties = active_faults
            .filter_map(|(fault_index, _)| link_property(&self.faults()[fault_index].fault).ok());
        link_properties.map(|(property, value)| format!("{property} {value}"))
    }

    /// The commands that begin a partition.
    pub(super) fn begin_partition(
        &mut self,
        fault_index: usize,
        fault: &Fault,
        targets: &[NodeId],
    ) -> Vec<(NodeId, String)> {
        let isolate = |directions: &[Direction]| {
            let target_nodes = targets.iter();
            target_nodes.flat_map(|node| cuts::around(*node, self.node_count, directions)).collect()
        };
        let cut = match (fault, targets) {
            (Fault::Cut(..), [a, b]) => cuts::between(*a, *b),
            (Fault::Cut(..), [first, rest @ ..]) => {
                rest.iter().flat_map(|other| cuts::between(*first, *other)).collect()
            }
            (Fault::Isolate(_), _) => isolate(&[Direction::Out, Direction::In]),
            (Fault::Deaf(_), _) => isolate(&[Direction::In]),
            (Fault::Mute(_), _) => isolate(&[Direction::Out]),
            (Fault::Star(_), _) => cuts::all_but(self.node_count, |a, b| {
                targets.contains(&NodeId(a)) || targets.contains(&NodeId(b))
            }),
            _ => cuts::all_but(self.node_count, |lower, higher| higher - lower == 1),
        };
        self.cuts.begin(fault_index, cut)
    }

    /// The commands that restore one link property to the value of `--link`.
    fn baseline_link_commands(&self, property: &str) -> Vec<(NodeId, String)> {
        let reset_command = match property {
            "delay" => "delay 0ms±0ms".to_owned(),
            rate_property => format!("{rate_property} 0%"),
        };
        (1..=self.node_count)
            .map(NodeId)
            .flat_map(|node| {
                let baseline_commands = self.links.commands_for(node).iter();
                let baseline_commands = baseline_commands.filter(|command| {
                    command.starts_with(property)
                        || (property == "delay" && command.starts_with("jitter"))
                });
                std::iter::once(reset_command.clone())
                    .chain(baseline_commands.cloned())
                    .map(move |command| (node, command))
            })
            .collect()
    }
}

/// The link property that a fault changes, and its new value.
fn link_property(fault: &Fault) -> anyhow::Result<(&'static str, String)> {
    let format_percent = |Rate(millionths): Rate| format!("{}%", f64::from(millionths) / 10_000.0);
    match *fault {
        Fault::Drop(rate) => Ok(("loss", format_percent(rate))),
        Fault::Dup(rate) => Ok(("dup", format_percent(rate))),
        Fault::Reorder(rate) => Ok(("reorder", format_percent(rate))),
        Fault::Delay { mean, jitter } => {
            Ok(("delay", format!("{}us±{}us", mean.as_micros(), jitter.as_micros())))
        }
        _ => Err(anyhow!("{} is not a link fault", fault.kind())),
    }
}

/// Sends link commands to the nodes. A node that is down gets them when it starts, and a paused one
/// when it resumes.
pub(super) async fn send_link_commands(
    nodes: &mut Nodes,
    commands: &[(NodeId, String)],
) -> anyhow::Result<()> {
    let running_nodes = nodes.running_nodes();
    for (node, command) in commands.iter().filter(|(node, _)| running_nodes.contains(node)) {
        if nodes.queue_if_paused(*node, command) {
            continue;
        }
        send_link_command(nodes, *node, command)
            .await
            .with_context(|| format!("telling node {node} `{command}`"))?;
    }
    Ok(())
}

/// Retries after a disconnect. A killed process does not close its connections, so the client
/// notices only when the new process resets one, which fails the call. Link commands are
/// idempotent.
async fn send_link_command(nodes: &Nodes, node: NodeId, command: &str) -> Result<(), CallError> {
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        match nodes.operator().link(node, command, remaining_time).await {
            Err(CallError::Disconnected(_) | CallError::Unreachable { .. })
                if Instant::now() < deadline =>
            {
                sleep(TIME_SLICE).await;
            }
            result => return result,
        }
    }
}
