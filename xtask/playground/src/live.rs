//! A live run: the steps played so far, their output, and undo.

use crate::{
    compat,
    shown::{PlaygroundAlgorithm, ReportedState},
    view::{Cell, Event, NodeView, millis},
};
use consensus_core::{
    Index, NodeId,
    sim::{
        TraceEvent, Watch, What, World,
        scenario::{ScenarioError, Session, Transcript, plain},
    },
};
use serde::Serialize;
use std::{cell::RefCell, rc::Rc, time::Duration};

/// A node whose view has changed.
#[derive(Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ViewChange {
    /// Number of events before the change.
    event_count: usize,
    node: u16,
    view: NodeView,
}

/// Views of the nodes, recorded as they change.
#[derive(Debug, Default)]
pub(crate) struct ViewRecorder {
    last_views: Vec<NodeView>,
    reported_states: Vec<ReportedState>,
    /// Events that have been processed.
    processed_event_count: usize,
    pub(crate) changes: Vec<ViewChange>,
}

impl ViewRecorder {
    fn record_event(&mut self, event: &TraceEvent) {
        let node_index = usize::from(event.node.0);
        if self.reported_states.len() <= node_index {
            self.reported_states.resize(node_index + 1, ReportedState::default());
        }
        let reported_state = &mut self.reported_states[node_index];
        match &event.what {
            What::Told(text) => {
                reported_state.chosen.extend(compat::chosen_instance(text));
                reported_state.blocked.extend(compat::blocked_transaction(text));
            }
            What::Crashed { .. } => *reported_state = ReportedState::default(),
            _ => {}
        }
    }

    /// The disk contents of a node that is down. The disk does not record which entries are
    /// decided, so they keep the state that the node last knew.
    fn disk_cells<A: PlaygroundAlgorithm>(&self, world: &World<A>, node: NodeId) -> Vec<Cell> {
        let previous_cells = self.last_views.get(usize::from(node.0));
        let previous_cells = previous_cells.map_or(&[][..], |view| &view.cells);
        let mut cells = A::cells(world, node, &ReportedState::default(), Index(0));
        for cell in &mut cells {
            let is_match = |previous_cell: &&Cell| {
                (&previous_cell.label, &previous_cell.text) == (&cell.label, &cell.text)
            };
            if let Some(previous_cell) = previous_cells.iter().find(is_match) {
                cell.state = previous_cell.state;
            }
        }
        cells
    }

    fn record_view<A: PlaygroundAlgorithm>(&mut self, world: &World<A>, node: NodeId) {
        let trace = world.trace();
        for event in trace.get(self.processed_event_count..).unwrap_or_default() {
            self.record_event(event);
        }
        self.processed_event_count = trace.len();
        let node_index = usize::from(node.0);
        if self.reported_states.len() <= node_index {
            self.reported_states.resize(node_index + 1, ReportedState::default());
        }
        let protocol = world.protocol(node);
        let mut view = match protocol {
            Some(protocol) => protocol.node_view(world, node, &self.reported_states[node_index]),
            None => NodeView {
                cells: self.disk_cells::<A>(world, node),
                role: "down",
                ..NodeView::default()
            },
        };
        view.up = protocol.is_some();
        view.paused = view.up && !world.is_running(node);
        if self.last_views.len() <= node_index {
            self.last_views.resize(node_index + 1, NodeView::default());
        }
        if self.last_views[node_index] != view {
            self.last_views[node_index] = view.clone();
            self.changes.push(ViewChange { event_count: trace.len(), node: node.0, view });
        }
    }
}

/// The duration of a line that only advances time: `pass 1s`, or `breaks PROPERTY by pass 1s`.
fn time_passed_by(line: &str) -> Option<Duration> {
    let step = line.strip_prefix("breaks ").and_then(|rest| rest.split_once(" by "));
    pass_duration(step.map_or(line, |(_, step)| step))
}

/// How much time a line lets pass, if it does nothing else.
fn pass_duration(line: &str) -> Option<Duration> {
    let duration_text = line.trim().strip_prefix("pass ")?;
    consensus_core::fault::duration(duration_text).ok()
}

