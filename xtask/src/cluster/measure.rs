//! One measured run: starts a cluster, loads it, injects faults, measures, drains, checks and stops it.

use super::{
    audit,
    costs::Costs,
    cpu_limit,
    directory::is_in_memory,
    fault::{FaultEvent, FaultInjector},
    figures::{Observations, build_run_report},
    generator_cpu::{self, CpuSample},
    history_memory::HistoryBudget,
    hosts::Hosts,
    idle, leaders, link,
    load::{self, ClientRecords, Connections, Load, LoadSpec, remote::Generators},
    machines::{HostObservations, MachineSample},
    neighbours,
    nodes::{Nodes, reachable},
    pauses::{self, PauseWatcher},
    plan::Plan,
    recovery::{Recoveries, RecoveryWatcher},
    verify,
};
use crate::{algorithms::Catalogue, flags::Durability, interrupt, progress::Progress};
use anyhow::{Context as _, anyhow};
use bench::{
    baseline::Baseline,
    report::{environment::cores, model},
};
use consensus_core::{Contract, NodeId};
use std::{collections::BTreeMap, io::IsTerminal as _, path::Path, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// Timeout for the final reads, in addition to the slack of the links and several elections.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Reading shows its progress after this long.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);
/// Interval at which a run checks its processes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Inputs of one run.
pub(crate) struct Job<'a> {
    /// The plan.
    pub(crate) plan: &'a Plan,
    /// The known algorithms.
    pub(crate) catalogue: Catalogue,
    /// The machines of its nodes.
    pub(crate) hosts: &'a Hosts,
    /// Parent of the clusters' directories.
    pub(crate) parent_dir: &'a Path,
}

