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
//!      └──── {1, 2, 3} ────────┘  └─ {2, 3, 4} ─   the leader fills unused slots with no-ops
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
    entry_index: Index,
    members: Membership,
    /// The first slot that this membership decides.
    first_slot: Index,
}

/// The voters that decide a range of slots.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Configuration {
    /// The first slot.
    pub(crate) first_slot: Index,
    pub(crate) quorums: Flexible,
}

impl Configuration {
    /// The voters of `members`, which decide the slots starting at `first_slot`.
    pub(crate) fn new(members: &Membership, first_slot: Index, options: &Options) -> Self {
        let voters = members.voters.iter().map(|member| member.node);
        let members = Members::new(voters).expect("a membership is validated before it is decided");
        Self { first_slot, quorums: quorums(members, options) }
    }

    #[inline]
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.quorums.members().contains(node)
    }

    /// Whether `agrees` holds for at least `quorum_size` voters.
    pub(crate) fn has_enough(
        &self,
        quorum_size: usize,
        mut agrees: impl FnMut(NodeId) -> bool,
    ) -> bool {
        let voters = self.quorums.members().iter();
        voters.filter(|voter| agrees(*voter)).count() >= quorum_size
    }

    /// Whether the voters for which `is_reachable` holds form a quorum of both phases.
    pub(crate) fn can_decide(&self, is_reachable: impl FnMut(NodeId) -> bool) -> bool {
        let quorum_size = self.quorums.phase1_size().max(self.quorums.phase2_size());
        self.has_enough(quorum_size, is_reachable)
    }
}

/// The configured quorum sizes if they are valid for this number of members, otherwise majorities.
/// Every node computes the same result.
pub(crate) fn quorums(members: Members, options: &Options) -> Flexible {
    quorums_with_sizes(members, (options.phase1, options.phase2))
}

/// Like [`quorums`], with explicit sizes for phase 1 and phase 2.
pub(crate) fn quorums_with_sizes(
    members: Members,
    sizes: (Option<usize>, Option<usize>),
) -> Flexible {
    let majority = consensus_core::majority(members.count());
    let phase1_size = sizes.0.unwrap_or(majority);
    let phase2_size = sizes.1.unwrap_or(majority);
    Flexible::new(members.clone(), phase1_size, phase2_size)
        .unwrap_or_else(|_| Flexible::majority(members))
}

/// Drops the contexts, which may be large and are not needed to contact former members.
fn without_contexts(members: &Membership) -> Membership {
    let mut stripped_members = members.clone();
    let all_members = stripped_members.voters.iter_mut().chain(&mut stripped_members.learners);
    all_members.for_each(|member| member.context = Bytes::new());
    stripped_members
}

/// All memberships that are known to be chosen.
///
/// Invariant: `active` holds the configurations of the slots `chosen + 1 ..= chosen + α`, and
/// depends only on entries up to `chosen`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct MembershipHistory {
    /// The memberships since the newest snapshot, plus earlier ones, which readmission needs to
    /// check whether a disk may be replaced. The next snapshot lists them all.
    memberships: Vec<ChosenMembership>,
    active: Vec<Configuration>,
}

impl MembershipHistory {
    pub(crate) fn new(members: Membership, options: &Options) -> Self {
        let initial_membership =
            ChosenMembership { entry_index: Index::ZERO, members, first_slot: Index::ZERO };
        Self {
            active: vec![Configuration::new(
                &initial_membership.members,
                initial_membership.first_slot,
                options,
            )],
            memberships: vec![initial_membership],
        }
    }

    /// Restores the memberships that [`as_of`](Self::as_of) put into a snapshot's manifest.
    pub(crate) fn from_manifest(manifest: &Manifest, options: &Options) -> Self {
        let mut history = Self::new(manifest.members.clone(), options);
        history.memberships[0].entry_index = manifest.index;
        for (entry_index, members) in &manifest.coming {
            history.record_membership(*entry_index, members.clone(), options);
        }
        history.retire_configurations(manifest.index);
        let next_slot = manifest.index.next();
        if history.memberships.get(1).is_some_and(|membership| membership.first_slot <= next_slot) {
            // The list already has the current membership, with its real entry index, after the
            // earlier ones.
            history.memberships.remove(0);
        }
        history
    }

