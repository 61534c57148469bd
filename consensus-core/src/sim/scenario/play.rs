//! The functions that run a scenario, and the interface between scenarios and contracts.

use super::{ScenarioError, plain::plain, session::Session, stage};
use crate::{
    Algorithm, NodeId,
    sim::{
        svg,
        trace::{self, TraceEvent, What},
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt;

/// A contract's scenario vocabulary: steps that make application requests, and expectations about
/// events.
pub trait Words<A: Algorithm>: Default {
    /// The first words of its steps, for error messages.
    const STEPS: &'static str = "and the contract's own";
    /// The first words of its expectations, for error messages.
    const EXPECTATIONS: &'static str = "and the contract's own";
    /// An example of each of its steps and expectations, for error messages: `propose a X`,
    /// `expect told X`.
    const EXAMPLES: &'static [&'static str] = &[];
    /// Parses a step as an application request at a node. `None` if it is not one.
    fn request(&mut self, words: &[&str]) -> Option<Result<(NodeId, A::Request), String>>;
    /// Delivers an event to the application at `node`.
    fn told(&mut self, node: NodeId, event: &A::Event);
    /// Requests that the applications make automatically in response to events.
    fn replies(&mut self) -> Vec<(NodeId, A::Request)> {
        Vec::new()
    }
    /// Notes that `node` has crashed, so its requests are no longer pending.
    fn crashed(&mut self, node: NodeId);
    /// Notes that `node` has restarted. Called before the events of that start are delivered.
    fn restarted(&mut self, node: NodeId) {
        let _ = node;
    }
    /// Notes that the disk of `node` was erased, including its application's state.
    fn wiped(&mut self, node: NodeId) {
        let _ = node;
    }
    /// Checks the words after `expect`. `None` if this contract does not know them.
    fn expect(&self, words: &[&str]) -> Option<Result<(), String>>;
    /// The number of pending requests.
    fn waiting(&self) -> usize;
}

/// The record of a scenario run. [`Display`](fmt::Display) gives the text of golden files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transcript {
    /// The first comment line.
    pub title: String,
    /// The number of nodes.
    pub nodes: u16,
    /// Every step and its consequences.
    pub happenings: Vec<TraceEvent>,
}

impl Transcript {
    /// The space-time diagram, as a self-contained SVG document.
    #[must_use]
    pub fn svg(&self) -> String {
        svg::draw(&self.title, self.nodes, &self.happenings)
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.happenings {
            match (&event.what, event.node) {
                (What::Note(text), _) => writeln!(f, "> {text}")?,
                (event_kind, NodeId(0)) => writeln!(f, "     {}", plain(&event_kind.to_string()))?,
                (event_kind, node) => {
                    writeln!(f, "  {}  {}", trace::name(node), plain(&event_kind.to_string()))?;
                }
            }
        }
        Ok(())
    }
}

/// Runs the scenario `text` with default options.
///
/// # Errors
/// The first line that cannot be parsed, finds no message or node to act on, violates an invariant,
/// or fails an expectation.
pub fn play<A: Algorithm, W: Words<A>>(text: &str) -> Result<Transcript, ScenarioError> {
    play_with::<A, W>(text, &|_, name, _| Err(format!("`{name}` is not an option here")))
}

/// Applies one `name=value` of the `nodes` step to the options.
pub type Configure<'a, O> = dyn Fn(&mut O, &str, &str) -> Result<(), String> + 'a;

/// Like [`play`], with `configure` parsing the options of the `nodes` step.
///
/// # Errors
/// As [`play`].
pub fn play_with<A: Algorithm, W: Words<A>>(
    text: &str,
    configure: &Configure<'_, A::Options>,
) -> Result<Transcript, ScenarioError> {
    let mut session = Session::<A, W>::new(configure);
    for line in script(text).lines() {
        session.play(line)?;
    }
    session.finish()
}

/// The steps of a scenario file, without any byte order mark, the `----` line and the expected
/// transcript.
#[must_use]
#[doc(hidden)]
pub fn script(text: &str) -> &str {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut script_len = 0;
    for line in text.split_inclusive('\n') {
        // Match exactly four dashes. A longer row fails as an unknown step, instead of silently
        // cutting off the script.
        if line.trim_end() == "----" {
            return text[..script_len].strip_suffix('\n').unwrap_or(&text[..script_len]);
        }
        script_len += line.len();
    }
    text
}

/// The lines of `text` that cannot be parsed, because they name unknown steps, options, message
/// kinds or nodes. Nothing is run, so a scenario without such lines may still fail.
#[must_use]
#[doc(hidden)]
pub fn unreadable<A: Algorithm, W: Words<A>>(
    text: &str,
    configure: &Configure<'_, A::Options>,
) -> Vec<ScenarioError> {
    let mut errors = Vec::new();
    for (line_index, line) in script(text).lines().enumerate() {
        let line = step_text(line, A::NAME);
        if let Err(reason) = stage::validate_line::<A, W>(line, configure) {
            errors.push(ScenarioError {
                line: line_index + 1,
                text: line.to_string(),
                reason,
                transcript: String::new(),
            });
        }
    }
    errors
}

/// Strips a line's comment and `on` prefix. Returns an empty string if the line is for an algorithm
/// other than `algorithm_name`.
pub(super) fn step_text<'a>(line: &'a str, algorithm_name: &str) -> &'a str {
    let line = line.split('#').next().unwrap_or_default().trim();
    let algorithm_and_step = line
        .split_once(char::is_whitespace)
        .filter(|(word, _)| *word == "on")
        .and_then(|(_, rest)| rest.trim_start().split_once(char::is_whitespace));
    match algorithm_and_step {
        Some((algorithm, step)) if algorithm == algorithm_name => step.trim_start(),
        Some(_) => "",
        None => line,
    }
}
