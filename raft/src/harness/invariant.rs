//! The safety properties of Raft, named as in [Ongaro14 figure 3.2]. They are checked against
//! durable records, sent messages and events delivered to applications.

use crate::{
    config::Config,
    message::Message,
    node::{Raft, Role},
    record::Record,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use consensus_core::{
    Boot, Epoch, Index, Invariants, NodeId, Violation,
    contract::replicated_log::{Event, Membership},
    log::{EntryKind, Run},
    majority,
};

const ELECTION_SAFETY: usize = 0;
const LEADER_APPEND_ONLY: usize = 1;
const LOG_MATCHING: usize = 2;
const LEADER_COMPLETENESS: usize = 3;
const STATE_MACHINE_SAFETY: usize = 4;
const ONE_VOTE: usize = 5;
const QUORUM_ON_DISK: usize = 6;
const DURABLE_RECOVERED: usize = 7;
const SAME_MEMBERSHIP: usize = 8;

/// The history of one cluster.
#[derive(Clone, Debug)]
pub struct RaftInvariants {
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The vote of each node in each term, across restarts.
    votes: BTreeMap<(NodeId, u64), NodeId>,
    /// Every entry ever written: its digest and the epoch of the preceding entry.
    entries: BTreeMap<(Index, Epoch), (u64, Epoch)>,
    /// Every entry reported to any application: epoch, digest, and the term of the first node that reported it.
    committed: BTreeMap<Index, (Epoch, u64, u64)>,
    /// The term of each node.
    terms: BTreeMap<NodeId, u64>,
    /// The durable state of each node.
    disks: BTreeMap<NodeId, DurableState>,
    /// Disks that were replaced. A stale leader may still count their acknowledgements.
    replaced_disks: Vec<(NodeId, DurableState)>,
    /// Each leader's term, last index and commit index.
    leader_positions: BTreeMap<NodeId, (u64, Index, Index)>,
    /// The number of voters, until any log contains a membership change, durable or not.
    voter_count: Option<usize>,
    /// The nodes whose disks were replaced.
    replaced_nodes: BTreeSet<NodeId>,
    /// The initial membership, and every committed one by its index.
    memberships: BTreeMap<Index, Membership>,
    /// The incarnation and roster version with which each node was last compared with these.
    compared_versions: BTreeMap<NodeId, (Boot, u64)>,
    check_counts: [u64; 9],
}

/// A node's durable state: a snapshot up to `snapshot_index`, and the entries after it.
#[derive(Clone, Debug, Default)]
struct DurableState {
    snapshot_index: Index,
    entries: BTreeMap<Index, Epoch>,
    term: u64,
    /// The last incarnation that was checked against this state.
    checked_boot: Option<Boot>,
}

impl DurableState {
    fn contains(&self, index: Index, epoch: Epoch) -> bool {
        index <= self.snapshot_index || self.entries.get(&index) == Some(&epoch)
    }
}

fn digest(run: &Run, payload: &[u8]) -> u64 {
    consensus_core::digest(&(run.kind(), payload))
}

/// The entries of a run: index, digest and the epoch of the preceding entry.
fn entry_digests(run: &Run) -> impl Iterator<Item = (Index, u64, Epoch)> + '_ {
    run.iter().enumerate().map(move |(offset, payload)| {
        let previous_epoch = if offset == 0 { run.previous() } else { run.epoch() };
        (Index(run.first().0 + offset as u64), digest(run, payload), previous_epoch)
    })
}

impl RaftInvariants {
    fn check(
        &mut self,
        property: usize,
        condition: bool,
        detail: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        self.check_counts[property] += 1;
        if condition {
            return Ok(());
        }
        Err(Violation {
            property: <Self as Invariants<Raft>>::PROPERTIES[property],
            detail: detail(),
        })
    }

    /// If two logs have an entry with the same index and term, they are identical up to that entry.
    fn check_log_matching(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        for (index, digest, previous_epoch) in entry_digests(run) {
            let known_entry =
                *self.entries.entry((index, run.epoch())).or_insert((digest, previous_epoch));
            self.check(LOG_MATCHING, known_entry == (digest, previous_epoch), || {
                format!("node {node} wrote another entry at {index} of term {}", run.epoch())
            })?;
        }
        let disk = self.disks.entry(node).or_default();
        disk.entries.split_off(&run.first());
        disk.entries
            .extend((run.first().0..=run.last().0).map(|index| (Index(index), run.epoch())));
        Ok(())
    }