/// A callback that records changes.
pub(crate) fn watcher<A: PlaygroundAlgorithm>(recorder: &Rc<RefCell<ViewRecorder>>) -> Watch<A> {
    let recorder = Rc::clone(recorder);
    Box::new(move |world, node| recorder.borrow_mut().record_view(world, node))
}

/// The updates since the page's last request.
#[derive(Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RunUpdates {
    /// Simulated milliseconds.
    now_ms: f64,
    node_count: u16,
    /// Number of events before these.
    first_event_index: usize,
    events: Vec<Event>,
    changes: Vec<ViewChange>,
    /// Messages in flight, with their arrival times; `None` for messages that are held.
    arrivals: Vec<(u64, Option<f64>)>,
    /// Links that lose every message.
    cut_links: Vec<(u16, u16)>,
    /// Milliseconds until the next event.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_ms: Option<f64>,
    /// Each line, with the time and the event index at which it started.
    lines: Vec<(String, f64, usize)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Failure>,
}

/// Why a run has ended.
#[derive(Clone, Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Failure {
    line_number: usize,
    line_text: String,
    reason: String,
    /// The property that was violated; none when a line could not be played.
    #[serde(skip_serializing_if = "Option::is_none")]
    property: Option<&'static str>,
    /// Whether the algorithm does not guarantee the property under these faults.
    is_expected: bool,
}

/// A run, independent of its algorithm's types.
pub(crate) trait Run {
    /// Plays a line.
    fn play(&mut self, line: &str);
    /// Advances simulated time.
    fn pass(&mut self, duration: Duration);
    /// The updates since the last call.
    fn take_updates(&mut self) -> RunUpdates;
    /// The steps as a scenario file.
    fn script(&self) -> String;
    /// The steps up to a point in time.
    fn script_until(&self, time: Duration) -> String;
    /// The output that `cargo xtask scenario` prints for it.
    fn transcript(&self) -> String;
}

/// One line that was played.
struct Line {
    text: String,
    started_at_nanos: u64,
    first_event_index: usize,
}

/// A run of one algorithm.
pub(crate) struct LiveRun<A: PlaygroundAlgorithm> {
    session: Session<'static, A, A::Words>,
    recorder: Rc<RefCell<ViewRecorder>>,
    lines: Vec<Line>,
    /// The time elapsed so far in the last line, if that line advances time.
    elapsed_in_line: Option<Duration>,
    /// Events that the page has received.
    sent_event_count: usize,
    failure: Option<Failure>,
}

impl<A: PlaygroundAlgorithm> LiveRun<A> {
    /// Plays `script` to its end, or to its first failure.
    pub(crate) fn new(script: &str) -> Self {
        let mut session = Session::new(&A::set_option);
        let recorder = Rc::default();
        session.watch(watcher(&recorder));
        let mut live = Self {
            session,
            recorder,
            lines: Vec::new(),
            elapsed_in_line: None,
            sent_event_count: 0,
            failure: None,
        };
        for line in consensus_core::sim::scenario::script(script).lines() {
            live.play(line);
        }
        live
    }

    fn now_nanos(&self) -> u64 {
        self.session.world().map_or(0, |world| world.now().as_nanos())
    }

    fn record_failure(&mut self, result: Result<(), ScenarioError>) {
        let Err(error) = result else { return };
        let properties = <A::Invariants as consensus_core::Invariants<A>>::PROPERTIES;
        let is_named_in_error = |property: &&&str| error.reason.starts_with(**property);
        let property = properties.iter().find(is_named_in_error).copied();
        self.failure = Some(Failure {
            line_number: error.line,
            line_text: error.text,
            reason: plain(&error.reason),
            property,
            is_expected: property.is_some_and(|property| A::EXPECTED.contains(&property)),
        });
    }

    fn begin_line(&mut self, text: String) {
        self.lines.push(Line {
            text,
            started_at_nanos: self.now_nanos(),
            first_event_index: self.session.trace().len(),
        });
    }
}

impl<A: PlaygroundAlgorithm> Run for LiveRun<A> {
    fn play(&mut self, line: &str) {
        if self.failure.is_some() {
            return;
        }
        self.begin_line(line.trim().to_owned());
        self.elapsed_in_line = pass_duration(line);
        let result = self.session.play(line);
        self.record_failure(result);
    }

