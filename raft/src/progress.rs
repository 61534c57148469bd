//! Replication progress of one follower, as its leader sees it.

use alloc::{boxed::Box, collections::VecDeque};
use consensus_core::{
    Backoff, Index, NodeId,
    contract::replicated_log::{Manifest, SnapshotId},
};

/// Bytes on their way at first to a follower that lacks what is committed.
const LEAST: usize = 64 << 10;
/// A follower catches up if it takes this many between two heartbeats, and twice what is committed meanwhile.
const ENOUGH: usize = 1 << 20;
/// Doubling more often than that would allow more than any window does.
const HASTE_MAX: u32 = 16;

/// After so many heartbeat rounds without progress of a snapshot, the leader finds out whether the follower still needs it.
const QUIET_ROUNDS: u16 = 20;
/// After so many the snapshot may be replaced by a newer one. Ten minutes by default: a receiver whose link or machine
/// was down for less goes on where it was. The log that is kept for it meanwhile has a bound in bytes.
pub(crate) const ROUNDS_MAX: u16 = 12_000;
/// After so many a disk that asks for room gets back what is kept for the transfer: all groups of a node share one log, and
/// the bound in bytes is that of one group.
pub(crate) const ROUNDS_SPARED: u16 = 300;

/// How a leader sends to one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Flow {
    /// It is not known where the logs diverge: one append at a time. `true`: one is on its way.
    Probe(bool),
    /// Known: appends follow each other without waiting, within the window.
    Replicate,
    /// It needs a snapshot, up to this entry; appends wait.
    Snapshot(Index),
}

/// A snapshot that a follower was offered. Until it is installed, part of it may have arrived there, which would be lost
/// if the follower were offered a newer one.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Offered {
    manifest: Box<Manifest>,
    /// The furthest byte that has arrived.
    bytes: u64,
    /// What that was when the transfer last failed.
    failed_at: u64,
    /// The follower has it, and now needs the log that follows. Without that it would be offered the next one.
    is_installed: bool,
    /// Heartbeat rounds since bytes last moved or, once it is installed, the follower's log last grew.
    quiet: u16,
}

/// One follower as its leader sees it. Invariant: `matched` < `next`, and a voter's `matched` never decreases
/// within a term.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Progress {
    pub(crate) peer: NodeId,
    /// Up to here its log agrees and is on its disk.
    pub(crate) matched: Index,
    /// What to send next.
    pub(crate) next: Index,
    pub(crate) flow: Flow,
    /// Appends on their way: their last entries and payload bytes.
    inflight: VecDeque<(Index, usize)>,
    inflight_bytes: usize,
    /// The commit index it was last sent.
    pub(crate) announced: Index,
    /// Heard from since the last quorum check.
    pub(crate) active: bool,
    /// Heard from between the last two quorum checks.
    lately: bool,
    /// Nothing is committed without it: the other followers that are heard are too few, or lag behind too.
    pub(crate) is_needed: bool,
    /// `matched` as of an earlier heartbeat, and that heartbeat's round: no movement with appends on their
    /// way means loss once the follower has answered that round.
    stalled_at: Option<(Index, u64)>,
    backoff: Backoff,
    /// The newest heartbeat round it has answered.
    pub(crate) round: u64,
    /// The newest round whose offer to rest it has accepted.
    pub(crate) accepted_rest: u64,
    /// An entry that it may have, and is sent once more: its answer says up to where the logs agree.
    pub(crate) again: Option<Index>,
    /// Payload bytes that it has acknowledged since the last heartbeat.
    answered: usize,
    /// How often its share was doubled because it did not catch up.
    haste: u32,
    /// Invariant: there is one while `flow` is [`Flow::Snapshot`].
    offered: Option<Offered>,
}

impl Progress {
    pub(crate) const fn new(peer: NodeId, last: Index) -> Self {
        Self {
            peer,
            matched: Index::ZERO,
            next: last.next(),
            flow: Flow::Probe(false),
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            announced: Index::ZERO,
            active: true,
            lately: false,
            is_needed: false,
            stalled_at: None,
            backoff: Backoff::new(1),
            round: 0,
            accepted_rest: 0,
            again: None,
            answered: 0,
            haste: 0,
            offered: None,
        }
    }

