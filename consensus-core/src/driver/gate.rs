//! The persistence rule: a node does not reveal state that it could lose in a crash. Every driver
//! enforces the rule through the [`Gate`] in this module.
//!
//! * A message or event ([`Effects::send`], [`Effects::emit`]) is held until every forced record
//!   ([`Effects::persist`]) of its own batch and of all earlier batches is durable. The order of
//!   the calls within a batch does not matter. If no forced record is pending, the message or event
//!   is delivered at the end of its batch.
//! * Messages and events do not wait for lazy records ([`Effects::persist_lazily`]). The log is
//!   written in order, though, so a lazy record is durable no later than the next forced one.
//! * An early message ([`Effects::send_early`]) is sent at the end of its batch without waiting for
//!   the disk, and may overtake held messages. It must state one of the reasons in [`Early`]. An
//!   early event does not wait for the disk either, but events are never reordered: it waits for
//!   any held event that was emitted before it.
//! * A release ([`Effects::release`]) allows the log to delete old records. It waits for all
//!   records written up to the end of its batch, including lazy ones, because the rewritten copies
//!   must be durable before the originals are deleted.

use crate::{Early, Effects, Lsn, NodeId, Protocol, hot_vec};
use alloc::collections::VecDeque;
use core::hash::{Hash, Hasher};

/// Receives messages, events and releases once the persistence rule allows them through.
pub trait Outlet<M, E> {
    /// Sends `message` to `to`.
    fn message(&mut self, to: NodeId, message: M);
    /// Sends `message` to `to` without having waited for the disk. Override this to trace the
    /// reason; the default calls [`message`](Self::message).
    #[inline]
    fn early_message(&mut self, to: NodeId, message: M, early_send_reason: Early) {
        let _ = early_send_reason;
        self.message(to, message);
    }
    /// Delivers `event` to the application.
    fn event(&mut self, event: E);
    /// Allows the log to delete the records before `before_lsn`.
    fn release(&mut self, before_lsn: Lsn);
}

/// The held output of one batch. It waits until `required_lsn` is durable. The other fields
/// are the offsets at which the batch ends in `Effects::held_messages` and `Effects::events`.
#[derive(Clone, Copy, Debug)]
struct HeldBatch {
    required_lsn: Lsn,
    messages_end: usize,
    events_end: usize,
}

/// Enforces the persistence rule: holds the messages and events of a batch until every record
/// forced in that batch or an earlier one is durable. A driver owns one gate together with its
/// [`Effects`].
///
/// After the last input of a batch, call [`Protocol::flush`], then [`Gate::admit`], then write the
/// records from [`Effects::take_records`]. When the disk reports a sync, call [`Gate::open`]
/// **before** the protocol handles [`Input::Durable`](crate::Input::Durable).
#[derive(Clone, Debug)]
pub struct Gate {
    durable: Lsn,
    held_batches: VecDeque<HeldBatch>,
    /// Pairs `(required_lsn, before_lsn)`: once `required_lsn` is durable, the records before
    /// `before_lsn` may be deleted.
    pending_releases: VecDeque<(Lsn, Lsn)>,
}

impl Gate {
    /// Creates a gate. `durable_lsn` must be the value passed to [`Effects::new`].
    #[must_use]
    pub const fn new(durable_lsn: Lsn) -> Self {
        Self {
            durable: durable_lsn,
            held_batches: VecDeque::new(),
            pending_releases: VecDeque::new(),
        }
    }

