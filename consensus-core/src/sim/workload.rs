//! Workloads of simulated clients, and the check of their answers.

use super::chance::Chance;
use crate::{
    Time, Violation, Wire,
    check::{Entry, linearizable},
    contract::register::Version,
    kv,
    service::{Answer, Refusal},
    sorted::SortedMap,
};
use alloc::{collections::BTreeMap, format, string::ToString, vec::Vec};
use bytes::Bytes;

/// A workload for the clients of one contract: their next operations, and the check at the end. Each client
/// has at most one operation under way.
pub trait Workload {
    /// The next operation of `client`.
    fn next(&mut self, client: u32, now: Time, chance: &mut Chance) -> Bytes;

    /// `client` got an answer. For an operation that timed out, this is [`Answer::Unknown`].
    fn answered(&mut self, client: u32, now: Time, answer: &Answer);

    /// Operations that every node of the core gets at the end, when it is healed, and must carry out. They
    /// read everything, so that lost data shows.
    fn closing(&self) -> Vec<Bytes>;

    /// `client` requests the `closing` operation with this body now.
    fn ask(&mut self, client: u32, now: Time, body: Bytes);

    /// Whether this answer is sufficient for a client of a healed core; if not, the client repeats the operation.
    fn is_done(&self, answer: &Answer) -> bool {
        let _ = answer;
        true
    }

    /// Whether clients of a replicated log may send a call again, under the same number, while they do not know what
    /// became of it. Such a call is [`answered`](Self::answered) once, after the last attempt. A workload that allows it
    /// has to notice in [`judge`](Self::judge) when a service carries out a call twice.
    ///
    /// Then each call also has to be a command for the log or a read. After the faults have ended, a node that leaves a call
    /// without any answer until its client gives up, and carries out a later one meanwhile, violates the property `answers`.
    /// Default: no.
    fn may_repeat(&self) -> bool {
        false
    }

    /// Checks all operations and answers. Returns the names of the properties, and on how many operations
    /// each was checked.
    ///
    /// # Errors
    /// The property that does not hold.
    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation>;
}

/// Whether the service refuses such an operation each time.
pub(super) const fn is_for_good(refusal: Refusal) -> bool {
    matches!(refusal, Refusal::TooLarge | Refusal::Malformed)
}

/// The clients send what the service never accepts: a mistake of the test, and not of the protocol.
pub(super) fn refused_for_good(refusal: Refusal) -> Violation {
    Violation {
        property: "commands",
        detail: format!("the service takes no such command: {refusal}"),
    }
}

/// Key-value operations on a few keys; every value is written once.
#[derive(Clone, Debug)]
pub struct KeyValue {
    keys: u64,
    /// Percentages of writes and of compare-and-sets; the rest are reads.
    writes: u64,
    swaps: u64,
    written: u64,
    /// The newest version of a key that a client knows.
    versions: BTreeMap<(u32, u64), Version>,
    /// The operation under way of each client, by its place in the history.
    pending: SortedMap<u32, usize>,
    history: Vec<Option<Entry>>,
}

impl KeyValue {
    /// Draws the number of keys and the mix of operations.
    #[must_use]
    pub fn draw(chance: &mut Chance) -> Self {
        let writes = chance.within(20..=60);
        Self {
            keys: chance.within(1..=4),
            writes,
            swaps: chance.within(0..=90 - writes),
            written: 0,
            versions: BTreeMap::new(),
            pending: SortedMap::new(),
            history: Vec::new(),
        }
    }

    fn key(key: u64) -> Bytes {
        format!("k{key}").into()
    }

    /// All operations so far, without those that were certainly not carried out.
    #[must_use]
    pub fn history(&self) -> Vec<Entry> {
        self.history.iter().flatten().cloned().collect()
    }

    fn begin(&mut self, client: u32, now: Time, operation: kv::Operation) -> Bytes {
        let body = kv::encode(&operation);
        self.pending.insert(client, self.history.len());
        self.history.push(Some(Entry {
            client,
            invoked: now,
            returned: None,
            operation,
            outcome: None,
        }));
        body
    }
}

