//! State machines whose commands, queries, replies and state are Rust types, encoded with `serde`.
//! Feature `typed`.
//!
//! ```
//! use consensus_core::typed::{self, Application, Typed};
//! use serde::{Deserialize, Serialize};
//! use std::collections::BTreeMap;
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Accounts(BTreeMap<String, u64>);
//!
//! #[derive(Serialize, Deserialize)]
//! #[serde(deny_unknown_fields)]
//! enum Command {
//!     Deposit { to: String, amount: u64 },
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Balance {
//!     of: String,
//! }
//!
//! impl Application for Accounts {
//!     type Command = Command;
//!     type Query = Balance;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, command: Command) -> u64 {
//!         let Command::Deposit { to, amount } = command;
//!         let balance = self.0.entry(to).or_default();
//!         *balance = balance.saturating_add(amount);
//!         *balance
//!     }
//!
//!     fn read(&self, query: Balance) -> u64 {
//!         self.0.get(&query.of).copied().unwrap_or_default()
//!     }
//! }
//!
//! # use consensus_core::{Index, StateMachine as _};
//! # fn main() -> Result<(), typed::TypedError> {
//! // Start each node with this state machine.
//! let mut replica = Typed(Accounts::default());
//! // `net_quic::TypedClient` does this encoding and decoding for you.
//! let body = typed::command::<Accounts>(&Command::Deposit { to: "ann".into(), amount: 5 })?;
//! # let response = replica.apply(Index(1), &body);
//! assert_eq!(typed::reply::<Accounts>(&response)?, 5);
//! # Ok(())
//! # }
//! ```
//!
//! The format is CBOR and includes the names of fields and variants. A later version of a program
//! can read the data of an earlier one as long as names keep their meaning and new fields have
//! `#[serde(default)]`.
//!
//! **Upgrade all nodes before you send a new command or a new field of an existing command.** A
//! node skips a command that it cannot decode, because otherwise a client could stop every node
//! with a few invalid bytes. An old node therefore skips commands that newer nodes apply, and its
//! state diverges permanently. Commands, and every type inside them, need
//! `#[serde(deny_unknown_fields)]`. Without it, an old node drops the new field, applies a
//! different command and reports success. With it, a field that has ever been sent must stay in the
//! type, because the log may still contain it.
//!
//! An `Option` of a value that encodes as `null` does not round-trip: `Some(None)` and `Some(())`
//! decode as `None` in commands, replies and restored state. Use an enum instead of
//! `Option<Option<T>>` and a `bool` instead of `Option<()>`, or give the field
//! `#[serde(with = "serde_with::rust::double_option")]` together with `default` and
//! `skip_serializing_if = "Option::is_none"`.
//!
//! A snapshot is decoded once as a check before it is stored. A state that the program cannot
//! decode, such as a tree more than about 120 levels deep, produces no snapshot. The log is then
//! not compacted and keeps growing.
//!
//! For binary data use `Bytes` (feature `serde` of `bytes`); a `Vec<u8>` is encoded as a list of
//! numbers, up to twice as long. `LogClock` and `Tick` can be fields of these types.

mod hashing;

pub use crate::application::checksum::Checksum;

use crate::{Index, StateMachine, Tick, application::CUSTOM_APPLICATION};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use bytes::{Buf as _, Bytes};
use core::{fmt, iter};
use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, Read};

/// A replicated application defined by Rust types. Like every [`StateMachine`], it must be
/// deterministic. To get the log index of each command, implement [`IndexedApplication`] instead.
pub trait Application {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// A request that reads the state and is not written to the log.
    type Query: Serialize + DeserializeOwned;
    /// The reply to a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// Applies a command. Every node applies the same commands in the same order.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Serves a query on one node. Linearizable.
    fn read(&self, query: Self::Query) -> Self::Reply;

