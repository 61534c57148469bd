//! Parses scenario steps.

use super::super::{disk::Keep, trace};
use crate::{
    NodeId,
    fault::{self, Rate},
};
use alloc::{
    boxed::Box,
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::time::Duration;

/// A pattern that selects messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MessagePattern {
    /// `None` matches any node.
    pub(super) from: Option<NodeId>,
    pub(super) to: Option<NodeId>,
    /// `None` matches any kind.
    pub(super) kind: Option<String>,
    /// A substring of the message's plain text.
    pub(super) text: String,
}

/// What a step does with a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MessageAction {
    Deliver,
    Drop,
    Duplicate,
    Hold,
    Release,
}

/// When a disk syncs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SyncMode {
    Immediate,
    Manual,
    /// After about this many nanoseconds, while time passes.
    Delayed(u64),
}

/// A link between nodes, in one or both directions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Link {
    /// `None` matches any node.
    pub(super) from: Option<NodeId>,
    pub(super) to: Option<NodeId>,
    pub(super) is_bidirectional: bool,
}

impl Link {
    pub(super) const ALL: Self = Self { from: None, to: None, is_bidirectional: false };
}

/// The nodes that a step applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeSelector {
    One(NodeId),
    All,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The algorithms to run the scenario on.
    Algorithm(Vec<String>),
    Nodes {
        count: u16,
        options: Vec<(String, String)>,
    },
    Disk {
        targets: NodeSelector,
        sync_mode: SyncMode,
    },
    Seed(u64),
    /// Time passes, and everything takes as long as configured.
    Pass(Duration),
    Delay(Link, Duration),
    Lose(Link, Rate),
    Cut(Link),
    Mend(Link),
    Pause(NodeSelector),
    Resume(NodeSelector),
    Message(MessageAction, MessagePattern),
    /// Acts on the message with this ID.
    MessageById(MessageAction, u64),
    DeliverAll,
    Inject {
        from: NodeId,
        to: NodeId,
        bytes: Vec<u8>,
    },
    Sync(NodeSelector),
    SyncUpTo(NodeId, u64),
    FailSync(NodeId),
    Crash(NodeSelector, Keep),
    Restart(NodeSelector),
    Wipe(NodeId),
    Reclaim(NodeId),
    /// The host of `observer` reports that `unreachable_node` has missed its liveness probes.
    ReportUnreachable {
        unreachable_node: NodeId,
        observer: NodeId,
    },
    Tick {
        timer: String,
        node: NodeId,
    },
    Advance(Duration),
    Heal,
    UntilConverged,
    Until(Expect),
    Elect(NodeId),
    Run(Duration),
    Expect(Expect),
    /// A step after which a property is violated.
    Breaks(String, Box<Step>),
    /// A step that only the contract can parse.
    Contract(Vec<String>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Expect {
    Sent(MessagePattern),
    NoMessage { kind: Option<String>, from: Option<NodeId> },
    Disk { node: NodeId, is_expected: bool, text: String },
    Status { node: NodeId, text: String },
    Up(NodeId, bool),
    Blocked,
    Stuck,
    Contract(Vec<String>),
}

impl Step {
    /// Whether the cluster runs freely during this step, with immediate syncs.
    pub(super) fn runs_freely(&self) -> bool {
        matches!(
            self,
            Self::DeliverAll
                | Self::Heal
                | Self::UntilConverged
                | Self::Until(_)
                | Self::Elect(_)
                | Self::Run(_)
                | Self::Expect(Expect::Stuck)
        )
    }
}

pub(super) fn parse(line: &str) -> Result<Step, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let text_from_word = |from: usize| words.get(from..).unwrap_or_default().join(" ");
    Ok(match words.as_slice() {
        ["algorithm", names @ ..] => {
            Step::Algorithm(names.iter().map(|name| (*name).to_string()).collect())
        }
        ["nodes", count, options @ ..] => Step::Nodes {
            count: count.parse().map_err(|_| format!("`{count}` is not a number of nodes"))?,
            options: options.iter().map(|option| parse_option(option)).collect::<Result<_, _>>()?,
        },
        ["disk", target, "by", "hand"] => {
            Step::Disk { targets: parse_selector(target)?, sync_mode: SyncMode::Manual }
        }
        ["disk", target, "at", "once"] => {
            Step::Disk { targets: parse_selector(target)?, sync_mode: SyncMode::Immediate }
        }
        ["disk", target, "takes", duration] => Step::Disk {
            targets: parse_selector(target)?,
            sync_mode: SyncMode::Delayed(parse_duration(duration)?.as_nanos() as u64),
        },
        ["seed", seed] => Step::Seed(parse_number(seed, "seed")?),
        ["pass", duration] => Step::Pass(parse_duration(duration)?),
        ["delay", links, duration] => Step::Delay(parse_link(links)?, parse_duration(duration)?),
        ["lose", links, loss_rate] => Step::Lose(parse_link(links)?, parse_rate(loss_rate)?),
        ["cut", links] => Step::Cut(parse_link(links)?),
        ["mend", links] => Step::Mend(parse_link(links)?),
        ["isolate", node] => Step::Cut(parse_link(&format!("{node}-*"))?),
        ["deaf", node] => Step::Cut(parse_link(&format!("*->{node}"))?),
        ["mute", node] => Step::Cut(parse_link(&format!("{node}->*"))?),
        ["pause", target] => Step::Pause(parse_selector(target)?),
        ["resume", target] => Step::Resume(parse_selector(target)?),
        [verb, "message", id] if parse_action(verb).is_some() => {
            let action = parse_action(verb).unwrap_or(MessageAction::Hold);
            Step::MessageById(action, parse_number(id, "message")?)
        }
        ["release", link, ..] => {
            Step::Message(MessageAction::Release, parse_pattern(link, &words[2..])?)
        }
        ["deliver", "all"] => Step::DeliverAll,
        ["deliver", link, ..] => {
            Step::Message(MessageAction::Deliver, parse_pattern(link, &words[2..])?)
        }
        ["drop", link, ..] => Step::Message(MessageAction::Drop, parse_pattern(link, &words[2..])?),
        ["duplicate", link, ..] => {
            Step::Message(MessageAction::Duplicate, parse_pattern(link, &words[2..])?)
        }
        ["hold", link, ..] => Step::Message(MessageAction::Hold, parse_pattern(link, &words[2..])?),
        ["inject", link, bytes] => {
            let pattern = parse_pattern(link, &[])?;
            let (Some(from), Some(to)) = (pattern.from, pattern.to) else {
                return Err("name both ends".to_string());
            };
            Step::Inject {
                from,
                to,
                bytes: parse_hex(bytes).ok_or("write bytes as hexadecimal pairs")?,
            }
        }
        ["sync", node, "up", "to", lsn_text] => Step::SyncUpTo(
            parse_node(node)?,
            lsn_text.parse().map_err(|_| format!("`{lsn_text}` is not a record number"))?,
        ),
        ["sync", target] => Step::Sync(parse_selector(target)?),
        ["fail-sync", node] => Step::FailSync(parse_node(node)?),
        ["crash", target, keep_words @ ..] => {
            Step::Crash(parse_selector(target)?, parse_keep(keep_words)?)
        }
        ["restart", target] => Step::Restart(parse_selector(target)?),
        ["wipe", node] => Step::Wipe(parse_node(node)?),
        ["reclaim", node] => Step::Reclaim(parse_node(node)?),
        ["unreachable", unreachable_node, "at", observer] => Step::ReportUnreachable {
            unreachable_node: parse_node(unreachable_node)?,
            observer: parse_node(observer)?,
        },
        ["tick", timer, "at", node] => {
            Step::Tick { timer: (*timer).to_string(), node: parse_node(node)? }
        }
        ["advance", duration] => Step::Advance(parse_duration(duration)?),
        ["heal"] => Step::Heal,
        ["until", "converged"] => Step::UntilConverged,
        ["until", _, ..] => match parse(&format!("expect {}", text_from_word(1)))? {
            Step::Expect(expectation) => Step::Until(expectation),
            _ => return Err("`until` wants what `expect` wants".to_string()),
        },
        ["run", duration] => Step::Run(parse_duration(duration)?),
        ["elect", node] => Step::Elect(parse_node(node)?),
        ["expect", "sent", link, ..] => {
            Step::Expect(Expect::Sent(parse_pattern(link, &words[3..])?))
        }
        ["expect", "no", "message"] => Step::Expect(Expect::NoMessage { kind: None, from: None }),
        ["expect", "no", "message", kind, "from", node] => Step::Expect(Expect::NoMessage {
            kind: (*kind != "*").then(|| (*kind).to_string()),
            from: Some(parse_node(node)?),
        }),
        ["expect", "disk", node, "no", _, ..] => Step::Expect(Expect::Disk {
            node: parse_node(node)?,
            is_expected: false,
            text: text_from_word(4),
        }),
        ["expect", "disk", node, _, ..] => Step::Expect(Expect::Disk {
            node: parse_node(node)?,
            is_expected: true,
            text: text_from_word(3),
        }),
        ["expect", "status", node, _, ..] => {
            Step::Expect(Expect::Status { node: parse_node(node)?, text: text_from_word(3) })
        }
        ["expect", "up", node] => Step::Expect(Expect::Up(parse_node(node)?, true)),
        ["expect", "down", node] => Step::Expect(Expect::Up(parse_node(node)?, false)),
        ["expect", "blocked"] => Step::Expect(Expect::Blocked),
        ["expect", "stuck"] => Step::Expect(Expect::Stuck),
        ["breaks", property, "by", _, ..] => {
            Step::Breaks((*property).to_string(), Box::new(parse(&text_from_word(3))?))
        }
        ["expect", words @ ..] => {
            Step::Expect(Expect::Contract(words.iter().map(|word| (*word).to_string()).collect()))
        }
        words => Step::Contract(words.iter().map(|word| (*word).to_string()).collect()),
    })
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    fault::duration(text).map_err(|e| e.to_string())
}

