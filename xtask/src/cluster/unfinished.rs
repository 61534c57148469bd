//! Saves the completed runs of a measurement in progress, so that they survive Ctrl-C, a lost
//! connection or `kill -9`.

use crate::{exit_status::one_line, output::eshowln, quoted::quoted};
use bench::report::{self, model::Report};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Not `report.json`, which may hold an earlier report and which scripts assume to be complete.
const FILE_NAME: &str = "unfinished.json";

/// A report of the completed runs. Prints its location when dropped.
pub(super) struct PartialReport {
    path: PathBuf,
    /// How many runs the file has.
    saved_run_count: usize,
}

impl PartialReport {
    pub(super) fn new(directory: &Path) -> Self {
        let path = directory.join(FILE_NAME);
        Self { path, saved_run_count: 0 }
    }

    /// Replaces the file. A failure does not stop the measurement.
    pub(super) fn save(&mut self, report: &Report) {
        match report::write(&self.path, &report.to_json()) {
            Ok(()) => self.saved_run_count = report.runs.len(),
            Err(error) => eshowln!("warning: {}", one_line(&error.into())),
        }
    }

    /// Removes the file once the full report is written.
    pub(super) fn remove(mut self) {
        self.saved_run_count = 0;
        // Also remove the page that `report` may have built from it.
        for file in [&self.path, &self.path.with_extension("html")] {
            let _ = fs::remove_file(file);
        }
    }
}

impl Drop for PartialReport {
    fn drop(&mut self) {
        let summary = match self.saved_run_count {
            0 => return,
            1 => "the run that had ended is kept".to_owned(),
            saved_run_count => format!("the {saved_run_count} runs that had ended are kept"),
        };
        let path = self.path.to_string_lossy();
        eshowln!("{summary}: cargo xtask report {}", quoted(&path));
    }
}
