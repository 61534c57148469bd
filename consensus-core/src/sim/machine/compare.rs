//! Compares replicas: records each entry's effect where it is first applied, and checks that it has
//! the same effect everywhere else.

use super::{DiskFactory, MachineFactory, StateFormatter};
use crate::{Index, NodeId, StateMachine, Violation, sim::may_crash, sorted::SortedMap};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    rc::Rc,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt;
use std::panic::resume_unwind;

/// The properties that are checked.
pub(super) const SAME_STATE_PROPERTY: &str = "replicas have the same state";
pub(super) const SNAPSHOT_PROPERTY: &str = "snapshots restore the state";
/// Applies to on-disk states. Its count is the number of crashes.
pub(super) const CRASH_PROPERTY: &str = "a state and its index survive a crash within `apply`";

/// The owner of a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StateOwner {
    /// A node.
    Node(NodeId),
    /// A copy restored from the snapshot that this node took after this entry.
    Restored(NodeId, Index),
}

impl fmt::Display for StateOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Restored(node, index) => {
                write!(f, "a copy restored from node {node}'s snapshot at entry {index}")
            }
        }
    }
}

impl StateOwner {
    const fn property(self) -> &'static str {
        match self {
            Self::Node(_) => SAME_STATE_PROPERTY,
            Self::Restored(..) => SNAPSHOT_PROPERTY,
        }
    }
}

/// An entry's effect where it was first applied.
struct Effect {
    node: NodeId,
    command: Vec<u8>,
    result: Vec<u8>,
    state: Vec<u8>,
}

/// A state that was restored from a snapshot.
pub(super) struct RestoredCopy<S> {
    /// The last entry that the snapshot covers.
    pub(super) snapshot_index: Index,
    pub(super) machine: S,
    /// Dropped after `machine`, because a test's closure may delete the state's directory on drop.
    _disks: MachineFactory<S>,
}

/// All replicas of one run.
pub(super) struct Comparison<S> {
    make_machine: MachineFactory<S>,
    /// Creates disks for copies of on-disk states, if the test provides for them.
    disk_factory: Option<DiskFactory<S>>,
    format_state: StateFormatter<S>,
    effects: BTreeMap<Index, Effect>,
    /// Entries that a node started to apply without a recorded effect. The node crashed, and may
    /// have stored the effect.
    interrupted_entries: BTreeSet<Index>,
    current_command: Option<String>,
    /// For each node that restored a snapshot, the first entry after it.
    first_index_after_restore: SortedMap<NodeId, Index>,
    comparison_count: u64,
    restore_count: u64,
    /// Commands that a node started to apply but never finished. A panic ends the run, so each of
    /// these is a crash.
    pub(super) interrupted_count: u64,
}

impl<S: StateMachine> Comparison<S> {
    pub(super) fn new(
        make_machine: MachineFactory<S>,
        disk_factory: Option<DiskFactory<S>>,
        format_state: StateFormatter<S>,
    ) -> Self {
        Self {
            make_machine,
            disk_factory,
            format_state,
            effects: BTreeMap::new(),
            interrupted_entries: BTreeSet::new(),
            current_command: None,
            first_index_after_restore: SortedMap::new(),
            comparison_count: 0,
            restore_count: 0,
            interrupted_count: 0,
        }
    }

    /// How often each property was checked.
    pub(super) fn check_counts(&self) -> Vec<(&'static str, u64)> {
        [(SAME_STATE_PROPERTY, self.comparison_count), (SNAPSHOT_PROPERTY, self.restore_count)]
            .into()
    }

    /// Notes that a node starts, and has not restored a snapshot yet.
    pub(super) fn on_node_start(&mut self, node: NodeId) {
        // The node may have crashed while applying a command.
        self.current_command = None;
        self.first_index_after_restore.remove(&node);
    }

    /// Whether an on-disk state can be copied to separate disks.
    pub(super) const fn can_copy_disks(&self) -> bool {
        self.disk_factory.is_some()
    }

