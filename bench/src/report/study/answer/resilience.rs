//! The share of its healthy rate that each algorithm keeps under each adverse condition.

use super::{Cell, Column, Draft, Measure, Results};
use crate::{
    report::{
        group::RunGroup,
        model::Run,
        number::{join_with_and, percent},
    },
    statistics::median,
};

impl Results<'_, '_> {
    pub(super) fn resilience(&self) -> Draft {
        let mut conditions = Vec::new();
        for group in self.rows.iter().flatten() {
            if let Some(condition) = group.first().condition.as_deref()
                && !conditions.contains(&condition)
            {
                conditions.push(condition);
            }
        }
        let healthy_groups: Vec<_> = self
            .rows
            .iter()
            .map(|row| row.iter().copied().find(|group| group.first().condition.is_none()))
            .collect();
        let mut columns = vec![Column::new("healthy, writes/s", &healthy_groups, Measure::Goodput)];
        for condition in &conditions {
            let cells = self.rows.iter().map(|row| match share(row, condition) {
                Some(share) => Cell { text: percent(share), bar_length: share.min(1.0) },
                None => Cell::without_bar(Some("invalid".to_owned())),
            });
            columns.push(Column { title: (*condition).to_owned(), cells: cells.collect() });
        }
        let serves_always = |row: &&Vec<&RunGroup<'_>>| {
            conditions.iter().all(|condition| share(row, condition) > Some(0.0))
        };
        let serving_runs: Vec<_> =
            self.rows.iter().filter(serves_always).map(|row| row[0].first()).collect();
        let mut sentences =
            vec![self.list_sentence("Serving under every condition", &serving_runs)];
        let mut stops = Vec::new();
        for row in &self.rows {
            let mut causes = conditions.clone();
            causes.retain(|condition| share(row, condition) == Some(0.0));
            if !causes.is_empty() {
                stops.push(format!("{} ({})", self.short_name(row[0].first()), causes.join(", ")));
            }
        }
        sentences.push((!stops.is_empty()).then(|| format!("Stopped: {}.", join_with_and(&stops))));
        (sentences, columns)
    }
}

/// None if a run under the condition or without it is invalid or missing.
fn share(row: &[&RunGroup<'_>], condition: &str) -> Option<f64> {
    let rate = |condition| {
        let runs = row.iter().flat_map(|group| &group.runs);
        let runs = runs.filter(|run| run.condition.as_deref() == condition);
        median(&runs.map(|run| settled_rate(run)).collect::<Option<Vec<_>>>()?)
    };
    Some(rate(Some(condition))? / rate(None).filter(|rate| *rate > 0.0)?)
}

/// The rate of a valid run. After a fault only the last third counts, which leaves out the failover.
fn settled_rate(run: &Run) -> Option<f64> {
    if !run.verdict.valid {
        return None;
    }
    let Some(progress) = &run.progress else {
        return Some(run.throughput_ops);
    };
    let step_seconds = f64::from(progress.step_ms) / 1e3;
    let skipped_steps = (run.seconds / step_seconds * 2.0 / 3.0) as usize;
    let operations: u64 = progress.operations.iter().skip(skipped_steps).sum();
    Some(operations as f64 / (run.seconds - skipped_steps as f64 * step_seconds))
}
