//! Effects of a batch of inputs: messages, events, records and timers.

use crate::{Lsn, NodeId, Protocol, hot_vec};
use alloc::vec::Vec;
use core::{fmt, hash, ops::RangeInclusive, time::Duration};

/// The reasons for which a message or event may skip the wait for the disk. The list is exhaustive,
/// and traces print the reason.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Early {
    /// A request made under a term, ballot or transaction ID that is already durable on this node,
    /// in the record with the given LSN. The call asserts that this record is durable. The rest of
    /// the message does not commit any node to anything yet.
    ///
    /// With [`Lsn::ZERO`], this also covers output that depends only on this node's volatile state,
    /// such as the rejection of a request.
    Authority(Lsn),
    /// A request for votes or promises, sent while the sender's own term is still being written.
    /// The sender must not become leader until that record is durable; otherwise it could lead the
    /// same term twice.
    Campaign,
    /// The reported fact is already durable on a quorum.
    QuorumHolds,
    /// A read served under a lease that is valid at this batch's `now`.
    LeaseHolds,
}

/// Collects the effects of a batch of inputs. Created once per node and reused for every batch.
///
/// **Safe by default**: [`send`](Self::send) and [`emit`](Self::emit) wait until every forced
/// record of this batch and of earlier batches is durable, regardless of the order of the calls. A
/// method that skips this wait has `early` in its name and requires a reason from [`Early`].
///
/// The driver owns this value together with its [`Gate`](crate::Gate). Held messages and events
/// stay in the vectors here, and the gate keeps offsets into them.
pub struct Effects<P: Protocol> {
    /// LSN of the newest record, forced or lazy.
    pub(crate) last_lsn: Lsn,
    /// LSN of the newest forced record. The held output of this batch waits until it is durable.
    pub(crate) forced_lsn: Lsn,
    /// Highest durable LSN as of this batch.
    pub(crate) durable_lsn: Lsn,
    pub(crate) records: Vec<P::Record>,
    pub(crate) early_messages: Vec<(NodeId, P::Message, Early)>,
    pub(crate) held_messages: Vec<(NodeId, P::Message)>,
    pub(crate) events: Vec<P::Event>,
    /// Number of leading `events` that belong to earlier batches and are held by the gate.
    pub(crate) held_event_count: usize,
    /// Number of early events in this batch that precede its first held event.
    pub(crate) early_event_count: usize,
    pub(crate) timers: Vec<(P::Timer, Option<RangeInclusive<Duration>>)>,
    pub(crate) release_before: Option<Lsn>,
}

impl<P: Protocol> Effects<P> {
    /// For drivers. `durable_lsn` is the LSN of the last record passed to [`Protocol::recover`].
    #[must_use]
    pub const fn new(durable_lsn: Lsn) -> Self {
        Self {
            last_lsn: durable_lsn,
            forced_lsn: durable_lsn,
            durable_lsn,
            records: Vec::new(),
            early_messages: Vec::new(),
            held_messages: Vec::new(),
            events: Vec::new(),
            held_event_count: 0,
            early_event_count: 0,
            timers: Vec::new(),
            release_before: None,
        }
    }

    /// Appends a forced record and returns its LSN. The messages and events of this batch and of
    /// later batches, except early ones, are held until the record is durable.
    #[inline]
    pub fn persist(&mut self, record: P::Record) -> Lsn {
        let lsn = self.persist_lazily(record);
        self.forced_lsn = lsn;
        lsn
    }

    /// Appends a lazy record and returns its LSN. It is written in log order, but no message or
    /// event waits for it. It becomes durable with the next forced write, or within 100 ms on an
    /// idle node. A crash before then loses it.
    #[inline]
    pub fn persist_lazily(&mut self, record: P::Record) -> Lsn {
        self.last_lsn = self.last_lsn.next();
        hot_vec::push(&mut self.records, record);
        self.last_lsn
    }

    /// Declares that the records before `before_lsn` are no longer needed. The log may delete them once
    /// every record written so far is durable. That includes lazy records, for which
    /// [`send`](Self::send) and [`emit`](Self::emit) do not wait. Recovery still replays released
    /// records until the log has deleted them.
    #[inline]
    pub fn release(&mut self, before_lsn: Lsn) {
        self.release_before = self.release_before.max(Some(before_lsn));
    }

    /// Sends `message` once every forced record of this batch and of earlier batches is durable.
    #[inline]
    pub fn send(&mut self, to: NodeId, message: P::Message) {
        hot_vec::push(&mut self.held_messages, (to, message));
    }

    /// Delivers `event` to the application once every forced record of this batch and of earlier
    /// batches is durable. Events, including early ones, are delivered in the order of the calls.
    #[inline]
    pub fn emit(&mut self, event: P::Event) {
        hot_vec::push(&mut self.events, event);
    }

    /// Sends `message` at the end of this batch, without waiting for the disk.
    ///
    /// # Panics
    /// If [`Early::Authority`] names a record that is not durable.
    #[inline]
    #[track_caller]
    pub fn send_early(&mut self, to: NodeId, message: P::Message, early_reason: Early) {
        self.assert_justified(early_reason);
        hot_vec::push(&mut self.early_messages, (to, message, early_reason));
    }

