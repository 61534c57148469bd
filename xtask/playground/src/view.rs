//! Data that the page receives and shows.

use consensus_core::sim::{TraceEvent, What, scenario::plain};
use serde::Serialize;

/// One node at one moment.
#[derive(Clone, PartialEq, Serialize, Debug, Default)]
pub(crate) struct NodeView {
    pub(crate) up: bool,
    pub(crate) paused: bool,
    /// Its role, in the terms of its crate.
    pub(crate) role: &'static str,
    /// Whether it is the leader or coordinator.
    pub(crate) leads: bool,
    /// Its term or ballot, or other important state.
    pub(crate) epoch: String,
    /// Its log, or its transactions.
    pub(crate) cells: Vec<Cell>,
}

/// One log entry, one instance, or one transaction.
#[derive(Clone, PartialEq, Serialize, Debug, Default)]
pub(crate) struct Cell {
    /// Its index or name.
    pub(crate) label: String,
    pub(crate) text: String,
    /// Its term or ballot.
    pub(crate) epoch: String,
    /// Whether it is on this node's disk.
    pub(crate) durable: bool,
    /// `open`: not decided as far as this node knows; `good`: committed or chosen; `bad`: aborted.
    pub(crate) state: &'static str,
}

/// One event of a trace.
#[derive(Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    /// Simulated milliseconds.
    pub(crate) time_ms: f64,
    /// The node, from 1; 0 when the event belongs to no node.
    pub(crate) node: u16,
    pub(crate) event_type: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) text: String,
    /// For a message: its number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) message_id: Option<u64>,
    /// For a message: the node at its other end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) message_kind: Option<&'static str>,
    /// For records: the record's LSN, or the last durable LSN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lsn: Option<u64>,
    /// For a crash: the number of records lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost_record_count: Option<u64>,
    /// For a start: the number of the node's boot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) boot_number: Option<u64>,
    /// For a record: whether a message or an event waits for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_forced: bool,
    /// For a message: whether it was sent before all records were durable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_sent_early: bool,
}

pub(crate) fn millis(nanos: u64) -> f64 {
    nanos as f64 / 1e6
}

impl Event {
    pub(crate) fn of(event: &TraceEvent) -> Self {
        let mut page_event = Self {
            time_ms: millis(event.at.as_nanos()),
            node: event.node.0,
            event_type: "",
            text: String::new(),
            message_id: None,
            peer: None,
            message_kind: None,
            lsn: None,
            lost_record_count: None,
            boot_number: None,
            is_forced: false,
            is_sent_early: false,
        };
        let mut describe = |event_type, text: &str| {
            page_event.event_type = event_type;
            page_event.text = plain(text);
        };
        match &event.what {
            What::Note(text) => describe("note", text),
            What::Input(text) => describe("input", text),
            What::Told(text) => describe("told", text),
            What::Answered(text) => describe("answered", text),
            What::Fault(text) => describe("fault", text),
            What::Received { id, from, text } => {
                describe("received", text);
                (page_event.message_id, page_event.peer) = (Some(*id), Some(from.0));
            }
            What::Sent { id, to, kind, text, early } => {
                describe("sent", text);
                (page_event.message_id, page_event.peer, page_event.message_kind) =
                    (Some(*id), Some(to.0), Some(*kind));
                page_event.is_sent_early = early.is_some();
            }
            What::Held { to, text, after } => {
                describe("held", text);
                (page_event.peer, page_event.lsn) = (Some(to.0), Some(after.0));
            }
            What::Lost { id, to, kind, .. } => {
                describe("lost", "");
                (page_event.message_id, page_event.peer, page_event.message_kind) =
                    (Some(*id), Some(to.0), Some(*kind));
            }
            What::Doubled { id, to, kind, .. } => {
                describe("doubled", "");
                (page_event.message_id, page_event.peer, page_event.message_kind) =
                    (Some(*id), Some(to.0), Some(*kind));
            }
            What::Wrote { lsn, text, forced } => {
                describe("wrote", text);
                (page_event.lsn, page_event.is_forced) = (Some(lsn.0), *forced);
            }
            What::Synced { upto } => {
                describe("synced", "");
                page_event.lsn = Some(upto.0);
            }
            What::Crashed { lost, .. } => {
                describe("crashed", "");
                page_event.lost_record_count = Some(*lost);
            }
            What::Restarted { boot, .. } => {
                describe("started", "");
                page_event.boot_number = Some(u64::from(boot.0));
            }
        }
        page_event
    }
}
