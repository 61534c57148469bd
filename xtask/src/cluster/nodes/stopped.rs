//! Pauses and resumes node processes.

use super::Nodes;
use consensus_core::NodeId;
use rustix::process::Signal;

impl Nodes {
    /// Pauses processes until [`resume`](Self::resume), all at the same moment.
    ///
    /// # Errors
    /// When one does not run.
    pub(crate) async fn pause(&mut self, nodes: &[NodeId]) -> anyhow::Result<()> {
        self.save_counters(nodes).await;
        for node in nodes {
            self.signal(*node, Signal::STOP)?;
            self.paused.entry(*node).or_default();
        }
        Ok(())
    }

    /// Resumes a paused process, and returns the commands that it missed.
    ///
    /// # Errors
    /// When it does not run.
    pub(crate) fn resume(&mut self, node: NodeId) -> anyhow::Result<Vec<String>> {
        self.last_counters.remove(&node);
        self.signal(node, Signal::CONT)?;
        Ok(self.paused.remove(&node).unwrap_or_default())
    }

    /// The nodes that are paused now.
    pub(crate) fn paused_nodes(&self) -> Vec<NodeId> {
        self.paused.keys().copied().collect()
    }

    /// Queues a link command for a paused process. Returns whether the process is paused.
    pub(crate) fn queue_if_paused(&mut self, node: NodeId, command: &str) -> bool {
        let queued_commands = self.paused.get_mut(&node);
        queued_commands.map(|queued_commands| queued_commands.push(command.to_owned())).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::process::Command;

    /// Querying this node panics.
    #[tokio::test]
    async fn paused_node_is_not_queried_for_the_leader() {
        let mut nodes = Nodes::with_single_process(Command::new("true"), Duration::ZERO);
        nodes.paused.insert(NodeId(1), Vec::new());
        assert_eq!(nodes.running_nodes(), [NodeId(1)]);
        assert!(nodes.leaders().await.is_empty());
    }

    /// The node's clients wait for the same round trip, so the node writes less than once per
    /// second.
    #[tokio::test]
    async fn node_with_long_links_has_time_to_reach_its_fatal_write() {
        let mut program = Command::new("sh");
        program.args(["-c", "sleep 1.2"]);
        let mut nodes = Nodes::with_single_process(program, Duration::from_secs(60));
        let crashed_nodes = nodes.await_crashes(&[NodeId(1)], true).await;
        assert_eq!(crashed_nodes.expect("it runs"), [NodeId(1)], "it was killed before");
    }

    /// Once the first node is dead, the other has nothing to write until an election, if ever.
    #[tokio::test]
    async fn power_loss_does_not_wait_for_idle_nodes_after_the_first_crash() {
        let mut nodes = Nodes::with_single_process(Command::new("true"), Duration::from_secs(60));
        let mut idle_program = Command::new("sh");
        idle_program.args(["-c", "exec sleep 20"]);
        nodes.add_process(NodeId(2), idle_program);
        let crashed_nodes = nodes.await_crashes(&[NodeId(2), NodeId(1)], true).await;
        assert_eq!(crashed_nodes.expect("both run"), [NodeId(1)]);
        assert!(nodes.running_nodes().is_empty());
    }
}
