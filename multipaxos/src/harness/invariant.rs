//! The safety properties of Multi-Paxos, named as in the papers. They are checked against durable
//! records, sent messages and events delivered to applications.

use crate::{
    config::{Config, Options},
    extensions::group,
    message::Message,
    node::MultiPaxos,
    record::Record,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec,
    vec::Vec,
};
use consensus_core::{
    Ballot, Boot, Index, Invariants, Members, NodeId, Tally, Violation,
    contract::replicated_log::{Event, Membership},
    log::{EntryKind, Run},
};

const AGREEMENT: usize = 0;
const ONE_VALUE: usize = 1;
const PROMISE_KEPT: usize = 2;
const QUORUM_PROMISED: usize = 3;
const QUORUM_ACCEPTED: usize = 4;
const HOLES_HOLD_NOOPS: usize = 5;
const REPORTED_MEMBERS_CHOSEN: usize = 6;
const DURABLE_RECOVERED: usize = 7;
const SAME_MEMBERSHIP: usize = 8;

/// The value of a slot under a ballot, and the nodes that have accepted it.
#[derive(Clone, Debug, Default)]
struct SlotVotes {
    value: u64,
    acceptors: Tally,
}

/// The voters that decide the slots starting at `from`.
#[derive(Clone, Debug)]
struct VoterRange {
    /// The membership entry; zero for the initial members.
    entry: Index,
    from: Index,
    voters: Tally,
    phase1_size: usize,
    phase2_size: usize,
}

/// The durable state that a node must recover after a restart.
#[derive(Clone, Debug, Default)]
struct DurableState {
    /// The last incarnation that was checked against this state.
    boot: Boot,
    /// The last slot covered by a snapshot.
    snapshot_index: Index,
    /// The non-empty slots after `snapshot_index`.
    slots: BTreeSet<Index>,
}

/// The history of one cluster.
#[derive(Clone, Debug)]
pub struct MultiPaxosInvariants {
    /// All nodes that may ever vote: the initial voters and learners, plus low node IDs that may be
    /// added later.
    members: Members,
    options: Options,
    /// In slot order, derived from the membership entries that a quorum has durably accepted.
    voter_ranges: Vec<VoterRange>,
    /// The highest ballot that each disk has promised.
    promised: BTreeMap<NodeId, Ballot>,
    /// The nodes whose disks have promised each ballot.
    promisers: BTreeMap<Ballot, Tally>,
    /// The value proposed or accepted in each slot under each ballot.
    votes: BTreeMap<(Index, Ballot), SlotVotes>,
    /// The value of each slot, as first reported to any application.
    delivered_values: BTreeMap<Index, u64>,
    /// For each ballot and configuration (keyed by its first slot): the last slot recovered from an
    /// older ballot, and the first slot with a new command.
    recovery_bounds: BTreeMap<(Ballot, Index), (Index, Index)>,
    disks: BTreeMap<NodeId, DurableState>,
    /// Nodes whose disks were replaced. They only guess the initial membership, and decide nothing by it.
    replaced_nodes: BTreeSet<NodeId>,
    /// The initial membership, and every chosen one by its slot.
    memberships: BTreeMap<Index, Membership>,
    /// The incarnation and roster version with which each node was last compared with these.
    compared_versions: BTreeMap<NodeId, (Boot, u64)>,
    check_counts: [u64; 9],
}

/// The entries of a run: slot and digest. The digest covers the value and the ballot that first proposed it.
fn entry_digests(run: &Run) -> impl Iterator<Item = (Index, u64)> + '_ {
    run.iter().enumerate().map(|(offset, payload)| {
        let digest = consensus_core::digest(&(run.kind(), run.epoch(), payload));
        (Index(run.first().0 + offset as u64), digest)
    })
}

impl MultiPaxosInvariants {
    fn check(
        &mut self,
        property_index: usize,
        condition: bool,
        describe_violation: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        self.check_counts[property_index] += 1;
        if condition {
            return Ok(());
        }
        Err(Violation {
            property: <Self as Invariants<MultiPaxos>>::PROPERTIES[property_index],
            detail: describe_violation(),
        })
    }

    fn voter_range(&self, slot: Index) -> &VoterRange {
        let next_position =
            self.voter_ranges.partition_point(|voter_range| voter_range.from <= slot);
        &self.voter_ranges[next_position - 1]
    }

