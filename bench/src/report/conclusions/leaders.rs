//! Which algorithm leads among those that did the same work, and whether that exceeds the noise.

use super::costs;
use crate::report::{
    group::{Group, REPETITIONS, THROUGHPUT_SCATTER},
    model::Environment,
    number::{factor, listed, micros, percent, rate},
    search::SearchResult,
};

/// The figure by which a group is ranked, with its unit.
pub(super) fn headline(group: &Group<'_>) -> String {
    match (group.first().rate, group.lost_share()) {
        (None, _) => format!("{} operations/s", rate(group.goodput())),
        (Some(_), None) => format!("a p99 of {}", micros(group.response(|latency| latency.p99))),
        (Some(_), Some(lost)) => format!("{} of its operations not completed", percent(lost)),
    }
}

/// `raft (54 182 operations/s, p50 890 µs)`.
fn described(group: &Group<'_>) -> String {
    let p50 = match group.percentile(0.5, |run| Some(run.latency_us), |latency| latency.p50) {
        _ if group.goodput() == 0.0 => String::new(),
        p50 => format!(", p50 {p50}"),
    };
    format!("{} ({}{p50})", group.first().title(), headline(group))
}

/// How many times better `faster` is; none if the two figures have no ratio.
fn ratio(faster: &Group<'_>, slower: &Group<'_>) -> Option<f64> {
    let p99 = |group: &Group<'_>| group.response(|latency| latency.p99);
    let ratio = match (faster.first().rate, slower.lost_share()) {
        (None, _) => faster.goodput() / slower.goodput(),
        (Some(_), None) => p99(slower) / p99(faster),
        (Some(_), Some(_)) => return None,
    };
    ratio.is_normal().then_some(ratio)
}

/// `ranked` has at least one group, the best first. `with_explanation`: whether to name the cause as well.
pub(super) fn sentence(
    ranked: &[&Group<'_>],
    environment: &Environment,
    with_explanation: bool,
) -> String {
    let best = ranked[0];
    if ranked.iter().all(|group| group.goodput() == 0.0) {
        let names: Vec<_> = ranked.iter().map(|group| group.first().title()).collect();
        return format!("{} completed no operation.", listed(&names));
    }
    let (tied, slower) = ranked.split_at(ranked.partition_point(|group| group.rank == best.rank));
    let mut text = match (tied, slower) {
        ([_], []) => {
            return format!(
                "{} has no rival under the same conditions.",
                described(best)
            );
        }
        ([_], _) => format!("{} leads.", described(best)),
        _ => tie(tied),
    };
    // A leader with noisy runs may be ahead of nobody, so name only pairs that are resolved.
    let winner = slower
        .first()
        .and_then(|next| tied.iter().find(|group| group.is_ahead_of(next)));
    let Some(winner) = winner else {
        return text;
    };
    let next = slower[0];
    let last = slower[1..]
        .iter()
        .copied()
        .rfind(|group| winner.is_ahead_of(group));
    let margin = |other: &Group<'_>| match ratio(winner, other) {
        Some(ratio) => format!(
            "{} by a factor of {}",
            described(other),
            factor(ratio).trim_end_matches('×')
        ),
        None => described(other),
    };
    let margins: Vec<_> = [next].into_iter().chain(last).map(margin).collect();
    let subject = if tied.len() == 1 {
        "It".to_owned()
    } else {
        winner.first().title()
    };
    // Without repetitions the noise was not measured, and the ranks rest on its usual size.
    let noise = match winner.runs.len().min(next.runs.len()) {
        1 => "the usual noise of single runs",
        _ => "the noise between the repetitions",
    };
    text.push_str(&format!(
        " {subject} beats {}, which exceeds {noise}.",
        listed(&margins)
    ));
    if with_explanation {
        text.push(' ');
        text.push_str(&costs::explanation(
            winner,
            last.unwrap_or(next),
            environment,
        ));
    }
    text
}

fn tie(tied: &[&Group<'_>]) -> String {
    let names: Vec<_> = tied.iter().map(|group| described(group)).collect();
    let gap = ratio(tied[0], tied[tied.len() - 1]).map(|ratio| match ratio < 2.0 {
        true => format!(" of {}", percent(ratio - 1.0)),
        false => format!(" of {}", factor(ratio)),
    });
    let remedy = match tied.iter().any(|group| group.runs.len() < REPETITIONS) {
        true => format!(" (--repeat {REPETITIONS} resolves smaller differences)"),
        false => String::new(),
    };
    format!(
        "The order of {} is not resolved: their difference{} is within the noise{remedy}.",
        listed(&names),
        gap.unwrap_or_default()
    )
}

/// The same for the two highest rates that searches found, as a sentence with a space in front.
pub(super) fn of_searches(first: &SearchResult<'_>, second: &SearchResult<'_>) -> String {
    let Some((best, next)) = first.rate.zip(second.rate) else {
        return String::new();
    };
    if second.is_open() {
        return format!(
            " The limit of {} was not reached, so the order is unknown.",
            second.algorithm
        );
    }
    match best > THROUGHPUT_SCATTER * next && first.range.0 > second.range.1 {
        true => format!(
            " {} leads by {}, which exceeds the noise.",
            first.algorithm,
            factor(best / next)
        ),
        false => " The order of the first two is not resolved.".to_owned(),
    }
}
