//! The service of a replicated log: client sessions, the state machine, and the three possible
//! outcomes of a call.

mod apply;
mod calls;
mod checkpoint;
mod envelope;
mod in_flight;
mod limits;
mod machine_queries;
mod saving;
pub mod session;
mod stored;

pub use limits::Limits;
#[doc(hidden)]
pub use saving::application_of_snapshot;

use super::{
    Answer, Applying, Call, CallId, Chunks, Compaction, Manage, Outbox, Refusal, Service,
    SnapshotOrder, SnapshotReport, checksum::Checker, manage::MembershipManager,
};
use crate::{
    ClientId, Epoch, Index, NodeId, Protocol, Sequence, StateMachine, Time, Token,
    contract::replicated_log::{Event, Membership, Request},
    util::arena::Arena,
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, VecDeque},
    string::String,
    sync::Arc,
    vec::Vec,
};
use bytes::Bytes;
use calls::AppendedProposal;
use checkpoint::Checkpoints;
use in_flight::InFlightCalls;
use session::Sessions;
use stored::StoredState;

/// Splits a command in the log into its client, sequence number and body. Returns `None` if the
/// bytes are not a valid command.
#[must_use]
pub fn asked(command: &[u8]) -> Option<(ClientId, Sequence, &[u8])> {
    envelope::decode(command)
}

/// A replicated state machine on one node, for any protocol that implements the contract.
///
/// A client opens its session with a call of sequence zero and then numbers its calls from one. If
/// the first command opened the session implicitly, a late duplicate of that command would reopen
/// an expired session and be applied twice.
///
/// The response to a call is [`Answer::Done`] once its command has been applied,
/// [`Answer::Refused`] if it definitely will not be (it was never appended, or an entry of another
/// epoch was committed at its index), and [`Answer::Unknown`] if this node cannot tell. A node that
/// stops leading cannot tell, so it ends its open calls at once.
#[derive(Debug)]
pub struct LogService<S> {
    node: NodeId,
    machine: S,
    /// How far the state machine had applied when it was passed to this service or last restored.
    stored_state: StoredState,
    /// The last command of the state that this node found when it started, which the log must
    /// reach. Zero once a snapshot has replaced that state.
    applied_index_at_start: Index,
    /// Set once `stored_state` has turned out to describe another log.
    failure: Option<String>,
    sessions: Sessions,
    limits: Limits,
    applied_index: Index,
    /// The command that the state machine is applying.
    applying: Option<Applying>,
    /// The last command of the state machine's current batch.
    last_command_in_batch: Option<Applying>,
    /// The epoch of the last applied entry. `applied_membership` is the membership as of that entry.
    applied_epoch: Epoch,
    applied_membership: Membership,
    /// Bytes of commands applied since the last snapshot. `None` while a snapshot is being written.
    bytes_since_snapshot: Option<usize>,
    /// The size of the last snapshot, which determines a second threshold for `bytes_since_snapshot`.
    last_snapshot_bytes: u64,
    /// Bytes of the applied commands that the last stored snapshot does not cover.
    growth_bytes: u64,
    /// The part of `growth_bytes` that the snapshot being written covers.
    growth_bytes_in_snapshot: u64,
    /// Whether a snapshot has been requested and is to be taken as soon as possible.
    is_snapshot_requested: bool,
    /// Whether the requested snapshot must hold the state, so that a checkpoint is not enough.
    needs_full_snapshot: bool,
    checkpoints: Checkpoints,
    checker: Option<Arc<dyn Checker>>,
    /// Whether the current or the next snapshot was requested in order to compact the log.
    is_compacting: bool,
    /// See [`Service::set_lacks_headroom`].
    lacks_headroom: bool,
    leader: Option<NodeId>,
    /// The newest known epoch, in which snapshots are sent to other nodes.
    newest_epoch: Epoch,
    last_token: u64,
    /// Proposals passed to the protocol whose index is not yet known.
    pending_proposals: BTreeMap<Token, Vec<CallId>>,
    /// The number of commands in the newest proposal, and their size in bytes.
    last_proposal_size: (usize, usize),
    /// Proposals with a known index, in log order.
    appended_proposals: VecDeque<AppendedProposal>,
    in_flight_calls: InFlightCalls,
    /// Reads whose read index is not yet known.
    unconfirmed_reads: BTreeMap<Token, Vec<(CallId, Bytes)>>,
    /// Reads that are waiting for their read index to be applied.
    confirmed_reads: BTreeMap<Index, Vec<(CallId, Bytes)>>,
    pending_call_count: usize,
    /// The newest known membership, and the operator's pending request.
    membership_manager: MembershipManager,
    /// The result of the command that was applied last.
    last_result: Vec<u8>,
    result_buffer: Arena,
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Creates the service of `node`. `machine` must be empty or report its
    /// [last applied index](StateMachine::applied). It is given only the commands after that index.
    pub fn new(node: NodeId, machine: S, limits: Limits) -> Self {
        let mut stored_state = StoredState::default();
        stored_state.set_applied_index(machine.applied());
        Self {
            node,
            machine,
            applied_index_at_start: stored_state.applied_index(),
            stored_state,
            failure: None,
            sessions: Sessions::new(limits.sessions_max),
            limits,
            applied_index: Index::ZERO,
            applying: None,
            last_command_in_batch: None,
            applied_epoch: Epoch::ZERO,
            applied_membership: Membership {
                voters: Vec::new(),
                outgoing: Vec::new(),
                learners: Vec::new(),
            },
            bytes_since_snapshot: Some(0),
            last_snapshot_bytes: 0,
            growth_bytes: 0,
            growth_bytes_in_snapshot: 0,
            is_snapshot_requested: false,
            needs_full_snapshot: false,
            checkpoints: Checkpoints::default(),
            checker: None,
            is_compacting: false,
            lacks_headroom: false,
            leader: None,
            newest_epoch: Epoch::ZERO,
            last_token: 0,
            pending_proposals: BTreeMap::new(),
            last_proposal_size: (1, 0),
            appended_proposals: VecDeque::new(),
            in_flight_calls: InFlightCalls::default(),
            unconfirmed_reads: BTreeMap::new(),
            confirmed_reads: BTreeMap::new(),
            pending_call_count: 0,
            membership_manager: MembershipManager::default(),
            last_result: Vec::new(),
            result_buffer: Arena::default(),
        }
    }

