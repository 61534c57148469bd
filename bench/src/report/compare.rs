//! Comparison of two reports: ratios with confidence intervals.

mod metric;
mod searched;

use super::{
    group::{Group, groups, is_same},
    model::Report,
    table::setting,
};
use crate::{
    baseline::Baseline,
    statistics::{self, Estimate},
};
use comfy_table::{Cell, CellAlignment, Table, presets};
use metric::{METRICS, Metric};

/// The confidence level of the intervals. It is high because many metrics are compared together.
const CONFIDENCE: f64 = 0.99;
/// Relative differences below this threshold are ignored.
const NEGLIGIBLE: f64 = 0.02;
/// With fewer repetitions on either side, the variance between runs is unknown. The interval is
/// then computed from per-second samples, and a difference counts only if it is too large to be
/// noise between two single runs.
const REPETITIONS: usize = 5;
/// If the ratio of the whole runs is more than this fraction outside the per-second interval, it is
/// reported instead of the per-second ratio.
const FAR: f64 = 0.1;
/// Seed of the resampling, so that a comparison can be repeated.
const SEED: u64 = 1;

/// Verdict on a difference.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// The whole interval lies on the worse side.
    Worse,
    /// The whole interval lies on the better side.
    Better,
    /// Inconclusive: the interval shows no relevant difference, or there is no interval, and the
    /// difference is not large enough to count without one.
    Open,
}

/// One metric that both reports measured.
#[derive(Clone, PartialEq, Debug)]
pub struct Difference {
    /// The algorithm and its settings.
    pub what: String,
    /// Name of the metric.
    pub metric: &'static str,
    /// The second report's median divided by the first's: of the runs, or of their per-second
    /// samples if those agree. Infinite for an outage that did not end.
    pub ratio: Estimate,
    /// Repetitions that measured it, in the first and in the second report.
    pub repetitions: (usize, usize),
    /// Whether the interval was computed from per-second samples, because there are too few
    /// repetitions. Such an interval does not cover the variation between runs.
    pub by_second: bool,
    /// The verdict.
    pub call: Call,
    /// The relative regression: 0.1 is 10 % worse, and a negative value is an improvement.
    pub loss: f64,
}

impl Difference {
    /// Whether the verdict is based only on the size of the difference, without support from an
    /// interval. This happens if only a few seconds of a run are much worse, or if all runs but one
    /// are.
    #[must_use]
    pub fn is_by_size(&self) -> bool {
        self.call != Call::Open && side(&self.ratio).is_none()
    }

    /// The name of the algorithm or baseline.
    fn name(&self) -> &str {
        // Every title starts with the algorithm's name.
        let end = self.what.find(',').unwrap_or(self.what.len());
        &self.what[..end]
    }
}

/// Whether this is one of our algorithms, and not a baseline or another system measured by `peers`.
fn is_ours(name: &str) -> bool {
    Baseline::named(name).is_none() && name != "etcd"
}

/// The side of 1 on which a ratio certainly lies, if its interval shows that.
fn side(ratio: &Estimate) -> Option<Side> {
    if ratio.value > 1.0 + NEGLIGIBLE && ratio.is_above(1.0 + NEGLIGIBLE) {
        Some(Side::More)
    } else if ratio.value < 1.0 - NEGLIGIBLE && ratio.is_below(1.0 - NEGLIGIBLE) {
        Some(Side::Less)
    } else {
        None
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    More,
    Less,
}

impl Side {
    fn of(was: f64, is: f64) -> Self {
        if is > was { Self::More } else { Self::Less }
    }
}

/// A whole comparison.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Comparison {
    /// In the order of the first report.
    pub differences: Vec<Difference>,
    /// The results that could not be compared, each with the reason.
    pub left_out: Vec<String>,
}

