//! The membership of each slot [Lamport01 §3].
//!
//! A membership entry in slot c takes effect in slot c + α, and a leader proposes in a slot only
//! when it knows that all slots at least α below it are chosen. The leader thus knows the slot's
//! voters for certain, and every slot is a consensus instance with one fixed configuration.
//! Consecutive configurations need not overlap at all.
//!
//! ```text
//!   chosen c: {2, 3, 4} from c + α on             α = 4
//!   ── c ── c+1 ── c+2 ── c+3 ─│─ c+4 ── c+5 ──
//!      └──── {1, 2, 3} ────────┘  └─ {2, 3, 4} ─   the leader fills what is left with no-ops
//! ```

use crate::config::Options;
use alloc::{boxed::Box, collections::BTreeSet, vec, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Flexible, Index, Members, NodeId,
    contract::replicated_log::{Manifest, Membership},
};

/// Number of memberships that are retained, including those that no longer decide any slot.
const MEMBERSHIPS_RETAINED: usize = 64;

/// The membership in one chosen entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ChosenMembership {
    entry: Index,
    members: Membership,
    /// The first slot that this membership decides.
    from: Index,
}

/// The voters that decide a range of slots.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Configuration {
    /// The first slot.
    pub(crate) from: Index,
    pub(crate) quorums: Flexible,
}

impl Configuration {
    /// The voters of `members`, which decide the slots starting at `from`.
    pub(crate) fn new(members: &Membership, from: Index, options: &Options) -> Self {
        let voters = members.voters.iter().map(|member| member.node);
        let members = Members::new(voters).expect("a membership is validated before it is decided");
        Self {
            from,
            quorums: quorums(members, options),
        }
    }

    #[inline]
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.quorums.members().contains(node)
    }

    /// Whether `agrees` holds for at least `size` voters.
    pub(crate) fn has_enough(&self, size: usize, mut agrees: impl FnMut(NodeId) -> bool) -> bool {
        let voters = self.quorums.members().iter();
        voters.filter(|voter| agrees(*voter)).count() >= size
    }

    /// Whether the voters for which `is_reachable` holds form a quorum of both phases.
    pub(crate) fn can_decide(&self, is_reachable: impl FnMut(NodeId) -> bool) -> bool {
        let size = self.quorums.phase1_size().max(self.quorums.phase2_size());
        self.has_enough(size, is_reachable)
    }
}

/// The configured quorum sizes if they are valid for this number of members, otherwise majorities.
/// Every node computes the same result.
pub(crate) fn quorums(members: Members, options: &Options) -> Flexible {
    quorums_of(members, (options.phase1, options.phase2))
}

/// Like [`quorums`], with explicit sizes for phase 1 and phase 2.
pub(crate) fn quorums_of(members: Members, sizes: (Option<usize>, Option<usize>)) -> Flexible {
    let majority = consensus_core::majority(members.count());
    let phase1 = sizes.0.unwrap_or(majority);
    let phase2 = sizes.1.unwrap_or(majority);
    Flexible::new(members.clone(), phase1, phase2).unwrap_or_else(|_| Flexible::majority(members))
}

/// Drops the contexts, which may be large and are not needed to contact former members.
fn without_contexts(members: &Membership) -> Membership {
    let mut bare = members.clone();
    let all = bare.voters.iter_mut().chain(&mut bare.learners);
    all.for_each(|member| member.context = Bytes::new());
    bare
}

/// All memberships that are known to be chosen.
///
/// Invariant: `active` holds the configurations of the slots `chosen + 1 ..= chosen + α`, and
/// depends only on entries up to `chosen`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Group {
    /// The memberships since the newest snapshot, plus earlier ones, which readmission needs to
    /// check whether a disk may be replaced. The next snapshot lists them all.
    decided: Vec<ChosenMembership>,
    active: Vec<Configuration>,
}