    /// The state, as of [`applied`](Self::applied).
    pub const fn machine(&self) -> &S {
        &self.machine
    }

    #[cfg(feature = "runtime")]
    pub(crate) const fn machine_mut(&mut self) -> &mut S {
        &mut self.machine
    }

    /// The index of the last entry that this service has applied.
    #[doc(alias = "applied_index")]
    pub const fn applied(&self) -> Index {
        self.applied_index
    }

    /// The session limit: the configured one, or that of the snapshot from which the service was
    /// restored.
    pub const fn sessions_max(&self) -> usize {
        self.sessions.sessions_max()
    }

    /// Replaces the session limit, for a node that learns its group's limit only after it has
    /// started.
    ///
    /// # Panics
    /// If an entry has already been applied. A different limit might have expired different
    /// sessions.
    pub fn set_sessions_max(&mut self, sessions_max: usize) {
        assert!(
            self.applied_index == Index::ZERO,
            "the limit of sessions is the same for the whole log"
        );
        self.sessions = Sessions::new(sessions_max);
    }

    fn new_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    fn respond<P: Protocol>(&mut self, id: CallId, response: Answer, out: &mut Outbox<P>) {
        self.pending_call_count = self.pending_call_count.saturating_sub(1);
        out.answer(id, response);
    }

    fn respond_to_all<P: Protocol>(
        &mut self,
        calls: impl IntoIterator<Item = CallId>,
        response: &Answer,
        out: &mut Outbox<P>,
    ) {
        for id in calls {
            self.respond(id, response.clone(), out);
        }
    }
}

