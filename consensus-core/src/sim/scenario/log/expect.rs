//! Scenario expectations for a replicated log.

use super::{LogWords, node_name, parse_index};
use crate::{Index, NodeId, sim::scenario::step::parse_node, sorted::SortedMap};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

impl LogWords {
    pub(super) fn check(&self, words: &[&str]) -> Option<Result<(), String>> {
        // A trailing `at NODE` restricts the expectation to that node.
        let (words, at_node) = match words {
            ["nothing", "committed", "at", _] => (words, None),
            [words @ .., "at", node] => match self.resolve_node(node) {
                Ok(node) => (words, Some(node)),
                Err(error) => return Some(Err(error)),
            },
            _ => (words, None),
        };
        let node_result = at_node.and_then(|node| self.check_at(words, node));
        node_result.or_else(|| self.check_all(words, at_node))
    }

    /// Checks expectations that require a node.
    fn check_at(&self, words: &[&str], node: NodeId) -> Option<Result<(), String>> {
        Some(match words {
            ["read", target] => self.expect_read_covers(target, node),
            ["restored", index_text] => parse_index(index_text).and_then(|log_index| {
                expect_last_reported(&self.restored_indexes, node, &log_index)
            }),
            ["members", members @ ..] => self.expect_members(members, node),
            ["rejected", reason] => match self.rejection_reasons.get(&node) {
                Some(actual_reason) if actual_reason.starts_with(reason) => Ok(()),
                Some(actual_reason) => Err(format!("the last reason was {actual_reason}")),
                None => Err("nothing was rejected".to_string()),
            },
            ["waiting"] => ensure(self.is_waiting(Some(node)), "nobody waits there"),
            _ => return None,
        })
    }

    /// Checks expectations that apply to all nodes, or optionally to one.
    fn check_all(&self, words: &[&str], at_node: Option<NodeId>) -> Option<Result<(), String>> {
        Some(match words {
            ["committed", index_text, text] => parse_index(index_text)
                .and_then(|log_index| self.expect_committed(log_index, text, at_node)),
            ["nothing", "committed", "at", index_text] => parse_index(index_text)
                .and_then(|log_index| self.expect_uncommitted(log_index, at_node)),
            ["told", text] => {
                ensure(self.find_committed(text, at_node).is_some(), "it was not told")
            }
            ["not", "told", text] => match self.find_committed(text, at_node) {
                None => Ok(()),
                Some((log_index, node)) => {
                    Err(format!("{} was told so at {log_index}", node_name(node)))
                }
            },
            ["leader", "not", leader] => self.expect_leader(leader, true, at_node),
            ["leader", leader] => self.expect_leader(leader, false, at_node),
            ["agreed"] => self.expect_agreed_leader(),
            ["sending", from, to, index_text] => self.expect_sending(from, to, index_text),
            ["answered"] => ensure(!self.is_waiting(at_node), "a request has no response yet"),
            _ => return None,
        })
    }

    fn expect_sending(&self, from: &str, to: &str, index_text: &str) -> Result<(), String> {
        let (link, log_index) = ((parse_node(from)?, parse_node(to)?), parse_index(index_text)?);
        match self.snapshots_to_send.get(&link) {
            Some(actual_index) if *actual_index == log_index => Ok(()),
            Some(actual_index) => Err(format!("it was told to send one at {actual_index}")),
            None => Err("it was told to send none".to_string()),
        }
    }

    fn is_waiting(&self, at_node: Option<NodeId>) -> bool {
        let mut waiting_nodes = self.pending_requests.values();
        waiting_nodes.any(|node| at_node.is_none_or(|at_node| at_node == *node))
    }

    fn expect_committed(
        &self,
        index: Index,
        text: &str,
        at_node: Option<NodeId>,
    ) -> Result<(), String> {
        let mut was_reported = false;
        for ((log_index, node), actual_text) in &self.committed_texts {
            if *log_index == index && at_node.is_none_or(|at_node| at_node == *node) {
                was_reported = true;
                if !matches_text(actual_text, text) {
                    return Err(format!("{} was told {actual_text}", node_name(*node)));
                }
            }
        }
        was_reported.then_some(()).ok_or_else(|| "nobody was told anything there".to_string())
    }

    fn expect_uncommitted(&self, index: Index, at_node: Option<NodeId>) -> Result<(), String> {
        let is_match = |((log_index, node), _): &(&(Index, NodeId), &String)| {
            *log_index == index && at_node.is_none_or(|at_node| at_node == *node)
        };
        match self.committed_texts.iter().find(is_match) {
            None => Ok(()),
            Some(((_, node), actual_text)) => {
                Err(format!("{} was told {actual_text}", node_name(*node)))
            }
        }
    }

    /// The first entry with this text that was reported as committed, at node `at_node` or
    /// anywhere.
    fn find_committed(&self, text: &str, at_node: Option<NodeId>) -> Option<(Index, NodeId)> {
        let reported_entry = self.committed_texts.iter().find(|((_, node), actual_text)| {
            matches_text(actual_text, text) && at_node.is_none_or(|at_node| at_node == *node)
        });
        reported_entry.map(|(key, _)| *key)
    }

