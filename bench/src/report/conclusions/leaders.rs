//! Which algorithm leads among those that did the same work, and whether that exceeds the noise.

use crate::report::{
    group::{MIN_REPETITIONS, RunGroup, THROUGHPUT_SCATTER},
    number::{format_factor, format_rate, join_with_and, micros, percent},
    search::SearchResult,
};

/// The figure by which a group is ranked, with its unit.
pub(super) fn ranking_figure(group: &RunGroup<'_>) -> String {
    match (group.first().rate, group.incomplete_share()) {
        (None, None) => match group.site_latency() {
            Some(latency) => format!("{} as the mean of the sites", micros(latency)),
            None => format!("{} operations/s", format_rate(group.goodput())),
        },
        (Some(_), None) => {
            format!("a p99 of {}", micros(group.response_time(|latency| latency.p99)))
        }
        (_, Some(incomplete_share)) => {
            format!("{} of its operations not completed", percent(incomplete_share))
        }
    }
}

/// `raft (54 182 operations/s, p50 890 µs)`.
fn describe_group(group: &RunGroup<'_>) -> String {
    let p50 = match group.percentile(0.5, |run| Some(run.latency_us), |latency| latency.p50) {
        _ if group.goodput() == 0.0 || group.site_latency().is_some() => String::new(),
        p50 => format!(", p50 {p50}"),
    };
    format!("{} ({}{p50})", group.first().title(), ranking_figure(group))
}

/// How many times better `faster` is; none if the two figures have no ratio.
fn ratio(faster: &RunGroup<'_>, slower: &RunGroup<'_>) -> Option<f64> {
    let p99 = |group: &RunGroup<'_>| group.response_time(|latency| latency.p99);
    let ratio = match (faster.first().rate, slower.incomplete_share()) {
        (None, None) => match slower.site_latency() {
            Some(latency) => latency / faster.site_latency()?,
            None => faster.goodput() / slower.goodput(),
        },
        (Some(_), None) => p99(slower) / p99(faster),
        (_, Some(_)) => return None,
    };
    ratio.is_normal().then_some(ratio)
}

/// `ranked_groups` has at least one group, the best first. None if there is nothing to compare.
pub(super) fn sentence(ranked_groups: &[&RunGroup<'_>]) -> Option<String> {
    let best_group = ranked_groups[0];
    if ranked_groups.iter().all(|group| group.goodput() == 0.0) {
        let names: Vec<_> = ranked_groups.iter().map(|group| group.first().title()).collect();
        return Some(format!("{} completed no operation.", join_with_and(&names)));
    }
    let (tied_groups, slower_groups) = ranked_groups
        .split_at(ranked_groups.partition_point(|group| group.rank == best_group.rank));
    let mut text = match (tied_groups, slower_groups) {
        ([_], []) => return None,
        ([_], _) => format!("{} leads.", describe_group(best_group)),
        _ => tie_sentence(tied_groups),
    };
    // A leader with noisy runs may be ahead of nobody, so name only pairs that are resolved.
    let winner = slower_groups
        .first()
        .and_then(|runner_up| tied_groups.iter().find(|group| group.is_ahead_of(runner_up)));
    let Some(winner) = winner else {
        return Some(text);
    };
    let runner_up = slower_groups[0];
    let slowest = slower_groups[1..].iter().copied().rfind(|group| winner.is_ahead_of(group));
    let describe_margin = |other: &RunGroup<'_>| match ratio(winner, other) {
        Some(ratio) => format!(
            "{} by a factor of {}",
            describe_group(other),
            format_factor(ratio).trim_end_matches('×')
        ),
        None => describe_group(other),
    };
    let margins: Vec<_> = [runner_up].into_iter().chain(slowest).map(describe_margin).collect();
    let subject = if tied_groups.len() == 1 { "It".to_owned() } else { winner.first().title() };
    // Without repetitions the noise was not measured, and the ranks rest on its usual size.
    let noise_phrase = match winner.runs.len().min(runner_up.runs.len()) {
        1 => "the usual noise of single runs",
        _ => "the noise between the repetitions",
    };
    text.push_str(&format!(
        " {subject} beats {}, which exceeds {noise_phrase}.",
        join_with_and(&margins)
    ));
    Some(text)
}

fn tie_sentence(tied_groups: &[&RunGroup<'_>]) -> String {
    let names: Vec<_> = tied_groups.iter().map(|group| describe_group(group)).collect();
    let gap_phrase =
        ratio(tied_groups[0], tied_groups[tied_groups.len() - 1]).map(|ratio| match ratio < 2.0 {
            true => format!(" of {}", percent(ratio - 1.0)),
            false => format!(" of {}", format_factor(ratio)),
        });
    let remedy = match tied_groups.iter().any(|group| group.runs.len() < MIN_REPETITIONS) {
        true => format!(" (--repeat {MIN_REPETITIONS} resolves smaller differences)"),
        false => String::new(),
    };
    format!(
        "The order of {} is not resolved: their difference{} is within the noise{remedy}.",
        join_with_and(&names),
        gap_phrase.unwrap_or_default()
    )
}

/// The same for the two highest rates that searches found, as a sentence with a space in front.
pub(super) fn search_lead_sentence(first: &SearchResult<'_>, second: &SearchResult<'_>) -> String {
    let Some((best_rate, runner_up_rate)) = first.rate.zip(second.rate) else {
        return String::new();
    };
    if second.is_limit_unknown() {
        return format!(
            " The limit of {} was not reached, so the order is unknown.",
            second.algorithm
        );
    }
    match best_rate > THROUGHPUT_SCATTER * runner_up_rate && first.range.0 > second.range.1 {
        true => format!(
            " {} leads by {}, which exceeds the noise.",
            first.algorithm,
            format_factor(best_rate / runner_up_rate)
        ),
        false => " The order of the first two is not resolved.".to_owned(),
    }
}
