//! A study: several reports, each on one question, rendered as one page, text or JSON document.

#[allow(deprecated)]
pub use crate::compat::render::study::{Section, page, render, to_json};

use super::{
    html,
    model::{Report, SCHEMA},
    table,
};
use serde::Serialize;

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
        }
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
        Self {
            command,
            experiments,
        }
    }

    /// The HTML page.
    #[must_use]
    #[inline]
    pub fn to_html(&self) -> String {
        html::study(self.command, self.experiments)
    }

    /// The text for a terminal: the title, question, conclusions and tables of each section.
    #[must_use]
    pub fn to_text(&self) -> String {
        let text = |section: &Experiment| {
            let (question, tables) = (
                table::wrapped(&section.question, ""),
                section.report.to_text(),
            );
            format!("== {} ==\n{question}\n{tables}", section.title)
        };
        self.experiments
            .iter()
            .map(text)
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// The study as indented JSON, with a final newline. `conclusions` has those of all sections, each
    /// after the title of its section; `studies` has the sections.
    #[must_use]
    #[inline]
    pub fn to_json(&self) -> String {
        #[derive(Serialize)]
        struct Document<'a> {
            conclusions: Vec<String>,
            schema: u32,
            command: &'a str,
            studies: Vec<Concluded<'a, Experiment>>,
        }
        let mut study = Document {
            conclusions: Vec::new(),
            schema: SCHEMA,
            command: self.command,
            studies: Vec::new(),
        };
        for section in self.experiments {
            let conclusions = section.report.conclusions();
            let titled = conclusions
                .iter()
                .map(|text| format!("{}: {text}", section.title));
            study.conclusions.extend(titled);
            study.studies.push(Concluded {
                conclusions,
                rest: section,
            });
        }
        serde_json::to_string_pretty(&study).expect("all keys are strings") + "\n"
    }
}

/// A JSON object that opens with `conclusions`. They are computed, so readers ignore them.
#[derive(Serialize)]
pub(super) struct Concluded<'a, T> {
    pub(super) conclusions: Vec<String>,
    #[serde(flatten)]
    pub(super) rest: &'a T,
}