/// Executes one run.
///
/// # Errors
/// If nodes do not start or exit unexpectedly, or a fault cannot be injected.
pub(crate) async fn run(job: &Job<'_>) -> anyhow::Result<model::Run> {
    let contract = job.catalogue.contract(&job.plan.name);
    let hosts = &job.hosts.reconnected().await?;
    let launched_at = Instant::now();
    let (mut nodes, plan) = start_nodes(job, hosts).await?;
    let startup_duration = launched_at.elapsed();
    // Remote clients do not depend on the distance of this machine, so neither may their timeouts.
    let client_slack = match nodes.max_peer_rtt().filter(|_| plan.has_remote_clients()) {
        Some(round_trip) => plan.slack().max(link::slack(round_trip)),
        None => nodes.slack(),
    };
    let plan = &plan.with_slack(client_slack);
    let job = &Job { plan, hosts, ..*job };
    let spec = LoadSpec::from_plan(plan, contract, client_slack);
    let mut load = spec.build(|link| nodes.client_with_link(link))?;
    load.slack = nodes.slack();
    let load = Arc::new(load);
    nodes.wait_until_connected(plan).await?;
    // Bootstrapping syncs for each group, as opening did, so a slow disk prolongs both.
    let timeout = plan.startup_timeout(nodes.slack()) + 4 * startup_duration;
    wait_until_serving(&load, &mut nodes, timeout).await?;
    if contract == Contract::ReplicatedLog {
        nodes.spread_leaders(plan.group_count, plan.node_count).await;
    }
    load::trial(&load).await?;
    // An echo server keeps nothing that could be read.
    if (plan.preloads_keys || load::is_needed(&load))
        && Baseline::named(&plan.name) != Some(Baseline::Echo)
    {
        let preload_result = preload_keys(&load, plan).await;
        // A crashed node's error is more informative than those of its clients.
        preload_result.map_err(|error| nodes.unexpected_exit().unwrap_or(error))?;
    }
    let local_round_trip = match nodes.address(NodeId(1)) {
        Some(address) if !plan.is_local() && !plan.has_remote_clients() => {
            reachable::round_trip(address).await?
        }
        _ => None,
    };
    let had_neighbours = neighbours::any_running();
    let (clients, mut generators) = if plan.has_remote_clients() {
        (Vec::new(), Generators::prepare(plan, &spec, &nodes).await?)
    } else {
        load.connect().await;
        (load::clients(&load).await?, Generators::default())
    };
    generators.start().await?;
    // The clock of the run starts only now.
    let mut load = Arc::into_inner(load).context("nobody else has the load yet")?;
    load.began = Instant::now();
    let load = Arc::new(load);
    let mut client_tasks = load::start(&load, clients)?;
    if plan.checks_history && plan.shard_count.is_some() {
        client_tasks.spawn(load::observe(Arc::clone(&load), load.observer()?));
    }
    let injector = FaultInjector::new(plan, plan.links.clone(), job.catalogue);
    let window = run_window(plan, &load, &mut nodes, injector);
    let (window, summaries) = tokio::try_join!(biased; window, generators.collect(&load))?;
    let WindowResults {
        mut injector,
        recoveries,
        costs_before,
        costs_after,
        election_count,
        leader_warning,
        generator_cpu,
        pauses,
        machines,
    } = window;
    drain(&mut client_tasks, &mut nodes, &injector).await?;
    load.backlog.check()?;
    let is_machine_shared = had_neighbours || neighbours::any_running();
    let disconnection = nodes.unexpected_disconnection(plan).await;
    end_faults(plan, &load, &mut nodes, &mut injector).await?;
    injector.verify_after_run(&mut nodes).await?;
    let missed_faults = injector.missed_faults().to_vec();
    let rejection_reason = load.refusals.most_common();
    let (unchecked_reason, unread_warning) = read_back(job, contract, &load, &nodes).await?;
    let outages = Arc::clone(&load.outages);
    let load = Arc::into_inner(load).context("every client has ended")?;
    let records = load.records.close();
    let CheckedRecords { records, check, uncompared_warning } =
        check_records(plan, contract, &nodes, records, unchecked_reason).await?;
    let faults = injector.reports(&outages, &recoveries, &plan.sites);
    // Connected clients would send liveness probes to the idle nodes.
    drop(load.caller);
    let measures_idle =
        plan.measures_idle && faults.is_empty() && Baseline::named(&plan.name).is_none();
    let idle_cores = match measures_idle {
        true => idle::measure_cores(&nodes).await,
        false => None,
    };
    let node_round_trip = nodes.max_peer_rtt();
    // A quiet run is one of many short ones, in which the shutdowns would take a tenth of the time.
    match plan.is_quiet && plan.is_local() {
        true => nodes.discard().await?,
        false => nodes.stop().await?,
    }
    super::history::export(plan, &records)?;
    let observations = Observations {
        contract,
        top_rejection_reason: rejection_reason,
        missed_faults,
        check,
        faults,
        election_count,
        misplaced_leader_warning: leader_warning,
        idle_cores,
    };
    let mut run = build_run_report(plan, &records, observations, &costs_before, &costs_after);
    run.generator_cpu = generator_cpu.filter(|_| run.has_figures());
    run.pauses = pauses.filter(|_| run.has_figures() && !plan.has_remote_clients());
    if !plan.is_local() && run.has_figures() {
        HostObservations { machines, node_round_trip, local_round_trip, summaries }
            .add_to(&mut run);
    }
    let process_count = plan.process_count().max(plan.faults.highest_added_node());
    if let Some(reason) = cpu_limit::misfit(&run, process_count, cores()) {
        run.invalidate(model::DefectKind::Measurement, reason);
    }
    let generator_warning = generator_cpu::warning(&run);
    run.verdict.reasons.extend(generator_warning);
    let cores_warning = generator_cpu::shared_cores_warning(&run, cores());
    run.verdict.reasons.extend(cores_warning.filter(|_| plan.is_local()));
    let pause_warning = pauses::warning(&run);
    run.verdict.reasons.extend(pause_warning);
    if let Some(disconnection) = disconnection {
        run.invalidate(model::DefectKind::Disconnected, disconnection);
    }
    run.verdict.reasons.extend(unread_warning.or(uncompared_warning));
    run.verdict.reasons.extend(memory_fs_warning(job).await);
    let shared_machine_warning = is_machine_shared.then(|| neighbours::WARNING.to_owned());
    run.verdict.reasons.extend(shared_machine_warning);
    Ok(run)
}

