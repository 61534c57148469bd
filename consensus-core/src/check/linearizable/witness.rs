//! Replays a history in the order of the versions and positions in its responses.
//!
//! Every write creates a version higher than all earlier ones, so the versions determine the order:
//! writes are sorted by version, and each read follows the write that it observed. The replay
//! verifies that:
//!
//! * every conditional write found the version that it expected;
//! * every read returned the value that was written;
//! * positions (where an operation took effect in the history of the key or the log) agree with
//!   versions;
//! * no operation is ordered before one that returned before it was invoked.
//!
//! A version that appears in a response but that no acknowledged write created must come from a
//! write with an unknown outcome. Unknown writes whose version appears in no response are left out.
//! If a client read the version's value, that value identifies the write. If only the version
//! number is known, because a conditional write expected it or failed on it, any unknown write fits
//! that was invoked early enough for the responses that depend on it. A conditional write that
//! expected the previous version is preferred, because it fits nowhere else; otherwise a blind
//! write is used. A blind write that could explain an earlier version could also explain a later
//! one, so assigning writes greedily in version order is never wrong.

use super::{Effect, NO_DEADLINE, Op, WriteResult};
use crate::Time;
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use bytes::Bytes;
use std::collections::HashMap;

/// The operations on one version of the key.
#[derive(Default)]
struct VersionOps<'a, 'b> {
    write: Option<&'a Op<'b>>,
    reads: Vec<&'a Op<'b>>,
}

type Versions<'a, 'b> = BTreeMap<u64, VersionOps<'a, 'b>>;

pub(super) fn check(ops: &[Op<'_>]) -> Result<(), String> {
    let (mut versions, mut unknown_writes) = group_by_version(ops)?;
    identify_writers(&mut versions, &mut unknown_writes)?;
    choose_writers(&mut versions, &unknown_writes)?;
    replay(&versions)
}

/// Groups the operations by version, and returns the unknown writes separately.
fn group_by_version<'a, 'b>(
    ops: &'a [Op<'b>],
) -> Result<(Versions<'a, 'b>, Vec<&'a Op<'b>>), String> {
    let mut versions = Versions::new();
    let mut unknown_writes = Vec::new();
    versions.insert(0, VersionOps::default());
    for op in ops {
        match op.effect {
            Effect::Read { .. } if op.returned == NO_DEADLINE => {}
            Effect::Read { version, .. } => versions.entry(version).or_default().reads.push(op),
            Effect::Write { result: None, .. } => unknown_writes.push(op),
            Effect::Write { expected, result: Some(result), .. } => {
                if result.version == 0 {
                    return Err(format!("{op}, which is before the first"));
                }
                let version_ops = versions.entry(result.version).or_default();
                if let Some(other_write) = version_ops.write.replace(op) {
                    return Err(format!("{op} and {other_write}: one version, two writes"));
                }
                if let Some(expected) = expected {
                    versions.entry(expected).or_default();
                }
            }
        }
    }
    Ok((versions, unknown_writes))
}

/// The value of a version that has no acknowledged write, if a client read it.
fn observed_value<'b>(version_ops: &VersionOps<'_, 'b>) -> Option<&'b Bytes> {
    version_ops.reads.iter().find_map(|read| match read.effect {
        Effect::Read { value, .. } => value,
        Effect::Write { .. } => None,
    })
}

/// Assigns the unknown writes that a read identifies by value, and removes them from `unknown_writes`.
fn identify_writers<'a, 'b>(
    versions: &mut Versions<'a, 'b>,
    unknown_writes: &mut Vec<&'a Op<'b>>,
) -> Result<(), String> {
    let mut unknown_writes_by_value: HashMap<&Bytes, &'a Op<'b>> = HashMap::new();
    for op in unknown_writes.iter() {
        if let Effect::Write { value, .. } = op.effect {
            unknown_writes_by_value.insert(value, op);
        }
    }
    let mut implied_versions = Vec::new();
    for (version_number, version_ops) in versions.iter_mut().skip(1) {
        if version_ops.write.is_some() {
            continue;
        }
        let Some(value) = observed_value(version_ops) else {
            continue;
        };
        let Some(op) = unknown_writes_by_value.remove(value) else {
            let read = version_ops.reads[0];
            return Err(format!("{read}, which nobody wrote as v{version_number}"));
        };
        version_ops.write = Some(op);
        if let Effect::Write { expected: Some(expected), .. } = op.effect {
            implied_versions.push(expected);
        }
    }
    for version in implied_versions {
        versions.entry(version).or_default();
    }
    unknown_writes.retain(|op| match op.effect {
        Effect::Write { value, .. } => unknown_writes_by_value.contains_key(value),
        Effect::Read { .. } => false,
    });
    Ok(())
}