    /// Records that the chosen `entry_index` contains `members`.
    pub(crate) fn record_membership(
        &mut self,
        entry_index: Index,
        members: Membership,
        options: &Options,
    ) {
        let membership = ChosenMembership {
            entry_index,
            members,
            first_slot: if planted!(options, ChangeInForceAtOnce) {
                entry_index.next()
            } else {
                Index(entry_index.0.saturating_add(options.alpha))
            },
        };
        let configuration = Configuration::new(&membership.members, membership.first_slot, options);
        self.active.push(configuration);
        self.memberships.push(membership);
    }

    /// Drops the configurations that decide only slots up to `chosen_index`. Returns whether there were
    /// any.
    #[inline]
    pub(crate) fn retire_configurations(&mut self, chosen_index: Index) -> bool {
        let previous_len = self.active.len();
        while self.active.len() > 1 && self.active[1].first_slot <= chosen_index.next() {
            self.active.remove(0);
        }
        self.active.len() < previous_len
    }

    /// Whether a chosen membership has yet to take effect.
    #[inline]
    pub(crate) const fn is_changing(&self) -> bool {
        self.active.len() > 1
    }

    /// The voters that decide the next slot.
    #[inline]
    pub(crate) fn current_configuration(&self) -> &Configuration {
        &self.active[0]
    }

    /// The last slot that [`current_configuration`](Self::current_configuration) is known to decide.
    #[inline]
    pub(crate) fn current_configuration_end(&self) -> Index {
        let next_configuration = self.active.get(1);
        next_configuration
            .map_or(Index(u64::MAX), |next_configuration| next_configuration.first_slot.previous())
    }

    /// The configurations of the slots not yet chosen, in slot order.
    #[inline]
    pub(crate) fn active(&self) -> &[Configuration] {
        &self.active
    }

