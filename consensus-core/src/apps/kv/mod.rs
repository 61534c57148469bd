//! The key-value operations and their encoding. The register service and the replicated-log service
//! both support them, so one workload and one checker cover every consensus algorithm.

mod checksum;
mod entry;
pub mod store;

use crate::{DecodeError, NodeId, codec, contract::register::Version, wire};
use bytes::Bytes;

/// A client's request to a key-value service, sent as the body of a [`Call`](crate::service::Call).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Operation {
    /// Reads the newest value. Linearizable.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Writes unconditionally.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Writes if the newest version is `expected`. Version zero means that the key has no value.
    CompareAndSet {
        /// The key.
        key: Bytes,
        /// The version that must be the newest.
        expected: Version,
        /// The new value.
        value: Bytes,
    },
    /// Asks for this node's view of the current leader. For fault injection and tools; not
    /// linearizable.
    WhoLeads {},
}

codec! {
    Operation version 1 {
        1 since 1 Log => Get { key },
        2 since 1 Log => Put { key, value },
        3 since 1 Log => CompareAndSet { key, expected, value },
        4 since 1 Control => WhoLeads {},
    }
}

/// The result of an [`Operation`]: the body of an [`Answer::Done`](crate::service::Answer::Done).
///
/// `position` is where the operation took effect in the history of the key (for a register) or of
/// the log (for a replicated log). The linearizability checker uses it as a witness.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    /// The newest version and its value. Version zero means that the key has no value.
    Value {
        /// The position at which the read took effect.
        position: u64,
        /// The newest version.
        version: Version,
        /// Its value.
        value: Bytes,
    },
    /// The write succeeded.
    Written {
        /// The position at which the write took effect.
        position: u64,
        /// The new version.
        version: Version,
    },
    /// Nothing was written, because the newest version is not the expected one.
    Mismatch {
        /// The position at which the comparison took effect.
        position: u64,
        /// The newest version.
        version: Version,
    },
    /// The leader, as far as this node knows.
    Leader {
        /// Zero when the leader is not known.
        node: NodeId,
    },
}

codec! {
    Outcome version 1 {
        1 since 1 Log => Value { position, version, value },
        2 since 1 Log => Written { position, version },
        3 since 1 Log => Mismatch { position, version },
        4 since 1 Control => Leader { node },
    }
}

impl Operation {
    /// The body of a [`WhoLeads`](Self::WhoLeads).
    pub const WHO_LEADS: &[u8] = &[4];
}

/// Borrows the key and the value from the body of a [`Put`](Operation::Put). Returns `None` for any
/// other body.
#[inline]
#[must_use]
pub fn as_put(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (key, rest) = wire::split_payload(body.strip_prefix(&[2])?)?;
    let (value, trailing) = wire::split_payload(rest)?;
    trailing.is_empty().then_some((key, value))
}

/// Encodes a [`Put`](Operation::Put) with a single allocation.
#[must_use]
pub fn put(key: &[u8], value: &[u8]) -> Bytes {
    // Use the exact capacity: with spare capacity, the conversion to `Bytes` allocates again.
    let encoded_len = 1 + wire::payload_bytes(key) + wire::payload_bytes(value);
    let mut bytes = alloc::vec::Vec::with_capacity(encoded_len);
    bytes.push(2);
    wire::put_payload(key, &mut bytes);
    wire::put_payload(value, &mut bytes);
    bytes.into()
}

/// Decodes a body like [`Wire::decode`](crate::Wire::decode), so that services need not import the
/// trait.
///
/// # Errors
/// If the body is not a valid operation.
pub fn decode(body: Bytes) -> Result<Operation, DecodeError> {
    crate::Wire::decode(body)
}

/// Encodes any message of this module.
#[must_use]
pub fn encode(value: &impl crate::Wire) -> Bytes {
    let mut bytes = alloc::vec::Vec::with_capacity(64);
    value.encode(&mut bytes);
    // Spare capacity would cost a second allocation in the conversion to `Bytes`.
    Bytes::from(bytes.into_boxed_slice())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fast_paths_agree_with_the_codec() {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from(alloc::vec![7; 300]));
        let put_body = encode(&Operation::Put { key: key.clone(), value: value.clone() });
        assert_eq!(as_put(&put_body), Some((&key[..], &value[..])));
        assert_eq!(put(&key, &value), put_body);
        for prefix_len in 0..put_body.len() {
            assert_eq!(as_put(&put_body[..prefix_len]), None, "{prefix_len}");
        }
        assert_eq!(as_put(&encode(&Operation::Get { key })), None);
        assert_eq!(as_put(&[&put_body[..], &[0]].concat()), None);
        assert_eq!(encode(&Operation::WhoLeads {}), Operation::WHO_LEADS);
    }
}
