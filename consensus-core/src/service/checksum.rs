//! Checksums of a replicated state, which detect replicas that have diverged.
//!
//! A comparison takes two log entries, like TiKV's consistency check. At [`Command::Compute`],
//! every replica captures its state and computes the checksum in the background. A later
//! [`Command::Compare`] carries a reference checksum, which every replica compares with its own.
//!
//! Both are encoded as a call of sequence zero from [`CLIENT`]. Earlier releases ignore the body of
//! such a call and only open the session, so the session tables of all releases stay equal.

pub use crate::application::checksum::{Checksum, ChecksumError, Digest};

use crate::{ClientId, Decoder, Field, Index, NodeId};
use alloc::vec::Vec;
use bytes::Bytes;
use core::{fmt, panic::RefUnwindSafe};

/// The client ID of all checksum commands. Nodes accept it only from operators.
pub const CLIENT: ClientId = ClientId(u128::from_be_bytes(*b"state checksums\0"));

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
        Self { index, node, value, is_majority: false }
    }

    /// The checksum at `index` of most replicas, including `node`.
    #[must_use]
    pub const fn of_majority(index: Index, node: NodeId, value: u64) -> Self {
        Self { is_majority: true, ..Self::of_leader(index, node, value) }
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
        let decoder = &mut Decoder::new(Bytes::copy_from_slice(fields));
        match tag {
            1 => Some(Self::Compute),
            2 => Some(Self::Compare(Reference {
                index: Field::take(decoder).ok()?,
                node: Field::take(decoder).ok()?,
                value: Field::take(decoder).ok()?,
                is_majority: Field::take(decoder).ok()?,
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

    fn checksum_of(ordered_fields: &'static [&str], unordered_items: &'static [&str]) -> u64 {
        let checksum = Checksum::deferred(move |digest| {
            for field in ordered_fields {
                digest.write(field.as_bytes())?;
            }
            for item in unordered_items {
                digest.write_unordered(&[item.as_bytes()])?;
            }
            Ok(())
        });
        checksum.compute(&|| false).expect("it is not cancelled")
    }

    #[test]
    fn boundaries_and_repeats_count_but_the_order_of_unordered_items_does_not() {
        assert_ne!(checksum_of(&["ab", "c"], &[]), checksum_of(&["a", "bc"], &[]));
        assert_eq!(checksum_of(&[], &["a", "b"]), checksum_of(&[], &["b", "a"]));
        assert_ne!(checksum_of(&[], &["a", "a"]), checksum_of(&[], &[]));
    }

    /// Replicas of different releases compare their checksums.
    #[test]
    fn the_checksum_never_changes() {
        assert_eq!(checksum_of(&["a"], &["b"]), 0x7b5a_9a18_a308_643b);
    }

    #[test]
    fn a_cancelled_computation_has_no_value_even_if_it_ignores_the_error() {
        let checksum = Checksum::deferred(|digest| digest.write(b"a").or(Ok(())));
        assert!(checksum.compute(&|| true).is_err());
    }

    #[test]
    fn commands_round_trip_and_truncated_ones_are_ignored() {
        let compare_command =
            Command::Compare(Reference::of_majority(Index(300), NodeId(2), u64::MAX));
        for command in [Command::Compute, compare_command] {
            let body = command.encode();
            assert_eq!(Command::decode(&body), Some(command));
            assert_eq!(Command::decode(&body[..body.len() - 1]), None);
        }
    }
}
