//! The machines of a run with `--hosts`: their CPU use, and whether a machine, the clients' link or
//! their distance explains the result.

use super::{
    generator_cpu::SATURATED_UTILIZATION,
    hosts::{Host, Hosts},
    load::remote::{self, Summary},
    plan::Plan,
};
use crate::proc::CpuTicks;
use bench::report::model::{GeneratorCpu, HostFigures, MachineUsage, Run};
use futures_util::future::join_all;
use std::{sync::Arc, time::Duration};

/// A shorter round trip is that of a local network, where clients belong.
const DISTANT_ROUND_TRIP_US: u64 = 2_000;
/// From this share of the median service time on, the clients' distance explains it.
const DISTANCE_SHARE_MIN: f64 = 0.25;
/// A shorter wait between clients and nodes is that of sockets and threads, and not of a full link.
const LINK_QUEUE_MIN_US: f64 = 5_000.0;
/// If nodes and clients together keep fewer cores busy, they are not short of CPU time, whatever else
/// their machines do.
const BUSY_CORES_MIN: f64 = 0.5;

/// The CPU time of every machine of a run, up to one moment. Empty if the nodes run on this machine.
pub(super) struct MachineSample(Vec<(MachineUsage, Option<CpuTicks>)>);

impl MachineSample {
    pub(super) async fn now(plan: &Plan, hosts: &Hosts) -> Self {
        let generators = remote::placements(plan, hosts);
        let sample = async |(host, has_nodes): (&Arc<Host>, bool)| {
            let has_clients = generators.iter().any(|(other, _)| Arc::ptr_eq(host, other));
            (machine(host.address().to_string(), has_nodes, has_clients), host.cpu_ticks().await)
        };
        let node_hosts = hosts.for_nodes().take(plan.process_count().into());
        let client_hosts = hosts.for_clients().take(plan.client_hosts.len());
        let all = node_hosts.map(|host| (host, true)).chain(client_hosts.map(|host| (host, false)));
        let has_local_clients = !plan.is_local() && !plan.has_remote_clients();
        let here = has_local_clients
            .then(|| (machine("this machine".to_owned(), false, true), CpuTicks::here()));
        let mut machines = join_all(all.map(sample)).await;
        machines.extend(here);
        Self(machines)
    }

    /// The use of each machine since an `earlier` sample of the same run.
    pub(super) fn usage_since(self, earlier: &Self) -> Vec<MachineUsage> {
        let mut machines = Vec::new();
        for ((mut machine, ticks), (_, earlier_ticks)) in self.0.into_iter().zip(&earlier.0) {
            machine.cpu_share = ticks.and_then(|ticks| ticks.busy_share_since((*earlier_ticks)?));
            machines.push(machine);
        }
        machines
    }
}

fn machine(name: String, has_nodes: bool, has_clients: bool) -> MachineUsage {
    let mut machine = MachineUsage::default();
    machine.name = name;
    machine.has_nodes = has_nodes;
    machine.has_clients = has_clients;
    machine
}

/// What was observed around a run with `--hosts`.
pub(super) struct HostObservations {
    pub(super) machines: Vec<MachineUsage>,
    pub(super) node_round_trip: Option<Duration>,
    /// From this machine, if the clients ran here.
    pub(super) local_round_trip: Option<Duration>,
    /// From the generators, if they ran elsewhere.
    pub(super) summaries: Vec<Summary>,
}

impl HostObservations {
    /// Adds the figures and their warnings to a run.
    pub(super) fn add_to(self, run: &mut Run) {
        let to_micros = |time: Duration| time.as_micros() as u64;
        // The clients of a site share a machine with their node, so their probes time only its load.
        let distant_summaries = self.summaries.iter().filter(|_| run.sites.is_empty());
        let remote_round_trip = distant_summaries.map(|summary| summary.round_trip).max();
        let mut hosts = HostFigures::default();
        hosts.node_round_trip_us = self.node_round_trip.filter(|_| run.nodes > 1).map(to_micros);
        hosts.client_round_trip_us = self.local_round_trip.or(remote_round_trip).map(to_micros);
        hosts.machines = self.machines;
        let node_cores = run.per_operation.cpu_us * run.throughput_ops / 1e6;
        if !self.summaries.is_empty() {
            let pauses = self.summaries.iter().filter_map(|summary| summary.pauses);
            run.pauses = pauses.max_by(|a, b| a.total_ms.total_cmp(&b.total_ms));
            let cores: Option<f64> = self.summaries.iter().map(|summary| summary.cores).sum();
            run.generator_cpu = cores.filter(|_| node_cores > 0.0).map(|cores| {
                let mut usage = GeneratorCpu::default();
                usage.cores = cores;
                usage.share = cores / (cores + node_cores);
                usage
            });
        }
        let is_idle = run.generator_cpu.is_some_and(|cpu| cpu.cores + node_cores < BUSY_CORES_MIN);
        if let Some(machine) = busiest_saturated(&mut hosts.machines).filter(|_| !is_idle) {
            machine.is_limit = true;
            if let Some(cpu) = &mut run.generator_cpu {
                cpu.is_limit |= machine.has_clients && (!machine.has_nodes || cpu.share > 0.5);
            }
        } else {
            hosts.is_client_link_limit = queues_outside_nodes(run, &hosts);
        }
        let warnings = warnings(run, &hosts);
        run.verdict.reasons.extend(warnings);
        run.hosts = Some(hosts);
    }
}

