//! Ends a batch by passing its effects to the transport, the disk, the timers and the application.

use super::{Pump, ServicePlacement, invariants};
use crate::{Algorithm, Lsn, Time, Wire, prefetch, rest, runtime::Transport, wire::Splices};
use core::{fmt, mem};
use std::sync::atomic::Ordering::SeqCst;

/// When the service runs on the pump's task, one in this many batches of events is timed.
const BATCHES_PER_LATENCY_SAMPLE: u64 = 16;
/// An append holds at most this many bytes plus one record. Groups that share a disk take turns in
/// units of one append.
const APPEND_BYTES_MAX: usize = 2 << 20;

#[cold]
fn warn(text: &dyn fmt::Display) {
    tracing::warn!("{text}");
}

impl<A: Algorithm, T: Transport<A::Message>> Pump<A, T> {
    /// Ends a batch: sends the messages that the gate lets through, passes records to the disk and
    /// delivers events to the application, the most urgent first.
    ///
    /// If the transport sends from other tasks, the pump yields to them between these steps,
    /// because a step that wakes another thread delays all later ones. With records to write,
    /// messages go first, because a commit waits longer for the peers than for the local disk. With
    /// none, events go first: the messages then only announce a commit, and the client has been
    /// waiting longer.
    pub(super) async fn finish_batch(&mut self, now: Time) {
        self.protocol.flush(now, &mut self.effects);
        self.publish_rosters();
        self.gate.admit(&mut self.effects, &mut self.outbound);
        let should_yield = self.outbound.needs_flush(now) && self.outbound.transport.is_carried();
        if self.effects.has_records() {
            self.outbound.flush(now);
            if should_yield {
                tokio::task::yield_now().await;
            }
            self.write_records(now);
            self.deliver_events(now);
            self.should_busy_poll = true;
        } else {
            let has_delivered = self.deliver_events(now);
            self.should_busy_poll |= has_delivered;
            if has_delivered && should_yield {
                tokio::task::yield_now().await;
            }
            self.outbound.flush(now);
        }
        self.set_timers(now);
        // The gate has held this release until the records that replace the released ones were
        // durable.
        if let Some(release_before) = self.outbound.release_before.take() {
            invariants::check_release(release_before, self.gate.durable());
            self.housekeeping.rewrites.on_release(release_before);
            self.record_writer.disk.release(self.record_writer.reports.group(), release_before);
        }
        self.update_counters();
    }

    /// Runs before the messages of the batch leave, so that the transport checks their responses
    /// against the membership under which they were sent.
    #[inline]
    fn publish_rosters(&mut self) {
        let version = self.protocol.rosters_version();
        if mem::replace(&mut self.rosters_version, version) != version {
            self.rosters_tx.send_replace(self.protocol.rosters().into());
        }
    }

    /// Applies the batch's timer changes, stretching the delays to fit the measured round trips.
    fn set_timers(&mut self, now: Time) {
        let transport = &self.outbound.transport;
        if self.timeout_scaler.is_due(now) {
            let round_trips = transport.round_trips();
            self.timeout_scaler.leader = self.protocol.leader();
            if let Some(timeout_warning) = self.timeout_scaler.measure(now, &round_trips) {
                warn(&timeout_warning);
            }
            self.stretched_timers.shorten(now, &self.timeout_scaler, &mut self.timers);
            self.protocol.set_round_trip(self.timeout_scaler.round_trip());
            self.counters.round_trip_ns.set_duration(self.timeout_scaler.round_trip());
            // The best link counts, because a quorum may not need the others.
            let mut rates = round_trips.iter().map(|(peer, _)| transport.steady_state_rate(*peer));
            let best_rate = rates.try_fold(0, |best, rate| Some(rate?.get().max(best)));
            self.counters.steady_state_rate.set(best_rate.unwrap_or(0));
        }
        let mut changes = self.effects.take_timers();
        while let Some((timer, delay_range)) = changes.next() {
            if let Some(batch) = prefetch::next_batch(changes.as_slice()) {
                self.timers.prefetch(batch.iter().map(|(timer, _)| *timer));
            }
            self.stretched_timers.remove(timer);
            let Some(range) = delay_range else {
                self.timers.cancel(timer);
                continue;
            };
            let base_delay = self.timer_rng.random_duration(&range);
            let deadline = match A::is_stretched(timer) {
                // The periodic check of a quiesced group is not a timeout, so neither the links nor
                // an operator's settings scale it.
                _ if range == rest::CHECK => now + base_delay,
                true => self.stretched_timers.start(now, timer, base_delay, &self.timeout_scaler),
                false => now + self.timeout_scaler.scale_period(base_delay),
            };
            self.timers.set(timer, deadline);
        }
        let is_awake = self.protocol.is_awake();
        self.timeout_scaler.set_awake(is_awake);
        self.counters.set_resting(!is_awake);
    }

