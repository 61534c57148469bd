//! Fuzz tests of the decoders for every protocol's messages and records. A value that they accept
//! can be encoded and decoded again with the same result; everything else is a typed error.
#![allow(clippy::unwrap_used)]

use bench::{
    algorithms::{NAMES, Registry as _, Shipped, Visitor},
    harness::Load,
};
use bytes::Bytes;
use consensus_core::{Wire, runtime::Runnable};

struct DecodeVisitor<'a> {
    is_record: bool,
    bytes: &'a [u8],
}

impl Visitor for DecodeVisitor<'_> {
    fn visit<A: Runnable, L: Load<A>>(&mut self) {
        if self.is_record {
            check_round_trip::<A::Record>(self.bytes);
        } else {
            check_round_trip::<A::Message>(self.bytes);
        }
    }
}

fn check_round_trip<T: Wire + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    let Ok(value) = T::decode(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    let mut encoded = Vec::new();
    value.encode(&mut encoded);
    assert!(
        encoded.len() <= 2 * bytes.len() + 64,
        "{} bytes were read out of {}",
        encoded.len(),
        bytes.len()
    );
    assert_eq!(T::decode(encoded.into()).unwrap(), value);
}

/// The first byte chooses the protocol and the type; the rest is decoded.
#[test]
fn any_bytes_are_a_message_or_a_typed_error() {
    let check = |input: &[u8]| {
        let Some((selector, bytes)) = input.split_first() else {
            return;
        };
        let name = NAMES[usize::from(selector >> 1) % NAMES.len()];
        let is_record = selector & 1 == 1;
        assert!(Shipped::named(name, &mut DecodeVisitor { is_record, bytes }));
    };
    let corpus_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/__fuzz__/messages_and_records");
    consensus_core::fuzz::replay(corpus_dir, check);
    bolero::check!(name = "messages_and_records").for_each(check);
}
