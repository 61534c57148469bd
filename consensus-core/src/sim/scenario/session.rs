//! An interactive scenario, run line by line.

use super::{
    Configure, ScenarioError, Transcript, Words,
    play::step_text,
    stage::ScenarioCluster,
    step::{self, Step},
};
use crate::{
    Algorithm, NodeId, Time,
    sim::{
        trace::TraceEvent,
        world::{Watch, World},
    },
};
use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, time::Duration};

/// A scenario in progress.
pub struct Session<'a, A: Algorithm, W> {
    configure: &'a Configure<'a, A::Options>,
    watch: Option<Watch<A>>,
    cluster: Option<ScenarioCluster<A, W>>,
    title: String,
    /// The number of lines run so far.
    line_number: usize,
    /// The last step, with its line number and text.
    last_step: Option<(usize, String, Step)>,
}

impl<A: Algorithm, W> fmt::Debug for Session<'_, A, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("title", &self.title)
            .field("line", &self.line_number)
            .finish_non_exhaustive()
    }
}

impl<'a, A: Algorithm, W: Words<A>> Session<'a, A, W> {
    /// Creates an empty session. `configure` parses the options of the `nodes` step.
    #[must_use]
    pub fn new(configure: &'a Configure<'a, A::Options>) -> Self {
        Self {
            configure,
            watch: None,
            cluster: None,
            title: String::new(),
            line_number: 0,
            last_step: None,
        }
    }

    /// Sets a function that observes the cluster from the `nodes` step on.
    pub fn watch(&mut self, watch: Watch<A>) {
        self.watch = Some(watch);
    }

    /// Runs one line, which may be a step, a comment or blank.
    ///
    /// # Errors
    /// If the line cannot be parsed, finds no message or node to act on, violates an invariant, or
    /// fails an expectation. The session cannot continue after that.
    pub fn play(&mut self, line: &str) -> Result<(), ScenarioError> {
        if self.line_number == 0 {
            self.title = line.trim_start_matches('#').trim().to_string();
        }
        self.line_number += 1;
        let line = step_text(line, A::NAME);
        if line.is_empty() {
            return Ok(());
        }
        let step =
            step::parse(line).map_err(|reason| self.error(self.line_number, line, reason))?;
        let result = match (&mut self.cluster, step.clone()) {
            (_, Step::Algorithm(algorithm_names))
                if !algorithm_names.iter().any(|name| name == A::NAME) =>
            {
                Err(alloc::format!("this is played on {}", A::NAME))
            }
            (None, Step::Algorithm(_)) => return Ok(()),
            (Some(_), Step::Algorithm(_)) => Err("this step belongs before `nodes`".to_string()),
            (None, Step::Nodes { count: node_count, options }) => {
                let new_cluster = ScenarioCluster::new(
                    node_count,
                    &options,
                    self.configure,
                    line,
                    self.watch.take(),
                );
                new_cluster.map(|cluster| self.cluster = Some(cluster))
            }
            (None, _) => Err("the first step is `nodes N`".to_string()),
            (Some(cluster), step) => cluster.execute_step(step, line),
        };
        self.last_step = Some((self.line_number, line.to_string(), step));
        result.map_err(|reason| self.error(self.line_number, line, reason))
    }

    /// The cluster, or `None` before the `nodes` step.
    #[must_use]
    pub fn world(&self) -> Option<&World<A>> {
        self.cluster.as_ref().map(ScenarioCluster::world)
    }

    /// The trace so far.
    #[must_use]
    pub fn trace(&self) -> &[TraceEvent] {
        self.world().map_or(&[], World::trace)
    }

    /// The time until the next event, or `None` if there is none.
    #[must_use]
    pub fn idle(&self) -> Option<Duration> {
        self.cluster.as_ref()?.time_until_next_event()
    }

    /// The IDs of the messages in flight, each with its arrival time if no step intervenes. Held
    /// messages have none.
    #[must_use]
    pub fn arrivals(&self) -> Vec<(u64, Option<Time>)> {
        let arrivals = self.cluster.as_ref().map(ScenarioCluster::arrivals).unwrap_or_default();
        let to_arrival = |(id, nanos): (u64, Option<u64>)| (id, nanos.map(Time::from_nanos));
        arrivals.into_iter().map(to_arrival).collect()
    }

    /// Whether the link from `from` to `to` is open.
    #[must_use]
    pub fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.is_open(from, to))
    }

    /// Advances time like the step `pass`, merging with an immediately preceding `pass`.
    ///
    /// # Errors
    /// As [`play`](Self::play).
    pub fn pass(&mut self, duration: Duration) -> Result<(), ScenarioError> {
        let Some((line_number, text, Step::Pass(total_duration))) = &mut self.last_step else {
            return self.play(&alloc::format!("pass {duration:?}"));
        };
        let Some(cluster) = &mut self.cluster else {
            return Ok(());
        };
        *total_duration += duration;
        *text = alloc::format!("pass {total_duration:?}");
        let (line_number, text) = (*line_number, text.clone());
        let result = cluster.extend_pass(duration, &text);
        result.map_err(|reason| self.error(line_number, &text, reason))
    }

    fn error(&self, line_number: usize, text: &str, reason: String) -> ScenarioError {
        let cluster = self.cluster.as_ref();
        ScenarioError {
            line: line_number,
            text: text.to_string(),
            reason,
            transcript: cluster.map_or(String::new(), |cluster| cluster.transcript("").to_string()),
        }
    }

    /// Ends the scenario and returns its transcript.
    ///
    /// # Errors
    /// If the scenario does not end with `until converged`, `pass`, `expect stuck` or `breaks`,
    /// optionally followed by expectations.
    pub fn finish(self) -> Result<Transcript, ScenarioError> {
        if let (Some(cluster), Some((.., step))) = (&self.cluster, &self.last_step)
            && matches!(
                step,
                Step::UntilConverged | Step::Pass(_) | Step::Expect(_) | Step::Breaks(..)
            )
            && cluster.is_ended
        {
            return Ok(cluster.transcript(&self.title));
        }
        let (line_number, text, _) =
            self.last_step.clone().unwrap_or((0, String::new(), Step::Heal));
        let reason =
            "a scenario ends alive: with `until converged`, `pass`, `expect stuck` or `breaks`";
        Err(self.error(line_number, &text, reason.to_string()))
    }
}
