//! The leader: recovering slots, proposing, and counting acceptances [Lamport01 §3].

use crate::{
    lease::Lease,
    message::Message,
    node::{MultiPaxos, Role},
    promises::Promises,
    read::Reads,
    record::Record,
    requests::reject,
    transfer::LeadershipTransfer,
    window::Window,
};
use alloc::{boxed::Box, collections::VecDeque, vec::Vec};
use consensus_core::{
    Early, Effects, Epoch, Index, Lsn, NodeId, Time, Token, Unsynced,
    contract::replicated_log::{Event, Membership, Reason},
    log::{Commands, EntryKind, Place, Run},
    rest::LeaderRest,
};

/// No-ops in one run: they are sent in one message.
const NOOPS_MAX: u64 = 65_536;

/// What waits for its place in the log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Proposed {
    Commands(Option<Token>, Commands),
    /// The new membership.
    Members(Option<Token>, Box<Membership>),
}

/// What a leader knows beyond the others.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Leader {
    pub(crate) windows: Vec<Window>,
    /// What has no place yet. All that there is room for gets it at the end of a batch.
    pub(crate) proposed: VecDeque<Proposed>,
    /// Its own acceptance counts in the next slot.
    pub(crate) own_votes: bool,
    /// Phase 1, which goes on when new voters decide later slots.
    pub(crate) promises: Box<Promises>,
    /// A phase 1 quorum of each group that decides a slot not yet chosen has promised.
    pub(crate) promised: bool,
    /// The last slot to propose in, apart from the limit that α sets.
    pub(crate) last_allowed: Index,
    /// Up to here nothing may stay empty for long: a change holds after it.
    pub(crate) fill_through: Index,
    /// The newest entry about members that it has placed; beyond everything while one waits for its
    /// place.
    pub(crate) change: Index,
    /// Own acceptances that the own disk has not reported yet.
    unsynced: Unsynced<Index>,
    /// Up to here the own acceptances are on disk.
    pub(crate) own: Index,
    /// The last slot proposed.
    pub(crate) last: Index,
    /// The last slot taken over from earlier ballots: reads wait until it is chosen.
    pub(crate) recovered: Index,
    /// An acceptor's progress, or the leader's own, moved in this batch.
    pub(crate) moved: bool,
    /// Payload bytes proposed and not chosen.
    unchosen_bytes: usize,
    pub(crate) reads: Reads,
    pub(crate) lease: Lease,
    pub(crate) transfer: Option<LeadershipTransfer>,
    pub(crate) rest: LeaderRest,
}

impl Leader {
    pub(crate) fn new(promises: Box<Promises>, chosen: Index, durable: Lsn) -> Self {
        Self {
            windows: Vec::new(),
            proposed: VecDeque::new(),
            own_votes: false,
            promises,
            promised: true,
            last_allowed: chosen,
            fill_through: chosen,
            change: Index::ZERO,
            unsynced: Unsynced::new(durable),
            own: chosen,
            last: chosen,
            recovered: chosen,
            // In a group of one no other acceptor would set it.
            moved: true,
            unchosen_bytes: 0,
            reads: Reads::default(),
            lease: Lease::default(),
            transfer: None,
            rest: LeaderRest::default(),
        }
    }

    /// Every slot proposed is chosen and on this node's disk, and nothing waits.
    pub(crate) fn is_idle(&self, chosen: Index) -> bool {
        let last = self.last;
        last == chosen
            && self.own == last
            && self.promised
            && self.proposed.is_empty()
            && self.change.max(self.recovered).max(self.fill_through) <= last
            && self.promises.highest.last() <= last
            && self.reads.is_idle()
            && self.transfer.is_none()
    }

    /// The own disk has everything up to `lsn`.
    #[inline]
    pub(crate) fn settle(&mut self, lsn: Lsn) {
        if let Some(own) = self.unsynced.settle_newest(lsn) {
            self.own = own;
            self.moved = true;
        }
    }