    /// No two applications are given different entries for the same index.
    fn check_state_machine_safety(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        let term = self.terms.get(&node).copied().unwrap_or(u64::MAX);
        for (index, digest, _) in entry_digests(run) {
            let delivered_entry = (run.epoch(), digest, term);
            let first_delivery = *self.committed.entry(index).or_insert(delivered_entry);
            self.check(STATE_MACHINE_SAFETY, first_delivery.1 == digest, || {
                format!("node {node} delivered an entry at {index} that differs from an earlier delivery")
            })?;
        }
        Ok(())
    }

    /// An entry reported as committed is actually durable on a majority.
    fn check_quorum_on_disk(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        let Some(voter_count) = self.voter_count else {
            return Ok(());
        };
        let (last_index, epoch) = (run.last(), run.epoch());
        let replaced_disks = self.replaced_disks.iter().map(|(_, disk)| disk);
        let disks = self.disks.values().chain(replaced_disks);
        let holder_count = disks.filter(|disk| disk.contains(last_index, epoch)).count();
        self.check(
            QUORUM_ON_DISK,
            holder_count >= majority(voter_count),
            || {
                format!(
                    "node {node} delivered {last_index} of term {epoch}, which {holder_count} disks hold"
                )
            },
        )
    }

    /// A leader commits only entries that are durable on a quorum of its voters. A membership takes
    /// effect when it is appended [Ongaro14 §4.1], even before it is durable anywhere.
    fn check_committed_by_quorum(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        let index = state.commit;
        // Entries of earlier terms may have been committed by a leader with other voters.
        let Some(epoch) =
            state.log.epoch(index).filter(|entry_epoch| entry_epoch.round() == state.term)
        else {
            return Ok(());
        };
        let is_durable_on = |voter| {
            let replaced_disks = self.replaced_disks.iter().filter(|(node, _)| *node == voter);
            let mut disks = replaced_disks.map(|(_, disk)| disk).chain(self.disks.get(&voter));
            disks.any(|disk| disk.contains(index, epoch))
        };
        let is_quorum =
            state.members.any_voters_since(index, |voters| voters.is_quorum(is_durable_on));
        self.check(QUORUM_ON_DISK, is_quorum, || {
            format!("node {node} committed {index} of term {epoch}, which no quorum's disks hold")
        })
    }

    /// A restarted node recovers everything that was durable, even if records were released or
    /// rewritten. Checked only after a restart: a running node's log is ahead of its disk, and may
    /// have truncated durable entries.
    fn check_recovered(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        let disk = self.disks.entry(node).or_default();
        let previous_boot = disk.checked_boot.replace(state.config.boot());
        if previous_boot.is_none() || previous_boot == disk.checked_boot {
            return Ok(());
        }
        let recovered_snapshot_index =
            state.members.snapshot().map_or(Index::ZERO, |manifest| manifest.index);
        let is_entry_recovered = |(index, epoch): (&Index, &Epoch)| {
            *index <= state.log.base() || state.log.epoch(*index) == Some(*epoch)
        };
        let is_recovered = disk.snapshot_index <= recovered_snapshot_index
            && disk.term <= state.term
            && disk.entries.iter().all(is_entry_recovered);
        let durable_summary =
            (disk.term, disk.snapshot_index, disk.entries.keys().next_back().copied());
        self.check(DURABLE_RECOVERED, is_recovered, || {
            let (term, snapshot_index, last_index) = durable_summary;
            format!(
                "node {node} starts without all that its disk holds: term {term}, a snapshot up to {snapshot_index}, entries up to {last_index:?}"
            )
        })
    }

    /// Every node has the same membership at a committed index, whether it took that membership
    /// from an entry or from a snapshot.
    fn check_same_membership(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        // Only the memberships in entries that some node has reported are known here.
        let last_reported_index = self.committed.last_key_value().map(|(index, _)| *index);
        let version = (state.config.boot(), state.roster_version());
        if Some(state.commit) > last_reported_index
            || self.compared_versions.insert(node, version) == Some(version)
        {
            return Ok(());
        }
        for (index, members) in state.members.history() {
            // A readmitted node only guesses the initial membership, and decides nothing by it.
            let is_guess = index == Index::ZERO && self.replaced_nodes.contains(&node);
            if index > state.commit || is_guess {
                continue;
            }
            let committed_members = self.memberships.range(..=index).next_back();
            let committed_members = committed_members.map(|(_, members)| members.clone());
            self.check(SAME_MEMBERSHIP, committed_members.as_ref() == Some(members), || {
                format!(
                    "node {node} has {members:?} at {index}, and the log has {committed_members:?}"
                )
            })?;
        }
        Ok(())
    }

    /// At most one leader per term.
    fn check_election_safety(&mut self, node: NodeId, term: u64) -> Result<(), Violation> {
        let leader = *self.leaders.entry(term).or_insert(node);
        self.check(ELECTION_SAFETY, leader == node, || {
            format!("nodes {leader} and {node} both lead term {term}")
        })
    }