/// Starts the nodes, and returns them with their plan. The round trips between remote machines are known
/// only once nodes run there, so nodes whose lease is too short for them are replaced.
async fn start_nodes(job: &Job<'_>, hosts: &Hosts) -> anyhow::Result<(Nodes, Plan)> {
    let nodes = Nodes::start(job.plan, job.parent_dir, hosts).await?;
    // Without a measurement, the estimate behind the slack has to do.
    let round_trip = nodes.max_peer_rtt().unwrap_or(nodes.slack() / link::SLACK_ROUND_TRIPS);
    let Some(plan) = job.plan.with_longer_lease(round_trip).filter(|_| !hosts.is_local()) else {
        return Ok((nodes, job.plan.clone()));
    };
    nodes.stop().await?;
    Ok((Nodes::start(&plan, job.parent_dir, hosts).await?, plan))
}

/// Reads back the written keys if the history is checked. Returns a reason why the history cannot
/// be checked, such as keys that are unreadable although enough nodes are running, and a warning if
/// faults explain the unreadable keys.
async fn read_back(
    job: &Job<'_>,
    contract: Contract,
    load: &Arc<Load<Connections>>,
    nodes: &Nodes,
) -> anyhow::Result<(Option<String>, Option<String>)> {
    let plan = job.plan;
    if !plan.checks_history || (contract == Contract::AtomicCommit && plan.shard_count.is_none()) {
        return Ok((None, None));
    }
    // Evaluate this before the reads below, which show the order of the changes but not when each
    // took effect.
    let unobserved_reason = load::unobserved(load);
    // A minority may be unresponsive, and each such node costs a timeout.
    let unresponsive_allowance = u32::from(plan.node_count) / 2 * plan.window.timeout;
    let election_allowance = 3 * plan.election_timeout.unwrap_or_default();
    let timeout = READ_BACK_TIMEOUT + load.slack + election_allowance + unresponsive_allowance;
    let unread_keys = read_written(load, &plan.title(), timeout).await?;
    let Some(unread_keys) = unread_keys.map(|keys| format!("{keys} could not be read at the end"))
    else {
        return Ok((unobserved_reason, None));
    };
    let required_node_count = |member_count| audit::nodes_needed(plan, job.catalogue, member_count);
    Ok(
        match audit::can_serve(
            &plan.faults,
            plan.node_count,
            nodes.running_nodes().len(),
            required_node_count,
        ) {
            true => (Some(format!("unchecked: {unread_keys}")), None),
            false => {
                let warning = format!(
                    "unread: {unread_keys}, because of the faults; the loss of their last writes would go undetected"
                );
                (unobserved_reason, Some(warning))
            }
        },
    )
}

/// A warning if the nodes' directory is in memory, where syncs are free and distort the figures.
async fn memory_fs_warning(job: &Job<'_>) -> Option<String> {
    if job.plan.durability != Durability::Fsync {
        return None;
    }
    if let Some((host, directory)) = job.hosts.find_in_memory_directory().await {
        return Some(format!(
            "memory: {directory} on host {host} is on an in-memory file system, where a sync costs \
             nothing; choose a directory on a disk with folder=PATH"
        ));
    }
    local_memory_fs_warning(job.parent_dir).filter(|_| job.hosts.is_local())
}

/// Like [`memory_fs_warning`], for local nodes with their files under `parent_dir`.
pub(super) fn local_memory_fs_warning(parent_dir: &Path) -> Option<String> {
    is_in_memory(parent_dir).then(|| {
        "memory: the nodes' directory is on an in-memory file system, where a sync costs nothing; \
         set CARGO_TARGET_DIR to a directory on a disk"
            .to_owned()
    })
}

