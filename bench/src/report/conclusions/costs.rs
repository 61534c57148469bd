//! Which measured cost explains why one algorithm is behind another.

use crate::report::{
    group::{RunGroup, THROUGHPUT_SCATTER},
    missing::figure_or_nan,
    model::{Environment, Stages},
    number::{decimals, join_with_and, micros},
};

/// This many more retries per operation are worth mentioning.
pub(super) const MANY_RETRIES: f64 = 0.5;
/// Nodes that use this share of the machine's cores are limited by CPU time: the clients and the
/// kernel use much of the rest.
const CPU_BOUND_SHARE: f64 = 0.4;
/// A cause must account for this share of a gap, on a logarithmic scale.
const MIN_EXPLAINED_SHARE: f64 = 0.75;

/// A sentence about the costs in which `slower` exceeds `faster`. It names a cause only if that is
/// large enough to produce the gap.
pub(super) fn explanation(
    faster: &RunGroup<'_>,
    slower: &RunGroup<'_>,
    machine: &Environment,
) -> String {
    let pair = RankedPair { ahead: faster, behind: slower };
    let cause =
        pair.conflict_cause().or_else(|| pair.cpu_cause(machine)).or_else(|| pair.stage_cause());
    let slower_title = slower.first().title();
    let mut costs = Vec::from_iter(
        pair.describe_higher_count("messages", |group| group.cost(|cost| cost.messages)),
    );
    costs.extend(pair.describe_higher_count("syncs", |group| group.cost(|cost| cost.syncs)));
    if cause.is_none() {
        costs.extend(pair.describe_higher_count("retries", retries_per_operation));
        costs.extend(pair.clearly_higher_cost(cpu_us_per_operation).map(describe_cpu_time));
    }
    match (cause, join_with_and(&costs).as_str()) {
        (Some(cause), "") => format!("The likely cause: {slower_title} {cause}."),
        (Some(cause), costs) => {
            format!("The likely cause: {slower_title} {cause}, with {costs} per operation.")
        }
        (None, "") => "No measured cost explains the difference.".to_owned(),
        (None, costs) => {
            format!("The cause is not identified; per operation, {slower_title} needs {costs}.")
        }
    }
}

fn retries_per_operation(group: &RunGroup<'_>) -> f64 {
    // Older reports count only the aborts.
    group.median(|run| {
        run.per_operation.retries.unwrap_or(run.aborted as f64 / run.operations as f64)
    })
}

fn cpu_us_per_operation(group: &RunGroup<'_>) -> f64 {
    group.cost(|cost| cost.cpu_us)
}

fn describe_cpu_time((higher, lower): (f64, f64)) -> String {
    format!("{} of CPU time against {}", micros(higher), micros(lower))
}

struct RankedPair<'a> {
    ahead: &'a RunGroup<'a>,
    behind: &'a RunGroup<'a>,
}

impl RankedPair<'_> {
    /// A cost of the group behind and of the group ahead, if the first is clearly higher.
    fn clearly_higher_cost(&self, select: impl Fn(&RunGroup<'_>) -> f64) -> Option<(f64, f64)> {
        let (higher, lower) = (select(self.behind), select(self.ahead));
        (higher > THROUGHPUT_SCATTER * lower).then_some((higher, lower))
    }

    /// Whether a slowdown by this factor accounts for the gap. Open loops are ranked by their tails,
    /// which mean costs cannot explain.
    fn is_explained_by(&self, slowdown: f64) -> bool {
        let goodput_ratio = self.ahead.goodput() / self.behind.goodput();
        self.behind.first().rate.is_none() && slowdown >= goodput_ratio.powf(MIN_EXPLAINED_SHARE)
    }

    fn conflict_cause(&self) -> Option<String> {
        if self.behind.livelock_count() > 0 && self.behind.goodput() == 0.0 {
            return Some("retries without ever completing an operation".to_owned());
        }
        let (higher, lower) = self.clearly_higher_cost(retries_per_operation)?;
        self.is_explained_by((1.0 + higher) / (1.0 + lower)).then(|| {
            let (higher, lower) = (decimals(higher, 2), decimals(lower, 2));
            format!("retries {higher} times per operation against {lower}")
        })
    }

    fn cpu_cause(&self, machine: &Environment) -> Option<String> {
        let (higher, lower) = (cpu_us_per_operation(self.behind), cpu_us_per_operation(self.ahead));
        let busy_cores = higher * self.behind.goodput() / 1e6;
        // The cores of this machine do not limit nodes on other hosts.
        let is_local = self.behind.first().placement == "same host";
        let is_cpu_bound = is_local && busy_cores >= CPU_BOUND_SHARE * f64::from(machine.cores);
        (is_cpu_bound && self.is_explained_by(higher / lower))
            .then(|| format!("uses {}", describe_cpu_time((higher, lower))))
    }

    /// A stage of a write whose added time accounts for the gap. The time in the queue and the
    /// remainder are no candidates: in a closed loop they grow with any bottleneck.
    fn stage_cause(&self) -> Option<String> {
        type Stage = (&'static str, fn(&Stages) -> f64);
        const STAGES: [Stage; 2] =
            [("the disk", |stages| stages.sync), ("the state machine", |stages| stages.apply)];
        let latency =
            self.ahead.median(|run| figure_or_nan(&run.latency_us, |latency| latency.mean));
        let write_ratio = 1.0 - self.behind.first().read_ratio;
        STAGES.into_iter().find_map(|(name, select)| {
            let (higher, lower) = self.clearly_higher_cost(|group| {
                group.median(|run| figure_or_nan(&run.stages_us, select))
            })?;
            self.is_explained_by(1.0 + write_ratio * (higher - lower) / latency)
                .then(|| format!("waits {} for {name} against {}", micros(higher), micros(lower)))
        })
    }

    /// `10.00 messages against 0.21`.
    fn describe_higher_count(
        &self,
        name: &str,
        select: fn(&RunGroup<'_>) -> f64,
    ) -> Option<String> {
        let (higher, lower) = self.clearly_higher_cost(select)?;
        let (higher, lower) = (decimals(higher, 2), decimals(lower, 2));
        (higher != lower).then(|| format!("{higher} {name} against {lower}"))
    }
}
