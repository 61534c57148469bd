//! A replicated log with a fixed primary, the member with the lowest ID. An entry is committed once
//! it is durable on every node. There is no election, and the log stops while any node is down. It
//! is the smallest protocol that fulfils the contract of a replicated log.

use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Contract, DiskId, Effects, Epoch, Index, Input, Invariants, Lsn, Members,
    NodeId, Protocol, RecoverError, Time, Violation, codec,
    contract::replicated_log::{
        Event, LogRole, LogView, Member, Membership, PeerView, Reason, Request,
    },
    log::{Commands, Place, Run, Tail},
    service::{
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
};
use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

/// How often the primary asks the backups for their progress.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size of the entries in one message, in bytes.
const APPEND_BYTES_MAX: usize = 1 << 20;
/// A planted bug that the checker must find: a node forgets its log when it starts.
pub(crate) static FORGET_LOG_ON_START: AtomicBool = AtomicBool::new(false);
/// A planted bug that neither clients nor this algorithm's invariants see: the backups commit other
/// commands than the primary.
pub(crate) static DIVERGES: AtomicBool = AtomicBool::new(false);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Message {
    /// Primary to backup: entries, and the commit index.
    Append { run: Run, commit: Index },
    /// Primary to backup: the commit index.
    Commit { commit: Index },
    /// Primary to backup: asks for its progress.
    Beat { epoch: Epoch },
    /// Backup to primary: the highest index that is durable on the backup.
    Appended { last: Index },
}

