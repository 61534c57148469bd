//! The fault injector: executes a fault schedule on real processes.

use super::{
    attack::Attack,
    cuts::Cuts,
    disk,
    links::send_link_commands,
    process::ThrottledProcess,
    roles::{KilledTargets, Roles},
    schedule::{Edge, FaultEvent, Schedule},
};
use crate::{
    algorithms::Catalogue,
    cluster::{
        link::Links, load::Outages, nodes::Nodes, plan::Plan, recovery::Recoveries, sites::Site,
    },
};
use anyhow::{Context as _, anyhow};
use bench::{
    load::Traffic,
    recorder::Kind,
    report::model::{FaultReport, Outage, SiteOutage},
};
use consensus_core::{
    NodeId,
    fault::{Fault, FaultFamily, FaultSpec, Target},
    sorted::{SortedMap, SortedSet},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for an operator command, which takes far less on loopback.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// A slowed process runs for one time slice of this length, and is paused for the following ones.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(5);

/// The faults of one run.
pub(crate) struct FaultInjector {
    pub(super) schedule: Schedule,
    pub(super) algorithm: String,
    pub(super) catalogue: Catalogue,
    pub(super) node_count: u16,
    /// The measurement time.
    measured_time: Duration,
    /// Whether beginning or ending a fault took until the end of the measurement.
    has_overrun: bool,
    pub(super) links: Links,
    pub(super) killed_targets: KilledTargets,
    pub(super) cuts: Cuts,
    /// The targets of each active fault, to be healed when it ends.
    active_targets: SortedMap<usize, Vec<NodeId>>,
    /// Faults that were configured and did not happen.
    pub(super) missed_faults: Vec<String>,
    /// Nodes whose log can no longer be opened.
    pub(super) damaged_nodes: SortedSet<NodeId>,
    /// Nodes that are expected to exit because of a failing disk.
    pub(super) expected_exits: disk::ExpectedExits,
    /// Disks that became full, by fault and node, recorded before their process was stopped.
    pub(super) full_disks: SortedSet<(usize, NodeId)>,
    /// Slowed processes, by fault and node.
    pub(super) throttled_processes: SortedMap<(usize, NodeId), ThrottledProcess>,
    attacks: SortedMap<usize, Vec<Attack>>,
    reports: SortedMap<usize, FaultReport>,
}

impl FaultInjector {
    /// An injector that has done nothing yet.
    pub(crate) fn new(plan: &Plan, links: Links, catalogue: Catalogue) -> Self {
        Self {
            schedule: plan.faults.clone(),
            algorithm: plan.name.clone(),
            catalogue,
            node_count: plan.process_count(),
            measured_time: plan.window.measured,
            has_overrun: false,
            links,
            killed_targets: KilledTargets::default(),
            cuts: Cuts::default(),
            active_targets: SortedMap::new(),
            missed_faults: Vec::new(),
            damaged_nodes: SortedSet::new(),
            expected_exits: disk::ExpectedExits::default(),
            full_disks: SortedSet::new(),
            throttled_processes: SortedMap::new(),
            attacks: SortedMap::new(),
            reports: SortedMap::new(),
        }
    }

    /// The faults as they were given.
    pub(crate) fn faults(&self) -> &[FaultSpec] {
        &self.schedule.faults
    }

    /// The start and end of every fault, in chronological order.
    pub(crate) fn events(&self) -> Vec<FaultEvent> {
        self.schedule.events.clone()
    }

    /// An error for a node that exited although no fault should have killed it.
    pub(crate) fn unexpected_exit(&self, nodes: &Nodes) -> Option<anyhow::Error> {
        let mut crash_logs = nodes.crash_logs().iter();
        let (_, exit_description) =
            crash_logs.find(|(node, log)| !self.expected_exits.contains(**node, log))?;
        Some(anyhow!("{exit_description}"))
    }

    /// The nodes that a fault would hit now; empty if its targets are not running. `preferred_node` is
    /// the node that clients call, and stands for `leader` in a leaderless protocol.
    ///
    /// # Errors
    /// When no node has the role that the fault names.
    pub(crate) async fn select_targets(
        &self,
        fault_index: usize,
        nodes: &Nodes,
        preferred_node: Option<NodeId>,
    ) -> anyhow::Result<Vec<NodeId>> {
        if self.schedule.targets_all_disks(fault_index) {
            return Ok(nodes.running_nodes());
        }
        let spec = &self.schedule.faults[fault_index];
        let targets = self.resolve_targets(&spec.fault, nodes, preferred_node).await;
        targets.with_context(|| format!("--fault '{spec}'"))
    }

    /// Begins or ends a fault. `now` is the time since measurement began. `targets` applies only to
    /// a fault that begins.
    ///
    /// # Errors
    /// If the fault cannot be injected, which invalidates the run.
    pub(crate) async fn apply_event(
        &mut self,
        event: FaultEvent,
        now: Duration,
        targets: Vec<NodeId>,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let spec = self.schedule.faults[event.fault_index].clone();
        let started_at = Instant::now();
        let result = match event.edge {
            Edge::Inject => self.inject(event.fault_index, &spec, now, targets, nodes).await,
            Edge::Heal => self.heal(event.fault_index, &spec, nodes).await,
        };
        self.has_overrun |= !self.is_after_measurement(now)
            && self.is_after_measurement(now + started_at.elapsed());
        result.with_context(|| self.schedule.flag(event.fault_index))
    }

    /// Whether `now`, the time since measurement began, is after its end.
    pub(crate) fn is_after_measurement(&self, now: Duration) -> bool {
        now >= self.measured_time
    }

    /// Records that a fault had no effect.
    pub(super) fn record_missed(&mut self, fault_index: usize, reason: &str) {
        self.add_note(fault_index, &format!("it was never injected: {reason}"));
        let flag = self.schedule.flag(fault_index);
        let description = format!("{flag} was never injected: {reason}");
        self.missed_faults.push(description);
    }

    /// Whether the outage may begin some time after the fault: a node transfers leadership before
    /// it restarts, and a disk fails only at a later write.
    pub(crate) fn has_delayed_effect(&self, fault_index: usize) -> bool {
        let fault = &self.schedule.faults[fault_index].fault;
        match fault.family() {
            FaultFamily::Membership
            | FaultFamily::Damage
            | FaultFamily::Crash
            | FaultFamily::Disk => true,
            _ => matches!(fault, Fault::Restart(_)),
        }
    }

    /// Reports of the injected faults, in command-line order. `outages` gives the periods of
    /// unavailability, and `recoveries` their phases.
    pub(crate) fn reports(
        &self,
        outages: &Outages,
        recoveries: &Recoveries,
        sites: &[Site],
    ) -> Vec<FaultReport> {
        let complete_report = |(fault_index, report): (&usize, &FaultReport)| {
            let gap = outages.away(*fault_index);
            let mut report = report.clone();
            let to_ms = |span: Duration| span.as_secs_f64() * 1000.0;
            let site_outages = |site| {
                [Kind::Write, Kind::Read].map(|kind| {
                    let traffic = Traffic::new(site, kind);
                    let mut outage = Outage::default();
                    outage.ms =
                        outages.of_traffic(*fault_index, traffic).map(|gap| to_ms(gap.lasted));
                    outages.is_measured(*fault_index, traffic).then_some(outage)
                })
            };
            report.outage_ms = gap.map(|gap| to_ms(gap.lasted));
            report.recovery = recoveries.for_fault(*fault_index, gap);
            report.in_doubt = recoveries.in_doubt(*fault_index);
            report.served_ms = outages.served_earlier(*fault_index).map(to_ms);
            report.nodes_ms = outages.nodes_recovered(*fault_index).map(to_ms);
            [report.writes, report.reads] = site_outages(None);
            for (index, site) in sites.iter().enumerate() {
                let mut outage = SiteOutage::default();
                outage.name.clone_from(&site.name);
                [outage.writes, outage.reads] = site_outages(Some(index));
                report.sites.push(outage);
            }
            report
        };
        self.reports.iter().map(complete_report).collect()
    }

    /// Descriptions of the faults that never took effect. If there are any, the run is invalid.
    pub(crate) fn missed_faults(&self) -> &[String] {
        &self.missed_faults
    }

    /// Adds a text to the report of a fault.
    pub(super) fn add_note(&mut self, fault_index: usize, description: &str) {
        crate::output::eshowln!("{}: {description}", self.schedule.flag(fault_index));
        let Some(report) = self.reports.get_mut(&fault_index) else {
            return;
        };
        report.detail = Some(match report.detail.take() {
            None => description.to_owned(),
            Some(earlier_detail) => format!("{earlier_detail}; {description}"),
        });
    }

    /// Forgets all active faults, and returns their targets.
    pub(super) fn take_active_targets(&mut self) -> SortedMap<usize, Vec<NodeId>> {
        std::mem::take(&mut self.active_targets)
    }

    /// The active faults with their targets, in the order in which they began.
    pub(super) fn active_faults(&self) -> Vec<(usize, Vec<NodeId>)> {
        let active_faults = self.active_targets.iter();
        let mut active_faults: Vec<_> =
            active_faults.map(|(fault_index, targets)| (*fault_index, targets.clone())).collect();
        let injected_at =
            |fault_index: &usize| self.reports.get(fault_index).map_or(0.0, |report| report.at_s);
        active_faults.sort_by(|(a, _), (b, _)| injected_at(a).total_cmp(&injected_at(b)));
        active_faults
    }

    /// Whether the targets return to service at this moment, and so need to catch up.
    pub(crate) fn returns_targets_to_service(&self, event: FaultEvent) -> bool {
        let fault = &self.schedule.faults[event.fault_index].fault;
        match event.edge {
            Edge::Heal => matches!(
                fault,
                Fault::Kill(_)
                    | Fault::Pause(_)
                    | Fault::Isolate(_)
                    | Fault::Deaf(_)
                    | Fault::Mute(_)
            ),
            Edge::Inject => matches!(fault, Fault::Restart(_)),
        }
    }

    async fn inject(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        now: Duration,
        targets: Vec<NodeId>,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let is_late = self.is_after_measurement(now);
        let targets = if is_late { Vec::new() } else { targets };
        self.active_targets.insert(fault_index, targets.clone());
        let mut report = self.schedule.report(fault_index, now);
        if let [node] = targets[..] {
            report.node = Some(node.0);
        }
        report.skipped = targets.is_empty();
        self.reports.insert(fault_index, report);
        if targets.is_empty() {
            let reason = match is_late {
                true if self.has_overrun => FaultReport::TOO_LATE,
                true => "it was delayed until the end of the run",
                false => FaultReport::NO_TARGET,
            };
            self.record_missed(fault_index, reason);
            return Ok(());
        }
        let fault = &spec.fault;
        match fault.family() {
            FaultFamily::Process => {
                self.inject_process_fault(fault_index, fault, &targets, nodes).await
            }
            FaultFamily::Link => self.degrade_links(fault, nodes).await,
            FaultFamily::Partition => {
                let commands = self.begin_partition(fault_index, fault, &targets);
                send_link_commands(nodes, &commands).await
            }
            FaultFamily::Crash | FaultFamily::Disk => {
                self.inject_disk_faults(fault_index, spec, &targets, nodes).await
            }
            FaultFamily::Damage => self.damage_logs(fault_index, spec, &targets, nodes).await,
            FaultFamily::Peer => {
                for node in targets {
                    let attack = Attack::begin(fault, node, nodes).await?;
                    self.attacks.entry(fault_index).or_default().push(attack);
                }
                Ok(())
            }
            FaultFamily::Membership => {
                self.change_members(fault_index, fault, &targets, nodes).await
            }
            FaultFamily::Clock => Err(anyhow!("real processes here share one clock")),
        }
    }

    async fn heal(
        &mut self,
        fault_index: usize,
        spec: &FaultSpec,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let active_targets = self.active_targets.remove(&fault_index).unwrap_or_default();
        let fault = &spec.fault;
        match fault.family() {
            FaultFamily::Process => {
                self.heal_processes(fault_index, fault, &active_targets, nodes).await
            }
            FaultFamily::Link => self.restore_links(fault, nodes).await,
            FaultFamily::Partition => {
                let commands = self.cuts.end(fault_index);
                send_link_commands(nodes, &commands).await
            }
            FaultFamily::Crash | FaultFamily::Disk => {
                self.clear_disk_faults(fault_index, spec, &active_targets, nodes).await
            }
            FaultFamily::Peer => self.end_attacks(fault_index, nodes).await,
            // These changes are permanent.
            FaultFamily::Damage | FaultFamily::Membership | FaultFamily::Clock => Ok(()),
        }
    }

    /// Stops the attackers, and checks that the node rejected them.
    pub(super) async fn end_attacks(
        &mut self,
        fault_index: usize,
        nodes: &Nodes,
    ) -> anyhow::Result<()> {
        for attack in self.attacks.remove(&fault_index).unwrap_or_default() {
            let summary = attack.end(nodes).await?;
            self.add_note(fault_index, &summary);
        }
        Ok(())
    }

    /// Restarts nodes with their existing disks, stopping them first if necessary. A node with a
    /// damaged log must refuse to start.
    pub(super) async fn restart(
        &mut self,
        targets: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        nodes.reap();
        let (mut down_nodes, mut running_nodes) = (Vec::new(), Vec::new());
        for node in targets {
            if self.damaged_nodes.contains(node) {
                disk::expect_startup_rejection(*node, nodes).await?;
                continue;
            }
            self.throttled_processes.retain(|(_, slowed_node), _| slowed_node != node);
            match nodes.running_nodes().contains(node) {
                true => running_nodes.push(*node),
                false => down_nodes.push(*node),
            }
        }
        self.start_together(&down_nodes, nodes).await?;
        for node in running_nodes {
            self.record_full_disks(&[node], nodes).await;
            nodes.stop_node(node).await?;
            self.start_together(&[node], nodes).await?;
        }
        Ok(())
    }

    /// Starts nodes concurrently. Otherwise the measured outage would be the sum of their start
    /// times.
    async fn start_together(
        &mut self,
        down_nodes: &[NodeId],
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        let mut starts = FuturesUnordered::new();
        for node in down_nodes {
            starts.push(nodes.begin_restart(*node).await?);
        }
        while let Some(start_result) = starts.next().await {
            let node = nodes.admit(start_result?).await?;
            self.reapply_active_faults(node, nodes).await?;
        }
        Ok(())
    }

    /// Injects the active faults into a node that has just started.
    pub(super) async fn reapply_active_faults(
        &mut self,
        node: NodeId,
        nodes: &mut Nodes,
    ) -> anyhow::Result<()> {
        self.expected_exits.disarm(node, nodes.crash_log(node));
        let link_commands = self.active_link_commands().map(|command| (node, command));
        let link_commands: Vec<_> = link_commands.chain(self.cuts.commands_for(node)).collect();
        send_link_commands(nodes, &link_commands).await?;
        for (fault_index, targets) in self.active_faults() {
            if !targets.contains(&node) {
                continue;
            }
            let spec = self.schedule.faults[fault_index].clone();
            match spec.fault {
                Fault::Slow(_, slowdown_factor) => {
                    self.slow_down(fault_index, node, slowdown_factor, nodes)
                }
                // This fault has already taken effect and killed the process.
                Fault::Eio(_) if nodes.crash_log(node).is_some() => {}
                _ if spec.fault.family() == FaultFamily::Disk => {
                    if matches!(spec.fault, Fault::Eio(_)) {
                        self.expected_exits.arm(&[node]);
                    }
                    nodes.send_disk_command(node, &disk::injection_command(&spec)).await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The current targets of a fault.
    async fn resolve_targets(
        &self,
        fault: &Fault,
        nodes: &Nodes,
        preferred_node: Option<NodeId>,
    ) -> anyhow::Result<Vec<NodeId>> {
        let Some(target) = fault.target() else {
            return Ok((1..=self.node_count).map(NodeId).collect());
        };
        if let Fault::Add(Target::Node(node)) = fault {
            return Ok(vec![*node]);
        }
        if let Fault::Restart(target) | Fault::Readmit(target) = fault
            && let killed_nodes = self.killed_targets.nodes_to_restart(*target)
            && !killed_nodes.is_empty()
        {
            return Ok(killed_nodes);
        }
        // A target such as `leader` may have been killed before its disk is damaged.
        if fault.family() == FaultFamily::Damage
            && let killed_nodes = self.killed_targets.nodes_to_restart(target)
            && !killed_nodes.is_empty()
        {
            return Ok(killed_nodes);
        }
        let second_target = match fault {
            Fault::Cut(_, other) => Some(*other),
            _ => None,
        };
        let roles = Roles {
            node_count: self.node_count,
            running_nodes: nodes.running_nodes(),
            leader: match preferred_node {
                Some(preferred_node) => Some(preferred_node),
                None if is_fixed_node(target) && second_target.is_none_or(is_fixed_node) => None,
                None => wait_for_leader(nodes).await,
            },
        };
        let resolve = |target| roles.resolve(target).map_err(anyhow::Error::msg);
        let mut targets = resolve(target)?;
        if let Some(other) = second_target {
            targets.extend(resolve(other)?);
        }
        if needs_process(fault) {
            targets.retain(|node| roles.running_nodes.contains(node));
        }
        Ok(targets)
    }
}

/// Whether the target is the same whichever node leads.
const fn is_fixed_node(target: Target) -> bool {
    matches!(target, Target::Node(_))
}

/// Whether a fault is injected into a running process, and so cannot hit a node that is down.
fn needs_process(fault: &Fault) -> bool {
    match fault.family() {
        FaultFamily::Process => !matches!(fault, Fault::Restart(_)),
        FaultFamily::Crash | FaultFamily::Disk | FaultFamily::Peer => true,
        _ => false,
    }
}

/// The current leader or coordinator. Waits for an election in progress.
async fn wait_for_leader(nodes: &Nodes) -> Option<NodeId> {
    let deadline = Instant::now() + COMMAND_TIMEOUT + nodes.slack();
    loop {
        let leader = nodes.leader().await;
        if leader.is_some() || Instant::now() >= deadline {
            return leader;
        }
        sleep(TIME_SLICE).await;
    }
}

/// The report of a fault, built from its specification alone.
pub(super) fn spec_report(spec: &FaultSpec, now: Duration) -> FaultReport {
    let mut report = FaultReport::default();
    report.kind = spec.fault.kind().word().to_owned();
    report.target = format_target(&spec.fault);
    report.at_s = now.as_secs_f64();
    report
}

/// The target in a specification, as text.
fn format_target(fault: &Fault) -> String {
    match fault {
        Fault::Cut(a, b) => format!("{a}-{b}"),
        other => other.target().map_or_else(|| "all".to_owned(), |target| target.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags};
    use bench::algorithms::Shipped;
    use tokio::process::Command;

    /// A change to many groups can outlast the clients, and delays the next fault.
    #[tokio::test]
    async fn fault_scheduled_after_the_window_is_missed() {
        let flags =
            ClusterFlags::parse_line("--duration 2 --fault kill:1@1s").expect("these are flags");
        let plans = build_plans(&flags, &["raft"], &[], &[], 7).expect("it can be run");
        let catalogue = Catalogue::of::<Shipped>();
        let mut injector = FaultInjector::new(&plans[0], Links::default(), catalogue);
        let mut nodes = Nodes::with_single_process(Command::new("true"), Duration::ZERO);
        let (inject_event, late_time) = (injector.events()[0], Duration::from_millis(2_001));
        let injection = injector.apply_event(inject_event, late_time, vec![NodeId(1)], &mut nodes);
        injection.await.expect("there is nothing to do");
        assert_eq!(nodes.running_nodes(), [NodeId(1)]);
        let missed_faults = injector.missed_faults();
        assert!(missed_faults[0].contains("kill:1@1s' was never injected: "), "{missed_faults:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_fault_is_not_blamed_on_one_that_ended_in_time() {
        let flags = ClusterFlags::parse_line("--duration 2 --fault kill:1@0.2s --fault kill:2@1s");
        let plans = build_plans(&flags.expect("these are flags"), &["raft"], &[], &[], 7);
        let (plans, catalogue) = (plans.expect("it can be run"), Catalogue::of::<Shipped>());
        let mut injector = FaultInjector::new(&plans[0], Links::default(), catalogue);
        let mut nodes = Nodes::with_single_process(Command::new("true"), Duration::ZERO);
        for (event, now_ms) in injector.events().into_iter().zip([200, 2_001]) {
            let now = Duration::from_millis(now_ms);
            let injection = injector.apply_event(event, now, Vec::new(), &mut nodes);
            injection.await.expect("there is nothing to do");
        }
        let description = &injector.missed_faults()[1];
        assert!(description.ends_with("it was delayed until the end of the run"), "{description}");
    }
}
