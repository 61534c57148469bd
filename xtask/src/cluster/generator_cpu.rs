//! The load generator's CPU time, and whether the generator limited a run.

use super::{costs::Costs, plan::Plan};
use crate::proc;
use bench::report::{
    environment::cores,
    model::{GeneratorCpu, Run},
};
use std::time::{Duration, Instant};

/// A machine is saturated from this utilization on. Interrupts and the disk's kernel threads take
/// the rest, and are charged to no process of ours.
pub(super) const SATURATED_UTILIZATION: f64 = 0.8;

/// The CPU time of this process up to one moment.
pub(super) struct CpuSample {
    taken_at: Instant,
    cpu_time: Option<Duration>,
}

impl CpuSample {
    pub(super) async fn now() -> Self {
        let usage = proc::usage(std::process::id()).await;
        Self { taken_at: Instant::now(), cpu_time: usage.ok().map(|usage| usage.cpu_time) }
    }

    /// The number of cores that this process has kept busy since this sample.
    pub(super) async fn cores_since(&self) -> Option<f64> {
        let cpu_time = Self::now().await.cpu_time?.checked_sub(self.cpu_time?)?;
        Some(cpu_time.div_duration_f64(self.taken_at.elapsed()))
    }

    /// The generator's usage since this sample, given the nodes' costs then and now.
    pub(super) async fn usage_since(
        &self,
        plan: &Plan,
        before: &Costs,
        after: &Costs,
    ) -> Option<GeneratorCpu> {
        let generator_cores = self.cores_since().await?;
        let node_time = after.usage.cpu_time.checked_sub(before.usage.cpu_time)?;
        if plan.has_remote_clients()
            || before.missing.usage
            || after.missing.usage
            || node_time.is_zero()
        {
            return None;
        }
        let elapsed = self.taken_at.elapsed();
        Some(assess(generator_cores, node_time.div_duration_f64(elapsed), plan.is_local(), cores()))
    }
}

fn assess(
    generator_cores: f64,
    node_cores: f64,
    are_nodes_local: bool,
    machine_cores: u32,
) -> GeneratorCpu {
    let local_node_cores = if are_nodes_local { node_cores } else { 0.0 };
    let utilization = (generator_cores + local_node_cores) / f64::from(machine_cores);
    let mut usage = GeneratorCpu::default();
    usage.cores = generator_cores;
    usage.share = generator_cores / (generator_cores + node_cores);
    usage.is_limit = utilization >= SATURATED_UTILIZATION && generator_cores > local_node_cores;
    usage
}

/// A warning if the generator limited the run. Baselines exist to show that limit.
pub(super) fn warning(run: &Run) -> Option<String> {
    (run.generator_cpu?.is_limit && !run.is_baseline()).then(|| {
        "load generator: it used most of a saturated machine, so the nodes may be able to do more; \
         use more cores, or more machines for clients in --hosts"
            .to_owned()
    })
}

/// A warning if local nodes with their own uplinks stand for separate machines, but have used up the cores that they share.
/// The answer of `study size` recognizes it by its first word.
pub(super) fn shared_cores_warning(run: &Run, machine_cores: u32) -> Option<String> {
    run.link.as_ref().filter(|link| link.contains("uplink"))?;
    // The generator's share is of its own and the nodes' CPU time together.
    let used_cores = run.generator_cpu.map(|cpu| cpu.cores / cpu.share)?;
    (used_cores >= SATURATED_UTILIZATION * f64::from(machine_cores)).then(|| {
        "saturated: nodes and clients used up the cores that they share, so the uplinks may allow more; \
         use more cores, or a slower uplink"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_on_uplinks_is_marked_if_it_saturates_the_shared_cores() {
        let is_marked = |link: &str, node_cores, machine_cores| {
            let mut run = Run::default();
            run.link = Some(link.to_owned());
            run.generator_cpu = Some(assess(0.2, node_cores, true, machine_cores));
            shared_cores_warning(&run, machine_cores).is_some()
        };
        assert!(is_marked("uplink=10Mbit", 1.6, 2));
        assert!(!is_marked("uplink=10Mbit", 0.8, 2));
        assert!(!is_marked("uplink=10Mbit", 1.6, 8));
        assert!(!is_marked("delay=1ms", 1.6, 2));
    }

    #[test]
    fn the_generator_is_the_limit_if_it_uses_most_of_a_saturated_machine() {
        assert_eq!(assess(0.5, 1.5, true, 2).share, 0.25);
        assert!(assess(1.1, 0.8, true, 2).is_limit);
        assert!(assess(1.9, 6.0, false, 2).is_limit);
        assert!(!assess(0.5, 1.5, true, 2).is_limit, "the nodes use more");
        assert!(!assess(1.1, 0.8, true, 8).is_limit, "cores are idle");
        assert!(!assess(1.1, 0.8, false, 2).is_limit, "the nodes are elsewhere");
    }
}
