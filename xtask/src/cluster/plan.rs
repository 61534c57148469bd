//! Plan of a command: all runs and their order, decided before anything is started.

mod checks;

pub(crate) use checks::{splittable_algorithms, validate};

use super::{
    fault::Schedule,
    hosts::{Hosts, SAME_HOST, Spec},
    link::{self, Links},
    regions::Table,
    sites::{self, Site},
    sweep::{self, SweepPoint},
};
use crate::{
    exit_status::refusal,
    flags::{ClusterFlags, Coordinator, Durability},
    variant::{self, Options, Variant},
};
use bench::{
    algorithms as placed,
    recorder::Window,
    report::{Split, environment::cores, model::Setting},
    workload::Workload,
};
use checks::{check_data_placement, check_flags};
use consensus_core::fault::Fault;
use std::{net::IpAddr, time::Duration};

/// Timeout for a cluster to start serving, in addition to the slack of the links and the first
/// elections.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// The default client timeout, excluding the slack of the links.
const DEFAULT_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of nodes without `--nodes` and `--regions`.
const DEFAULT_NODES: u16 = 3;
/// A lease needs an election timeout of this many round trips, so that it is renewed before it
/// expires.
const LEASE_ROUND_TRIPS: u32 = 4;
/// A baseline measures for no longer than this, because its figures are steady.
const BASELINE_DURATION_MAX: Duration = Duration::from_secs(2);
/// The longest warm-up of a baseline.
const BASELINE_WARMUP_MAX: Duration = Duration::from_millis(500);

/// One run of one algorithm or baseline.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Its name in the report.
    pub(crate) name: String,
    /// Protocol options that differ from the defaults.
    pub(crate) options: Options,
    /// Index of the repetition, from 0. Repetitions of different algorithms are interleaved.
    pub(crate) repetition: u32,
    /// Nodes that hold data, excluding those that only coordinate.
    pub(crate) node_count: u16,
    /// Where the coordinator runs.
    pub(crate) coordinator: Coordinator,
    /// Replicated logs on each node.
    pub(crate) group_count: u32,
    /// The number of shards that take part in transactions. With `None`, the nodes are the
    /// participants.
    pub(crate) shard_count: Option<u16>,
    /// Concurrent clients.
    pub(crate) client_count: u32,
    /// The locations over which they are spread; empty if they have none.
    pub(crate) sites: Vec<Site>,
    /// The settings that this command sweeps over.
    pub(crate) swept_settings: Vec<Setting>,
    /// Operations per second of an open loop.
    pub(crate) rate: Option<f64>,
    /// The operation mix.
    pub(crate) workload: Workload,
    /// The number of nodes, or of keys on shards, that a transaction touches; `None` for `node_count`.
    pub(crate) participant_count: Option<u16>,
    /// The share of operations that use a key of their client's site.
    pub(crate) site_keys: f64,
    /// The share of operations on the shared key, if the others use keys of their own client.
    pub(crate) conflicts: Option<f64>,
    /// Warm-up, measurement time and client timeout.
    pub(crate) window: Window,
    /// Whether the client timeout scales with the links, which it does without `--timeout`.
    pub(crate) scales_timeout_with_links: bool,
    /// Whether an acknowledged operation is on disk.
    pub(crate) durability: Durability,
    /// Emulated links, as given.
    pub(crate) link_spec: Option<String>,
    /// The link commands for each node, including regions.
    pub(crate) links: Links,
    /// The cores that each node may keep busy, if that is limited.
    pub(crate) cpu_per_node: Option<f64>,
    /// Bytes of commands between two snapshots.
    pub(crate) snapshot_bytes: u64,
    /// The shortest election timeout; none when it follows the round trip.
    pub(crate) election_timeout: Option<Duration>,
    /// Whether it has a lease whose length follows the round trip, as it does without `--election-timeout`.
    pub(crate) scales_lease_with_links: bool,
    /// Worker threads per node, as configured; see [`Plan::worker_count`].
    pub(crate) worker_count: usize,
    /// How long a node busy-polls before it sleeps, if at all.
    pub(crate) idle_poll: Option<Duration>,
    /// Whether commands are applied on a separate task.
    pub(crate) apply_apart: bool,
    /// Whether nodes hold back the operations that they cannot finish soon.
    pub(crate) has_admission: bool,
    /// How long operations are delayed for batching.
    pub(crate) commit_delay: Option<Duration>,
    /// The faults and their schedule.
    pub(crate) faults: Schedule,
    /// Whether the history is recorded and checked.
    pub(crate) checks_history: bool,
    /// The file to which the history is exported.
    pub(crate) history_file: Option<std::path::PathBuf>,
    /// Where the nodes run; see [`Plan::describe_placement`].
    pub(crate) placement: String,
    /// The first machines for clients only, which share the load. Empty if the clients run beside their
    /// sites' nodes, or on this machine.
    pub(crate) client_hosts: Vec<IpAddr>,
    /// Whether the nodes are also measured when they are idle.
    pub(crate) measures_idle: bool,
    /// Whether every key is written before the run, even if none is read.
    pub(crate) preloads_keys: bool,
    /// Whether the run leaves no lines on standard error unless it fails.
    pub(crate) is_quiet: bool,
    /// In a study of resilience, the name of the adverse condition.
    pub(crate) condition: Option<&'static str>,
    /// In a search for the peak throughput, whether this is a full run and not a probe.
    pub(crate) is_sustained: bool,
}

