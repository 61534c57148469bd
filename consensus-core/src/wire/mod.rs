//! Encoding of messages and records, and the rules for changing formats.
//!
//! A message or record is a one-byte *kind* followed by its fields. **The fields of a released kind
//! never change**: a new layout needs a new kind, tagged with the format version that introduced
//! it. A node decodes every kind that it knows, but sends a peer only kinds of the version that the
//! two negotiated in `Hello`. An unknown kind is an error that names the kind; it is never skipped.
//!
//! Malformed input never gets past the decoder: lengths are checked before any allocation, there is
//! no recursion, and no input causes a panic.

mod splices;

pub(crate) use splices::SPLICED_BYTES_MIN;
#[doc(hidden)]
pub use splices::Splices;

use crate::{
    Ballot, Boot, ClientId, ClusterId, DiskId, GroupId, Index, Lsn, NodeId, Sequence, Token,
};
use alloc::{boxed::Box, string::String, vec::Vec};
use bytes::{Buf, Bytes};

/// Selects the stream that carries a message, so that bulk data never blocks a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// Votes, heartbeats, decisions: small and urgent.
    Control,
    /// Commands that are being replicated.
    Log,
    /// Large transfers.
    Bulk,
}

/// The bytes are not a valid message or record. The connection on which they arrived is unusable,
/// but the node is unaffected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input ends in the middle of a field.
    #[error("{what} ends {missing} bytes early")]
    Truncated {
        /// The item that was being decoded.
        what: &'static str,
        /// The minimum number of missing bytes.
        missing: usize,
    },
    /// Bytes remain after the value has been decoded.
    #[error("{0} bytes are left over after {1}")]
    TrailingBytes(usize, &'static str),
    /// This build does not know the kind: the peer is newer, or the input is garbage.
    #[error("unknown kind {kind} of {what}")]
    UnknownKind {
        /// The kind byte.
        kind: u8,
        /// The type that was being decoded.
        what: &'static str,
    },
    /// A number is out of range.
    #[error("{what} is out of range")]
    OutOfRange {
        /// The item that was being decoded.
        what: &'static str,
    },
}

/// A message or record with its kinds and versions. Implemented by [`codec!`](crate::codec).
pub trait Wire: Sized {
    /// The newest format version that this build writes.
    const VERSION: u8;

    /// The names of all kinds, as returned by [`kind`](Self::kind). Empty if they are not known.
    const KINDS: &'static [&'static str] = &[];

    /// The format version that introduced this value's kind.
    fn since(&self) -> u8;

    /// The class of stream that carries this value.
    fn class(&self) -> Class;

    /// Whether this message may be delayed by a few milliseconds and sent with the next message to
    /// the same node, because no node is waiting for it. Defaults to `false`.
    fn can_wait(&self) -> bool {
        false
    }

    /// The name of this value's kind, for traces and counters.
    fn kind(&self) -> &'static str;

    /// Appends the encoded value to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Like [`encode`](Self::encode), but may add large payloads to `splices` instead of copying
    /// them to `out`.
    #[doc(hidden)]
    #[inline]
    fn encode_spliced(&self, out: &mut Vec<u8>, splices: &mut Splices) {
        let _ = splices;
        self.encode(out);
    }

    /// Decodes one value that spans all of `bytes`. Payloads are slices of `bytes`, not copies.
    ///
    /// # Errors
    /// If `bytes` is not exactly one value.
    fn decode(bytes: Bytes) -> Result<Self, DecodeError>;
}

/// A field of a message or record, encoded without a kind byte.
pub trait Field: Sized {
    /// Appends the encoded value to `out`.
    fn put(&self, out: &mut Vec<u8>);

    /// Like [`put`](Self::put), for [`Wire::encode_spliced`].
    #[doc(hidden)]
    #[inline]
    fn put_spliced(&self, out: &mut Vec<u8>, splices: &mut Splices) {
        let _ = splices;
        self.put(out);
    }

    /// Decodes one value from the front of `input`.
    ///
    /// # Errors
    /// If the input does not start with a valid value.
    fn take(input: &mut Decoder) -> Result<Self, DecodeError>;
}

/// A cursor over the bytes that remain to be decoded.
#[derive(Clone, Debug)]
pub struct Decoder {
    bytes: Bytes,
}

impl Decoder {
    /// Creates a decoder for `bytes`.
    #[must_use]
    pub const fn new(bytes: Bytes) -> Self {
        Self { bytes }
    }

    /// The number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// If no byte is left.
    #[inline]
    pub fn byte(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        let Some(byte) = self.bytes.first().copied() else {
            return Err(DecodeError::Truncated { what: field, missing: 1 });
        };
        self.bytes.advance(1);
        Ok(byte)
    }

