//! Checks expectations.

use super::ScenarioCluster;
use crate::{
    Algorithm,
    sim::{
        scenario::{
            plain::plain,
            play::Words,
            step::{self, Expect, MessagePattern},
        },
        trace,
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

/// Keywords in a contract's expectations that are followed by a node name.
const KEYWORDS_BEFORE_NODE: [&str; 9] =
    ["at", "leader", "not", "sending", "answer", "locked", "free", "blocked", "damage"];

/// The nodes that a contract's expectation names. They must exist, or a negative expectation about
/// them would hold vacuously.
fn named_nodes<'a>(words: &'a [&'a str]) -> impl Iterator<Item = &'a str> {
    let pairs = words.windows(2).map(|pair| (pair[0], pair[1]));
    let node_keyword_pairs = pairs.filter(|(keyword, _)| KEYWORDS_BEFORE_NODE.contains(keyword));
    let is_node_name = |word: &&str| matches!(word.as_bytes(), [b'a'..=b'z']);
    node_keyword_pairs.map(|(_, word)| word).filter(is_node_name)
}

impl<A: Algorithm, W: Words<A>> ScenarioCluster<A, W> {
    pub(super) fn check_expectation(&mut self, expectation: &Expect) -> Result<(), String> {
        let ensure = |condition: bool, error: String| if condition { Ok(()) } else { Err(error) };
        match expectation {
            Expect::Sent(pattern) => self.matching_slots(pattern).map(|_| ()),
            Expect::NoMessage { kind, from } => {
                let text = String::new();
                let pattern = MessagePattern { from: *from, to: None, kind: kind.clone(), text };
                self.validate_pattern(&pattern)?;
                match self
                    .world
                    .typed
                    .in_flight()
                    .iter()
                    .find(|(_, packet)| Self::matches_pattern(packet, &pattern))
                {
                    None => Ok(()),
                    Some((_, packet)) => Err(format!(
                        "this message is in flight: {}",
                        plain(&format!("{:?}", packet.message))
                    )),
                }
            }
            Expect::Disk { node, is_expected, text } => {
                self.node_index(*node)?;
                let records: Vec<_> = (self.world.typed.records(*node))
                    .filter(|(_, _, is_synced)| *is_synced)
                    .map(|(_, record, _)| plain(&format!("{record:?}")))
                    .collect();
                let is_present = records.iter().any(|record| record.contains(text));
                ensure(is_present == *is_expected, format!("on disk are: {}", records.join("; ")))
            }
            Expect::Status { node, text } => {
                let node_index = self.node_index(*node)?;
                let process =
                    self.world.typed.processes[node_index].as_ref().ok_or("it is down")?;
                let status = plain(&format!("{:?}", process.protocol.status()));
                ensure(status.contains(text), format!("its status is {status}"))
            }
            Expect::Up(node, is_up) => {
                let node_index = self.node_index(*node)?;
                ensure(self.world.nodes[node_index].is_up == *is_up, "it is not".to_string())
            }
            Expect::Blocked => {
                let waiting_count = self.vocabulary.waiting();
                let in_flight_count = self.deliverable_slots().len();
                ensure(
                    waiting_count > 0 && in_flight_count == 0,
                    format!(
                        "{waiting_count} requests wait and {in_flight_count} messages are in flight"
                    ),
                )
            }
            Expect::Stuck => {
                if self.run_until_converged()? {
                    return Err("every request has a response".to_string());
                }
                self.is_ended = true;
                Ok(())
            }
            Expect::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                for node in named_nodes(&words).filter_map(trace::node) {
                    self.node_index(node)?;
                }
                self.vocabulary.expect(&words).ok_or_else(|| {
                    step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES)
                })?
            }
        }
    }

    /// Rejects an expectation that cannot be checked, which `until` would otherwise wait for in
    /// vain.
    pub(super) fn validate_expectation(&mut self, expectation: &Expect) -> Result<(), String> {
        match expectation {
            Expect::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let is_expectation = self.vocabulary.expect(&words).is_some();
                is_expectation
                    .then_some(())
                    .ok_or_else(|| step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES))
            }
            Expect::Sent(pattern) => self.validate_pattern(pattern),
            _ => Ok(()),
        }
    }
}