    /// Whether an append may go out now.
    #[inline]
    pub(crate) fn has_room(&self, appends_max: usize, bytes_max: usize) -> bool {
        match self.flow {
            Flow::Probe(waiting) => !waiting,
            Flow::Replicate => self.inflight.len() < appends_max && self.inflight_bytes < bytes_max,
            Flow::Snapshot(_) => false,
        }
    }

    /// An append up to `last` has gone out.
    #[inline]
    pub(crate) fn sent(&mut self, last: Index, bytes: usize) {
        match &mut self.flow {
            Flow::Probe(waiting) => *waiting = true,
            Flow::Replicate => {
                self.next = last.next();
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
            }
            Flow::Snapshot(_) => {}
        }
    }

    /// Its log agrees up to `matched`. Returns whether that is news.
    #[inline]
    pub(crate) fn accepted(&mut self, matched: Index) -> bool {
        self.active = true;
        let news = matched > self.matched;
        if news {
            self.matched = matched;
            if let Some(offered) = &mut self.offered
                && offered.is_installed
            {
                offered.quiet = 0;
            }
        }
        while let Some((last, bytes)) = self.inflight.front()
            && *last <= self.matched
        {
            self.inflight_bytes -= bytes;
            self.answered += bytes;
            self.inflight.pop_front();
        }
        match self.flow {
            // This proves nothing new, so it does not say where the logs agree: a node that has restarted sends it
            // before the probe has come.
            Flow::Probe(_) if !news => {}
            Flow::Probe(_) => self.replicate(),
            Flow::Snapshot(through) if self.matched >= through => self.replicate(),
            Flow::Replicate | Flow::Snapshot(_) => self.next = self.next.max(self.matched.next()),
        }
        news
    }

    fn replicate(&mut self) {
        self.clear_inflight();
        self.next = self.matched.next();
        self.flow = Flow::Replicate;
        let matched = self.matched;
        self.offered = self.offered.take().filter(|o| matched >= o.manifest.index);
        if let Some(offered) = &mut self.offered {
            (offered.is_installed, offered.quiet) = (true, 0);
        }
    }

