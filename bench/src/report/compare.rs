//! Comparison of two reports: ratios with confidence intervals.

mod metric;
mod searched;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::compare::{Comparison, Difference};

use super::{
    group::{
        RunGroup, differ_only_in_client_distance, differ_only_in_round_trips, groups, is_repetition,
    },
    labels::{describe_setting, title_with_condition},
    layout::Layout,
    model::{Report, Run},
    number::percent,
};
use crate::{
    baseline::Baseline,
    statistics::{self, Estimate, student},
};
use metric::{METRICS, Metric, THROUGHPUT};

/// The probability that any interval of a comparison misses its true ratio. Half of the misses
/// are on the worse side, so at most 5 % of the comparisons without a change fail.
const ALPHA: f64 = 0.1;
/// Relative differences below this threshold are ignored.
const NEGLIGIBLE_CHANGE: f64 = 0.02;
/// With fewer repetitions on either side, the variance between runs is unknown. The interval is
/// then computed from per-second samples, and a difference counts only if it is too large to be
/// noise between two single runs.
const MIN_REPETITIONS: usize = 5;
/// If the ratio of the whole runs is more than this fraction outside the per-second interval, it is
/// reported instead of the per-second ratio.
const OUTLIER_MARGIN: f64 = 0.1;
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
#[non_exhaustive]
pub struct Change {
    /// The algorithm and its settings.
    pub row_title: String,
    /// Name of the metric.
    pub metric: &'static str,
    /// The second report's figure divided by the first's. With five repetitions it is the ratio of
    /// the geometric means, otherwise of the medians. Infinite for an outage that did not end, and
    /// for a figure that was zero.
    pub ratio: Estimate,
    /// Repetitions that measured it, in the first and in the second report.
    pub repetitions: (usize, usize),
    /// Whether the interval was computed from per-second samples, because there are too few
    /// repetitions. Such an interval does not cover the variation between runs.
    pub by_second: bool,
    /// The verdict.
    pub verdict: Call,
    /// The relative regression: 0.1 is 10 % worse, and a negative value is an improvement.
    pub loss: f64,
    /// The smallest `loss` that would have counted as worse; none if there is no such share.
    pub(crate) detectable_loss: Option<f64>,
    pub(crate) subject: Subject,
    /// The figure in the first and in the second report, with its unit.
    pub(crate) medians: Option<[String; 2]>,
}

impl Change {
    /// Whether the verdict is based only on the size of the difference, without support from an
    /// interval. This happens if only a few seconds of a run are much worse, or if all runs but one
    /// are.
    #[must_use]
    pub fn is_by_size(&self) -> bool {
        self.verdict != Call::Open && significant_direction(&self.ratio).is_none()
    }

    /// Whether one of our algorithms lost more than `loss_threshold`, with this verdict.
    pub(crate) fn exceeds(&self, loss_threshold: f64, verdict: Call) -> bool {
        self.subject == Subject::Algorithm && self.verdict == verdict && self.loss > loss_threshold
    }

    /// The loss in words: `raft, …: p99 is 12.0 % worse`.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { row_title, metric, loss, .. } = self;
        match &self.medians {
            Some([old, new]) if loss.is_infinite() => {
                format!("{row_title}: {metric} went from {old} to {new}")
            }
            _ => format!("{row_title}: {metric} is {:.1} % worse", 100.0 * loss),
        }
    }
}

/// What a row measured. Only our algorithms can fail a comparison: the others measure the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    Algorithm,
    Baseline(Baseline),
    ThirdParty,
}

impl Subject {
    fn of(run: &Run) -> Self {
        match Baseline::named(&run.algorithm) {
            Some(baseline) => Self::Baseline(baseline),
            None if run.system.is_some() => Self::ThirdParty,
            None => Self::Algorithm,
        }
    }
}

fn is_own_algorithm(group: &RunGroup<'_>) -> bool {
    Subject::of(group.first()) == Subject::Algorithm
}

fn title(group: &RunGroup<'_>) -> String {
    format!("{}, {}", title_with_condition(group.first()), describe_setting(group.first()))
}

