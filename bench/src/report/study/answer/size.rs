//! How the rate changes as nodes are added, and how much of the work the busiest node does.

use super::{Cell, Column, Draft, Results, is_usable};
use crate::report::{
    conditions::{limits_phrase, phrase},
    group::RunGroup,
    node_costs::Resource,
    number::{count_with_noun, percent, rough_percent},
};

impl Results<'_, '_> {
    pub(super) fn cluster_size(&self, host_count: usize) -> Draft {
        let first_run = self.rows.first().map(|row| row[0].first());
        let limited_resource = first_run.and_then(Resource::limited_in);
        let condition = match first_run.filter(|_| limited_resource.is_some()) {
            Some(run) => format!("with {}", limits_phrase(run)),
            None => format!("on {}", count_with_noun(host_count.max(1) as f64, "machine")),
        };
        let largest_cluster = phrase(self.axis, self.highest_value);
        let shares = self.shares_of_lowest(rough_percent);
        let sentence = format!(
            "Throughput of {largest_cluster} relative to {}, {condition} (not ranked): {}.",
            self.lowest_value,
            shares.join(", ")
        );
        let resource = limited_resource.unwrap_or(Resource::Cpu);
        let share_cell = |row: &Vec<&RunGroup<'_>>| {
            let mut groups = row.iter().filter(|group| is_usable(group));
            let group = groups.find(|group| group.first().setting(self.axis) == self.highest_value);
            let share = group.map(|group| group.optional_median(|run| resource.highest_share(run)));
            match share.filter(|share| !share.is_nan()) {
                Some(share) => Cell { text: percent(share), bar_length: share },
                None => Cell::without_bar(None),
            }
        };
        let mut columns = self.columns(&self.goodput_columns());
        columns.push(Column {
            title: format!("busiest of {largest_cluster}, share of the {}", resource.title()),
            cells: self.rows.iter().map(share_cell).collect(),
        });
        let saturated_rows = self.rows_with(|group| {
            let mut reasons = group.runs.iter().flat_map(|run| &run.verdict.reasons);
            reasons.any(|reason| reason.starts_with("saturated:"))
        });
        let subject = "These used up the shared cores, and may scale better on separate machines";
        let caveat = self.list_sentence(subject, &saturated_rows);
        (vec![(!shares.is_empty()).then_some(sentence), caveat], columns)
    }
}
