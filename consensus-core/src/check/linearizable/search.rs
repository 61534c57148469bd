//! Exhaustive search over all orders, with memoization of visited states \[WingGong93\] \[Lowe17\].
//! Slow, but easy to verify.

use super::{Effect, NO_DEADLINE, Op, WriteResult};
use crate::Time;
use alloc::{string::String, vec, vec::Vec};
use bytes::Bytes;
use std::collections::HashSet;

/// The observations that an order must explain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Spec {
    /// Only values, which is all that a client of a plain register can see.
    #[cfg_attr(not(test), expect(dead_code, reason = "the zone test's slow twin"))]
    Values,
    /// Versions and positions too.
    Versions,
}

/// The register's known state. After an unknown write, the version is only a lower bound.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Register<'a> {
    value: Option<&'a Bytes>,
    /// The version, or a lower bound on it unless `is_version_exact`.
    version: u64,
    is_version_exact: bool,
    /// The lowest possible position of the next read. The next write's position must be higher.
    min_position: u64,
}

pub(super) fn check(ops: &[Op<'_>], spec: Spec) -> Result<(), String> {
    let ops: Vec<_> = ops
        .iter()
        .filter(|op| op.returned < NO_DEADLINE || matches!(op.effect, Effect::Write { .. }))
        .collect();
    let initial_register =
        Register { value: None, version: 0, is_version_exact: true, min_position: 0 };
    let mut visited_states = HashSet::new();
    let mut stack = vec![(vec![false; ops.len()], initial_register)];
    while let Some((is_linearized, register)) = stack.pop() {
        // The next operation must have been invoked no later than the earliest response among the
        // remaining operations.
        let earliest_return = (0..ops.len())
            .filter(|i| !is_linearized[*i])
            .map(|i| ops[i].returned)
            .min()
            .unwrap_or(Time::MAX);
        if earliest_return == NO_DEADLINE {
            return Ok(());
        }
        for i in (0..ops.len()).filter(|i| !is_linearized[*i] && ops[*i].invoked <= earliest_return)
        {
            if let Some(next_register) = register.apply(ops[i], spec) {
                let mut is_linearized = is_linearized.clone();
                is_linearized[i] = true;
                if visited_states.insert((is_linearized.clone(), next_register.clone())) {
                    stack.push((is_linearized, next_register));
                }
            }
        }
    }
    Err(String::from("no order explains the clients' results"))
}

impl<'a> Register<'a> {
    fn apply(&self, op: &Op<'a>, spec: Spec) -> Option<Self> {
        let mut next_register = self.clone();
        match op.effect {
            Effect::Read { version, value, position } if spec == Spec::Versions => {
                next_register.observe_version(version)?;
                let value_matches = match (value, self.value) {
                    (None, _) => true,
                    (Some(read_value), None) => read_value.is_empty(),
                    (Some(read_value), Some(value)) => read_value == value,
                };
                (value_matches && position >= self.min_position).then_some(())?;
                next_register.min_position = position;
            }
            Effect::Read { version: 0, .. } => self.value.is_none().then_some(())?,
            Effect::Read { value, .. } => (self.value == value).then_some(())?,
            Effect::Write { value, expected, result } => {
                if spec == Spec::Versions {
                    if let Some(expected_version) = expected {
                        next_register.observe_version(expected_version)?;
                    }
                    next_register.write(result)?;
                }
                next_register.value = Some(value);
            }
        }
        Some(next_register)
    }

    /// Observes that the current version is `version`. Returns `None` if that is impossible.
    fn observe_version(&mut self, version: u64) -> Option<()> {
        let is_possible =
            if self.is_version_exact { version == self.version } else { version >= self.version };
        is_possible.then_some(())?;
        (self.version, self.is_version_exact) = (version, true);
        Some(())
    }

    fn write(&mut self, result: Option<WriteResult>) -> Option<()> {
        let (version, min_position) = (self.version + 1, self.min_position + 1);
        match result {
            None => {
                (self.version, self.is_version_exact, self.min_position) =
                    (version, false, min_position)
            }
            Some(result) => {
                (result.version >= version && result.position >= min_position).then_some(())?;
                (self.version, self.is_version_exact, self.min_position) =
                    (result.version, true, result.position);
            }
        }
        Some(())
    }
}