    pub(crate) fn window(&mut self, peer: NodeId) -> Option<&mut Window> {
        self.windows.iter_mut().find(|window| window.peer == peer)
    }

    /// The last slot up to which `size` voters of the next one have accepted everything.
    #[inline]
    fn accepted_by(&self, size: usize) -> Index {
        // Groups are small: comparing each with each beats sorting.
        let all = || {
            let others = self.windows.iter().filter(|window| window.votes);
            let own = self.own_votes.then_some(self.own);
            own.into_iter().chain(others.map(|window| window.through))
        };
        let by_enough = |reached: &Index| all().filter(|other| other >= reached).count() >= size;
        all().filter(by_enough).max().unwrap_or_default()
    }

    /// Splits a batch that can never be under way as a whole. Its parts follow on each other.
    #[cold]
    fn propose_parts(&mut self, mut token: Option<Token>, commands: &Commands, room: u64) {
        let mut part = Commands::default();
        for command in commands.iter() {
            part.push(command);
            if part.count() as u64 == room {
                let part = core::mem::take(&mut part);
                self.proposed
                    .push_back(Proposed::Commands(token.take(), part));
            }
        }
        if !part.is_empty() {
            self.proposed
                .push_back(Proposed::Commands(token.take(), part));
        }
    }
}

impl MultiPaxos {
    /// Proposes the value of the highest ballot in each slot that an acceptor has reported, and a no-op in each
    /// hole between. An acceptor that was not asked may hold a value there, and the node that proposed it must
    /// be able to learn that it is lost [Lamport01 §3]. Goes as far as slots may be proposed now.
    #[cold]
    pub(crate) fn recover_slots(&mut self, effects: &mut Effects<Self>) {
        let limit = self.limit();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let (first, all) = (leader.last.next(), leader.promises.highest.last());
        leader.recovered = leader.recovered.max(all);
        let last = all.min(limit);
        let mut told = Vec::new();
        leader
            .promises
            .highest
            .each(first, last, |_, run| told.push(run.clone()));
        if all <= last {
            leader.promises.recovered(all);
        }
        let mut next = first;
        let mut recovered = Vec::new();
        for run in told {
            if next < run.first() {
                recovered.push(self.noops(next, run.first()));
            }
            next = run.last().next();
            recovered.push(run);
        }
        if next <= last {
            recovered.push(self.noops(next, last.next()));
        }
        if planted!(self.config.options, HoleFilledWithCommand) {
            self.plant_commands(&mut recovered);
        }
        for run in recovered {
            self.accept_own(run, effects);
        }
    }

    /// No-ops for `first..end`.
    fn noops(&self, first: Index, end: Index) -> Run {
        let mut commands = Commands::default();
        (first.0..end.0).for_each(|_| commands.push(b""));
        commands.place(Place {
            first,
            epoch: self.promised.into(),
            previous: Epoch::ZERO,
            kind: EntryKind::Noop,
        })
    }

    /// A planted bug.
    fn plant_commands(&self, recovered: &mut [Run]) {
        for run in recovered.iter_mut().filter(|r| r.kind() == EntryKind::Noop) {
            if run.epoch() == self.promised.into() {
                let mut commands = Commands::default();
                (0..run.count()).for_each(|_| commands.push(b"a new command"));
                *run = commands.place(Place {
                    first: run.first(),
                    epoch: run.epoch(),
                    previous: Epoch::ZERO,
                    kind: EntryKind::Command,
                });
            }
        }
    }

    #[inline]
    pub(crate) fn propose(
        &mut self,
        token: Option<Token>,
        commands: Commands,
        effects: &mut Effects<Self>,
    ) {
        let (bound, hint) = (self.config.options.unchosen_bytes_max, self.leader_known());
        let Role::Leader(leader) = &mut self.role else {
            return reject(token, Reason::NotLeader { hint }, effects);
        };
        let bytes = commands.payload_bytes();
        if leader.unchosen_bytes > 0 && leader.unchosen_bytes + bytes > bound {
            return reject(token, Reason::Busy, effects);
        }
        if commands.is_empty() {
            return;
        }
        leader.unchosen_bytes += bytes;
        let room = self.config.0.options.alpha - 1;
        if commands.count() as u64 <= room {
            leader
                .proposed
                .push_back(Proposed::Commands(token, commands));
        } else {
            leader.propose_parts(token, &commands, room);
        }
    }