fn parse_rate(text: &str) -> Result<Rate, String> {
    fault::rate(text).map_err(|e| e.to_string())
}

fn parse_number(text: &str, number_kind: &str) -> Result<u64, String> {
    let number = text.parse();
    number.map_err(|_| format!("`{text}` is not a {number_kind} number"))
}

fn parse_action(word: &str) -> Option<MessageAction> {
    Some(match word {
        "deliver" => MessageAction::Deliver,
        "drop" => MessageAction::Drop,
        "duplicate" => MessageAction::Duplicate,
        "hold" => MessageAction::Hold,
        "release" => MessageAction::Release,
        _ => return None,
    })
}

/// `a->b`, `a-b` for both directions, `*` for every node, `all` for every link.
fn parse_link(text: &str) -> Result<Link, String> {
    let parse_endpoint = |text: &str| match text {
        "*" => Ok(None),
        node => parse_node(node).map(Some),
    };
    let (endpoints, is_bidirectional) = match (text.split_once("->"), text.split_once('-')) {
        _ if text == "all" => return Ok(Link::ALL),
        (Some(endpoints), _) => (endpoints, false),
        (None, Some(endpoints)) => (endpoints, true),
        (None, None) => {
            return Err(format!("`{text}` is not a link; write a->b, a-b, a->* or all"));
        }
    };
    let (from, to) = (parse_endpoint(endpoints.0)?, parse_endpoint(endpoints.1)?);
    Ok(Link { from, to, is_bidirectional })
}

