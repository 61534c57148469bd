//! One application for each contract, which checks every event against the cluster's history.

use crate::cluster::{Application, MEMBERS, SyncMode, TestStore};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Decoder, Field, Index, NodeId, Token,
    contract::{
        atomic_commit::{self, Kept, Outcome, Transaction, Vote},
        register::{self, Instance, Version},
        replicated_log,
    },
    log::Commands,
    node::{LogEvent, Node},
};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const CHANGE_TOKEN: Token = Token(0);

pub(crate) fn encode(value: &impl Field) -> Bytes {
    let mut bytes = Vec::new();
    value.put(&mut bytes);
    bytes.into()
}

pub(crate) fn decode<T: Field>(bytes: &[u8]) -> T {
    let mut input = Decoder::new(Bytes::copy_from_slice(bytes));
    let value = T::take(&mut input).unwrap();
    input.finish("value").unwrap();
    value
}

pub(crate) trait Log:
    Algorithm<Request = replicated_log::Request, Event = replicated_log::Event>
{
    /// Options under which any follower that is behind a snapshot needs it.
    fn without_retention() -> Self::Options;
    /// Options under which a membership change is cheap enough to repeat hundreds of times.
    fn cheap_membership_options() -> Self::Options {
        Self::without_retention()
    }
}
impl Log for raft::Raft {
    fn without_retention() -> Self::Options {
        raft::Options { keep_bytes: 0, ..Default::default() }
    }
}
impl Log for multipaxos::MultiPaxos {
    fn without_retention() -> Self::Options {
        multipaxos::Options { keep_bytes: 0, ..Default::default() }
    }
    fn cheap_membership_options() -> Self::Options {
        multipaxos::Options { alpha: 16, ..Self::without_retention() }
    }
}

/// The list of all committed commands.
#[derive(Default)]
pub(crate) struct CommandList {
    pub(crate) commands: Vec<u64>,
    pub(crate) applied: Index,
    pub(crate) proposals: BTreeSet<u64>,
    /// How many commands were committed when each read began.
    committed_at_read_start: BTreeMap<Token, usize>,
    /// A snapshot that is handed in some commands after it was taken.
    late_snapshot: Option<(Index, Bytes)>,
}

#[derive(Default)]
pub(crate) struct ListHistory {
    pub(crate) commands: Vec<u64>,
    rejected_commands: BTreeSet<u64>,
    acknowledged_count: usize,
    pub(crate) unknown_outcome_count: usize,
    pub(crate) read_count: usize,
    pub(crate) restore_count: usize,
    pub(crate) change_results: Vec<LogEvent>,
    pub(crate) warnings: Vec<String>,
}

impl CommandList {
    pub(crate) fn state(&self) -> Bytes {
        self.padded_state(0)
    }

    fn padded_state(&self, padding_bytes: usize) -> Bytes {
        encode(&(self.commands.clone(), Bytes::from(vec![0; padding_bytes])))
    }
}

impl<P: Log> Application<P> for CommandList {
    type History = ListHistory;

    fn small_part_bytes(sync_mode: SyncMode) -> usize {
        if sync_mode == SyncMode::Immediate { 4 } else { 6_000 }
    }

    fn submit(
        &mut self,
        node: &mut Node<P, TestStore>,
        submission_id: u64,
        history: &mut ListHistory,
    ) {
        let [first_command, untracked_command, last_command, read_id] =
            [0, 1, 2, 3].map(|offset| 4 * submission_id + offset);
        node.propose(Token(first_command), &encode(&first_command));
        node.propose_batch(Commands::one(&encode(&untracked_command)));
        node.propose(Token(last_command), &encode(&last_command));
        self.proposals.extend([first_command, last_command]);
        node.read(Token(read_id));
        self.committed_at_read_start.insert(Token(read_id), history.commands.len());
    }

