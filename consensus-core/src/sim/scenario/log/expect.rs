//! Scenario expectations for a replicated log.

use super::{LogWords, index, named};
use crate::{Index, NodeId, sim::scenario::step::one, sorted::SortedMap};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

impl LogWords {
    pub(super) fn judge(&self, words: &[&str]) -> Option<Result<(), String>> {
        // A trailing `at NODE` restricts the expectation to that node.
        let (words, at) = match words {
            ["nothing", "committed", "at", _] => (words, None),
            [words @ .., "at", node] => match self.who(node) {
                Ok(node) => (words, Some(node)),
                Err(error) => return Some(Err(error)),
            },
            _ => (words, None),
        };
        let there = at.and_then(|node| self.judge_at(words, node));
        there.or_else(|| self.judge_all(words, at))
    }

    /// Checks expectations that require a node.
    fn judge_at(&self, words: &[&str], node: NodeId) -> Option<Result<(), String>> {
        Some(match words {
            ["read", what] => self.covers(what, node),
            ["restored", place] => {
                index(place).and_then(|place| last(&self.restored, node, &place))
            }
            ["members", members @ ..] => self.votes(members, node),
            ["rejected", reason] => match self.rejected.get(&node) {
                Some(found) if found.starts_with(reason) => Ok(()),
                Some(found) => Err(format!("the last reason was {found}")),
                None => Err("nothing was rejected".to_string()),
            },
            ["waiting"] => ensure(self.waits(Some(node)), "nobody waits there"),
            _ => return None,
        })
    }

    /// Checks expectations that apply to all nodes, or optionally to one.
    fn judge_all(&self, words: &[&str], at: Option<NodeId>) -> Option<Result<(), String>> {
        Some(match words {
            ["committed", place, text] => {
                index(place).and_then(|place| self.committed(place, text, at))
            }
            ["nothing", "committed", "at", place] => {
                index(place).and_then(|place| self.nothing(place, at))
            }
            ["told", text] => ensure(self.told_text(text, at).is_some(), "it was not told"),
            ["not", "told", text] => match self.told_text(text, at) {
                None => Ok(()),
                Some((place, node)) => Err(format!("{} was told so at {place}", named(node))),
            },
            ["leader", "not", leader] => self.leads(leader, true, at),
            ["leader", leader] => self.leads(leader, false, at),
            ["agreed"] => self.agreed(),
            ["sending", from, to, place] => self.sends(from, to, place),
            ["answered"] => ensure(!self.waits(at), "a request has no response yet"),
            _ => return None,
        })
    }

    fn sends(&self, from: &str, to: &str, place: &str) -> Result<(), String> {
        let (link, place) = ((one(from)?, one(to)?), index(place)?);
        match self.sending.get(&link) {
            Some(found) if *found == place => Ok(()),
            Some(found) => Err(format!("it was told to send one at {found}")),
            None => Err("it was told to send none".to_string()),
        }
    }

    fn waits(&self, at: Option<NodeId>) -> bool {
        let mut waiting = self.waiting.values();
        waiting.any(|waiting| at.is_none_or(|at| at == *waiting))
    }

    fn committed(&self, index: Index, text: &str, at: Option<NodeId>) -> Result<(), String> {
        let mut told = false;
        for ((place, node), found) in &self.committed {
            if *place == index && at.is_none_or(|at| at == *node) {
                told = true;
                if !is(found, text) {
                    return Err(format!("{} was told {found}", named(*node)));
                }
            }
        }
        told.then_some(())
            .ok_or_else(|| "nobody was told anything there".to_string())
    }

    fn nothing(&self, index: Index, at: Option<NodeId>) -> Result<(), String> {
        let told = |((place, node), _): &(&(Index, NodeId), &String)| {
            *place == index && at.is_none_or(|at| at == *node)
        };
        match self.committed.iter().find(told) {
            None => Ok(()),
            Some(((_, node), found)) => Err(format!("{} was told {found}", named(*node))),
        }
    }

    /// The first entry with this text that was reported as committed, at node `at` or anywhere.
    fn told_text(&self, text: &str, at: Option<NodeId>) -> Option<(Index, NodeId)> {
        let told = self
            .committed
            .iter()
            .find(|((_, node), found)| is(found, text) && at.is_none_or(|at| at == *node));
        told.map(|(at, _)| *at)
    }

