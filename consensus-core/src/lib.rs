//! The messages, log, storage traits and drivers that the five protocol crates share.
//!
//! | subject | names |
//! |---|---|
//! | messages | a [`Protocol`] turns each [`Input`] into [`Effects`]; [`Wire`] and [`codec!`] encode its messages and records; a [`contract`] defines its requests and events |
//! | the log | [`log::Commands`] are proposed, and become a [`log::Run`] of entries with an [`Index`] and an [`Epoch`]; [`log::Tail`] holds the runs |
//! | storage | [`node::Store`] holds blocks and [`storage::Disk`] records; the write-ahead log (feature `wal`) serves as both |
//! | drivers | [`node::Node`] runs a protocol on a `Store` in your own loop; `runtime` (feature `runtime`) runs it on a `Disk` with tokio |
//!
//! # Which layer to use
//!
//! | you want | use |
//! |---|---|
//! | a service with network, certificates and disk included | a [state machine](#services), started with `net_quic::ClusterDir::start` |
//! | your own loop, transport and storage | [`node::Node`]. Each protocol crate re-exports it, so you need not depend on this crate. |
//! | the tokio runtime over your own transport | `runtime::start_on` |
//! | a new protocol or driver | [`Protocol`] and [`Stepper`], as shown [below](#for-authors-of-protocols-and-drivers) |
//!
//! # Features
//!
//! No feature is on by default, and the crate is then `no_std`. `net-quic` turns on `runtime` and
//! `wal`.
//!
//! | feature | adds |
//! |---|---|
//! | `typed` | `typed`: state machines whose commands are Rust types |
//! | `runtime` | `runtime`: the tokio node |
//! | `wal` | `storage::wal`, `storage::snapshots` and `node::WalStore`: files on disk |
//! | `check` | `check`: checkers of client histories |
//! | `sim` | `sim`: the deterministic simulator; includes `check` |
//! | `model` | `model`: the model checker |
//! | `faults`, `simulated-platform` | planted bugs and the hooks of `net_quic::simulation`, only for tests |
//!
//! # Services
//!
//! To build a service you need only these names. `net_quic::ClusterDir` runs it on real nodes, as in
//! `docs/tutorial.md`.
//!
//! | name | purpose |
//! |---|---|
//! | `typed::Application` (feature `typed`) | your service, with commands that are Rust types |
//! | [`StateMachine`] | your service, with commands that are bytes, or with a large or on-disk state |
//! | [`NodeId`], [`GroupId`], [`Index`], [`Epoch`] | identify a node, a group, a log entry and a leadership |
//! | [`LogClock`] | deterministic time inside a state machine |
//! | `runtime::Management` (feature `runtime`) | leadership transfer; to change members, call `net_quic::Client::ensure` |
//! | `sim::run_machine` (feature `sim`) | tests a state machine under crashes and partitions |
//!
//! # For authors of protocols and drivers
//!
//! A [`Protocol`] is a deterministic state machine. A driver gives it inputs (messages, requests,
//! timers), and it returns [`Effects`] (messages, records for the disk, events for the application).
//! It never blocks and reads no clock. Only [`Gate`] decides which messages wait for the disk.
//!
//! | part | modules |
//! |---|---|
//! | writing a protocol | [`contract`], [`log`], [`wire`], [`service`], [`admission`] |
//! | combining protocols | [`replicated`], [`sharded`] |
//! | real nodes (`docs/guides/own-transport.md`) | `runtime` (feature `runtime`), [`storage`] (the write-ahead log needs the feature `wal`) |
//! | simulator, model checker, history checkers | `sim`, `model`, `check` (features of the same names), [`fault`] |
//! | built-in key-value store and bank | [`apps`] |
//!
//! ## A complete protocol
//!
//! A value is stored once it is on the disks of two nodes. The node that receives the request writes
//! the value and immediately sends it to the other node, which writes it too and responds. The
//! response waits until the value is durable, because [`Effects::send`] always waits.
//!
//! ```
//! use consensus_core::*;
//!
//! #[derive(Clone, PartialEq, Eq, Hash, Debug)]
//! enum Message { Store { value: u64 }, Stored {} }
//! codec! { Message version 1 { 1 since 1 Log => Store { value }, 2 since 1 Control => Stored {} } }
//!
//! #[derive(Clone, PartialEq, Eq, Hash, Debug)]
//! enum Record { Value { value: u64 } }
//! codec! { Record version 1 { 1 since 1 Log => Value { value } } }
//!
//! struct Cell { other: NodeId, value: u64, lsn: Lsn, durable: bool, acked: bool }
//!
//! impl Protocol for Cell {
//!     type Config = NodeId;
//!     type Message = Message;
//!     type Record = Record;
//!     type Request = u64;
//!     type Event = u64;
//!     type Timer = ();
//!     type Status = u64;
//!
//!     fn recover(other: NodeId, _: Boot, records: impl IntoIterator<Item = (Lsn, Record)>)
//!         -> Result<Self, RecoverError>
//!     {
//!         let last = records.into_iter().last();
//!         let (lsn, Record::Value { value }) = last.unwrap_or((Lsn::ZERO, Record::Value { value: 0 }));
//!         Ok(Self { other, value, lsn, durable: true, acked: false })
//!     }
//!
//!     fn handle(&mut self, _: Time, input: Input<Self>, effects: &mut Effects<Self>) {
//!         match input {
//!             Input::Request(value) => {
//!                 self.write(value, effects);
//!                 // Only this node sends `Store`, so its right to send needs no record.
//!                 let why = Early::Authority(Lsn::ZERO);
//!                 effects.send_early(self.other, Message::Store { value }, why);
//!             }
//!             Input::Receive { from, message: Message::Store { value } } => {
//!                 self.write(value, effects);
//!                 effects.send(from, Message::Stored {}); // held until the record is on disk
//!             }
//!             Input::Receive { message: Message::Stored {}, .. } => self.acked = true,
//!             Input::Durable(lsn) => self.durable = lsn >= self.lsn,
//!             _ => return,
//!         }
//!         if self.durable && self.acked {
//!             effects.emit_early(self.value, Early::QuorumHolds);
//!         }
//!     }
//!
//!     fn flush(&mut self, _: Time, _: &mut Effects<Self>) {}
//!     fn status(&self) -> u64 { self.value }
//! }
//!
//! impl Cell {
//!     fn write(&mut self, value: u64, effects: &mut Effects<Self>) {
//!         self.lsn = effects.persist(Record::Value { value });
//!         (self.value, self.durable, self.acked) = (value, false, false);
//!     }
//! }
//!
//! // The driver collects messages and events for the assertions below.
//! #[derive(Default)]
//! struct Out { messages: Vec<Message>, events: Vec<u64> }
//! impl Outlet<Message, u64> for Out {
//!     fn message(&mut self, _: NodeId, message: Message) { self.messages.push(message); }
//!     fn event(&mut self, event: u64) { self.events.push(event); }
//!     fn release(&mut self, _: Lsn) {}
//! }
//! struct Node { cell: Cell, stepper: Stepper<Cell>, out: Out }
//! impl Node {
//!     fn new(other: u16) -> Self {
//!         let cell = Cell::recover(NodeId(other), Boot(1), []).expect("an empty disk");
//!         Self { cell, stepper: Stepper::new(Lsn::ZERO), out: Out::default() }
//!     }
//!     fn step(&mut self, input: Input<Cell>) -> usize {
//!         self.stepper.step(&mut self.cell, Time::ZERO, [input], &mut self.out);
//!         self.stepper.take_records().2.count() // on their way to the disk
//!     }
//! }
//!
//! let (mut a, mut b) = (Node::new(2), Node::new(1));
//! assert_eq!(a.step(Input::Request(7)), 1); // one record, and already on the way to b:
//! let message = a.out.messages.remove(0);
//! b.step(Input::Receive { from: NodeId(1), message });
//! assert!(b.out.messages.is_empty(), "held: b's record is not durable yet");
//! b.step(Input::Durable(Lsn(1)));
//! let message = b.out.messages.remove(0);
//! assert_eq!(message, Message::Stored {});
//! a.step(Input::Receive { from: NodeId(2), message });
//! assert!(a.out.events.is_empty(), "one disk is not two");
//! a.step(Input::Durable(Lsn(1)));
//! assert_eq!(a.out.events, [7]);
//! ```
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(any(
    test,
    feature = "wal",
    feature = "runtime",
    feature = "sim",
    feature = "model",
    feature = "check",
    feature = "typed"
))]
extern crate std;

