//! Decoding: every value is decoded as it was encoded, truncated and invalid bytes are rejected, and no bytes
//! make the decoder panic or reserve more memory than they can fill.

use bytes::Bytes;
use consensus_core::{
    Ballot, Boot, ClientId, ClusterId, DecodeError, Decoder, DiskId, Epoch, Field, GroupId, Index,
    Lsn, NodeId, Sequence, Token, Wire,
    contract::{
        atomic_commit::Transaction,
        register::{Instance, Version},
    },
    kv,
    log::{Commands, EntryKind, Place, Run, Tail},
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use std::fmt::Debug;

fn payload() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
}

fn version() -> impl Strategy<Value = Version> {
    any::<u64>().prop_map(Version)
}

fn operation() -> impl Strategy<Value = kv::Operation> {
    prop_oneof![
        payload().prop_map(|key| kv::Operation::Get { key }),
        (payload(), payload()).prop_map(|(key, value)| kv::Operation::Put { key, value }),
        (payload(), version(), payload()).prop_map(|(key, expected_version, value)| {
            kv::Operation::CompareAndSet { key, expected: expected_version, value }
        }),
        Just(kv::Operation::WhoLeads {}),
    ]
}

fn outcome() -> impl Strategy<Value = kv::Outcome> {
    prop_oneof![
        (any::<u64>(), version(), payload()).prop_map(|(position, version, value)| {
            kv::Outcome::Value { position, version, value }
        }),
        (any::<u64>(), version())
            .prop_map(|(position, version)| kv::Outcome::Written { position, version }),
        (any::<u64>(), version())
            .prop_map(|(position, version)| kv::Outcome::Mismatch { position, version }),
        any::<u16>().prop_map(|node| kv::Outcome::Leader { node: NodeId(node) }),
    ]
}

fn ballot() -> impl Strategy<Value = Ballot> {
    any::<(u64, u16, u32)>().prop_map(|(round, node, boot)| Ballot {
        round,
        node: NodeId(node),
        boot: Boot(boot),
    })
}

fn epoch() -> impl Strategy<Value = Epoch> {
    prop_oneof![any::<u64>().prop_map(Epoch::of_term), ballot().prop_map(Epoch::from),]
}

fn kind() -> impl Strategy<Value = EntryKind> {
    prop_oneof![Just(EntryKind::Command), Just(EntryKind::Noop), Just(EntryKind::Membership)]
}

fn run() -> impl Strategy<Value = Run> {
    let commands = proptest::collection::vec(payload(), 1..8);
    (commands, 1..u64::MAX / 2, epoch(), epoch(), kind()).prop_map(
        |(commands, first_index, epoch, previous_epoch, kind)| {
            let mut batch = Commands::default();
            commands.iter().for_each(|command| batch.push(command));
            batch.place(Place { first: Index(first_index), epoch, previous: previous_epoch, kind })
        },
    )
}

/// Decodes one value from all of `bytes`.
fn decode_field<T: Field>(bytes: Bytes) -> Result<T, DecodeError> {
    let mut input = Decoder::new(bytes);
    let value = T::take(&mut input)?;
    input.finish("value").map(|()| value)
}

#[track_caller]
fn check_field_codec<T: Field + PartialEq + Debug>(value: &T) {
    let mut bytes = Vec::new();
    value.put(&mut bytes);
    let bytes = Bytes::from(bytes);
    assert_eq!(decode_field::<T>(bytes.clone()).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        assert!(decode_field::<T>(bytes.slice(..end)).is_err(), "{value:?} cut at {end}");
    }
    assert_eq!(
        decode_field::<T>([&bytes[..], &[0]].concat().into()),
        Err(DecodeError::TrailingBytes(1, "value"))
    );
}

#[track_caller]
fn check_wire_codec<T: Wire + PartialEq + Debug>(value: &T) {
    let bytes = kv::encode(value);
    assert_eq!(T::decode(bytes.clone()).as_ref(), Ok(value));
    for end in 0..bytes.len() {
        assert!(T::decode(bytes.slice(..end)).is_err(), "{value:?} cut at {end}");
    }
    let with_trailing_byte = Bytes::from([&bytes[..], &[0]].concat());
    assert!(matches!(T::decode(with_trailing_byte), Err(DecodeError::TrailingBytes(1, _))));
    assert!((1..=T::VERSION).contains(&value.since()), "{value:?}");
}

