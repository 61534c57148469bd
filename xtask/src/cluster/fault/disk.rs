//! Disk faults: commands that inject them, and checks of each node's reaction.

use super::{injector::FaultInjector, process::resume, tamper::tamper};
use crate::{
    cluster::{child::StartupExit, nodes::Nodes},
    exit_status::REFUSED,
};
use anyhow::{Context as _, bail};
use consensus_core::{
    NodeId,
    fault::{Fault, FaultFamily, FaultSpec, When},
    sorted::SortedSet,
};
use std::{collections::BTreeMap, path::Path};

/// Tracks which exits an injected I/O error explains.
#[derive(Default, Debug)]
pub(super) struct ExpectedExits {
    /// Nodes whose latest process was told to fail a sync.
    armed_nodes: SortedSet<NodeId>,
    /// Crash logs of earlier processes that exited as expected. [`Nodes`] keeps a crash log after a
    /// restart, until the next crash replaces it.
    explained_crash_logs: BTreeMap<NodeId, String>,
}

impl ExpectedExits {
    pub(super) fn arm(&mut self, nodes: &[NodeId]) {
        self.armed_nodes.extend(nodes.iter().copied());
    }

    /// Records that no I/O error is pending on a node, so that any further exit is unexpected.
    pub(super) fn disarm(&mut self, node: NodeId, crash_log: Option<&str>) {
        if self.armed_nodes.remove(&node)
            && let Some(crash_log) = crash_log
        {
            self.explained_crash_logs.insert(node, crash_log.to_owned());
        }
    }

    pub(super) fn contains(&self, node: NodeId, crash_log: &str) -> bool {
        self.armed_nodes.contains(&node)
            || self.explained_crash_logs.get(&node).is_some_and(|log| log == crash_log)
    }
}

/// The command for the node.
pub(super) fn injection_command(spec: &FaultSpec) -> String {
    let nth = match spec.when {
        When::Nth(n) => n,
        When::At(_) | When::Start => 1,
    };
    match spec.fault {
        // Only one sync fails: the file system then marks the page as clean, so the next sync falsely
        // succeeds. This is what the fault tests.
        Fault::Eio(_) => format!("eio {nth}"),
        Fault::Enospc(_) => format!("enospc {nth}"),
        Fault::Slowdisk(_, delay) => format!("slow {}us", delay.as_micros()),
        Fault::Torn(_) => "torn".to_owned(),
        _ => "lost".to_owned(),
    }
}

impl FaultInjector {
    pub(super) async fn inject_disk_faults(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let command = injection_command(spec);
        if matches!(spec.fault, Fault::Eio(_)) {
            self.expected_exits.arm(targets);
        }
        if spec.fault.family() == FaultFamily::Disk {
            for node in targets {
                nodes.send_disk_command(*node, &command).await?;
            }
            return Ok(());
        }
        if let Some(target) = spec.fault.target() {
            self.killed_targets.record_kill(target, targets);
        }
        // Arm all nodes before waiting: in a power loss they fail together.
        let running_nodes = nodes.running_nodes();
        let targets = targets.iter().copied().filter(|n| running_nodes.contains(n));
        let targets: Vec<_> = targets.collect();
        nodes.save_counters(&targets).await;
        self.record_full_disks(&targets, nodes).await;
        for node in &targets {
            self.throttled_processes.retain(|(_, slowed_node), _| slowed_node != node);
            nodes.send_disk_command(*node, &command).await?;
        }
        let is_power_loss = spec.fault.target().is_none();
        let crashed_in_write = nodes.await_crashes(&targets, is_power_loss).await?;
        for node in targets {
            let idle_note = format!("node {node} had nothing to write, and was killed");
            match crashed_in_write.contains(&node) {
                true => self.add_note(
                    fault_index,
                    &format!("node {node} was ended in the middle of a write"),
                ),
                // With many nodes, some are idle.
                false if is_power_loss => self.add_note(fault_index, &idle_note),
                false => self.record_missed(fault_index, &idle_note),
            }
        }
        if is_power_loss && crashed_in_write.is_empty() {
            self.record_missed(fault_index, "no node had anything to write");
        }
        Ok(())
    }

    /// Clears a disk fault. If it is still pending, reports that it never took effect.
    async fn clear_disk_fault(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        node: NodeId,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let (clear_command, miss_reason) = match spec.fault {
            Fault::Eio(_) => ("well eio", "synced too rarely"),
            Fault::Enospc(_) => ("well enospc", "wrote too rarely"),
            Fault::Slowdisk(..) => ("well slow", "wrote too rarely"),
            // The fault killed the process, and a new one is running.
            _ => return Ok(()),
        };
        let was_pending = nodes.send_disk_command(node, clear_command).await?;
        if was_pending && matches!(spec.fault, Fault::Eio(_)) {
            self.expected_exits.disarm(node, nodes.crash_log(node));
        }
        if was_pending && !self.full_disks.contains(&(fault_index, node)) {
            self.record_missed(fault_index, &format!("node {node} {miss_reason}"));
        }
        Ok(())
    }

