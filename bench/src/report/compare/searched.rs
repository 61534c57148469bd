//! Comparison of searches: the rates that they found, once for each algorithm.

use super::{Change, Diff, Direction, MIN_REPETITIONS, Subject, THROUGHPUT};
use crate::{
    report::{
        group::{THROUGHPUT_SCATTER, is_repetition},
        labels::placement_of,
        model::{Report, Run},
        number::{format_thousands, micros},
        search::{SearchResult, search_results},
    },
    statistics::{Estimate, median, student},
};

/// A search stops within 6% of the limit, and a failed full-length run takes off another 5%. Two
/// searches of the same system can therefore differ by this factor, however steady it is.
const SEARCH_RESOLUTION_FACTOR: f64 = 1.12;

/// The algorithms for which the first report found a rate within the bound, and the second none.
pub(super) fn lost_rates(first: &Report, second: &Report) -> Vec<String> {
    let descriptions =
        matching_searches(first, second).into_iter().filter_map(|(before, after)| {
            let (rate, None) = (before.rate?, after.rate) else {
                return None;
            };
            // Rates measured under different conditions are not comparable.
            comparable_run(first, second, before.algorithm)?;
            let (bound, old_rate) = (micros(after.bound_us as f64), format_thousands(rate));
            let description = match after.is_limit_unknown() {
                true => {
                    format!("a search could not measure whether any rate keeps p99 within {bound}")
                }
                false => format!("a search found no rate that keeps p99 within {bound}"),
            };
            let stop_reason = after.stop_reason().map(|stop_reason| format!("; {stop_reason}"));
            let stop_reason = stop_reason.unwrap_or_default();
            Some(format!("{}: {description}; it was {old_rate} /s{stop_reason}", after.algorithm))
        });
    descriptions.collect()
}

/// Adds the differences between the rates that were found.
pub(super) fn compare(first: &Report, second: &Report, alpha: f64, comparison: &mut Diff) {
    for (before, after) in matching_searches(first, second) {
        let Some(run) = comparable_run(first, second, before.algorithm) else {
            // The comparison of the runs already reports the differing settings.
            continue;
        };
        let bound = micros(before.bound_us as f64);
        let subject = format!("{}, {}, p99 within {bound}", run.title(), placement_of(run));
        match rate_change(&subject, &before, &after, alpha) {
            Some(difference) => comparison.differences.push(difference),
            None => {
                let (old_rate_text, new_rate_text) = (before.rate_text(), after.rate_text());
                let line = format!(
                    "{subject}: {old_rate_text} in the first, {new_rate_text} in the second"
                );
                comparison.left_out.push(line);
            }
        }
    }
}

/// The number of searched rates that are compared.
pub(super) fn count(first: &Report, second: &Report) -> usize {
    matching_searches(first, second).len()
}

/// Searches of both reports for the same algorithm and bound.
fn matching_searches<'a>(
    first: &'a Report,
    second: &'a Report,
) -> Vec<(SearchResult<'a>, SearchResult<'a>)> {
    let mut second_results = search_results(second);
    let pairs = search_results(first).into_iter().filter_map(|before| {
        let key = (before.algorithm, before.bound_us);
        let is_same = |after: &SearchResult<'_>| (after.algorithm, after.bound_us) == key;
        let index = second_results.iter().position(is_same)?;
        Some((before, second_results.swap_remove(index)))
    });
    pairs.collect()
}

/// A run of the variant, such as `raft:reads=lease`, under conditions that both reports have.
fn comparable_run<'a>(first: &'a Report, second: &Report, variant: &str) -> Option<&'a Run> {
    let mut runs = first.runs.iter().filter(|run| run.variant() == variant);
    runs.find(|first_run| second.runs.iter().any(|second_run| is_repetition(first_run, second_run)))
}

/// Returns `None` if a search found no rate, or stopped at a rate that could not be measured, so
/// that neither system is known to be better.
fn rate_change(
    subject: &str,
    before: &SearchResult<'_>,
    after: &SearchResult<'_>,
    alpha: f64,
) -> Option<Change> {
    let medians = [before.rate?, after.rate?];
    let rates_of = |search_result: &SearchResult<'_>| -> Vec<f64> {
        let searches = search_result.searches.iter();
        searches.filter_map(|search| search.rate).collect()
    };
    let (old_rates, new_rates) = (rates_of(before), rates_of(after));
    let has_enough_repetitions = old_rates.len().min(new_rates.len()) >= MIN_REPETITIONS;
    let ratio = student::ratio(&new_rates, &old_rates, alpha)
        .filter(|_| has_enough_repetitions)
        .unwrap_or(Estimate { value: medians[1] / medians[0], interval: None });
    let direction = direction_beyond_noise(&ratio);
    // A search that could not measure a rate may have stopped too low. Its true limit is still
    // below the next rate that failed.
    let conservative_rates = match direction {
        Some(Direction::Lower) => (after.max_possible_rates(), old_rates.clone()),
        Some(Direction::Higher) => (new_rates.clone(), before.max_possible_rates()),
        None => (new_rates.clone(), old_rates.clone()),
    };
    let conservative_ratio = median(&conservative_rates.0)? / median(&conservative_rates.1)?;
    let conservative_estimate = Estimate {
        value: conservative_ratio,
        interval: ratio.interval.map(|_| (conservative_ratio, conservative_ratio)),
    };
    let is_certain =
        direction.is_none() || direction_beyond_noise(&conservative_estimate) == direction;
    is_certain.then(|| Change {
        row_title: subject.to_owned(),
        metric: "highest rate",
        ratio,
        repetitions: (old_rates.len(), new_rates.len()),
        by_second: false,
        verdict: THROUGHPUT.verdict(direction),
        subject: Subject::Algorithm,
        medians: Some(medians.map(format_thousands)),
        loss: 1.0 - ratio.value,
        detectable_loss: Some(THROUGHPUT.loss_at(match ratio.interval {
            Some((_, high)) => SEARCH_RESOLUTION_FACTOR * high / ratio.value,
            None => THROUGHPUT_SCATTER,
        })),
    })
}

/// The side of 1 on which a ratio lies, if it differs by more than noise.
fn direction_beyond_noise(ratio: &Estimate) -> Option<Direction> {
    let (low, high, noise_margin) = match ratio.interval {
        Some((low, high)) => (low, high, SEARCH_RESOLUTION_FACTOR),
        None => (ratio.value, ratio.value, THROUGHPUT_SCATTER),
    };
    if low > noise_margin {
        Some(Direction::Higher)
    } else if high < 1.0 / noise_margin {
        Some(Direction::Lower)
    } else {
        None
    }
}