impl Plan {
    /// Node processes.
    pub(crate) fn process_count(&self) -> u16 {
        process_count(self.node_count, self.coordinator)
    }

    /// Whether the nodes run on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.placement == SAME_HOST
    }

    /// Whether the clients run on other machines: on their own, or on that of their site's nearest node.
    pub(crate) fn has_remote_clients(&self) -> bool {
        !self.client_hosts.is_empty() || (!self.is_local() && !self.sites.is_empty())
    }

    /// Where nodes and clients run, for reports.
    pub(crate) fn describe_placement(&self) -> String {
        let addresses: Vec<_> = self.client_hosts.iter().map(IpAddr::to_string).collect();
        match addresses[..] {
            [] => self.placement.clone(),
            _ => format!("{}; clients on {}", self.placement, addresses.join(", ")),
        }
    }

    /// The same plan with a lease that outlasts this round trip between the nodes. `None` if it has no
    /// lease, or one that is long enough or was chosen by the user.
    ///
    /// Default timeouts stretch with the round trip, but a lease does not: on long links it would
    /// expire before it is granted, and the run would measure ordinary reads.
    pub(crate) fn with_longer_lease(&self, round_trip: Duration) -> Option<Self> {
        let needed_timeout = LEASE_ROUND_TRIPS * round_trip;
        let sufficient_timeout = match self.election_timeout {
            // It was planned for emulated links, whose measured round trip is always a little longer.
            Some(planned_timeout) => planned_timeout * 5 / 4,
            None => *raft::Options::default().election_timeout.start(),
        };
        (self.scales_lease_with_links && needed_timeout > sufficient_timeout)
            .then(|| Self { election_timeout: Some(needed_timeout), ..self.clone() })
    }

    /// The options that concern the nodes.
    pub(crate) fn node_options(&self) -> Options {
        variant::node_options(&self.name, &self.options)
    }

    /// The algorithm with its options, as `--algorithm` accepts it.
    pub(crate) fn variant(&self) -> String {
        variant::canonical_name(&self.name, &self.options)
    }

    /// How much longer an operation may take because of the emulated links of nodes and clients.
    pub(crate) fn slack(&self) -> Duration {
        let site_rtt_max = self.sites.iter().map(Site::round_trip_max).max();
        self.links.slack().max(link::slack(site_rtt_max.unwrap_or_default()))
    }

    /// The number of clients at the site with this index.
    pub(crate) fn clients_at(&self, site_index: usize) -> u32 {
        (self.client_count - site_index as u32).div_ceil(self.sites.len() as u32)
    }

    /// Worker threads per node; zero means one per core. Local nodes share the machine's cores, and
    /// more threads than cores would only add wake-ups.
    pub(crate) fn worker_count(&self) -> usize {
        if let (0, Some(cores)) = (self.worker_count, self.cpu_per_node) {
            return cores.ceil() as usize;
        }
        if self.worker_count == 0 && self.is_local() {
            return (cores() as usize / usize::from(self.process_count())).max(1);
        }
        self.worker_count
    }

    /// The same plan for nodes whose links have this slack.
    pub(crate) fn with_slack(&self, slack: Duration) -> Self {
        let mut plan = self.clone();
        if plan.scales_timeout_with_links {
            plan.window.timeout = DEFAULT_CLIENT_TIMEOUT + slack;
        }
        plan
    }

    /// The timeout for a cluster to start serving, given the slack of its links.
    pub(crate) fn startup_timeout(&self, slack: Duration) -> Duration {
        // Nodes wait up to twice the minimum timeout for a leader, and as long again after a split
        // vote.
        let election_allowance = 4 * self.election_timeout.unwrap_or_default();
        STARTUP_TIMEOUT + slack + election_allowance
    }

    /// How the data is split.
    pub(crate) fn split(&self) -> Split {
        match (self.shard_count, self.group_count) {
            (Some(shard_count), _) => Split::Shards(shard_count.into()),
            (None, 1) => Split::Whole,
            (None, group_count) => Split::Groups(group_count),
        }
    }

    /// Its title in progress output.
    pub(crate) fn title(&self) -> String {
        let mut title = match self.split() {
            Split::Whole => self.variant(),
            split => format!("{}, {split}", self.variant()),
        };
        for setting in &self.swept_settings {
            let value = match setting {
                Setting::Nodes => self.node_count.to_string(),
                Setting::Proposers => self.sites.len().to_string(),
                Setting::Keys => self.workload.keys.to_string(),
                Setting::Zipf => self.workload.zipf.to_string(),
                Setting::Payload => self.workload.payload.to_string(),
                Setting::ReadRatio => self.workload.read_ratio.to_string(),
                Setting::Conflicts => {
                    format!("{} %", (self.conflicts.unwrap_or_default() * 1e5).round() / 1e3)
                }
                Setting::Participants => {
                    self.participant_count.unwrap_or(self.node_count).to_string()
                }
                // Every open loop names its rate.
                Setting::Rate => continue,
                _ => self.client_count.to_string(),
            };
            title.push_str(&format!(", {}: {value}", setting.label()));
        }
        if let Some(rate) = self.rate {
            // A search tries many rates.
            title.push_str(&format!(", {rate:.0} /s"));
        }
        match self.repetition {
            0 => title,
            repetition => format!("{title} ({})", repetition + 1),
        }
    }
}

