//! The share of site-local keys from which sticky Paxos writes faster than a leader.

use super::{Draft, Measure, Results};
use crate::report::number::percent;

impl Results<'_, '_> {
    pub(super) fn locality(&self) -> Draft {
        (
            vec![self.crossover_sentence()],
            self.columns_at_highest(&[
                ("write, mean", Measure::SiteMeanWrite),
                ("write, median", Measure::SiteWrite),
            ]),
        )
    }

    fn crossover_sentence(&self) -> Option<String> {
        let measure = Measure::SiteMeanWrite;
        let mut points = Vec::new();
        let mut rivals = Vec::new();
        for group in self.groups_at_highest() {
            match (group.first().load.site_keys, measure.median_of(group)) {
                (Some(share), Some(latency)) => points.push((share, latency)),
                (None, Some(latency)) => rivals.push((group.first().title(), latency)),
                (_, None) => {}
            }
        }
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let describe = |(share, latency): (f64, f64)| {
            format!("{} ({})", percent(share), measure.format_value(latency))
        };
        let (rival, rival_latency) = rivals.into_iter().min_by(|a, b| a.1.total_cmp(&b.1))?;
        let rival = format!("{rival} ({})", measure.format_value(rival_latency));
        let finding = match points.iter().rposition(|(_, latency)| *latency >= rival_latency) {
            None => format!("is ahead of {rival} already at {}", describe(*points.first()?)),
            Some(last_behind) => match points.get(last_behind + 1) {
                Some(ahead) => format!(
                    "overtakes {rival} between {} and {}",
                    describe(points[last_behind]),
                    describe(*ahead)
                ),
                None => format!("is behind {rival} even at {}", describe(points[last_behind])),
            },
        };
        Some(format!("Mean write by the share of site-local keys: sticky Paxos {finding}."))
    }
}
