//! Checks expectations.

use super::Stage;
use crate::{
    Algorithm,
    sim::{
        scenario::{
            plain::plain,
            play::Words,
            step::{self, Choice, Expect},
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
const BEFORE_NODES: [&str; 9] = [
    "at", "leader", "not", "sending", "answer", "locked", "free", "blocked", "damage",
];

/// The nodes that a contract's expectation names. They must exist, or a negative expectation about
/// them would hold vacuously.
fn named<'a>(words: &'a [&'a str]) -> impl Iterator<Item = &'a str> {
    let pairs = words.windows(2).map(|pair| (pair[0], pair[1]));
    let behind = pairs.filter(|(before, _)| BEFORE_NODES.contains(before));
    let letter = |word: &&str| matches!(word.as_bytes(), [b'a'..=b'z']);
    behind.map(|(_, word)| word).filter(letter)
}

impl<A: Algorithm, W: Words<A>> Stage<A, W> {
    pub(super) fn expect(&mut self, expect: &Expect) -> Result<(), String> {
        let ensure = |so: bool, otherwise: String| if so { Ok(()) } else { Err(otherwise) };
        match expect {
            Expect::Sent(choice) => self.chosen(choice).map(|_| ()),
            Expect::NoMessage { kind, from } => {
                let text = String::new();
                let choice = Choice {
                    from: *from,
                    to: None,
                    kind: kind.clone(),
                    text,
                };
                self.is_known(&choice)?;
                match self
                    .world
                    .typed
                    .in_flight()
                    .iter()
                    .find(|(_, f)| Self::matches(f, &choice))
                {
                    None => Ok(()),
                    Some((_, f)) => Err(format!(
                        "this message is in flight: {}",
                        plain(&format!("{:?}", f.message))
                    )),
                }
            }
            Expect::Disk { node, holds, text } => {
                self.place(*node)?;
                let records: Vec<_> = (self.world.typed.records(*node))
                    .filter(|(_, _, is_synced)| *is_synced)
                    .map(|(_, record, _)| plain(&format!("{record:?}")))
                    .collect();
                let found = records.iter().any(|record| record.contains(text));
                ensure(
                    found == *holds,
                    format!("on disk are: {}", records.join("; ")),
                )
            }
            Expect::Status { node, text } => {
                let place = self.place(*node)?;
                let process = self.world.typed.processes[place]
                    .as_ref()
                    .ok_or("it is down")?;
                let status = plain(&format!("{:?}", process.protocol.status()));
                ensure(status.contains(text), format!("its status is {status}"))
            }
            Expect::Up(node, up) => {
                let place = self.place(*node)?;
                ensure(
                    self.world.nodes[place].is_up == *up,
                    "it is not".to_string(),
                )
            }
            Expect::Blocked => {
                let waiting = self.words.waiting();
                let in_flight = self.next_free().len();
                ensure(
                    waiting > 0 && in_flight == 0,
                    format!("{waiting} requests wait and {in_flight} messages are in flight"),
                )
            }
            Expect::Stuck => {
                if self.free()? {
                    return Err("every request has a response".to_string());
                }
                self.is_ended = true;
                Ok(())
            }
            Expect::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                for node in named(&words).filter_map(trace::node) {
                    self.place(node)?;
                }
                self.words.expect(&words).ok_or_else(|| {
                    step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES)
                })?
            }
        }
    }

    /// Rejects an expectation that cannot be checked, which `until` would otherwise wait for in
    /// vain.
    pub(super) fn is_judged(&mut self, expect: &Expect) -> Result<(), String> {
        match expect {
            Expect::Contract(words) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let judged = self.words.expect(&words).is_some();
                judged
                    .then_some(())
                    .ok_or_else(|| step::unknown_expectation(&words, W::EXPECTATIONS, W::EXAMPLES))
            }
            Expect::Sent(choice) => self.is_known(choice),
            _ => Ok(()),
        }
    }
}
