//! Space-time diagrams [Lamport78]: one vertical line per node, time running down, and messages as
//! diagonal arrows.
//!
//! Each event has its own row, so labels never overlap. Scenario steps appear in the margin.

use super::{
    scenario::plain,
    trace::{TraceEvent, What, name},
};
use crate::{
    NodeId,
    sorted::{SortedMap, SortedSet},
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt::Write as _;

const LEFT_MARGIN: i64 = 330;
const COLUMN_WIDTH: i64 = 250;
const ROW_HEIGHT: i64 = 19;
const TOP_MARGIN: i64 = 112;
/// Space for the text to the right of the last line.
const RIGHT_MARGIN: i64 = 110;
/// Maximum characters in a label.
const LABEL_CHARS_MAX: usize = 36;

const STYLE: &str = "\
text{font:11px ui-sans-serif,system-ui,sans-serif;fill:#222}\
.halo{paint-order:stroke;stroke:#fffdf8;stroke-width:3px;stroke-linejoin:round}\
.title{font-size:16px;font-weight:600}.node{font-size:14px;font-weight:600;text-anchor:middle}\
.step{font-family:ui-monospace,monospace;fill:#555}.rule{stroke:#e8e2d6}\
.life{stroke:#444;stroke-width:1.6}.dead{stroke:#bbb;stroke-width:1.2;stroke-dasharray:2 5}\
.message{stroke:#2459a6;stroke-width:1.3;fill:none}\
.lost{stroke:#c0392b;stroke-width:1.2;stroke-dasharray:5 4;fill:none}\
.open{stroke:#9db4d6;stroke-width:1;stroke-dasharray:2 3;fill:none}\
.early{fill:#fffdf8;stroke:#d9822b;stroke-width:1.6}.held{fill:#8a6d3b}\
.record{fill:#fffdf8;stroke:#7a4fa3;stroke-width:1.4}.lazy{stroke-dasharray:2 2}\
.synced{fill:#2e8b57}.wrote{fill:#7a4fa3}.told{fill:#0b6b3a;font-weight:600}\
.crash{stroke:#c0392b;stroke-width:2.4}.bad{fill:#c0392b;font-weight:600}.asked{fill:#2459a6;font-weight:600}";

/// A self-contained SVG document.
pub(crate) fn draw(title: &str, node_count: u16, events: &[TraceEvent]) -> String {
    // The first start of a node is not shown.
    let is_shown =
        |event: &&TraceEvent| !matches!(event.what, What::Restarted { boot, .. } if boot.0 <= 1);
    let events: Vec<TraceEvent> = events.iter().filter(is_shown).cloned().collect();
    let mut diagram = Diagram::new(node_count, &events);
    diagram.draw_lifelines();
    for (row, event) in events.iter().enumerate() {
        diagram.draw_row(row, event);
    }
    diagram.finish(title)
}

struct Diagram<'a> {
    node_count: u16,
    events: &'a [TraceEvent],
    /// The row and sender of each message.
    send_positions: SortedMap<u64, (usize, NodeId)>,
    /// Messages that were delivered or lost.
    finished_messages: SortedSet<u64>,
    lines_svg: String,
    marks_svg: String,
    texts_svg: String,
}

fn node_x(node: NodeId) -> i64 {
    LEFT_MARGIN + (i64::from(node.0) - 1) * COLUMN_WIDTH + COLUMN_WIDTH / 2
}

