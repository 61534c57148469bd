//! Workloads for simulated clients, and the checks of their responses.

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

/// A workload for the clients of one contract: generates operations, and checks the history at the
/// end. Each client has at most one operation in flight.
pub trait Workload {
    /// The next operation of `client`.
    fn next(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes;

    /// Records a response to `client`. An operation that timed out gets [`Answer::Unknown`].
    fn answered(&mut self, client: u32, now: Time, response: &Answer);

    /// Operations that every core node must execute at the end, after all faults are healed. They
    /// read all data, to reveal any loss.
    fn closing(&self) -> Vec<Bytes>;

    /// Records that `client` now sends the `closing` operation `body`.
    fn ask(&mut self, client: u32, now: Time, body: Bytes);

    /// Whether this response counts as success once the core is healed. If not, the client retries.
    fn is_done(&self, response: &Answer) -> bool {
        let _ = response;
        true
    }

    /// Whether clients of a replicated log may retry a call with an unknown outcome, using the same
    /// sequence number. Such a call is reported to [`answered`](Self::answered) once, after the
    /// last attempt. A workload that allows retries must detect duplicate execution in
    /// [`judge`](Self::judge).
    ///
    /// Every call must then be either a log command or a read. After faults have ended, a node
    /// violates the property `answers` if it ignores a call until the client gives up, while
    /// executing a later one. Default: false.
    fn may_repeat(&self) -> bool {
        false
    }

    /// Checks the whole history. Returns each property's name and the number of operations it was
    /// checked on.
    ///
    /// # Errors
    /// The violated property.
    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation>;
}

/// Whether the service will always reject such an operation.
pub(super) const fn is_permanent(refusal: Refusal) -> bool {
    matches!(refusal, Refusal::TooLarge | Refusal::Malformed)
}

/// The violation for a command that the service never accepts. This is a bug in the test, not in
/// the protocol.
pub(super) fn permanent_rejection(refusal: Refusal) -> Violation {
    Violation {
        property: "commands",
        detail: format!("the service takes no such command: {refusal}"),
    }
}

/// Key-value operations on a few keys. Every written value is unique.
#[derive(Clone, Debug)]
pub struct KeyValue {
    key_count: u64,
    /// Percentages of writes and of compare-and-sets; the rest are reads.
    write_percent: u64,
    cas_percent: u64,
    value_counter: u64,
    /// The latest version of each key known to each client.
    known_versions: BTreeMap<(u32, u64), Version>,
    /// Each client's operation in flight, as an index into the history.
    pending_entry_indexes: SortedMap<u32, usize>,
    history: Vec<Option<Entry>>,
}

impl KeyValue {
    /// Creates a workload with a random number of keys and a random operation mix.
    #[must_use]
    pub fn draw(rng: &mut Chance) -> Self {
        let write_percent = rng.within(20..=60);
        Self {
            key_count: rng.within(1..=4),
            write_percent,
            cas_percent: rng.within(0..=90 - write_percent),
            value_counter: 0,
            known_versions: BTreeMap::new(),
            pending_entry_indexes: SortedMap::new(),
            history: Vec::new(),
        }
    }

    fn key(key_number: u64) -> Bytes {
        format!("k{key_number}").into()
    }

    /// All operations so far, except those that were definitely not executed.
    #[must_use]
    pub fn history(&self) -> Vec<Entry> {
        self.history.iter().flatten().cloned().collect()
    }

    fn record_invocation(&mut self, client: u32, now: Time, operation: kv::Operation) -> Bytes {
        let body = kv::encode(&operation);
        self.pending_entry_indexes.insert(client, self.history.len());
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
    fn next(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes {
        let key_number = rng.below(self.key_count);
        let key = Self::key(key_number);
        let percentile = rng.below(100);
        self.value_counter += 1;
        let value: Bytes = format!("{client}.{}", self.value_counter).into();
        let operation = if percentile < self.write_percent {
            kv::Operation::Put { key, value }
        } else if percentile < self.write_percent + self.cas_percent {
            let expected_version =
                self.known_versions.get(&(client, key_number)).copied().unwrap_or_default();
            kv::Operation::CompareAndSet { key, expected: expected_version, value }
        } else {
            kv::Operation::Get { key }
        };
        self.record_invocation(client, now, operation)
    }

    fn answered(&mut self, client: u32, now: Time, response: &Answer) {
        let Some(entry_index) = self.pending_entry_indexes.remove(&client) else {
            return;
        };
        match response {
            // The command may have been executed before the session expired.
            Answer::Unknown | Answer::Refused(Refusal::SessionExpired) => {}
            Answer::Refused(_) => self.history[entry_index] = None,
            Answer::Done(body) => {
                let Some(entry) = &mut self.history[entry_index] else {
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
                    && let Some(key_digits) = core::str::from_utf8(&key[1..]).ok()
                    && let Ok(key_number) = key_digits.parse()
                {
                    self.known_versions.insert((client, key_number), version);
                }
                entry.outcome = outcome.ok();
            }
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        (0..self.key_count)
            .map(|key_number| kv::encode(&kv::Operation::Get { key: Self::key(key_number) }))
            .collect()
    }

    fn ask(&mut self, client: u32, now: Time, body: Bytes) {
        if let Ok(operation) = kv::decode(body) {
            self.record_invocation(client, now, operation);
        }
    }

    /// A write that is applied twice is detected: it brings back an old value, or a version that no
    /// client wrote.
    fn may_repeat(&self) -> bool {
        true
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        let history = self.history();
        if let Some(entry) = history.iter().find(|entry| entry.is_unreadable()) {
            return Err(Violation {
                property: "linearizability",
                detail: format!(
                    "client {} asks for {:?}, and its response is not the result of a key-value \
                     operation; a state machine with commands of its own is tested by \
                     `run_machine`",
                    entry.client, entry.operation
                ),
            });
        }
        let check_result = linearizable::check(&history)
            .and_then(|report| linearizable::check_versions(&history).map(|()| report));
        match check_result {
            Ok(report) => Ok(alloc::vec![("linearizability", report.operations as u64)]),
            Err(error) => Err(Violation { property: "linearizability", detail: error.to_string() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict if a client's first operation gets this response.
    fn verdict(response: &Answer) -> Result<(), Violation> {
        let mut rng = Chance::new(1, 1);
        let mut workload = KeyValue::draw(&mut rng);
        workload.next(0, Time::ZERO, &mut rng);
        workload.answered(0, Time::from_nanos(1), response);
        workload.judge().map(|_| ())
    }

    /// If it were treated as unknown, such a response would never fail the check.
    #[test]
    fn malformed_response_is_a_violation() {
        let violation = verdict(&Answer::Done(Bytes::from_static(b"\xff"))).expect_err("noise");
        assert!(violation.detail.contains("client 0 asks"), "{violation}");
        assert_eq!(verdict(&Answer::Unknown), Ok(()));
    }

    /// The first write was lost, even though no client has read it.
    #[test]
    fn two_writes_with_one_version_are_a_violation() {
        let mut rng = Chance::new(1, 1);
        let mut workload =
            KeyValue { key_count: 1, write_percent: 100, ..KeyValue::draw(&mut rng) };
        for position in 1..=2 {
            let time = Time::from_nanos(10 * position);
            workload.next(0, time, &mut rng);
            let version = Version(1);
            let write_outcome = kv::encode(&kv::Outcome::Written { position, version });
            workload.answered(0, time, &Answer::Done(write_outcome));
        }
        let violation = workload.judge().expect_err("one version, two writes");
        assert!(violation.detail.contains("two writes"), "{violation}");
    }
}
