//! The extra time that large work adds to the deadline for a vote.
//!
//! A participant cannot respond while it receives a message, so a slow link looks like a dead
//! participant. The coordinator times the transfers to tell them apart. A vote that arrives after
//! the abort is a measurement too, so later work gets the time that the link needs. This limits
//! when to give up, never when to resend.

use alloc::collections::VecDeque;
use bytes::Bytes;
use consensus_core::{Time, contract::atomic_commit::Transaction};
use core::time::Duration;

/// The allowance on any link. A driver stretches it with the rounds.
const TIME_PER_KIB_MIN: Duration = Duration::from_micros(2_500);
/// A transfer may take this many times as long as the last one.
const TRANSFER_TIME_MARGIN: u32 = 3;
/// A measurement multiplies the allowance by at most this, because it may include a pause.
const EXTENSION_MAX: u32 = 10;
/// The time of smaller work says more about the round trip than about the bandwidth.
const TIMED_KIB_MIN: u32 = 64;

#[derive(Clone, Copy, Debug)]
struct Transfer {
    transaction: Transaction,
    kib: u32,
    started_at: Time,
}

/// The work that one participant has not answered, and the speed of the link to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct LargeWork {
    /// The sizes in KiB of the unanswered work that is larger than all later work, oldest first.
    largest: VecDeque<(Transaction, u32)>,
    /// Only one transfer is timed at a time.
    timed_transfer: Option<Transfer>,
    /// The result of the last timed transfer.
    time_per_kib: Option<Duration>,
}

impl LargeWork {
    pub(crate) fn on_sent(&mut self, now: Time, transaction: Transaction, work: &Bytes) {
        let kib = u32::try_from(work.len() >> 10).unwrap_or(u32::MAX);
        while self.largest.back().is_some_and(|(_, last_kib)| *last_kib <= kib) {
            self.largest.pop_back();
        }
        self.largest.push_back((transaction, kib));
        // A copy does not restart the timing, because the response may belong to the original.
        if kib >= TIMED_KIB_MIN {
            self.timed_transfer.get_or_insert(Transfer { transaction, kib, started_at: now });
        }
    }

    pub(super) fn on_answered(&mut self, now: Time, transaction: Transaction) {
        while self.largest.front().is_some_and(|(oldest, _)| *oldest <= transaction) {
            self.largest.pop_front();
        }
        let Some(transfer) = self.timed_transfer.take() else {
            return;
        };
        if transaction == transfer.transaction {
            self.time_per_kib = Some(now.since(transfer.started_at) / transfer.kib);
        } else if transaction < transfer.transaction {
            // Until now, the timed work was queued behind this one.
            self.timed_transfer = Some(Transfer { started_at: now, ..transfer });
        }
    }

    /// The rounds that the largest unanswered work adds, if a round should take `resend` and the
    /// last one took `actual_round`.
    pub(super) fn extra_rounds(&self, resend: Duration, actual_round: Duration) -> u32 {
        let kib = self.largest.front().map_or(0, |(_, kib)| *kib);
        let rounds_for = |time_per_kib: Duration, round: Duration| {
            let rounds = time_per_kib.saturating_mul(kib).as_nanos() / round.as_nanos();
            u32::try_from(rounds).unwrap_or(u32::MAX)
        };
        let rounds_min = rounds_for(TIME_PER_KIB_MIN, resend);
        self.time_per_kib.map_or(rounds_min, |time_per_kib| {
            rounds_for(time_per_kib.saturating_mul(TRANSFER_TIME_MARGIN), actual_round.max(resend))
                .clamp(rounds_min, rounds_min.saturating_mul(EXTENSION_MAX))
        })
    }
}