    fn handle(
        &mut self,
        node: &mut Node<P, TestStore>,
        event: LogEvent,
        history: &mut ListHistory,
    ) {
        match event {
            LogEvent::Committed { commands, token } => {
                for command in commands.iter().map(decode::<u64>) {
                    assert_eq!(token, self.proposals.take(&command).map(Token));
                    assert!(!history.rejected_commands.contains(&command));
                    if history.commands.len() == self.commands.len() {
                        assert!(!history.commands.contains(&command));
                        history.commands.push(command);
                    }
                    assert_eq!(history.commands[self.commands.len()], command);
                    self.commands.push(command);
                }
                self.applied = commands.last();
                history.acknowledged_count += usize::from(token.is_some());
                if node.store().is_late() {
                    if self.commands.len().is_multiple_of(2) {
                        // The padding makes a transfer take two chunks.
                        let snapshot = (commands.last(), self.padded_state(17_000));
                        if let Some((index, state)) = self.late_snapshot.replace(snapshot) {
                            node.snapshot_at(index, state).unwrap();
                        }
                    }
                    return;
                }
                // A snapshot that was not asked for, while later commands are queued.
                if token.is_some_and(|token| token.0.is_multiple_of(28)) {
                    node.snapshot_at(self.applied, self.state()).unwrap();
                }
            }
            LogEvent::SnapshotDue => node.snapshot_at(self.applied, self.state()).unwrap(),
            LogEvent::Warning { message, .. } => history.warnings.push(message),
            LogEvent::Restore { index, state } => {
                self.applied = index;
                (self.commands, _) = decode::<(_, Bytes)>(&state);
                assert!(history.commands.starts_with(&self.commands));
                history.restore_count += 1;
            }
            LogEvent::ReadReady { token } => {
                assert!(
                    self.commands.len() >= self.committed_at_read_start.remove(&token).unwrap()
                );
                history.read_count += 1;
            }
            LogEvent::MembersCommitted { token: CHANGE_TOKEN, .. }
            | LogEvent::LeadershipTransferred { token: CHANGE_TOKEN, .. }
            | LogEvent::Rejected { token: Some(CHANGE_TOKEN), .. }
            | LogEvent::OutcomeUnknown { token: CHANGE_TOKEN } => {
                history.change_results.push(event)
            }
            LogEvent::Rejected { token: Some(token), .. } => {
                assert!(!history.commands.contains(&token.0));
                history.rejected_commands.extend(self.proposals.take(&token.0));
            }
            LogEvent::OutcomeUnknown { token } => {
                assert!(self.proposals.remove(&token.0));
                history.unknown_outcome_count += 1;
            }
            _ => {}
        }
    }

    fn success_count(history: &ListHistory) -> usize {
        history.acknowledged_count / 2
    }

    fn has_caught_up(&self, history: &ListHistory) -> bool {
        self.commands == history.commands
    }
}

/// Competes for the versions of one register. It restarts at version 1, so a forgotten acceptance
/// leads to a second value.
#[derive(Default)]
pub(crate) struct Register {
    version: Version,
    is_waiting: bool,
}

impl Application<paxos::Paxos> for Register {
    type History = BTreeMap<Version, Bytes>;

    fn submit(
        &mut self,
        node: &mut paxos::Node<TestStore>,
        submission_id: u64,
        _: &mut Self::History,
    ) {
        if !std::mem::replace(&mut self.is_waiting, true) {
            let instance = Instance { key: "key".into(), version: self.version.next() };
            node.request(register::Request::Propose {
                token: Token(submission_id),
                instance,
                value: encode(&submission_id),
            });
        }
    }

    fn handle(
        &mut self,
        _: &mut paxos::Node<TestStore>,
        event: register::Event,
        history: &mut Self::History,
    ) {
        self.is_waiting &= matches!(event, register::Event::Chosen { token: None, .. });
        match event {
            register::Event::Chosen { instance, value, .. } => {
                assert_eq!(*history.entry(instance.version).or_insert(value.clone()), value);
                self.version = self.version.max(instance.version);
            }
            register::Event::Superseded { by, .. } => {
                self.version = self.version.max(by.previous())
            }
            _ => {}
        }
    }

