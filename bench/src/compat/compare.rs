//! The released comparison, which recognizes baselines and other systems by their titles.

use super::json::Report;
use crate::{
    baseline::Baseline,
    report::compare::{Call, Change, Diff, Subject},
    statistics::Estimate,
};

/// One metric that both reports measured.
#[derive(Clone, PartialEq, Debug)]
#[deprecated(note = "use `report::compare::Change`")]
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
    /// See [`Change::is_by_size`].
    #[must_use]
    pub fn is_by_size(&self) -> bool {
        self.to_change().is_by_size()
    }

    fn to_change(&self) -> Change {
        let subject_name = self.what.split(',').next().unwrap_or_default();
        Change {
            subject: match Baseline::named(subject_name) {
                Some(baseline) => Subject::Baseline(baseline),
                None if subject_name == "etcd" => Subject::ThirdParty,
                None => Subject::Algorithm,
            },
            medians: None,
            detectable_loss: None,
            row_title: self.what.clone(),
            metric: self.metric,
            ratio: self.ratio,
            repetitions: self.repetitions,
            by_second: self.by_second,
            verdict: self.call,
            loss: self.loss,
        }
    }
}

/// A whole comparison.
#[derive(Clone, PartialEq, Debug, Default)]
#[deprecated(note = "use `report::compare::Diff`")]
pub struct Comparison {
    /// In the order of the first report.
    pub differences: Vec<Difference>,
    /// The results that could not be compared, each with the reason.
    pub left_out: Vec<String>,
}

impl Comparison {
    /// Compares `second` with `first`.
    #[must_use]
    pub fn new(first: &Report, second: &Report) -> Self {
        let diff = Diff::between(&first.to_model(), &second.to_model());
        let convert = |change: Change| Difference {
            what: change.row_title,
            metric: change.metric,
            ratio: change.ratio,
            repetitions: change.repetitions,
            by_second: change.by_second,
            call: change.verdict,
            loss: change.loss,
        };
        Self {
            differences: diff.differences.into_iter().map(convert).collect(),
            left_out: diff.left_out,
        }
    }

    /// See [`Diff::is_empty`].
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.differences.is_empty()
    }

    /// See [`Diff::invalidated`].
    #[must_use]
    pub fn spoilt(first: &Report, second: &Report) -> Vec<String> {
        Diff::invalidated(&first.to_model(), &second.to_model())
    }

    /// See [`Diff::worse_by`].
    pub fn worse_by(&self, loss_threshold: f64) -> impl Iterator<Item = &Difference> {
        self.differences
            .iter()
            .filter(move |difference| difference.to_change().exceeds(loss_threshold, Call::Worse))
    }

    /// The comparison as a table for a terminal.
    #[must_use]
    pub fn render(&self) -> String {
        let diff = Diff {
            differences: self.differences.iter().map(Difference::to_change).collect(),
            left_out: self.left_out.clone(),
            ..Diff::default()
        };
        diff.render()
    }
}