    fn expect_leader(
        &self,
        leader: &str,
        is_negated: bool,
        at_node: Option<NodeId>,
    ) -> Result<(), String> {
        let leader = match leader {
            "nobody" => None,
            leader => Some(parse_node(leader)?),
        };
        let is_expected = |reported_leader: Option<NodeId>| match is_negated {
            false => reported_leader == leader,
            true => reported_leader.is_some() && reported_leader != leader,
        };
        let mut reports = self
            .reported_leaders
            .iter()
            .filter(|(node, _)| at_node.is_none_or(|at_node| at_node == **node));
        // If no node has reported anything, only `leader nobody` holds.
        if reports.clone().next().is_none() {
            return match at_node {
                Some(_) => Err("it was told nothing".to_string()),
                None if leader.is_none() && !is_negated => Ok(()),
                None => Err("no node was told who leads".to_string()),
            };
        }
        match reports.find(|(_, (_, reported_leader))| !is_expected(*reported_leader)) {
            None => Ok(()),
            Some((node, (_, reported_leader))) => Err(format!(
                "{} was told that {} leads",
                node_name(*node),
                reported_leader.map_or("nobody".to_string(), node_name)
            )),
        }
    }

    fn expect_agreed_leader(&self) -> Result<(), String> {
        let mut reported_leaders = self.reported_leaders.values().map(|(_, leader)| *leader);
        match reported_leaders.next() {
            Some(Some(leader)) if reported_leaders.all(|other| other == Some(leader)) => Ok(()),
            _ => Err("they were not all told of the same leader".to_string()),
        }
    }

    /// Checks that the last read at `node` covers an index, or the entry with a text.
    fn expect_read_covers(&self, target: &str, node: NodeId) -> Result<(), String> {
        if let Ok(log_index) = parse_index(target) {
            return expect_last_reported(&self.read_indexes, node, &log_index);
        }
        let (log_index, _) = self.find_committed(target, None).ok_or("nobody was told that")?;
        match self.read_indexes.get(&node) {
            Some(read_index) if *read_index >= log_index => Ok(()),
            Some(read_index) => {
                Err(format!("it reads at {read_index}, and {target} stands at {log_index}"))
            }
            None => Err("it was told nothing".to_string()),
        }
    }

    fn expect_members(&self, expected_names: &[&str], at_node: NodeId) -> Result<(), String> {
        let members = self.reported_members.get(&at_node).ok_or("it was told nothing")?;
        let voters = members.voters.iter().map(|member| node_name(member.node));
        let learners =
            members.learners.iter().map(|member| format!("({})", node_name(member.node)));
        let separator = (!members.outgoing.is_empty()).then(|| "+".to_string());
        let outgoing = members.outgoing.iter().map(|member| node_name(member.node));
        let joint_names = separator.into_iter().chain(outgoing);
        let actual_names: Vec<String> = voters.chain(joint_names).chain(learners).collect();
        if actual_names == expected_names {
            Ok(())
        } else {
            Err(format!("it was told {}", actual_names.join(" ")))
        }
    }
}

/// Whether `text` matches an entry that the transcript shows as `actual_text`. Transcripts escape `é` as
/// `\xc3\xa9` and `'` as `\'`; a scenario may use either form.
fn matches_text(actual_text: &str, text: &str) -> bool {
    actual_text == text || text.as_bytes().escape_ascii().to_string() == actual_text
}

fn ensure(condition: bool, error: &str) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| error.to_string())
}

/// Checks that the last value reported at `node` is `expected`.
fn expect_last_reported<T: PartialEq + core::fmt::Display>(
    last_reported: &SortedMap<NodeId, T>,
    node: NodeId,
    expected: &T,
) -> Result<(), String> {
    match last_reported.get(&node) {
        Some(actual) if actual == expected => Ok(()),
        Some(actual) => Err(format!("it was told {actual}")),
        None => Err("it was told nothing".to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    #[test]
    fn nodes_that_are_all_down_have_no_leader() {
        let mut words = LogWords::default();
        let holds = |words: &LogWords, expectation: &str| {
            let expectation: Vec<&str> = expectation.split(' ').collect();
            words.check(&expectation).expect("it is an expectation").is_ok()
        };
        for leader in [Some(NodeId(2)), None] {
            words.reported_leaders.insert(NodeId(1), (Epoch::ZERO, leader));
            assert_eq!(holds(&words, "leader b"), leader.is_some());
            assert_eq!(holds(&words, "leader not a"), leader.is_some());
            assert_eq!(holds(&words, "leader nobody"), leader.is_none());
        }
        words.reported_leaders.clear();
        assert!(!holds(&words, "leader b") && !holds(&words, "leader not a"));
        assert!(holds(&words, "leader nobody") && !holds(&words, "leader nobody at a"));
    }
}
