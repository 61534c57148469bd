//! Checks key-value histories for linearizability [HerlihyWing90 §2].
//!
//! Keys are independent registers, and linearizability is a local property. Each key is therefore
//! checked separately, with the cheapest method that is exact for its history:
//!
//! | the key's history | method | cost | evidence used |
//! |---|---|---|---|
//! | reads and blind writes, no value written twice | [`Method::Zones`] | O(n log n) | only values and times |
//! | any other | [`Method::Witness`] | O(n log n) | versions and positions in the responses, which are verified |
//! | any with two unknown writes of the same value | [`Method::Search`] | exponential | versions and positions too |
//!
//! An operation precedes another only if it returned *strictly* before the other was invoked; equal
//! timestamps are concurrent. An operation with an unknown outcome (see [`Entry::outcome`]) may
//! take effect at any time after its invocation, or never.

#[cfg(test)]
mod differential_tests;
mod search;
#[cfg(test)]
mod tests;
mod witness;
mod zones;

use super::Entry;
use crate::{Time, kv};
use alloc::{format, string::String, vec::Vec};
use bytes::Bytes;
use core::fmt;
use std::collections::{HashMap, HashSet};

/// The method by which a key was checked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Method {
    /// The zone test for registers whose written values are unique \[GibbonsKorach97\].
    Zones,
    /// Replays the operations in the order of the versions in their responses.
    Witness,
    /// Tries every order, memoizing the states already visited \[WingGong93\] \[Lowe17\].
    Search,
}

/// Statistics of a linearizable history.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Number of operations on keys, including those with an unknown outcome.
    pub operations: usize,
    /// Number of operations with an unknown outcome.
    pub unknown: usize,
    /// Number of distinct keys.
    pub keys: usize,
    /// Number of keys checked with [`Method::Zones`].
    pub zones: usize,
    /// Number of keys checked with [`Method::Witness`].
    pub witness: usize,
    /// Number of keys checked with [`Method::Search`].
    pub search: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} operations ({} unknown) on {} keys are linearizable (zones {}, witness {}, search {})",
            self.operations, self.unknown, self.keys, self.zones, self.witness, self.search
        )
    }
}

/// No order of the operations on `key` explains what the clients saw.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("key {}: {detail}", .key.escape_ascii())]
pub struct Nonlinearizable {
    /// The key whose history is not linearizable.
    pub key: Bytes,
    /// Describes the operations that contradict each other.
    pub detail: String,
}

/// Checks that a history is linearizable. The entries may be in any order.
///
/// [`WhoLeads`](kv::Operation::WhoLeads) guarantees nothing and is skipped.
///
/// # Errors
/// The first key, in order of first appearance, whose history is not linearizable.
pub fn check(entries: &[Entry]) -> Result<Report, Nonlinearizable> {
    let mut report = Report::default();
    for (key, ops) in group_by_key(entries)? {
        report.keys += 1;
        report.operations += ops.len();
        report.unknown += ops.iter().filter(|op| op.returned == NO_DEADLINE).count();
        let verdict = match select_method(&ops) {
            Method::Zones => {
                report.zones += 1;
                zones::check(&ops)
            }
            Method::Witness => {
                report.witness += 1;
                witness::check(&ops)
            }
            Method::Search => {
                report.search += 1;
                search::check(&ops, search::Spec::Versions)
            }
        };
        verdict.map_err(|detail| Nonlinearizable { key: key.clone(), detail })?;
    }
    Ok(report)
}

/// Checks the versions and positions in the responses, for the keys on which [`check`] uses only
/// values.
///
/// This finds an acknowledged write that was lost although no client read it, because a later write
/// reuses its version. It requires accurate versions and positions, as the services of this crate
/// return.
///
/// # Errors
/// The first key, in order of first appearance, whose responses contradict each other.
pub fn check_versions(entries: &[Entry]) -> Result<(), Nonlinearizable> {
    for (key, ops) in group_by_key(entries)? {
        // The other methods already check versions.
        if select_method(&ops) == Method::Zones {
            witness::check(&ops).map_err(|detail| Nonlinearizable { key: key.clone(), detail })?;
        }
    }
    Ok(())
}

/// The deadline of an operation that need not have taken effect.
const NO_DEADLINE: Time = Time::MAX;

/// An operation on one key, reduced to what the methods need.
#[derive(Clone, Copy)]
struct Op<'a> {
    entry: &'a Entry,
    invoked: Time,
    /// [`NO_DEADLINE`] if the operation may never have taken effect.
    returned: Time,
    effect: Effect<'a>,
}

#[derive(Clone, Copy)]
enum Effect<'a> {
    /// A `Get`, or a failed `CompareAndSet`, which returns a version but no value.
    Read { version: u64, value: Option<&'a Bytes>, position: u64 },
    /// A `Put` or a successful `CompareAndSet`, or either one with an unknown outcome.
    Write { value: &'a Bytes, expected: Option<u64>, result: Option<WriteResult> },
}

/// The version and position in a write's response.
#[derive(Clone, Copy)]
struct WriteResult {
    version: u64,
    position: u64,
}

impl Op<'_> {
    fn precedes(&self, other: &Self) -> bool {
        self.returned < other.invoked
    }
}