/// An example of each step and expectation that belongs to no contract, for error messages.
const EXAMPLES: &[&str] = &[
    "nodes 3",
    "on raft propose a X",
    "disk b by hand",
    "disk b at once",
    "disk b takes 5ms",
    "deliver a->b Prepare",
    "duplicate a->b Prepare",
    "drop a->b Prepare",
    "hold a->b Prepare",
    "release a->b Prepare",
    "inject a->b 01ff",
    "delay a-b 20ms",
    "lose a-b 5%",
    "cut a-b",
    "mend a-b",
    "isolate b",
    "deaf b",
    "mute b",
    "pause b",
    "resume b",
    "seed 7",
    "pass 200ms",
    "sync b",
    "fail-sync b",
    "crash b",
    "restart b",
    "wipe b",
    "reclaim b",
    "unreachable a at b",
    "tick Resend at a",
    "advance 10ms",
    "heal",
    "breaks ac1_agreement by pass 1s",
    "until converged",
    "run 2s",
    "elect a",
    "expect sent a->b Accept",
    "expect no message Accept from a",
    "expect disk b X",
    "expect status b X",
    "expect up b",
    "expect down b",
    "expect blocked",
    "expect stuck",
];

/// Formats `write X or Y` from the examples that start with `prefix`. `None` if there are none.
fn usage_hint(prefix: &str, examples: &[&str]) -> Option<String> {
    let all_examples = EXAMPLES.iter().chain(examples);
    let matching_examples = all_examples.filter(|example| {
        let rest = example.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    });
    let matching_examples: Vec<String> =
        matching_examples.map(|example| format!("`{example}`")).collect();
    (!matching_examples.is_empty()).then(|| format!("write {}", matching_examples.join(" or ")))
}

