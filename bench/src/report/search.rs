//! The results of searches, and why each ended: a rate that the system did not sustain, or one that
//! could not be measured.

use super::{
    missing::figure,
    model::{Latency, Report, Search, SearchStep},
    number::{grouped, with_range},
};
use crate::statistics::median;

/// Prefixes of the reasons why a run says nothing about the system at its rate.
const UNMEASURED: [&str; 9] = [
    "clients: ",
    "parted: ",
    "starved: ",
    "little's law: ",
    "lost: ",
    "empty reads: ",
    "unchecked: ",
    "--fault ",
    "broke off: ",
];

impl SearchStep {
    /// Whether the run shows how the system performs at this rate. It does not if the clients were
    /// too slow or too few, or the run was aborted; the rate may then hold on another machine.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        let mut unmeasured = UNMEASURED.iter();
        self.held || !unmeasured.any(|reason| self.why.starts_with(reason))
    }
}

/// Latency at one share of the searched rate.
pub(super) struct Share {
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
    pub(super) shares: Vec<Share>,
}

impl<'a> SearchResult<'a> {
    /// `5 000 [4 800, 5 200]`; `at least 5 000` when higher rates could not be measured.
    pub(super) fn rate_text(&self) -> String {
        let is_open = self.is_open();
        let Some(rate) = self.rate else {
            return if is_open { "not measured" } else { "none held" }.to_owned();
        };
        let text = match self.range {
            (low, high) if low < high => with_range(rate, low, high),
            _ => grouped(rate),
        };
        match is_open {
            true => format!("at least {text}"),
            false => text,
        }
    }

    /// Whether a higher rate may meet the bound, because no valid run measured it.
    pub(super) fn is_open(&self) -> bool {
        self.deciding().is_none_or(is_open)
    }

    /// The highest rate that each search leaves possible.
    pub(super) fn most_possible(&self) -> Vec<f64> {
        let searches = self.searches.iter();
        searches.map(|search| most_possible(search)).collect()
    }

    /// Why the search ended: `5 300 /s did not hold: p99 is 12000 µs`. `None` if the initial closed
    /// loop failed.
    pub(super) fn stop_reason(&self) -> Option<String> {
        let step = limit(self.deciding()?)?;
        let description = match step {
            SearchStep { held: true, .. } => return None,
            step if step.is_measured() => "did not hold",
            _ => "could not be measured",
        };
        Some(format!(
            "{} /s {description}: {}",
            grouped(step.rate),
            step.why
        ))
    }

    /// The repetition that determines the result.
    fn deciding(&self) -> Option<&'a Search> {
        let find = |predicate: &dyn Fn(&Search) -> bool| {
            let mut searches = self.searches.iter().copied();
            searches.find(|search| predicate(search))
        };
        find(&|search| search.rate.is_none() && !is_open(search))
            .or_else(|| find(&|search| search.rate.is_none()))
            .or_else(|| find(&is_open))
            .or_else(|| self.searches.first().copied())
    }
}

/// The step that ended a search. None when every rate held, or none was tried.
fn limit(search: &Search) -> Option<&SearchStep> {
    let Some(rate) = search.rate else {
        // A search without a result ended at its last step.
        return search.steps.last();
    };
    let failed_steps = search
        .steps
        .iter()
        .filter(|step| !step.held && step.rate > rate);
    // Each rate is tried twice. Prefer the attempt that measured it.
    failed_steps.min_by(|a, b| {
        let by_rate = a.rate.total_cmp(&b.rate);
        by_rate.then(b.is_measured().cmp(&a.is_measured()))
    })
}

/// Whether a search leaves the system's limit unknown.
fn is_open(search: &Search) -> bool {
    match limit(search) {
        Some(step) => !step.is_measured(),
        None => search.rate.is_none() || !search.steps.is_empty(),
    }
}

/// The highest rate that a search leaves possible: its result, or the lowest rate above it that certainly did not hold.
fn most_possible(search: &Search) -> f64 {
    let rate = search.rate.unwrap_or(0.0);
    if !is_open(search) {
        return rate;
    }
    let failed = search.steps.iter().filter(|step| {
        let is_above = step.rate > rate;
        is_above && !step.held && step.is_measured()
    });
    let failed = failed.map(|step| step.rate).reduce(f64::min);
    // Higher than any rate, but finite, so that ratios stay defined.
    failed.unwrap_or(1e100)
}