impl Group {
    pub(crate) fn new(members: Membership, options: &Options) -> Self {
        let initial = ChosenMembership {
            entry: Index::ZERO,
            members,
            from: Index::ZERO,
        };
        Self {
            active: vec![Configuration::new(&initial.members, initial.from, options)],
            decided: vec![initial],
        }
    }

    /// Restores the memberships that [`as_of`](Self::as_of) put into a snapshot's manifest.
    pub(crate) fn restored(manifest: &Manifest, options: &Options) -> Self {
        let mut group = Self::new(manifest.members.clone(), options);
        group.decided[0].entry = manifest.index;
        for (entry, members) in &manifest.coming {
            group.decide(*entry, members.clone(), options);
        }
        group.chosen(manifest.index);
        let next = manifest.index.next();
        if group.decided.get(1).is_some_and(|d| d.from <= next) {
            // The list already has the current membership, with its real entry index, after the
            // earlier ones.
            group.decided.remove(0);
        }
        group
    }

    /// Records that the chosen `entry` contains `members`.
    pub(crate) fn decide(&mut self, entry: Index, members: Membership, options: &Options) {
        let decided = ChosenMembership {
            entry,
            members,
            from: if planted!(options, ChangeInForceAtOnce) {
                entry.next()
            } else {
                Index(entry.0.saturating_add(options.alpha))
            },
        };
        let configuration = Configuration::new(&decided.members, decided.from, options);
        self.active.push(configuration);
        self.decided.push(decided);
    }

    /// Drops the configurations that decide only slots up to `chosen`. Returns whether there were
    /// any.
    #[inline]
    pub(crate) fn chosen(&mut self, chosen: Index) -> bool {
        let before = self.active.len();
        while self.active.len() > 1 && self.active[1].from <= chosen.next() {
            self.active.remove(0);
        }
        self.active.len() < before
    }

    /// Whether a chosen membership has yet to take effect.
    #[inline]
    pub(crate) const fn is_changing(&self) -> bool {
        self.active.len() > 1
    }

    /// The voters that decide the next slot.
    #[inline]
    pub(crate) fn next(&self) -> &Configuration {
        &self.active[0]
    }

    /// The last slot that [`next`](Self::next) is known to decide.
    #[inline]
    pub(crate) fn next_through(&self) -> Index {
        let following = self.active.get(1);
        following.map_or(Index(u64::MAX), |following| following.from.previous())
    }

    /// The configurations of the slots not yet chosen, in slot order.
    #[inline]
    pub(crate) fn active(&self) -> &[Configuration] {
        &self.active
    }