    fn add_voter_range(&mut self, entry_index: Index, from_slot: Index, membership: &Membership) {
        let Ok(voters) = Members::new(membership.voters.iter().map(|member| member.node)) else {
            return;
        };
        let mut voter_set = Tally::EMPTY;
        for voter in voters.iter() {
            voter_set.add(&self.members, voter);
        }
        let quorums = group::quorums(voters, &self.options);
        let position =
            self.voter_ranges.partition_point(|voter_range| voter_range.from < from_slot);
        if self.voter_ranges.get(position).is_none_or(|voter_range| voter_range.from > from_slot) {
            let voter_range = VoterRange {
                entry: entry_index,
                from: from_slot,
                voters: voter_set,
                phase1_size: quorums.phase1_size(),
                phase2_size: quorums.phase2_size(),
            };
            self.voter_ranges.insert(position, voter_range);
        }
    }

    /// A membership entry that a quorum has durably accepted is chosen, and sets the voters of
    /// later slots.
    fn note_chosen_memberships(&mut self, ballot: Ballot, run: &Run) {
        if run.kind() != EntryKind::Membership {
            return;
        }
        for (slot, payload) in (run.first().0..).map(Index).zip(run.iter()) {
            let voter_range = self.voter_range(slot);
            let acceptors = self.votes.get(&(slot, ballot)).map(|vote| vote.acceptors);
            if acceptors.is_some_and(|acceptor_set| {
                acceptor_set.common(voter_range.voters) >= voter_range.phase2_size
            }) && let Some(membership) = Membership::from_entry(payload)
            {
                let first_slot = Index(slot.0 + self.options.alpha);
                self.add_voter_range(slot, first_slot, &membership);
            }
        }
    }

    /// Under one ballot a slot has one value.
    fn check_one_value(
        &mut self,
        node: NodeId,
        ballot: Ballot,
        run: &Run,
    ) -> Result<(), Violation> {
        for (index, value_digest) in entry_digests(run) {
            let vote = self.votes.entry((index, ballot));
            let existing_digest =
                vote.or_insert(SlotVotes { value: value_digest, acceptors: Tally::EMPTY }).value;
            self.check(ONE_VALUE, existing_digest == value_digest, || {
                format!("slot {index} has two values under ballot {ballot}, one of them at {node}")
            })?;
        }
        Ok(())
    }

    fn record_promise(&mut self, node: NodeId, ballot: Ballot) {
        let promised_ballot = self.promised.entry(node).or_default();
        *promised_ballot = (*promised_ballot).max(ballot);
        self.promisers.entry(ballot).or_default().add(&self.members, node);
    }

    /// A node never accepts below its promise, even across restarts. A record replayed after a
    /// restart is not a new acceptance.
    fn check_promise(&mut self, node: NodeId, ballot: Ballot, run: &Run) -> Result<(), Violation> {
        let promised_ballot = self.promised.get(&node).copied().unwrap_or_default();
        for (index, _) in entry_digests(run) {
            let existing_vote = self.votes.get(&(index, ballot));
            let is_repeat =
                existing_vote.is_some_and(|vote| vote.acceptors.has(&self.members, node));
            self.check(PROMISE_KEPT, is_repeat || ballot >= promised_ballot, || {
                format!(
                    "node {node} accepted {index} under {ballot} after promising {promised_ballot}"
                )
            })?;
        }
        Ok(())
    }

    /// Nothing is proposed under a ballot before a phase 1 quorum of the slot's voters has promised
    /// that ballot on disk.
    fn check_quorum_promised(
        &mut self,
        node: NodeId,
        ballot: Ballot,
        run: &Run,
    ) -> Result<(), Violation> {
        let promisers = self.promisers.get(&ballot).copied().unwrap_or_default();
        for slot in [run.first(), run.last()] {
            let voter_range = self.voter_range(slot);
            let (promise_count, required_count) =
                (promisers.common(voter_range.voters), voter_range.phase1_size);
            self.check(QUORUM_PROMISED, promise_count >= required_count, || {
                format!(
                    "node {node} proposes {slot} under {ballot}, which {promise_count} disks have promised"
                )
            })?;
        }
        Ok(())
    }

    /// No two applications are given different values for the same slot.
    fn check_agreement(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        for (index, value_digest) in entry_digests(run) {
            let existing_digest = *self.delivered_values.entry(index).or_insert(value_digest);
            self.check(AGREEMENT, existing_digest == value_digest, || {
                format!("node {node} delivered a value in slot {index} that differs from an earlier delivery")
            })?;
        }
        Ok(())
    }