    /// Records which disks became full. Only the processes know, and those in `exiting_nodes` are about to
    /// exit.
    pub(super) async fn record_full_disks(&mut self, exiting_nodes: &[NodeId], nodes: &mut Nodes) {
        let (running_nodes, paused_nodes) = (nodes.running_nodes(), nodes.paused_nodes());
        for (fault_index, targets) in self.active_faults() {
            if !matches!(self.faults()[fault_index].fault, Fault::Enospc(_)) {
                continue;
            }
            let can_respond =
                |node: &&NodeId| running_nodes.contains(node) && !paused_nodes.contains(node);
            let nodes_to_query = targets.iter().filter(|node| exiting_nodes.contains(node));
            for node in nodes_to_query.filter(can_respond) {
                if matches!(nodes.send_disk_command(*node, "well enospc").await, Ok(false)) {
                    self.full_disks.insert((fault_index, *node));
                }
            }
        }
    }

    /// Reports a disk-full fault as missed if another fault killed the process before it reported a
    /// full disk.
    fn check_was_full(&mut self, fault_index: usize, node: NodeId) {
        if !self.full_disks.contains(&(fault_index, node)) {
            let reason = format!("node {node} exited before it reported a full disk");
            self.record_missed(fault_index, &reason);
        }
    }

    /// Ends a disk fault.
    pub(super) async fn clear_disk_faults(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let mut nodes_to_restart = Vec::new();
        for node in targets {
            nodes.reap();
            match nodes.running_nodes().contains(node) {
                true => self.clear_disk_fault(fault_index, spec, *node, nodes).await?,
                false
                    if matches!(spec.fault, Fault::Enospc(_))
                        && nodes.crash_log(*node).is_none() =>
                {
                    self.check_was_full(fault_index, *node);
                }
                // A full or slow disk must not kill a node. If it did, that is reported at the end
                // of the run.
                false if matches!(spec.fault, Fault::Enospc(_) | Fault::Slowdisk(..)) => {}
                // Another fault has killed the process.
                false
                    if matches!(spec.fault, Fault::Eio(_)) && nodes.crash_log(*node).is_none() =>
                {
                    self.record_missed(fault_index, &format!("node {node} was stopped before"));
                }
                false => nodes_to_restart.push(*node),
            }
        }
        self.restart(&nodes_to_restart, nodes).await
    }

    /// Stops nodes, corrupts their logs, and checks that each refuses to start.
    pub(super) async fn damage_logs(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        for node in targets {
            if nodes.running_nodes().contains(node) {
                self.record_full_disks(&[*node], nodes).await;
                // A clean stop seals the log. Otherwise damage in the last record could not be distinguished
                // from an incomplete write.
                nodes.stop_node(*node).await?;
            }
            if let Some(target) = spec.fault.target() {
                self.killed_targets.record_kill(target, targets);
            }
            let damage_description = tamper(&spec.fault, self, &nodes.data_dir(*node))?;
            self.damaged_nodes.insert(*node);
            let rejection_note = expect_startup_rejection(*node, nodes).await?;
            self.add_note(fault_index, &format!("{damage_description}; {rejection_note}"));
        }
        Ok(())
    }

    /// At the end of a run, checks that every node reacted as documented, and that those killed by
    /// an I/O error or a power loss restart with an intact log.
    ///
    /// # Errors
    /// If a check fails.
    pub(crate) async fn verify_after_run(&mut self, nodes: &mut Nodes) -> anyhow::Result<()> {
        nodes.reap();
        // A paused process could not respond.
        resume(&nodes.paused_nodes(), nodes).await?;
        // Record the state now: checking one fault may restart a node, whose new process knows
        // nothing of the other faults.
        let (running_nodes, crash_logs) = (nodes.running_nodes(), nodes.crash_logs().clone());
        let specs: Vec<_> = self.schedule.faults.iter().cloned().enumerate().collect();
        // End all faults first, so that they are not injected again into restarted nodes.
        let mut targets_by_fault = self.take_active_targets();
        for (fault_index, spec) in specs {
            let attack_result = self.end_attacks(fault_index, nodes).await;
            attack_result.with_context(|| format!("--fault '{spec}'"))?;
            for node in targets_by_fault.remove(&fault_index).unwrap_or_default() {
                let crash_log = crash_logs.get(&node);
                let error_message =
                    |description: &str| format!("--fault '{spec}': node {node} {description}");
                match spec.fault {
                    Fault::Eio(_) | Fault::Enospc(_) if running_nodes.contains(&node) => {
                        self.clear_disk_fault(fault_index, &spec, node, nodes).await?;
                    }
                    Fault::Eio(_) if crash_log.is_none() => {
                        self.record_missed(fault_index, &format!("node {node} was stopped before"));
                    }
                    Fault::Eio(_) => {
                        let stderr = crash_log.map_or("is gone", String::as_str);
                        let restart_result = self.restart(&[node], nodes).await;
                        restart_result.with_context(|| error_message("did not recover from it"))?;
                        self.add_note(fault_index, &format!("{stderr}; intact after a restart"));
                    }
                    Fault::Enospc(_)
                        if crash_log
                            .is_some_and(|log| !self.expected_exits.contains(node, log)) =>
                    {
                        bail!(error_message("stopped, but should have kept running"));
                    }
                    Fault::Enospc(_) if crash_log.is_none() => {
                        self.check_was_full(fault_index, node)
                    }
                    Fault::Torn(_) | Fault::Lost(_) | Fault::Powerloss
                        if !nodes.running_nodes().contains(&node) =>
                    {
                        let restart_result = self.restart(&[node], nodes).await;
                        restart_result.with_context(|| error_message("did not recover from it"))?;
                        self.add_note(
                            fault_index,
                            &format!("node {node} is intact after a restart"),
                        );
                    }
                    _ => {}
                }
            }
        }
        nodes.reap();
        self.unexpected_exit(nodes).map_or(Ok(()), Err)
    }
}

