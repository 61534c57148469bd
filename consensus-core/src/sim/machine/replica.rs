//! Wraps a node's state machine, and compares each effect with that on the other replicas.

use super::compare::{Comparison, RestoredCopy, SharedComparison, StateOwner, escape_truncated};
use crate::{
    Index, NodeId, OnDisk, StateMachine, Violation, service::checksum::Checksum,
    sim::run::panic_text,
};
use alloc::{boxed::Box, format, vec::Vec};
use bytes::Bytes;
use core::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

pub(super) struct Replica<S> {
    node: NodeId,
    machine: S,
    comparison: SharedComparison<S>,
    /// The last command that this replica applied.
    last_applied_index: Index,
    /// Whether the replica has restored a snapshot and applied nothing since.
    is_restored: bool,
    /// A copy restored from this node's latest snapshot. It applies the same commands, so state
    /// missing from the snapshot also shows in later results.
    restored_copy: RefCell<Option<RestoredCopy<S>>>,
}

impl<S: StateMachine> Replica<S> {
    pub(super) fn new(node: NodeId, machine: S, comparison: SharedComparison<S>) -> Self {
        comparison.borrow_mut().on_node_start(node);
        Self {
            node,
            last_applied_index: machine.applied(),
            machine,
            comparison,
            is_restored: false,
            restored_copy: RefCell::new(None),
        }
    }

    /// Queries the state machine about a client's call. If the application panics, a real node
    /// rejects the call and continues; here the run ends with a violation.
    fn query_machine<T>(&self, body: &[u8], callback: impl FnOnce(&S) -> T) -> T {
        catch_unwind(AssertUnwindSafe(|| callback(&self.machine))).unwrap_or_else(|panic| {
            let (node, panic_message) = (self.node, panic_text(&*panic));
            resume_unwind(Box::new(Violation {
                property: "panic",
                detail: format!(
                    "node {node} is asked `{}`: {panic_message}",
                    escape_truncated(body)
                ),
            }))
        })
    }
}

impl<S: StateMachine> StateMachine for Replica<S> {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let mut result = Vec::new();
        self.apply_into(index, command, &mut result);
        result.into()
    }

    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        let mut comparison = self.comparison.borrow_mut();
        if core::mem::take(&mut self.is_restored) {
            comparison.check_restored(self.node, index, &self.machine);
        }
        let owner = StateOwner::Node(self.node);
        comparison.before_apply(owner, index, command);
        self.machine.apply_into(index, command, result);
        // States are compared after every command, so each is a batch of its own.
        self.machine.end_batch();
        self.last_applied_index = index;
        comparison.after_apply(owner, (index, command), result, &self.machine);
        if let Some(copy) = self.restored_copy.get_mut() {
            let (owner, mut result) =
                (StateOwner::Restored(self.node, copy.snapshot_index), Vec::new());
            comparison.before_apply(owner, index, command);
            copy.machine.apply_into(index, command, &mut result);
            copy.machine.end_batch();
            comparison.after_apply(owner, (index, command), &result, &copy.machine);
        }
    }

    fn make_durable(&mut self) -> Option<Index> {
        self.machine.make_durable()
    }

    fn checksum(&self) -> Option<Checksum> {
        self.machine.checksum()
    }

    fn application_name(&self) -> &'static str {
        self.machine.application_name()
    }

    fn on_disk(&self) -> Option<OnDisk> {
        self.machine.on_disk()
    }

    fn set_owner(&mut self, owner: &str) {
        self.machine.set_owner(owner);
    }

    fn applied(&self) -> Index {
        self.machine.applied()
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        let stored_result = self.machine.applied_result(index);
        if let Some(result) = &stored_result {
            self.comparison.borrow_mut().check_stored_result(self.node, index, result);
        }
        stored_result
    }

    fn is_read(&self, body: &[u8]) -> bool {
        self.query_machine(body, |machine| machine.is_read(body))
    }

    fn frees_space(&self, command: &[u8]) -> bool {
        self.machine.frees_space(command)
    }

    fn exceeds_limits(&self, body: &[u8]) -> bool {
        self.machine.exceeds_limits(body)
    }

    fn tick_in(&self, command: &[u8]) -> Option<crate::Tick> {
        self.machine.tick_in(command)
    }

    fn who_leads(&self, body: &[u8], leader: Option<NodeId>) -> Option<Bytes> {
        self.query_machine(body, |machine| machine.who_leads(body, leader))
    }

    fn read(&self, applied_index: Index, query: &[u8]) -> Bytes {
        let response = self.query_machine(query, |machine| machine.read(applied_index, query));
        if let Some(copy) = &*self.restored_copy.borrow() {
            let owner = StateOwner::Restored(self.node, copy.snapshot_index);
            let copy_response =
                self.query_machine(query, |_| copy.machine.read(applied_index, query));
            Comparison::<S>::compare_reads(owner, query, (&response, &copy_response));
        }
        response
    }

    type Snapshot = S::Snapshot;

    fn snapshot(&self) -> S::Snapshot {
        // Copy an on-disk state only if it can get separate disks. Otherwise both would use the
        // same files.
        let can_copy =
            self.machine.applied() == Index::ZERO || self.comparison.borrow().can_copy_disks();
        if self.last_applied_index > Index::ZERO && can_copy {
            let copy = self.comparison.borrow_mut().restore_copy(
                self.node,
                self.last_applied_index,
                &self.machine,
            );
            self.restored_copy.replace(Some(copy));
        }
        self.machine.snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.machine.restore(chunks)?;
        self.is_restored = true;
        self.restored_copy.replace(None);
        Ok(())
    }
}