/// The error for a step with a known verb but invalid arguments.
pub(super) fn usage_error(verb: &str, examples: &[&str]) -> String {
    usage_hint(verb, examples).unwrap_or_else(|| format!("`{verb}` wants other words"))
}

/// The error for a step that neither this parser nor the contract knows.
pub(super) fn unknown_step(words: &[&str], contract_keywords: &str, examples: &[&str]) -> String {
    let verb = words.first().copied().unwrap_or_default();
    usage_hint(verb, examples).unwrap_or_else(|| {
        let mut steps: Vec<&str> =
            EXAMPLES.iter().filter_map(|example| example.split(' ').next()).collect();
        steps.dedup();
        let (line, steps) = (words.join(" "), steps.join(", "));
        format!("`{line}` is not a step; choose from {steps}, {contract_keywords}")
    })
}

/// The error for an expectation that neither this parser nor the contract knows.
pub(super) fn unknown_expectation(
    words: &[&str],
    contract_keywords: &str,
    examples: &[&str],
) -> String {
    let expectation_keyword = words.first().copied().unwrap_or_default();
    usage_hint(&format!("expect {expectation_keyword}"), examples).unwrap_or_else(|| {
        format!(
            "`{}` is not an expectation; choose from sent, no message, disk, status, up, down, \
             blocked, stuck, {contract_keywords}",
            words.join(" ")
        )
    })
}

fn parse_option(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    if name.is_empty() {
        return Err(format!("`{text}` is not an option; write name=value"));
    }
    Ok((name.to_string(), value.to_string()))
}

pub(super) fn parse_node(text: &str) -> Result<NodeId, String> {
    trace::node(text).ok_or_else(|| format!("`{text}` is not a node; nodes are named a, b, c, …"))
}

fn parse_selector(text: &str) -> Result<NodeSelector, String> {
    if text == "all" { Ok(NodeSelector::All) } else { parse_node(text).map(NodeSelector::One) }
}

fn parse_pattern(link: &str, kind_and_text_words: &[&str]) -> Result<MessagePattern, String> {
    let (from, to) = link
        .split_once("->")
        .ok_or_else(|| format!("`{link}` is not a link; write a->b, a->* or *->b"))?;
    let parse_endpoint = |text: &str| {
        if text == "*" { Ok(None) } else { parse_node(text).map(Some) }
    };
    let (kind, text) =
        kind_and_text_words.split_first().map_or((None, String::new()), |(kind, text)| {
            ((*kind != "*").then(|| (*kind).to_string()), text.join(" "))
        });
    Ok(MessagePattern { from: parse_endpoint(from)?, to: parse_endpoint(to)?, kind, text })
}

fn parse_keep(words: &[&str]) -> Result<Keep, String> {
    Ok(match words {
        [] | ["keeping", "synced"] => Keep::Synced,
        ["keeping", "all"] => Keep::All,
        ["keeping", "torn", count] => {
            Keep::Torn(count.parse().map_err(|_| format!("`{count}` is not a number of records"))?)
        }
        _ => return Err("a crash keeps synced, all or torn N records".to_string()),
    })
}

fn parse_hex(text: &str) -> Option<Vec<u8>> {
    (text.len().is_multiple_of(2) && text.is_ascii()).then_some(())?;
    (0..text.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&text[offset..offset + 2], 16).ok())
        .collect()
}
