//! Which measured cost explains why one algorithm is behind another.

use crate::report::{
    caveats::MANY_ABORTS,
    group::{Group, THROUGHPUT_SCATTER},
    missing::figure,
    model::{Environment, PerOperation, Run, Stages},
    number::{decimals, listed, micros, percent},
};

/// This many more retries per operation matter more than any other cost.
pub(super) const MANY_RETRIES: f64 = 0.5;
/// Nodes that use this share of the machine's cores are limited by CPU time: the clients and the
/// kernel use much of the rest.
const CPU_BOUND: f64 = 0.4;

/// A sentence about the cost in which `behind` exceeds `ahead`.
pub(super) fn explanation(ahead: &Group<'_>, behind: &Group<'_>, machine: &Environment) -> String {
    let pair = Pair { ahead, behind };
    let cause = pair
        .conflicts()
        .or_else(|| pair.cpu(machine))
        .or_else(|| pair.stage());
    let name = behind.first().title();
    match (cause, pair.counts()) {
        (Some(cause), None) => format!("The likely cause: {name} {cause}."),
        (Some(cause), Some(counts)) => {
            format!("The likely cause: {name} {cause}, with {counts} per operation.")
        }
        (None, Some(counts)) => format!("The likely cause: {name} needs {counts} per operation."),
        (None, None) => "No measured cost explains the difference.".to_owned(),
    }
}

struct Pair<'a> {
    ahead: &'a Group<'a>,
    behind: &'a Group<'a>,
}

impl Pair<'_> {
    /// A cost of the group behind and of the group ahead, if the first is clearly higher.
    fn higher(&self, of: impl Fn(&Group<'_>) -> f64) -> Option<(f64, f64)> {
        let (more, less) = (of(self.behind), of(self.ahead));
        (more > THROUGHPUT_SCATTER * less).then_some((more, less))
    }

    fn conflicts(&self) -> Option<String> {
        if self.behind.livelocks() > 0 && self.behind.goodput() == 0.0 {
            return Some("retries without ever completing an operation".to_owned());
        }
        let retries = self.higher(|group| group.detail(|run| run.per_operation.retries));
        if let Some((more, less)) = retries.filter(|(more, less)| more - less >= MANY_RETRIES) {
            let (more, less) = (decimals(more, 1), decimals(less, 1));
            return Some(format!("retries {more} times per operation against {less}"));
        }
        let aborts = self.higher(|group| group.median(Run::abort_share));
        let (more, less) = aborts.filter(|(more, less)| more - less >= MANY_ABORTS)?;
        let (more, less) = (percent(more), percent(less));
        Some(format!("aborts {more} of its transactions against {less}"))
    }

    fn cpu(&self, machine: &Environment) -> Option<String> {
        let (more, less) = self.higher(|group| group.cost(|cost| cost.cpu_us))?;
        let busy_cores = more * self.behind.goodput() / 1e6;
        (busy_cores >= CPU_BOUND * f64::from(machine.cores)).then(|| {
            let (more, less) = (micros(more), micros(less));
            format!("uses {more} of CPU time against {less}")
        })
    }

    /// The stage of a write that adds the most time, if it accounts for half of the added latency.
    fn stage(&self) -> Option<String> {
        type Stage = (&'static str, fn(&Stages) -> f64);
        const STAGES: [Stage; 4] = [
            ("in the node's queue", |stages| stages.queue),
            ("for the disk", |stages| stages.sync),
            ("for other nodes", |stages| stages.network),
            ("for the state machine", |stages| stages.apply),
        ];
        let longer = STAGES.into_iter().filter_map(|(name, of)| {
            let times = self.higher(|group| group.median(|run| figure(&run.stages_us, of)))?;
            Some((name, times.0, times.1))
        });
        let (name, more, less) = longer.max_by(|a, b| (a.1 - a.2).total_cmp(&(b.1 - b.2)))?;
        let mean = |group: &Group<'_>| group.median(|run| figure(&run.latency_us, |l| l.mean));
        (more - less >= (mean(self.behind) - mean(self.ahead)) / 2.0)
            .then(|| format!("waits {} {name} against {}", micros(more), micros(less)))
    }

    /// `10.00 messages against 0.21 and 1.20 syncs against 0.05`.
    fn counts(&self) -> Option<String> {
        type Count = (&'static str, fn(&PerOperation) -> f64);
        const COUNTS: [Count; 2] = [
            ("messages", |cost| cost.messages),
            ("syncs", |cost| cost.syncs),
        ];
        let higher = COUNTS.into_iter().filter_map(|(name, of)| {
            let (more, less) = self.higher(|group| group.cost(of))?;
            Some(format!(
                "{} {name} against {}",
                decimals(more, 2),
                decimals(less, 2)
            ))
        });
        let higher: Vec<_> = higher.collect();
        (!higher.is_empty()).then(|| listed(&higher))
    }
}
