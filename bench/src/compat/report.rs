//! The released `Report` and `Environment`.

use super::{run::Run, search::Search};
use crate::report::{Figure, JoinError, ReportError, model};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// A whole `report.json`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "model::Report", into = "model::Report")]
#[deprecated(note = "use `report::model::Report`")]
pub struct Report {
    /// Always [`model::SCHEMA`].
    pub schema: u32,
    /// The command line, including the seed, to repeat the measurement. [Joined](Self::join)
    /// reports have one line each.
    pub command: String,
    /// The machine and the build.
    pub environment: Environment,
    /// The runs, in execution order.
    pub runs: Vec<Run>,
    /// Results of searches, if any.
    pub searches: Vec<Search>,
}

impl From<Report> for model::Report {
    fn from(old: Report) -> Self {
        let runs = old.runs.into_iter().map(Into::into).collect();
        Self {
            schema: old.schema,
            searches: old.searches.into_iter().map(Into::into).collect(),
            ..Self::new(old.command, old.environment.into(), runs)
        }
    }
}

impl From<model::Report> for Report {
    fn from(new: model::Report) -> Self {
        Self {
            schema: new.schema,
            command: new.command,
            searches: new.searches.into_iter().map(Into::into).collect(),
            environment: new.environment.into(),
            runs: new.runs.into_iter().map(Into::into).collect(),
        }
    }
}

impl Report {
    pub(super) fn to_model(&self) -> model::Report {
        self.clone().into()
    }

    /// See [`model::Report::to_json`].
    #[must_use]
    #[inline]
    pub fn to_json(&self) -> String {
        self.to_model().to_json()
    }

    /// See [`model::Report::conclusions`].
    #[must_use]
    #[inline]
    pub fn conclusions(&self) -> Vec<String> {
        self.to_model().conclusions()
    }

    /// See [`model::Report::sweep_svg`].
    #[must_use]
    #[inline]
    pub fn sweep_svg(&self, figures: &[Figure]) -> Option<String> {
        self.to_model().sweep_svg(figures)
    }

    /// See [`model::Report::write`].
    ///
    /// # Errors
    /// The same as there.
    #[inline]
    pub fn write(&self, dir: &Path) -> Result<(), ReportError> {
        self.to_model().write(dir)
    }

    /// See [`model::Report::write_drawings`].
    ///
    /// # Errors
    /// The same as there.
    #[inline]
    pub fn write_drawings(&self, dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
        self.to_model().write_drawings(dir)
    }

    /// See [`model::Report::read`].
    ///
    /// # Errors
    /// The same as there.
    #[inline]
    pub fn read(dir: &Path) -> Result<Self, ReportError> {
        model::Report::read(dir).map(Self::from)
    }

    /// See [`model::Report::rebuild`].
    ///
    /// # Errors
    /// The same as there.
    #[inline]
    pub fn rebuild(dir: &Path) -> Result<Self, ReportError> {
        model::Report::rebuild(dir).map(Self::from)
    }

    /// See [`model::Report::page`].
    #[must_use]
    #[inline]
    pub fn page(dir: &Path) -> PathBuf {
        model::Report::page(dir)
    }

    /// See [`model::Report::join`].
    ///
    /// # Errors
    /// The same as there.
    #[inline]
    pub fn join(
        &mut self,
        other: Self,
        report_number: u32,
        allow_mixed: bool,
    ) -> Result<(), JoinError> {
        let mut joined_report = self.to_model();
        joined_report.join(other.into(), report_number, allow_mixed)?;
        *self = joined_report.into();
        Ok(())
    }
}

/// The machine and the build.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "model::Environment", into = "model::Environment")]
#[deprecated(note = "use `report::model::Environment`")]
pub struct Environment {
    /// The commit, with `-dirty` when the tree differs from it; `unknown` outside a repository, and for a
    /// program that may have been built from another commit.
    pub git: String,
    /// Output of `rustc --version` of the compiler that built the program; then the Cargo profile of the build,
    /// which [`build`](Self::build) separates.
    pub rustc: String,
    /// The CPU model.
    pub cpu: String,
    /// The number of threads that this process can run in parallel.
    pub cores: u32,
    /// The kernel's release.
    pub kernel: String,
    /// Whether more busy processes shared the machine than it has cores. Then the figures compare algorithms,
    /// but do not predict results with one machine for each node.
    pub oversubscribed: bool,
}

/// Separates compiler and profile in [`Environment::rustc`].
const PROFILE_SEPARATOR: &str = ", profile ";

impl Environment {
    /// Returns the compiler and the Cargo profile. Older reports have no profile.
    #[must_use]
    pub fn build(&self) -> (&str, Option<&str>) {
        match self.rustc.split_once(PROFILE_SEPARATOR) {
            Some((rustc, profile)) => (rustc, Some(profile)),
            None => (&self.rustc, None),
        }
    }

    pub(super) fn to_model(&self) -> model::Environment {
        self.clone().into()
    }

    /// See [`model::Environment::here`].
    #[must_use]
    #[inline]
    pub fn here(root: &Path, busy_processes: u32) -> Self {
        model::Environment::here(root, busy_processes).into()
    }

    /// See [`model::Environment::differences`].
    #[must_use]
    #[inline]
    pub fn differences(&self, other: &Self) -> Vec<String> {
        self.to_model().differences(&other.to_model())
    }

    /// See [`model::Environment::unknown_to_both`].
    #[must_use]
    #[inline]
    pub fn unknown_to_both(&self, other: &Self) -> Vec<&'static str> {
        self.to_model().unknown_to_both(&other.to_model())
    }
}

impl From<Environment> for model::Environment {
    fn from(old: Environment) -> Self {
        let (rustc, profile) = old.build();
        Self {
            rustc: rustc.to_owned(),
            profile: profile.map(str::to_owned),
            git: old.git,
            cpu: old.cpu,
            cores: old.cores,
            kernel: old.kernel,
            oversubscribed: old.oversubscribed,
            ..Self::default()
        }
    }
}

impl From<model::Environment> for Environment {
    fn from(new: model::Environment) -> Self {
        Self {
            rustc: match new.profile {
                Some(profile) => format!("{}{PROFILE_SEPARATOR}{profile}", new.rustc),
                None => new.rustc,
            },
            git: new.git,
            cpu: new.cpu,
            cores: new.cores,
            kernel: new.kernel,
            oversubscribed: new.oversubscribed,
        }
    }
}