    /// Whether `node` decides any slot not yet chosen.
    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.active.iter().any(|configuration| configuration.contains(node))
    }

    /// The last slot in which `node` may propose as leader. Unlimited, unless a change removes or has
    /// removed its vote.
    pub(crate) fn last_slot_as_voter(&self, node: NodeId) -> Index {
        let last_position = self.active.iter().rposition(|c| c.contains(node));
        let next_configuration = self.active.get(last_position.map_or(0, |position| position + 1));
        next_configuration
            .map_or(Index(u64::MAX), |next_configuration| next_configuration.first_slot.previous())
    }

    /// The last slot that must be filled for the newest membership to take effect.
    pub(crate) fn fill_through(&self) -> Index {
        self.active[self.active.len() - 1].first_slot.previous()
    }

    /// All voters that decide a slot not yet chosen, and all nodes of the newest membership.
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.newest().1.nodes();
        nodes.extend(self.voters());
        nodes
    }

    /// All voters that decide a slot not yet chosen.
    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members_of = |configuration: &Configuration| configuration.quorums.members().clone();
        let voter_sets = self.active.iter().map(members_of);
        let voters: BTreeSet<NodeId> =
            voter_sets.flat_map(|m| m.iter().collect::<Vec<_>>()).collect();
        voters.into_iter()
    }

    /// The newest chosen membership and the index of its entry.
    pub(crate) fn newest(&self) -> (Index, &Membership) {
        let newest = &self.memberships[self.memberships.len() - 1];
        (newest.entry_index, &newest.members)
    }

    /// All known memberships with their entries, oldest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = (Index, &Membership)> {
        let memberships = self.memberships.iter();
        memberships.map(|membership| (membership.entry_index, &membership.members))
    }

    /// Whether the initial membership decides the slot after `index`.
    pub(crate) fn is_initial_after(&self, index: Index) -> bool {
        let membership_in_force =
            self.memberships.iter().rfind(|membership| membership.first_slot <= index.next());
        membership_in_force.is_some_and(|membership| membership.entry_index == Index::ZERO)
    }

    /// The earlier memberships that are known, each with the last slot that it decided.
    pub(crate) fn earlier_memberships(&self) -> impl Iterator<Item = (&Membership, Index)> {
        let pairs = self.memberships.windows(2);
        pairs.map(|pair| (&pair[0].members, pair[1].first_slot.previous()))
    }

    /// The last slot decided by a membership that is no longer retained. `None` if the history is
    /// complete.
    pub(crate) fn forgotten_through(&self) -> Option<Index> {
        let oldest = &self.memberships[0];
        // A membership from a snapshot decides the slot after the snapshot, and possibly earlier
        // ones.
        let last_forgotten_slot = oldest.first_slot.previous().max(oldest.entry_index);
        (oldest.entry_index != Index::ZERO).then_some(last_forgotten_slot)
    }

    /// The entry that last added `node`; zero for an initial member or if unknown. The node's
    /// reports from before that entry came from another disk.
    pub(crate) fn admission_index(&self, node: NodeId) -> Index {
        let includes_node =
            |membership: &ChosenMembership| membership.members.nodes().contains(&node);
        let mut pairs = self.memberships.windows(2).rev();
        let admitting_pair = pairs.find(|pair| !includes_node(&pair[0]) && includes_node(&pair[1]));
        admitting_pair.map_or(Index::ZERO, |pair| pair[1].entry_index)
    }

    /// The newest membership as reported to the application. Voters that still decide earlier slots
    /// are listed as outgoing.
    pub(crate) fn reported_membership(&self) -> (Index, Box<Membership>) {
        let (entry_index, newest_members) = self.newest();
        let mut members = Box::new(newest_members.clone());
        members.outgoing.clear();
        if self.is_changing() {
            let voters =
                self.memberships.iter().rev().flat_map(|membership| &membership.members.voters);
            for node in self.voters() {
                let contains_node = |c: &Configuration| c.contains(node);
                if self.active[..self.active.len() - 1].iter().any(contains_node) {
                    members.outgoing.extend(voters.clone().find(|m| m.node == node).cloned());
                }
            }
        }
        (entry_index, members)
    }

    /// Returns the membership that decides the slot after `index`, and the memberships chosen by
    /// then that take effect later. `index` must be chosen and not older than the newest snapshot.
    ///
    /// If earlier memberships are known, the list begins with them and the current one. The first
    /// release can read such a list, and derives the same configurations for the slots after
    /// `index`.
    pub(crate) fn as_of(&self, index: Index) -> (Membership, Vec<(Index, Membership)>) {
        let active_position =
            self.memberships.iter().rposition(|membership| membership.first_slot <= index.next());
        let active_position = active_position.unwrap_or(0);
        let mut listed_memberships = Vec::new();
        let earlier_memberships = self.memberships[..=active_position].windows(2).map(|pair| {
            // A membership from a snapshot has the snapshot's index, which may exceed the next
            // entry's.
            let entry_index = pair[0].entry_index.min(pair[1].entry_index.previous());
            (entry_index, without_contexts(&pair[0].members))
        });
        listed_memberships.extend(earlier_memberships);
        let current_membership = &self.memberships[active_position];
        if active_position > 0 {
            listed_memberships
                .push((current_membership.entry_index, current_membership.members.clone()));
        }
        let upcoming_memberships = self.memberships[active_position + 1..].iter();
        let upcoming_memberships =
            upcoming_memberships.take_while(|membership| membership.entry_index <= index);
        listed_memberships.extend(
            upcoming_memberships
                .map(|membership| (membership.entry_index, membership.members.clone())),
        );
        (current_membership.members.clone(), listed_memberships)
    }

    /// Called after a snapshot at `index`. Drops the oldest superseded memberships beyond
    /// [`MEMBERSHIPS_RETAINED`].
    pub(crate) fn prune_history(&mut self, index: Index) {
        let active_position =
            self.memberships.iter().rposition(|membership| membership.first_slot <= index.next());
        let surplus_count = self.memberships.len().saturating_sub(MEMBERSHIPS_RETAINED);
        self.memberships.drain(..active_position.unwrap_or(0).min(surplus_count));
    }
}