/// Restarts a node with a damaged disk, and returns the error with which it refuses to start.
///
/// # Errors
/// If it starts although it may have lost its promises, or exits for another reason.
pub(super) async fn expect_startup_rejection(
    node: NodeId,
    nodes: &mut Nodes,
) -> anyhow::Result<String> {
    let Err(error) = nodes.restart(node).await else {
        bail!("node {node} has started on a damaged disk");
    };
    let reason = startup_error(&error, &nodes.data_dir(node)).map(str::to_owned);
    match reason {
        Some(reason) => Ok(format!("node {node} refuses to start: {reason}")),
        None => Err(error.context(format!(
            "node {node} should have rejected its damaged disk, but exited for another reason"
        ))),
    }
}

/// The message with which a node has rejected the log in `data_dir`. `None` if its start failed for
/// another reason, such as a panic or a port in use.
fn startup_error<'a>(error: &'a anyhow::Error, data_dir: &Path) -> Option<&'a str> {
    let exit = error.downcast_ref::<StartupExit>()?;
    let stderr = exit.stderr.as_deref()?;
    // Warnings may precede the error.
    let (_, reason) = stderr.rsplit_once("error: ")?;
    let data_dir = data_dir.display().to_string();
    // The error must name the data directory or a file in it, not the configuration file next to
    // it.
    let mut path_suffixes = stderr.split(&data_dir).skip(1);
    let mentions_data_dir = path_suffixes.any(|rest| rest.starts_with(['/', ' ', ':', ',']));
    let is_refusal = exit.status.code() == Some(REFUSED.into());
    (is_refusal && mentions_data_dir).then_some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus};

    #[test]
    fn faults_of_disks_become_commands() {
        for (text, expected) in [
            ("eio:2@7", "eio 7"),
            ("eio:2@3s", "eio 1"),
            ("enospc:2@3s+1s", "enospc 1"),
            ("slowdisk:2×50ms", "slow 50000us"),
            ("torn:2@1s", "torn"),
            ("lost:2@1s", "lost"),
            ("powerloss@1s", "lost"),
        ] {
            let spec: FaultSpec = text.parse().expect("it is a fault");
            assert_eq!(injection_command(&spec), expected);
        }
    }

    /// Regression test: a node that panicked or hung on the damage counted as having detected it.
    #[test]
    fn a_disk_rejection_needs_status_2_and_an_error_naming_the_data_directory() {
        let data_dir = Path::new("/runs/raft-1/data-2");
        let damage_message = "/runs/raft-1/data-2/0001.wal is damaged at byte 512: it ends early";
        let panic_message =
            "thread 'main' panicked at wal.rs:7 / error: /runs/raft-1/data-2/0001.wal";
        let port_taken_message = "error: the port of /runs/raft-1/data-2.toml is taken";
        let exit = |code: i32, stderr: Option<&str>| {
            anyhow::Error::new(StartupExit {
                node: 2,
                // A wait status holds the exit code in its second byte.
                status: ExitStatus::from_raw(code << 8),
                stderr: stderr.map(str::to_owned),
            })
        };
        let timeout_error =
            anyhow::anyhow!("node 2 was not ready within 20 s; it said: error: {damage_message}");
        for (error, reason) in [
            (exit(2, Some(&format!("warning / error: {damage_message}"))), Some(damage_message)),
            (exit(101, Some(panic_message)), None),
            (timeout_error, None),
            (exit(2, Some(port_taken_message)), None),
            (exit(2, None), None),
        ] {
            assert_eq!(startup_error(&error, data_dir), reason, "{error}");
        }
    }

    #[test]
    fn an_io_error_does_not_explain_a_crash_after_the_restart() {
        let (mut exits, node) = (ExpectedExits::default(), NodeId(2));
        exits.arm(&[node]);
        assert!(exits.contains(node, "sync failed"));
        exits.disarm(node, Some("sync failed"));
        assert!(exits.contains(node, "sync failed"));
        assert!(!exits.contains(node, "panicked"));
    }
}
