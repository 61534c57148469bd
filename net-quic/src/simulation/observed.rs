//! A state machine that a test can examine while its node runs.

use super::state::lock;
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, OnDisk, StateMachine,
    service::checksum::{Checksum, ChecksumError},
};
use std::{
    any::Any,
    sync::{Arc, Mutex},
};

/// Unlike [`Shared`](consensus_core::runtime::Shared), it does not need a state that is `Sync`.
pub(super) struct ObservedState<S>(pub(super) Arc<Mutex<S>>);

/// A value that is equal for equal states.
#[derive(PartialEq, Eq)]
pub(super) enum Fingerprint {
    Checksum(u64),
    /// For a state without a checksum. Equal states may differ in the order of these bytes.
    Snapshot(Vec<u8>),
}

/// A `Mutex<S>`, for code that does not know `S`.
pub(super) trait AnyState: Any {
    fn fingerprint(&self) -> Result<Fingerprint, ChecksumError>;
}

impl<S: StateMachine + 'static> AnyState for Mutex<S> {
    fn fingerprint(&self) -> Result<Fingerprint, ChecksumError> {
        let state = lock(self);
        match state.checksum() {
            Some(checksum) => checksum.compute(&|| false).map(Fingerprint::Checksum),
            None => Ok(Fingerprint::Snapshot(state.snapshot().flatten().collect())),
        }
    }
}

impl<S: StateMachine> StateMachine for ObservedState<S> {
    type Snapshot = S::Snapshot;

    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        lock(&self.0).apply(index, command)
    }

    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        lock(&self.0).apply_into(index, command, result);
    }

    fn end_batch(&mut self) {
        lock(&self.0).end_batch();
    }

    fn applied(&self) -> Index {
        lock(&self.0).applied()
    }

    fn make_durable(&mut self) -> Option<Index> {
        lock(&self.0).make_durable()
    }

    fn checksum(&self) -> Option<Checksum> {
        lock(&self.0).checksum()
    }

    fn application_name(&self) -> &'static str {
        lock(&self.0).application_name()
    }

    fn on_disk(&self) -> Option<OnDisk> {
        lock(&self.0).on_disk()
    }

    fn set_owner(&mut self, owner: &str) {
        lock(&self.0).set_owner(owner);
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        lock(&self.0).applied_result(index)
    }

    fn frees_space(&self, command: &[u8]) -> bool {
        lock(&self.0).frees_space(command)
    }

    fn exceeds_limits(&self, body: &[u8]) -> bool {
        lock(&self.0).exceeds_limits(body)
    }

    fn tick_in(&self, command: &[u8]) -> Option<consensus_core::Tick> {
        lock(&self.0).tick_in(command)
    }

    fn is_read(&self, body: &[u8]) -> bool {
        lock(&self.0).is_read(body)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        lock(&self.0).read(applied, query)
    }

    fn who_leads(&self, body: &[u8], leader: Option<NodeId>) -> Option<Bytes> {
        lock(&self.0).who_leads(body, leader)
    }

    fn snapshot(&self) -> S::Snapshot {
        lock(&self.0).snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        lock(&self.0).restore(chunks)
    }
}