impl<S, P> Service<P> for LogService<S>
where
    S: StateMachine + 'static,
    P: Protocol<Request = Request, Event = Event>,
{
    fn application_name(&self) -> &'static str {
        self.machine.application_name()
    }

    fn configured_limits(&self) -> Option<super::ServiceLimits> {
        Some(super::ServiceLimits::Log(self.limits))
    }

    fn contract_types() -> Option<super::ContractTypes<P>> {
        Some(super::ContractTypes::Log(|request| request, |event| event))
    }

    fn disk_use(&self, call: &Call) -> super::DiskUse {
        match self.query_machine(|machine| machine.frees_space(&call.body)) {
            Some(true) => super::DiskUse::Temporary,
            _ => super::DiskUse::Permanent,
        }
    }

    fn only_reads(&self, call: &Call) -> bool {
        let is_query = || self.query_machine(|machine| machine.is_read(&call.body));
        // A query on which the application panics counts as a read; `call` rejects it.
        call.sequence != Sequence(0) && is_query().unwrap_or(true)
    }

    fn prefetch_calls(&self, calls: &[&Call]) {
        calls.iter().for_each(|call| crate::prefetch::load(call.body.first().copied()));
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        if call.body.len() > self.limits.command_bytes_max {
            return out.answer(call.id, Answer::Refused(Refusal::TooLarge));
        }
        let is_read = |machine: &S| call.sequence != Sequence(0) && machine.is_read(&call.body);
        let Some(is_query) = self.query_machine(is_read) else {
            return out.answer(call.id, Answer::Refused(Refusal::Malformed));
        };
        if let Some(leader) = self.leader
            && leader != self.node
            && !(is_query && self.limits.reads_anywhere)
        {
            return out.answer(call.id, Answer::Refused(Refusal::NotLeader(Some(leader))));
        }
        if self.pending_call_count >= self.limits.calls_max {
            // Without a leader, a retry at this node is unlikely to help.
            let refusal = self.leader.map_or(Refusal::NotLeader(None), |_| Refusal::Busy);
            return out.answer(call.id, Answer::Refused(refusal));
        }
        let immediate_response = |machine: &S| {
            if call.sequence != Sequence(0) && machine.exceeds_limits(&call.body) {
                return Some(Answer::Refused(Refusal::TooLarge));
            }
            // Ignoring such a tick when it is applied would diverge from replicas of release 0.1.2.
            if call.sequence != Sequence(0)
                && let Some(tick) = machine.tick_in(&call.body)
                && tick.epoch > self.newest_epoch
            {
                return Some(Answer::Refused(Refusal::Malformed));
            }
            machine.who_leads(&call.body, self.leader).map(Answer::Done)
        };
        match self.query_machine(immediate_response) {
            Some(None) => {}
            Some(Some(response)) => return out.answer(call.id, response),
            None => return out.answer(call.id, Answer::Refused(Refusal::Malformed)),
        }
        self.pending_call_count += 1;
        if is_query {
            self.read(call, out);
        } else if !self.in_flight_calls.attach_or_insert(now, &call) {
            self.propose(&call, out);
        }
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        if self.failure.is_some() {
            return;
        }
        match event {
            Event::Committed(entries) => self.apply(&entries, out),
            Event::Appended { token, first: first_index, epoch } => {
                self.on_appended(token, first_index, epoch, out);
            }
            Event::ReadReady { token, index: read_index } => {
                // A read index covers everything that was committed before this node started.
                if read_index < self.applied_index_at_start {
                    self.fail_state_ahead_of_log(read_index);
                } else if let Some(reads) = self.unconfirmed_reads.remove(&token) {
                    self.confirmed_reads.entry(read_index).or_default().extend(reads);
                    self.serve_ready_reads(out);
                }
            }
            Event::LeaderChanged { leader, epoch } => {
                assert!(
                    epoch >= self.newest_epoch,
                    "the epoch went back from {} to {epoch}",
                    self.newest_epoch
                );
                (self.leader, self.newest_epoch) = (leader, epoch);
                self.end_calls_of_former_leader(out);
                self.membership_manager.on_leader_change(
                    leader,
                    (self.node, self.applied_index),
                    out,
                );
            }
            Event::Rejected { token: Some(token), reason } => {
                if !self.membership_manager.on_rejected(token, &reason, out) {
                    self.reject(token, &reason, out);
                }
            }
            // Only the initial membership takes effect immediately. A later one may be in an entry
            // that is not applied yet, and is adopted when that entry is applied.
            Event::MembersChanged { index, members } => {
                if index == Index::ZERO {
                    self.applied_membership = (*members).clone();
                }
                self.membership_manager.on_members_changed(
                    index,
                    *members,
                    self.applied_index,
                    out,
                );
            }
            Event::SendSnapshot { manifest, .. } if manifest.id.is_checkpoint() => {
                self.replace_checkpoint(now, manifest.index, out);
            }
            Event::SendSnapshot { to, manifest } => {
                out.snapshots.push(SnapshotOrder::Send {
                    to,
                    epoch: self.newest_epoch,
                    manifest: *manifest,
                });
            }
            Event::Restore(manifest) => {
                out.snapshots.push(SnapshotOrder::Open { manifest: *manifest })
            }
            Event::Rejected { token: None, .. } => {}
        }
    }

    fn manage(&mut self, _now: Time, id: CallId, request: Manage, out: &mut Outbox<P>) {
        // A node may request leadership for itself if its protocol allows that.
        let is_transfer_to_self = request == Manage::Transfer(Some(self.node));
        if self.leader != Some(self.node) && !is_transfer_to_self {
            return out.answer(id, Answer::Refused(Refusal::NotLeader(self.leader)));
        }
        if is_transfer_to_self && self.leader == Some(self.node) {
            return out.answer(id, Answer::Done(Manage::encode_leader(self.node)));
        }
        let token = self.new_token();
        self.membership_manager.submit(id, token, request, out);
    }

    fn abandon(&mut self, _now: Time, id: CallId, _out: &mut Outbox<P>) {
        self.membership_manager.abandon(id);
    }

    fn applied(&self) -> Option<Index> {
        Some(self.applied_index)
    }

    fn applying(&self) -> Option<Applying> {
        self.applying
    }

    fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    fn keep_snapshot(&mut self, _now: Time, out: &mut Outbox<P>) {
        self.request_full_snapshot(out);
    }

    fn shorten_log(&mut self, _now: Time, out: &mut Outbox<P>) {
        // The driver repeats the request while a large snapshot is being written. Do not write the
        // snapshot twice, and without headroom queue none: the disk has no room for three.
        let is_in_progress =
            self.bytes_since_snapshot.is_none() && (self.is_compacting || self.lacks_headroom);
        if self.limits.snapshot_bytes > 0 && !is_in_progress {
            self.is_compacting = true;
            self.request_snapshot(out);
        }
    }

    fn compaction(&self) -> Option<Compaction> {
        let (state_bytes, growth_bytes) = match self.checkpoints.last_checkpoint_bytes {
            Some(checkpoint_bytes) => (checkpoint_bytes, 0),
            None => (self.last_snapshot_bytes, self.growth_bytes),
        };
        (self.limits.snapshot_bytes > 0).then_some(Compaction::Snapshot {
            state_bytes,
            growth_bytes,
            is_running: self.bytes_since_snapshot.is_none(),
        })
    }

    fn set_lacks_headroom(&mut self, lacks_headroom: bool) {
        self.lacks_headroom = lacks_headroom;
    }

    fn set_snapshot_bytes(&mut self, bytes: usize) {
        self.limits.snapshot_bytes = bytes;
    }

    fn set_checker(&mut self, checker: Arc<dyn Checker>) {
        self.checker = Some(checker);
    }

    fn snapshot(&mut self, now: Time, report: SnapshotReport, out: &mut Outbox<P>) {
        match report {
            SnapshotReport::Kept(manifest) => {
                assert!(
                    manifest.index <= self.applied_index,
                    "a snapshot at {} was taken of a state at {}",
                    manifest.index,
                    self.applied_index
                );
                self.growth_bytes -= core::mem::take(&mut self.growth_bytes_in_snapshot);
                self.last_snapshot_bytes = manifest.size;
                self.on_save_finished(out);
                out.requests.push(Request::SnapshotTaken(Box::new(manifest)));
            }
            // Retry once the same number of bytes has been applied again.
            SnapshotReport::NotKept(id) => {
                self.checkpoints.on_write_failed(now, id);
                self.on_save_finished(out);
            }
            SnapshotReport::Received { from, manifest } => {
                out.requests.push(Request::SnapshotReceived { from, manifest: Box::new(manifest) });
            }
            SnapshotReport::Progress { peer, id, bytes } => {
                out.requests.push(Request::SnapshotProgress { peer, id, bytes });
            }
            SnapshotReport::Failed { peer, id } => {
                out.requests.push(Request::SnapshotFailed { peer, id });
            }
            SnapshotReport::Opened { manifest, chunks } => {
                assert!(
                    manifest.index >= self.applied_index,
                    "the snapshot at {} would undo the commands up to {}",
                    manifest.index,
                    self.applied_index
                );
                let restore_result = self.restore(chunks, out);
                if self.failure.is_some() {
                    return;
                }
                if let Err(reason) = restore_result {
                    panic!("the snapshot at {} is damaged: {reason}", manifest.index);
                }
                assert!(
                    self.applied_index == manifest.index,
                    "the snapshot at {} says that it is at {}",
                    manifest.index,
                    self.applied_index
                );
                self.last_snapshot_bytes = manifest.size;
                (self.growth_bytes, self.growth_bytes_in_snapshot) = (0, 0);
                (self.applied_epoch, self.applied_membership) =
                    (manifest.epoch, manifest.newest().1.clone());
                self.membership_manager.on_applied(self.applied_index, out);
            }
        }
    }
}