/// Number of nodes, including those that only coordinate.
pub(crate) fn process_count(data_node_count: u16, coordinator: Coordinator) -> u16 {
    data_node_count + placed::Coordinator::from(coordinator).nodes()
}

/// All runs for these flags: first the algorithms at each point of the sweep, then the baselines, and
/// the same again for every repetition.
///
/// # Errors
/// A refusal when the flags contradict each other or the machine.
pub(crate) fn build_plans(
    flags: &ClusterFlags,
    variants: &[impl Clone + Into<Variant>],
    baselines: &[(&str, Durability)],
    hosts: &[Spec],
    seed: u64,
) -> anyhow::Result<Vec<Plan>> {
    let variants: Vec<Variant> = variants.iter().cloned().map(Into::into).collect();
    check_flags(flags, &variants)?;
    let regions = Table::read(flags)?;
    let node_counts = match (&flags.nodes, &regions) {
        (Some(counts), _) => counts.to_vec(),
        (None, None) => vec![DEFAULT_NODES],
        (None, Some(regions)) => vec![node_count_for_regions(regions, flags.coordinator)?],
    };
    let mut round_plans = Vec::new();
    let mut templates = Vec::new();
    for point in sweep::points(flags, &node_counts) {
        let template = build_template(flags, point, regions.as_ref(), hosts, seed)?;
        // Algorithms are compared under the same load, so these runs are close to each other.
        round_plans.extend(variants.iter().map(|variant| template.for_variant(variant)));
        templates.push(template);
    }
    let baselines = if flags.no_baselines { &[] } else { baselines };
    // Of all swept settings, only the payload and the amount of load matter to a baseline.
    let max_clients = flags.clients.iter().copied().max().unwrap_or(1);
    let max_rate = flags.rate.iter().flatten().copied().reduce(f64::max);
    for payload in &flags.payload {
        let has_baseline_load = |plan: &&Plan| {
            plan.workload.payload == *payload as usize
                && plan.client_count == max_clients
                && plan.rate == max_rate
        };
        if let Some(template) = templates.iter().find(has_baseline_load) {
            let baseline_specs = baselines.iter();
            round_plans.extend(
                baseline_specs.map(|(name, durability)| template.for_baseline(name, *durability)),
            );
        }
    }
    let repeated_plans = (0..flags.repeat).flat_map(|repetition| {
        let plans = round_plans.iter().cloned();
        plans.map(move |plan| Plan { repetition, ..plan })
    });
    Ok(repeated_plans.collect())
}