// 1. Core types: everything that a protocol crate needs.
pub mod admission;
mod application;
mod compat;
pub mod contract;
mod driver;
pub mod log;
mod protocol;
pub mod replicated;
pub mod service;
pub mod sharded;
mod types;
mod util;
pub mod wire;

// 2. Node runtime and storage.
#[cfg(feature = "wal")]
#[path = "platform/file_system.rs"]
mod file_system;
#[cfg(any(feature = "wal", feature = "runtime"))]
pub mod platform;
#[cfg(feature = "runtime")]
pub mod runtime;
pub mod storage;

// 3. Simulator, model checker, checkers of histories, and the faults that they inject.
#[cfg(feature = "check")]
pub mod check;
pub mod fault;
#[cfg(feature = "check")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(feature = "model")]
pub mod model;
#[cfg(feature = "sim")]
pub mod sim;

// 4. Demo applications.
pub mod apps;

pub use application::log_clock::{LogClock, Tick};
pub use application::state_machine::{OnDisk, StateMachine};
#[cfg(feature = "typed")]
pub use application::typed;
pub use driver::gate::{Gate, Outlet};
pub use driver::node;
pub use driver::stepper::Stepper;
pub use driver::timers::Timers;
pub use protocol::algorithm::{Algorithm, Contract};
pub use protocol::backoff::Backoff;
pub use protocol::dependency::Dependency;
pub use protocol::effects::{Early, Effects};
pub use protocol::interface::{Input, Invariants, Protocol, RecoverError, Violation, digest};
pub use protocol::options;
#[doc(hidden)]
pub use protocol::queue_progress;
pub use protocol::rest;
#[doc(hidden)]
pub use protocol::snapshot_offer;
pub use protocol::timeouts::Timeouts;
pub use protocol::unsynced::{Since, Unsynced};
pub use types::ballot::{Ballot, Epoch};
pub use types::ids::{
    Boot, ClientId, ClusterId, DiskId, GroupId, Index, Lsn, NodeId, Sequence, Token,
};
pub use types::quorum::{Flexible, Joint, Members, QuorumError, Tally, majority};
pub use types::time::Time;
#[doc(hidden)]
pub use util::hashed;
#[doc(hidden)]
pub use util::hot_vec;
pub use util::ignored_in_eq::IgnoredInEq;
#[doc(hidden)]
pub use util::prefetch;
pub use util::quantity;
#[doc(hidden)]
pub use util::sorted;
#[doc(hidden)]
pub use util::text;
pub use wire::{Class, DecodeError, Decoder, Field, Wire};

// Older paths and names, kept for compatibility.
#[doc(no_inline)]
pub use apps::{bank, kv};
#[allow(deprecated)]
#[doc(hidden)]
pub use compat::lane;
// A type alias would warn, but has no constructor: `Aside(value)` would no longer compile.
#[doc(no_inline)]
pub use service::replicated_log::session;
pub use util::ignored_in_eq::IgnoredInEq as Aside;

/// Whether a planted bug is enabled: `planted!(options.fault, PlantedBug::Name)`. Constant false in
/// a protocol crate that is built without its feature `faults`.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($planted:expr, $bug:expr) => {{
        // This tests the feature of the calling crate.
        #[cfg(feature = "faults")]
        let planted = $planted == Some($bug);
        #[cfg(not(feature = "faults"))]
        let planted = false;
        planted
    }};
}

/// Only for use by [`codec!`].
#[doc(hidden)]
pub mod __private {
    pub use alloc::vec::Vec;
    pub use bytes::Bytes;
}