    /// Whether `node` decides any slot not yet chosen.
    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.active
            .iter()
            .any(|configuration| configuration.contains(node))
    }

    /// The last slot in which `node` may propose as leader. Unlimited, unless a pending change
    /// removes its vote.
    pub(crate) fn leaves_after(&self, node: NodeId) -> Index {
        let last = self.active.iter().rposition(|c| c.contains(node));
        let following = last.and_then(|last| self.active.get(last + 1));
        following.map_or(Index(u64::MAX), |following| following.from.previous())
    }

    /// The last slot that must be filled for the newest membership to take effect.
    pub(crate) fn fill_through(&self) -> Index {
        self.active[self.active.len() - 1].from.previous()
    }

    /// All voters that decide a slot not yet chosen, and all nodes of the newest membership.
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.newest().1.nodes();
        nodes.extend(self.voters());
        nodes
    }

    /// All voters that decide a slot not yet chosen.
    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members = |configuration: &Configuration| configuration.quorums.members().clone();
        let all = self.active.iter().map(members);
        let voters: BTreeSet<NodeId> = all.flat_map(|m| m.iter().collect::<Vec<_>>()).collect();
        voters.into_iter()
    }

    /// The newest chosen membership and the index of its entry.
    pub(crate) fn newest(&self) -> (Index, &Membership) {
        let newest = &self.decided[self.decided.len() - 1];
        (newest.entry, &newest.members)
    }

    /// All known memberships with their entries, oldest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = (Index, &Membership)> {
        let decided = self.decided.iter();
        decided.map(|decided| (decided.entry, &decided.members))
    }

    /// Whether the initial membership decides the slot after `index`.
    pub(crate) fn is_initial_after(&self, index: Index) -> bool {
        let in_force = self.decided.iter().rfind(|d| d.from <= index.next());
        in_force.is_some_and(|decided| decided.entry == Index::ZERO)
    }

    /// The earlier memberships that are known, each with the last slot that it decided.
    pub(crate) fn earlier(&self) -> impl Iterator<Item = (&Membership, Index)> {
        let pairs = self.decided.windows(2);
        pairs.map(|pair| (&pair[0].members, pair[1].from.previous()))
    }

    /// The last slot decided by a membership that is no longer retained. `None` if the history is
    /// complete.
    pub(crate) fn forgotten_through(&self) -> Option<Index> {
        let oldest = &self.decided[0];
        // A membership from a snapshot decides the slot after the snapshot, and possibly earlier
        // ones.
        let before = oldest.from.previous().max(oldest.entry);
        (oldest.entry != Index::ZERO).then_some(before)
    }

    /// The entry that last added `node`; zero for an initial member or if unknown. The node's
    /// reports from before that entry came from another disk.
    pub(crate) fn admitted(&self, node: NodeId) -> Index {
        let includes_node = |decided: &ChosenMembership| decided.members.nodes().contains(&node);
        let mut pairs = self.decided.windows(2).rev();
        let admitted = pairs.find(|pair| !includes_node(&pair[0]) && includes_node(&pair[1]));
        admitted.map_or(Index::ZERO, |pair| pair[1].entry)
    }

    /// The newest membership as reported to the application. Voters that still decide earlier slots
    /// are listed as outgoing.
    pub(crate) fn announced(&self) -> (Index, Box<Membership>) {
        let (entry, newest) = self.newest();
        let mut members = Box::new(newest.clone());
        members.outgoing.clear();
        if self.is_changing() {
            let voters = self.decided.iter().rev().flat_map(|d| &d.members.voters);
            for node in self.voters() {
                let older = |c: &Configuration| c.contains(node);
                if self.active[..self.active.len() - 1].iter().any(older) {
                    members
                        .outgoing
                        .extend(voters.clone().find(|m| m.node == node).cloned());
                }
            }
        }
        (entry, members)
    }

    /// Returns the membership that decides the slot after `index`, and the memberships chosen by
    /// then that take effect later. `index` must be chosen and not older than the newest snapshot.
    ///
    /// If earlier memberships are known, the list begins with them and the current one. The first
    /// release can read such a list, and derives the same configurations for the slots after
    /// `index`.
    pub(crate) fn as_of(&self, index: Index) -> (Membership, Vec<(Index, Membership)>) {
        let active_position = self.decided.iter().rposition(|d| d.from <= index.next());
        let active_position = active_position.unwrap_or(0);
        let mut others = Vec::new();
        let earlier = self.decided[..=active_position].windows(2).map(|pair| {
            // A membership from a snapshot has the snapshot's index, which may exceed the next
            // entry's.
            let entry = pair[0].entry.min(pair[1].entry.previous());
            (entry, without_contexts(&pair[0].members))
        });
        others.extend(earlier);
        let present = &self.decided[active_position];
        if active_position > 0 {
            others.push((present.entry, present.members.clone()));
        }
        let upcoming = self.decided[active_position + 1..].iter();
        let upcoming = upcoming.take_while(|decided| decided.entry <= index);
        others.extend(upcoming.map(|d| (d.entry, d.members.clone())));
        (present.members.clone(), others)
    }

    /// Called after a snapshot at `index`. Drops the oldest superseded memberships beyond
    /// [`MEMBERSHIPS_RETAINED`].
    pub(crate) fn forget(&mut self, index: Index) {
        let active_position = self.decided.iter().rposition(|d| d.from <= index.next());
        let surplus = self.decided.len().saturating_sub(MEMBERSHIPS_RETAINED);
        self.decided
            .drain(..active_position.unwrap_or(0).min(surplus));
    }
}