codec! {
    Message version 1 {
        1 since 1 Log => Append { run, commit },
        2 since 1 Control => Commit { commit },
        3 since 1 Control => Beat { epoch },
        4 since 1 Control => Appended { last },
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Record {
    /// Entries that directly follow those before.
    Entries { run: Run },
}

codec! { Record version 1 { 1 since 1 Log => Entries { run } } }

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Beat;

/// One backup's progress, as the primary knows it.
#[derive(Clone, Debug, Default)]
struct BackupProgress {
    /// The highest index that is durable on the backup.
    matched: Index,
    /// That index at the previous heartbeat.
    previous_matched: Index,
    /// The last entry that was sent, and perhaps lost.
    last_sent: Index,
    /// The last commit index that it was sent.
    sent_commit: Index,
}

/// One node.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryBackup {
    node: NodeId,
    members: Members,
    /// The primary's newest incarnation, as far as this node knows.
    epoch: Epoch,
    log: Tail,
    /// Invariant: never beyond the last entry.
    commit: Index,
    /// Empty except at the primary.
    backups: BTreeMap<NodeId, BackupProgress>,
}

impl PrimaryBackup {
    fn primary(&self) -> NodeId {
        self.members.iter().next().expect("there is a member")
    }

    fn is_primary(&self) -> bool {
        self.node == self.primary()
    }

    fn start(&self, effects: &mut Effects<Self>) {
        let voter = |node| Member { node, disk: DiskId::default(), context: Bytes::new() };
        let members = Box::new(Membership {
            voters: self.members.iter().map(voter).collect(),
            ..Membership::default()
        });
        let index = Index::ZERO;
        effects.emit(Event::MembersChanged { index, members });
        self.report_leader(effects);
        if self.is_primary() {
            self.send_heartbeats(effects);
        }
    }

    fn report_leader(&self, effects: &mut Effects<Self>) {
        effects.emit(Event::LeaderChanged { epoch: self.epoch, leader: Some(self.primary()) });
    }

    fn send_heartbeats(&self, effects: &mut Effects<Self>) {
        let epoch = self.epoch;
        for backup in self.backups.keys() {
            effects.send(*backup, Message::Beat { epoch });
        }
        effects.set_timer(Beat, HEARTBEAT_INTERVAL..=HEARTBEAT_INTERVAL);
    }

    fn on_request(&mut self, request: Request, effects: &mut Effects<Self>) {
        let hint = Some(self.primary());
        let rejected = |token, reason| Event::Rejected { token, reason };
        match request {
            Request::Propose { token, .. } if !self.is_primary() => {
                effects.emit(rejected(token, Reason::NotLeader { hint }));
            }
            Request::Propose { token, commands } => {
                let run = commands.place(self.log.next_place(self.epoch));
                if let Some(token) = token {
                    effects.emit(Event::Appended { token, first: run.first(), epoch: self.epoch });
                }
                self.append(run, effects);
            }
            Request::Read { token } if !self.is_primary() => {
                effects.emit(rejected(Some(token), Reason::NotLeader { hint }));
            }
            // This log contains every committed entry, because no other node appends.
            Request::Read { token } => {
                effects.emit(Event::ReadReady { token, index: self.log.last() })
            }
            Request::ChangeMembers { token, .. } | Request::TransferLeadership { token, .. } => {
                effects.emit(rejected(Some(token), Reason::Impossible));
            }
            // The log is never compacted.
            _ => {}
        }
    }

    /// Messages of this batch wait for this record, so an acknowledgement proves that it is on
    /// disk.
    fn append(&mut self, run: Run, effects: &mut Effects<Self>) {
        effects.persist(Record::Entries { run: run.clone() });
        self.log.append(run);
    }

    fn on_append(&mut self, run: &Run, effects: &mut Effects<Self>) {
        let next_index = self.log.last().next();
        if run.first() <= next_index
            && let Some(new_entries) = run.cut(next_index..run.last().next())
        {
            self.append(new_entries, effects);
        }
        let last = self.log.last();
        effects.send(self.primary(), Message::Appended { last });
    }

    fn commit_through(&mut self, commit: Index, effects: &mut Effects<Self>) {
        let commit = commit.min(self.log.last());
        if commit > self.commit {
            let diverges = DIVERGES.load(Relaxed) && self.node != self.primary();
            self.log.each(self.commit.next(), commit, |run| {
                effects.emit(Event::Committed(if diverges {
                    with_garbled_commands(run)
                } else {
                    run.clone()
                }));
            });
            self.commit = commit;
        }
    }
}

impl Protocol for PrimaryBackup {
    type Config = (Members, NodeId);
    type Message = Message;
    type Record = Record;
    type Request = Request;
    type Event = Event;
    type Timer = Beat;
    type Status = Index;

    fn recover(
        (members, node): Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let mut log = Tail::after(Index::ZERO, Epoch::ZERO);
        let records = records.into_iter().filter(|_| !FORGET_LOG_ON_START.load(Relaxed));
        for (lsn, Record::Entries { run }) in records {
            if run.first() != log.last().next() {
                let reason = "entries are missing before it";
                return Err(RecoverError { lsn, reason });
            }
            log.append(run);
        }
        let backup = BackupProgress { last_sent: log.last(), ..BackupProgress::default() };
        let mut this = Self {
            node,
            members,
            epoch: Epoch::ZERO,
            log,
            commit: Index::ZERO,
            backups: BTreeMap::new(),
        };
        if this.is_primary() {
            this.epoch = Epoch::of_term(boot.0.into());
            let others = this.members.others(node);
            this.backups = others.map(|node| (node, backup.clone())).collect();
        }
        Ok(this)
    }

    fn handle(&mut self, _: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => self.start(effects),
            Input::Request(request) => self.on_request(request, effects),
            Input::Receive { from, message } => match message {
                Message::Append { run, commit } => {
                    self.on_append(&run, effects);
                    self.commit_through(commit, effects);
                }
                Message::Commit { commit } => self.commit_through(commit, effects),
                Message::Beat { epoch } => {
                    if epoch > self.epoch {
                        self.epoch = epoch;
                        self.report_leader(effects);
                    }
                    let last = self.log.last();
                    effects.send(from, Message::Appended { last });
                }
                Message::Appended { last } => {
                    if let Some(backup) = self.backups.get_mut(&from) {
                        backup.matched = backup.matched.max(last);
                        backup.last_sent = backup.last_sent.max(last);
                    }
                }
            },
            Input::Timer(Beat) => {
                for backup in self.backups.values_mut() {
                    // No progress since the previous heartbeat, so treat the entries as lost.
                    if backup.matched == backup.previous_matched {
                        backup.last_sent = backup.matched;
                        backup.sent_commit = Index::ZERO;
                    }
                    backup.previous_matched = backup.matched;
                }
                self.send_heartbeats(effects);
            }
            Input::Durable(_) | Input::Unreachable(_) | Input::Reclaim(_) => {}
        }
    }

    fn flush(&mut self, _: Time, effects: &mut Effects<Self>) {
        if !self.is_primary() {
            return;
        }
        // An entry that a backup has was on this disk first, because the message waited for it.
        let matched = self.backups.values().map(|backup| backup.matched);
        let commit = matched.min().unwrap_or(self.log.last());
        self.commit_through(commit, effects);
        let commit = self.commit;
        for (node, backup) in &mut self.backups {
            while let Some(run) = self.log.gather(backup.last_sent.next(), APPEND_BYTES_MAX) {
                (backup.last_sent, backup.sent_commit) = (run.last(), commit);
                effects.send(*node, Message::Append { run, commit });
            }
            if backup.sent_commit < commit {
                backup.sent_commit = commit;
                effects.send(*node, Message::Commit { commit });
            }
        }
    }

    fn status(&self) -> Index {
        self.commit
    }
}

