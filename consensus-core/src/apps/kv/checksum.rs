//! The checksum of the key-value store.

use crate::{
    DecodeError, Decoder, Field,
    application::checksum::{Checksum, ChecksumError},
    contract::register::Version,
};
use alloc::vec::Vec;
use bytes::Bytes;

/// Covers every key, version and value of a snapshot, but not their order or the division into
/// chunks. Both depend on the store's partitioning, which may differ between releases.
pub(super) fn of_snapshot(chunks: impl Iterator<Item = Bytes> + Send + 'static) -> Checksum {
    Checksum::deferred(move |digest| {
        let mut encoded_version = Vec::new();
        for chunk in chunks {
            let mut input = Decoder::new(chunk);
            while input.remaining() > 0 {
                let (key, version, value) = decode_entry(&mut input).map_err(ChecksumError::new)?;
                encoded_version.clear();
                version.put(&mut encoded_version);
                digest.write_unordered(&[&key, &encoded_version, &value])?;
            }
        }
        Ok(())
    })
}

fn decode_entry(input: &mut Decoder) -> Result<(Bytes, Version, Bytes), DecodeError> {
    Ok((Field::take(input)?, Field::take(input)?, Field::take(input)?))
}

#[cfg(test)]
mod tests {
    use crate::{
        Index, StateMachine as _,
        kv::{Operation, encode, store::KeyValue},
    };

    fn store(puts: &[(&'static str, &'static str)]) -> KeyValue {
        let mut store = KeyValue::default();
        for (index, (key, value)) in (1..).zip(puts) {
            let (key, value) = ((*key).into(), (*value).into());
            store.apply(Index(index), &encode(&Operation::Put { key, value }));
        }
        store
    }

    fn checksum(store: &KeyValue) -> u64 {
        let checksum = store.checksum().expect("the store has a checksum");
        checksum.compute(&|| false).expect("it is not cancelled")
    }

    #[test]
    fn the_checksum_covers_keys_values_and_versions_and_survives_a_snapshot() {
        let original = store(&[("a", "1"), ("b", "2")]);
        let mut restored = KeyValue::default();
        restored.restore(original.snapshot()).expect("it is valid");
        assert_eq!(checksum(&restored), checksum(&original));
        for different_store in [
            store(&[("a", "1"), ("c", "2")]),
            store(&[("a", "1"), ("b", "3")]),
            store(&[("a", "1"), ("b", "2"), ("b", "2")]),
        ] {
            assert_ne!(checksum(&different_store), checksum(&original));
        }
    }
}
