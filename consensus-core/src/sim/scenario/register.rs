//! Scenario steps and expectations for registers.

use super::{play::Words, step::parse_node};
use crate::{
    Algorithm, NodeId, Token,
    contract::register::{Event, Instance, Request, Version},
    sorted::SortedMap,
};
use alloc::{
    format,
    string::{String, ToString},
};
use bytes::Bytes;

/// | step | what it does |
/// |---|---|
/// | `propose a k@1 X` | a's application proposes X for version 1 of k |
/// | `read a k` | a's application reads k |
/// | `forget a k@1` | a's application will not request this version again |
/// | `expect chosen k@1 X [at a]` | at least one node (or a) knows X as version 1 of k, and none knows another value |
/// | `expect nothing chosen [at a]` | no node (or not a) knows a chosen value |
/// | `expect newest k@2 X at a` | the result of a's last read of k; `k@0` if there is no value |
/// | `expect superseded at a`, `expect undecided at a`, `expect rejected at a` | the last response to a proposal or read at a |
///
/// A value reported to a node counts until its disk is wiped, even across restarts. To check that a
/// value survived a restart, use a new `read` and `expect newest`.
#[derive(Clone, Debug, Default)]
pub struct RegisterWords {
    last_token: u64,
    pending_requests: SortedMap<Token, NodeId>,
    chosen_values: SortedMap<(Instance, NodeId), Bytes>,
    read_results: SortedMap<(Bytes, NodeId), (Version, Bytes)>,
    last_response: SortedMap<NodeId, &'static str>,
}

fn parse_instance(text: &str) -> Result<Instance, String> {
    text.split_once('@')
        .and_then(|(key, version)| {
            let version = Version(version.parse().ok()?);
            Some(Instance { key: Bytes::copy_from_slice(key.as_bytes()), version })
        })
        .ok_or_else(|| format!("`{text}` is not an instance; write key@version"))
}

impl RegisterWords {
    fn new_token(&mut self, node: NodeId) -> Token {
        self.last_token += 1;
        self.pending_requests.insert(Token(self.last_token), node);
        Token(self.last_token)
    }

    fn expect_chosen(
        &self,
        instance_text: &str,
        value: &str,
        at_node: Option<NodeId>,
    ) -> Result<(), String> {
        let instance = parse_instance(instance_text)?;
        let mut was_reported = false;
        for ((chosen_instance, node), actual_value) in &self.chosen_values {
            if *chosen_instance == instance && at_node.is_none_or(|at_node| at_node == *node) {
                was_reported = true;
                if actual_value != value.as_bytes() {
                    let node = super::super::trace::name(*node);
                    return Err(format!("{node} was told {}", actual_value.escape_ascii()));
                }
            }
        }
        if was_reported {
            Ok(())
        } else {
            Err("no node was told anything that still counts".to_string())
        }
    }

    fn expect_nothing_chosen(&self, at_node: Option<NodeId>) -> Result<(), String> {
        match self
            .chosen_values
            .iter()
            .find(|((_, node), _)| at_node.is_none_or(|at_node| at_node == *node))
        {
            None => Ok(()),
            Some(((instance, node), value)) => {
                let node = super::super::trace::name(*node);
                Err(format!("{node} was told that {} is {instance}", value.escape_ascii()))
            }
        }
    }

    fn expect_newest(
        &self,
        instance_text: &str,
        value: &str,
        at_node: NodeId,
    ) -> Result<(), String> {
        let instance = parse_instance(instance_text)?;
        match self.read_results.get(&(instance.key, at_node)) {
            Some((version, actual_value))
                if *version == instance.version && actual_value == value.as_bytes() =>
            {
                Ok(())
            }
            Some((version, actual_value)) => {
                Err(format!("it read {} @ {version}", actual_value.escape_ascii()))
            }
            None => Err("it was told nothing".to_string()),
        }
    }
}