/// The clients' records and the result of checking them.
struct CheckedRecords {
    records: ClientRecords,
    check: Option<model::CheckReport>,
    /// A warning that nodes were not compared with each other.
    uncompared_warning: Option<String>,
}

/// Checks the clients' history or the nodes' accounts, if the plan says so.
async fn check_records(
    plan: &Plan,
    contract: Contract,
    nodes: &Nodes,
    records: ClientRecords,
    unchecked_reason: Option<String>,
) -> anyhow::Result<CheckedRecords> {
    let is_sharded = plan.shard_count.is_some();
    if contract == Contract::AtomicCommit && !is_sharded {
        let audit = match plan.checks_history {
            true => Some(audit::audit(nodes, plan).await),
            false => None,
        };
        let uncompared_warning =
            audit.as_ref().and_then(|audit| audit.single_node_warning(plan.node_count));
        let check =
            audit.map(|audit| audit::check_atomicity(plan.node_count, records.transfers(), audit));
        return Ok(CheckedRecords { records, check, uncompared_warning });
    }
    let check_task = interrupt::computed(move || {
        let check = match is_sharded {
            true => verify::check_serializable(&records, unchecked_reason),
            false => verify::check_linearizable(&records, unchecked_reason),
        };
        CheckedRecords { records, check, uncompared_warning: None }
    });
    check_task.await
}

/// The progress of one phase of a run. A quiet run shows at most a bar, which disappears.
struct PhaseProgress {
    progress: Option<Progress>,
    is_quiet: bool,
}

impl PhaseProgress {
    fn new(plan: &Plan, label: String, total_steps: u64, unit: &str) -> Self {
        let is_shown = !plan.is_quiet || std::io::stderr().is_terminal();
        Self {
            progress: is_shown.then(|| Progress::new(label, total_steps, unit)),
            is_quiet: plan.is_quiet,
        }
    }

    fn set_position(&mut self, position: u64) {
        if let Some(progress) = &mut self.progress {
            progress.at(position, "");
        }
    }

    fn end(self, message: &str) {
        if let Some(progress) = self.progress.filter(|_| !self.is_quiet) {
            progress.end(message);
        }
    }
}

/// Preloads the keys, and shows progress.
async fn preload_keys(load: &Arc<Load<Connections>>, plan: &Plan) -> anyhow::Result<()> {
    let key_count = load.workload.keys;
    let mut progress =
        PhaseProgress::new(plan, format!("{}, preloading keys", plan.title()), key_count, "keys");
    let started_at = Instant::now();
    load::fill(load, &mut |keys_written| progress.set_position(keys_written)).await?;
    progress.end(&format!(
        "{key_count} keys written in {:.1} s, before anything is measured",
        started_at.elapsed().as_secs_f64()
    ));
    Ok(())
}

/// Reads all written keys, or all accounts on shards, and shows progress if that takes long.
async fn read_written(
    load: &Arc<Load<Connections>>,
    title: &str,
    timeout: Duration,
) -> anyhow::Result<Option<String>> {
    let (mut progress, started_at) = (None::<Progress>, Instant::now());
    let mut on_progress = |keys_read: usize, key_count: usize| {
        if started_at.elapsed() > PROGRESS_DELAY {
            let label = || format!("{title}, reading the keys back");
            let progress =
                progress.get_or_insert_with(|| Progress::new(label(), key_count as u64, "keys"));
            progress.at(keys_read as u64, "");
        }
    };
    let unread_keys = match load.groups.shards() {
        Some(_) => load::read_all(load, timeout, &mut on_progress).await?,
        None => load::read_written(load, timeout, &mut on_progress).await?,
    };
    if let Some(progress) = progress {
        progress.end(&format!("done in {:.1} s", started_at.elapsed().as_secs_f64()));
    }
    Ok(unread_keys)
}