    fn write_records(&mut self, now: Time) {
        if !self.effects.has_records() {
            return;
        }
        let (last_lsn, is_forced, records) = self.effects.take_records();
        let first_lsn = Lsn(last_lsn.0 + 1 - records.len() as u64);
        let is_persistent = self.record_writer.disk.keeps();
        let (mut append, mut splices) =
            (self.record_writer.begin_append(first_lsn), Splices::default());
        self.counters.records.add(records.len() as u64);
        for record in records {
            if append.bytes.len() + splices.bytes() > APPEND_BYTES_MAX {
                let next_append = self.record_writer.begin_append(append.last().next());
                let full_append = mem::replace(&mut append, next_append);
                self.record_writer.append(full_append, mem::take(&mut splices));
            }
            if is_persistent {
                record.encode_spliced(&mut append.bytes, &mut splices);
            }
            let end_offset = u32::try_from(append.bytes.len() + splices.bytes());
            append.ends.push(end_offset.expect("a record is shorter than 2 GiB"));
        }
        // Only the last append is forced. The earlier ones are written and synced no later than it.
        append.forced = is_forced;
        if is_forced {
            self.counters.forced_writes.add(1);
            self.record_writer.in_flight.push_back((last_lsn, now));
        }
        self.record_writer.append(append, splices);
        self.counters.record_bytes.set(self.record_writer.submitted_bytes);
    }

    /// Passes the batch's events to the application. Returns whether there were any.
    fn deliver_events(&mut self, now: Time) -> bool {
        let events = &mut self.outbound.events;
        let has_delivered = !events.is_empty();
        self.events_delivered += events.len() as u64;
        match &mut self.service_placement {
            ServicePlacement::Inline(runner) => {
                let is_sampled = !events.is_empty()
                    && self.counters.batches.get().is_multiple_of(BATCHES_PER_LATENCY_SAMPLE);
                let started_at = is_sampled.then(|| self.clock.now());
                runner.handle_events(now, events, || false);
                runner.deliver_responses();
                self.requests.append(runner.requests());
                if let Some(started_at) = started_at {
                    self.counters.apply_count.add(1);
                    self.counters.apply_ns.add_duration(self.clock.now().since(started_at));
                }
            }
            ServicePlacement::OwnTask(channel, _) => {
                let events_limit = self.options.events_waiting;
                channel.queue_events(
                    now,
                    self.record_writer.submitted_bytes + self.entry_reader.bytes_read,
                    events,
                    events_limit,
                );
            }
        }
        has_delivered
    }

    fn update_counters(&self) {
        let counters = &self.counters;
        counters.batches.add(1);
        counters.messages_sent.set(self.outbound.sent_count);
        counters.messages_dropped.set(self.input.dropped_messages);
        counters.bytes_received.set(self.input.received_bytes);
        // A disk that stores nothing reports every batch but never syncs.
        if self.record_writer.disk.keeps() {
            counters.syncs.set(self.record_writer.reports.sync_count());
        }
        // A completed write needs no update, because readers compare its LSN with the disk's report.
        if let Some((lsn, started_at)) = self.record_writer.in_flight.front() {
            counters.waits.disk_write_since.set(Some(*started_at));
            counters.waits.disk_lsn.set(lsn.0);
        }
        let backlog_bytes = self.record_writer.disk.backlog() as u64;
        counters.disk_backlog.set(backlog_bytes);
        if let ServicePlacement::OwnTask(channel, _) = &self.service_placement {
            let pending_event_count = channel.pending_event_count.load(SeqCst) as u64;
            counters.events_waiting.set(pending_event_count);
        }
    }
}