fn row_y(row: usize) -> i64 {
    TOP_MARGIN + row as i64 * ROW_HEIGHT
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Shortens a label by dropping field names and truncating it.
fn shorten_label(text: &str) -> String {
    let mut label = String::new();
    for word in plain(text).split(' ') {
        let is_field = word.ends_with(':') && word.len() > 1;
        if !is_field {
            label.push_str(word);
            label.push(' ');
        }
    }
    let label = label.trim_end();
    match label.char_indices().nth(LABEL_CHARS_MAX) {
        None => label.to_string(),
        Some((end, _)) => format!("{}…", label[..end].trim_end()),
    }
}

impl<'a> Diagram<'a> {
    fn new(node_count: u16, events: &'a [TraceEvent]) -> Self {
        let mut send_positions = SortedMap::new();
        let mut finished_messages = SortedSet::new();
        for (row, event) in events.iter().enumerate() {
            match &event.what {
                What::Sent { id, .. } => {
                    send_positions.insert(*id, (row, event.node));
                }
                What::Received { id, .. } | What::Lost { id, .. } => {
                    finished_messages.insert(*id);
                }
                _ => {}
            }
        }
        let (lines_svg, marks_svg, texts_svg) = (String::new(), String::new(), String::new());
        Self {
            node_count,
            events,
            send_positions,
            finished_messages,
            lines_svg,
            marks_svg,
            texts_svg,
        }
    }

    fn width(&self) -> i64 {
        LEFT_MARGIN + i64::from(self.node_count) * COLUMN_WIDTH + RIGHT_MARGIN
    }

    fn draw_line(&mut self, class: &str, from: (i64, i64), to: (i64, i64)) {
        let (x1, y1, x2, y2) = (from.0, from.1, to.0, to.1);
        let arrowhead_attribute = match class {
            "message" => " marker-end=\"url(#tip)\"",
            _ => "",
        };
        let _ = write!(
            self.lines_svg,
            "<line class=\"{class}\" x1=\"{x1}\" y1=\"{y1}\" x2=\"{x2}\" y2=\"{y2}\"{arrowhead_attribute}/>"
        );
    }

    /// Draws a label to the right or left of a node's line.
    fn draw_label(&mut self, node: NodeId, row: usize, class: &str, is_on_right: bool, text: &str) {
        let (text_x, anchor) =
            if is_on_right { (node_x(node) + 9, "start") } else { (node_x(node) - 9, "end") };
        let _ = write!(
            self.texts_svg,
            "<text class=\"halo {class}\" x=\"{text_x}\" y=\"{}\" text-anchor=\"{anchor}\">{}</text>",
            row_y(row) + 4,
            escape(text)
        );
    }

    /// Draws each node's line, dashed while the node is down.
    fn draw_lifelines(&mut self) {
        let bottom_y = row_y(self.events.len());
        for node in (1..=self.node_count).map(NodeId) {
            let mut start_y = TOP_MARGIN - 20;
            let mut is_up = true;
            for (row, event) in self.events.iter().enumerate() {
                let changes_state = match event.what {
                    What::Crashed { .. } => is_up,
                    What::Restarted { .. } => !is_up,
                    _ => false,
                };
                if event.node == node && changes_state {
                    self.draw_line(
                        if is_up { "life" } else { "dead" },
                        (node_x(node), start_y),
                        (node_x(node), row_y(row)),
                    );
                    (start_y, is_up) = (row_y(row), !is_up);
                }
            }
            self.draw_line(
                if is_up { "life" } else { "dead" },
                (node_x(node), start_y),
                (node_x(node), bottom_y),
            );
        }
    }

    fn draw_row(&mut self, row: usize, event: &TraceEvent) {
        let node = event.node;
        match &event.what {
            What::Note(text) => self.draw_step(row, text),
            What::Sent { id, to, text, early, .. } => {
                let is_on_right = *to >= node;
                if early.is_some() {
                    let (cx, cy) = (node_x(node), row_y(row));
                    let _ = write!(
                        self.marks_svg,
                        "<circle class=\"early\" cx=\"{cx}\" cy=\"{cy}\" r=\"4\"/>"
                    );
                }
                if !self.finished_messages.contains(id) {
                    let end_x = node_x(node) + if is_on_right { 60 } else { -60 };
                    self.draw_line("open", (node_x(node), row_y(row)), (end_x, row_y(row) + 14));
                }
                self.draw_label(node, row, "", is_on_right, &shorten_label(text));
            }
            What::Received { id, .. } => {
                if let Some((sent_row, from)) = self.send_positions.get(id).copied() {
                    self.draw_line(
                        "message",
                        (node_x(from), row_y(sent_row)),
                        (node_x(node), row_y(row)),
                    );
                }
            }
            What::Lost { id, to, .. } => {
                if let Some((sent_row, from)) = self.send_positions.get(id).copied() {
                    let (from, to) = ((node_x(from), row_y(sent_row)), (node_x(*to), row_y(row)));
                    let end = (from.0 + (to.0 - from.0) * 2 / 3, from.1 + (to.1 - from.1) * 2 / 3);
                    self.draw_line("lost", from, end);
                    self.draw_cross(end, 4);
                }
            }
            What::Held { to, text, .. } => {
                let text = format!("waits: {}", shorten_label(text));
                self.draw_label(node, row, "held", *to >= node, &text);
            }
            What::Doubled { to, kind, .. } => {
                self.draw_label(node, row, "", *to >= node, &format!("{kind} twice"));
            }
            What::Wrote { lsn, text, forced } => {
                let class = if *forced { "record" } else { "record lazy" };
                let (left, top) = (node_x(node) - 4, row_y(row) - 4);
                let _ = write!(
                    self.marks_svg,
                    "<rect class=\"{class}\" x=\"{left}\" y=\"{top}\" width=\"8\" height=\"8\"/>"
                );
                self.draw_label(
                    node,
                    row,
                    "wrote",
                    true,
                    &format!("{lsn}: {}", shorten_label(text)),
                );
            }
            What::Synced { upto } => {
                let (cx, cy) = (node_x(node), row_y(row));
                let _ = write!(
                    self.marks_svg,
                    "<circle class=\"synced\" cx=\"{cx}\" cy=\"{cy}\" r=\"4\"/>"
                );
                self.draw_label(node, row, "", true, &format!("{upto} on disk"));
            }
            What::Crashed { lost, .. } => {
                self.draw_cross((node_x(node), row_y(row)), 7);
                let text = match lost {
                    0 => String::from("crashes"),
                    1 => String::from("crashes, 1 record lost"),
                    lost => format!("crashes, {lost} records lost"),
                };
                self.draw_label(node, row, "bad", true, &text);
            }
            What::Restarted { boot, .. } => {
                self.draw_label(node, row, "asked", true, &format!("starts, run {boot}"));
            }
            What::Told(text) => self.draw_label(node, row, "told", true, &shorten_label(text)),
            What::Answered(text) => self.draw_label(node, row, "told", true, &shorten_label(text)),
            What::Input(text) => self.draw_label(node, row, "asked", false, &shorten_label(text)),
            What::Fault(text) => self.draw_label(node, row, "bad", true, text),
        }
    }

    fn draw_step(&mut self, row: usize, text: &str) {
        let (center_y, width) = (row_y(row), self.width());
        self.draw_line("rule", (8, center_y - ROW_HEIGHT / 2), (width, center_y - ROW_HEIGHT / 2));
        let text = match text.char_indices().nth(48) {
            None => escape(text),
            Some((end, _)) => format!("{}…", escape(&text[..end])),
        };
        let _ = write!(
            self.texts_svg,
            "<text class=\"step\" x=\"10\" y=\"{}\">{text}</text>",
            center_y + 4
        );
    }

    fn draw_cross(&mut self, (cx, cy): (i64, i64), half_size: i64) {
        let _ = write!(
            self.marks_svg,
            "<path class=\"crash\" d=\"M{} {}L{} {}M{} {}L{} {}\"/>",
            cx - half_size,
            cy - half_size,
            cx + half_size,
            cy + half_size,
            cx - half_size,
            cy + half_size,
            cx + half_size,
            cy - half_size
        );
    }

    fn finish(self, title: &str) -> String {
        let width = self.width();
        let height = row_y(self.events.len()) + 24;
        let mut out = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\">\
             <style>{STYLE}</style>\
             <defs><marker id=\"tip\" viewBox=\"0 0 8 8\" refX=\"7.5\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto\">\
             <path d=\"M0 0.8L8 4L0 7.2z\" fill=\"#2459a6\"/></marker></defs>\
             <rect width=\"{width}\" height=\"{height}\" fill=\"#fffdf8\"/>\
             <text class=\"title\" x=\"10\" y=\"26\">{}</text>",
            escape(title)
        );
        out.push_str(LEGEND);
        for node in (1..=self.node_count).map(NodeId) {
            let _ = write!(
                out,
                "<text class=\"node\" x=\"{}\" y=\"{}\">{}</text>",
                node_x(node),
                TOP_MARGIN - 28,
                name(node)
            );
        }
        out.push_str(&self.lines_svg);
        out.push_str(&self.marks_svg);
        out.push_str(&self.texts_svg);
        out.push_str("</svg>\n");
        out
    }
}

