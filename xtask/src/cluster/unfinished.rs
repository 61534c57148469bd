//! The runs of a measurement that has not ended: an hour's work outlives a Ctrl-C, a broken connection and `kill -9`.

use crate::{exit_status::one_line, output::eshowln, quoted::quoted};
use bench::report::{self, json::Report};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Not `report.json`: that may be an earlier report, and scripts take it for a whole one.
const FILE: &str = "unfinished.json";

/// A report of the runs that have ended. When it is dropped, the user is told where it is.
pub(super) struct Unfinished {
    path: PathBuf,
    /// How many runs the file has.
    runs: usize,
}

impl Unfinished {
    pub(super) fn new(folder: &Path) -> Self {
        let path = folder.join(FILE);
        Self { path, runs: 0 }
    }

    /// Replaces the file. A measurement goes on without it.
    pub(super) fn keep(&mut self, report: &Report) {
        match report::write(&self.path, &report.to_json()) {
            Ok(()) => self.runs = report.runs.len(),
            Err(error) => eshowln!("warning: {}", one_line(&error.into())),
        }
    }

    /// The whole report is written.
    pub(super) fn remove(mut self) {
        self.runs = 0;
        // With the page that `report` may have made of it.
        for file in [&self.path, &self.path.with_extension("html")] {
            let _ = fs::remove_file(file);
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let kept = match self.runs {
            0 => return,
            1 => "the run that had ended is kept".to_owned(),
            runs => format!("the {runs} runs that had ended are kept"),
        };
        let path = self.path.to_string_lossy();
        eshowln!("{kept}: cargo xtask report {}", quoted(&path));
    }
}