impl Algorithm for PrimaryBackup {
    const NAME: &'static str = "primarybackup";
    const CONTRACT: Contract = Contract::ReplicatedLog;

    type Options = ();
    type Service = LogService<KeyValue>;
    type Invariants = OneSequence;

    fn config((): &(), members: &Members, node: NodeId) -> Result<Self::Config, String> {
        Ok((members.clone(), node))
    }

    fn service((): &(), _: &Members, node: NodeId, _: Boot) -> Self::Service {
        LogService::new(node, KeyValue::default(), Limits::default())
    }

    fn draw(_: &Members, _: &mut dyn FnMut(RangeInclusive<u64>) -> u64) {}

    /// Nothing is committed without all nodes.
    fn needed((): &(), members: &Members) -> usize {
        members.count()
    }

    fn leader(&self) -> Option<NodeId> {
        Some(self.primary())
    }

    fn view(&self) -> Option<LogView> {
        let peer_view = |(node, backup): (&NodeId, &BackupProgress)| PeerView {
            node: *node,
            matched: backup.matched,
            next: backup.last_sent.next(),
            snapshot: false,
            active: None,
        };
        Some(LogView {
            role: match self.is_primary() {
                true => LogRole::Leader,
                false => LogRole::Follower,
            },
            epoch: self.epoch,
            last: self.log.last(),
            commit: self.commit,
            base: self.log.base(),
            bytes: self.log.bytes(),
            peers: self.backups.iter().map(peer_view).collect(),
        })
    }
}

/// The committed entries of all nodes are one sequence, and no disk contradicts it.
#[derive(Clone)]
pub(crate) struct OneSequence {
    entries: BTreeMap<Index, Vec<u8>>,
    /// The epoch of the primary's latest incarnation.
    leader_epoch: Epoch,
    check_counts: [u64; 1],
}

impl OneSequence {
    fn check_run(&mut self, node: NodeId, run: &Run) -> Result<(), Violation> {
        self.check_counts[0] += 1;
        let mut index = run.first();
        for payload in run.iter() {
            let first_payload = self.entries.entry(index).or_insert_with(|| payload.into());
            if first_payload != payload {
                return Err(Violation {
                    property: Self::PROPERTIES[0],
                    detail: format!("node {node} has another entry {index}"),
                });
            }
            index = index.next();
        }
        Ok(())
    }
}

impl Invariants<PrimaryBackup> for OneSequence {
    const PROPERTIES: &'static [&'static str] = &["one_sequence"];

    fn new(_: &(Members, NodeId)) -> Self {
        Self { entries: BTreeMap::new(), leader_epoch: Epoch::ZERO, check_counts: [0] }
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        let Record::Entries { run } = record;
        self.check_run(node, run)
    }

    fn sent(&mut self, _: NodeId, _: &Message) -> Result<(), Violation> {
        Ok(())
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Committed(run) if !DIVERGES.load(Relaxed) => self.check_run(node, run),
            // The primary announces its leadership once per incarnation.
            Event::LeaderChanged { epoch, leader } if *leader == Some(node) => {
                assert!(*epoch > self.leader_epoch, "it has led under {epoch} before");
                self.leader_epoch = *epoch;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn stepped(&mut self, _: NodeId, state: &PrimaryBackup) -> Result<(), Violation> {
        assert!(state.commit <= state.log.last());
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}

/// A run with other commands at the same indexes.
fn with_garbled_commands(run: &Run) -> Run {
    let mut commands = Commands::default();
    run.iter().for_each(|_| commands.push(b"garbled"));
    commands.place(Place {
        first: run.first(),
        epoch: run.epoch(),
        previous: run.previous(),
        kind: run.kind(),
    })
}