const LEGEND: &str = "\
<g transform=\"translate(10 48)\">\
<line class=\"message\" x1=\"0\" y1=\"0\" x2=\"34\" y2=\"8\" marker-end=\"url(#tip)\"/><text x=\"42\" y=\"8\">message</text>\
<circle class=\"early\" cx=\"112\" cy=\"4\" r=\"4\"/><text x=\"122\" y=\"8\">sent ahead of the disk</text>\
<line class=\"lost\" x1=\"262\" y1=\"0\" x2=\"296\" y2=\"8\"/><text x=\"304\" y=\"8\">lost</text>\
<line class=\"open\" x1=\"346\" y1=\"0\" x2=\"380\" y2=\"8\"/><text x=\"388\" y=\"8\">still under way</text>\
<rect class=\"record\" x=\"482\" y=\"0\" width=\"8\" height=\"8\"/><text x=\"496\" y=\"8\">record written</text>\
<circle class=\"synced\" cx=\"592\" cy=\"4\" r=\"4\"/><text x=\"602\" y=\"8\">on disk</text>\
<path class=\"crash\" d=\"M658 -2L668 8M658 8L668 -2\"/><text x=\"676\" y=\"8\">crash</text>\
<line class=\"dead\" x1=\"724\" y1=\"4\" x2=\"758\" y2=\"4\"/><text x=\"766\" y=\"8\">down</text>\
</g>";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Lsn, Time};

    #[test]
    fn every_mark_of_a_step_is_drawn_and_every_text_escaped() {
        let at = Time::ZERO;
        let a = NodeId(1);
        let b = NodeId(2);
        let event_at = |node, kind| TraceEvent { at, node, what: kind };
        let sent = |id, kind: &'static str| What::Sent {
            id,
            to: b,
            kind,
            text: format!("{kind} <k&1>"),
            early: Some(crate::Early::Campaign),
        };
        let events = [
            event_at(NodeId(0), What::Note("deliver a->b".into())),
            event_at(a, sent(1, "One")),
            event_at(a, sent(2, "Two")),
            event_at(a, sent(3, "Three")),
            event_at(b, What::Received { id: 1, from: a, text: "One".into() }),
            event_at(a, What::Lost { id: 2, from: a, to: b, kind: "Two" }),
            event_at(b, What::Wrote { lsn: Lsn(1), text: "R".into(), forced: true }),
            event_at(b, What::Synced { upto: Lsn(1) }),
            event_at(b, What::Crashed { kept: 0, lost: 1 }),
        ];
        let svg = draw("A & B", 2, &events);
        let count = |part: &str| svg.matches(part).count();
        assert_eq!(count("<line class=\"message\""), 2, "one in the legend");
        assert_eq!(count("<line class=\"lost\""), 2);
        assert_eq!(count("<line class=\"open\""), 2);
        assert_eq!(count("<line class=\"dead\""), 2);
        assert_eq!(count("<circle class=\"early\""), 4);
        assert_eq!(count("<circle class=\"synced\""), 2);
        assert_eq!(count("class=\"life\""), 2);
        assert!(svg.contains("A &amp; B") && svg.contains("&lt;k&amp;1&gt;"));
        assert!(!svg.contains("<k&1>"));
    }
}
