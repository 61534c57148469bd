//! Views of each algorithm's nodes, in the terms of its crate.

use crate::view::{Cell, NodeView};
use consensus_core::{
    Algorithm, Index, NodeId,
    contract::atomic_commit::{Outcome, Transaction},
    log::{EntryKind, Run},
    sim::{
        World,
        scenario::{CommitWords, LogWords, RegisterWords, Words},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// State that a node has reported to its application, and that its protocol does not keep.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReportedState {
    /// Instances whose value the node knows as chosen.
    pub(crate) chosen: BTreeSet<String>,
    /// Blocked transactions, which still hold their locks.
    pub(crate) blocked: BTreeSet<String>,
}

/// An algorithm that the page can run.
pub(crate) trait PlaygroundAlgorithm: Algorithm<Options: 'static> + 'static {
    /// The scenario words of its contract.
    type Words: Words<Self>;

    /// Sets an option by the name that the `nodes` step uses.
    fn set_option(options: &mut Self::Options, name: &str, value: &str) -> Result<(), String>;

    /// Names of its planted bugs.
    fn bugs() -> Vec<String>;

    /// Enables a planted bug.
    fn plant(options: &mut Self::Options, bug: &str) -> Result<(), String>;

    /// The contents of a node's disk: its transactions, or its log, in which entries up to
    /// `decided_index` are decided.
    fn cells(
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
        decided_index: Index,
    ) -> Vec<Cell>;

    /// The view of a node that is up.
    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView;
}

macro_rules! bugs {
    ($fault:ty) => {
        fn bugs() -> Vec<String> {
            <$fault>::ALL.iter().map(|bug| format!("{bug:?}")).collect()
        }

        fn plant(options: &mut Self::Options, name: &str) -> Result<(), String> {
            let known_bugs = <$fault>::ALL.iter().copied();
            let bug = known_bugs.clone().find(|bug| format!("{bug:?}") == name);
            options.fault = Some(bug.ok_or_else(|| {
                format!("`{name}` is not a planted bug; choose from {}", Self::bugs().join(", "))
            })?);
            Ok(())
        }

        fn set_option(options: &mut Self::Options, name: &str, value: &str) -> Result<(), String> {
            match name {
                "planted" => <Self as PlaygroundAlgorithm>::plant(options, value),
                _ => options.set(name, value),
            }
        }
    };
}

/// Log entries that the page can show.
const CELLS_MAX: usize = 48;

/// A log, rebuilt from its records.
#[derive(Default)]
struct LogCells(BTreeMap<Index, Cell>);

impl LogCells {
    fn put(&mut self, entries: &Run, epoch: &str, durable: bool) {
        for (offset, payload) in entries.iter().enumerate() {
            let index = Index(entries.first().0 + offset as u64);
            let text = match entries.kind() {
                EntryKind::Command => payload.escape_ascii().to_string(),
                EntryKind::Noop => "no-op".to_owned(),
                EntryKind::Membership => "members".to_owned(),
            };
            let cell = Cell {
                label: index.to_string(),
                text,
                epoch: epoch.to_owned(),
                durable,
                state: "open",
            };
            self.0.insert(index, cell);
        }
    }

    fn finish(mut self, decided_index: Index) -> Vec<Cell> {
        for (index, cell) in &mut self.0 {
            if *index <= decided_index {
                cell.state = "good";
            }
        }
        let skipped_count = self.0.len().saturating_sub(CELLS_MAX);
        self.0.into_values().skip(skipped_count).collect()
    }
}

impl PlaygroundAlgorithm for raft::Raft {
    type Words = LogWords;
    bugs!(raft::PlantedBug);

    fn cells(
        world: &World<Self>,
        node: NodeId,
        _: &ReportedState,
        decided_index: Index,
    ) -> Vec<Cell> {
        let mut log = LogCells::default();
        for (_, record, durable) in world.records(node) {
            match record {
                raft::Record::Append { run } => {
                    log.0.retain(|index, _| *index < run.first());
                    log.put(run, &run.epoch().to_string(), durable);
                }
                raft::Record::Snapshot { manifest } => {
                    log.0.retain(|index, _| *index > manifest.index)
                }
                _ => {}
            }
        }
        log.finish(decided_index)
    }

    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView {
        use consensus_core::Protocol as _;
        let status = self.status();
        NodeView {
            role: match status.role {
                raft::Role::Follower => "follower",
                raft::Role::PreCandidate => "pre-candidate",
                raft::Role::Candidate => "candidate",
                raft::Role::Leader => "leader",
            },
            leads: status.role == raft::Role::Leader,
            epoch: format!("term {}", status.term),
            cells: Self::cells(world, node, reported_state, status.commit),
            ..NodeView::default()
        }
    }
}

impl PlaygroundAlgorithm for multipaxos::MultiPaxos {
    type Words = LogWords;
    bugs!(multipaxos::PlantedBug);

    fn cells(
        world: &World<Self>,
        node: NodeId,
        _: &ReportedState,
        decided_index: Index,
    ) -> Vec<Cell> {
        let mut log = LogCells::default();
        for (_, record, durable) in world.records(node) {
            match record {
                multipaxos::Record::Accepted { ballot, run }
                | multipaxos::Record::Kept { ballot, run } => {
                    log.put(run, &ballot.to_string(), durable);
                }
                multipaxos::Record::Learned { run } => {
                    log.put(run, &run.epoch().to_string(), durable);
                }
                multipaxos::Record::Snapshot { manifest } => {
                    log.0.retain(|index, _| *index > manifest.index);
                }
                _ => {}
            }
        }
        log.finish(decided_index)
    }

    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView {
        use consensus_core::Protocol as _;
        let status = self.status();
        NodeView {
            role: match status.role {
                multipaxos::Role::Follower => "acceptor",
                multipaxos::Role::Candidate => "candidate",
                multipaxos::Role::Leader => "leader",
            },
            leads: status.role == multipaxos::Role::Leader,
            epoch: format!("ballot {}", status.promised),
            cells: Self::cells(world, node, reported_state, status.chosen),
            ..NodeView::default()
        }
    }
}

impl PlaygroundAlgorithm for paxos::Paxos {
    type Words = RegisterWords;
    bugs!(paxos::PlantedBug);

    fn cells(
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
        _: Index,
    ) -> Vec<Cell> {
        let mut instances: BTreeMap<String, Cell> = BTreeMap::new();
        for (_, record, durable) in world.records(node) {
            let (instance, ballot, value) = match record {
                paxos::Record::Promised { instance, ballot } => (instance, ballot, None),
                paxos::Record::Accepted { instance, ballot, value } => {
                    (instance, ballot, Some(value))
                }
            };
            let label = instance.to_string();
            let cell = instances.entry(label.clone()).or_default();
            cell.state = match reported_state.chosen.contains(&label) {
                true => "good",
                false => "open",
            };
            (cell.label, cell.durable) = (label, durable);
            if let Some(value) = value {
                cell.text = value.escape_ascii().to_string();
                cell.epoch = ballot.to_string();
            }
        }
        instances.into_values().collect()
    }

    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView {
        use consensus_core::Protocol as _;
        let is_proposing = self.status().proposals > 0;
        let records = world.records(node);
        let promised_ballots = records.map(|(_, record, _)| match record {
            paxos::Record::Promised { ballot, .. } | paxos::Record::Accepted { ballot, .. } => {
                *ballot
            }
        });
        NodeView {
            role: if is_proposing { "proposer" } else { "acceptor" },
            leads: is_proposing,
            epoch: promised_ballots
                .max()
                .map_or(String::new(), |ballot| format!("promised {ballot}")),
            cells: Self::cells(world, node, reported_state, Index(0)),
            ..NodeView::default()
        }
    }
}

/// Transactions, rebuilt from the records of a participant or of their coordinator.
#[derive(Default)]
struct TransactionCells(BTreeMap<Transaction, Cell>);

impl TransactionCells {
    fn put(&mut self, transaction: Transaction, text: &str, state: &'static str, durable: bool) {
        let name = match transaction.boot.0 {
            0 | 1 => format!("T{}", transaction.sequence),
            boot => format!("T{boot}.{}", transaction.sequence),
        };
        let cell =
            Cell { label: name, text: text.to_owned(), epoch: String::new(), durable, state };
        self.0.insert(transaction, cell);
    }

    fn record_outcome(&mut self, transaction: Transaction, outcome: Outcome, durable: bool) {
        let (text, state) = match outcome {
            Outcome::Commit => ("committed", "good"),
            Outcome::Abort => ("aborted", "bad"),
        };
        self.put(transaction, text, state, durable);
    }

    fn finish(mut self, reported_state: &ReportedState) -> Vec<Cell> {
        for (transaction, cell) in &mut self.0 {
            if cell.state == "open" && reported_state.blocked.contains(&transaction.to_string()) {
                cell.text = "blocked".to_owned();
                cell.state = "bad";
            }
        }
        self.0.into_values().collect()
    }
}

fn role(is_coordinator: bool) -> &'static str {
    match is_coordinator {
        true => "coordinator",
        false => "participant",
    }
}

