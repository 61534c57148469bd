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