    /// Reads a LEB128 number of at most ten bytes.
    ///
    /// # Errors
    /// If the number is truncated or exceeds 64 bits.
    #[inline]
    pub fn varint(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte(field)?;
            if shift == 63 && byte > 1 {
                break;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::OutOfRange { what: field })
    }

    /// Reads exactly `byte_count` bytes without copying them.
    ///
    /// # Errors
    /// If fewer bytes are left.
    #[inline]
    pub fn slice(&mut self, byte_count: usize, field: &'static str) -> Result<Bytes, DecodeError> {
        if byte_count > self.bytes.len() {
            return Err(DecodeError::Truncated {
                what: field,
                missing: byte_count - self.bytes.len(),
            });
        }
        Ok(self.bytes.split_to(byte_count))
    }

    /// Takes all remaining bytes.
    #[inline]
    pub fn rest(&mut self) -> Bytes {
        core::mem::take(&mut self.bytes)
    }

    /// Reads the number of items that follow, each of which takes at least `min_item_bytes` bytes.
    /// Rejects a count that the remaining input cannot hold, before the caller allocates for it.
    ///
    /// # Errors
    /// If the count is malformed or too large for the remaining input.
    #[inline]
    pub fn count(
        &mut self,
        min_item_bytes: usize,
        field: &'static str,
    ) -> Result<usize, DecodeError> {
        let count = self.varint(field)?;
        let max_count = (self.remaining() / min_item_bytes.max(1)) as u64;
        if count > max_count {
            return Err(DecodeError::OutOfRange { what: field });
        }
        Ok(count as usize)
    }

    /// Checks that all input has been consumed.
    ///
    /// # Errors
    /// If bytes remain.
    #[inline]
    pub fn finish(self, field: &'static str) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            trailing_len => Err(DecodeError::TrailingBytes(trailing_len, field)),
        }
    }
}

/// Appends a LEB128 number.
#[inline]
pub fn put_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a length-prefixed payload, in the same encoding as a [`Bytes`] field.
#[inline]
pub fn put_payload(payload: &[u8], out: &mut Vec<u8>) {
    put_varint(payload.len() as u64, out);
    out.extend_from_slice(payload);
}

/// The number of bytes that [`put_payload`] writes.
#[inline]
#[must_use]
pub const fn payload_bytes(payload: &[u8]) -> usize {
    let length_bits = usize::BITS - (payload.len() | 1).leading_zeros();
    length_bits.div_ceil(7) as usize + payload.len()
}

/// The longest payload that [`kept`] copies. A longer one makes up most of its receive buffer,
/// unless other long payloads share that buffer.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// Prepares a payload for long-term storage in memory. A decoded payload is a slice of its receive
/// buffer and keeps the whole buffer alive, so a short payload is copied. If many payloads arrived
/// in one buffer, copy each of them instead of calling this.
#[inline]
#[must_use]
pub fn kept(payload: &Bytes) -> Bytes {
    match payload.len() > COPIED_BYTES_MAX {
        true => payload.clone(),
        false => Bytes::copy_from_slice(payload),
    }
}

/// Splits a payload written by [`put_payload`] off the front of `input` and returns it with the
/// remainder. For hot paths: it neither copies the bytes nor updates a reference count. Returns
/// `None` if the input is truncated or malformed.
#[inline]
#[must_use]
pub fn split_payload(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut length = 0u64;
    for (i, byte) in input.iter().take(10).enumerate() {
        // The tenth byte holds only bit 63.
        if i == 9 && *byte > 1 {
            return None;
        }
        length |= u64::from(byte & 0x7f) << (7 * i);
        if *byte < 0x80 {
            return input[i + 1..].split_at_checked(usize::try_from(length).ok()?);
        }
    }
    None
}

macro_rules! impl_varint_field {
    ($($name:ty: $inner:ty),*) => {$(
        impl Field for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                put_varint(u64::from(self.0), out);
            }
            #[inline]
            fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
                let type_name = stringify!($name);
                <$inner>::try_from(input.varint(type_name)?)
                    .map(Self)
                    .map_err(|_| DecodeError::OutOfRange { what: type_name })
            }
        }
    )*};
}
impl_varint_field!(NodeId: u16, Boot: u32, GroupId: u32, Token: u64, Lsn: u64, Index: u64, Sequence: u64);

macro_rules! impl_u128_field {
    ($($name:ty),*) => {$(
        impl Field for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.0.to_le_bytes());
            }
            #[inline]
            fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
                let Some(&bytes) = input.bytes.first_chunk() else {
                    let missing = size_of::<u128>() - input.remaining();
                    return Err(DecodeError::Truncated { what: stringify!($name), missing });
                };
                input.bytes.advance(size_of::<u128>());
                Ok(Self(u128::from_le_bytes(bytes)))
            }
        }
    )*};
}
impl_u128_field!(ClusterId, DiskId, ClientId);

impl Field for u64 {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(*self, out);
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        input.varint("number")
    }
}

