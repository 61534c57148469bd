//! A study: several reports, each on one question, rendered as one page, text or JSON document.

mod answer;
mod measure;
mod overview;
#[cfg(test)]
mod tests;
mod warnings;

pub(super) use answer::{Answer, LEGEND, row_title};
pub(super) use overview::overview_charts;
use warnings::warnings;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::render::study::{Section, page, render, to_json};

use super::{
    html,
    model::{Overview, Report, SCHEMA},
    table,
};
use serde::Serialize;
use std::collections::BTreeMap;

/// A rate is the peak if twice the clients raise it by at most this share.
pub const PEAK_GAIN_MAX: f64 = 0.1;

/// The kind of a question, which selects the figures of its short answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Topic {
    /// Writes per second, in a sweep of clients.
    Throughput,
    /// The latency of writes and reads.
    Latency,
    /// Goodput, retries and fairness, in a sweep of proposers.
    Contention {
        /// The clients' timeout. It ends a back-off, and defines the stall that counts as a livelock.
        timeout_ms: u64,
    },
    /// Outages and the time in doubt after kills.
    Failover {
        /// The time after which a killed node was restarted.
        downtime_ms: u64,
    },
    /// Latency at the clients' sites.
    Regions,
    /// Writes per second, in a sweep of nodes.
    Size,
    /// The highest sustained rate, in a search over the number of clients.
    Peak,
    /// The share of the healthy rate under adverse conditions.
    Resilience,
    /// The latency of writes, by the share of site-local keys.
    Locality,
    /// Goodput, in a sweep of the share of conflicting operations.
    Conflicts,
}

/// One question and the measurements that answer it.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Experiment {
    /// A short identifier, such as `contention`: the section's anchor on the page.
    pub name: String,
    /// The heading.
    pub title: String,
    /// The question, and how it was measured.
    pub question: String,
    /// The measurements.
    pub report: Report,
    /// Without a topic there is no short answer, and the whole report is shown.
    #[serde(skip)]
    pub topic: Option<Topic>,
}

impl Experiment {
    /// An experiment with these fields.
    #[must_use]
    pub fn new(name: &str, title: &str, question: &str, report: Report) -> Self {
        Self {
            name: name.to_owned(),
            title: title.to_owned(),
            question: question.to_owned(),
            report,
            topic: None,
        }
    }

    pub(super) fn answer(&self) -> Option<Answer<'_>> {
        Some(Answer::new(self.topic?, &self.report))
    }
}

/// The experiments of one command.
#[derive(Clone, Debug)]
pub struct Study<'a> {
    command: &'a str,
    experiments: &'a [Experiment],
}

impl<'a> Study<'a> {
    /// A study that was started with `command`.
    #[must_use]
    pub const fn new(command: &'a str, experiments: &'a [Experiment]) -> Self {
        Self { command, experiments }
    }

    /// Throughput, commit latency and livelock side by side. None unless the study has all three.
    #[must_use]
    pub fn overview(&self) -> Option<Overview> {
        let report = |is_wanted: fn(Topic) -> bool| {
            let experiment =
                self.experiments.iter().rfind(|experiment| experiment.topic.is_some_and(is_wanted));
            Some(experiment?.report.clone())
        };
        let mut overview = Overview::new(
            report(|topic| topic == Topic::Peak)?,
            report(|topic| topic == Topic::Latency)?,
            report(|topic| matches!(topic, Topic::Contention { .. }))?,
        );
        overview.conflicts = report(|topic| topic == Topic::Conflicts);
        Some(overview)
    }

    /// The HTML page.
    #[must_use]
    #[inline]
    pub fn to_html(&self) -> String {
        html::study(self.command, self.experiments)
    }

