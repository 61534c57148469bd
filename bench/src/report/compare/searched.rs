//! Comparison of searches: the rates that they found, once for each algorithm.

use super::{Change, Diff, REPETITIONS, Side, Subject, THROUGHPUT};
use crate::{
    report::{
        group::{THROUGHPUT_SCATTER, is_same},
        model::{Report, Run},
        number::{grouped, micros},
        search::{Found, found},
        table::place_of,
    },
    statistics::{Estimate, median, student},
};

/// A search stops within 6% of the limit, and a failed full-length run takes off another 5%. Two
/// searches of the same system can therefore differ by this factor, however steady it is.
const RESOLUTION: f64 = 1.12;

/// The algorithms for which the first report found a rate within the bound, and the second none.
pub(super) fn lost_rates(first: &Report, second: &Report) -> Vec<String> {
    let lost = pairs(first, second)
        .into_iter()
        .filter_map(|(before, after)| {
            let (rate, None) = (before.rate?, after.rate) else {
                return None;
            };
            // Rates measured under different conditions are not comparable.
            common(first, second, before.algorithm)?;
            let (bound, was) = (micros(after.bound_us as f64), grouped(rate));
            let what = match after.is_open() {
                true => {
                    format!("a search could not measure whether any rate keeps p99 within {bound}")
                }
                false => format!("a search found no rate that keeps p99 within {bound}"),
            };
            let ending = after.ending().map(|ending| format!("; {ending}"));
            let ending = ending.unwrap_or_default();
            Some(format!(
                "{}: {what}; it was {was} /s{ending}",
                after.algorithm
            ))
        });
    lost.collect()
}

/// Adds the differences between the rates that were found.
pub(super) fn compare(first: &Report, second: &Report, alpha: f64, comparison: &mut Diff) {
    for (before, after) in pairs(first, second) {
        let Some(run) = common(first, second, before.algorithm) else {
            // The comparison of the runs already reports the differing settings.
            continue;
        };
        let bound = micros(before.bound_us as f64);
        let what = format!("{}, {}, p99 within {bound}", run.title(), place_of(run));
        match difference(&what, &before, &after, alpha) {
            Some(difference) => comparison.differences.push(difference),
            None => {
                let (was, is) = (before.rate_text(), after.rate_text());
                let line = format!("{what}: {was} in the first, {is} in the second");
                comparison.left_out.push(line);
            }
        }
    }
}

/// The number of searched rates that are compared.
pub(super) fn count(first: &Report, second: &Report) -> usize {
    pairs(first, second).len()
}

/// Searches of both reports for the same algorithm and bound.
fn pairs<'a>(first: &'a Report, second: &'a Report) -> Vec<(Found<'a>, Found<'a>)> {
    let mut theirs = found(second);
    let pairs = found(first).into_iter().filter_map(|before| {
        let key = (before.algorithm, before.bound_us);
        let is_same = |after: &Found<'_>| (after.algorithm, after.bound_us) == key;
        let at = theirs.iter().position(is_same)?;
        Some((before, theirs.swap_remove(at)))
    });
    pairs.collect()
}

/// A run of the algorithm under conditions that both reports have.
fn common<'a>(first: &'a Report, second: &Report, algorithm: &str) -> Option<&'a Run> {
    let mut runs = first.runs.iter().filter(|run| run.algorithm == algorithm);
    runs.find(|a| second.runs.iter().any(|b| is_same(a, b)))
}

/// Returns `None` if a search found no rate, or stopped at a rate that could not be measured, so
/// that neither system is known to be better.
fn difference(what: &str, before: &Found<'_>, after: &Found<'_>, alpha: f64) -> Option<Change> {
    let medians = [before.rate?, after.rate?];
    let rates = |found: &Found<'_>| -> Vec<f64> {
        let searches = found.searches.iter();
        searches.filter_map(|search| search.rate).collect()
    };
    let (was, is) = (rates(before), rates(after));
    let repeated = was.len().min(is.len()) >= REPETITIONS;
    let ratio = student::ratio(&is, &was, alpha)
        .filter(|_| repeated)
        .unwrap_or(Estimate {
            value: medians[1] / medians[0],
            interval: None,
        });
    let side = side_of(&ratio);
    // A search that could not measure a rate may have stopped too low. Its true limit is still
    // below the next rate that failed.
    let at_best = match side {
        Some(Side::Less) => (after.most_possible(), was.clone()),
        Some(Side::More) => (is.clone(), before.most_possible()),
        None => (is.clone(), was.clone()),
    };
    let value = median(&at_best.0)? / median(&at_best.1)?;
    let at_best = Estimate {
        value,
        interval: ratio.interval.map(|_| (value, value)),
    };
    let is_certain = side.is_none() || side_of(&at_best) == side;
    is_certain.then(|| Change {
        what: what.to_owned(),
        metric: "highest rate",
        ratio,
        repetitions: (was.len(), is.len()),
        by_second: false,
        call: THROUGHPUT.call(side),
        subject: Subject::Algorithm,
        medians: Some(medians.map(grouped)),
        loss: 1.0 - ratio.value,
    })
}

/// The side of 1 on which a ratio lies, if it differs by more than noise.
fn side_of(ratio: &Estimate) -> Option<Side> {
    let (low, high, by_chance) = match ratio.interval {
        Some((low, high)) => (low, high, RESOLUTION),
        None => (ratio.value, ratio.value, THROUGHPUT_SCATTER),
    };
    if low > by_chance {
        Some(Side::More)
    } else if high < 1.0 / by_chance {
        Some(Side::Less)
    } else {
        None
    }
}
