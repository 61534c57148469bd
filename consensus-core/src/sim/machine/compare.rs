//! Compares replicas: records each entry's effect where it is first applied, and checks that it has
//! the same effect everywhere else.

use super::{Begin, MachineFactory, StateFormatter};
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
pub(super) const SAME_STATE: &str = "replicas have the same state";
pub(super) const SNAPSHOT: &str = "snapshots restore the state";
/// Applies to on-disk states. Its count is the number of crashes.
pub(super) const CRASH: &str = "a state and its index survive a crash within `apply`";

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
                write!(
                    f,
                    "a copy restored from node {node}'s snapshot at entry {index}"
                )
            }
        }
    }
}

impl StateOwner {
    const fn property(self) -> &'static str {
        match self {
            Self::Node(_) => SAME_STATE,
            Self::Restored(..) => SNAPSHOT,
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
    pub(super) since: Index,
    pub(super) machine: S,
    /// Dropped after `machine`, because a test's closure may delete the state's directory on drop.
    _disks: MachineFactory<S>,
}

/// All replicas of one run.
pub(super) struct Comparison<S> {
    make: MachineFactory<S>,
    /// Creates disks for copies of on-disk states, if the test provides for them.
    disks: Option<Begin<S>>,
    show: StateFormatter<S>,
    effects: BTreeMap<Index, Effect>,
    /// Entries that a node started to apply without a recorded effect. The node crashed, and may
    /// have stored the effect.
    interrupted: BTreeSet<Index>,
    applying: Option<String>,
    /// For each node that restored a snapshot, the first entry after it.
    restored_at: SortedMap<NodeId, Index>,
    compared: u64,
    restored: u64,
    /// Commands that a node started to apply but never finished. A panic ends the run, so each of
    /// these is a crash.
    pub(super) cut_short: u64,
}

impl<S: StateMachine> Comparison<S> {
    pub(super) fn new(
        make: MachineFactory<S>,
        disks: Option<Begin<S>>,
        show: StateFormatter<S>,
    ) -> Self {
        Self {
            make,
            disks,
            show,
            effects: BTreeMap::new(),
            interrupted: BTreeSet::new(),
            applying: None,
            restored_at: SortedMap::new(),
            compared: 0,
            restored: 0,
            cut_short: 0,
        }
    }

    /// How often each property was checked.
    pub(super) fn counts(&self) -> Vec<(&'static str, u64)> {
        [(SAME_STATE, self.compared), (SNAPSHOT, self.restored)].into()
    }

    /// Notes that a node starts, and has not restored a snapshot yet.
    pub(super) fn starts(&mut self, node: NodeId) {
        // The node may have crashed while applying a command.
        self.applying = None;
        self.restored_at.remove(&node);
    }

    /// Whether an on-disk state can be copied to separate disks.
    pub(super) const fn copies_disks(&self) -> bool {
        self.disks.is_some()
    }

    /// Names those of two diverging replicas that restored a snapshot. State missing from a
    /// snapshot may only show in later entries.
    fn suspects(&self, first: StateOwner, other: NodeId) -> String {
        let first = match first {
            StateOwner::Node(node) => Some(node),
            StateOwner::Restored(..) => None,
        };
        let nodes = first.into_iter().chain([other]);
        let restores = nodes.filter_map(|node| Some((node, self.restored_at.get(&node)?)));
        let notes = restores
            .map(|(node, index)| format!("; node {node} restored a snapshot before entry {index}"));
        notes.collect()
    }

    /// Describes the command being applied and its replica. After a panic, this is the command that
    /// caused it.
    pub(super) fn applying(&self) -> Option<&str> {
        self.applying.as_deref()
    }

    pub(super) fn before_apply(&mut self, replica: StateOwner, index: Index, command: &[u8]) {
        if !self.effects.contains_key(&index) {
            self.interrupted.insert(index);
        }
        self.cut_short += u64::from(matches!(replica, StateOwner::Node(_)));
        self.applying = Some(format!(
            "{replica} applies entry {index}, `{}`",
            text(command)
        ));
    }

    /// Records or compares the effect after `replica` has applied the command at `index`.
    pub(super) fn applied(
        &mut self,
        replica: StateOwner,
        (index, command): (Index, &[u8]),
        result: &[u8],
        machine: &S,
    ) {
        self.applying = None;
        self.cut_short -= u64::from(matches!(replica, StateOwner::Node(_)));
        let state = (self.show)(machine);
        let Some(first) = self.effects.get(&index) else {
            if let StateOwner::Node(node) = replica {
                let effect = Effect {
                    node,
                    command: command.to_vec(),
                    result: result.to_vec(),
                    state,
                };
                self.effects.insert(index, effect);
                self.interrupted.remove(&index);
            }
            return;
        };
        self.compared += 1;
        let description = format!("entry {index}, `{}`", text(&first.command));
        if first.result != result {
            fail(
                replica,
                format!(
                    "the result of {description}, is {} at node {} and {} at {replica}{}",
                    quoted(&first.result),
                    first.node,
                    quoted(result),
                    self.suspects(replica, first.node)
                ),
            );
        }
        if first.state != state {
            let difference = difference(&first.state, &state);
            fail(
                replica,
                format!(
                    "after {description}, node {} and {replica} differ: {difference}",
                    first.node
                ),
            );
        }
    }

