//! Compares replicas: records each entry's effect where it is first applied, and checks that it has
//! the same effect everywhere else.

use super::{Begin, Make, Show};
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
pub(super) enum Whose {
    /// A node.
    Node(NodeId),
    /// A copy restored from the snapshot that this node took after this entry.
    Restored(NodeId, Index),
}

impl fmt::Display for Whose {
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

impl Whose {
    const fn property(self) -> &'static str {
        match self {
            Self::Node(_) => SAME_STATE,
            Self::Restored(..) => SNAPSHOT,
        }
    }
}

/// An entry's effect where it was first applied.
struct Effect {
    by: NodeId,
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
    _disks: Make<S>,
}

/// All replicas of one run.
pub(super) struct Comparison<S> {
    make: Make<S>,
    /// Creates disks for copies of on-disk states, if the test provides for them.
    disks: Option<Begin<S>>,
    show: Show<S>,
    effects: BTreeMap<Index, Effect>,
    /// Entries that a node started to apply without a recorded effect. The node crashed, and may
    /// have stored the effect.
    begun: BTreeSet<Index>,
    applying: Option<String>,
    /// For each node that restored a snapshot, the first entry after it.
    began: SortedMap<NodeId, Index>,
    compared: u64,
    restored: u64,
    /// Commands that a node started to apply but never finished. A panic ends the run, so each of
    /// these is a crash.
    pub(super) cut_short: u64,
}