    fn success_count(history: &Self::History) -> usize {
        history.len()
    }

    fn has_caught_up(&self, _: &Self::History) -> bool {
        !self.is_waiting
    }
}

/// The work of all committed transactions, in each of which every node takes part.
#[derive(Default)]
pub(crate) struct Ledger {
    committed_work: BTreeSet<u64>,
    prepared_transactions: BTreeSet<Transaction>,
    /// A checkpoint that is handed in some commits after it was taken.
    late_checkpoint: Option<(Transaction, Bytes)>,
}

#[derive(Default)]
pub(crate) struct LedgerHistory {
    work: BTreeMap<Transaction, u64>,
    outcomes: BTreeMap<Transaction, Outcome>,
    committed_work: BTreeSet<u64>,
}

impl LedgerHistory {
    fn decide(&mut self, transaction: Transaction, outcome: Outcome) {
        assert_eq!(*self.outcomes.entry(transaction).or_insert(outcome), outcome);
        if outcome == Outcome::Commit {
            self.committed_work.insert(self.work[&transaction]);
        }
    }

    fn assert_unique_id(&mut self, transaction: Transaction, work: u64) {
        assert_eq!(*self.work.entry(transaction).or_insert(work), work);
    }
}

impl<P: Algorithm<Request = atomic_commit::Request, Event = atomic_commit::Event>> Application<P>
    for Ledger
{
    type History = LedgerHistory;

    fn submit(&mut self, node: &mut Node<P, TestStore>, submission_id: u64, _: &mut LedgerHistory) {
        if node.id() == NodeId(1) {
            let work = MEMBERS.map(|id| (id, encode(&submission_id))).into();
            node.request(atomic_commit::Request::Begin { token: Token(submission_id), work });
        }
    }

    fn handle(
        &mut self,
        node: &mut Node<P, TestStore>,
        event: atomic_commit::Event,
        history: &mut LedgerHistory,
    ) {
        use atomic_commit::{Event, Request};
        let kept = Kept::Log;
        match event {
            Event::Started { token, transaction } => history.assert_unique_id(transaction, token.0),
            Event::Prepare { transaction, work } => {
                history.assert_unique_id(transaction, decode(&work));
                self.prepared_transactions.insert(transaction);
                let vote = Vote::Yes { redo: work };
                node.request(Request::Vote { transaction, vote });
            }
            Event::Recovered { transaction, .. } => {
                self.prepared_transactions.extend([transaction])
            }
            Event::Restore { state } => {
                self.committed_work = BTreeSet::from_iter(decode::<Vec<u64>>(&state))
            }
            Event::Commit { transaction, redo } => {
                history.decide(transaction, Outcome::Commit);
                self.prepared_transactions.remove(&transaction);
                assert!(self.committed_work.insert(decode(&redo)), "a commit was repeated");
                node.request(Request::Done { transaction, kept });
                let state = encode(&Vec::from_iter(self.committed_work.iter().copied()));
                if node.store().is_late() {
                    if self.committed_work.len().is_multiple_of(2)
                        && let Some((last_commit, state)) =
                            self.late_checkpoint.replace((transaction, state))
                    {
                        node.checkpoint_at(last_commit, state);
                    }
                } else if self.committed_work.len().is_multiple_of(4) {
                    node.request(Request::Checkpoint { state });
                }
            }
            Event::Abort { transaction } => {
                if self.prepared_transactions.remove(&transaction) {
                    history.decide(transaction, Outcome::Abort);
                }
                node.request(Request::Done { transaction, kept });
            }
            Event::Ended { transaction, outcome, .. } => history.decide(transaction, outcome),
            _ => {}
        }
    }

    fn success_count(history: &LedgerHistory) -> usize {
        history.committed_work.len()
    }

    fn has_caught_up(&self, history: &LedgerHistory) -> bool {
        self.prepared_transactions.is_empty() && self.committed_work == history.committed_work
    }
}