    pub(crate) fn propose_members(&mut self, token: Token, members: Box<Membership>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.change = Index(u64::MAX);
            let members = Proposed::Members(Some(token), members);
            leader.proposed.push_back(members);
        }
    }

    /// The leader is its own first acceptor.
    #[inline]
    fn accept_own(&mut self, run: Run, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let ballot = self.promised;
        let lsn = effects.persist(Record::Accepted {
            ballot,
            run: run.clone(),
        });
        self.marks.wrote(lsn, run.last());
        leader.last = run.last();
        leader.unsynced.push(lsn, run.last());
        if run.kind() == EntryKind::Membership {
            leader.change = run.last();
            self.own_change = run.last();
        }
        self.slots.put_written(ballot, run, lsn);
    }

    #[inline]
    pub(crate) fn flush_leader(&mut self, now: Time, effects: &mut Effects<Self>) {
        self.accept_proposed(effects);
        self.advance_chosen(effects);
        if self.has_unplaced() {
            self.accept_proposed(effects);
        }
        self.ask_for_reads(now, effects);
        self.replicate(effects);
        if !self.is_voter() {
            self.leave(effects);
        }
    }

    /// Whether anything waits for room, which may just have come.
    #[inline]
    fn has_unplaced(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let most = leader.fill_through.max(leader.promises.highest.last());
        most > leader.last || !leader.proposed.is_empty()
    }

    /// Makes one run of everything proposed in this batch, as far as there is room.
    #[inline]
    fn accept_proposed(&mut self, effects: &mut Effects<Self>) {
        let (epoch, limit): (Epoch, _) = (self.promised.into(), self.limit());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if leader.promises.highest.last() > leader.last {
            return self.recover_slots(effects);
        }
        let mut last = leader.last;
        let mut all = Commands::default();
        while let Some(Proposed::Commands(token, commands)) = leader.proposed.front() {
            let (first, count) = (last.next(), commands.count() as u64);
            if last.0 + count > limit.0 {
                break;
            }
            last.0 += count;
            if let Some(token) = *token {
                // This concerns the leader's own memory alone, and need not wait for the disk.
                effects.emit_early(
                    Event::Appended {
                        token,
                        first,
                        epoch,
                    },
                    Early::Authority(self.since.lsn()),
                );
            }
            if let Some(Proposed::Commands(_, commands)) = leader.proposed.pop_front() {
                all.append(commands);
            }
        }
        let first = leader.last.next();
        // A batch longer than the slots that are left to this leader never gets a place, and holds up nothing.
        let waits = leader.proposed.front().is_some_and(|front| match front {
            Proposed::Commands(_, commands) => {
                last.0 + commands.count() as u64 <= leader.last_allowed.0
            }
            Proposed::Members(..) => true,
        });
        let fills = leader.fill_through > last && !waits;
        if !all.is_empty() {
            let place = Place {
                first,
                epoch,
                ..Place::default()
            };
            self.accept_own(all.place(place), effects);
        }
        if (waits || fills) && last < limit {
            self.accept_rare(fills, limit, effects);
        }
    }

    /// Proposes a membership change; or no-ops, which fill the slots before the one from which a change holds.
    #[cold]
    fn accept_rare(&mut self, fills: bool, limit: Index, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let next = leader.last.next();
        if fills {
            let most = Index(next.0.saturating_add(NOOPS_MAX));
            let end = leader.fill_through.min(limit).next().min(most);
            let noops = self.noops(next, end);
            return self.accept_own(noops, effects);
        }
        let is_change = |proposed: &mut Proposed| matches!(proposed, Proposed::Members(..));
        if let Some(Proposed::Members(_, members)) = leader.proposed.pop_front_if(is_change) {
            let place = Place {
                first: next,
                epoch: self.promised.into(),
                kind: EntryKind::Membership,
                ..Place::default()
            };
            self.accept_own(Run::single(place, &members.to_entry()), effects);
            // More may follow.
            self.accept_proposed(effects);
        }
    }

    /// A slot is chosen once a phase 2 quorum has accepted it under this ballot.
    #[inline]
    fn advance_chosen(&mut self, effects: &mut Effects<Self>) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if !core::mem::take(&mut leader.moved) {
            return;
        }
        let size = self.group.next().quorums.phase2_size();
        let reached = leader.accepted_by(size).min(self.group.next_through());
        if reached <= self.chosen {
            // Promises may have come that reads wait for.
            return self.serve_reads(effects);
        }
        let mut bytes = 0;
        self.slots.each(self.chosen.next(), reached, |_, run| {
            bytes += run.payload_bytes();
        });
        leader.unchosen_bytes = leader.unchosen_bytes.saturating_sub(bytes);
        self.advance_to(reached);
        if self.group_changed {
            self.meet_acceptors();
            // Other voters may decide the next slot, and may have accepted it.
            self.advance_chosen(effects);
            return self.confirm_reads(effects);
        }
        self.serve_reads(effects);
    }

    /// Sends each acceptor what it lacks, within its window.
    #[inline]
    fn replicate(&mut self, effects: &mut Effects<Self>) {
        let (ballot, chosen, authority) = (self.promised, self.chosen, self.since.lsn());
        let options = &self.config.0.options;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for window in &mut leader.windows {
            let mut carried = false;
            window.skip(self.slots.base());
            while let Some((from, to)) = window.due(
                leader.last,
                options.inflight_accepts_max,
                options.inflight_bytes_max,
            ) {
                let Some(run) = self.slots.gather(from, to, options.append_bytes_max) else {
                    break;
                };
                window.sent(run.first(), run.last(), run.payload_bytes());
                let message = Message::Accept {
                    ballot,
                    run,
                    chosen,
                };
                if options.parallel_write {
                    effects.send_early(window.peer, message, Early::Authority(authority));
                } else {
                    effects.send(window.peer, message);
                }
                carried = true;
            }
            if carried {
                window.announced = Some(chosen);
            } else if window.announced.is_none_or(|announced| announced < chosen)
                && window.through >= chosen
            {
                // No accept carries it: it is sent by itself.
                window.announced = Some(chosen);
                let message = Message::Decide { ballot, chosen };
                effects.send_early(window.peer, message, Early::Authority(authority));
            }
        }
    }

    #[inline]
    pub(crate) fn on_accepted(
        &mut self,
        from: NodeId,
        ballot: consensus_core::Ballot,
        first: Index,
        last: Index,
    ) {
        let late =
            planted!(self.config.options, LateAcceptances) && ballot.node == self.config.node;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // An acceptance of a ballot that was given up says nothing about this one's values.
        let current = ballot == self.promised || late;
        if !current || first > last || last > leader.last {
            return;
        }
        if let Some(window) = leader.windows.iter_mut().find(|w| w.peer == from) {
            leader.moved |= window.accepted(first, last);
        }
    }

    /// A heartbeat round is over: what was lost goes out again.
    pub(crate) fn leader_round_over(&mut self, effects: &mut Effects<Self>) {
        let (chosen, pulse) = (self.chosen, &self.pulse);
        // Without elections there are no heartbeats to be answered.
        let asks = self.config.options.elections;
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for window in &mut leader.windows {
            let answers = !asks || pulse.chosen_at(window.peer).is_some();
            window.tick(chosen, answers);
        }
        // What is chosen counts as accepted now, and may complete a quorum for what comes after it.
        leader.moved = true;
        leader.reads.ask_again();
        if !leader.promised {
            self.ask_promises(effects);
        }
        self.renew_lease();
        self.transfer_round_over(effects);
    }
}
