//! The results of searches, and why each ended: a rate that the system did not sustain, or one that
//! could not be measured.

use super::{
    missing::figure_or_nan,
    model::{Latency, Report, Search, SearchStep},
    number::{format_thousands, with_range},
};
use crate::statistics::median;

/// Latency at one share of the searched rate.
pub(super) struct ShareLatency {
    pub(super) percent: u32,
    pub(super) p50: f64,
    pub(super) p99: f64,
}

/// Results of all searches for one algorithm, all repetitions together.
pub(super) struct SearchResult<'a> {
    pub(super) algorithm: &'a str,
    pub(super) bound_us: u64,
    /// The median; none when a repetition found no rate.
    pub(super) rate: Option<f64>,
    /// The lowest and the highest.
    pub(super) range: (f64, f64),
    pub(super) searches: Vec<&'a Search>,
    pub(super) shares: Vec<ShareLatency>,
}

impl<'a> SearchResult<'a> {
    /// `5 000 [4 800, 5 200]`; `at least 5 000` when higher rates could not be measured.
    pub(super) fn rate_text(&self) -> String {
        let is_limit_unknown = self.is_limit_unknown();
        let Some(rate) = self.rate else {
            return if is_limit_unknown { "not measured" } else { "none held" }.to_owned();
        };
        let text = match self.range {
            (low, high) if low < high => with_range(rate, low, high),
            _ => format_thousands(rate),
        };
        match is_limit_unknown {
            true => format!("at least {text}"),
            false => text,
        }
    }

    /// Whether a higher rate may meet the bound, because no valid run measured it.
    pub(super) fn is_limit_unknown(&self) -> bool {
        self.deciding_search().is_none_or(is_limit_unknown)
    }

    /// The highest rate that each search leaves possible.
    pub(super) fn max_possible_rates(&self) -> Vec<f64> {
        let searches = self.searches.iter();
        searches.map(|search| max_possible_rate(search)).collect()
    }

    /// Why the search ended: `5 300 /s did not hold: p99 is 12000 µs`. `None` if the initial closed
    /// loop failed.
    pub(super) fn stop_reason(&self) -> Option<String> {
        let step = limiting_step(self.deciding_search()?)?;
        let description = match step {
            SearchStep { is_sustained: true, .. } => return None,
            step if step.is_measured() => "did not hold",
            _ => "could not be measured",
        };
        Some(format!("{} /s {description}: {}", format_thousands(step.rate), step.reason))
    }

    /// The repetition that determines the result.
    fn deciding_search(&self) -> Option<&'a Search> {
        let find_search = |predicate: &dyn Fn(&Search) -> bool| {
            let mut searches = self.searches.iter().copied();
            searches.find(|search| predicate(search))
        };
        find_search(&|search| search.rate.is_none() && !is_limit_unknown(search))
            .or_else(|| find_search(&|search| search.rate.is_none()))
            .or_else(|| find_search(&is_limit_unknown))
            .or_else(|| self.searches.first().copied())
    }
}

/// The step that ended a search. None when every rate held, or none was tried.
fn limiting_step(search: &Search) -> Option<&SearchStep> {
    let Some(rate) = search.rate else {
        // A search without a result ended at its last step.
        return search.steps.last();
    };
    let failed_steps = search.steps.iter().filter(|step| !step.is_sustained && step.rate > rate);
    // Each rate is tried twice. Prefer the attempt that measured it.
    failed_steps.min_by(|a, b| {
        let by_rate = a.rate.total_cmp(&b.rate);
        by_rate.then(b.is_measured().cmp(&a.is_measured()))
    })
}

/// Whether a search leaves the system's limit unknown.
fn is_limit_unknown(search: &Search) -> bool {
    match limiting_step(search) {
        Some(step) => !step.is_measured(),
        None => search.rate.is_none() || !search.steps.is_empty(),
    }
}

/// The highest rate that a search leaves possible: its result, or the lowest rate above it that certainly did not hold.
fn max_possible_rate(search: &Search) -> f64 {
    let rate = search.rate.unwrap_or(0.0);
    if !is_limit_unknown(search) {
        return rate;
    }
    let failed_steps = search.steps.iter().filter(|step| {
        let is_above_result = step.rate > rate;
        is_above_result && !step.is_sustained && step.is_measured()
    });
    let lowest_failed_rate = failed_steps.map(|step| step.rate).reduce(f64::min);
    // Higher than any rate, but finite, so that ratios stay defined.
    lowest_failed_rate.unwrap_or(1e100)
}

/// Results of the searches, the highest rate first.
pub(super) fn search_results(report: &Report) -> Vec<SearchResult<'_>> {
    let mut results: Vec<SearchResult<'_>> = Vec::new();
    for search in &report.searches {
        match results.iter_mut().find(|result| result.algorithm == search.algorithm) {
            Some(result) => result.searches.push(search),
            None => results.push(SearchResult {
                algorithm: &search.algorithm,
                bound_us: search.bound_us,
                rate: None,
                range: (0.0, 0.0),
                searches: vec![search],
                shares: share_latencies(report, &search.algorithm),
            }),
        }
    }
    for result in &mut results {
        let rates: Option<Vec<f64>> = result.searches.iter().map(|search| search.rate).collect();
        let rates = rates.unwrap_or_default();
        result.rate = median(&rates);
        let rate_values = rates.iter().copied();
        result.range = (
            rate_values.clone().reduce(f64::min).unwrap_or_default(),
            rate_values.reduce(f64::max).unwrap_or_default(),
        );
    }
    results.sort_by(|a, b| b.rate.unwrap_or(0.0).total_cmp(&a.rate.unwrap_or(0.0)));
    results
}

