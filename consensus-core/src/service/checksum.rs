//! Checksums of a replicated state, which detect replicas that have diverged.
//!
//! A comparison takes two log entries, like TiKV's consistency check. At [`Command::Compute`],
//! every replica captures its state and computes the checksum in the background. A later
//! [`Command::Compare`] carries a reference checksum, which every replica compares with its own.
//!
//! Both are encoded as a call of sequence zero from [`CLIENT`]. Earlier releases ignore the body of
//! such a call and only open the session, so the session tables of all releases stay equal.

use crate::{ClientId, Decoder, Field, Index, NodeId};
use alloc::{
    boxed::Box,
    string::{String, ToString},
    vec::Vec,
};
use bytes::Bytes;
use core::{fmt, hash::Hasher as _, panic::RefUnwindSafe};

/// The client ID of all checksum commands. Nodes accept it only from operators.
pub const CLIENT: ClientId = ClientId(u128::from_be_bytes(*b"state checksums\0"));

type Compute = dyn FnOnce(&mut Digest<'_>) -> Result<(), ChecksumError> + Send;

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
pub struct Checksum(Box<Compute>);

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
        let mut digest = Digest {
            ordered: Sip::default(),
            unordered: 0,
            is_cancelled,
        };
        (self.0)(&mut digest)?;
        digest.check_cancelled()?;
        digest.ordered.write(&digest.unordered.to_le_bytes());
        Ok(digest.ordered.finish())
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Checksum")
    }
}

/// SipHash-2-4 with a zero key. The suggested replacement, `DefaultHasher`, may change between
/// Rust releases, but replicas of different builds must agree.
#[expect(deprecated)]
pub(crate) type Sip = core::hash::SipHasher;

/// Accumulates a checksum that is the same on every platform and in every release.
pub struct Digest<'a> {
    ordered: Sip,
    /// The sum of the hashes of all unordered items.
    unordered: u64,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Digest<'_> {
    /// Adds one field. The order of the fields and their boundaries affect the checksum.
    ///
    /// # Errors
    /// If the node no longer needs the checksum. Return the error.
    pub fn write(&mut self, field: &[u8]) -> Result<(), ChecksumError> {
        write_field(&mut self.ordered, field);
        self.check_cancelled()
    }

    /// Adds one item of a collection whose order differs between replicas, such as an entry of a
    /// hash table. The order of the items does not affect the checksum.
    ///
    /// # Errors
    /// If the node no longer needs the checksum. Return the error.
    pub fn write_unordered(&mut self, fields: &[&[u8]]) -> Result<(), ChecksumError> {
        let mut item = Sip::default();
        for field in fields {
            write_field(&mut item, field);
        }
        self.unordered = self.unordered.wrapping_add(item.finish());
        self.check_cancelled()
    }

    pub(crate) fn check_cancelled(&self) -> Result<(), ChecksumError> {
        match (self.is_cancelled)() {
            true => Err(ChecksumError::new("the computation was cancelled")),
            false => Ok(()),
        }
    }
}

fn write_field(hasher: &mut Sip, field: &[u8]) {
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

/// The checksum with which the replicas compare their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Reference {
    /// The index of the [`Command::Compute`] entry.
    pub index: Index,
    /// A node that has this checksum.
    pub node: NodeId,
    /// The checksum.
    pub value: u64,
    /// Whether most replicas have this checksum. Otherwise it is only the leader's.
    pub is_majority: bool,
}

impl Reference {
    /// The checksum of the leader `node` at `index`.
    #[must_use]
    pub const fn of_leader(index: Index, node: NodeId, value: u64) -> Self {
        Self {
            index,
            node,
            value,
            is_majority: false,
        }
    }

    /// The checksum at `index` of most replicas, including `node`.
    #[must_use]
    pub const fn of_majority(index: Index, node: NodeId, value: u64) -> Self {
        Self {
            is_majority: true,
            ..Self::of_leader(index, node, value)
        }
    }
}

/// The body of a call of sequence zero from [`CLIENT`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Command {
    /// Every replica computes its checksum at this entry. The result is the entry's index.
    Compute,
    /// Every replica compares its checksum with the reference.
    Compare(Reference),
}

impl Command {
    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut body = Vec::new();
        match self {
            Self::Compute => body.push(1),
            Self::Compare(reference) => {
                body.push(2);
                reference.index.put(&mut body);
                reference.node.put(&mut body);
                reference.value.put(&mut body);
                reference.is_majority.put(&mut body);
            }
        }
        body.into()
    }

    /// Returns `None` for an invalid body, or a command of a later release.
    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let (tag, fields) = body.split_first()?;
        let input = &mut Decoder::new(Bytes::copy_from_slice(fields));
        match tag {
            1 => Some(Self::Compute),
            2 => Some(Self::Compare(Reference {
                index: Field::take(input).ok()?,
                node: Field::take(input).ok()?,
                value: Field::take(input).ok()?,
                is_majority: Field::take(input).ok()?,
            })),
            _ => None,
        }
    }
}

/// Executes a service's checksum commands. Called on the apply task, so no method may block.
pub trait Checker: Send + Sync + RefUnwindSafe {
    /// The replica has applied [`Command::Compute`] at `index`.
    fn compute(&self, index: Index, checksum: Result<Checksum, ChecksumError>);

    /// The replica has applied [`Command::Compare`].
    fn compare(&self, reference: Reference);
}

impl fmt::Debug for dyn Checker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Checker")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(ordered: &'static [&str], unordered: &'static [&str]) -> u64 {
        let checksum = Checksum::deferred(move |digest| {
            for field in ordered {
                digest.write(field.as_bytes())?;
            }
            for item in unordered {
                digest.write_unordered(&[item.as_bytes()])?;
            }
            Ok(())
        });
        checksum.compute(&|| false).expect("it is not cancelled")
    }

    #[test]
    fn boundaries_and_repeats_count_but_the_order_of_unordered_items_does_not() {
        assert_ne!(of(&["ab", "c"], &[]), of(&["a", "bc"], &[]));
        assert_eq!(of(&[], &["a", "b"]), of(&[], &["b", "a"]));
        assert_ne!(of(&[], &["a", "a"]), of(&[], &[]));
    }

    /// Replicas of different releases compare their checksums.
    #[test]
    fn the_checksum_never_changes() {
        assert_eq!(of(&["a"], &["b"]), 0x7b5a_9a18_a308_643b);
    }

    #[test]
    fn a_cancelled_computation_has_no_value_even_if_it_ignores_the_error() {
        let checksum = Checksum::deferred(|digest| digest.write(b"a").or(Ok(())));
        assert!(checksum.compute(&|| true).is_err());
    }

    #[test]
    fn commands_round_trip_and_truncated_ones_are_ignored() {
        let compare = Command::Compare(Reference::of_majority(Index(300), NodeId(2), u64::MAX));
        for command in [Command::Compute, compare] {
            let body = command.encode();
            assert_eq!(Command::decode(&body), Some(command));
            assert_eq!(Command::decode(&body[..body.len() - 1]), None);
        }
    }
}