/// Waits until the cluster serves.
async fn wait_until_serving(
    load: &Arc<Load<Connections>>,
    nodes: &mut Nodes,
    timeout: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    while !load::serves(load).await {
        if let Some(unexpected_exit) = nodes.unexpected_exit() {
            return Err(unexpected_exit);
        }
        if Instant::now() >= deadline {
            return Err(anyhow!(
                "the cluster did not start serving within {} s; {}",
                timeout.as_secs(),
                nodes.stderr_tail()
            ));
        }
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Results of the measured window.
struct WindowResults {
    injector: FaultInjector,
    recoveries: Recoveries,
    costs_before: Costs,
    costs_after: Costs,
    /// Election rounds within the window; `None` if they are unknown or explained by faults.
    election_count: Option<u64>,
    /// A warning if the leader was not on the same node as in other runs.
    leader_warning: Option<String>,
    generator_cpu: Option<model::GeneratorCpu>,
    pauses: Option<model::Pauses>,
    machines: Vec<model::MachineUsage>,
}

/// Runs for the whole window: reads the counters at its edges, and injects faults in between.
async fn run_window(
    plan: &Plan,
    load: &Arc<Load<Connections>>,
    nodes: &mut Nodes,
    mut injector: FaultInjector,
) -> anyhow::Result<WindowResults> {
    let window_start = load.began + plan.window.warmup;
    let window_end = load.began + plan.window.end();
    let total_ms = plan.window.end().as_millis().try_into().unwrap_or(u64::MAX);
    let mut monitor = Monitor {
        load,
        progress: PhaseProgress::new(plan, plan.title(), total_ms, "ms"),
        history_budget: HistoryBudget::new(plan, load.records.history_len()),
    };
    monitor.run_until(window_start, nodes, &injector).await?;
    let pause_watcher = PauseWatcher::start();
    let hosts = nodes.location().0.clone();
    let (machines_before, costs_before) =
        tokio::join!(MachineSample::now(plan, &hosts), nodes.costs());
    let cpu_before = CpuSample::now().await;
    let is_fault_free = plan.faults.faults.is_empty();
    let rounds_before = match is_fault_free {
        true => Some(nodes.election_rounds(plan.group_count).await),
        false => None,
    };
    let leader_warning = match load.contract {
        Contract::ReplicatedLog if plan.group_count == 1 => {
            leaders::misplaced_leader_warning(nodes.leader().await)
        }
        _ => None,
    };
    let mut probes = JoinSet::new();
    let (operator, outages) = (Arc::clone(nodes.operator()), Arc::clone(&load.outages));
    let mut watcher = RecoveryWatcher::new(operator, plan.process_count(), outages, load.began);
    let is_in_window = |event: &FaultEvent| event.at <= plan.window.measured;
    for event in injector.events().into_iter().filter(is_in_window) {
        monitor.run_until(window_start + event.at, nodes, &injector).await?;
        let is_injection = event.is_injection();
        let leaders = match is_injection && load.contract != Contract::Register {
            true => nodes.leaders().await,
            false => BTreeMap::new(),
        };
        // Without a leader, the target is the node to which most clients send.
        let preferred_node = load.current_node().filter(|_| load.contract == Contract::Register);
        let since_warmup = |time: Duration| time.saturating_sub(plan.window.warmup);
        let mut targets =
            match is_injection && !injector.is_after_measurement(since_warmup(load.now())) {
                true => injector.select_targets(event.fault_index, nodes, preferred_node).await?,
                false => Vec::new(),
            };
        let started_at = load.now();
        // Selecting the targets may have waited for an election.
        if injector.is_after_measurement(since_warmup(started_at)) {
            targets.clear();
        }
        // A fault without targets has no outage, and does not end the previous fault's.
        let has_targets = !targets.is_empty();
        let has_delayed_effect = has_targets && injector.has_delayed_effect(event.fault_index);
        if has_delayed_effect {
            load.outages.begins(event.fault_index, started_at);
            watcher.on_fault(event.fault_index, started_at, targets.clone(), &leaders);
        }
        injector.apply_event(event, since_warmup(started_at), targets.clone(), nodes).await?;
        load.reach(nodes.addresses());
        if has_targets {
            // Operations that began during the injection may not be affected.
            let injected_at = load.now();
            load.outages.struck(event.fault_index, injected_at);
            if !has_delayed_effect {
                if load.contract == Contract::AtomicCommit && plan.shard_count.is_none() {
                    let mut survivors = nodes.running_nodes();
                    survivors.retain(|node| node.0 <= plan.node_count && !targets.contains(node));
                    watcher.watch_in_doubt(event.fault_index, injected_at, survivors);
                }
                watcher.on_fault(event.fault_index, injected_at, targets, &leaders);
            }
            probes.spawn(load::probe(Arc::clone(load), event.fault_index));
        }
        if injector.returns_targets_to_service(event) {
            watcher.on_targets_returned(event.fault_index);
        }
    }
    monitor.run_until(window_end, nodes, &injector).await?;
    let pauses = pause_watcher.finish();
    let (machines_after, costs_after) =
        tokio::join!(MachineSample::now(plan, &hosts), nodes.costs());
    let generator_cpu = cpu_before.usage_since(plan, &costs_before, &costs_after).await;
    let election_count = match rounds_before {
        Some(rounds_before) => {
            let rounds_after = nodes.election_rounds(plan.group_count).await;
            leaders::count_elections(plan.group_count, &rounds_before, &rounds_after)
        }
        None => None,
    };
    probes.shutdown().await;
    monitor.progress.end("measured");
    Ok(WindowResults {
        injector,
        recoveries: watcher.finish(),
        costs_before,
        costs_after,
        election_count,
        leader_warning,
        generator_cpu,
        pauses,
        machines: machines_after.usage_since(&machines_before),
    })
}

/// Ends the faults that outlast the measurement, after all clients have finished.
async fn end_faults(
    plan: &Plan,
    load: &Load<Connections>,
    nodes: &mut Nodes,
    injector: &mut FaultInjector,
) -> anyhow::Result<()> {
    let is_after_window = |event: &FaultEvent| event.at > plan.window.measured;
    for event in injector.events().into_iter().filter(is_after_window) {
        injector.apply_event(event, event.at, Vec::new(), nodes).await?;
        load.reach(nodes.addresses());
    }
    Ok(())
}

/// Looks after a running load.
struct Monitor<'a> {
    load: &'a Load<Connections>,
    progress: PhaseProgress,
    history_budget: HistoryBudget,
}

impl Monitor<'_> {
    /// Sleeps until a moment, and checks the processes and the memory meanwhile.
    async fn run_until(
        &mut self,
        deadline: Instant,
        nodes: &mut Nodes,
        injector: &FaultInjector,
    ) -> anyhow::Result<()> {
        while Instant::now() < deadline {
            sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
            check_processes(nodes, injector)?;
            self.load.backlog.check()?;
            let elapsed = self.load.now();
            self.load.records.compact(elapsed);
            self.history_budget.check(self.load.records.history_len(), elapsed)?;
            self.progress.set_position(elapsed.as_millis().try_into().unwrap_or(u64::MAX));
        }
        Ok(())
    }
}

/// Fails the run if a process has exited, unless a disk fault was meant to kill it.
fn check_processes(nodes: &mut Nodes, injector: &FaultInjector) -> anyhow::Result<()> {
    nodes.reap();
    injector.unexpected_exit(nodes).map_or(Ok(()), Err)
}

/// Waits until every operation in flight has completed or timed out.
async fn drain(
    client_tasks: &mut JoinSet<()>,
    nodes: &mut Nodes,
    injector: &FaultInjector,
) -> anyhow::Result<()> {
    while let Some(result) = client_tasks.join_next().await {
        result.context("a client panicked")?;
        check_processes(nodes, injector)?;
    }
    Ok(())
}