impl Field for u32 {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(u64::from(*self), out);
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Self::try_from(input.varint("number")?)
            .map_err(|_| DecodeError::OutOfRange { what: "number" })
    }
}

impl Field for bool {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match input.byte("truth value")? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::OutOfRange { what: "truth value" }),
        }
    }
}

impl Field for Ballot {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(self.round, out);
        self.node.put(out);
        self.boot.put(out);
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            round: input.varint("ballot")?,
            node: NodeId::take(input)?,
            boot: Boot::take(input)?,
        })
    }
}

impl Field for Bytes {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        put_payload(self, out);
    }
    #[inline]
    fn put_spliced(&self, out: &mut Vec<u8>, splices: &mut Splices) {
        if self.len() < splices.bytes_min() {
            return self.put(out);
        }
        put_varint(self.len() as u64, out);
        splices.add(out, self.clone());
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let payload_len = input.count(1, "payload")?;
        input.slice(payload_len, "payload")
    }
}

impl Field for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(self.len() as u64, out);
        out.extend_from_slice(self.as_bytes());
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let bytes = <Bytes as Field>::take(input)?;
        Self::from_utf8(bytes.into()).map_err(|_| DecodeError::OutOfRange { what: "text" })
    }
}

impl<T: Field> Field for Option<T> {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }
    #[inline]
    fn put_spliced(&self, out: &mut Vec<u8>, splices: &mut Splices) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put_spliced(out, splices);
        }
    }
    #[inline]
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(if bool::take(input)? { Some(T::take(input)?) } else { None })
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (**self).put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        T::take(input).map(Self::new)
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(self.len() as u64, out);
        self.iter().for_each(|item| item.put(out));
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let count = input.count(1, "list")?;
        // Grow as items are decoded, so that a false count cannot cause an allocation that the
        // input does not justify.
        let mut items = Self::new();
        for _ in 0..count {
            items.push(T::take(input)?);
        }
        Ok(items)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok((A::take(input)?, B::take(input)?))
    }
}

/// Implements [`Wire`](crate::Wire) for an enum with named fields, one line per kind.
///
/// ```
/// # use consensus_core::{codec, Ballot, Wire};
/// #[derive(Debug, PartialEq)]
/// enum Message { Prepare { ballot: Ballot }, Promise { ballot: Ballot, free: bool } }
/// codec! {
///     Message version 1 {
///         1 since 1 Control => Prepare { ballot },
///         2 since 1 Control => Promise { ballot, free },
///     }
/// }
/// let sent = Message::Promise { ballot: Ballot::ZERO, free: true };
/// let mut bytes = Vec::new();
/// sent.encode(&mut bytes);
/// assert_eq!(Message::decode(bytes.into()), Ok(sent));
/// ```
///
/// `can_wait` after the class marks a kind of message that [may be delayed](crate::Wire::can_wait).
#[macro_export]
macro_rules! codec {
    (@) => { false };
    (@ can_wait) => { true };
    ($name:ident version $version:literal {
        $($kind:literal since $since:literal $class:ident $($wait:ident)? => $variant:ident {
            $($field:ident),* $(,)?
        }),* $(,)?
    }) => {
        impl $crate::Wire for $name {
            const VERSION: u8 = $version;
            const KINDS: &'static [&'static str] = &[$(stringify!($variant)),*];
            fn since(&self) -> u8 {
                match self { $(Self::$variant { .. } => $since),* }
            }
            fn class(&self) -> $crate::Class {
                match self { $(Self::$variant { .. } => $crate::Class::$class),* }
            }
            #[inline]
            fn can_wait(&self) -> bool {
                match self { $(Self::$variant { .. } => $crate::codec!(@ $($wait)?)),* }
            }
            fn kind(&self) -> &'static str {
                match self { $(Self::$variant { .. } => stringify!($variant)),* }
            }
            #[inline]
            fn encode(&self, out: &mut $crate::__private::Vec<u8>) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        out.push($kind);
                        $($crate::Field::put($field, out);)*
                    })*
                }
            }
            #[inline]
            fn encode_spliced(
                &self,
                out: &mut $crate::__private::Vec<u8>,
                _splices: &mut $crate::wire::Splices,
            ) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        out.push($kind);
                        $($crate::Field::put_spliced($field, out, _splices);)*
                    })*
                }
            }
            #[inline]
            fn decode(bytes: $crate::__private::Bytes) -> Result<Self, $crate::DecodeError> {
                let mut input = $crate::Decoder::new(bytes);
                let value = match input.byte(stringify!($name))? {
                    $($kind => Self::$variant { $($field: $crate::Field::take(&mut input)?),* },)*
                    kind => {
                        return Err($crate::DecodeError::UnknownKind { kind, what: stringify!($name) });
                    }
                };
                input.finish(stringify!($name))?;
                Ok(value)
            }
        }
    };
}