    /// Delivers `event` to the application at the end of this batch, without waiting for the disk.
    /// If an earlier event is still held, `event` is delivered directly after it.
    ///
    /// # Panics
    /// If [`Early::Authority`] names a record that is not durable.
    #[inline]
    #[track_caller]
    pub fn emit_early(&mut self, event: P::Event, early_reason: Early) {
        self.assert_justified(early_reason);
        // After a held event of the same batch, an early event is treated as held too.
        if self.held_event_count + self.early_event_count == self.events.len() {
            self.early_event_count += 1;
        }
        hot_vec::push(&mut self.events, event);
    }

    /// Sets `timer` to fire once, after a delay that the driver picks at random from `delay_range`. Takes
    /// effect at the end of the batch, without waiting for the disk. The last call for a timer
    /// wins.
    ///
    /// **For drivers**: from the next batch on, a timer that was reset or cancelled must not be
    /// delivered for its old deadline, even if that deadline has already passed. Leases depend on
    /// this: a stale timeout would let a node vote against a leader that it has just acknowledged.
    #[inline]
    pub fn set_timer(&mut self, timer: P::Timer, delay_range: RangeInclusive<Duration>) {
        hot_vec::push(&mut self.timers, (timer, Some(delay_range)));
    }

    /// Cancels `timer`. It may still be delivered in the current batch, but never in a later one.
    #[inline]
    pub fn cancel_timer(&mut self, timer: P::Timer) {
        hot_vec::push(&mut self.timers, (timer, None));
    }

    /// The highest durable LSN as of this batch.
    #[inline]
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.durable_lsn
    }

    /// The LSN of the newest record, forced or lazy.
    #[inline]
    #[must_use]
    pub const fn last(&self) -> Lsn {
        self.last_lsn
    }

    #[inline]
    #[track_caller]
    fn assert_justified(&self, early_reason: Early) {
        if let Early::Authority(lsn) = early_reason {
            assert!(
                lsn <= self.durable_lsn,
                "authority claimed before its record {lsn} is on disk"
            );
        }
    }
}

/// For drivers: the records and timers of a batch. Messages and events are delivered by the
/// [`Gate`](crate::Gate).
impl<P: Protocol> Effects<P> {
    /// Takes the records of this batch. Returns the LSN of the newest record, whether any forced
    /// record is not yet durable, and the records in order.
    #[inline]
    pub fn take_records(&mut self) -> (Lsn, bool, alloc::vec::Drain<'_, P::Record>) {
        (self.last_lsn, self.forced_lsn > self.durable_lsn, self.records.drain(..))
    }

    /// Whether this batch appended any record.
    #[inline]
    #[must_use]
    pub fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// Whether this batch sets or cancels a timer.
    #[inline]
    #[must_use]
    pub fn has_timers(&self) -> bool {
        !self.timers.is_empty()
    }

    /// Takes the timer changes of this batch, in the order of the calls. `None` cancels a timer.
    #[inline]
    pub fn take_timers(
        &mut self,
    ) -> alloc::vec::Drain<'_, (P::Timer, Option<RangeInclusive<Duration>>)> {
        self.timers.drain(..)
    }
}

// Equality and hashing cover the state that can still have an effect, with LSNs taken relative to
// `durable_lsn`.
impl<P: Protocol> Effects<P> {
    fn comparison_key(&self) -> impl Eq + hash::Hash + '_ {
        (
            self.last_lsn.beyond(self.durable_lsn),
            self.forced_lsn.beyond(self.durable_lsn),
            &self.records,
            &self.held_messages,
            (&self.events, self.held_event_count, self.early_event_count),
            self.release_before.map(|lsn| lsn.beyond(self.durable_lsn)),
        )
    }
}

impl<P: Protocol> Clone for Effects<P> {
    fn clone(&self) -> Self {
        Self {
            last_lsn: self.last_lsn,
            forced_lsn: self.forced_lsn,
            durable_lsn: self.durable_lsn,
            records: self.records.clone(),
            early_messages: self.early_messages.clone(),
            held_messages: self.held_messages.clone(),
            events: self.events.clone(),
            held_event_count: self.held_event_count,
            early_event_count: self.early_event_count,
            timers: self.timers.clone(),
            release_before: self.release_before,
        }
    }
}

impl<P: Protocol> PartialEq for Effects<P> {
    fn eq(&self, other: &Self) -> bool {
        self.last_lsn.beyond(self.durable_lsn) == other.last_lsn.beyond(other.durable_lsn)
            && self.forced_lsn.beyond(self.durable_lsn)
                == other.forced_lsn.beyond(other.durable_lsn)
            && self.records == other.records
            && self.early_messages == other.early_messages
            && self.held_messages == other.held_messages
            && self.events == other.events
            && self.held_event_count == other.held_event_count
            && self.early_event_count == other.early_event_count
            && self.timers == other.timers
            && self.release_before.map(|lsn| lsn.beyond(self.durable_lsn))
                == other.release_before.map(|lsn| lsn.beyond(other.durable_lsn))
    }
}

impl<P: Protocol> Eq for Effects<P> {}

impl<P: Protocol> hash::Hash for Effects<P> {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        self.comparison_key().hash(state);
    }
}

impl<P: Protocol> fmt::Debug for Effects<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Effects")
            .field("last", &self.last_lsn)
            .field("forced", &self.forced_lsn)
            .field("durable", &self.durable_lsn)
            .field("records", &self.records)
            .field("early", &self.early_messages)
            .field("held", &self.held_messages)
            .field("events", &self.events)
            .field("timers", &self.timers)
            .field("release", &self.release_before)
            .finish()
    }
}