    /// Captures the state for a checksum, by which replicas detect divergence. Usually
    /// `Some(typed::checksum(self.clone()))`: see [`checksum()`]. With the default, `None`,
    /// comparisons report this replica as unknown.
    fn checksum(&self) -> Option<Checksum> {
        None
    }

    /// For a state that keeps a [`LogClock`](crate::LogClock): the tick in `command`, if any. See
    /// [`StateMachine::tick_in`].
    fn tick_in(&self, command: &Self::Command) -> Option<Tick> {
        let _ = command;
        None
    }

    /// Whether `command` can only shrink the state. See [`StateMachine::frees_space`].
    fn frees_space(&self, command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::application_name`].
    fn application_name(&self) -> &'static str {
        CUSTOM_APPLICATION
    }
}

/// An [`Application`] that is also given log indexes, for use as revisions, IDs or fencing tokens.
/// Implement one of the two traits: every `Application` implements this one.
///
/// ```
/// use consensus_core::{Index, typed::IndexedApplication};
///
/// /// A value and the revision that wrote it.
/// struct Register(String, u64);
///
/// impl IndexedApplication for Register {
///     type Command = String;
///     type Query = ();
///     type Reply = u64;
///
///     fn apply_at(&mut self, index: Index, value: String) -> u64 {
///         *self = Self(value, index.0);
///         self.1
///     }
///
///     fn read_at(&self, _: Index, (): ()) -> u64 {
///         self.1
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    note = "implement `typed::Application`, or `typed::IndexedApplication` if you need log indexes"
)]
pub trait IndexedApplication {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// A request that reads the state and is not written to the log.
    type Query: Serialize + DeserializeOwned;
    /// The reply to a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// Applies the command at `index`, which is the same on every node. Indexes increase, but have
    /// gaps, and are reused after a restore from a backup.
    fn apply_at(&mut self, index: Index, command: Self::Command) -> Self::Reply;

    /// Serves a query on one node, whose state includes all entries up to `applied`. Linearizable.
    fn read_at(&self, applied: Index, query: Self::Query) -> Self::Reply;

    /// See [`Application::checksum`].
    fn checksum(&self) -> Option<Checksum> {
        None
    }

    /// See [`Application::tick_in`].
    fn tick_in(&self, command: &Self::Command) -> Option<Tick> {
        let _ = command;
        None
    }

