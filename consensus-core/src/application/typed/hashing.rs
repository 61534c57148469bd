//! A `serde` serializer that hashes a value, regardless of the order within its hash tables.
//!
//! Replicas of different releases compare these hashes, so the function must never change.

use crate::application::checksum::{ChecksumError, Digest, StableHasher};
use core::{any::type_name, fmt::Display, hash::Hasher as _};
use serde::{Serialize, ser};

/// Hashes `value`. `digest` only signals cancellation.
pub(super) fn hash(value: &impl Serialize, digest: &Digest<'_>) -> Result<u64, ChecksumError> {
    value.serialize(Hasher(digest)).map_err(|error| error.0)
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Error(#[from] ChecksumError);

impl ser::Error for Error {
    fn custom<T: Display>(reason: T) -> Self {
        Self(ChecksumError::new(format_args!("the state cannot be serialized: {reason}")))
    }
}

type HashResult = Result<u64, Error>;

fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hasher = StableHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

fn hash_pair(first: u64, second: u64) -> u64 {
    hash_bytes([first.to_le_bytes(), second.to_le_bytes()].as_flattened())
}

/// Serde's data model has no sets, so only the type tells a `HashSet` from a `Vec`.
fn is_unordered<Collection>() -> bool {
    let path = type_name::<Collection>().split('<').next();
    path.is_some_and(|path| path.ends_with("HashSet") || path.ends_with("BinaryHeap"))
}

#[derive(Clone, Copy)]
struct Hasher<'a>(&'a Digest<'a>);

impl<'a> Hasher<'a> {
    /// `label` distinguishes the kinds of collections, and the variants of an enum.
    fn compound(self, label: &str) -> Compound<'a> {
        Compound {
            hasher: self,
            ordered_hash: hash_bytes(label.as_bytes()),
            unordered_sum: 0,
            pending_key_hash: 0,
        }
    }

    fn hash_with_label<T: Serialize + ?Sized>(self, label: &str, value: &T) -> HashResult {
        Ok(hash_pair(hash_bytes(label.as_bytes()), value.serialize(self)?))
    }
}

/// A collection, tuple or struct that is being hashed.
struct Compound<'a> {
    hasher: Hasher<'a>,
    /// The hash chain of the ordered items.
    ordered_hash: u64,
    /// The sum of the hashes of the other items.
    unordered_sum: u64,
    /// The hash of the map key whose value comes next.
    pending_key_hash: u64,
}

impl Compound<'_> {
    fn push<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<(), Error> {
        self.ordered_hash = hash_pair(self.ordered_hash, item.serialize(self.hasher)?);
        Ok(self.hasher.0.check_cancelled()?)
    }

    fn insert<T: Serialize + ?Sized>(&mut self, key_hash: u64, value: &T) -> Result<(), Error> {
        let entry_hash = hash_pair(key_hash, value.serialize(self.hasher)?);
        self.unordered_sum = self.unordered_sum.wrapping_add(entry_hash);
        Ok(self.hasher.0.check_cancelled()?)
    }

    fn finish(self) -> HashResult {
        Ok(hash_pair(self.ordered_hash, self.unordered_sum))
    }
}

/// Integers are widened, so that a program may widen a field without changing the hash.
macro_rules! serialize_integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> HashResult {
            self.serialize_i128(value.into())
        }
    )*};
}

impl<'a> ser::Serializer for Hasher<'a> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    serialize_integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    serialize_integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    serialize_integers!(serialize_bool: bool);

    fn serialize_i128(self, value: i128) -> HashResult {
        Ok(hash_bytes(&value.to_le_bytes()))
    }

    fn serialize_u128(self, value: u128) -> HashResult {
        Ok(hash_bytes(&value.to_le_bytes()))
    }

    fn serialize_f32(self, value: f32) -> HashResult {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> HashResult {
        // The bits of a NaN depend on the processor.
        self.hash_with_label("float", &(!value.is_nan()).then(|| value.to_bits()))
    }

    fn serialize_char(self, value: char) -> HashResult {
        self.serialize_u32(value.into())
    }

    fn serialize_str(self, value: &str) -> HashResult {
        self.serialize_bytes(value.as_bytes())
    }

    fn serialize_bytes(self, value: &[u8]) -> HashResult {
        Ok(hash_bytes(value))
    }

    fn serialize_none(self) -> HashResult {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> HashResult {
        self.hash_with_label("some", value)
    }

    fn serialize_unit(self) -> HashResult {
        Ok(0)
    }

    fn serialize_unit_struct(self, _: &'static str) -> HashResult {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> HashResult {
        self.hash_with_label(variant, &())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> HashResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> HashResult {
        self.hash_with_label(variant, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>, Error> {
        Ok(self.compound("sequence"))
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.compound("sequence"))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.compound("sequence"))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        Ok(self.compound(variant))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound<'a>, Error> {
        Ok(self.compound("map"))
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.compound("map"))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        Ok(self.compound(variant))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> HashResult {
        let (mut sequence, mut items) = (self.compound("sequence"), items.into_iter());
        match is_unordered::<I>() {
            true => items.try_for_each(|item| sequence.insert(0, &item))?,
            false => items.try_for_each(|item| sequence.push(&item))?,
        }
        sequence.finish()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! impl_sequence_traits {
    ($($trait:ident: $method:ident),*) => {$(
        impl ser::$trait for Compound<'_> {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<(), Error> {
                self.push(item)
            }

            fn end(self) -> HashResult {
                self.finish()
            }
        }
    )*};
}

impl_sequence_traits!(SerializeSeq: serialize_element, SerializeTuple: serialize_element);
impl_sequence_traits!(SerializeTupleStruct: serialize_field, SerializeTupleVariant: serialize_field);

macro_rules! impl_struct_traits {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Compound<'_> {
            type Ok = u64;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                self.insert(hash_bytes(name.as_bytes()), value)
            }

            fn end(self) -> HashResult {
                self.finish()
            }
        }
    )*};
}

impl_struct_traits!(SerializeStruct, SerializeStructVariant);

impl ser::SerializeMap for Compound<'_> {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.pending_key_hash = key.serialize(self.hasher)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.insert(self.pending_key_hash, value)
    }

    fn end(self) -> HashResult {
        self.finish()
    }
}
