//! The checksum that a state machine computes of its state.

use alloc::{
    boxed::Box,
    string::{String, ToString},
};
use core::{fmt, hash::Hasher as _};

type ComputeFn = dyn FnOnce(&mut Digest<'_>) -> Result<(), ChecksumError> + Send;

/// The pending computation of a checksum; see
/// [`StateMachine::checksum`](crate::StateMachine::checksum).
///
/// ```
/// use consensus_core::service::checksum::Checksum;
///
/// let checksum = |names: [&'static str; 2]| {
///     let pending = Checksum::deferred(move |digest| {
///         names.iter().try_for_each(|name| digest.write(name.as_bytes()))
///     });
///     pending.compute(&|| false)
/// };
/// assert_eq!(checksum(["Ada", "Alan"]), checksum(["Ada", "Alan"]));
/// assert_ne!(checksum(["Ada", "Alan"]), checksum(["Alan", "Ada"]));
/// ```
pub struct Checksum(Box<ComputeFn>);

impl Checksum {
    /// `compute` runs on another thread while further commands are applied. It must own a
    /// point-in-time view of the state, and write that state to the digest.
    pub fn deferred(
        compute: impl FnOnce(&mut Digest<'_>) -> Result<(), ChecksumError> + Send + 'static,
    ) -> Self {
        Self(Box::new(compute))
    }

    /// Computes the checksum, which may take as long as reading the whole state.
    ///
    /// # Errors
    /// If the state cannot be read, or once `is_cancelled` returns `true`.
    pub fn compute(self, is_cancelled: &dyn Fn() -> bool) -> Result<u64, ChecksumError> {
        let mut digest =
            Digest { ordered_hasher: StableHasher::default(), unordered_sum: 0, is_cancelled };
        (self.0)(&mut digest)?;
        digest.check_cancelled()?;
        digest.ordered_hasher.write(&digest.unordered_sum.to_le_bytes());
        Ok(digest.ordered_hasher.finish())
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Checksum")
    }
}

/// SipHash-2-4 with a zero key. The suggested replacement, `DefaultHasher`, may change between
/// Rust releases, but replicas of different builds must agree.
#[expect(deprecated, reason = "`core` has no other hasher with a fixed algorithm")]
pub(crate) type StableHasher = core::hash::SipHasher;

/// Accumulates a checksum that is the same on every platform and in every release.
pub struct Digest<'a> {
    ordered_hasher: StableHasher,
    /// The sum of the hashes of all unordered items.
    unordered_sum: u64,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Digest<'_> {
    /// Adds one field. The order of the fields and their boundaries affect the checksum.
    ///
    /// # Errors
    /// If the node no longer needs the checksum. Return the error.
    pub fn write(&mut self, field: &[u8]) -> Result<(), ChecksumError> {
        write_field(&mut self.ordered_hasher, field);
        self.check_cancelled()
    }

    /// Adds one item of a collection whose order differs between replicas, such as an entry of a
    /// hash table. The order of the items does not affect the checksum.
    ///
    /// # Errors
    /// If the node no longer needs the checksum. Return the error.
    pub fn write_unordered(&mut self, fields: &[&[u8]]) -> Result<(), ChecksumError> {
        let mut item_hasher = StableHasher::default();
        for field in fields {
            write_field(&mut item_hasher, field);
        }
        self.unordered_sum = self.unordered_sum.wrapping_add(item_hasher.finish());
        self.check_cancelled()
    }

    pub(crate) fn check_cancelled(&self) -> Result<(), ChecksumError> {
        match (self.is_cancelled)() {
            true => Err(ChecksumError::new("the computation was cancelled")),
            false => Ok(()),
        }
    }
}

fn write_field(hasher: &mut StableHasher, field: &[u8]) {
    hasher.write(&(field.len() as u64).to_le_bytes());
    hasher.write(field);
}

impl fmt::Debug for Digest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Digest")
    }
}

/// Why a replica has no checksum. Its state then counts as unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ChecksumError(String);

impl ChecksumError {
    /// An error with `reason` as its message.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self(reason.to_string())
    }
}