    fn clear_inflight(&mut self) {
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Its log does not agree at `asked`; it may agree at `hint`. Returns whether the answer is to what
    /// was last asked: an older one changes nothing, and none lowers what is proven of a voter.
    pub(crate) fn refused(&mut self, asked: Index, hint: Index, votes: bool) -> bool {
        self.active = true;
        let answers = match self.flow {
            Flow::Probe(_) => asked == self.next.previous(),
            Flow::Replicate => true,
            Flow::Snapshot(_) => false,
        };
        if answers && !votes && asked <= self.matched {
            // What it acknowledged was on the disk that it had before. Nothing was committed by that.
            self.matched = Index::ZERO;
        }
        // A voter that denies what it has acknowledged would be sent the same entry again and again.
        let fresh = answers && asked > self.matched;
        if fresh {
            self.clear_inflight();
            self.flow = Flow::Probe(false);
            self.next = hint.min(asked.previous()).next().max(self.matched.next());
        }
        fresh
    }

    /// A heartbeat interval has passed, and heartbeats of `round` are about to leave. Appends that made
    /// no progress since a heartbeat that the follower has answered may be lost, or their link is slow. Without an
    /// answer they may still be under way: a round trip can be longer than many intervals.
    ///
    /// The newest entry under way goes out again: its answer says which of those before it are missing, and what is
    /// not lost need not be sent twice.
    pub(crate) fn tick(&mut self, round: u64) {
        if let Some(offered) = &mut self.offered {
            offered.quiet += 1;
            let quiet = offered.quiet;
            if quiet.is_multiple_of(QUIET_ROUNDS) {
                // The follower may have crashed after the last byte had arrived, and before it had noted the snapshot:
                // then no transfer fails, and it asks for nothing. A transfer that only stalls is not disturbed.
                self.probe_anew();
            }
            if quiet >= ROUNDS_MAX {
                self.offered = None;
            }
        }
        let waiting = match self.flow {
            Flow::Probe(waiting) => waiting,
            Flow::Replicate => !self.inflight.is_empty(),
            Flow::Snapshot(_) => false,
        };
        let noted = self.stalled_at.filter(|_| waiting);
        let is_stalled = noted.is_some_and(|(matched, _)| matched == self.matched);
        if !is_stalled {
            if noted.is_some() {
                self.backoff.answered();
            }
            self.stalled_at = waiting.then_some((self.matched, round));
        } else if noted.is_some_and(|(_, noted)| self.round >= noted) && self.backoff.is_due() {
            self.stalled_at = None;
            match self.flow {
                Flow::Replicate => self.again = Some(self.next.previous()),
                _ => self.flow = Flow::Probe(false),
            }
        }
    }

    /// A quorum is checked. Returns whether it was heard from since the last check.
    pub(crate) const fn check(&mut self) -> bool {
        self.lately = self.active;
        self.active = false;
        self.lately
    }

    /// It is reported as lost.
    pub(crate) const fn lose(&mut self) {
        (self.active, self.lately) = (false, false);
    }

    /// Whether it is there, as far as the leader knows. Right after a check nobody has been heard from yet.
    pub(crate) const fn is_heard(&self) -> bool {
        self.active || self.lately
    }

    /// Whether it is there, has shown what it has, and can be sent the next entry.
    pub(crate) fn keeps_up(&self) -> bool {
        let needs_snapshot = matches!(self.flow, Flow::Snapshot(_));
        self.is_heard() && self.matched > Index::ZERO && !needs_snapshot
    }

    /// How many bytes may be on their way to it: as many as there is room for while the next commit may
    /// need its answer. No client waits for its answer to entries that are committed already, and
    /// sending them takes network, processor and perhaps disk from all other nodes. So it is sent
    /// little of them at a time, and more only if it does not catch up that way.
    #[inline]
    pub(crate) const fn pace(&self, commit: Index) -> usize {
        if self.next.0 > commit.0 || self.is_needed {
            return usize::MAX;
        }
        LEAST.saturating_mul(1 << self.haste)
    }

    /// A heartbeat interval has passed, in which `committed` bytes were committed: does the follower catch up?
    pub(crate) fn measure(&mut self, commit: Index, committed: usize) {
        let answered = core::mem::take(&mut self.answered);
        if self.next > commit {
            self.haste = 0;
            self.offered = self.offered.take().filter(|o| !o.is_installed);
        } else if answered > 0 && answered < ENOUGH.max(2 * committed) && self.haste < HASTE_MAX {
            // A follower that answers nothing, perhaps because it restores a snapshot, would gain nothing by more.
            self.haste += 1;
        }
    }

    /// Nothing is on its way to it, and it has everything up to `last`.
    pub(crate) fn is_idle(&self, last: Index) -> bool {
        self.flow == Flow::Replicate && self.inflight.is_empty() && self.matched == last
    }

    /// Whether its group may rest without it: it is silent, and no snapshot is on its way whose rounds must be counted.
    pub(crate) fn is_away(&self) -> bool {
        !self.is_heard() && self.offered.is_none()
    }

    /// It is offered this snapshot.
    pub(crate) fn needs_snapshot(&mut self, manifest: Box<Manifest>) {
        self.clear_inflight();
        self.flow = Flow::Snapshot(manifest.index);
        let again = self.offered.take();
        let again = again.filter(|o| !o.is_installed && o.manifest == manifest);
        self.offered = again.or(Some(Offered {
            manifest,
            bytes: 0,
            failed_at: 0,
            is_installed: false,
            quiet: 0,
        }));
    }

    /// The snapshot that it was offered last, and may have a part of.
    pub(crate) fn offered(&self) -> Option<&Manifest> {
        let offered = self.offered.as_ref().filter(|o| !o.is_installed);
        offered.map(|offered| &*offered.manifest)
    }

    /// The last entry that it has, or will have from its snapshot, and the size of that snapshot: it needs the log after
    /// that entry. None when it needs no more than other followers, or has made no progress for so many `rounds`.
    pub(crate) fn needs_log_after(&self, rounds: u16) -> Option<(Index, u64)> {
        let offered = self.offered.as_ref().filter(|o| o.quiet < rounds)?;
        let last = if offered.is_installed {
            self.matched
        } else {
            offered.manifest.index
        };
        Some((last, offered.manifest.size))
    }

    /// `bytes` of a snapshot have arrived: it is there.
    pub(crate) fn snapshot_moves(&mut self, id: SnapshotId, bytes: u64) {
        self.active = true;
        if let Some(offered) = &mut self.offered {
            offered.quiet = 0;
            if offered.manifest.id == id {
                offered.bytes = offered.bytes.max(bytes);
            }
        }
    }

    /// The snapshot did not arrive. If no more of it did than before the last failure, it may be gone or damaged here, or
    /// too large there, and is not offered again.
    pub(crate) fn snapshot_failed(&mut self) {
        if let Some(offered) = &mut self.offered
            && !offered.is_installed
        {
            let before = core::mem::replace(&mut offered.failed_at, offered.bytes);
            if offered.bytes <= before {
                self.offered = None;
            }
        }
        self.probe_anew();
    }

    /// The leader finds out again what the follower has, after a heartbeat. Without that pause a transfer that fails at
    /// once would be tried again in an endless loop.
    pub(crate) fn probe_anew(&mut self) {
        if matches!(self.flow, Flow::Snapshot(_)) {
            self.flow = Flow::Probe(true);
            self.stalled_at = None;
            self.next = self.matched.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    const COMMIT: Index = Index(100_000);

    /// A follower that has everything up to `matched` and is sent what is committed already.
    fn straggler(matched: u64) -> Progress {
        let mut progress = Progress::new(NodeId(2), Index(matched));
        progress.accepted(Index(matched));
        progress
    }

    /// An append of `bytes` goes out and is answered; then a heartbeat, after `committed` bytes.
    fn heartbeat(progress: &mut Progress, bytes: usize, committed: usize) -> usize {
        let next = progress.next;
        progress.sent(next, bytes);
        progress.accepted(next);
        progress.measure(COMMIT, committed);
        progress.pace(COMMIT)
    }

    #[test]
    fn whoever_the_commit_waits_for_has_the_whole_window() {
        assert_eq!(straggler(COMMIT.0).pace(COMMIT), usize::MAX);
        assert_eq!(straggler(COMMIT.0 - 1).pace(COMMIT), LEAST);
    }

    #[test]
    fn a_straggler_is_sent_more_only_until_it_comes_nearer() {
        let mut progress = straggler(1);
        for doubled in 1..=3 {
            assert_eq!(heartbeat(&mut progress, ENOUGH, ENOUGH), LEAST << doubled);
        }
        for _ in 0..10 {
            assert_eq!(heartbeat(&mut progress, 2 * ENOUGH, ENOUGH), LEAST << 3);
        }
        // On a link with a long round trip, and while nothing else is committed.
        assert_eq!(heartbeat(&mut progress, LEAST, 0), LEAST << 4);
        progress.accepted(COMMIT);
        progress.measure(COMMIT, 1_000);
        assert_eq!(progress.haste, 0, "the next time begins anew");
    }

    /// However fast the log grows: what is sent grows until the window is full.
    #[test]
    fn a_straggler_that_falls_behind_is_sent_all_that_there_is_room_for() {
        let mut progress = straggler(1);
        let last = (0..20).map(|_| heartbeat(&mut progress, 1 << 20, 1 << 30));
        assert!(last.last() >= Some(1 << 30));
    }

    /// A round trip of many heartbeat intervals: nothing is sent again before it is over.
    #[test]
    fn an_append_is_lost_only_when_a_later_heartbeat_is_answered() {
        let mut progress = straggler(10);
        progress.sent(Index(11), 1);
        for round in 1..=12 {
            progress.tick(round);
            assert_eq!(progress.again, None);
        }
        progress.round = 1;
        progress.tick(13);
        assert_eq!(progress.again, Some(Index(11)));
        assert_eq!(
            (&progress.flow, progress.next),
            (&Flow::Replicate, Index(12))
        );
    }

    /// Ten seconds without an acknowledgement, while heartbeats are answered at once.
    #[test]
    fn a_slow_link_carries_next_to_nothing_twice() {
        let mut progress = straggler(10);
        (11..=26).for_each(|entry| progress.sent(Index(entry), 1 << 20));
        let mut again = Vec::new();
        for round in 1..=200 {
            progress.tick(round);
            again.extend(progress.again.take());
            progress.round = round;
        }
        assert_eq!(progress.next, Index(27));
        assert!(again.len() < 10 && again.iter().all(|entry| *entry == Index(26)));
    }

    #[test]
    fn a_straggler_that_answers_nothing_is_not_sent_more() {
        let mut progress = straggler(10);
        for _ in 0..20 {
            progress.measure(COMMIT, 1 << 30);
        }
        assert_eq!(progress.pace(COMMIT), LEAST);
    }
}
