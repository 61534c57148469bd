//! Golden files for scenarios: the script, a `----` line, and the expected transcript.

use super::{ScenarioError, Transcript};
use alloc::{format, string::String};
use std::{fs, io, path::Path};

/// Why a scenario file did not produce its expected transcript.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GoldenError {
    /// The file cannot be read or written.
    #[error("{file}: {error}")]
    File {
        /// The file.
        file: String,
        /// The underlying error.
        error: io::Error,
    },
    /// A step or an expectation of the scenario fails.
    #[error("{file}: {error}\n{transcript}", transcript = error.transcript)]
    Scenario {
        /// The file.
        file: String,
        /// The step that failed, and why.
        error: ScenarioError,
    },
    /// The scenario passes, but its transcript differs from the one in the file.
    #[error(
        "{file}: the transcript has changed at its line {line}\nit was: {was}\nit is:  {is}\nif that is right, rewrite it with UPDATE_EXPECT=1"
    )]
    Changed {
        /// The file.
        file: String,
        /// The first line that differs, counted from the line after `----`.
        line: usize,
        /// The expected line.
        was: String,
        /// The actual line.
        is: String,
    },
}

/// Runs the scenario in `file` and compares its transcript with the expected one. With `should_update`,
/// overwrites the expected transcript instead.
///
/// # Errors
/// If the file cannot be read, the scenario fails, or the transcript differs.
pub fn golden(
    file: &Path,
    should_update: bool,
    play: impl FnOnce(&str) -> Result<Transcript, ScenarioError>,
) -> Result<Transcript, GoldenError> {
    let file_name = || format!("{}", file.display());
    let file_error = |error| GoldenError::File { file: file_name(), error };
    let text = fs::read_to_string(file).map_err(file_error)?;
    let (script, expected_transcript) =
        text.split_once("\n----\n").unwrap_or((text.trim_end(), ""));
    let transcript =
        play(script).map_err(|error| GoldenError::Scenario { file: file_name(), error })?;
    let actual_transcript = format!("{transcript}");
    if expected_transcript == actual_transcript {
        return Ok(transcript);
    }
    if should_update {
        fs::write(file, format!("{script}\n----\n{actual_transcript}")).map_err(file_error)?;
        return Ok(transcript);
    }
    let line_count = expected_transcript.lines().count().max(actual_transcript.lines().count());
    let first_differing_line = (0..line_count)
        .find(|i| expected_transcript.lines().nth(*i) != actual_transcript.lines().nth(*i))
        .unwrap_or(0);
    let differing_line =
        |text: &str| String::from(text.lines().nth(first_differing_line).unwrap_or("(nothing)"));
    Err(GoldenError::Changed {
        file: file_name(),
        line: first_differing_line + 1,
        was: differing_line(expected_transcript),
        is: differing_line(&actual_transcript),
    })
}
