//! Parts of the released API that were lost once. `.ci/semver` checks the rest, outside the gate.

use bench::harness::{LogLoad, locks::Contended, virtual_time::VirtualTime};
use consensus_core::{kv::store::KeyValue, runtime::Replica, sim::World};
use std::panic::UnwindSafe;

const fn is_send<T: Send>() {}
const fn is_unwind_safe<T: UnwindSafe>() {}

// As in release 0.1.0.
const _: () = {
    is_send::<World<raft::Raft>>();
    is_send::<VirtualTime<raft::Raft, LogLoad>>();
    is_send::<Contended<twophase::TwoPhase>>();
    is_unwind_safe::<Replica<KeyValue>>();
};

const fn is_send_and_sync<T: Send + Sync>() {}

// Rustdoc lists no automatic traits for hidden types, so `.ci/api` cannot check these.
#[allow(deprecated)]
const _: () = {
    is_send_and_sync::<consensus_core::Aside<u8>>();
    is_send_and_sync::<consensus_core::runtime::Distances>();
    is_send_and_sync::<consensus_core::runtime::Peers<u8>>();
    is_send_and_sync::<consensus_core::storage::wal::RecordPlace>();
};

#[cfg(feature = "faults")]
const _: () = is_send_and_sync::<consensus_core::sharded::PlantedBug>();
