//! A study: several reports, each on one question, rendered as one page, text or JSON document.

use super::{
    html,
    json::{Report, SCHEMA},
    table,
};
use serde::Serialize;

/// One question and the measurements that answer it.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[non_exhaustive]
pub struct Section {
    /// A short identifier, such as `contention`: the section's anchor on the page.
    pub name: String,
    /// The heading.
    pub title: String,
    /// The question, and how it was measured.
    pub question: String,
    /// The measurements.
    pub report: Report,
}

impl Section {
    /// A section with these fields.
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

/// The HTML page of a study that was started with `command`.
#[must_use]
#[inline]
pub fn page(command: &str, sections: &[Section]) -> String {
    html::study(command, sections)
}

/// The text for a terminal: the title, question, conclusions and tables of each section.
#[must_use]
pub fn render(sections: &[Section]) -> String {
    let text = |section: &Section| {
        let (question, tables) = (
            table::wrapped(&section.question, ""),
            table::render(&section.report),
        );
        format!("== {} ==\n{question}\n{tables}", section.title)
    };
    sections.iter().map(text).collect::<Vec<_>>().join("\n")
}

/// The study as indented JSON, with a final newline. `conclusions` has those of all sections, each
/// after the title of its section; `studies` has the sections.
#[must_use]
#[inline]
pub fn to_json(command: &str, sections: &[Section]) -> String {
    #[derive(Serialize)]
    struct Study<'a> {
        conclusions: Vec<String>,
        schema: u32,
        command: &'a str,
        studies: Vec<Concluded<'a, Section>>,
    }
    let mut study = Study {
        conclusions: Vec::new(),
        schema: SCHEMA,
        command,
        studies: Vec::new(),
    };
    for section in sections {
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

/// A JSON object that opens with `conclusions`. They are computed, so readers ignore them.
#[derive(Serialize)]
pub(super) struct Concluded<'a, T> {
    pub(super) conclusions: Vec<String>,
    #[serde(flatten)]
    pub(super) rest: &'a T,
}