impl Comparison {
    /// Compares `second` with `first`.
    #[must_use]
    pub fn between(first: &Report, second: &Report) -> Self {
        let (ours, theirs) = (groups(first), groups(second));
        let mut comparison = Self::default();
        for a in &ours {
            let what = format!("{}, {}", a.first().title(), setting(a.first()));
            let same = theirs.iter().find(|b| is_same(a.first(), b.first()));
            match same {
                None => comparison
                    .left_out
                    .push(format!("{what}: only in the first")),
                Some(b) if [a, b].iter().any(|g| !g.is_valid() || !g.is_safe()) => comparison
                    .left_out
                    .push(format!("{what}: a run is invalid or broke a property")),
                Some(b) if !is_same_rate(a, b) => {
                    let title = a.first().title();
                    let line = format!("{title}, shares of the searched rate: the rates differ");
                    if !comparison.left_out.contains(&line) {
                        comparison.left_out.push(line);
                    }
                }
                Some(b) => {
                    for metric in &METRICS {
                        match difference(&what, metric, a, b) {
                            Ok(found) => comparison.differences.extend(found),
                            Err(why) => {
                                let left_out = format!("{what}, {}: {why}", metric.name);
                                comparison.left_out.push(left_out);
                            }
                        }
                    }
                }
            }
        }
        for b in &theirs {
            if !ours.iter().any(|a| is_same(a.first(), b.first())) {
                let (run, setting) = (b.first(), setting(b.first()));
                let left_out = format!("{}, {setting}: only in the second", run.title());
                comparison.left_out.push(left_out);
            }
        }
        searched::compare(first, second, &mut comparison);
        // Baselines measure the machine. On their own, a "better" would be mistaken for a result
        // about the algorithms.
        let is_baseline = |difference: &Difference| Baseline::named(difference.name()).is_some();
        let mut runs = first.runs.iter().chain(&second.runs);
        if !comparison.is_empty()
            && comparison.differences.iter().all(is_baseline)
            && runs.any(|run| !run.is_baseline())
        {
            comparison.differences.clear();
            let line = "baselines: no algorithm ran with the same settings in both reports";
            comparison.left_out.push(line.to_owned());
        }
        comparison
    }

    /// Whether the reports have no comparable results. An empty comparison must not pass as a
    /// success.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.differences.is_empty()
    }

    /// Regressions that no figure captures: runs that became invalid or newly violate a safety
    /// property, and searches that no longer find a rate. Baselines and other systems are ignored,
    /// because they measure the machine.
    #[must_use]
    pub fn invalidated(first: &Report, second: &Report) -> Vec<String> {
        let (ours, theirs) = (groups(first), groups(second));
        let compared = theirs.iter().filter(|b| is_ours(&b.first().algorithm));
        let spoilt = compared.filter(|b| {
            let was_better = |a: &&Group<'_>| match b.is_safe() {
                true => !b.is_valid() && a.is_valid() && a.is_safe(),
                // This applies even if the first run was invalid.
                false => a.is_safe(),
            };
            let mut before = ours.iter().filter(was_better);
            before.any(|a| is_same(a.first(), b.first()))
        });
        let named = |group: &Group<'_>| {
            let run = group.first();
            format!("{}, {}: {}", run.title(), setting(run), reason(group))
        };
        let lost = searched::lost_rates(first, second);
        spoilt.map(named).chain(lost).collect()
    }

    /// The differences that are certainly worse by more than `share`, such as 0.05. Baselines and
    /// other systems are ignored, because they measure the machine.
    pub fn worse_by(&self, share: f64) -> impl Iterator<Item = &Difference> {
        self.differences
            .iter()
            .filter(move |difference| difference.call == Call::Worse && difference.loss > share)
            .filter(|difference| is_ours(difference.name()))
    }

    /// The baselines that are better or worse than before.
    fn changed_baselines(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for difference in &self.differences {
            let name = difference.name();
            let is_new = Baseline::named(name).is_some() && !names.contains(&name);
            if difference.call != Call::Open && is_new {
                names.push(name);
            }
        }
        names
    }

    /// The comparison as a table for a terminal.
    #[must_use]
    pub fn render(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header([
            "what",
            "metric",
            "second ÷ first",
            "99 % interval within a session",
            "runs",
            "",
        ]);
        let mut before = "";
        for difference in &self.differences {
            let same = difference.what == before;
            before = &difference.what;
            let interval = match difference.ratio.interval {
                None => "–".to_owned(),
                Some((low, high)) => {
                    let star = if difference.by_second { " *" } else { "" };
                    format!("{low:.3} – {high:.3}{star}")
                }
            };
            let call = match difference.call {
                Call::Worse => "worse",
                Call::Better => "better",
                Call::Open => "",
            };
            let dagger = if difference.is_by_size() { " †" } else { "" };
            let (a, b) = difference.repetitions;
            table.add_row([
                Cell::new(if same { "" } else { &difference.what }),
                Cell::new(difference.metric),
                Cell::new(format!("{:.3}", difference.ratio.value))
                    .set_alignment(CellAlignment::Right),
                Cell::new(interval).set_alignment(CellAlignment::Right),
                Cell::new(format!("{a}, {b}")),
                Cell::new(format!("{call}{dagger}")),
            ]);
        }
        let mut text = match self.is_empty() {
            true => String::new(),
            false => format!("{table}\n"),
        };
        if self
            .differences
            .iter()
            .any(|difference| difference.by_second)
        {
            text.push_str(
                "* from the seconds of the runs: it says nothing about how runs differ among themselves, so only large \
                 differences count; --repeat 5 shows smaller ones\n",
            );
        }
        if self.differences.iter().any(Difference::is_by_size) {
            text.push_str(
                "† by the whole runs: a difference of this size counts although the interval does not show it, as \
                 after a stall\n",
            );
        }
        let baselines = self.changed_baselines();
        if !baselines.is_empty() {
            text.push_str(&format!(
                "baselines differ too ({}): they run no protocol, so part of every difference may \
                 come from the machine, or from the transport and the clients that all runs share\n",
                baselines.join(", ")
            ));
        }
        for line in &self.left_out {
            text.push_str(&format!("not compared: {line}\n"));
        }
        text
    }
}