    /// Names those of two diverging replicas that restored a snapshot. State missing from a
    /// snapshot may only show in later entries.
    fn describe_restores(&self, replica: StateOwner, other_node: NodeId) -> String {
        let first_node = match replica {
            StateOwner::Node(node) => Some(node),
            StateOwner::Restored(..) => None,
        };
        let nodes = first_node.into_iter().chain([other_node]);
        let restores =
            nodes.filter_map(|node| Some((node, self.first_index_after_restore.get(&node)?)));
        let notes = restores
            .map(|(node, index)| format!("; node {node} restored a snapshot before entry {index}"));
        notes.collect()
    }

    /// Describes the command being applied and its replica. After a panic, this is the command that
    /// caused it.
    pub(super) fn current_command(&self) -> Option<&str> {
        self.current_command.as_deref()
    }

    pub(super) fn before_apply(&mut self, replica: StateOwner, index: Index, command: &[u8]) {
        if !self.effects.contains_key(&index) {
            self.interrupted_entries.insert(index);
        }
        self.interrupted_count += u64::from(matches!(replica, StateOwner::Node(_)));
        self.current_command =
            Some(format!("{replica} applies entry {index}, `{}`", escape_truncated(command)));
    }

    /// Records or compares the effect after `replica` has applied the command at `index`.
    pub(super) fn after_apply(
        &mut self,
        replica: StateOwner,
        (index, command): (Index, &[u8]),
        result: &[u8],
        machine: &S,
    ) {
        self.current_command = None;
        self.interrupted_count -= u64::from(matches!(replica, StateOwner::Node(_)));
        let state = (self.format_state)(machine);
        let Some(first_effect) = self.effects.get(&index) else {
            if let StateOwner::Node(node) = replica {
                let effect =
                    Effect { node, command: command.to_vec(), result: result.to_vec(), state };
                self.effects.insert(index, effect);
                self.interrupted_entries.remove(&index);
            }
            return;
        };
        self.comparison_count += 1;
        let entry_description =
            format!("entry {index}, `{}`", escape_truncated(&first_effect.command));
        if first_effect.result != result {
            fail(
                replica,
                format!(
                    "the result of {entry_description}, is {} at node {} and {} at {replica}{}",
                    quoted(&first_effect.result),
                    first_effect.node,
                    quoted(result),
                    self.describe_restores(replica, first_effect.node)
                ),
            );
        }
        if first_effect.state != state {
            let difference = describe_difference(&first_effect.state, &state);
            fail(
                replica,
                format!(
                    "after {entry_description}, node {} and {replica} differ: {difference}",
                    first_effect.node
                ),
            );
        }
    }

    /// Checks a result that an on-disk state remembers after a restart, which a retrying client
    /// would receive.
    pub(super) fn check_stored_result(&mut self, node: NodeId, index: Index, result: &[u8]) {
        let Some(first_effect) = self.effects.get(&index) else {
            return;
        };
        self.comparison_count += 1;
        if first_effect.result != result {
            fail(
                StateOwner::Node(node),
                format!(
                    "the result of entry {index}, `{}`, was {} at node {}, and `applied_result` is {} at node {node}",
                    escape_truncated(&first_effect.command),
                    quoted(&first_effect.result),
                    first_effect.node,
                    quoted(result)
                ),
            );
        }
    }

    /// Checks that a node that restored a snapshot has the state after the last command before
    /// `next_index`.
    pub(super) fn check_restored(&mut self, node: NodeId, next_index: Index, machine: &S) {
        self.first_index_after_restore.insert(node, next_index);
        let Some((index, last_effect)) = self.effects.range(..next_index).next_back() else {
            return;
        };
        if self.interrupted_entries.range(index.next()..next_index).next().is_some() {
            return;
        }
        self.restore_count += 1;
        let state = (self.format_state)(machine);
        if last_effect.state != state {
            let difference = describe_difference(&last_effect.state, &state);
            fail(
                StateOwner::Restored(node, *index),
                format!(
                    "node {node} restored a snapshot, and is not where node {} was after entry {index}, `{}`: {difference}",
                    last_effect.node,
                    escape_truncated(&last_effect.command)
                ),
            );
        }
    }

