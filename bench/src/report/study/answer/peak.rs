//! The sustained peak of each algorithm, and the evidence that more clients do not raise it.

use super::{Cell, Column, Draft, Measure, Results};
use crate::report::{group::RunGroup, number::format_thousands, study::PEAK_GAIN_MAX};

/// The result of one algorithm's search, which ends with full runs at the peak and at twice its
/// clients.
pub(in crate::report::study) struct Peak<'g, 'a> {
    pub(in crate::report::study) group: &'g RunGroup<'a>,
    /// The relative change of the rate with twice the clients. None if either rate is unknown.
    gain: Option<f64>,
}

impl<'g, 'a> Peak<'g, 'a> {
    pub(in crate::report::study) fn of(row: &[&'g RunGroup<'a>]) -> Option<Self> {
        let mut groups: Vec<_> =
            row.iter().copied().filter(|group| group.first().sustained).collect();
        groups.sort_by_key(|group| group.first().clients);
        let [.., group, doubled] = groups[..] else {
            return None;
        };
        let rates = Measure::Goodput.median_of(group).zip(Measure::Goodput.median_of(doubled));
        Some(Self { group, gain: rates.map(|(rate, doubled_rate)| doubled_rate / rate - 1.0) })
    }

    pub(in crate::report::study) fn is_confirmed(&self) -> bool {
        self.gain.is_some_and(|gain| gain <= PEAK_GAIN_MAX)
    }

    fn is_limited_by_generator(&self) -> bool {
        self.group.runs.iter().any(|run| run.generator_cpu.is_some_and(|cpu| cpu.is_limit))
    }
}

impl Results<'_, '_> {
    pub(super) fn peak(&self) -> Draft {
        let peaks: Vec<_> = self.rows.iter().map(|row| Peak::of(row)).collect();
        let groups: Vec<_> = peaks.iter().map(|peak| Some(peak.as_ref()?.group)).collect();
        let mut unconfirmed_runs = Vec::new();
        let mut limited_runs = Vec::new();
        let mut link_limited_runs = Vec::new();
        for (row, peak) in self.rows.iter().zip(&peaks) {
            if !peak.as_ref().is_some_and(Peak::is_confirmed) {
                unconfirmed_runs.push(row[0].first());
            }
            if peak.as_ref().is_some_and(Peak::is_limited_by_generator) {
                limited_runs.push(row[0].first());
            }
            if peak.as_ref().is_some_and(|peak| peak.group.is_limited_by_client_link()) {
                link_limited_runs.push(row[0].first());
            }
        }
        let sentences = vec![
            self.ranking_sentence(
                "Peak writes/s",
                Measure::Goodput,
                groups.iter().copied().flatten(),
            ),
            self.list_sentence("May do more with more clients", &unconfirmed_runs),
            self.list_sentence("Limited by the load generator", &limited_runs),
            self.list_sentence("Limited by the clients' link", &link_limited_runs),
        ];
        let text_column = |title: &str, text: fn(&Peak<'_, '_>) -> Option<String>| Column {
            title: title.to_owned(),
            cells: peaks
                .iter()
                .map(|peak| Cell::without_bar(peak.as_ref().and_then(text)))
                .collect(),
        };
        let mut columns = vec![
            Column::new("writes/s", &groups, Measure::Goodput),
            text_column("clients", |peak| {
                Some(format_thousands(peak.group.first().clients.into()))
            }),
            text_column("gain with twice as many", |peak| {
                Some(format!("{:+.0} %", peak.gain? * 100.0))
            }),
            Column::new("write, median", &groups, Measure::Write),
            Column::new("write, p99", &groups, Measure::WriteP99),
            text_column("CPU share, clients", |peak| peak.group.generator_cpu_text()),
        ];
        if groups.iter().flatten().any(|group| group.limit_text().is_some()) {
            columns.push(text_column("limit", |peak| peak.group.limit_text()));
        }
        (sentences, columns)
    }
}
