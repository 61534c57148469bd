//! Leadership rules: which machine may host, and when an incarnation begins and ends.

use super::{
    Timer,
    command::Command,
    host::{Host, LogAlgorithm},
    hosted::{GroupRequest, HostedNode},
    log::{ApplyOutcome, HostClaim},
    rope::SHARED_BYTES_MIN,
};
use crate::{
    Algorithm, Boot, Effects, Epoch, Index, Input, Lsn, NodeId, Protocol, Time, Token, Wire,
    admission::Roster,
    contract::replicated_log::{Event, MemberChange, Reason, Request},
    log::{Commands, EntryKind, Run, growth},
};
use alloc::{boxed::Box, vec::Vec};
use core::{ops::RangeInclusive, time::Duration};

/// How long lazy records wait for a forced one before they are proposed alone.
const LAZY_PROPOSAL_DELAY: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_millis(100);
/// The hosted node is asked to reclaim after this many bytes of commands.
const RECLAIM_BYTES: usize = 16 << 20;
/// The hosted node's log may be this many times as large as its checkpoint and the commits since.
const CHECKPOINT_MULTIPLE_MAX: usize = 4;
/// How long a leader whose proposal was rejected waits before it proposes a new incarnation.
const RETRY_DELAY: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_millis(60);

/// The time that a new host takes per record and per byte to rebuild the hosted node and its
/// application, in nanoseconds. About 1.5 times what a shard takes on an EPYC core.
const RECOVERY_NANOS_PER_RECORD: u64 = 3_000;
const RECOVERY_NANOS_PER_BYTE: u64 = 4;

/// The token of leadership transfers. It belongs to no incarnation, so a rejection ends none.
const TRANSFER_TOKEN: Token = Token(0);
/// The same for membership changes. The requester retries until the membership shows the change.
const MEMBER_CHANGE_TOKEN: Token = Token(u64::MAX);

/// This machine's role for the hosted node.
#[derive(Clone)]
pub(super) enum Role<P: Protocol> {
    /// Not involved.
    Idle,
    /// Leads the group, and has proposed a new incarnation.
    Claiming { epoch: Epoch, attempt: u64 },
    /// Runs the hosted node.
    Hosting(Box<HostedNode<P>>),
}