/// The `--nodes` that put one process into each region.
fn node_count_for_regions(regions: &Table, coordinator: Coordinator) -> anyhow::Result<u16> {
    match u16::try_from(regions.node_count_max()) {
        Ok(count @ ..=31) => Ok(count.saturating_sub(process_count(0, coordinator)).max(1)),
        _ => Err(refusal(
            "--regions has more regions than a cluster can have nodes; choose some with --nodes-at",
        )),
    }
}

/// Whether `--election-timeout` applies to an algorithm.
fn has_election_timeout(name: &str, shard_count: Option<u16>) -> bool {
    shard_count.is_some() || placed::has_election_timeout(name)
}

/// The plan at one point of the sweep, without an algorithm.
fn build_template(
    flags: &ClusterFlags,
    point: SweepPoint,
    regions: Option<&Table>,
    hosts: &[Spec],
    seed: u64,
) -> anyhow::Result<Plan> {
    let measured_time = Duration::from_secs_f64(flags.duration_seconds);
    let node_process_count = process_count(point.node_count, flags.coordinator);
    let faults = Schedule::new(&flags.fault, node_process_count, measured_time)?;
    if flags.durability == Durability::Memory && faults.restarts_nodes() {
        return Err(refusal(
            "--durability memory keeps nothing: a restarted node would have lost its promises, so nothing can be restarted",
        ));
    }
    if flags.durability == Durability::Memory && faults.needs_disks() {
        return Err(refusal(
            "--durability memory keeps nothing: there is no disk to inject faults into",
        ));
    }
    Hosts::validate_faults(hosts, &faults)?;
    if flags.cpu_per_node.is_some() {
        if !cfg!(target_os = "linux") {
            return Err(refusal("--cpu-per-node needs Linux, which reports precise CPU times"));
        }
        if let Some(spec) = faults.faults.iter().find(|spec| matches!(spec.fault, Fault::Slow(..)))
        {
            return Err(refusal(format!(
                "--fault '{spec}' and --cpu-per-node both stop and resume a node; remove one of them"
            )));
        }
    }
    let mut links = Links::new(flags.link.as_deref(), node_process_count)?;
    if let Some(regions) = regions {
        if faults.highest_added_node() > 0 {
            return Err(refusal(
                "--fault add cannot be combined with --regions: the new node would have no region",
            ));
        }
        links = links.with_regions(
            &regions.select(node_process_count, flags.client_locations.as_deref())?,
        )?;
    }
    let sites = match (point.proposer_count, flags.client_locations.as_deref()) {
        (Some(count), _) => sites::at_first_nodes(count, &links)?,
        (None, Some(list)) => sites::parse(list, &links)?,
        (None, None) if regions.is_some() => sites::parse("all", &links)?,
        (None, None) => Vec::new(),
    };
    if (point.client_count as usize) < sites.len() {
        return Err(refusal(format!(
            "--clients {} is too few for {} sites; use more clients, or name fewer sites with --clients-at",
            point.client_count,
            sites.len()
        )));
    }
    check_data_placement(flags, point, sites.len())?;
    let workload = Workload {
        keys: point.key_count,
        zipf: point.zipf,
        read_ratio: point.read_ratio,
        payload: point.payload as usize,
        seed,
    };
    workload.validate().map_err(|error| refusal(error.to_string()))?;
    let regions_file = flags.regions.iter();
    let regions_spec = regions_file.map(|file| format!("regions={}", file.display()));
    let link_parts: Vec<_> = regions_spec.chain(flags.link.clone()).collect();
    let checks_history = flags.check || !faults.faults.is_empty();
    // Only one clock can order a history, and sites are where their nodes are.
    let shares_load = !checks_history && flags.history.is_none() && sites.is_empty();
    let client_hosts = hosts.iter().filter(|spec| shares_load && !spec.has_nodes);
    let plan = Plan {
        name: String::new(),
        options: Options::new(),
        repetition: 0,
        node_count: point.node_count,
        coordinator: flags.coordinator,
        group_count: flags.groups,
        shard_count: flags.shards,
        client_count: point.client_count,
        sites,
        swept_settings: sweep::swept_settings(flags),
        rate: point.rate,
        workload,
        participant_count: point.participant_count.filter(|count| *count != point.node_count),
        site_keys: flags.site_key_fraction,
        conflicts: point.conflicts,
        window: Window {
            warmup: Duration::from_secs_f64(flags.warmup_seconds),
            measured: measured_time,
            timeout: flags.timeout_ms.map_or(DEFAULT_CLIENT_TIMEOUT, Duration::from_millis),
        },
        scales_timeout_with_links: flags.timeout_ms.is_none(),
        durability: flags.durability,
        link_spec: (!link_parts.is_empty()).then(|| link_parts.join(",")),
        links,
        cpu_per_node: flags.cpu_per_node,
        snapshot_bytes: flags.snapshot_bytes,
        election_timeout: flags.election_timeout,
        scales_lease_with_links: false,
        worker_count: flags.workers,
        idle_poll: flags.idle_poll,
        apply_apart: flags.apply_apart,
        has_admission: !flags.no_admission,
        commit_delay: flags.commit_delay,
        checks_history,
        history_file: None,
        faults,
        placement: Hosts::placement(hosts),
        client_hosts: client_hosts
            .take(point.client_count as usize)
            .map(|spec| spec.address)
            .collect(),
        measures_idle: true,
        preloads_keys: false,
        is_quiet: false,
        condition: None,
        is_sustained: false,
    };
    if plan.has_remote_clients() && (plan.checks_history || flags.history.is_some()) {
        return Err(refusal(
            "--check, --history and --fault need all clients on this machine, where one clock orders their operations; \
             with --hosts, remove --clients-at, --proposers and --regions",
        ));
    }
    Ok(plan.with_slack(plan.slack()))
}