    /// A leader holds every entry committed under earlier terms. An entry of an earlier term may have been
    /// committed under a later one: a leader that receives its votes late need not know that entry.
    fn check_leader_completeness(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        let newest_committed =
            self.committed.iter().rev().find(|(_, (_, _, commit_term))| *commit_term < state.term);
        let Some((index, (epoch, _, _))) = newest_committed.map(|(index, entry)| (*index, *entry))
        else {
            return Ok(());
        };
        let has_entry = index <= state.log.base() || state.log.epoch(index) == Some(epoch);
        self.check(LEADER_COMPLETENESS, has_entry, || {
            format!("node {node} leads term {} without {index} of term {epoch}", state.term)
        })
    }

    /// A leader never overwrites or drops entries of its own log.
    fn check_leader_append_only(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        let position = (state.term, state.log.last(), state.commit);
        let previous_position = self.leader_positions.insert(node, position);
        if previous_position.is_none_or(|(_, _, commit)| commit != state.commit) {
            self.check_committed_by_quorum(node, state)?;
        }
        match previous_position {
            Some((term, previous_last_index, _)) if term == state.term => {
                self.check(LEADER_APPEND_ONLY, previous_last_index <= position.1, || {
                    format!(
                        "node {node} leads term {term} and went back from {previous_last_index} to {}",
                        position.1
                    )
                })
            }
            _ => self.check_leader_completeness(node, state),
        }
    }
}

impl Invariants<Raft> for RaftInvariants {
    const PROPERTIES: &'static [&'static str] = &[
        "election safety",
        "leader append-only",
        "log matching",
        "leader completeness",
        "state machine safety",
        "one vote a term",
        "committed on a quorum's disks",
        "a start finds what the disk holds",
        "same membership at a committed index",
    ];

    fn new(config: &Config) -> Self {
        Self {
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            entries: BTreeMap::new(),
            committed: BTreeMap::new(),
            terms: BTreeMap::new(),
            disks: BTreeMap::new(),
            replaced_disks: Vec::new(),
            leader_positions: BTreeMap::new(),
            voter_count: Some(config.members.voters.len()),
            memberships: [(Index::ZERO, config.members.clone())].into(),
            compared_versions: BTreeMap::new(),
            replaced_nodes: BTreeSet::new(),
            check_counts: [0; 9],
        }
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        if let Record::HardState { term, .. } = record {
            self.disks.entry(node).or_default().term = *term;
        }
        match record {
            Record::HardState { term, vote: Some(vote) } => {
                let first_vote = *self.votes.entry((node, *term)).or_insert(*vote);
                self.check(ONE_VOTE, first_vote == *vote, || {
                    format!("node {node} voted for {first_vote} and {vote} in term {term}")
                })
            }
            Record::Append { run } => {
                if run.kind() == EntryKind::Membership {
                    self.voter_count = None;
                }
                self.check_log_matching(node, run)
            }
            Record::Snapshot { manifest } => {
                let disk = self.disks.entry(node).or_default();
                if !disk.contains(manifest.index, manifest.epoch) {
                    disk.entries.clear();
                }
                disk.snapshot_index = disk.snapshot_index.max(manifest.index);
                disk.entries.retain(|index, _| *index > manifest.index);
                Ok(())
            }
            Record::HardState { .. } | Record::Commit { .. } => Ok(()),
        }
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Append { term, .. }
            | Message::Heartbeat { term, .. }
            | Message::Commit { term, .. } => self.check_election_safety(node, *term),
            _ => Ok(()),
        }
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Committed(run) => {
                self.check_state_machine_safety(node, run)?;
                self.memberships.extend(run.memberships());
                self.check_quorum_on_disk(node, run)
            }
            _ => Ok(()),
        }
    }

    fn stepped(&mut self, node: NodeId, state: &Raft) -> Result<(), Violation> {
        debug_assert!(state.delivered_index <= state.commit && state.commit <= state.log.last());
        self.check_recovered(node, state)?;
        self.check_same_membership(node, state)?;
        self.terms.insert(node, state.term);
        let snapshot_index =
            state.members.snapshot().map_or(Index::ZERO, |manifest| manifest.index);
        if state.members.newest().0 > snapshot_index {
            self.voter_count = None;
        }
        match state.role {
            Role::Leader(_) => self.check_leader_append_only(node, state),
            _ => {
                self.leader_positions.remove(&node);
                Ok(())
            }
        }
    }

    fn disk_replaced(&mut self, node: NodeId) {
        self.votes.retain(|(voter, _), _| *voter != node);
        self.compared_versions.remove(&node);
        self.replaced_nodes.insert(node);
        self.replaced_disks.extend(self.disks.remove(&node).map(|disk| (node, disk)));
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