    /// Whether `command` can only shrink the state. See [`StateMachine::frees_space`].
    fn frees_space(&self, command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::application_name`].
    fn application_name(&self) -> &'static str {
        CUSTOM_APPLICATION
    }
}

impl<T: Application> IndexedApplication for T {
    type Command = T::Command;
    type Query = T::Query;
    type Reply = T::Reply;

    fn apply_at(&mut self, _: Index, command: T::Command) -> T::Reply {
        self.apply(command)
    }

    fn read_at(&self, _: Index, query: T::Query) -> T::Reply {
        self.read(query)
    }

    fn checksum(&self) -> Option<Checksum> {
        Application::checksum(self)
    }

    fn frees_space(&self, command: &T::Command) -> bool {
        Application::frees_space(self, command)
    }

    fn tick_in(&self, command: &T::Command) -> Option<Tick> {
        Application::tick_in(self, command)
    }

    fn application_name(&self) -> &'static str {
        Application::application_name(self)
    }
}

/// A checksum of everything that `state` serializes, computed in the background.
///
/// The order within a map, a `HashSet` or a `BinaryHeap` does not count. That of every other sequence
/// does, so a custom `Serialize` must not write one in hash order. Programs whose states have
/// different fields get different checksums: during such an upgrade, pass only the common fields.
pub fn checksum(state: impl Serialize + Send + 'static) -> Checksum {
    Checksum::deferred(move |digest| {
        let hash = hashing::hash(&state, digest)?;
        digest.write(&hash.to_le_bytes())
    })
}

/// Adapts an [`Application`] or an [`IndexedApplication`] to [`StateMachine`]. A snapshot clones
/// the state, encodes the clone in the background and decodes the bytes as a check, so it
/// temporarily needs three times the memory of the state. Implement [`StateMachine`] directly if
/// the state is too large for that.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Typed<T>(pub T);

/// A command, a query or a reply cannot be encoded or decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The value's `Serialize` implementation failed.
    #[error("the value cannot be encoded: {0}")]
    Write(String),
    /// The bytes do not decode as the expected type, perhaps because another version of the program
    /// wrote them. If [`reply`] returns this error, the command was applied, and resending it would
    /// apply it twice.
    #[error("the value cannot be decoded: {0}")]
    Read(String),
    /// The responding replica could not decode the request and did not change its state. Neither
    /// did the other replicas, if they run the same version.
    #[error("the replicas cannot decode the request: {0}")]
    Refused(String),
    /// The replicas executed the request but could not serialize the reply. Resending a command
    /// would apply it twice.
    #[error("the request was executed, but the replicas cannot encode the reply: {0}")]
    ReplyLost(String),
}

/// First byte of a request body.
const COMMAND_TAG: u8 = 0;
const QUERY_TAG: u8 = 1;
/// First byte of a response.
const REPLY_TAG: u8 = 0;
const REJECTED_TAG: u8 = 1;
const REPLY_LOST_TAG: u8 = 2;

fn encode_tagged(tag: u8, value: &impl Serialize) -> Result<Vec<u8>, TypedError> {
    let mut bytes = alloc::vec![tag];
    let result = ciborium::into_writer(value, &mut bytes);
    result.map_err(|error| TypedError::Write(error.to_string()))?;
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TypedError> {
    ciborium::from_reader(bytes).map_err(|error| TypedError::Read(error.to_string()))
}

/// Encodes a command as the body of a client request.
///
/// # Errors
/// [`TypedError::Write`].
pub fn command<T: IndexedApplication>(command: &T::Command) -> Result<Bytes, TypedError> {
    encode_tagged(COMMAND_TAG, command).map(Bytes::from)
}

/// Encodes a query as the body of a client request.
///
/// # Errors
/// [`TypedError::Write`].
pub fn query<T: IndexedApplication>(query: &T::Query) -> Result<Bytes, TypedError> {
    encode_tagged(QUERY_TAG, query).map(Bytes::from)
}

/// Decodes the response to a command or query.
///
/// # Errors
/// [`TypedError::Refused`], [`TypedError::ReplyLost`], [`TypedError::Read`].
pub fn reply<T: IndexedApplication>(response: &[u8]) -> Result<T::Reply, TypedError> {
    let to_text = |reason| String::from_utf8_lossy(reason).into_owned();
    match response.split_first() {
        Some((&REPLY_TAG, reply)) => match decode(reply) {
            Err(TypedError::Read(reason)) => Err(TypedError::Read(format!(
                "{reason}; if this is the reply to a command, the command was applied: do not resend it"
            ))),
            reply => reply,
        },
        Some((&REJECTED_TAG, reason)) => Err(TypedError::Refused(to_text(reason))),
        Some((&REPLY_LOST_TAG, reason)) => Err(TypedError::ReplyLost(to_text(reason))),
        _ => Err(TypedError::Read("not a response of a typed service".into())),
    }
}

fn encode_reply(reply: Result<impl Serialize, TypedError>) -> Vec<u8> {
    let encode_failure = |tag, error: &TypedError| [&[tag], error.to_string().as_bytes()].concat();
    match reply {
        Ok(reply) => encode_tagged(REPLY_TAG, &reply)
            .unwrap_or_else(|error| encode_failure(REPLY_LOST_TAG, &error)),
        Err(error) => encode_failure(REJECTED_TAG, &error),
    }
}

impl<T> StateMachine for Typed<T>
where
    T: IndexedApplication + Serialize + DeserializeOwned + Clone + Send + 'static,
{
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let command = command.strip_prefix(&[COMMAND_TAG]).unwrap_or_default();
        encode_reply(decode(command).map(|command| self.0.apply_at(index, command))).into()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        body.first() == Some(&QUERY_TAG)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        let query = query.strip_prefix(&[QUERY_TAG]).unwrap_or_default();
        encode_reply(decode(query).map(|query| self.0.read_at(applied, query))).into()
    }

    fn checksum(&self) -> Option<Checksum> {
        self.0.checksum()
    }

    fn frees_space(&self, command: &[u8]) -> bool {
        let command = command.strip_prefix(&[COMMAND_TAG]).unwrap_or_default();
        decode(command).is_ok_and(|command| self.0.frees_space(&command))
    }

    fn tick_in(&self, command: &[u8]) -> Option<Tick> {
        let command = decode(command.strip_prefix(&[COMMAND_TAG])?).ok()?;
        self.0.tick_in(&command)
    }

    fn application_name(&self) -> &'static str {
        self.0.application_name()
    }

    type Snapshot = Frozen<T>;

    fn snapshot(&self) -> Frozen<T> {
        Frozen {
            state: Some(self.0.clone()),
            check_decodes: |bytes| decode::<T>(bytes).map(drop),
            bytes: Bytes::new(),
        }
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let reader = ChunkReader { chunk: Bytes::new(), chunks };
        let state = ciborium::from_reader(reader);
        self.0 = state.map_err(|_| "its bytes are not a state of this program")?;
        Ok(())
    }
}

/// A snapshot of the state, which is encoded when its first chunk is read.
pub struct Frozen<T> {
    state: Option<T>,
    check_decodes: fn(&[u8]) -> Result<(), TypedError>,
    bytes: Bytes,
}

impl<T> fmt::Debug for Frozen<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Frozen")
    }
}

/// Size of a snapshot chunk in bytes.
const CHUNK_BYTES: usize = 256 << 10;

impl<T: Serialize> Iterator for Frozen<T> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(state) = self.state.take() {
            let mut bytes = Vec::new();
            // Panic rather than end the iteration: an empty snapshot would be stored as valid.
            if let Err(error) = ciborium::into_writer(&state, &mut bytes) {
                panic!("the state cannot be written: {error}");
            }
            drop(state);
            // The log is compacted once a snapshot exists, so an undecodable snapshot would leave
            // no node able to start.
            if let Err(error) = (self.check_decodes)(&bytes) {
                panic!("the state could not be restored from a snapshot: {error}");
            }
            self.bytes = bytes.into();
        }
        let chunk = self.bytes.split_to(self.bytes.len().min(CHUNK_BYTES));
        Some(chunk).filter(|chunk| !chunk.is_empty())
    }
}

impl<T: Serialize> iter::FusedIterator for Frozen<T> {}

/// Reads a sequence of chunks as one byte stream.
struct ChunkReader<I> {
    chunk: Bytes,
    chunks: I,
}

impl<I: Iterator<Item = Bytes>> Read for ChunkReader<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.next() {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let read_len = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..read_len]);
        Ok(read_len)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use alloc::{collections::BTreeMap, vec};

    #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Store {
        // Covers non-string keys and byte values.
        words: BTreeMap<(u8, String), Vec<u8>>,
        #[serde(default)]
        added_later: u32,
    }

    impl Application for Store {
        type Command = (u8, String, Vec<u8>);
        type Query = (u8, String);
        type Reply = Option<Vec<u8>>;

        fn apply(&mut self, (number, word, value): Self::Command) -> Self::Reply {
            self.words.insert((number, word), value)
        }

        fn read(&self, query: Self::Query) -> Self::Reply {
            self.words.get(&query).cloned()
        }
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn commands_queries_and_snapshots_keep_their_values() {
        let mut replica = Typed(Store::default());
        for number in 0..100 {
            let value = vec![number; 10_000];
            let body = command::<Store>(&(number, "a".into(), value)).unwrap();
            assert!(!replica.is_read(&body));
            let response = replica.apply(Index(1), &body);
            assert_eq!(reply::<Store>(&response), Ok(None));
        }
        let body = query::<Store>(&(7, "a".into())).unwrap();
        assert!(replica.is_read(&body));
        let response = StateMachine::read(&replica, Index(1), &body);
        assert_eq!(reply::<Store>(&response), Ok(Some(vec![7; 10_000])));

        let mut restored = Typed(Store::default());
        assert!(replica.snapshot().count() > 2, "it goes in pieces");
        restored.restore(replica.snapshot()).unwrap();
        assert_eq!(restored.0, replica.0);
    }

    /// Generic code that was written for release 0.1.1 knows only `Application`.
    #[test]
    fn an_application_bound_is_enough_to_encode_apply_and_decode() {
        fn apply<T>(state: T, request: &T::Command) -> T::Reply
        where
            T: Application + Serialize + DeserializeOwned + Clone + Send + 'static,
        {
            let response = Typed(state).apply(Index(1), &command::<T>(request).unwrap());
            reply::<T>(&response).unwrap()
        }
        let mut store = Store::default();
        store.apply((1, "a".into(), vec![1]));
        assert_eq!(apply(store, &(1, "a".into(), vec![2])), Some(vec![1]));
    }

    #[test]
    fn undecodable_command_changes_nothing_and_is_rejected_with_a_reason() {
        let mut replica = Typed(Store::default());
        for body in [&b""[..], b"\0", b"\0nonsense", b"\x07"] {
            let response = replica.apply(Index(1), body);
            let error = reply::<Store>(&response).unwrap_err();
            assert!(matches!(error, TypedError::Refused(_)), "{error}");
        }
        assert_eq!(replica.0, Store::default());
        assert!(matches!(reply::<Store>(b""), Err(TypedError::Read(_))));
        let truncated_chunks = replica.snapshot().map(|chunk| chunk.slice(1..));
        assert!(replica.restore(truncated_chunks).is_err());
    }

    #[test]
    fn command_with_an_unencodable_reply_is_not_reported_as_not_executed() {
        struct Unencodable;

        impl Serialize for Unencodable {
            fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("no such date"))
            }
        }

        impl<'de> serde::Deserialize<'de> for Unencodable {
            fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
                Ok(Self)
            }
        }

        #[derive(Clone, serde::Serialize, serde::Deserialize)]
        struct Count(u8);

        impl Application for Count {
            type Command = u8;
            type Query = ();
            type Reply = Unencodable;

            fn apply(&mut self, increment: u8) -> Unencodable {
                self.0 += increment;
                Unencodable
            }

            fn read(&self, (): ()) -> Unencodable {
                Unencodable
            }
        }

        let mut replica = Typed(Count(1));
        let response = replica.apply(Index(1), &command::<Count>(&2).unwrap());
        assert_eq!(replica.0.0, 3);
        let Err(TypedError::ReplyLost(reason)) = reply::<Count>(&response) else {
            panic!("{response:?}");
        };
        assert!(reason.contains("no such date"), "{reason}");
    }

    /// A client of an older version during an upgrade. If it took the error for a failure, it would
    /// send the command again.
    #[test]
    fn reply_from_a_later_version_still_shows_that_the_command_was_executed() {
        #[derive(Clone, serde::Serialize, serde::Deserialize)]
        struct NewerStore(Store);

        impl Application for NewerStore {
            type Command = (u8, String, Vec<u8>);
            type Query = ();
            type Reply = String;

            fn apply(&mut self, command: Self::Command) -> String {
                self.0.apply(command);
                "written".into()
            }

            fn read(&self, (): ()) -> String {
                String::new()
            }
        }

        let mut replica = Typed(NewerStore(Store::default()));
        let body = command::<Store>(&(7, "a".into(), vec![7])).unwrap();
        let response = replica.apply(Index(1), &body);
        assert_eq!(replica.0.0.words.len(), 1);
        let error = reply::<Store>(&response).unwrap_err();
        assert!(matches!(error, TypedError::Read(_)), "{error}");
        assert!(error.to_string().contains("was applied"), "{error}");
    }

    #[test]
    fn a_node_sees_the_tick_in_a_typed_command() {
        #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
        struct Clock(crate::LogClock);

        impl Application for Clock {
            type Command = Option<Tick>;
            type Query = Option<Tick>;
            type Reply = ();

            fn apply(&mut self, tick: Option<Tick>) {
                tick.into_iter().for_each(|tick| self.0.advance(tick));
            }

            fn read(&self, _: Option<Tick>) {}

            fn tick_in(&self, command: &Option<Tick>) -> Option<Tick> {
                *command
            }
        }

        let replica = Typed(Clock::default());
        let tick = Some(Tick { epoch: crate::Epoch::of_term(7), led: 5 });
        let tick_in = |body: Result<Bytes, _>| StateMachine::tick_in(&replica, &body.unwrap());
        assert_eq!(tick_in(command::<Clock>(&tick)), tick);
        assert_eq!(tick_in(command::<Clock>(&None)), None);
        assert_eq!(tick_in(query::<Clock>(&tick)), None);
    }

    /// If such a snapshot were stored, it would replace the log and no node could restart.
    #[test]
    fn a_state_too_deep_to_be_read_gives_no_snapshot() {
        #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
        struct Node {
            children: Vec<Node>,
        }

        impl Application for Node {
            type Command = ();
            type Query = ();
            type Reply = ();

            fn apply(&mut self, (): ()) {
                let subtree = core::mem::take(self);
                self.children.push(subtree);
            }

            fn read(&self, (): ()) {}
        }

        let mut replica = Typed(Node::default());
        let add_level = command::<Node>(&()).unwrap();
        let mut deepen_and_snapshot = |levels| {
            (0..levels).for_each(|_| drop(replica.apply(Index(1), &add_level)));
            replica.snapshot()
        };
        let mut restored = Typed(Node::default());
        assert_eq!(restored.restore(deepen_and_snapshot(120)), Ok(()));
        let mut too_deep_snapshot = deepen_and_snapshot(80);
        let result =
            std::panic::catch_unwind(core::panic::AssertUnwindSafe(|| too_deep_snapshot.next()));
        let panic_message = *result.unwrap_err().downcast::<String>().unwrap();
        assert!(panic_message.contains("could not be restored"), "{panic_message}");
    }

    /// The module documentation warns of this and names the remedy.
    #[test]
    fn a_nested_none_does_not_round_trip_but_an_enum_does() {
        #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        enum Found {
            Nothing,
            Empty,
        }
        fn round_trip<T: Serialize + DeserializeOwned>(value: &T) -> T {
            decode(&encode_tagged(REPLY_TAG, value).unwrap()[1..]).unwrap()
        }
        assert_eq!(round_trip(&Some(None::<u8>)), None);
        assert_eq!(round_trip(&Some(())), None);
        assert_eq!(round_trip(&[Found::Nothing, Found::Empty]), [Found::Nothing, Found::Empty]);
    }

    #[test]
    fn a_field_that_was_added_later_may_be_missing() {
        #[derive(serde::Serialize)]
        struct OlderStore {
            words: BTreeMap<(u8, String), Vec<u8>>,
        }
        let words = BTreeMap::from([((1, "a".into()), vec![2])]);
        let mut bytes = Vec::new();
        ciborium::into_writer(&OlderStore { words: words.clone() }, &mut bytes).unwrap();
        let mut replica = Typed(Store::default());
        replica.restore([Bytes::from(bytes)].into_iter()).unwrap();
        assert_eq!(replica.0.words, words);
    }
}