fn in_doubt_label(count: usize) -> String {
    match count {
        0 => String::new(),
        count => format!("{count} in doubt"),
    }
}

impl PlaygroundAlgorithm for twophase::TwoPhase {
    type Words = CommitWords;
    bugs!(twophase::PlantedBug);

    fn cells(
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
        _: Index,
    ) -> Vec<Cell> {
        use twophase::Record;
        let mut cells = TransactionCells::default();
        for (_, record, durable) in world.records(node) {
            match record {
                Record::Prepared { transaction, .. } => {
                    cells.put(*transaction, "prepared", "open", durable);
                }
                Record::Decided { transaction, outcome, .. }
                | Record::ByHand { transaction, outcome, .. } => {
                    cells.record_outcome(*transaction, *outcome, durable)
                }
                Record::Committed { transaction, .. } => {
                    cells.record_outcome(*transaction, Outcome::Commit, durable);
                }
                Record::Aborted { transaction } => {
                    cells.record_outcome(*transaction, Outcome::Abort, durable);
                }
                _ => {}
            }
        }
        cells.finish(reported_state)
    }

    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView {
        use consensus_core::Protocol as _;
        let is_leader = self.leader() == Some(node);
        NodeView {
            role: role(is_leader),
            leads: is_leader,
            epoch: in_doubt_label(self.status().in_doubt.len()),
            cells: Self::cells(world, node, reported_state, Index(0)),
            ..NodeView::default()
        }
    }
}

