//! The released functions that render reports.

use super::json::Report;

pub(crate) mod table {
    use crate::compat::json::{Report, Run};

    /// One run in a line.
    #[must_use]
    #[deprecated(note = "use `report::model::Run::preview`")]
    #[inline]
    pub fn preview(run: &Run) -> String {
        run.to_model().preview()
    }

    /// The table alone.
    #[must_use]
    #[deprecated(note = "use `report::model::Report::main_table`")]
    #[inline]
    pub fn first_look(report: &Report) -> String {
        report.to_model().main_table()
    }

    /// The conclusions, the tables and the warnings.
    #[must_use]
    #[deprecated(note = "use `report::model::Report::to_text`")]
    #[inline]
    pub fn render(report: &Report) -> String {
        report.to_model().to_text()
    }

    /// One line for each placement of nodes in regions.
    #[must_use]
    #[deprecated(note = "use `report::model::Report::region_lines`")]
    #[inline]
    pub fn regions(report: &Report) -> String {
        report.to_model().region_lines()
    }
}

pub(crate) mod html {
    use super::Report;

    /// The page.
    #[must_use]
    #[deprecated(note = "use `report::model::Report::to_html`")]
    #[inline]
    pub fn page(report: &Report) -> String {
        report.to_model().to_html()
    }
}

pub(crate) mod study {
    use super::Report;
    use crate::report::study::{Experiment, Study};
    use serde::Serialize;

    /// One question and the measurements that answer it.
    #[derive(Clone, PartialEq, Debug, Serialize)]
    #[non_exhaustive]
    #[deprecated(note = "use `report::study::Experiment`")]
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

    fn experiments(sections: &[Section]) -> Vec<Experiment> {
        let convert = |old: &Section| {
            Experiment::new(&old.name, &old.title, &old.question, old.report.to_model())
        };
        sections.iter().map(convert).collect()
    }

    /// The HTML page of a study that was started with `command`.
    #[must_use]
    #[deprecated(note = "use `report::study::Study`")]
    #[inline]
    pub fn page(command: &str, sections: &[Section]) -> String {
        Study::new(command, &experiments(sections)).to_html()
    }

    /// The text for a terminal.
    #[must_use]
    #[deprecated(note = "use `report::study::Study`")]
    #[inline]
    pub fn render(sections: &[Section]) -> String {
        Study::new("", &experiments(sections)).to_text()
    }

    /// The study as indented JSON.
    #[must_use]
    #[deprecated(note = "use `report::study::Study`")]
    #[inline]
    pub fn to_json(command: &str, sections: &[Section]) -> String {
        Study::new(command, &experiments(sections)).to_json()
    }
}