    /// Checks a result that an on-disk state remembers after a restart, which a retrying client
    /// would receive.
    pub(super) fn check_stored_result(&mut self, node: NodeId, index: Index, result: &[u8]) {
        let Some(first) = self.effects.get(&index) else {
            return;
        };
        self.compared += 1;
        if first.result != result {
            fail(
                StateOwner::Node(node),
                format!(
                    "the result of entry {index}, `{}`, was {} at node {}, and `applied_result` is {} at node {node}",
                    text(&first.command),
                    quoted(&first.result),
                    first.node,
                    quoted(result)
                ),
            );
        }
    }

    /// Checks that a node that restored a snapshot has the state after the last command before
    /// `next`.
    pub(super) fn check_restored(&mut self, node: NodeId, next: Index, machine: &S) {
        self.restored_at.insert(node, next);
        let Some((index, before)) = self.effects.range(..next).next_back() else {
            return;
        };
        if self.interrupted.range(index.next()..next).next().is_some() {
            return;
        }
        self.restored += 1;
        let state = (self.show)(machine);
        if before.state != state {
            let difference = difference(&before.state, &state);
            fail(
                StateOwner::Restored(node, *index),
                format!(
                    "node {node} restored a snapshot, and is not where node {} was after entry {index}, `{}`: {difference}",
                    before.node,
                    text(&before.command)
                ),
            );
        }
    }

    /// Restores a copy from the snapshot that `node` takes after entry `index`, and compares it
    /// immediately.
    pub(super) fn restore(&mut self, node: NodeId, index: Index, machine: &S) -> RestoredCopy<S> {
        let make = match &self.disks {
            Some(disks) => disks(),
            None => Rc::clone(&self.make),
        };
        let mut copy = make(node);
        let replica = StateOwner::Restored(node, index);
        // The copy is not a node, so it must not crash.
        if let Err(error) = may_crash::undisturbed(|| copy.restore(machine.snapshot())) {
            fail(
                replica,
                format!("{replica}: the snapshot is rejected: {error}"),
            );
        }
        self.restored += 1;
        let (expected, state) = ((self.show)(machine), (self.show)(&copy));
        if expected != state {
            let difference = difference(&expected, &state);
            fail(
                replica,
                format!("node {node} and {replica} differ: {difference}"),
            );
        }
        RestoredCopy {
            since: index,
            machine: copy,
            _disks: make,
        }
    }

    /// Compares a node's response to a query with that of its restored copy.
    pub(super) fn read(replica: StateOwner, query: &[u8], responses: (&[u8], &[u8])) {
        if responses.0 != responses.1 {
            fail(
                replica,
                format!(
                    "the query `{}` returns {} from the state itself and {} from {replica}",
                    text(query),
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
    resume_unwind(Box::new(Violation {
        property: replica.property(),
        detail,
    }))
}

/// Maximum bytes shown of a state, command or result.
const SHOWN_BYTES_MAX: usize = 120;

pub(super) fn text(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(start) if bytes.len() > SHOWN_BYTES_MAX => format!("{}…", start.escape_ascii()),
        _ => bytes.escape_ascii().to_string(),
    }
}

fn quoted(bytes: &[u8]) -> String {
    format!("`{}`", text(bytes))
}

/// Shows both states from shortly before their first difference.
fn difference(first: &[u8], other: &[u8]) -> String {
    let same = first.iter().zip(other).take_while(|(a, b)| a == b).count();
    let from = if first.len().max(other.len()) > SHOWN_BYTES_MAX {
        same.saturating_sub(SHOWN_BYTES_MAX / 3)
    } else {
        0
    };
    let part = |state: &[u8]| {
        let before = if from > 0 { "…" } else { "" };
        format!("`{before}{}`", text(state.get(from..).unwrap_or_default()))
    };
    let hint = if is_reordered(first, other) {
        "; these are the same bytes in another order. If only the snapshot's order varies, as with a `HashMap`, use a \
         `BTreeMap`, or compare states by `MachineTest::compare_by`"
    } else {
        ""
    };
    format!("{} and {}{hint}", part(first), part(other))
}

fn is_reordered(first: &[u8], other: &[u8]) -> bool {
    let [first, other] = [first, other].map(|state| {
        let mut bytes = state.to_vec();
        bytes.sort_unstable();
        bytes
    });
    first == other
}

/// Shared by the replicas of one run.
pub(super) type Shared<S> = Rc<core::cell::RefCell<Comparison<S>>>;