impl Plan {
    /// This template for one variant.
    fn for_variant(&self, variant: &Variant) -> Self {
        let elects_leader = has_election_timeout(variant.algorithm, self.shard_count);
        let plan = Self {
            name: variant.algorithm.to_owned(),
            options: variant.options.clone(),
            election_timeout: self.election_timeout.filter(|_| elects_leader),
            scales_lease_with_links: elects_leader
                && self.election_timeout.is_none()
                && variant::uses_lease(&variant.options),
            ..self.clone()
        };
        plan.with_longer_lease(self.links.round_trip_max()).unwrap_or(plan)
    }

    /// The same load on a baseline: one node, without faults and emulated links.
    fn for_baseline(&self, name: &str, durability: Durability) -> Self {
        let mut swept_settings = self.swept_settings.clone();
        swept_settings.retain(|setting| *setting == Setting::Payload);
        Self {
            name: name.to_owned(),
            node_count: 1,
            coordinator: Coordinator::Together,
            group_count: 1,
            shard_count: None,
            sites: Vec::new(),
            conflicts: None,
            swept_settings,
            election_timeout: None,
            durability,
            link_spec: None,
            links: Links::default(),
            faults: Schedule::default(),
            checks_history: false,
            window: Window {
                warmup: self.window.warmup.min(BASELINE_WARMUP_MAX),
                measured: self.window.measured.min(BASELINE_DURATION_MAX),
                ..self.window
            },
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests;
