//! The service as a state machine. All input, including the passage of time, comes from the log, so
//! every replica agrees on which session holds which lock.

use super::commands::{Change, Event, Operation, Outcome, SessionId, Token, encode};
use bytes::Bytes;
use consensus_core::{Index, LogClock, StateMachine, Tick, Wire};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// The largest time that fits a millisecond count. It is the expiry of a lease that would overflow,
/// and of one that has not started.
const NEVER: Duration = Duration::from_millis(u64::MAX);
/// Maximum number of events retained for watchers.
const EVENTS_MAX: usize = 10_000;
/// Maximum total size of the lock names in retained events, so that all events fit one response.
const EVENT_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Session {
    pub(crate) lease: Duration,
    /// Expiry time on the service's clock. The first tick after opening or renewal sets it: until
    /// then the clock lags, and the lease would expire earlier than the client expects.
    pub(crate) expires_at: Duration,
}

impl Session {
    const fn new(lease: Duration) -> Self {
        Self { lease, expires_at: NEVER }
    }

    /// Creates a session whose lease starts now. The state has the millisecond range of a snapshot,
    /// so a lease beyond that range never expires, whether or not the replica was restored from a
    /// snapshot.
    fn starting_at(now: Duration, lease: Duration) -> Self {
        let expires_at = now.saturating_add(lease).min(NEVER);
        Self { lease, expires_at }
    }

    /// Handles a tick and returns whether the lease has expired. `has_advanced` is true if the tick
    /// advanced the clock.
    fn on_tick(&mut self, now: Duration, has_advanced: bool) -> bool {
        if self.expires_at == NEVER && has_advanced {
            // Add one millisecond, because the clock rounds down.
            let starts_at = now.saturating_add(Duration::from_millis(1));
            *self = Self::starting_at(starts_at, self.lease);
        }
        self.expires_at <= now && self.expires_at < NEVER
    }
}

/// A lock that is held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Lock {
    pub(crate) holder: SessionId,
    pub(crate) token: Token,
    /// Waiting sessions, in arrival order.
    pub(crate) waiting: VecDeque<SessionId>,
}

/// The replicated state.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Service {
    pub(crate) clock: LogClock,
    /// Offset added to each log index.
    pub(crate) index_offset: u64,
    /// Invariant: contains every holder and every waiting session.
    pub(crate) sessions: BTreeMap<SessionId, Session>,
    pub(crate) locks: BTreeMap<Bytes, Lock>,
    /// Log index of the latest lock event.
    pub(crate) last_event_index: u64,
    /// `events` contains every event after this log index.
    pub(crate) discarded_through: u64,
    pub(crate) events: VecDeque<Event>,
    /// Total size of the names in `events`.
    event_bytes: usize,
}

impl Service {
    pub(crate) fn push_event(&mut self, event: Event) {
        self.event_bytes += event.name.len();
        self.events.push_back(event);
    }

    fn record_event(&mut self, index: u64, name: Bytes, token: Token, change: Change) {
        self.last_event_index = index;
        self.push_event(Event { at: index, name, token, change });
        // Discard all events of a log index together: one tick can expire many sessions.
        while (self.events.len() > EVENTS_MAX || self.event_bytes > EVENT_BYTES_MAX)
            && let Some(oldest_event) = self.events.pop_front()
        {
            self.event_bytes -= oldest_event.name.len();
            self.discarded_through = oldest_event.at;
        }
    }

    /// Passes the lock from its departed holder to the first waiting session.
    fn pass_lock_to_next_waiter(&mut self, index: u64, name: &Bytes, change: Change) {
        let Some(lock) = self.locks.get_mut(name) else {
            return;
        };
        let previous_token = lock.token;
        let next_holder = lock.waiting.pop_front();
        match next_holder {
            Some(next_holder) => (lock.holder, lock.token) = (next_holder, index),
            None => drop(self.locks.remove(name)),
        }
        self.record_event(index, name.clone(), previous_token, change);
        if next_holder.is_some() {
            self.record_event(index, name.clone(), index, Change::Granted);
        }
    }

    /// Ends these sessions. All are removed before any lock is passed on: if one of them became the
    /// next holder, the same token would be issued twice.
    fn end_sessions(&mut self, index: u64, ended_sessions: &[SessionId]) {
        for session in ended_sessions {
            self.sessions.remove(session);
        }
        let mut lost_locks = Vec::new();
        for (name, lock) in &mut self.locks {
            lock.waiting.retain(|waiter| self.sessions.contains_key(waiter));
            if !self.sessions.contains_key(&lock.holder) {
                lost_locks.push(name.clone());
            }
        }
        for name in lost_locks {
            self.pass_lock_to_next_waiter(index, &name, Change::Lost);
        }
    }

    fn tick(&mut self, index: u64, tick: Tick) {
        let previous_clock = self.clock;
        self.clock.advance(tick);
        // Ignore a tick from a former leader: it may predate a lease that has not started.
        let (now, has_advanced) = (self.clock.now(), self.clock != previous_clock);
        let sessions = self.sessions.iter_mut();
        let expired_sessions =
            sessions.filter_map(|(id, session)| session.on_tick(now, has_advanced).then_some(*id));
        let expired_sessions: Vec<SessionId> = expired_sessions.collect();
        if !expired_sessions.is_empty() {
            self.end_sessions(index, &expired_sessions);
        }
    }