impl<S: StateMachine> Comparison<S> {
    pub(super) fn new(make: Make<S>, disks: Option<Begin<S>>, show: Show<S>) -> Self {
        Self {
            make,
            disks,
            show,
            effects: BTreeMap::new(),
            begun: BTreeSet::new(),
            applying: None,
            began: SortedMap::new(),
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
        self.began.remove(&node);
    }

    /// Whether an on-disk state can be copied to separate disks.
    pub(super) const fn copies_disks(&self) -> bool {
        self.disks.is_some()
    }

    /// Names those of two diverging replicas that restored a snapshot. State missing from a
    /// snapshot may only show in later entries.
    fn suspects(&self, one: Whose, other: NodeId) -> String {
        let one = match one {
            Whose::Node(node) => Some(node),
            Whose::Restored(..) => None,
        };
        let nodes = one.into_iter().chain([other]);
        let began = nodes.filter_map(|node| Some((node, self.began.get(&node)?)));
        let said = began
            .map(|(node, index)| format!("; node {node} restored a snapshot before entry {index}"));
        said.collect()
    }

    /// Describes the command being applied and its replica. After a panic, this is the command that
    /// caused it.
    pub(super) fn applying(&self) -> Option<&str> {
        self.applying.as_deref()
    }

    pub(super) fn begins(&mut self, whose: Whose, index: Index, command: &[u8]) {
        if !self.effects.contains_key(&index) {
            self.begun.insert(index);
        }
        self.cut_short += u64::from(matches!(whose, Whose::Node(_)));
        self.applying = Some(format!(
            "{whose} applies entry {index}, `{}`",
            text(command)
        ));
    }

    /// Records or compares the effect after `whose` has applied the command at `index`.
    pub(super) fn applied(
        &mut self,
        whose: Whose,
        (index, command): (Index, &[u8]),
        result: &[u8],
        machine: &S,
    ) {
        self.applying = None;
        self.cut_short -= u64::from(matches!(whose, Whose::Node(_)));
        let state = (self.show)(machine);
        let Some(first) = self.effects.get(&index) else {
            if let Whose::Node(by) = whose {
                let effect = Effect {
                    by,
                    command: command.to_vec(),
                    result: result.to_vec(),
                    state,
                };
                self.effects.insert(index, effect);
                self.begun.remove(&index);
            }
            return;
        };
        self.compared += 1;
        let what = format!("entry {index}, `{}`", text(&first.command));
        if first.result != result {
            fail(
                whose,
                format!(
                    "the result of {what}, is {} at node {} and {} at {whose}{}",
                    quoted(&first.result),
                    first.by,
                    quoted(result),
                    self.suspects(whose, first.by)
                ),
            );
        }
        if first.state != state {
            let difference = difference(&first.state, &state);
            fail(
                whose,
                format!(
                    "after {what}, node {} and {whose} differ: {difference}",
                    first.by
                ),
            );
        }
    }

    /// Checks a result that an on-disk state remembers after a restart, which a retrying client
    /// would receive.
    pub(super) fn found(&mut self, node: NodeId, index: Index, result: &[u8]) {
        let Some(first) = self.effects.get(&index) else {
            return;
        };
        self.compared += 1;
        if first.result != result {
            fail(
                Whose::Node(node),
                format!(
                    "the result of entry {index}, `{}`, was {} at node {}, and `applied_result` is {} at node {node}",
                    text(&first.command),
                    quoted(&first.result),
                    first.by,
                    quoted(result)
                ),
            );
        }
    }

    /// Checks that a node that restored a snapshot has the state after the last command before
    /// `next`.
    pub(super) fn goes_on(&mut self, node: NodeId, next: Index, machine: &S) {
        self.began.insert(node, next);
        let Some((index, before)) = self.effects.range(..next).next_back() else {
            return;
        };
        if self.begun.range(index.next()..next).next().is_some() {
            return;
        }
        self.restored += 1;
        let state = (self.show)(machine);
        if before.state != state {
            let difference = difference(&before.state, &state);
            fail(
                Whose::Restored(node, *index),
                format!(
                    "node {node} restored a snapshot, and is not where node {} was after entry {index}, `{}`: {difference}",
                    before.by,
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
        let whose = Whose::Restored(node, index);
        // The copy is not a node, so it must not crash.
        if let Err(why) = may_crash::undisturbed(|| copy.restore(machine.snapshot())) {
            fail(whose, format!("{whose}: the snapshot is rejected: {why}"));
        }
        self.restored += 1;
        let (expected, state) = ((self.show)(machine), (self.show)(&copy));
        if expected != state {
            let difference = difference(&expected, &state);
            fail(
                whose,
                format!("node {node} and {whose} differ: {difference}"),
            );
        }
        RestoredCopy {
            since: index,
            machine: copy,
            _disks: make,
        }
    }

    /// Compares a node's response to a query with that of its restored copy.
    pub(super) fn read(whose: Whose, query: &[u8], responses: (&[u8], &[u8])) {
        if responses.0 != responses.1 {
            fail(
                whose,
                format!(
                    "the query `{}` returns {} from the state itself and {} from {whose}",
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
fn fail(whose: Whose, detail: String) -> ! {
    resume_unwind(Box::new(Violation {
        property: whose.property(),
        detail,
    }))
}

/// Maximum bytes shown of a state, command or result.
const SHOWN: usize = 120;

pub(super) fn text(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN) {
        Some(start) if bytes.len() > SHOWN => format!("{}…", start.escape_ascii()),
        _ => bytes.escape_ascii().to_string(),
    }
}

fn quoted(bytes: &[u8]) -> String {
    format!("`{}`", text(bytes))
}

/// Shows both states from shortly before their first difference.
fn difference(one: &[u8], other: &[u8]) -> String {
    let same = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    let from = if one.len().max(other.len()) > SHOWN {
        same.saturating_sub(SHOWN / 3)
    } else {
        0
    };
    let part = |state: &[u8]| {
        let before = if from > 0 { "…" } else { "" };
        format!("`{before}{}`", text(state.get(from..).unwrap_or_default()))
    };
    let hint = if is_reordered(one, other) {
        "; these are the same bytes in another order. If only the snapshot's order varies, as with a `HashMap`, use a \
         `BTreeMap`, or compare states by `MachineTest::shown_by`"
    } else {
        ""
    };
    format!("{} and {}{hint}", part(one), part(other))
}

fn is_reordered(one: &[u8], other: &[u8]) -> bool {
    let [one, other] = [one, other].map(|state| {
        let mut bytes = state.to_vec();
        bytes.sort_unstable();
        bytes
    });
    one == other
}

/// Shared by the replicas of one run.
pub(super) type Shared<S> = Rc<core::cell::RefCell<Comparison<S>>>;