    /// The highest LSN that has been reported durable to this gate.
    #[inline]
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.durable
    }

    /// Whether any message, event or release is waiting for the disk.
    #[inline]
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.held_batches.is_empty() || !self.pending_releases.is_empty()
    }

    /// Ends a batch. Passes to `outlet` the output that need not wait for the disk, and holds the
    /// rest until [`open`](Self::open).
    #[inline]
    pub fn admit<P: Protocol>(
        &mut self,
        effects: &mut Effects<P>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
    ) {
        debug_assert_eq!(self.durable, effects.durable_lsn, "gate and effects belong together");
        hot_vec::drain_each(&mut effects.early_messages, |(to, message, early_send_reason)| {
            outlet.early_message(to, message, early_send_reason)
        });
        if effects.forced_lsn <= self.durable {
            // Every forced record is durable, so `open` has already delivered all earlier batches
            // and this batch overtakes nothing.
            debug_assert!(
                self.held_batches.is_empty(),
                "held output remains although all forced records are durable"
            );
            hot_vec::drain_each(&mut effects.held_messages, |(to, message)| {
                outlet.message(to, message)
            });
            hot_vec::drain_each(&mut effects.events, |event| outlet.event(event));
            effects.early_event_count = 0;
        } else {
            self.hold(effects, outlet);
        }
        // Compare with `last_lsn`, not `forced_lsn`: a release also waits for lazy records.
        if let Some(before_lsn) = effects.release_before.take() {
            if effects.last_lsn <= self.durable {
                outlet.release(before_lsn);
            } else {
                self.pending_releases.push_back((effects.last_lsn, before_lsn));
            }
        }
    }

    #[inline]
    fn hold<P: Protocol>(
        &mut self,
        effects: &mut Effects<P>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
    ) {
        let early_event_count = core::mem::take(&mut effects.early_event_count);
        if early_event_count > 0 {
            if effects.held_event_count > 0 {
                // Events stay in order, so these early events wait for the held events of earlier
                // batches, but not for the records of this batch.
                self.extend_last_events(early_event_count);
                effects.held_event_count += early_event_count;
            } else {
                effects.events.drain(..early_event_count).for_each(|event| outlet.event(event));
            }
        }
        // A batch that holds nothing needs no `HeldBatch`.
        let (messages_end, events_end) =
            self.held_batches.back().map_or((0, 0), |batch| (batch.messages_end, batch.events_end));
        if (messages_end, events_end) != (effects.held_messages.len(), effects.events.len()) {
            self.held_batches.push_back(HeldBatch {
                required_lsn: effects.forced_lsn,
                messages_end: effects.held_messages.len(),
                events_end: effects.events.len(),
            });
        }
        effects.held_event_count = effects.events.len();
    }

    /// Adds `early_event_count` to the newest batch that holds an event. Later batches hold none and
    /// so have the same end offset, which must move as well.
    #[cold]
    fn extend_last_events(&mut self, early_event_count: usize) {
        let events_end = self.held_batches.back().map_or(0, |batch| batch.events_end);
        for batch in self.held_batches.iter_mut().rev() {
            if batch.events_end != events_end {
                break;
            }
            batch.events_end += early_event_count;
        }
    }

    /// Reports that all records up to `durable_lsn` are durable, and delivers the output that was
    /// waiting for them. Call this before notifying the protocol, which may then immediately claim
    /// an [`Early::Authority`] based on these records.
    ///
    /// # Panics
    /// If `durable_lsn` is lower than in an earlier call.
    #[inline]
    pub fn open<P: Protocol>(
        &mut self,
        durable_lsn: Lsn,
        effects: &mut Effects<P>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
    ) {
        assert!(
            durable_lsn >= self.durable,
            "the disk went back from {} to {durable_lsn}",
            self.durable
        );
        self.durable = durable_lsn;
        effects.durable_lsn = durable_lsn;
        self.deliver_durable_batches(effects, outlet);
        while let Some((required_lsn, before_lsn)) = self.pending_releases.front().copied()
            && required_lsn <= durable_lsn
        {
            self.pending_releases.pop_front();
            outlet.release(before_lsn);
        }
    }

    #[inline]
    fn deliver_durable_batches<P: Protocol>(
        &mut self,
        effects: &mut Effects<P>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
    ) {
        let mut last_durable_batch = None;
        while let Some(batch) = self.held_batches.front()
            && batch.required_lsn <= self.durable
        {
            last_durable_batch = self.held_batches.pop_front();
        }
        let Some(last_durable_batch) = last_durable_batch else {
            return;
        };
        if self.held_batches.is_empty() {
            hot_vec::drain_each(&mut effects.held_messages, |(to, message)| {
                outlet.message(to, message)
            });
            hot_vec::drain_each(&mut effects.events, |event| outlet.event(event));
        } else {
            effects
                .held_messages
                .drain(..last_durable_batch.messages_end)
                .for_each(|(to, message)| outlet.message(to, message));
            effects
                .events
                .drain(..last_durable_batch.events_end)
                .for_each(|event| outlet.event(event));
            for batch in &mut self.held_batches {
                batch.messages_end -= last_durable_batch.messages_end;
                batch.events_end -= last_durable_batch.events_end;
            }
        }
        effects.held_event_count = effects.events.len();
    }
}

// Equality and hashing use LSNs relative to `durable`, so two gates that wait for the same number
// of records are equal.
impl Gate {
    fn comparison_key(&self) -> impl Iterator<Item = (u64, usize, usize)> + '_ {
        let held_batches = self.held_batches.iter().map(|batch| {
            (batch.required_lsn.beyond(self.durable), batch.messages_end, batch.events_end)
        });
        let pending_releases = self.pending_releases.iter().map(|(required_lsn, before_lsn)| {
            (
                required_lsn.beyond(self.durable),
                usize::MAX,
                before_lsn.beyond(self.durable) as usize,
            )
        });
        held_batches.chain(pending_releases)
    }
}

impl PartialEq for Gate {
    fn eq(&self, other: &Self) -> bool {
        self.comparison_key().eq(other.comparison_key())
    }
}

impl Eq for Gate {}

impl Hash for Gate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.held_batches.len().hash(state);
        self.comparison_key().for_each(|part| part.hash(state));
    }
}