    fn acquire(
        &mut self,
        index: u64,
        session: SessionId,
        name: Bytes,
        should_wait: bool,
    ) -> Outcome {
        let Some(lock) = self.locks.get_mut(&name) else {
            let lock = Lock { holder: session, token: index, waiting: VecDeque::new() };
            self.locks.insert(name.clone(), lock);
            self.record_event(index, name, index, Change::Granted);
            return Outcome::Held { token: index };
        };
        if should_wait && lock.holder != session && !lock.waiting.contains(&session) {
            lock.waiting.push_back(session);
        }
        match self.lock_status(session, &name) {
            Outcome::NotHeld {} => Outcome::Busy { token: self.locks[&name].token },
            status => status,
        }
    }

    fn release(&mut self, index: u64, session: SessionId, name: &Bytes) -> Outcome {
        match self.lock_status(session, name) {
            Outcome::Held { .. } => self.pass_lock_to_next_waiter(index, name, Change::Released),
            Outcome::Waiting { .. } => {
                let lock = self.locks.get_mut(name).expect("the session is queued for this lock");
                lock.waiting.retain(|waiter| *waiter != session);
            }
            other => return other,
        }
        Outcome::Done {}
    }

    fn lock_status(&self, session: SessionId, name: &Bytes) -> Outcome {
        let Some(lock) = self.locks.get(name) else {
            return Outcome::NotHeld {};
        };
        if lock.holder == session {
            return Outcome::Held { token: lock.token };
        }
        match lock.waiting.iter().position(|waiter| *waiter == session) {
            Some(queue_position) => Outcome::Waiting { before: queue_position as u64 },
            None => Outcome::NotHeld {},
        }
    }

    fn events(&self, prefix: &Bytes, after_index: u64) -> Outcome {
        if after_index < self.discarded_through {
            return Outcome::Forgotten { until: self.last_event_index };
        }
        let first_position = self.events.partition_point(|event| event.at <= after_index);
        let events = self.events.range(first_position..);
        Outcome::Events {
            until: self.last_event_index,
            events: events.filter(|event| event.name.starts_with(prefix)).cloned().collect(),
        }
    }

    fn evaluate_query(&self, query: &Operation) -> Outcome {
        match query {
            Operation::Stands { session, .. } if !self.sessions.contains_key(session) => {
                Outcome::NoSession {}
            }
            Operation::Stands { session, name } => self.lock_status(*session, name),
            Operation::Check { name, token } => Outcome::Sequencer {
                is_valid: self.locks.get(name).is_some_and(|l| l.token == *token),
            },
            Operation::Holder { name } => match self.locks.get(name) {
                Some(lock) => Outcome::Session { session: lock.holder },
                None => Outcome::Free {},
            },
            Operation::Events { prefix, after } => self.events(prefix, *after),
            _ => Outcome::Malformed {},
        }
    }

    fn execute(&mut self, index: u64, operation: Operation) -> Outcome {
        let now = self.clock.now();
        match operation {
            Operation::Tick { tick } => self.tick(index, tick),
            Operation::Raise { by } if by <= self.index_offset => {
                return Outcome::NotRaised { above: self.index_offset };
            }
            Operation::Raise { by } => self.index_offset = by,
            Operation::EarlierOpen { lease } => {
                let session = Session::starting_at(now, Duration::from_millis(lease));
                self.sessions.insert(index, session);
                return Outcome::Session { session: index };
            }
            Operation::Open { lease } => {
                let session = Session::new(Duration::from_millis(lease));
                self.sessions.insert(index, session);
                return Outcome::Session { session: index };
            }
            Operation::Keep { session }
            | Operation::EarlierKeep { session }
            | Operation::Close { session }
            | Operation::Acquire { session, .. }
            | Operation::Release { session, .. }
                if !self.sessions.contains_key(&session) =>
            {
                return Outcome::NoSession {};
            }
            Operation::Keep { session } => {
                let session = self.sessions.get_mut(&session).expect("checked above");
                *session = Session::new(session.lease);
            }
            Operation::EarlierKeep { session } => {
                let session = self.sessions.get_mut(&session).expect("checked above");
                *session = Session::starting_at(now, session.lease);
            }
            Operation::Close { session } => self.end_sessions(index, &[session]),
            Operation::Acquire { session, name, waits } => {
                return self.acquire(index, session, name, waits);
            }
            Operation::Release { session, name } => return self.release(index, session, &name),
            query => return self.evaluate_query(&query),
        }
        Outcome::Done {}
    }
}

impl StateMachine for Service {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let operation = Operation::decode(Bytes::copy_from_slice(command));
        encode(&match operation {
            Ok(operation) => self.execute(index.0.saturating_add(self.index_offset), operation),
            Err(_) => Outcome::Malformed {},
        })
    }

    fn tick_in(&self, command: &[u8]) -> Option<Tick> {
        match Operation::decode(Bytes::copy_from_slice(command)) {
            Ok(Operation::Tick { tick }) => Some(tick),
            _ => None,
        }
    }

    fn is_read(&self, body: &[u8]) -> bool {
        matches!(
            Operation::decode(Bytes::copy_from_slice(body)),
            Ok(Operation::Stands { .. }
                | Operation::Check { .. }
                | Operation::Holder { .. }
                | Operation::Events { .. })
        )
    }

    fn read(&self, _: Index, query: &[u8]) -> Bytes {
        let query = Operation::decode(Bytes::copy_from_slice(query));
        encode(&query.map_or(Outcome::Malformed {}, |query| self.evaluate_query(&query)))
    }

    type Snapshot = Box<dyn Iterator<Item = Bytes> + Send>;

    fn snapshot(&self) -> Self::Snapshot {
        self.clone().into_pieces()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self = Self::from_pieces(chunks)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