impl<A> Words<A> for RegisterWords
where
    A: Algorithm<Request = Request, Event = Event>,
{
    const STEPS: &'static str = "propose, read, forget";
    const EXPECTATIONS: &'static str =
        "chosen, nothing chosen, newest, superseded, undecided, rejected";
    const EXAMPLES: &'static [&'static str] = &[
        "propose a k@1 X",
        "read a k",
        "forget a k@1",
        "expect chosen k@1 X",
        "expect nothing chosen",
        "expect newest k@1 X at a",
        "expect superseded at a",
        "expect undecided at a",
        "expect rejected at a",
    ];

    fn request(&mut self, words: &[&str]) -> Option<Result<(NodeId, A::Request), String>> {
        let (verb, arguments) = words.split_first()?;
        let request = match (*verb, arguments) {
            ("propose", [node, instance_text, value]) => parse_node(node).and_then(|node| {
                let instance = parse_instance(instance_text)?;
                let value = Bytes::copy_from_slice(value.as_bytes());
                Ok((node, Request::Propose { token: self.new_token(node), instance, value }))
            }),
            ("read", [node, key]) => parse_node(node).map(|node| {
                let key = Bytes::copy_from_slice(key.as_bytes());
                self.read_results.remove(&(key.clone(), node));
                (node, Request::Read { token: self.new_token(node), key })
            }),
            ("forget", [node, instance_text]) => parse_node(node).and_then(|node| {
                Ok((node, Request::Forget { instance: parse_instance(instance_text)? }))
            }),
            _ => return None,
        };
        Some(request)
    }

    fn told(&mut self, node: NodeId, event: &Event) {
        let (token, response_kind) = match event {
            Event::Chosen { token, instance, value } => {
                self.chosen_values.insert((instance.clone(), node), value.clone());
                (*token, "chosen")
            }
            Event::Newest { token, key, version, value } => {
                self.read_results.insert((key.clone(), node), (*version, value.clone()));
                (Some(*token), "newest")
            }
            Event::Superseded { token, .. } => (Some(*token), "superseded"),
            Event::Undecided { token } => (Some(*token), "undecided"),
            Event::Rejected { token, .. } => (Some(*token), "rejected"),
        };
        if let Some(token) = token {
            self.pending_requests.remove(&token);
            self.last_response.insert(node, response_kind);
        }
    }

    fn crashed(&mut self, node: NodeId) {
        self.pending_requests.retain(|_, at_node| *at_node != node);
    }

    fn wiped(&mut self, node: NodeId) {
        self.chosen_values.retain(|(_, reporter), _| *reporter != node);
        self.read_results.retain(|(_, reporter), _| *reporter != node);
    }

    fn expect(&self, words: &[&str]) -> Option<Result<(), String>> {
        Some(match words {
            ["chosen", instance_text, value] => self.expect_chosen(instance_text, value, None),
            ["chosen", instance_text, value, "at", node] => parse_node(node)
                .and_then(|node| self.expect_chosen(instance_text, value, Some(node))),
            ["nothing", "chosen"] => self.expect_nothing_chosen(None),
            ["nothing", "chosen", "at", node] => {
                parse_node(node).and_then(|at_node| self.expect_nothing_chosen(Some(at_node)))
            }
            ["newest", instance_text, "at", node] => {
                parse_node(node).and_then(|node| self.expect_newest(instance_text, "", node))
            }
            ["newest", instance_text, value, "at", node] => {
                parse_node(node).and_then(|node| self.expect_newest(instance_text, value, node))
            }
            [response_kind @ ("superseded" | "undecided" | "rejected"), "at", node] => {
                parse_node(node).and_then(|node| match self.last_response.get(&node) {
                    Some(last_response) if last_response == response_kind => Ok(()),
                    Some(last_response) => Err(format!("the last response was: {last_response}")),
                    None => Err("it was told nothing".to_string()),
                })
            }
            _ => return None,
        })
    }

    fn waiting(&self) -> usize {
        self.pending_requests.len()
    }
}
