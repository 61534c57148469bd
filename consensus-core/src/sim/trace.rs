//! Execution traces: inputs, effects and faults, step by step. A printed trace is a run's debug
//! log. Scenario transcripts and diagrams are generated from traces.

use crate::{Boot, Early, Lsn, NodeId, Time};
use alloc::string::String;
use core::fmt;

/// One event of a trace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceEvent {
    /// Global simulation time, which no node can observe.
    pub at: Time,
    /// The node, or 0 if the event belongs to none.
    pub node: NodeId,
    /// The event.
    pub what: What,
}

/// The kinds of event. Each message has an ID, unique within a run, that links its send to its
/// deliveries.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "fields are named after what they hold")]
pub enum What {
    /// A line of a scenario, or a note of the simulator.
    Note(String),
    /// An input that is not a message: a request, a timer, a start.
    Input(String),
    /// A message arrives.
    Received { id: u64, from: NodeId, text: String },
    /// A message is sent.
    Sent { id: u64, to: NodeId, kind: &'static str, text: String, early: Option<Early> },
    /// A message waits for the disk.
    Held { to: NodeId, text: String, after: Lsn },
    /// A message is lost. The event belongs to its sender.
    Lost { id: u64, from: NodeId, to: NodeId, kind: &'static str },
    /// A message is duplicated.
    Doubled { id: u64, from: NodeId, to: NodeId, kind: &'static str },
    /// A record is written.
    Wrote { lsn: Lsn, text: String, forced: bool },
    /// Records up to `upto` are durable.
    Synced { upto: Lsn },
    /// The protocol reports an event to the application.
    Told(String),
    /// A client receives a response.
    Answered(String),
    /// The process crashes. `kept` unsynced records survive and `lost` do not.
    Crashed { kept: u64, lost: u64 },
    /// The process restarts and recovers `records` records.
    Restarted { boot: Boot, records: usize },
    /// A fault of this node begins or ends.
    Fault(String),
}

impl What {
    /// Cuts off a text that contains a large payload.
    pub(super) fn abbreviate(&mut self) {
        const TEXT_BYTES_MAX: usize = 300;
        if let Self::Input(text)
        | Self::Told(text)
        | Self::Answered(text)
        | Self::Received { text, .. }
        | Self::Sent { text, .. }
        | Self::Held { text, .. }
        | Self::Wrote { text, .. } = self
            && text.len() > TEXT_BYTES_MAX
        {
            *text = alloc::format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
        }
    }
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Note(text) => f.write_str(text),
            Self::Input(text) => write!(f, "<< {text}"),
            Self::Received { from, text, .. } => write!(f, "<- {}  {text}", name(*from)),
            Self::Sent { to, text, early, .. } => {
                write!(f, "-> {}  {text}", name(*to))?;
                match early {
                    None => Ok(()),
                    Some(Early::Authority(Lsn::ZERO)) => {
                        f.write_str("  (early: its authority is on disk since the start)")
                    }
                    Some(Early::Authority(lsn)) => {
                        write!(f, "  (early: its authority is on disk since record {lsn})")
                    }
                    Some(Early::Campaign) => {
                        f.write_str("  (early: it leads only once its own record is on disk)")
                    }
                    Some(Early::QuorumHolds) => f.write_str("  (early: a quorum holds it)"),
                    Some(Early::LeaseHolds) => f.write_str("  (early: the lease holds)"),
                }
            }
            Self::Held { to, text, after } => {
                write!(f, "=| {}  {text}  (held until record {after} is on disk)", name(*to))
            }
            Self::Lost { to, kind, .. } => write!(f, "-x {}  {kind} is lost", name(*to)),
            Self::Doubled { to, kind, .. } => {
                write!(f, "-> {}  {kind} is under way once more", name(*to))
            }
            Self::Wrote { lsn, text, forced } => {
                let mode = if *forced { "forced" } else { "lazy" };
                write!(f, "++ record {lsn} {mode}  {text}")
            }
            Self::Synced { upto } => write!(f, "== on disk up to record {upto}"),
            Self::Told(text) => write!(f, ">> {text}"),
            Self::Answered(text) => write!(f, ">> answer {text}"),
            Self::Crashed { kept: 0, lost: 0 } => f.write_str("## crashes"),
            Self::Crashed { kept, lost } => {
                write!(f, "## crashes; of what was not synced {kept} stay, {lost} are lost")
            }
            Self::Restarted { boot, records } => {
                write!(f, "## starts, run {boot}, from {records} records")
            }
            Self::Fault(text) => write!(f, "!! {text}"),
        }
    }
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            NodeId(0) => write!(f, "{:>12}     {}", self.at, self.what),
            node => write!(f, "{:>12}  {}  {}", self.at, name(node), self.what),
        }
    }
}

/// A node's name in scenarios: `a` for node 1, and so on. Beyond `z`, the number itself.
#[must_use]
#[doc(hidden)]
pub fn name(node: NodeId) -> String {
    match u8::try_from(node.0) {
        Ok(number @ 1..=26) => String::from(char::from(b'a' + number - 1)),
        _ => alloc::format!("{node}"),
    }
}

/// The inverse of [`name`].
#[must_use]
#[doc(hidden)]
pub fn node(text: &str) -> Option<NodeId> {
    match text.as_bytes() {
        [letter @ b'a'..=b'z'] => Some(NodeId(u16::from(letter - b'a') + 1)),
        _ => text.parse().ok().filter(|number| *number > 0).map(NodeId),
    }
}