fn busiest_saturated(machines: &mut [MachineUsage]) -> Option<&mut MachineUsage> {
    let share = |machine: &MachineUsage| machine.cpu_share.unwrap_or(0.0);
    let busiest = machines.iter_mut().max_by(|a, b| share(a).total_cmp(&share(b)));
    busiest.filter(|machine| share(machine) >= SATURATED_UTILIZATION)
}

/// Whether operations spent most of their time neither in a node nor on an idle link to it. Faults,
/// retries and redirects from sites take such time too, so runs with them are not judged.
fn queues_outside_nodes(run: &Run, hosts: &HostFigures) -> bool {
    let stages = run.stages_us;
    let node_us = stages.queue + stages.sync + stages.network + stages.apply;
    let has_retries = run.per_operation.retries.is_some_and(|retries| retries > 0.5);
    let is_plain =
        run.faults.is_empty() && run.sites.is_empty() && run.link.is_none() && !has_retries;
    hosts.client_round_trip_us.is_some_and(|round_trip_us| {
        let queue_us = run.service_us.mean - node_us - round_trip_us as f64;
        is_plain && node_us > 0.0 && queue_us >= LINK_QUEUE_MIN_US.max(run.service_us.mean / 2.0)
    })
}

/// They have no numbers, so that reports show each once for all runs.
fn warnings(run: &Run, hosts: &HostFigures) -> Vec<String> {
    const REMEDY: &str = "add a machine near the nodes to --hosts, as clients=HOST";
    let mut warnings = Vec::new();
    let is_distant = hosts.client_round_trip_us.is_some_and(|round_trip_us| {
        round_trip_us >= DISTANT_ROUND_TRIP_US
            && round_trip_us as f64 >= DISTANCE_SHARE_MIN * run.service_us.p50 as f64
    });
    if is_distant {
        // The clients of a checked run stay on this machine.
        let remedy = if run.check.is_some() { "run this command near the nodes" } else { REMEDY };
        warnings.push(format!(
            "distance: the round trip from the clients to the nodes is a large part of the latency; {remedy}"
        ));
    }
    if hosts.is_client_link_limit {
        warnings.push(format!(
            "link: operations queued between the clients and the nodes while no CPU was the limit, so the \
             nodes may be able to do more; {REMEDY}"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run whose operations take 1 ms in the nodes, from clients on one machine of their own.
    fn judged(service_ms: u64, round_trip_ms: u64, client_cpu: f64, rate: f64) -> Run {
        let mut run = Run::default();
        run.nodes = 3;
        run.throughput_ops = rate;
        run.per_operation.cpu_us = 20.0;
        run.stages_us.sync = 1_000.0;
        run.service_us.p50 = service_ms * 1_000;
        run.service_us.mean = run.service_us.p50 as f64;
        let mut machines =
            vec![machine("db".into(), true, false), machine("load".into(), false, true)];
        machines[0].cpu_share = Some(0.3);
        machines[1].cpu_share = Some(client_cpu);
        let mut cpu = GeneratorCpu::default();
        cpu.cores = rate * 1e-5;
        run.generator_cpu = Some(cpu);
        let observations = HostObservations {
            machines,
            node_round_trip: None,
            local_round_trip: Some(Duration::from_millis(round_trip_ms)),
            summaries: Vec::new(),
        };
        observations.add_to(&mut run);
        run
    }

    fn warning_kinds(run: &Run) -> Vec<&str> {
        run.verdict.reasons.iter().filter_map(|reason| reason.split(':').next()).collect()
    }

    #[test]
    fn the_clients_distance_link_and_cpu_are_told_apart() {
        assert_eq!(warning_kinds(&judged(2, 0, 0.1, 1e3)), [""; 0]);
        assert_eq!(warning_kinds(&judged(43, 40, 0.1, 25.0)), ["distance"]);
        assert_eq!(warning_kinds(&judged(300, 0, 0.1, 700.0)), ["link"]);
        assert_eq!(warning_kinds(&judged(300, 0, 1.0, 700.0)), ["link"], "other programs are busy");
        let saturated = judged(30, 0, 0.95, 1e5);
        assert_eq!(warning_kinds(&saturated), [""; 0]);
        assert!(saturated.generator_cpu.is_some_and(|cpu| cpu.is_limit));
        let machines = saturated.hosts.expect("it was added").machines;
        assert_eq!([machines[0].is_limit, machines[1].is_limit], [false, true]);
    }

    #[test]
    fn a_machine_that_waits_for_its_disk_is_idle() {
        let [before, after] = ["cpu  10 0 10 50 0 0 0 0 9 0", "cpu  30 0 15 100 25 0 0 0 99 0"]
            .map(|line| CpuTicks::parse(line).expect("a line of /proc/stat"));
        assert_eq!(after.busy_share_since(before), Some(0.25));
        assert_eq!(after.busy_share_since(after), None);
    }
}