/// Assigns unknown writes to the versions of which only the number is known.
fn choose_writers<'a, 'b>(
    versions: &mut Versions<'a, 'b>,
    unknown_writes: &[&'a Op<'b>],
) -> Result<(), String> {
    let mut conditional_writes: HashMap<u64, &'a Op<'b>> = HashMap::new();
    let mut blind_writes = Vec::new();
    for op in unknown_writes {
        let Effect::Write { expected, .. } = op.effect else {
            continue;
        };
        match expected {
            None => blind_writes.push(*op),
            Some(expected) => {
                let earliest_write = conditional_writes.entry(expected).or_insert(op);
                if op.invoked < earliest_write.invoked {
                    *earliest_write = op;
                }
            }
        }
    }
    blind_writes.sort_by_key(|op| op.invoked);
    let mut blind_writes = blind_writes.into_iter().peekable();
    let deadlines = deadlines(versions);
    let mut previous_version = 0;
    for ((version_number, version_ops), deadline) in versions.iter_mut().zip(deadlines) {
        if *version_number > 0 && version_ops.write.is_none() {
            version_ops.write = conditional_writes
                .get(&previous_version)
                .filter(|op| op.invoked <= deadline)
                .copied()
                .or_else(|| blind_writes.next_if(|op| op.invoked <= deadline));
            if version_ops.write.is_none() {
                return Err(format!("version {version_number} is seen, and nobody wrote it"));
            }
        }
        previous_version = *version_number;
    }
    Ok(())
}

/// For each version, the earliest response to any operation on that version or a later one.
fn deadlines(versions: &Versions<'_, '_>) -> Vec<Time> {
    let mut earliest_return = Time::MAX;
    let mut deadlines: Vec<_> = versions
        .values()
        .rev()
        .map(|version_ops| {
            let ops = version_ops.write.iter().chain(&version_ops.reads);
            earliest_return =
                ops.fold(earliest_return, |earliest_return, op| earliest_return.min(op.returned));
            earliest_return
        })
        .collect();
    deadlines.reverse();
    deadlines
}

fn replay(versions: &Versions<'_, '_>) -> Result<(), String> {
    let mut order = ReplayOrder::default();
    let mut previous_version = 0;
    for (version_number, version_ops) in versions {
        let mut value: Option<&Bytes> = None;
        if let Some(op) = version_ops.write {
            order.write(op)?;
            if let Effect::Write { value: written_value, expected, .. } = op.effect {
                if expected.is_some_and(|expected| expected != previous_version) {
                    return Err(format!(
                        "{op} as v{version_number}, but then the newest is v{previous_version}"
                    ));
                }
                value = Some(written_value);
            }
        }
        let mut reads = version_ops.reads.clone();
        reads.sort_by_key(|read| (position(read), read.invoked));
        for read in &reads {
            order.read(read)?;
            if let Effect::Read { value: Some(read_value), .. } = read.effect
                && value.map_or(!read_value.is_empty(), |value| value != read_value)
            {
                return Err(format!("{read}, but v{version_number} is another value"));
            }
        }
        previous_version = *version_number;
    }
    Ok(())
}

fn position(op: &Op<'_>) -> Option<u64> {
    match op.effect {
        Effect::Read { position, .. } => Some(position),
        Effect::Write { result, .. } => result.map(|WriteResult { position, .. }| position),
    }
}

/// The order replayed so far.
#[derive(Default)]
struct ReplayOrder<'a, 'b> {
    /// The replayed operation with the latest invocation.
    last_invoked_op: Option<&'a Op<'b>>,
    /// The lowest position that is still possible.
    min_position: u64,
}

impl<'a, 'b> ReplayOrder<'a, 'b> {
    fn write(&mut self, op: &'a Op<'b>) -> Result<(), String> {
        // Every write has its own position, even if that position is unknown.
        let next_position = self.min_position + 1;
        self.min_position = match position(op) {
            None => next_position,
            Some(reported_position) if reported_position >= next_position => reported_position,
            Some(reported_position) => {
                return Err(describe_misplaced(op, reported_position, next_position));
            }
        };
        self.append_in_real_time_order(op)
    }

    fn read(&mut self, op: &'a Op<'b>) -> Result<(), String> {
        match position(op) {
            Some(reported_position) if reported_position < self.min_position => {
                return Err(describe_misplaced(op, reported_position, self.min_position));
            }
            Some(reported_position) => self.min_position = reported_position,
            None => {}
        }
        self.append_in_real_time_order(op)
    }

    fn append_in_real_time_order(&mut self, op: &'a Op<'b>) -> Result<(), String> {
        if let Some(last_invoked_op) = self.last_invoked_op
            && op.precedes(last_invoked_op)
        {
            return Err(format!("{op}, but claims to come after {last_invoked_op}"));
        }
        if self.last_invoked_op.is_none_or(|last_invoked_op| op.invoked > last_invoked_op.invoked) {
            self.last_invoked_op = Some(op);
        }
        Ok(())
    }
}

fn describe_misplaced(op: &Op<'_>, position: u64, min_position: u64) -> String {
    format!("{op} at position {position}, but by its version it stands at {min_position} or later")
}