    /// Restores a copy from the snapshot that `node` takes after entry `index`, and compares it
    /// immediately.
    pub(super) fn restore_copy(
        &mut self,
        node: NodeId,
        index: Index,
        machine: &S,
    ) -> RestoredCopy<S> {
        let make_machine = match &self.disk_factory {
            Some(disk_factory) => disk_factory(),
            None => Rc::clone(&self.make_machine),
        };
        let mut copy = make_machine(node);
        let replica = StateOwner::Restored(node, index);
        // The copy is not a node, so it must not crash.
        if let Err(error) = may_crash::without_crashes(|| copy.restore(machine.snapshot())) {
            fail(replica, format!("{replica}: the snapshot is rejected: {error}"));
        }
        self.restore_count += 1;
        let (expected_state, state) = ((self.format_state)(machine), (self.format_state)(&copy));
        if expected_state != state {
            let difference = describe_difference(&expected_state, &state);
            fail(replica, format!("node {node} and {replica} differ: {difference}"));
        }
        RestoredCopy { snapshot_index: index, machine: copy, _disks: make_machine }
    }

    /// Compares a node's response to a query with that of its restored copy.
    pub(super) fn compare_reads(replica: StateOwner, query: &[u8], responses: (&[u8], &[u8])) {
        if responses.0 != responses.1 {
            fail(
                replica,
                format!(
                    "the query `{}` returns {} from the state itself and {} from {replica}",
                    escape_truncated(query),
                    quoted(responses.0),
                    quoted(responses.1)
                ),
            );
        }
    }
}

/// Aborts the run by unwinding with a `Violation`. A state machine cannot return an error, and the
/// payload tells this apart from its own panics.
fn fail(replica: StateOwner, detail: String) -> ! {
    resume_unwind(Box::new(Violation { property: replica.property(), detail }))
}

/// Maximum bytes shown of a state, command or result.
const SHOWN_BYTES_MAX: usize = 120;

pub(super) fn escape_truncated(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(prefix) if bytes.len() > SHOWN_BYTES_MAX => format!("{}…", prefix.escape_ascii()),
        _ => bytes.escape_ascii().to_string(),
    }
}

fn quoted(bytes: &[u8]) -> String {
    format!("`{}`", escape_truncated(bytes))
}

/// Shows both states from shortly before their first difference.
fn describe_difference(first_state: &[u8], other_state: &[u8]) -> String {
    let common_prefix_len = first_state.iter().zip(other_state).take_while(|(a, b)| a == b).count();
    let excerpt_start = if first_state.len().max(other_state.len()) > SHOWN_BYTES_MAX {
        common_prefix_len.saturating_sub(SHOWN_BYTES_MAX / 3)
    } else {
        0
    };
    let excerpt = |state: &[u8]| {
        let ellipsis = if excerpt_start > 0 { "…" } else { "" };
        format!("`{ellipsis}{}`", escape_truncated(state.get(excerpt_start..).unwrap_or_default()))
    };
    let hint = if is_reordered(first_state, other_state) {
        "; these are the same bytes in another order. If only the snapshot's order varies, as with a `HashMap`, use a \
         `BTreeMap`, or compare states by `MachineTest::compare_by`"
    } else {
        ""
    };
    format!("{} and {}{hint}", excerpt(first_state), excerpt(other_state))
}

fn is_reordered(first_state: &[u8], other_state: &[u8]) -> bool {
    let [first_state, other_state] = [first_state, other_state].map(|state| {
        let mut bytes = state.to_vec();
        bytes.sort_unstable();
        bytes
    });
    first_state == other_state
}

/// Shared by the replicas of one run.
pub(super) type SharedComparison<S> = Rc<core::cell::RefCell<Comparison<S>>>;