    /// A value reported to an application is chosen: accepted under one ballot by the disks of a phase 2 quorum.
    fn check_quorum_accepted(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        for (index, value_digest) in entry_digests(run) {
            let slot_keys = (index, Ballot::ZERO)..(index.next(), Ballot::ZERO);
            let voter_range = self.voter_range(index);
            let is_chosen = self.votes.range(slot_keys).any(|(_, vote)| {
                vote.value == value_digest
                    && vote.acceptors.common(voter_range.voters) >= voter_range.phase2_size
            });
            self.check(QUORUM_ACCEPTED, is_chosen, || {
                format!("node {node} delivered slot {index}, which no quorum's disks have accepted")
            })?;
        }
        Ok(())
    }

    /// A membership reported to an application was accepted by a quorum's disks.
    fn check_reported_members(
        &mut self,
        node: NodeId,
        entry_index: Index,
        members: &Membership,
    ) -> Result<(), Violation> {
        let mut voters = Tally::EMPTY;
        for member in &members.voters {
            voters.add(&self.members, member.node);
        }
        let voter_range =
            self.voter_ranges.iter().find(|voter_range| voter_range.entry == entry_index);
        // A membership from a snapshot comes with the snapshot's index, not with its entry's.
        let has_same_voters = |voter_range: &VoterRange| voter_range.voters == voters;
        let is_valid = voter_range
            .map_or_else(|| self.voter_ranges.iter().any(has_same_voters), has_same_voters);
        let is_guess = entry_index == Index::ZERO && self.replaced_nodes.contains(&node);
        self.check(REPORTED_MEMBERS_CHOSEN, is_valid || is_guess, || {
            format!(
                "node {node} reported a membership in {entry_index} that was never chosen there"
            )
        })
    }

    /// Every node has the same membership for the slot after a chosen one, whether it took that
    /// membership from an entry or from a snapshot.
    fn check_same_membership(&mut self, node: NodeId, state: &MultiPaxos) -> Result<(), Violation> {
        // Only the memberships in entries that some node has reported are known here.
        let last_delivered = self.delivered_values.last_key_value().map(|(index, _)| *index);
        let version = (state.base_ballot.boot, *state.roster_version);
        if Some(state.chosen_index) > last_delivered
            || self.compared_versions.insert(node, version) == Some(version)
            || self.replaced_nodes.contains(&node)
                && state.memberships.is_initial_after(state.chosen_index)
        {
            return Ok(());
        }
        let (members_in_force, _) = state.memberships.as_of(state.chosen_index);
        let (_, newest_members) = state.memberships.newest();
        let last_effective_entry =
            Index(state.chosen_index.next().0.saturating_sub(self.options.alpha));
        for (index, members) in
            [(last_effective_entry, &members_in_force), (state.chosen_index, newest_members)]
        {
            let chosen_members = self.memberships.range(..=index).next_back();
            let chosen_members = chosen_members.map(|(_, members)| members.clone());
            self.check(SAME_MEMBERSHIP, chosen_members.as_ref() == Some(members), || {
                format!(
                    "node {node} has {members:?} at {index}, and the log has {chosen_members:?}"
                )
            })?;
        }
        Ok(())
    }

    /// A restarted node recovers everything that was durable, even if records were released or
    /// rewritten.
    fn check_recovered(&mut self, node: NodeId, state: &MultiPaxos) -> Result<(), Violation> {
        let disk = self.disks.entry(node).or_default();
        if disk.boot == state.base_ballot.boot {
            return Ok(());
        }
        disk.boot = state.base_ballot.boot;
        let snapshot_index = state.snapshot.as_ref().map_or(Index::ZERO, |m| m.index);
        let is_lost =
            |slot: &Index| *slot > state.slots.base() && state.slots.run_at(*slot).is_none();
        let lost_slot = match disk.snapshot_index > snapshot_index {
            true => Some(disk.snapshot_index),
            false => disk.slots.iter().copied().find(is_lost),
        };
        self.check(DURABLE_RECOVERED, lost_slot.is_none(), || {
            let lost_slot = lost_slot.unwrap_or_default();
            format!("node {node} starts without {lost_slot}, which its disk has held")
        })
    }

    /// Within one configuration, a new command never precedes a slot that its ballot recovered:
    /// gaps are filled with no-ops.
    fn check_holes(&mut self, node: NodeId, ballot: Ballot, run: &Run) -> Result<(), Violation> {
        let range_start = self.voter_range(run.first()).from;
        let (last_recovered_slot, first_new_slot) = self
            .recovery_bounds
            .entry((ballot, range_start))
            .or_insert((Index::ZERO, Index(u64::MAX)));
        if run.epoch() < ballot.into() {
            *last_recovered_slot = (*last_recovered_slot).max(run.last());
        } else if run.kind() != EntryKind::Noop {
            *first_new_slot = (*first_new_slot).min(run.first());
        }
        let (last_recovered_slot, first_new_slot) = (*last_recovered_slot, *first_new_slot);
        self.check(HOLES_HOLD_NOOPS, last_recovered_slot < first_new_slot, || {
            format!("node {node}, under {ballot}: a new command in {first_new_slot}, before {last_recovered_slot}")
        })
    }
}