/// Results of the searches, the highest rate first.
pub(super) fn search_results(report: &Report) -> Vec<SearchResult<'_>> {
    let mut all: Vec<SearchResult<'_>> = Vec::new();
    for search in &report.searches {
        match all
            .iter_mut()
            .find(|found| found.algorithm == search.algorithm)
        {
            Some(found) => found.searches.push(search),
            None => all.push(SearchResult {
                algorithm: &search.algorithm,
                bound_us: search.bound_us,
                rate: None,
                range: (0.0, 0.0),
                searches: vec![search],
                shares: shares(report, &search.algorithm),
            }),
        }
    }
    for found in &mut all {
        let rates: Option<Vec<f64>> = found.searches.iter().map(|search| search.rate).collect();
        let rates = rates.unwrap_or_default();
        found.rate = median(&rates);
        let bounds = rates.iter().copied();
        found.range = (
            bounds.clone().reduce(f64::min).unwrap_or_default(),
            bounds.reduce(f64::max).unwrap_or_default(),
        );
    }
    all.sort_by(|a, b| b.rate.unwrap_or(0.0).total_cmp(&a.rate.unwrap_or(0.0)));
    all
}

fn shares(report: &Report, algorithm: &str) -> Vec<Share> {
    let runs = || {
        let runs = report.runs.iter().filter(|run| run.algorithm == algorithm);
        runs.filter(|run| run.is_safe())
    };
    let mut percents: Vec<u32> = runs().filter_map(|run| run.share).collect();
    percents.sort_unstable();
    percents.dedup();
    let share = |percent| {
        let median_of = |time: fn(&Latency) -> u64| {
            let valid = runs().filter(|run| run.verdict.valid);
            let times = valid.filter(|run| run.share == Some(percent));
            let times = times.map(|run| figure(&run.latency_us, |latency| time(latency) as f64));
            let times: Vec<f64> = times.filter(|time| !time.is_nan()).collect();
            median(&times).unwrap_or(f64::NAN)
        };
        Share {
            percent,
            p50: median_of(|latency| latency.p50),
            p99: median_of(|latency| latency.p99),
        }
    };
    percents.into_iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(rate: Option<f64>, steps: &[(f64, &str)]) -> Search {
        let step = |(rate, reason): &(f64, &str)| SearchStep {
            rate: *rate,
            throughput_ops: *rate,
            p99_us: 900,
            held: reason.is_empty(),
            why: (*reason).to_owned(),
        };
        Search {
            algorithm: "raft".into(),
            repetition: 0,
            bound_us: 10_000,
            rate,
            steps: steps.iter().map(step).collect(),
        }
    }

    /// Returns the rendered result, and the reason why the search ended.
    fn render_result(searches: Vec<Search>) -> (String, String) {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        report.searches = searches;
        let results = search_results(&report);
        (
            results[0].rate_text(),
            results[0].stop_reason().unwrap_or_default(),
        )
    }

    #[test]
    fn missed_bound_is_distinguished_from_failed_measurement() {
        let (slow, starved) = ("p99 is 12000 µs", "starved: free clients");
        let sustained = search(Some(500.0), &[(900.0, starved), (500.0, ""), (600.0, slow)]);
        let open = search(Some(500.0), &[(900.0, slow), (500.0, ""), (600.0, starved)]);
        let unsustained = search(None, &[(900.0, starved), (450.0, slow)]);
        let unknown = search(None, &[(900.0, slow), (450.0, starved)]);
        let expected = |rate: &str, stop_reason: &str| (rate.to_owned(), stop_reason.to_owned());
        let by_system = expected("500", "600 /s did not hold: p99 is 12000 µs");
        let by_clients = "600 /s could not be measured: starved: free clients";
        let by_clients = expected("at least 500", by_clients);
        assert_eq!(render_result(vec![sustained.clone()]), by_system);
        assert_eq!(render_result(vec![open.clone()]), by_clients);
        assert_eq!(
            render_result(vec![sustained, open]),
            by_clients,
            "one of two"
        );
        let without_rate = expected("none held", "450 /s did not hold: p99 is 12000 µs");
        assert_eq!(render_result(vec![unsustained.clone()]), without_rate);
        let stop_reason = "450 /s could not be measured: starved: free clients";
        assert_eq!(
            render_result(vec![unknown.clone()]),
            expected("not measured", stop_reason)
        );
        assert_eq!(render_result(vec![unknown, unsustained]), without_rate);
        assert_eq!(
            render_result(vec![search(None, &[])]),
            expected("not measured", "")
        );
    }

    #[test]
    fn an_invalid_run_shows_no_latency_at_its_share() {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        report.runs.truncate(1);
        let run = &mut report.runs[0];
        (run.share, run.check, run.verdict.valid) = (Some(90), None, true);
        let p50 = |report: &Report| shares(report, &report.runs[0].algorithm)[0].p50;
        assert!(p50(&report) > 0.0);
        report.runs[0].verdict.valid = false;
        assert!(p50(&report).is_nan());
    }

    /// Other programs on the machine can invalidate an attempt.
    #[test]
    fn valid_attempt_counts_when_a_rate_is_tried_twice() {
        let tries = [
            (500.0, ""),
            (600.0, "p99 is 12000 µs"),
            (600.0, "starved: "),
        ];
        assert_eq!(render_result(vec![search(Some(500.0), &tries)]).0, "500");
    }
}