/// The side of 1 on which a ratio certainly lies, if its interval shows that.
fn significant_direction(ratio: &Estimate) -> Option<Direction> {
    if ratio.value > 1.0 + NEGLIGIBLE_CHANGE && ratio.is_above(1.0 + NEGLIGIBLE_CHANGE) {
        Some(Direction::Higher)
    } else if ratio.value < 1.0 - NEGLIGIBLE_CHANGE && ratio.is_below(1.0 - NEGLIGIBLE_CHANGE) {
        Some(Direction::Lower)
    } else {
        None
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Higher,
    Lower,
}

impl Direction {
    fn of(old: f64, new: f64) -> Self {
        if new > old { Self::Higher } else { Self::Lower }
    }
}

/// A whole comparison.
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct Diff {
    /// In the order of the first report.
    pub differences: Vec<Change>,
    /// The results that could not be compared, each with the reason.
    pub left_out: Vec<String>,
    /// The rows of our algorithms that only the first report has.
    pub missing: Vec<String>,
}

impl Diff {
    /// Compares `second` with `first`.
    #[must_use]
    pub fn between(first: &Report, second: &Report) -> Self {
        Self::between_sections(first, second, 1)
    }

    /// Like [`between`](Self::between), for one of the `section_count` sections of two studies. The
    /// confidence then holds for all sections together.
    #[must_use]
    pub fn between_sections(first: &Report, second: &Report, section_count: usize) -> Self {
        let (first_groups, second_groups) = (groups(first), groups(second));
        let mut comparison = Self::default();
        let mut pairs = Vec::new();
        for first_group in &first_groups {
            let row_title = title(first_group);
            let counterpart = second_groups
                .iter()
                .find(|second_group| is_repetition(first_group.first(), second_group.first()));
            match counterpart {
                None => {
                    comparison.left_out.push(format!(
                        "{row_title}: {}",
                        unmatched_reason(first_group.first(), &second_groups)
                    ));
                    // The shares of a searched rate depend on the search, which is judged itself.
                    if is_own_algorithm(first_group) && first_group.first().rate_percent.is_none() {
                        comparison.missing.push(row_title);
                    }
                }
                Some(second_group)
                    if [first_group, second_group]
                        .iter()
                        .any(|g| !g.is_valid() || !g.is_safe()) =>
                {
                    comparison
                        .left_out
                        .push(format!("{row_title}: a run is invalid or broke a property"))
                }
                Some(second_group) if !is_same_rate(first_group, second_group) => {
                    let title = first_group.first().title();
                    let line = format!("{title}, shares of the searched rate: the rates differ");
                    if !comparison.left_out.contains(&line) {
                        comparison.left_out.push(line);
                    }
                }
                Some(second_group) => pairs.push((first_group, second_group)),
            }
        }
        let algorithm_pairs: Vec<_> = pairs
            .iter()
            .copied()
            .filter(|(first_group, _)| is_own_algorithm(first_group))
            .collect();
        let means_by_round = round_means(&algorithm_pairs);
        let row_count = (algorithm_pairs.len()
            + usize::from(means_by_round.is_some())
            + searched::count(first, second))
        .max(1)
            * section_count.max(1);
        for (first_group, second_group) in pairs {
            let row_title = title(first_group);
            for metric in &METRICS {
                let compare = |metric, row_count| {
                    compare_metric(&row_title, metric, first_group, second_group, row_count)
                };
                let parts = metric.measured_parts([first_group, second_group]);
                match compare(metric, row_count) {
                    // The parts are judged instead of the whole, and share its error rate.
                    Ok(Some(whole)) if !parts.is_empty() => {
                        comparison.differences.push(Change {
                            verdict: Call::Open,
                            detectable_loss: None,
                            ..whole
                        });
                        let changes =
                            parts.iter().flat_map(|part| compare(part, row_count * parts.len()));
                        comparison.differences.extend(changes.flatten());
                    }
                    Ok(change) => comparison.differences.extend(change),
                    Err(error) => {
                        comparison.left_out.push(format!("{row_title}, {}: {error}", metric.name))
                    }
                }
            }
        }
        comparison.differences.extend(
            means_by_round.and_then(|[before, after]| overall_change(&before, &after, row_count)),
        );
        for second_group in &second_groups {
            if !first_groups
                .iter()
                .any(|first_group| is_repetition(first_group.first(), second_group.first()))
            {
                comparison.left_out.push(format!("{}: only in the second", title(second_group)));
            }
        }
        searched::compare(first, second, THROUGHPUT.alpha(row_count), &mut comparison);
        // Baselines measure the machine. On their own, a "better" would be mistaken for a result
        // about the algorithms.
        let is_baseline = |difference: &Change| matches!(difference.subject, Subject::Baseline(_));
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
        let (first_groups, second_groups) = (groups(first), groups(second));
        let compared_groups =
            second_groups.iter().filter(|second_group| is_own_algorithm(second_group));
        let invalidated_groups = compared_groups.filter(|second_group| {
            let was_better = |first_group: &&RunGroup<'_>| match second_group.is_safe() {
                true => !second_group.is_valid() && first_group.is_valid() && first_group.is_safe(),
                // This applies even if the first run was invalid.
                false => first_group.is_safe(),
            };
            let mut better_groups = first_groups.iter().filter(was_better);
            better_groups
                .any(|first_group| is_repetition(first_group.first(), second_group.first()))
        });
        let describe =
            |group: &RunGroup<'_>| format!("{}: {}", title(group), invalid_reason(group));
        let lost_rates = searched::lost_rates(first, second);
        invalidated_groups.map(describe).chain(lost_rates).collect()
    }

    /// The differences that are certainly worse by more than `loss_threshold`, such as 0.05. Baselines and
    /// other systems are ignored, because they measure the machine.
    pub fn worse_by(&self, loss_threshold: f64) -> impl Iterator<Item = &Change> {
        self.differences.iter().filter(move |change| change.exceeds(loss_threshold, Call::Worse))
    }

    /// The differences that appear worse by more than `loss_threshold`, but may be noise.
    pub fn unresolved(&self, loss_threshold: f64) -> impl Iterator<Item = &Change> {
        self.differences.iter().filter(move |change| change.exceeds(loss_threshold, Call::Open))
    }

    /// The baselines that are better or worse than before.
    fn changed_baselines(&self) -> Vec<&str> {
        let mut baseline_names = Vec::new();
        for difference in &self.differences {
            if let Subject::Baseline(baseline) = difference.subject
                && difference.verdict != Call::Open
                && !baseline_names.contains(&baseline.name())
            {
                baseline_names.push(baseline.name());
            }
        }
        baseline_names
    }

    /// The comparison as a table for a terminal.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = String::new();
        for changes in self.differences.chunk_by(|a, b| a.row_title == b.row_title) {
            let header = [
                "metric",
                "first",
                "second",
                "second ÷ first",
                "interval",
                "runs",
                "detects",
                "verdict",
            ];
            let table = Layout::new(
                header.map(String::from).into(),
                1,
                changes.iter().map(table_row).collect(),
            );
            text.push_str(&format!("{}\n{}", changes[0].row_title, table.render()));
        }
        if !self.is_empty() {
            text.push_str("detects: the smallest measured loss that would have counted as worse\n");
        }
        if self
            .differences
            .iter()
            .any(|change| change.ratio.interval.is_some() && !change.by_second)
        {
            text.push_str("intervals: 90 % for all figures of the algorithms together; they do not cover a change of the machine between the reports\n");
        }
        if self.differences.iter().any(|difference| difference.by_second) {
            text.push_str(
                "* from the seconds of the runs: it says nothing about how runs differ among themselves, so only large \
                 differences count; --repeat 5 shows smaller ones\n",
            );
        }
        if self.differences.iter().any(Change::is_by_size) {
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

/// A row of the table.
fn table_row(change: &Change) -> Vec<String> {
    let Change { ratio, repetitions: (runs_before, runs_after), .. } = change;
    let star = if change.by_second { " *" } else { "" };
    let interval = ratio.interval.map(|(low, high)| format!("{low:.3} – {high:.3}{star}"));
    let is_unchanged = !change.by_second
        && ratio.is_above(1.0 - NEGLIGIBLE_CHANGE)
        && ratio.is_below(1.0 + NEGLIGIBLE_CHANGE);
    let verdict = match change.verdict {
        Call::Worse => "worse",
        Call::Better => "better",
        Call::Open if is_unchanged => "unchanged",
        Call::Open => "not resolved",
    };
    let dagger = if change.is_by_size() { " †" } else { "" };
    let [old, new] = change.medians.clone().unwrap_or_default();
    vec![
        change.metric.to_owned(),
        old,
        new,
        format!("{:.3}", ratio.value),
        interval.unwrap_or_else(|| "–".to_owned()),
        format!("{runs_before}, {runs_after}"),
        change.detectable_loss.map_or_else(|| "–".to_owned(), percent),
        format!("{verdict}{dagger}"),
    ]
}

/// Why a run of the first report has no counterpart among the groups of the second.
fn unmatched_reason(run: &Run, second_groups: &[RunGroup<'_>]) -> String {
    if second_groups.iter().any(|group| differ_only_in_round_trips(run, group.first())) {
        return "the round-trip times between the regions differ".to_owned();
    }
    if second_groups.iter().any(|group| differ_only_in_client_distance(run, group.first())) {
        return "the clients were at different distances from the nodes".to_owned();
    }
    let differs_in_load =
        |other: &&Run| is_repetition(&Run { load: other.load.clone(), ..run.clone() }, other);
    match second_groups.iter().map(RunGroup::first).find(differs_in_load) {
        Some(other) => format!(
            "the loads differ ({}); measure both with the same flags and release",
            run.load.differences(&other.load).join(", ")
        ),
        None => "only in the first".to_owned(),
    }
}

/// For both reports, the geometric mean of all throughputs in each round. A round is one sample,
/// because its runs share the state of the machine. None without several rows of equal length.
fn round_means(pairs: &[(&RunGroup<'_>, &RunGroup<'_>)]) -> Option<[Vec<f64>; 2]> {
    let means_by_round = |groups: Vec<&RunGroup<'_>>| {
        let round_count = groups.get(1)?.runs.len();
        let mean = |round: usize| {
            let log_throughputs = groups.iter().map(|group| group.runs[round].throughput_ops.ln());
            (log_throughputs.sum::<f64>() / groups.len() as f64).exp()
        };
        let is_complete = groups.iter().all(|group| group.runs.len() == round_count);
        (is_complete && round_count >= MIN_REPETITIONS)
            .then(|| (0..round_count).map(mean).collect())
    };
    let (before, after) = pairs.iter().copied().unzip();
    Some([means_by_round(before)?, means_by_round(after)?])
}

/// The change of the [`round_means`]. It resolves a loss in shared code that is within the noise of
/// each single row.
fn overall_change(before: &[f64], after: &[f64], row_count: usize) -> Option<Change> {
    let ratio = student::ratio(after, before, THROUGHPUT.alpha(row_count))?;
    Some(Change {
        row_title: "all algorithms, geometric mean".to_owned(),
        metric: THROUGHPUT.name,
        ratio,
        repetitions: (before.len(), after.len()),
        by_second: false,
        verdict: THROUGHPUT.verdict(significant_direction(&ratio)),
        loss: 1.0 - ratio.value,
        detectable_loss: Some(THROUGHPUT.loss_at(THROUGHPUT.significant_factor(&ratio))),
        subject: Subject::Algorithm,
        medians: Some(
            [statistics::median(before)?, statistics::median(after)?].map(THROUGHPUT.format),
        ),
    })
}

/// Whether all runs of both groups had the same rate. Runs at a fraction of a searched rate may
/// not, and their latencies are then not comparable.
fn is_same_rate(a: &RunGroup<'_>, b: &RunGroup<'_>) -> bool {
    let rates = a.runs.iter().chain(&b.runs).map(|run| run.rate);
    let mut rates = rates.map(|rate| rate.map(f64::to_bits));
    let first_rate = rates.next();
    rates.all(|rate| Some(rate) == first_rate)
}

/// Why a group is invalid. A safety violation takes precedence.
fn invalid_reason(group: &RunGroup<'_>) -> String {
    let mut checks = group.runs.iter().filter_map(|run| run.check.as_ref());
    if let Some(check) = checks.find(|check| check.is_broken()) {
        return format!("not {}: {}", check.kind, check.detail);
    }
    let invalid_runs = group.runs.iter().filter(|run| !run.verdict.valid);
    let mut reasons = invalid_runs.flat_map(|run| run.verdict.reasons.iter());
    reasons.next().cloned().unwrap_or_default()
}

/// Returns `None` if the metric is zero in both reports, such as syncs in memory, or if service
/// resumed in neither. `row_count` is the number of rows that the comparison judges.
fn compare_metric(
    row_title: &str,
    metric: &Metric,
    first_group: &RunGroup<'_>,
    second_group: &RunGroup<'_>,
    row_count: usize,
) -> Result<Option<Change>, String> {
    let (before, after) = (first_group.samples(metric.select), second_group.samples(metric.select));
    let medians = [&before, &after].map(|samples| statistics::median(samples));
    let mean = |samples: &[f64]| samples.iter().sum::<f64>() / samples.len() as f64;
    let (old, new) = match medians {
        [None, None] => return Err("measured in neither".to_owned()),
        [None, _] => return Err("not measured in the first".to_owned()),
        [_, None] => return Err("not measured in the second".to_owned()),
        // Failures in a minority of the runs leave the medians at zero, and must still be shown.
        [Some(0.0), Some(0.0)] => (mean(&before), mean(&after)),
        [Some(old), Some(new)] => (old, new),
    };
    let overall_ratio = new / old;
    if overall_ratio.is_nan() {
        return Ok(None);
    }
    let mut ratio = Estimate { value: overall_ratio, interval: None };
    let has_enough_repetitions = before.len() >= MIN_REPETITIONS && after.len() >= MIN_REPETITIONS;
    if has_enough_repetitions {
        ratio = student::ratio(&after, &before, metric.alpha(row_count)).unwrap_or(ratio);
    } else {
        // An interval resampled from two or three medians would claim too much certainty.
        let per_second_ratio = metric.ratio_of_seconds(first_group, second_group);
        ratio.interval = per_second_ratio.and_then(|per_second_ratio| per_second_ratio.interval);
        // The per-second ratio is the better estimate if it agrees with the whole runs. Otherwise
        // the runs show an effect that most seconds do not.
        if let Some((per_second_ratio, (low, high))) = per_second_ratio.zip(ratio.interval)
            && (low * (1.0 - OUTLIER_MARGIN)..=high * (1.0 + OUTLIER_MARGIN)).contains(&ratio.value)
        {
            ratio.value = per_second_ratio.value;
        }
    }
    let significant_change = significant_direction(&ratio)
        .filter(|_| has_enough_repetitions && (new - old).abs() > metric.negligible_difference);
    let direction = significant_change.or_else(|| {
        let direction = Direction::of(old, new);
        let is_large = metric.is_large_difference(
            old,
            new,
            if has_enough_repetitions { 1 } else { row_count },
        ) && (!has_enough_repetitions
            || metric.most_pairs_differ_widely(&before, &after, direction));
        is_large.then(|| {
            ratio.value = overall_ratio;
            direction
        })
    });
    let verdict = metric.verdict(direction);
    let loss = if metric.is_higher_better { 1.0 - ratio.value } else { ratio.value - 1.0 };
    Ok(Some(Change {
        row_title: row_title.to_owned(),
        metric: metric.name,
        ratio,
        repetitions: (before.len(), after.len()),
        by_second: !has_enough_repetitions && ratio.interval.is_some(),
        verdict,
        loss,
        detectable_loss: metric.detectable_loss(&before, &after, &ratio, row_count),
        subject: Subject::of(first_group.first()),
        medians: Some([old, new].map(metric.format)),
    }))
}

#[cfg(test)]
mod tests;