    /// The text for a terminal: all answers, then each question with its figures.
    #[must_use]
    pub fn to_text(&self) -> String {
        let (mut answers, mut sections) = (String::new(), Vec::new());
        for experiment in self.experiments {
            let title = &experiment.title;
            let figures = match experiment.answer() {
                Some(answer) => {
                    answers.push_str(&table::wrap_paragraph(
                        &format!("{title}. {}", answer.text),
                        "- ",
                    ));
                    let mut text = figures_table(&answer);
                    for warning in warnings(&experiment.report.runs) {
                        text.push_str(&table::wrap_paragraph(&warning, ""));
                    }
                    text
                }
                None => experiment.report.to_text(),
            };
            let question = table::wrap_paragraph(&experiment.question, "");
            sections.push(format!("== {title} ==\n{question}\n{figures}"));
        }
        if !answers.is_empty() {
            sections.insert(0, answers + &table::wrap_paragraph(LEGEND, ""));
        }
        sections.join("\n")
    }

    /// The study as indented JSON, with a final newline. `conclusions` has those of all sections, each
    /// after the title of its section; `studies` has the sections. `answers` has their short answers
    /// by name, and `figures` the table behind each answer, as rows of text after a header. Both
    /// also have the [`overview`](Self::overview), under that name.
    #[must_use]
    #[inline]
    pub fn to_json(&self) -> String {
        #[derive(Serialize)]
        struct Document<'a> {
            conclusions: Vec<String>,
            #[serde(skip_serializing_if = "BTreeMap::is_empty")]
            answers: BTreeMap<&'a str, String>,
            #[serde(skip_serializing_if = "BTreeMap::is_empty")]
            figures: BTreeMap<&'a str, Vec<Vec<String>>>,
            schema: u32,
            command: &'a str,
            studies: Vec<WithConclusions<'a, Experiment>>,
        }
        let mut document = Document {
            conclusions: Vec::new(),
            answers: BTreeMap::new(),
            figures: BTreeMap::new(),
            schema: SCHEMA,
            command: self.command,
            studies: Vec::new(),
        };
        let overview = self.overview();
        let answers = self
            .experiments
            .iter()
            .filter_map(|experiment| Some((experiment.name.as_str(), experiment.answer()?)));
        for (name, answer) in
            answers.chain(overview.iter().map(|overview| ("overview", overview.answer())))
        {
            let table = [header(&answer).collect()].into_iter().chain(rows(&answer));
            document.figures.insert(name, table.collect());
            document.answers.insert(name, answer.text);
        }
        for experiment in self.experiments {
            let conclusions = experiment.report.conclusions();
            let titled_conclusions =
                conclusions.iter().map(|text| format!("{}: {text}", experiment.title));
            document.conclusions.extend(titled_conclusions);
            document.studies.push(WithConclusions { conclusions, rest: experiment });
        }
        serde_json::to_string_pretty(&document).expect("all keys are strings") + "\n"
    }
}

/// The figures of an answer as a table for a terminal.
fn figures_table(answer: &Answer<'_>) -> String {
    let titles = header(answer).map(|title| title.replace(", ", ",\n").replace(" with", "\nwith"));
    table::table_of(titles.collect(), 1, rows(answer).collect())
}

fn header(answer: &Answer<'_>) -> impl Iterator<Item = String> {
    let titles = answer.columns.iter().map(|column| column.title.clone());
    ["algorithm".to_owned()].into_iter().chain(titles)
}

fn rows(answer: &Answer<'_>) -> impl Iterator<Item = Vec<String>> {
    answer.rows.iter().enumerate().map(|(index, run)| {
        let cells = answer.columns.iter().map(|column| column.cells[index].text.clone());
        [row_title(run)].into_iter().chain(cells).collect()
    })
}

/// A JSON object that opens with `conclusions`. They are computed, so readers ignore them.
#[derive(Serialize)]
pub(super) struct WithConclusions<'a, T> {
    pub(super) conclusions: Vec<String>,
    #[serde(flatten)]
    pub(super) rest: &'a T,
}