    fn pass(&mut self, duration: Duration) {
        if self.failure.is_some() {
            return;
        }
        let Some(elapsed_in_line) = self.elapsed_in_line else {
            return self.play(&format!("pass {duration:?}"));
        };
        // Keep a single line, even if the page advances time in many small steps.
        self.elapsed_in_line = Some(elapsed_in_line + duration);
        if let Some(line) = self.lines.last_mut() {
            line.text = format!("pass {:?}", elapsed_in_line + duration);
        }
        let result = self.session.pass(duration);
        self.record_failure(result);
    }

    fn take_updates(&mut self) -> RunUpdates {
        let trace = self.session.trace();
        let events = trace[self.sent_event_count..].iter().map(Event::of).collect();
        let first_event_index = std::mem::replace(&mut self.sent_event_count, trace.len());
        let node_count = self.session.world().map_or(0, |world| world.members().count() as u16);
        let pairs = (1..=node_count).flat_map(|from| (1..=node_count).map(move |to| (from, to)));
        let is_cut = |(from, to): &(u16, u16)| {
            from != to && !self.session.is_open(NodeId(*from), NodeId(*to))
        };
        let arrivals = self.session.arrivals().into_iter();
        let lines = self.lines.iter();
        RunUpdates {
            now_ms: millis(self.now_nanos()),
            node_count,
            first_event_index,
            events,
            changes: std::mem::take(&mut self.recorder.borrow_mut().changes),
            arrivals: arrivals
                .map(|(id, time)| (id, time.map(|time| millis(time.as_nanos()))))
                .collect(),
            cut_links: pairs.filter(is_cut).collect(),
            idle_ms: self.session.idle().map(|idle| millis(idle.as_nanos() as u64)),
            lines: lines
                .map(|line| {
                    (line.text.clone(), millis(line.started_at_nanos), line.first_event_index)
                })
                .collect(),
            failure: self.failure.clone(),
        }
    }

    fn script(&self) -> String {
        let mut lines: Vec<String> = self.lines.iter().map(|line| line.text.clone()).collect();
        // Violating a property that the algorithm does not guarantee here is the expected end, not a failure.
        if let (Some(last_line), Some(failure)) = (lines.last_mut(), &self.failure)
            && let (true, Some(property)) = (failure.is_expected, failure.property)
        {
            *last_line = format!("breaks {property} by {last_line}");
        }
        let algorithm_line = format!("algorithm {}", A::NAME);
        if !lines.iter().any(|line| line.starts_with("algorithm ")) {
            let first_step_index = lines.iter().position(|line| !line.starts_with('#'));
            lines.insert(first_step_index.unwrap_or(lines.len()), algorithm_line);
        }
        let last_step = lines.iter().rev().find(|line| !line.is_empty() && !line.starts_with('#'));
        let final_step_prefixes = ["pass ", "until converged", "expect", "breaks"];
        if !last_step
            .is_some_and(|line| final_step_prefixes.iter().any(|prefix| line.starts_with(prefix)))
        {
            lines.push("pass 0ns".to_owned());
        }
        lines.join("\n") + "\n"
    }

    fn script_until(&self, time: Duration) -> String {
        let time = time.as_nanos() as u64;
        let mut lines = Vec::new();
        for (index, line) in self.lines.iter().enumerate() {
            if line.started_at_nanos > time {
                break;
            }
            let has_failed = self.failure.is_some() && index + 1 == self.lines.len();
            let remaining_time = Duration::from_nanos(time - line.started_at_nanos);
            match time_passed_by(&line.text) {
                Some(duration) if duration > remaining_time => {
                    lines.push(format!("pass {remaining_time:?}"));
                    break;
                }
                // The step that broke a property is not repeated: nothing can follow it.
                _ if has_failed || line.text.starts_with("breaks ") => break,
                _ => lines.push(line.text.clone()),
            }
        }
        lines.join("\n")
    }

    fn transcript(&self) -> String {
        let transcript = Transcript {
            title: String::new(),
            nodes: 0,
            happenings: self.session.trace().to_vec(),
        };
        transcript.to_string()
    }
}
