//! The sentences that open a report. Each is computed from the runs.

mod leaders;
#[cfg(test)]
mod tests;

use super::{
    caveats::COLD_KEY_WARNING_SHARE,
    conditions::{self, printable},
    group::{Family, RunGroup, TAIL_SCATTER, cohorts, groups},
    model::{Report, Run, Setting},
    number::{decimals, format_factor, format_rate, join_with_and, micros, percent},
    search::search_results,
    sites::{OperationKind, SiteRow},
    summary,
    sweep::{Panel, Sweep},
};

/// This many more retries per operation are worth mentioning.
const MANY_RETRIES: f64 = 0.5;

impl Report {
    /// Summarizes the runs in a few sentences: which algorithm leads, by how much, whether that
    /// exceeds the noise, and which figures need care. Empty if the table says everything.
    #[must_use]
    pub fn conclusions(&self) -> Vec<String> {
        from_groups(self, &groups(self))
    }
}

/// The conclusions of a report whose runs are already grouped.
pub(super) fn from_groups(report: &Report, groups: &[RunGroup<'_>]) -> Vec<String> {
    let mut sentences = Vec::from_iter(safety_violation_sentence(groups));
    sentences.extend(search_sentences(report));
    let sweep = Sweep::of(groups);
    for cohort in cohorts(groups) {
        let ranked_groups: Vec<_> = cohort.into_iter().filter(|g| g.rank.is_some()).collect();
        let Some(first_group) = ranked_groups.first() else {
            continue;
        };
        // A sweep is summarized by its two ends and by the trend between them.
        let (is_lowest, is_highest) =
            sweep.as_ref().map_or((true, true), |s| s.is_at_extremes(first_group));
        let scope =
            scope_prefix(groups, first_group, &conditions::label(groups, first_group, None));
        // After a fault the outage is the main result.
        let mut cohort_sentences = Vec::new();
        if is_highest {
            cohort_sentences.extend(outage_sentences(&ranked_groups));
        }
        if is_lowest || is_highest {
            cohort_sentences.extend(leaders::sentence(&ranked_groups));
        }
        if is_highest && !first_group.first().regions.is_empty() {
            cohort_sentences.extend(region_sentences(&ranked_groups));
        }
        sentences.extend(cohort_sentences.iter().map(|sentence| format!("{scope}{sentence}")));
    }
    if let Some(sweep) = &sweep {
        sentences.extend(sweep.panels.iter().filter_map(|panel| trend_sentence(sweep, panel)));
    }
    sentences.extend(livelock_sentence(groups));
    sentences.extend(mixed_families_sentence(groups));
    sentences.extend(cold_keys_sentence(groups));
    // Overload is the subject of a sweep of rates, not a defect of it.
    let sweeps_rates = sweep.as_ref().is_some_and(|sweep| sweep.axis == Setting::Rate);
    let is_overloaded = |group: &RunGroup<'_>| sweeps_rates && group.is_overloaded();
    let overloaded_names = selected_names(groups, |g| is_unranked(g) && is_overloaded(g));
    sentences.extend(overloaded_names.map(|names| format!("Overloaded: {names}.")));
    let invalid_names = selected_names(groups, |g| is_unranked(g) && !is_overloaded(g));
    sentences.extend(
        invalid_names.map(|names| format!("Not ranked because of an invalid run: {names}.")),
    );
    if sentences.is_empty() && groups.iter().all(|group| group.first().is_baseline()) {
        sentences.push("No algorithm was measured, so there is nothing to compare.".to_owned());
    }
    sentences
}

/// Says which rows a sentence is about: `Replication, 5 nodes: `.
fn scope_prefix(groups: &[RunGroup<'_>], group: &RunGroup<'_>, label: &str) -> String {
    match (Family::are_mixed(groups), label.is_empty()) {
        (true, true) => format!("{}: ", group.family.title()),
        (true, false) => format!("{}, {label}: ", group.family.title()),
        (false, true) => String::new(),
        (false, false) => format!("With {label}: "),
    }
}

fn has_figures(group: &RunGroup<'_>) -> bool {
    group.is_safe() && group.is_valid() && !group.first().is_baseline() && group.goodput() > 0.0
}

/// The conditions that tell a group from other rows with its title; empty if there are none.
fn qualifier(groups: &[RunGroup<'_>], group: &RunGroup<'_>) -> String {
    let title = group.first().title();
    let same_title_groups = groups.iter().filter(|other| other.first().title() == title);
    match same_title_groups.count() {
        1 => String::new(),
        _ => conditions::label(groups, group, None),
    }
}

fn qualified_title(title: String, qualifier: &str) -> String {
    match qualifier {
        "" => title,
        _ => format!("{title} ({qualifier})"),
    }
}

fn group_name(groups: &[RunGroup<'_>], group: &RunGroup<'_>) -> String {
    qualified_title(group.first().title(), &qualifier(groups, group))
}

/// The groups for which `is_selected` holds, with each title once; none if there is no such group.
fn selected_names(
    groups: &[RunGroup<'_>],
    is_selected: impl Fn(&RunGroup<'_>) -> bool,
) -> Option<String> {
    let mut titles: Vec<(String, Vec<String>)> = Vec::new();
    for group in groups.iter().filter(|group| is_selected(group)) {
        let (title, qualifier) = (group.first().title(), qualifier(groups, group));
        match titles.iter_mut().find(|(existing, _)| *existing == title) {
            Some((_, qualifiers)) => qualifiers.push(qualifier),
            None => titles.push((title, vec![qualifier])),
        }
    }
    let names = titles
        .into_iter()
        .map(|(title, qualifiers)| qualified_title(title, &qualifiers.join("; ")));
    let names: Vec<_> = names.collect();
    (!names.is_empty()).then(|| join_with_and(&names))
}

fn safety_violation_sentence(groups: &[RunGroup<'_>]) -> Option<String> {
    let names = selected_names(groups, |group| !group.is_safe())?;
    Some(format!("{names} violated a safety property; the figures are withheld."))
}

fn is_unranked(group: &RunGroup<'_>) -> bool {
    group.is_safe() && !group.is_valid() && !group.first().is_baseline()
}

fn mixed_families_sentence(groups: &[RunGroup<'_>]) -> Option<String> {
    Family::are_mixed(groups).then(|| {
        "Replication and atomic commit answer different questions, so they are ranked apart: \
         replication keeps copies of the same data and needs a majority, while atomic commit \
         changes different data together and needs every participant."
            .to_owned()
    })
}

fn cold_keys_sentence(groups: &[RunGroup<'_>]) -> Option<String> {
    let shares = groups.iter().filter(|group| has_figures(group));
    let shares = shares.map(|group| (group, group.median(Run::cold_key_share)));
    let high_shares = shares.filter(|(_, share)| *share >= COLD_KEY_WARNING_SHARE);
    let (group, share) = high_shares.max_by(|a, b| a.1.total_cmp(&b.1))?;
    Some(format!(
        "{} pays an extra round trip for a cold key, whose version it must read before it writes: an \
         estimated {} of its writes. Fewer --keys reduce that share.",
        group_name(groups, group),
        percent(share)
    ))
}

fn livelock_sentence(groups: &[RunGroup<'_>]) -> Option<String> {
    let names = selected_names(groups, |group| group.is_safe() && group.livelock_count() > 0)?;
    Some(format!("Livelock: {names} kept retrying while almost no operation completed."))
}

fn search_sentences(report: &Report) -> Vec<String> {
    let results = search_results(report);
    let family_of =
        |algorithm: &str| Family::of_algorithm(algorithm.split([':', ',']).next().unwrap_or(""));
    let family_sentence = |target_family: Family| {
        let family_results: Vec<_> =
            results.iter().filter(|f| family_of(f.algorithm) == target_family).collect();
        let rates: Vec<_> = family_results
            .iter()
            .map(|result| format!("{} {}", result.algorithm, result.rate_text()))
            .collect();
        let bound = micros(family_results.first()?.bound_us as f64);
        let lead_sentence = match family_results[..] {
            [first, second, ..] => leaders::search_lead_sentence(first, second),
            _ => String::new(),
        };
        Some(format!(
            "{}, highest rate per second with p99 within {bound}: {}.{lead_sentence}",
            target_family.title(),
            rates.join("; ")
        ))
    };
    Family::ALL.into_iter().filter_map(family_sentence).collect()
}

/// Whether a fault left the clients of a run without an outage. Even then its measured outage lasts while
/// one operation ends and the next completes.
fn is_uninterrupted(run: &Run, fault_index: usize) -> bool {
    let fault = &run.faults[fault_index];
    run.operations == run.attempts()
        && fault.in_doubt.is_none_or(|in_doubt| in_doubt.transactions == 0)
        && fault.effective_outage_ms() * 1e3 <= 2.0 * run.service_us.p50 as f64
}

/// One sentence for each fault that interrupted service, with the shortest outage first. Other
/// faults get none: they may still have lowered the rate, which one run cannot show.
fn outage_sentences(ranked_groups: &[&RunGroup<'_>]) -> Vec<String> {
    let fault_sentence = |fault_index: usize| {
        let outages = ranked_groups.iter().map(|group| (group, group.outages()[fault_index]));
        let mut outages: Vec<_> = outages.filter(|(_, outage_ms)| !outage_ms.is_nan()).collect();
        outages.sort_by(|a, b| a.1.total_cmp(&b.1));
        let texts = outages.iter().map(|(group, outage_ms)| {
            let run = group.first();
            let outage = summary::format_outage(run, &run.faults[fault_index], *outage_ms);
            match group.median(|run| run.faults[fault_index].served_ms.unwrap_or(f64::NAN)) {
                served_ms if served_ms < *outage_ms => format!(
                    "{outage} with {} (the nodes served again after {served_ms:.0} ms, but the clients \
                     were still waiting)",
                    run.title()
                ),
                _ => format!("{outage} with {}", run.title()),
            }
        });
        if outages.is_empty() {
            return None;
        }
        let outage = |run: &Run| run.faults[fault_index].effective_outage_ms();
        // An election waits for a random time, and may be repeated.
        let is_resolved =
            outages.windows(2).all(|pair| pair[0].0.is_lower_than(pair[1].0, outage, TAIL_SCATTER));
        let noise_note = match is_resolved {
            true => "",
            false => " Not all of these differences are resolved.",
        };
        let in_doubt_note = super::outages::in_doubt_sentence(ranked_groups, fault_index);
        let fault = &ranked_groups[0].first().faults[fault_index];
        // A slow disk lengthens the gaps between operations without stopping anything.
        let effect = if fault.kind == "slowdisk" { "a longest gap" } else { "an outage" };
        Some(format!(
            "After {} {}, clients saw {effect} of {}.{noise_note}{in_doubt_note}",
            fault.kind,
            fault.target,
            join_with_and(&texts.collect::<Vec<_>>())
        ))
    };
    let has_interrupted = |fault_index: &usize| {
        let mut runs = ranked_groups.iter().flat_map(|group| &group.runs);
        runs.any(|run| !is_uninterrupted(run, *fault_index))
    };
    let fault_indexes = 0..ranked_groups[0].first().faults.len();
    fault_indexes.filter(has_interrupted).filter_map(fault_sentence).collect()
}

/// How latency depends on the clients' region, and how well the round-trip times predict it.
fn region_sentences(ranked_groups: &[&RunGroup<'_>]) -> Vec<String> {
    let rows: Vec<_> = ranked_groups.iter().map(|group| SiteRow::of_group(group)).collect();
    let kind_sentence = |kind: OperationKind| {
        let describe_range = |(group, rows): (&&RunGroup<'_>, &Vec<SiteRow>)| {
            let medians = rows.iter().map(|row| (row.latency_of(kind).p50, printable(&row.name)));
            let mut medians: Vec<_> = medians.filter(|(p50, _)| !p50.is_nan()).collect();
            medians.sort_by(|a, b| a.0.total_cmp(&b.0));
            let describe = |(p50, name): &(f64, String)| format!("{} in {name}", micros(*p50));
            let title = group.first().title();
            Some(match &medians[..] {
                [] => return None,
                [only_site] => format!("{title} {}", describe(only_site)),
                [best, .., worst] => {
                    format!("{title} from {} to {}", describe(best), describe(worst))
                }
            })
        };
        let ranges: Vec<_> = ranked_groups.iter().zip(&rows).filter_map(describe_range).collect();
        let times = rows.iter().flatten().map(|row| row.latency_of(kind));
        let errors = times.map(|times| (times.p50 - times.predicted).abs());
        let prediction_note = errors
            .filter(|microseconds| !microseconds.is_nan())
            .reduce(f64::max)
            .map(|microseconds| {
                let error = micros(microseconds);
                format!(
                    " The round-trip times between the regions predict these to within {error}."
                )
            });
        (!ranges.is_empty()).then(|| {
            let (kind, prediction_note) = (kind.label(), prediction_note.unwrap_or_default());
            format!("Median {kind} latency by region: {}.{prediction_note}", ranges.join("; "))
        })
    };
    let sentences = OperationKind::ALL.into_iter().filter_map(kind_sentence);
    sentences.chain(super::sites::best_leader_sentence(ranked_groups)).collect()
}

/// How each algorithm changes from the lowest to the highest value of the swept setting.
fn trend_sentence(sweep: &Sweep<'_>, panel: &Panel<'_>) -> Option<String> {
    let (mut changes, mut unresolved_series) = (Vec::new(), Vec::new());
    let (low_value, high_value) = (*panel.values.first()?, *panel.values.last()?);
    for series in &panel.series {
        let group_at = |value| series.group_at(value).filter(|group| group.rank.is_some());
        let Some((low_group, high_group)) =
            group_at(low_value).zip(group_at(high_value)).filter(|_| low_value < high_value)
        else {
            continue;
        };
        let has_collapsed = low_group.livelock_count() == 0 && high_group.livelock_count() > 0;
        if !has_collapsed && !low_group.differs_from(high_group) {
            unresolved_series.push(series.name.clone());
            continue;
        }
        let (before, after) =
            (leaders::ranking_figure(low_group), leaders::ranking_figure(high_group));
        let retries = [low_group, high_group]
            .map(|group| group.optional_median(|run| run.per_operation.retries));
        let retries_note = match retries[1] - retries[0] >= MANY_RETRIES {
            true => format!(", with {} retries per operation", decimals(retries[1], 1)),
            false => String::new(),
        };
        changes.push(match low_group.first().rate {
            Some(_) => format!("{} goes from {before} to {after}{retries_note}", series.name),
            None => {
                let [before, after] = [low_group, high_group].map(RunGroup::goodput);
                let change = match after / before {
                    ratio if !ratio.is_normal() => String::new(),
                    ratio if ratio < 1.0 => format!(" (−{})", percent(1.0 - ratio)),
                    ratio => format!(" ({})", format_factor(ratio)),
                };
                let verb = if after < before { "falls" } else { "rises" };
                let (name, before, after) = (&series.name, format_rate(before), format_rate(after));
                format!("{name} {verb} from {before} to {after} operations/s{change}{retries_note}")
            }
        });
    }
    if !unresolved_series.is_empty() {
        let figure = if sweep.axis == Setting::Rate { " in p99" } else { "" };
        let names = join_with_and(&unresolved_series);
        changes.push(format!("the change{figure} is not resolved for {names}"));
    }
    let [low_phrase, high_phrase] =
        [low_value, high_value].map(|value| conditions::phrase(sweep.axis, value));
    let label = match panel.label.as_str() {
        "" => String::new(),
        label => format!(" ({label})"),
    };
    (!changes.is_empty())
        .then(|| format!("From {low_phrase} to {high_phrase}{label}: {}.", changes.join("; ")))
}