impl fmt::Display for Op<'_> {
    /// Formats as `client 3 reads v2 "x" [1.000ms, 2.000ms]`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} ", self.entry.client)?;
        match &self.effect {
            Effect::Read { version: 0, .. } => f.write_str("reads nothing")?,
            Effect::Read { version, value, .. } => {
                write!(f, "reads v{version}")?;
                if let Some(value) = value {
                    write!(f, " \"{}\"", abbreviate(value))?;
                }
            }
            Effect::Write { value, expected, result } => {
                write!(f, "writes \"{}\"", abbreviate(value))?;
                if let Some(expected) = expected {
                    write!(f, " over v{expected}")?;
                }
                if let Some(result) = result {
                    write!(f, " as v{}", result.version)?;
                }
            }
        }
        write!(f, " [{}, ", self.invoked)?;
        match self.returned {
            NO_DEADLINE => f.write_str("unknown]"),
            returned => write!(f, "{returned}]"),
        }
    }
}

fn abbreviate(value: &[u8]) -> impl fmt::Display + '_ {
    value[..value.len().min(24)].escape_ascii()
}

/// Splits a history by key, keeping keys and operations in order of appearance. Reads with an
/// unknown outcome constrain nothing: they are counted but otherwise ignored.
fn group_by_key(entries: &[Entry]) -> Result<Vec<(&Bytes, Vec<Op<'_>>)>, Nonlinearizable> {
    let mut key_indexes: HashMap<&Bytes, usize> = HashMap::new();
    let mut ops_by_key: Vec<(&Bytes, Vec<Op<'_>>)> = Vec::new();
    for entry in entries {
        let key = match &entry.operation {
            kv::Operation::Get { key }
            | kv::Operation::Put { key, .. }
            | kv::Operation::CompareAndSet { key, .. } => key,
            kv::Operation::WhoLeads {} => continue,
        };
        let key_index = *key_indexes.entry(key).or_insert_with(|| {
            ops_by_key.push((key, Vec::new()));
            ops_by_key.len() - 1
        });
        let op = to_op(entry).map_err(|detail| Nonlinearizable { key: key.clone(), detail })?;
        ops_by_key[key_index].1.push(op);
    }
    Ok(ops_by_key)
}

fn to_op(entry: &Entry) -> Result<Op<'_>, String> {
    use kv::{Operation, Outcome};
    let returned = entry.deadline();
    let outcome = entry.outcome.as_ref().filter(|_| returned < NO_DEADLINE);
    let effect = match (&entry.operation, outcome) {
        (Operation::Get { .. }, None) => Effect::Read { version: 0, value: None, position: 0 },
        (Operation::Get { .. }, Some(Outcome::Value { version, value, .. }))
            if version.0 == 0 && !value.is_empty() =>
        {
            return Err(format!(
                "client {} reads \"{}\" with version 0, which a key has before its first write",
                entry.client,
                abbreviate(value)
            ));
        }
        (Operation::Get { .. }, Some(Outcome::Value { position, version, value })) => {
            Effect::Read { version: version.0, value: Some(value), position: *position }
        }
        (
            Operation::CompareAndSet { expected, .. },
            Some(Outcome::Mismatch { position, version }),
        ) => {
            if version == expected {
                return Err(format!(
                    "client {} is told that version {version} is not version {expected}",
                    entry.client
                ));
            }
            Effect::Read { version: version.0, value: None, position: *position }
        }
        (Operation::Put { value, .. }, outcome) => write_effect(entry, value, None, outcome)?,
        (Operation::CompareAndSet { value, expected, .. }, outcome) => {
            write_effect(entry, value, Some(expected.0), outcome)?
        }
        (_, Some(outcome)) => return Err(unexpected_outcome(entry, outcome)),
        (Operation::WhoLeads {}, None) => return Err(String::from("promises nothing")),
    };
    if returned < entry.invoked {
        return Err(format!("client {} has a response before its request", entry.client));
    }
    Ok(Op { entry, invoked: entry.invoked, returned, effect })
}

fn write_effect<'a>(
    entry: &Entry,
    value: &'a Bytes,
    expected: Option<u64>,
    outcome: Option<&kv::Outcome>,
) -> Result<Effect<'a>, String> {
    let result = match outcome {
        None => None,
        Some(kv::Outcome::Written { position, version }) => {
            Some(WriteResult { version: version.0, position: *position })
        }
        Some(outcome) => return Err(unexpected_outcome(entry, outcome)),
    };
    Ok(Effect::Write { value, expected, result })
}

fn unexpected_outcome(entry: &Entry, outcome: &kv::Outcome) -> String {
    format!("client {} asks for {:?} and is told {outcome:?}", entry.client, entry.operation)
}

fn select_method(ops: &[Op<'_>]) -> Method {
    let mut written_values = HashSet::with_capacity(ops.len());
    let mut unknown_write_values = HashSet::new();
    let (mut all_writes_blind, mut all_values_unique) = (true, true);
    for op in ops {
        match &op.effect {
            Effect::Read { value, .. } => {
                all_writes_blind &= value.is_some() || op.returned == NO_DEADLINE
            }
            Effect::Write { value, expected, result } => {
                all_writes_blind &= expected.is_none();
                all_values_unique &= written_values.insert(*value);
                if result.is_none() && !unknown_write_values.insert(*value) {
                    return Method::Search;
                }
            }
        }
    }
    if all_writes_blind && all_values_unique { Method::Zones } else { Method::Witness }
}
