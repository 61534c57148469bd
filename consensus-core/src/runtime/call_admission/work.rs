//! An amount of work, in calls and in bytes.

use core::ops::{Add, Mul, Sub};

/// About the size of a call's messages and records, without its body.
const CALL_BYTES: f64 = 256.0;

/// Calls occupy an application, and their bytes occupy links and disks. Having carried many of one
/// says nothing about the other, so each is counted and limited on its own.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::runtime) struct Work {
    pub(in crate::runtime) calls: f64,
    pub(in crate::runtime) bytes: f64,
}

impl Work {
    pub(super) const fn of_call(body_bytes: usize) -> Self {
        Self { calls: 1.0, bytes: body_bytes as f64 }
    }

    /// A single number, to tell whether one rate is higher than another.
    pub(super) fn cost(self) -> f64 {
        CALL_BYTES * self.calls + self.bytes
    }

    /// Whether both amounts are below those of `limit`.
    pub(super) fn is_below(self, limit: Self) -> bool {
        self.calls < limit.calls && self.bytes < limit.bytes
    }

    pub(super) const fn min(self, other: Self) -> Self {
        Self { calls: self.calls.min(other.calls), bytes: self.bytes.min(other.bytes) }
    }

    pub(super) const fn max(self, other: Self) -> Self {
        Self { calls: self.calls.max(other.calls), bytes: self.bytes.max(other.bytes) }
    }
}

impl Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { calls: self.calls + other.calls, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Work {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { calls: self.calls - other.calls, bytes: self.bytes - other.bytes }
    }
}

impl Mul<f64> for Work {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self { calls: self.calls * factor, bytes: self.bytes * factor }
    }
}
