//! Process faults: kill, restart, pause and slow down.

use super::{
    injector::{FaultInjector, TIME_SLICE},
    links::send_link_commands,
};
use crate::cluster::nodes::Nodes;
use anyhow::anyhow;
use consensus_core::{NodeId, fault::Fault};
use rustix::process::Signal;
use tokio::{task::JoinHandle, time::sleep};

impl FaultInjector {
    pub(super) async fn inject_process_fault(
        &mut self,
        fault_index: usize,
        fault: &Fault,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(target) => {
                self.killed_targets.record_kill(*target, targets);
                self.record_full_disks(targets, nodes).await;
                for node in targets {
                    self.throttled_processes.retain(|(_, slowed_node), _| slowed_node != node);
                    nodes.kill(*node).await?;
                }
            }
            Fault::Restart(_) => self.restart(targets, nodes).await?,
            Fault::Pause(_) => nodes.pause(targets).await?,
            Fault::Slow(_, slowdown_factor) => {
                for node in targets {
                    self.slow_down(fault_index, *node, *slowdown_factor, nodes);
                }
            }
            other => return Err(anyhow!("{} is not a process fault", other.kind())),
        }
        Ok(())
    }

    /// Slows down a node's current process.
    pub(super) fn slow_down(
        &mut self,
        fault_index: usize,
        node: NodeId,
        slowdown_factor: u32,
        nodes: &Nodes,
    ) {
        let throttled_process =
            nodes.pid(node).map(|pid| ThrottledProcess::begin(pid, slowdown_factor));
        self.throttled_processes.extend(
            throttled_process.map(|throttled_process| ((fault_index, node), throttled_process)),
        );
    }

    pub(super) async fn heal_processes(
        &mut self,
        fault_index: usize,
        fault: &Fault,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(_) => self.restart(targets, nodes).await?,
            Fault::Pause(_) => {
                // Another fault may have killed a target meanwhile.
                let running_nodes = nodes.running_nodes();
                let targets = targets.iter().copied();
                let targets: Vec<_> = targets.filter(|node| running_nodes.contains(node)).collect();
                resume(&targets, nodes).await?;
            }
            // Dropping them lets the processes continue.
            _ => self
                .throttled_processes
                .retain(|(slowing_fault, _), _| *slowing_fault != fault_index),
        }
        Ok(())
    }
}

/// Resumes paused processes, and sends them the link commands that they missed.
pub(super) async fn resume(targets: &[NodeId], nodes: &mut Nodes) -> anyhow::Result<()> {
    let mut missed_commands = Vec::new();
    for node in targets {
        let commands = nodes.resume(*node)?.into_iter();
        missed_commands.extend(commands.map(|command| (*node, command)));
    }
    send_link_commands(nodes, &missed_commands).await
}

/// A process that runs only one slice in several. Dropping this lets it run normally.
pub(super) struct ThrottledProcess {
    pid: u32,
    task: JoinHandle<()>,
}

impl ThrottledProcess {
    fn begin(pid: u32, slowdown_factor: u32) -> Self {
        let task = tokio::spawn(async move {
            loop {
                send_signal(pid, Signal::STOP);
                let pause_duration = TIME_SLICE * slowdown_factor.saturating_sub(1);
                sleep(pause_duration).await;
                send_signal(pid, Signal::CONT);
                sleep(TIME_SLICE).await;
            }
        });
        Self { pid, task }
    }
}

impl Drop for ThrottledProcess {
    fn drop(&mut self) {
        self.task.abort();
        send_signal(self.pid, Signal::CONT);
    }
}

/// Signals a process that may be gone.
fn send_signal(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw);
    if let Some(pid) = pid {
        let _ = rustix::process::kill_process(pid, signal);
    }
}