fn share_latencies(report: &Report, variant: &str) -> Vec<ShareLatency> {
    let runs = || {
        let runs = report.runs.iter().filter(|run| run.variant() == variant);
        runs.filter(|run| run.is_safe())
    };
    let mut percents: Vec<u32> = runs().filter_map(|run| run.rate_percent).collect();
    percents.sort_unstable();
    percents.dedup();
    let latency_at_share = |percent| {
        let median_of = |select: fn(&Latency) -> u64| {
            let valid_runs = runs().filter(|run| run.verdict.valid);
            let runs_at_share = valid_runs.filter(|run| run.rate_percent == Some(percent));
            let times = runs_at_share
                .map(|run| figure_or_nan(&run.latency_us, |latency| select(latency) as f64));
            let times: Vec<f64> = times.filter(|time| !time.is_nan()).collect();
            median(&times).unwrap_or(f64::NAN)
        };
        ShareLatency {
            percent,
            p50: median_of(|latency| latency.p50),
            p99: median_of(|latency| latency.p99),
        }
    };
    percents.into_iter().map(latency_at_share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::model::Failure;

    const STARVED_REASON: &str = "starved: free clients";

    fn search(rate: Option<f64>, steps: &[(f64, &str)]) -> Search {
        let to_step = |(rate, reason): &(f64, &str)| SearchStep {
            rate: *rate,
            throughput_ops: *rate,
            p99_us: 900,
            is_sustained: reason.is_empty(),
            failure: match *reason {
                "" => None,
                STARVED_REASON => Some(Failure::Inconclusive),
                _ => Some(Failure::Violated),
            },
            reason: (*reason).to_owned(),
        };
        Search {
            algorithm: "raft".into(),
            repetition: 0,
            bound_us: 10_000,
            rate,
            steps: steps.iter().map(to_step).collect(),
        }
    }

    /// Returns the rendered result, and the reason why the search ended.
    fn render_result(searches: Vec<Search>) -> (String, String) {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        report.searches = searches;
        let results = search_results(&report);
        (results[0].rate_text(), results[0].stop_reason().unwrap_or_default())
    }

    #[test]
    fn missed_bound_is_distinguished_from_failed_measurement() {
        let (slow_reason, starved_reason) = ("p99 is 12000 µs", STARVED_REASON);
        let sustained_search =
            search(Some(500.0), &[(900.0, starved_reason), (500.0, ""), (600.0, slow_reason)]);
        let inconclusive_search =
            search(Some(500.0), &[(900.0, slow_reason), (500.0, ""), (600.0, starved_reason)]);
        let unsustained_search = search(None, &[(900.0, starved_reason), (450.0, slow_reason)]);
        let unmeasured_search = search(None, &[(900.0, slow_reason), (450.0, starved_reason)]);
        let expected = |rate: &str, stop_reason: &str| (rate.to_owned(), stop_reason.to_owned());
        let limited_by_system = expected("500", "600 /s did not hold: p99 is 12000 µs");
        let limited_by_clients = "600 /s could not be measured: starved: free clients";
        let limited_by_clients = expected("at least 500", limited_by_clients);
        assert_eq!(render_result(vec![sustained_search.clone()]), limited_by_system);
        assert_eq!(render_result(vec![inconclusive_search.clone()]), limited_by_clients);
        assert_eq!(
            render_result(vec![sustained_search, inconclusive_search]),
            limited_by_clients,
            "one of two"
        );
        let without_rate = expected("none held", "450 /s did not hold: p99 is 12000 µs");
        assert_eq!(render_result(vec![unsustained_search.clone()]), without_rate);
        let stop_reason = "450 /s could not be measured: starved: free clients";
        assert_eq!(
            render_result(vec![unmeasured_search.clone()]),
            expected("not measured", stop_reason)
        );
        assert_eq!(render_result(vec![unmeasured_search, unsustained_search]), without_rate);
        assert_eq!(render_result(vec![search(None, &[])]), expected("not measured", ""));
    }

    #[test]
    fn an_invalid_run_shows_no_latency_at_its_share() {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        report.runs.truncate(1);
        let run = &mut report.runs[0];
        (run.rate_percent, run.check, run.verdict.valid) = (Some(90), None, true);
        let p50 = |report: &Report| share_latencies(report, &report.runs[0].algorithm)[0].p50;
        assert!(p50(&report) > 0.0);
        report.runs[0].verdict.valid = false;
        assert!(p50(&report).is_nan());
    }

    /// Other programs on the machine can invalidate an attempt.
    #[test]
    fn valid_attempt_counts_when_a_rate_is_tried_twice() {
        let attempts = [(500.0, ""), (600.0, "p99 is 12000 µs"), (600.0, STARVED_REASON)];
        assert_eq!(render_result(vec![search(Some(500.0), &attempts)]).0, "500");
    }

    #[test]
    fn latencies_belong_to_the_variant_that_was_searched() {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        let run = &mut report.runs[0];
        run.rate_percent = Some(90);
        run.options.insert("reads".into(), "lease".into());
        assert_eq!(share_latencies(&report, "raft:reads=lease").len(), 1);
        assert!(share_latencies(&report, "raft").is_empty());
    }
}