/// Whether all runs of both groups had the same rate. Runs at a fraction of a searched rate may
/// not, and their latencies are then not comparable.
fn is_same_rate(a: &Group<'_>, b: &Group<'_>) -> bool {
    let rates = a.runs.iter().chain(&b.runs).map(|run| run.rate);
    let mut rates = rates.map(|rate| rate.map(f64::to_bits));
    let first = rates.next();
    rates.all(|rate| Some(rate) == first)
}

/// Why a group is invalid. A safety violation takes precedence.
fn reason(group: &Group<'_>) -> String {
    let mut checks = group.runs.iter().filter_map(|run| run.check.as_ref());
    if let Some(check) = checks.find(|check| check.is_broken()) {
        return format!("not {}: {}", check.kind, check.detail);
    }
    let invalid = group.runs.iter().filter(|run| !run.verdict.valid);
    let mut reasons = invalid.flat_map(|run| run.verdict.reasons.iter());
    reasons.next().cloned().unwrap_or_default()
}

/// Returns `None` if the metric is zero in both reports, such as syncs in memory, or if service
/// resumed in neither.
fn difference(
    what: &str,
    metric: &Metric,
    a: &Group<'_>,
    b: &Group<'_>,
) -> Result<Option<Difference>, String> {
    let (before, after) = (a.samples(metric.of), b.samples(metric.of));
    let medians = [&before, &after].map(|samples| statistics::median(samples));
    let (was, is) = match medians {
        [None, None] => return Err("measured in neither".to_owned()),
        [None, _] => return Err("not measured in the first".to_owned()),
        [_, None] => return Err("not measured in the second".to_owned()),
        [Some(0.0), Some(0.0)] => return Ok(None),
        [Some(0.0), Some(now)] => return Err(format!("0 in the first, {now} in the second")),
        [Some(was), Some(is)] => (was, is),
    };
    let ratio = statistics::ratio(&after, &before, CONFIDENCE, SEED);
    let Some(mut ratio) = ratio.filter(|ratio| !ratio.value.is_nan()) else {
        return Ok(None);
    };
    let whole = ratio.value;
    let repeated = before.len() >= REPETITIONS && after.len() >= REPETITIONS;
    if !repeated {
        // An interval resampled from two or three medians would claim too much certainty.
        let seconds = metric.ratio_of_seconds(a, b);
        ratio.interval = seconds.and_then(|seconds| seconds.interval);
        // The per-second ratio is the better estimate if it agrees with the whole runs. Otherwise
        // the runs show an effect that most seconds do not.
        if let Some((seconds, (low, high))) = seconds.zip(ratio.interval)
            && (low * (1.0 - FAR)..=high * (1.0 + FAR)).contains(&ratio.value)
        {
            ratio.value = seconds.value;
        }
    }
    let certain = side(&ratio).filter(|_| repeated);
    let side = certain.or_else(|| {
        let side = Side::of(was, is);
        let large = metric.is_large(was, is)
            && (!repeated || metric.is_mostly_large(&before, &after, side));
        large.then(|| {
            ratio.value = whole;
            side
        })
    });
    let call = match side {
        None => Call::Open,
        Some(side) if (side == Side::More) == metric.gain => Call::Better,
        Some(_) => Call::Worse,
    };
    let loss = if metric.gain {
        1.0 - ratio.value
    } else {
        ratio.value - 1.0
    };
    Ok(Some(Difference {
        what: what.to_owned(),
        metric: metric.name,
        ratio,
        repetitions: (before.len(), after.len()),
        by_second: !repeated && ratio.interval.is_some(),
        call,
        loss,
    }))
}

#[cfg(test)]
mod tests;