fn config() -> Config {
    Config {
        cases: 1_000,
        rng_seed: RngSeed::Fixed(13),
        failure_persistence: None,
        ..Config::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn operations_and_outcomes_round_trip_and_reject_truncation(
        operation in operation(), outcome in outcome(),
    ) {
        check_wire_codec(&operation);
        check_wire_codec(&outcome);
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn fields_round_trip_and_reject_truncation(
        numbers: (u16, u32, u64, u128), ballot in ballot(), key in payload(), text: String,
    ) {
        let (value_u16, value_u32, value_u64, value_u128) = numbers;
        check_field_codec(&NodeId(value_u16));
        check_field_codec(&(Boot(value_u32), GroupId(value_u32)));
        check_field_codec(&(Lsn(value_u64), (Index(value_u64), (Token(value_u64), Sequence(value_u64)))));
        check_field_codec(&(ClusterId(value_u128), (DiskId(value_u128), ClientId(value_u128))));
        check_field_codec(&(ballot, (Epoch::from(ballot), Epoch::of_term(value_u64))));
        check_field_codec(&Instance { key: key.clone(), version: Version(value_u64) });
        check_field_codec(&Transaction { coordinator: NodeId(value_u16), boot: Boot(value_u32), sequence: value_u64 });
        check_field_codec(&(Some(key.clone()), (None::<Bytes>, vec![key.clone(), key])));
        check_field_codec(&text);
    }

    #[test]
    fn runs_and_their_parts_round_trip_and_reject_truncation(run in run(), skipped_count in 0..8u64, kept_count in 1..8u64) {
        check_field_codec(&run);
        let first_index = Index(run.first().0 + skipped_count);
        if let Some(part) = run.cut(first_index..Index(first_index.0 + kept_count)) {
            check_field_codec(&part);
            let expected_commands: Vec<_> = run.iter().skip(skipped_count as usize).take(part.count()).collect();
            prop_assert_eq!(part.iter().collect::<Vec<_>>(), expected_commands);
            prop_assert_eq!(part.payload_bytes(), part.iter().map(<[u8]>::len).sum::<usize>());
        }
    }

    #[test]
    fn commands_keep_their_order_through_appending_and_placing(
        first_payloads in proptest::collection::vec(payload(), 0..6),
        second_payloads in proptest::collection::vec(payload(), 0..6),
    ) {
        let to_commands = |payloads: &[Bytes]| {
            let mut commands = Commands::default();
            payloads.iter().for_each(|payload| commands.push(payload));
            commands
        };
        let all_payloads = [first_payloads.clone(), second_payloads.clone()].concat();
        let mut commands = to_commands(&first_payloads);
        commands.append(to_commands(&second_payloads));
        prop_assert!(commands.iter().eq(all_payloads.iter().map(|payload| &payload[..])));
        prop_assert_eq!(commands.payload_bytes(), all_payloads.iter().map(Bytes::len).sum::<usize>());
        prop_assert_eq!(&commands, &to_commands(&all_payloads));
        if !commands.is_empty() {
            let run = commands.place(Place { first: Index(1), ..Place::default() });
            prop_assert!(run.iter().eq(all_payloads.iter().map(|payload| &payload[..])));
        }
    }

    #[test]
    fn a_tail_is_a_list_of_entries_however_it_was_cut(steps in proptest::collection::vec((0..4u8, 1..6u64, 0..3u64), 1..20)) {
        tail_and_list_agree(&steps)?;
    }

    #[test]
    fn garbage_is_rejected_or_decodes_faithfully(bytes in proptest::collection::vec(any::<u8>(), 0..64), kind in 0..6u8) {
        // Random bytes rarely begin with a valid kind, so the test sets it.
        let bytes = Bytes::from([&[kind], &bytes[..]].concat());
        if let Ok(operation) = kv::Operation::decode(bytes.clone()) {
            prop_assert_eq!(kv::Operation::decode(kv::encode(&operation)), Ok(operation));
        }
        if let Ok(outcome) = kv::Outcome::decode(bytes.clone()) {
            prop_assert_eq!(kv::Outcome::decode(kv::encode(&outcome)), Ok(outcome));
        }
        if let Ok(run) = decode_field::<Run>(bytes.clone()) {
            check_field_codec(&run);
        }
        let _ = decode_field::<Vec<Bytes>>(bytes.clone());
        let _ = decode_field::<Vec<Option<Instance>>>(bytes.clone());
        let _ = decode_field::<Ballot>(bytes);
    }

    #[test]
    fn a_run_with_flipped_bits_is_rejected_or_is_a_run(run in run(), byte_index: prop::sample::Index, bit in 0..8u8) {
        let mut bytes = Vec::new();
        run.put(&mut bytes);
        let byte_index = byte_index.index(bytes.len());
        bytes[byte_index] ^= 1 << bit;
        if let Ok(run) = decode_field::<Run>(bytes.into()) {
            check_field_codec(&run);
            prop_assert!(run.count() > 0 && run.last() >= run.first());
        }
    }
}

/// Appends, truncates and compacts a [`Tail`] and a plain list side by side.
fn tail_and_list_agree(steps: &[(u8, u64, u64)]) -> Result<(), TestCaseError> {
    let mut tail = Tail::default();
    let mut model_entries: Vec<(u64, Vec<u8>)> = Vec::new();
    let (mut base_index, mut term) = (0u64, 1);
    for (i, (action, entry_count, term_increment)) in steps.iter().enumerate() {
        let last_index = base_index + model_entries.len() as u64;
        match action {
            0 | 1 => {
                term += term_increment;
                let mut commands = Commands::default();
                for j in 0..*entry_count {
                    let command = format!("{i}.{j}").into_bytes();
                    commands.push(&command);
                    model_entries.push((term, command));
                }
                tail.append(commands.place(tail.next_place(Epoch::of_term(term))));
            }
            2 => {
                let last_kept_index = last_index.saturating_sub(*entry_count).max(base_index);
                tail.truncate(Index(last_kept_index));
                model_entries.truncate((last_kept_index - base_index) as usize);
            }
            _ => {
                let compact_through = (base_index + entry_count).min(last_index);
                tail.compact(Index(compact_through));
                model_entries.drain(..(compact_through - base_index) as usize);
                base_index = compact_through;
            }
        }
        let last_index = base_index + model_entries.len() as u64;
        prop_assert_eq!((tail.base(), tail.last()), (Index(base_index), Index(last_index)));
        prop_assert_eq!(tail.bytes(), model_entries.iter().map(|(_, c)| c.len()).sum::<usize>());
        for (offset, (term, _)) in model_entries.iter().enumerate() {
            let index = Index(base_index + 1 + offset as u64);
            prop_assert_eq!(tail.epoch(index), Some(Epoch::of_term(*term)));
        }
        // The same random number also selects the entry at which the visit starts.
        let skip_count = term_increment;
        let first_visited_index = base_index + 1 + skip_count.min(&(model_entries.len() as u64));
        let mut visited_commands = Vec::new();
        tail.each(Index(first_visited_index), Index(last_index), |run| {
            visited_commands.extend(run.iter().map(<[u8]>::to_vec));
        });
        let expected_entries =
            model_entries.iter().skip((first_visited_index - base_index - 1) as usize);
        prop_assert!(visited_commands.iter().eq(expected_entries.map(|(_, command)| command)));
    }
    Ok(())
}

#[test]
fn an_excessive_count_is_rejected_before_allocation() {
    let mut head_bytes = Vec::new();
    for number in [1, 1, 0, 0, 0] {
        consensus_core::wire::put_varint(number, &mut head_bytes);
    }
    let mut count_bytes = Vec::new();
    consensus_core::wire::put_varint(u64::MAX / 2, &mut count_bytes);
    // The count is read as the length of a list, of a payload and, after a run's head, of its entries.
    assert!(decode_field::<Vec<Bytes>>(count_bytes.clone().into()).is_err());
    assert!(decode_field::<Bytes>(count_bytes.clone().into()).is_err());
    for head_len in 1..=head_bytes.len() + 4 {
        let mut forged_bytes = head_bytes.clone();
        forged_bytes.resize(head_len, 0);
        forged_bytes.extend_from_slice(&count_bytes);
        assert!(decode_field::<Run>(forged_bytes.into()).is_err());
    }
}

#[test]
fn numbers_out_of_their_range_are_rejected() {
    let mut bytes = Vec::new();
    consensus_core::wire::put_varint(u64::from(u16::MAX) + 1, &mut bytes);
    assert_eq!(
        decode_field::<NodeId>(bytes.into()),
        Err(DecodeError::OutOfRange { what: "NodeId" })
    );
    // Eleven bytes, and ten that exceed 64 bits.
    for bytes in [[0xff; 11].to_vec(), [[0xff; 9].to_vec(), vec![2]].concat()] {
        let error = decode_field::<u64>(bytes.into());
        assert_eq!(error, Err(DecodeError::OutOfRange { what: "number" }));
    }
    let byte_two = Bytes::from_static(&[2]);
    assert!(decode_field::<bool>(byte_two).is_err());
    assert!(decode_field::<String>(Bytes::from_static(&[1, 0xff])).is_err());
}

#[test]
fn an_unknown_kind_is_rejected_by_name() {
    let error = kv::Operation::decode(Bytes::from_static(&[99])).expect_err("no such kind");
    assert_eq!(error.to_string(), "unknown kind 99 of Operation");
}

#[test]
fn a_payload_length_that_overflows_64_bits_is_rejected() {
    for tenth_byte in 0..=u8::MAX {
        let mut input = [0x80; 10];
        input[9] = tenth_byte;
        let payload = consensus_core::wire::split_payload(&input);
        assert_eq!(payload.is_some(), tenth_byte == 0, "{tenth_byte}");
    }
}