impl Invariants<MultiPaxos> for MultiPaxosInvariants {
    const PROPERTIES: &'static [&'static str] = &[
        "agreement",
        "one value a ballot and slot",
        "promises are kept",
        "proposed after a quorum's promises",
        "told after a quorum's acceptances",
        "holes hold no-ops",
        "told members are those chosen",
        "a start finds what the disk held",
        "same membership at a committed index",
    ];

    fn new(config: &Config) -> Self {
        let initial_members = config.members.nodes();
        let other_nodes = (1..).map(NodeId).filter(|node| !initial_members.contains(node));
        let members = initial_members.iter().copied().chain(other_nodes).take(Members::MAX);
        let mut invariants = Self {
            members: Members::new(members).expect("a configuration names voters"),
            options: config.options.clone(),
            voter_ranges: vec![],
            promised: BTreeMap::new(),
            promisers: BTreeMap::new(),
            votes: BTreeMap::new(),
            delivered_values: BTreeMap::new(),
            recovery_bounds: BTreeMap::new(),
            disks: BTreeMap::new(),
            replaced_nodes: BTreeSet::new(),
            memberships: [(Index::ZERO, config.members.clone())].into(),
            compared_versions: BTreeMap::new(),
            check_counts: [0; 9],
        };
        invariants.add_voter_range(Index::ZERO, Index::ZERO, &config.members);
        invariants
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        let disk = self.disks.entry(node).or_default();
        match record {
            Record::Accepted { run, .. } | Record::Learned { run } | Record::Kept { run, .. } => {
                let slots = run.first().0..=run.last().0;
                disk.slots.extend(slots.map(Index));
            }
            Record::Snapshot { manifest } => {
                disk.snapshot_index = disk.snapshot_index.max(manifest.index);
                disk.slots = disk.slots.split_off(&disk.snapshot_index.next());
            }
            Record::Promised { .. } | Record::Chosen { .. } => {}
        }
        match record {
            Record::Promised { ballot } => self.record_promise(node, *ballot),
            Record::Accepted { ballot, run } => {
                self.check_one_value(node, *ballot, run)?;
                self.check_holes(node, *ballot, run)?;
                self.check_promise(node, *ballot, run)?;
                self.record_promise(node, *ballot);
                for (index, _) in entry_digests(run) {
                    let vote = self.votes.entry((index, *ballot)).or_default();
                    vote.acceptors.add(&self.members, node);
                }
                self.note_chosen_memberships(*ballot, run);
            }
            Record::Kept { ballot, run } => {
                for (index, value_digest) in entry_digests(run) {
                    let existing_vote = self.votes.get(&(index, *ballot));
                    let is_repeat = existing_vote.is_some_and(|vote| {
                        vote.value == value_digest && vote.acceptors.has(&self.members, node)
                    });
                    self.check(PROMISE_KEPT, is_repeat, || {
                        format!("node {node} keeps {index} under {ballot}, never accepted there")
                    })?;
                }
            }
            Record::Learned { .. } | Record::Chosen { .. } | Record::Snapshot { .. } => {}
        }
        Ok(())
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Accept { ballot, run, .. } => {
                self.check_quorum_promised(node, *ballot, run)?;
                self.check_holes(node, *ballot, run)?;
                self.check_one_value(node, *ballot, run)
            }
            _ => Ok(()),
        }
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Committed(run) => {
                self.check_agreement(node, run)?;
                self.memberships.extend(run.memberships());
                self.check_quorum_accepted(node, run)
            }
            Event::MembersChanged { index, members } => {
                self.check_reported_members(node, *index, members)
            }
            _ => Ok(()),
        }
    }

    fn stepped(&mut self, node: NodeId, state: &MultiPaxos) -> Result<(), Violation> {
        debug_assert!(
            state.slots.base() <= state.delivered_index
                && state.delivered_index <= state.chosen_index
        );
        debug_assert!(state.chosen_index <= state.slots.last());
        self.check_recovered(node, state)?;
        self.check_same_membership(node, state)
    }

    fn disk_replaced(&mut self, node: NodeId) {
        self.disks.remove(&node);
        self.promised.remove(&node);
        self.compared_versions.remove(&node);
        self.replaced_nodes.insert(node);
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
