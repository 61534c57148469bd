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
pub(super) struct Choice {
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
pub(super) enum Verb {
    Deliver,
    Drop,
    Duplicate,
    Hold,
    Release,
}

/// When a disk syncs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Syncs {
    AtOnce,
    ByHand,
    /// After about this many nanoseconds, while time passes.
    Takes(u64),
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
    pub(super) const ALL: Self = Self {
        from: None,
        to: None,
        is_bidirectional: false,
    };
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
        who: NodeSelector,
        syncs: Syncs,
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
    Message(Verb, Choice),
    /// Acts on the message with this ID.
    OneMessage(Verb, u64),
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
    /// The host of `at` reports that `lost` has missed its liveness probes.
    Report {
        lost: NodeId,
        at: NodeId,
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
    Sent(Choice),
    NoMessage {
        kind: Option<String>,
        from: Option<NodeId>,
    },
    Disk {
        node: NodeId,
        holds: bool,
        text: String,
    },
    Status {
        node: NodeId,
        text: String,
    },
    Up(NodeId, bool),
    Blocked,
    Stuck,
    Contract(Vec<String>),
}

impl Step {
    /// Whether the cluster runs freely during this step, with immediate syncs.
    pub(super) fn is_free(&self) -> bool {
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

pub(super) fn read(line: &str) -> Result<Step, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let rest = |from: usize| words.get(from..).unwrap_or_default().join(" ");
    Ok(match words.as_slice() {
        ["algorithm", names @ ..] => {
            Step::Algorithm(names.iter().map(|name| (*name).to_string()).collect())
        }
        ["nodes", count, options @ ..] => Step::Nodes {
            count: count
                .parse()
                .map_err(|_| format!("`{count}` is not a number of nodes"))?,
            options: options
                .iter()
                .map(|option| option_of(option))
                .collect::<Result<_, _>>()?,
        },
        ["disk", target, "by", "hand"] => Step::Disk {
            who: parse_selector(target)?,
            syncs: Syncs::ByHand,
        },
        ["disk", target, "at", "once"] => Step::Disk {
            who: parse_selector(target)?,
            syncs: Syncs::AtOnce,
        },
        ["disk", target, "takes", span] => Step::Disk {
            who: parse_selector(target)?,
            syncs: Syncs::Takes(time(span)?.as_nanos() as u64),
        },
        ["seed", seed] => Step::Seed(number(seed, "seed")?),
        ["pass", span] => Step::Pass(time(span)?),
        ["delay", links, span] => Step::Delay(link(links)?, time(span)?),
        ["lose", links, share] => Step::Lose(link(links)?, rate(share)?),
        ["cut", links] => Step::Cut(link(links)?),
        ["mend", links] => Step::Mend(link(links)?),
        ["isolate", node] => Step::Cut(link(&format!("{node}-*"))?),
        ["deaf", node] => Step::Cut(link(&format!("*->{node}"))?),
        ["mute", node] => Step::Cut(link(&format!("{node}->*"))?),
        ["pause", target] => Step::Pause(parse_selector(target)?),
        ["resume", target] => Step::Resume(parse_selector(target)?),
        [verb, "message", id] if self::verb(verb).is_some() => {
            let verb = self::verb(verb).unwrap_or(Verb::Hold);
            Step::OneMessage(verb, number(id, "message")?)
        }
        ["release", link, ..] => Step::Message(Verb::Release, choice(link, &words[2..])?),
        ["deliver", "all"] => Step::DeliverAll,
        ["deliver", link, ..] => Step::Message(Verb::Deliver, choice(link, &words[2..])?),
        ["drop", link, ..] => Step::Message(Verb::Drop, choice(link, &words[2..])?),
        ["duplicate", link, ..] => Step::Message(Verb::Duplicate, choice(link, &words[2..])?),
        ["hold", link, ..] => Step::Message(Verb::Hold, choice(link, &words[2..])?),
        ["inject", link, bytes] => {
            let choice = choice(link, &[])?;
            let (Some(from), Some(to)) = (choice.from, choice.to) else {
                return Err("name both ends".to_string());
            };
            Step::Inject {
                from,
                to,
                bytes: hex(bytes).ok_or("write bytes as hexadecimal pairs")?,
            }
        }
        ["sync", node, "up", "to", record] => Step::SyncUpTo(
            parse_node(node)?,
            record
                .parse()
                .map_err(|_| format!("`{record}` is not a record number"))?,
        ),
        ["sync", target] => Step::Sync(parse_selector(target)?),
        ["fail-sync", node] => Step::FailSync(parse_node(node)?),
        ["crash", target, keep_words @ ..] => {
            Step::Crash(parse_selector(target)?, parse_keep(keep_words)?)
        }
        ["restart", target] => Step::Restart(parse_selector(target)?),
        ["wipe", node] => Step::Wipe(parse_node(node)?),
        ["reclaim", node] => Step::Reclaim(parse_node(node)?),
        ["unreachable", lost, "at", observer] => Step::Report {
            lost: parse_node(lost)?,
            at: parse_node(observer)?,
        },
        ["tick", timer, "at", node] => Step::Tick {
            timer: (*timer).to_string(),
            node: parse_node(node)?,
        },
        ["advance", span] => Step::Advance(time(span)?),
        ["heal"] => Step::Heal,
        ["until", "converged"] => Step::UntilConverged,
        ["until", _, ..] => match read(&format!("expect {}", rest(1)))? {
            Step::Expect(expect) => Step::Until(expect),
            _ => return Err("`until` wants what `expect` wants".to_string()),
        },
        ["run", span] => Step::Run(time(span)?),
        ["elect", node] => Step::Elect(parse_node(node)?),
        ["expect", "sent", link, ..] => Step::Expect(Expect::Sent(choice(link, &words[3..])?)),
        ["expect", "no", "message"] => Step::Expect(Expect::NoMessage {
            kind: None,
            from: None,
        }),
        ["expect", "no", "message", kind, "from", node] => Step::Expect(Expect::NoMessage {
            kind: (*kind != "*").then(|| (*kind).to_string()),
            from: Some(parse_node(node)?),
        }),
        ["expect", "disk", node, "no", _, ..] => Step::Expect(Expect::Disk {
            node: parse_node(node)?,
            holds: false,
            text: rest(4),
        }),
        ["expect", "disk", node, _, ..] => Step::Expect(Expect::Disk {
            node: parse_node(node)?,
            holds: true,
            text: rest(3),
        }),
        ["expect", "status", node, _, ..] => Step::Expect(Expect::Status {
            node: parse_node(node)?,
            text: rest(3),
        }),
        ["expect", "up", node] => Step::Expect(Expect::Up(parse_node(node)?, true)),
        ["expect", "down", node] => Step::Expect(Expect::Up(parse_node(node)?, false)),
        ["expect", "blocked"] => Step::Expect(Expect::Blocked),
        ["expect", "stuck"] => Step::Expect(Expect::Stuck),
        ["breaks", property, "by", _, ..] => {
            Step::Breaks((*property).to_string(), Box::new(read(&rest(3))?))
        }
        ["expect", words @ ..] => Step::Expect(Expect::Contract(
            words.iter().map(|word| (*word).to_string()).collect(),
        )),
        words => Step::Contract(words.iter().map(|word| (*word).to_string()).collect()),
    })
}

fn time(text: &str) -> Result<Duration, String> {
    fault::duration(text).map_err(|e| e.to_string())
}

fn rate(text: &str) -> Result<Rate, String> {
    fault::rate(text).map_err(|e| e.to_string())
}

fn number(text: &str, description: &str) -> Result<u64, String> {
    let number = text.parse();
    number.map_err(|_| format!("`{text}` is not a {description} number"))
}

fn verb(word: &str) -> Option<Verb> {
    Some(match word {
        "deliver" => Verb::Deliver,
        "drop" => Verb::Drop,
        "duplicate" => Verb::Duplicate,
        "hold" => Verb::Hold,
        "release" => Verb::Release,
        _ => return None,
    })
}

/// `a->b`, `a-b` for both directions, `*` for every node, `all` for every link.
fn link(text: &str) -> Result<Link, String> {
    let end = |text: &str| match text {
        "*" => Ok(None),
        node => parse_node(node).map(Some),
    };
    let (endpoints, is_bidirectional) = match (text.split_once("->"), text.split_once('-')) {
        _ if text == "all" => return Ok(Link::ALL),
        (Some(endpoints), _) => (endpoints, false),
        (None, Some(endpoints)) => (endpoints, true),
        (None, None) => {
            return Err(format!(
                "`{text}` is not a link; write a->b, a-b, a->* or all"
            ));
        }
    };
    let (from, to) = (end(endpoints.0)?, end(endpoints.1)?);
    Ok(Link {
        from,
        to,
        is_bidirectional,
    })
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
fn written(prefix: &str, examples: &[&str]) -> Option<String> {
    let all = EXAMPLES.iter().chain(examples);
    let same = all.filter(|example| {
        let rest = example.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    });
    let same: Vec<String> = same.map(|example| format!("`{example}`")).collect();
    (!same.is_empty()).then(|| format!("write {}", same.join(" or ")))
}

/// The error for a step with a known verb but invalid arguments.
pub(super) fn usage_error(verb: &str, examples: &[&str]) -> String {
    written(verb, examples).unwrap_or_else(|| format!("`{verb}` wants other words"))
}

/// The error for a step that neither this parser nor the contract knows.
pub(super) fn unknown(words: &[&str], contract: &str, examples: &[&str]) -> String {
    let verb = words.first().copied().unwrap_or_default();
    written(verb, examples).unwrap_or_else(|| {
        let mut steps: Vec<&str> = EXAMPLES
            .iter()
            .filter_map(|example| example.split(' ').next())
            .collect();
        steps.dedup();
        let (line, steps) = (words.join(" "), steps.join(", "));
        format!("`{line}` is not a step; choose from {steps}, {contract}")
    })
}

/// The error for an expectation that neither this parser nor the contract knows.
pub(super) fn unknown_expectation(words: &[&str], contract: &str, examples: &[&str]) -> String {
    let first = words.first().copied().unwrap_or_default();
    written(&format!("expect {first}"), examples).unwrap_or_else(|| {
        format!(
            "`{}` is not an expectation; choose from sent, no message, disk, status, up, down, \
             blocked, stuck, {contract}",
            words.join(" ")
        )
    })
}

fn option_of(text: &str) -> Result<(String, String), String> {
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
    if text == "all" {
        Ok(NodeSelector::All)
    } else {
        parse_node(text).map(NodeSelector::One)
    }
}

fn choice(link: &str, rest: &[&str]) -> Result<Choice, String> {
    let (from, to) = link
        .split_once("->")
        .ok_or_else(|| format!("`{link}` is not a link; write a->b, a->* or *->b"))?;
    let end = |text: &str| {
        if text == "*" {
            Ok(None)
        } else {
            parse_node(text).map(Some)
        }
    };
    let (kind, text) = rest
        .split_first()
        .map_or((None, String::new()), |(kind, text)| {
            ((*kind != "*").then(|| (*kind).to_string()), text.join(" "))
        });
    Ok(Choice {
        from: end(from)?,
        to: end(to)?,
        kind,
        text,
    })
}

fn parse_keep(words: &[&str]) -> Result<Keep, String> {
    Ok(match words {
        [] | ["keeping", "synced"] => Keep::Synced,
        ["keeping", "all"] => Keep::All,
        ["keeping", "torn", count] => Keep::Torn(
            count
                .parse()
                .map_err(|_| format!("`{count}` is not a number of records"))?,
        ),
        _ => return Err("a crash keeps synced, all or torn N records".to_string()),
    })
}

fn hex(text: &str) -> Option<Vec<u8>> {
    (text.len().is_multiple_of(2) && text.is_ascii()).then_some(())?;
    (0..text.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&text[offset..offset + 2], 16).ok())
        .collect()
}