    fn leads(&self, leader: &str, other: bool, at: Option<NodeId>) -> Result<(), String> {
        let leader = match leader {
            "nobody" => None,
            leader => Some(one(leader)?),
        };
        let fits = |told: Option<NodeId>| match other {
            false => told == leader,
            true => told.is_some() && told != leader,
        };
        let mut told = self
            .leaders
            .iter()
            .filter(|(node, _)| at.is_none_or(|at| at == **node));
        // If no node has reported anything, only `leader nobody` holds.
        if told.clone().next().is_none() {
            return match at {
                Some(_) => Err("it was told nothing".to_string()),
                None if leader.is_none() && !other => Ok(()),
                None => Err("no node was told who leads".to_string()),
            };
        }
        match told.find(|(_, (_, told))| !fits(*told)) {
            None => Ok(()),
            Some((node, (_, told))) => Err(format!(
                "{} was told that {} leads",
                named(*node),
                told.map_or("nobody".to_string(), named)
            )),
        }
    }

    fn agreed(&self) -> Result<(), String> {
        let mut told = self.leaders.values().map(|(_, leader)| *leader);
        match told.next() {
            Some(Some(leader)) if told.all(|other| other == Some(leader)) => Ok(()),
            _ => Err("they were not all told of the same leader".to_string()),
        }
    }

    /// Checks that the last read at `node` covers an index, or the entry with a text.
    fn covers(&self, what: &str, node: NodeId) -> Result<(), String> {
        if let Ok(place) = index(what) {
            return last(&self.reads, node, &place);
        }
        let (place, _) = self.told_text(what, None).ok_or("nobody was told that")?;
        match self.reads.get(&node) {
            Some(read) if *read >= place => Ok(()),
            Some(read) => Err(format!("it reads at {read}, and {what} stands at {place}")),
            None => Err("it was told nothing".to_string()),
        }
    }

    fn votes(&self, expected: &[&str], at: NodeId) -> Result<(), String> {
        let members = self.members.get(&at).ok_or("it was told nothing")?;
        let voters = members.voters.iter().map(|m| named(m.node));
        let learners = members
            .learners
            .iter()
            .map(|m| format!("({})", named(m.node)));
        let plus = (!members.outgoing.is_empty()).then(|| "+".to_string());
        let outgoing = members.outgoing.iter().map(|m| named(m.node));
        let joint = plus.into_iter().chain(outgoing);
        let found: Vec<String> = voters.chain(joint).chain(learners).collect();
        if found == expected {
            Ok(())
        } else {
            Err(format!("it was told {}", found.join(" ")))
        }
    }
}

/// Whether `text` matches an entry that the transcript shows as `found`. Transcripts escape `é` as
/// `\xc3\xa9` and `'` as `\'`; a scenario may use either form.
fn is(found: &str, text: &str) -> bool {
    found == text || text.as_bytes().escape_ascii().to_string() == found
}

fn ensure(so: bool, otherwise: &str) -> Result<(), String> {
    so.then_some(()).ok_or_else(|| otherwise.to_string())
}

/// Checks that the last value reported at `node` is `expected`.
fn last<T: PartialEq + core::fmt::Display>(
    told: &SortedMap<NodeId, T>,
    node: NodeId,
    expected: &T,
) -> Result<(), String> {
    match told.get(&node) {
        Some(told) if told == expected => Ok(()),
        Some(told) => Err(format!("it was told {told}")),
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
        let judge = |words: &LogWords, expected: &str| {
            let expected: Vec<&str> = expected.split(' ').collect();
            words
                .judge(&expected)
                .expect("it is an expectation")
                .is_ok()
        };
        for leader in [Some(NodeId(2)), None] {
            words.leaders.insert(NodeId(1), (Epoch::ZERO, leader));
            assert_eq!(judge(&words, "leader b"), leader.is_some());
            assert_eq!(judge(&words, "leader not a"), leader.is_some());
            assert_eq!(judge(&words, "leader nobody"), leader.is_none());
        }
        words.leaders.clear();
        assert!(!judge(&words, "leader b") && !judge(&words, "leader not a"));
        assert!(judge(&words, "leader nobody") && !judge(&words, "leader nobody at a"));
    }
}