impl Workload for KeyValue {
    fn next(&mut self, client: u32, now: Time, chance: &mut Chance) -> Bytes {
        let number = chance.below(self.keys);
        let key = Self::key(number);
        let dice = chance.below(100);
        self.written += 1;
        let value: Bytes = format!("{client}.{}", self.written).into();
        let operation = if dice < self.writes {
            kv::Operation::Put { key, value }
        } else if dice < self.writes + self.swaps {
            let expected = self
                .versions
                .get(&(client, number))
                .copied()
                .unwrap_or_default();
            kv::Operation::CompareAndSet {
                key,
                expected,
                value,
            }
        } else {
            kv::Operation::Get { key }
        };
        self.begin(client, now, operation)
    }

    fn answered(&mut self, client: u32, now: Time, answer: &Answer) {
        let Some(place) = self.pending.remove(&client) else {
            return;
        };
        match answer {
            // The command may have been carried out before the session expired.
            Answer::Unknown | Answer::Refused(Refusal::SessionExpired) => {}
            Answer::Refused(_) => self.history[place] = None,
            Answer::Done(body) => {
                let Some(entry) = &mut self.history[place] else {
                    return;
                };
                let outcome = kv::Outcome::decode(body.clone());
                entry.returned = Some(now);
                if let Ok(
                    kv::Outcome::Value { version, .. }
                    | kv::Outcome::Written { version, .. }
                    | kv::Outcome::Mismatch { version, .. },
                ) = outcome
                    && let kv::Operation::Get { key }
                    | kv::Operation::Put { key, .. }
                    | kv::Operation::CompareAndSet { key, .. } = &entry.operation
                    && let Some(number) = core::str::from_utf8(&key[1..]).ok()
                    && let Ok(number) = number.parse()
                {
                    self.versions.insert((client, number), version);
                }
                entry.outcome = outcome.ok();
            }
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        (0..self.keys)
            .map(|key| {
                kv::encode(&kv::Operation::Get {
                    key: Self::key(key),
                })
            })
            .collect()
    }

    fn ask(&mut self, client: u32, now: Time, body: Bytes) {
        if let Ok(operation) = kv::decode(body) {
            self.begin(client, now, operation);
        }
    }

    /// A write that takes effect a second time brings an old value back, or a version that no client wrote.
    fn may_repeat(&self) -> bool {
        true
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        let history = self.history();
        if let Some(entry) = history.iter().find(|entry| entry.is_unreadable()) {
            return Err(Violation {
                property: "linearizability",
                detail: format!(
                    "client {} asks for {:?}, and its answer is no result of a key-value operation; a state machine \
                     with commands of its own is tested by `run_machine`",
                    entry.client, entry.operation
                ),
            });
        }
        let checked = linearizable::check(&history)
            .and_then(|report| linearizable::check_versions(&history).map(|()| report));
        match checked {
            Ok(report) => Ok(alloc::vec![("linearizability", report.operations as u64)]),
            Err(broken) => Err(Violation {
                property: "linearizability",
                detail: broken.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the judge says when a client's first operation is answered like this.
    fn judged(answer: &Answer) -> Result<(), Violation> {
        let mut chance = Chance::new(1, 1);
        let mut workload = KeyValue::draw(&mut chance);
        workload.next(0, Time::ZERO, &mut chance);
        workload.answered(0, Time::from_nanos(1), answer);
        workload.judge().map(|_| ())
    }

    /// Counted as unknown, it would constrain nothing.
    #[test]
    fn an_answer_that_is_no_result_is_a_violation() {
        let violation = judged(&Answer::Done(Bytes::from_static(b"\xff"))).expect_err("noise");
        assert!(violation.detail.contains("client 0 asks"), "{violation}");
        assert_eq!(judged(&Answer::Unknown), Ok(()));
    }

    /// The first of them was lost, although no client has read it.
    #[test]
    fn two_writes_with_one_version_are_a_violation() {
        let mut chance = Chance::new(1, 1);
        let mut workload = KeyValue {
            keys: 1,
            writes: 100,
            ..KeyValue::draw(&mut chance)
        };
        for position in 1..=2 {
            let at = Time::from_nanos(10 * position);
            workload.next(0, at, &mut chance);
            let version = Version(1);
            let written = kv::encode(&kv::Outcome::Written { position, version });
            workload.answered(0, at, &Answer::Done(written));
        }
        let violation = workload.judge().expect_err("one version, two writes");
        assert!(violation.detail.contains("two writes"), "{violation}");
    }
}