impl PlaygroundAlgorithm for threephase::ThreePhase {
    type Words = CommitWords;
    bugs!(threephase::PlantedBug);

    fn cells(
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
        _: Index,
    ) -> Vec<Cell> {
        use threephase::Record;
        let mut cells = TransactionCells::default();
        for (_, record, durable) in world.records(node) {
            match record {
                Record::Voted { transaction, .. } => {
                    cells.put(*transaction, "voted yes", "open", durable);
                }
                Record::Attempted { transaction, outcome, .. } => {
                    let text = match outcome {
                        Outcome::Commit => "pre-committed",
                        Outcome::Abort => "pre-aborted",
                    };
                    cells.put(*transaction, text, "open", durable);
                }
                Record::Decided { transaction, outcome, .. }
                | Record::Over { transaction, outcome, .. } => {
                    cells.record_outcome(*transaction, *outcome, durable)
                }
                Record::Committed { transaction, .. } => {
                    cells.record_outcome(*transaction, Outcome::Commit, durable);
                }
                _ => {}
            }
        }
        cells.finish(reported_state)
    }

    fn node_view(
        &self,
        world: &World<Self>,
        node: NodeId,
        reported_state: &ReportedState,
    ) -> NodeView {
        use consensus_core::Protocol as _;
        let is_leader = self.leader() == Some(node);
        NodeView {
            role: role(is_leader),
            leads: is_leader,
            epoch: in_doubt_label(self.status().in_doubt.len()),
            cells: Self::cells(world, node, reported_state, Index(0)),
            ..NodeView::default()
        }
    }
}