impl<P: Protocol> Role<P> {
    pub(super) fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Idle => None,
            Self::Claiming { epoch, .. } => Some(*epoch),
            Self::Hosting(hosted) => Some(hosted.epoch),
        }
    }
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    pub(super) fn on_group_event(&mut self, now: Time, event: &Event, effects: &mut Effects<Self>) {
        match event {
            Event::LeaderChanged { epoch, leader } => {
                let (epoch, leader) = (*epoch, *leader);
                (self.epoch, self.leader) = (epoch, leader);
                self.is_transfer_pending &= leader.is_none();
                self.change_awaits = None;
                let is_leader = leader == Some(self.config.node);
                if !is_leader || self.role.epoch() != Some(epoch) {
                    self.end_incarnation();
                }
                if is_leader && matches!(self.role, Role::Idle) {
                    self.propose_incarnation();
                }
            }
            Event::Committed(entries) => self.apply(now, entries, effects),
            Event::ReadReady { token, index } => {
                if let Role::Hosting(hosted) = &mut self.role {
                    hosted.on_read_ready(*token, *index);
                }
            }
            Event::Rejected {
                token: Some(MEMBER_CHANGE_TOKEN),
                reason: Reason::TooFarBehind { node },
            } => self.change_awaits = Some(*node),
            Event::Appended { token: MEMBER_CHANGE_TOKEN, .. }
            | Event::Rejected { token: Some(MEMBER_CHANGE_TOKEN), .. } => {}
            // If a proposal of this incarnation was appended in another epoch, this machine was
            // deposed and re-elected in between.
            Event::Appended { token, epoch, .. } => {
                if token.0 > self.last_stale_token
                    && self.role.epoch().is_some_and(|own_epoch| own_epoch != *epoch)
                {
                    self.end_incarnation_and_retry(effects);
                }
            }
            // A rejected transfer to a chosen successor is retried with any successor. A rejected
            // proposal (next arm) is never retried, because later ones may have been accepted.
            Event::Rejected { token, .. } if *token == Some(TRANSFER_TOKEN) => {
                match self.transfer_target.take() {
                    Some(_) => self.request_transfer(None),
                    None => self.is_transfer_pending = false,
                }
            }
            Event::Rejected { token, .. } => {
                if token.is_some_and(|token| token.0 > self.last_stale_token) {
                    self.end_incarnation_and_retry(effects);
                }
            }
            Event::MembersChanged { index, members } => {
                self.members = Some((*index, (**members).clone()))
            }
            Event::SendSnapshot { to, manifest } => self.send_snapshot(*to, manifest, effects),
            Event::Restore(manifest) => self.restore(manifest, effects),
        }
    }

    /// If this replica leads, transfers leadership to `target`, or to any other machine.
    pub(crate) fn transfer_leadership(&mut self, target: Option<NodeId>) {
        if self.leader == Some(self.config.node) && !self.is_transfer_pending {
            self.is_transfer_pending = true;
            // Do not pick a machine that is down: the leader may reject proposals while it waits
            // for the transfer.
            let is_inactive = |node| {
                let view = self.replica().view();
                let mut peers = view.iter().flat_map(|view| &view.peers);
                peers.any(|peer| peer.node == node && peer.active == Some(false))
            };
            let target = target.filter(|node| !is_inactive(*node));
            self.transfer_target = target;
            self.request_transfer(target);
        }
    }

    /// Proposes a membership change, unless the membership is no longer that of entry `membership_index`.
    pub(crate) fn change_members(&mut self, membership_index: Index, change: MemberChange) {
        self.change_awaits = None;
        if matches!(self.members(), Some((_, index, true)) if index == membership_index) {
            let (token, changes) = (MEMBER_CHANGE_TOKEN, alloc::vec![change]);
            self.group_requests.push(Request::ChangeMembers { token, changes });
        }
    }

    /// The rosters of the group's replica, with what operators need to know about a nested log.
    pub(crate) fn rosters(&self) -> Vec<Roster> {
        let mut rosters = self.replica().rosters();
        for roster in &mut rosters {
            roster.epoch = Some(self.replica().leader_epoch());
            roster.change_awaits = self.change_awaits;
        }
        rosters
    }

    fn request_transfer(&mut self, target: Option<NodeId>) {
        let token = TRANSFER_TOKEN;
        self.group_requests.push(Request::TransferLeadership { token, to: target });
    }

    /// Ends the current incarnation, or the attempt to begin one.
    fn end_incarnation(&mut self) {
        self.role = Role::Idle;
        self.last_stale_token = self.last_token;
        // Drop this incarnation's requests. Snapshot requests belong to the machine and are kept.
        let belongs_to_incarnation =
            |request: &Request| matches!(request, Request::Propose { .. } | Request::Read { .. });
        self.group_requests.retain(|request| !belongs_to_incarnation(request));
    }

    /// Like [`Self::end_incarnation`], but schedules a retry if this machine still leads.
    pub(super) fn end_incarnation_and_retry(&mut self, effects: &mut Effects<Self>) {
        self.end_incarnation();
        if self.leader == Some(self.config.node) {
            effects.set_timer(Timer::Again, RETRY_DELAY);
        }
    }

    pub(super) fn on_retry_timer(&mut self) {
        if self.leader == Some(self.config.node) && matches!(self.role, Role::Idle) {
            self.propose_incarnation();
        }
    }

    /// Proposes a new incarnation.
    fn propose_incarnation(&mut self) {
        self.attempt += 1;
        self.role = Role::Claiming { epoch: self.epoch, attempt: self.attempt };
        let command =
            Command::Begin { node: self.config.node, boot: self.boot, attempt: self.attempt };
        let mut encoded_command = Vec::new();
        command.encode(&mut encoded_command);
        self.propose(Commands::one(&encoded_command));
    }

    fn propose(&mut self, commands: Commands) {
        self.last_token += 1;
        let token = Some(Token(self.last_token));
        self.group_requests.push(Request::Propose { token, commands });
    }

    /// Applies committed entries.
    fn apply(&mut self, now: Time, entries: &Run, effects: &mut Effects<Self>) {
        assert!(
            entries.first() == self.applied_index.next(),
            "state machine safety: {entries:?} is delivered after {}",
            self.applied_index
        );
        self.record_snapshot_point(self.applied_index, self.applied_epoch);
        let mut released_through = None;
        if entries.kind() == EntryKind::Command {
            let has_long_command = entries.payload_bytes() >= SHARED_BYTES_MIN
                && entries.iter().any(|command| command.len() >= SHARED_BYTES_MIN);
            for (command, index) in entries.shared_payloads().zip(entries.first().0..) {
                let position_before = self.log.current_position();
                match self.log.apply(command) {
                    ApplyOutcome::IncarnationStarted(host_claim) => {
                        self.on_incarnation_started(now, host_claim, entries.epoch(), effects)
                    }
                    ApplyOutcome::Released(lsn) => released_through = Some(lsn),
                    ApplyOutcome::RecordWritten(lsn) => self.detach_record(lsn, has_long_command),
                    ApplyOutcome::NoEffect if self.log.current_position() != position_before => {
                        self.detach_part()
                    }
                    ApplyOutcome::NoEffect => {
                        self.record_snapshot_point(Index(index), entries.epoch())
                    }
                }
            }
        }
        (self.applied_index, self.applied_epoch) = (entries.last(), entries.epoch());
        self.bytes_since_reclaim += entries.payload_bytes();
        self.bytes_since_snapshot += entries.payload_bytes();
        if let Some(released_through) = released_through {
            self.compact_released(released_through, effects);
        }
        self.compact_if_due(effects);
    }

    /// On the host, keeps the record that has just been committed only once in memory.
    fn detach_record(&mut self, lsn: Lsn, shares_run_with_long_one: bool) {
        if let Role::Hosting(hosted) = &mut self.role {
            let original_encoding = hosted.take_shared_encoding(lsn);
            // A short record would keep the long ones of its run alive.
            if original_encoding.is_some() || shares_run_with_long_one {
                self.log.detach_last(original_encoding);
            }
        }
    }

    /// The same for a part of a checkpoint.
    fn detach_part(&mut self) {
        if let Role::Hosting(hosted) = &self.role
            && let Some(checkpoint) = &hosted.proposals.checkpoint
        {
            self.log.detach_last_part(&checkpoint.encoding());
        }
    }

    /// An estimate of how long a new host is busy with recovery.
    pub(crate) fn recovery_time(&self) -> Duration {
        let record_nanos = RECOVERY_NANOS_PER_RECORD * self.log.count() as u64;
        Duration::from_nanos(record_nanos + RECOVERY_NANOS_PER_BYTE * self.log.bytes() as u64)
    }

    /// Handles the committed start of an incarnation. If this machine proposed it, the hosted node
    /// recovers from all earlier committed records. Otherwise any incarnation running here ends.
    fn on_incarnation_started(
        &mut self,
        now: Time,
        host_claim: HostClaim,
        epoch: Epoch,
        effects: &mut Effects<Self>,
    ) {
        let incarnation = self.log.incarnation;
        self.record_latest_host(incarnation, host_claim.0);
        let is_own_claim = match &self.role {
            Role::Claiming { epoch: claimed_epoch, attempt } => {
                host_claim == (self.config.node, self.boot, *attempt) && *claimed_epoch == epoch
            }
            Role::Idle | Role::Hosting(_) => false,
        };
        if !is_own_claim {
            if matches!(self.role, Role::Hosting(_)) {
                self.end_incarnation_and_retry(effects);
            }
            return;
        }
        self.log.make_records_contiguous();
        let records = self.log.records_after(Lsn::ZERO);
        match P::recover(self.config.hosted_config.clone(), incarnation, records) {
            Ok(protocol) => {
                let (last_lsn, part_bytes) = (self.log.last_lsn, self.config.snapshot_part_bytes);
                let mut hosted = HostedNode::new(
                    protocol,
                    incarnation,
                    epoch,
                    last_lsn,
                    part_bytes,
                    self.config.event_order,
                );
                hosted.handle(now, Input::Start);
                self.role = Role::Hosting(Box::new(hosted));
            }
            Err(error) => panic!("every prefix is a legal state: {error}"),
        }
    }

    pub(super) fn record_latest_host(&mut self, incarnation: Boot, node: NodeId) {
        if incarnation >= self.latest_incarnation.0 {
            self.latest_incarnation = (incarnation, Some(node));
        }
    }

    pub(super) fn on_lazy_timer(&mut self, incarnation: Boot) {
        if let Role::Hosting(hosted) = &mut self.role
            && hosted.incarnation == incarnation
            && hosted.has_unproposed_records()
        {
            hosted.queue_all_records();
            let requests = hosted.take_proposals();
            self.submit_group_requests(requests);
        }
    }

    pub(super) fn submit_group_requests(&mut self, requests: Vec<GroupRequest>) {
        for request in requests {
            match request {
                GroupRequest::Write(commands) => self.propose(commands),
                GroupRequest::ProveLeadership(token) => {
                    self.group_requests.push(Request::Read { token })
                }
            }
        }
    }

    /// Ends the hosted node's batch, and any further batches triggered by its records becoming
    /// durable.
    pub(super) fn end_hosted_batch(&mut self, now: Time, effects: &mut Effects<Self>) {
        loop {
            self.reclaim_hosted(now);
            let Role::Hosting(hosted) = &mut self.role else {
                return;
            };
            let (committed_position, durable_lsn) =
                (self.log.current_position(), effects.durable());
            hosted.proposals.retire_completed(committed_position, durable_lsn);
            let had_unproposed_records = hosted.has_unproposed_records();
            let skips_leadership_proof = self.config.skips_leadership_proof;
            let mut requests =
                hosted.end_batch(now, skips_leadership_proof, &mut self.last_token, effects);
            let incarnation = hosted.incarnation;
            for (timer, delay_range) in hosted.take_timers() {
                effects.timers.push((Timer::Hosted(incarnation, timer), delay_range));
            }
            if hosted.has_unproposed_records() && !had_unproposed_records {
                effects.set_timer(Timer::Lazy(incarnation), LAZY_PROPOSAL_DELAY);
            }
            let follow_up_requests =
                hosted.advance_durable_lsn(now, self.applied_index, self.log.last_lsn, effects);
            let needs_another_batch = follow_up_requests.is_some();
            requests.extend(follow_up_requests.into_iter().flatten());
            self.submit_group_requests(requests);
            if !needs_another_batch {
                return;
            }
        }
    }

    /// If the hosted node's log has grown large, asks the node to rewrite the live records in its
    /// older half.
    fn reclaim_hosted(&mut self, now: Time) {
        let (reclaim_interval, record_count) = (self.config.reclaim_every, self.log.count());
        let Role::Hosting(hosted) = &mut self.role else {
            return;
        };
        // The pending checkpoint will release more, and rewriting the previous one would interrupt
        // it.
        if hosted.proposals.checkpoint.is_some() {
            return;
        }
        // Every commit after a checkpoint is live, and large checkpoints are far apart. Reclaiming
        // half of the log would rewrite the checkpoint and those commits again and again, so
        // reclaim exactly up to the checkpoint. If the log grows without a new checkpoint, as with
        // transactions that abort, fall back to the general rule. A small checkpoint is treated
        // alike if much precedes it, because it may have been taken to free disk space.
        if let Some((checkpoint_lsn, live_bytes)) = hosted.checkpoint()
            && (growth::default_log_bytes_before_rewrite(live_bytes) > 0
                || self.log.bytes() > live_bytes + super::NEGLIGIBLE_BYTES)
        {
            if self.log.lsn_at(0).is_some_and(|oldest_lsn| oldest_lsn < checkpoint_lsn) {
                if self.log.last_lsn >= checkpoint_lsn.max(hosted.next_reclaim_lsn) {
                    (self.bytes_since_reclaim, self.rewritten_bytes) = (0, 0);
                    hosted.handle(now, Input::Reclaim(checkpoint_lsn));
                    hosted.next_reclaim_lsn = hosted.last_lsn().next();
                }
                return;
            }
            if growth::default_log_bytes_before_rewrite(live_bytes) > 0
                && self.log.bytes() < live_bytes.saturating_mul(CHECKPOINT_MULTIPLE_MAX)
            {
                return;
            }
        }
        // Count bytes as well as records, because a snapshot holds them all. Rewritten bytes count
        // as new too, so require twice their size, or each reclaim would trigger the next.
        let threshold_bytes = RECLAIM_BYTES.max(2 * self.rewritten_bytes);
        let exceeds_threshold = self.bytes_since_reclaim >= threshold_bytes && record_count > 0;
        if exceeds_threshold
            || (record_count >= reclaim_interval.max(1)
                && self.log.last_lsn >= hosted.next_reclaim_lsn)
        {
            self.bytes_since_reclaim = 0;
            if let Some(before_lsn) = self.log.lsn_at(record_count / 2) {
                let batch_bytes_before = hosted.batch_bytes();
                hosted.handle(now, Input::Reclaim(before_lsn));
                self.rewritten_bytes = hosted.batch_bytes() - batch_bytes_before;
            }
            // Only records after the rewritten ones count towards the next reclaim. With more than
            // `reclaim_interval` live records, each reclaim would otherwise trigger the next, and the
            // rewrites would crowd out the transactions that could end those records.
            hosted.next_reclaim_lsn = Lsn(hosted.last_lsn().0 + reclaim_interval as u64 / 8 + 1);
        }
    }
}
