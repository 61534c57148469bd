//! Exactly-once execution by client and sequence number [Ongaro14 §6.3].
//!
//! Every node has the same session table, because only the log changes it. That includes expiry: a
//! table that used a clock would diverge between nodes.

mod cached_results;
mod table;

use crate::{
    ClientId, DecodeError, Decoder, Field, Index, Sequence,
    prefetch::{load, stage},
    wire,
};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;
use cached_results::ResultCache;
use core::ops::Range;
use table::Table;

/// The outcome of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// A new command, which has now been applied.
    Executed,
    /// A duplicate of an applied command. The result is the cached one.
    Repeated,
    /// The session was never opened or has expired, or the sequence is older than the cached
    /// results. The command may or may not have been applied earlier.
    Expired,
}

/// The session of one client.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Session {
    client: ClientId,
    /// The index of the entry that last used the session.
    last_used_index: Index,
    /// The highest applied sequence.
    highest_sequence: Sequence,
    /// A sequence at or below this that is not in `results` is rejected as expired.
    expired_through: Sequence,
    results: ResultCache,
}

impl Session {
    const fn new(client: ClientId, last_used_index: Index) -> Self {
        Self {
            client,
            last_used_index,
            highest_sequence: Sequence(0),
            expired_through: Sequence(0),
            results: ResultCache::new(),
        }
    }

    #[inline]
    fn record(&mut self, sequence: Sequence, result: &[u8]) {
        self.highest_sequence = self.highest_sequence.max(sequence);
        if self.results.bytes.len() - self.results.start_offset > Sessions::RESULT_BYTES {
            self.evict_excess_results();
        }
        self.results.push(sequence, result);
        if self.results.count > Sessions::WINDOW
            && let Some(evicted_sequence) = self.results.evict_oldest()
        {
            self.expired_through = self.expired_through.max(evicted_sequence);
        }
    }
}

impl Session {
    /// Evicts the oldest results if they total more than [`Sessions::RESULT_BYTES`]. Evicts down to
    /// half of that limit, so that the following commands need not evict again.
    ///
    /// This changes a late retry's response, never whether a command is applied: `expired_through`
    /// rises only across sequences that have all been applied, and an empty placeholder keeps each
    /// evicted result's position in the window. Nodes that evict and nodes of a release that does
    /// not therefore apply the same commands, whichever of them sent the snapshot.
    #[cold]
    fn evict_excess_results(&mut self) {
        self.results.drop_evicted();
        let cached_results: Vec<_> = self.results.iter().collect();
        let total_bytes: usize =
            cached_results.iter().map(|(_, result_range)| result_range.len()).sum();
        let mut excess_bytes = match total_bytes > Sessions::RESULT_BYTES {
            true => total_bytes - Sessions::RESULT_BYTES / 2,
            false => 0,
        };
        let mut applied_sequences: Vec<_> =
            cached_results.iter().map(|(sequence, _)| *sequence).collect();
        applied_sequences.sort_unstable();
        // Find the highest sequence before any gap. Raising `expired_through` past a gap would
        // reject a command that has not been applied yet.
        let mut contiguous_through = self.expired_through;
        for sequence in applied_sequences {
            if contiguous_through.0.checked_add(1) == Some(sequence.0) {
                contiguous_through = sequence;
            }
        }
        let is_evictable = |(sequence, result_range): &(Sequence, Range<usize>)| {
            *sequence <= contiguous_through && !result_range.is_empty()
        };
        if excess_bytes == 0 || !cached_results.iter().any(is_evictable) {
            return;
        }
        let mut results = ResultCache::new();
        for (sequence, result_range) in cached_results {
            if excess_bytes > 0 && is_evictable(&(sequence, result_range.clone())) {
                excess_bytes = excess_bytes.saturating_sub(result_range.len());
                self.expired_through = self.expired_through.max(sequence);
                results.push(ResultCache::EVICTED_SEQUENCE, &[]);
            } else {
                results.push(sequence, &self.results.bytes[result_range]);
            }
        }
        self.results = results;
    }
}

/// The table of client sessions, with the results of each client's most recent commands.
///
/// A session is opened by its own log entry. When more than `sessions_max` sessions are open, the
/// least recently used one expires. A session caches the results of its last [`Sessions::WINDOW`]
/// commands, which is the number of calls that a client may have in flight. It caches fewer if the
/// results are large, but always the newest; see [`Sessions::RESULT_BYTES`].
#[derive(Clone, Debug)]
pub struct Sessions {
    table: Table,
    /// Each session once, keyed by the index of an entry that used it. The key may be older than
    /// the last use. It is refreshed only when a session must expire, so that using a session costs
    /// nothing here.
    clients_by_last_use: BTreeSet<(Index, ClientId)>,
    sessions_max: usize,
}

impl PartialEq for Sessions {
    fn eq(&self, other: &Self) -> bool {
        self.sessions_max == other.sessions_max && self.table.sorted().eq(other.table.sorted())
    }
}

impl Eq for Sessions {}

/// A point-in-time snapshot of all sessions.
#[derive(Debug)]
pub(super) struct SessionsSnapshot {
    table: Table,
    sessions_max: usize,
}

impl Sessions {
    /// The maximum number of calls that one client may have in flight.
    pub const WINDOW: usize = 64;

    /// The maximum total size of a session's cached results, excluding the newest. A retry of a
    /// call whose result was evicted is [`Admission::Expired`].
    ///
    /// Every node holds the results of all sessions in memory and in a single snapshot chunk, which
    /// must stay below 4 GiB. This limit lets 100,000 sessions fit. Results that follow a sequence
    /// that was never applied are retained until the window has moved past that gap.
    pub const RESULT_BYTES: usize = 32 << 10;

    /// Creates an empty table for up to `sessions_max` sessions. The least recently used expire
    /// first.
    #[must_use]
    pub const fn new(sessions_max: usize) -> Self {
        Self { table: Table::new(), clients_by_last_use: BTreeSet::new(), sessions_max }
    }

    /// The maximum number of sessions.
    pub(super) const fn sessions_max(&self) -> usize {
        self.sessions_max
    }

    /// The number of open sessions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.table.count()
    }

    /// Takes a snapshot of all sessions. Cheap, because the table is copy-on-write.
    pub(super) fn snapshot(&self) -> SessionsSnapshot {
        SessionsSnapshot { table: self.table.clone(), sessions_max: self.sessions_max }
    }

    /// Whether the result of this command is still cached.
    pub(super) fn has_cached_result(&self, client: ClientId, sequence: Sequence) -> bool {
        let session = self.table.find(client);
        session.is_some_and(|session| session.results.find(sequence).is_some())
    }

    /// Loads the sessions of `clients` into the CPU cache.
    pub(super) fn prefetch(&self, clients: &[ClientId]) {
        // So few sessions stay in the cache anyway.
        const CACHED_SESSIONS_MAX: usize = 1024;
        if self.count() <= CACHED_SESSIONS_MAX {
            return;
        }
        let sessions = stage(clients.iter().filter_map(|client| self.table.candidate(*client)));
        for session in sessions.clone() {
            load((session.client, session.expired_through, session.results.bytes.len()));
        }
        for session in sessions {
            load(session.results.bytes.last().copied());
        }
    }

    /// Opens a session with the entry at `index`. If it is already open, only updates its last use.
    pub fn open(&mut self, index: Index, client: ClientId) {
        if let Some(session) = self.table.find_mut(client) {
            session.last_used_index = index;
            return;
        }
        self.insert(Session::new(client, index));
        while self.count() > self.sessions_max && self.expire_oldest() {}
    }

    fn insert(&mut self, session: Session) {
        self.table.remove(session.client);
        self.clients_by_last_use.insert((session.last_used_index, session.client));
        self.table.insert(session);
    }

    /// Expires the least recently used session. No key in `clients_by_last_use` is after its session's last
    /// use, so the first key that is up to date belongs to that session.
    fn expire_oldest(&mut self) -> bool {
        while let Some((recorded_use_index, client)) = self.clients_by_last_use.pop_first() {
            match self.table.find(client).map(|session| session.last_used_index) {
                Some(actual_use_index) if actual_use_index > recorded_use_index => {
                    self.clients_by_last_use.insert((actual_use_index, client));
                }
                _ => return self.table.remove(client),
            }
        }
        false
    }

    /// Executes the command at `index` unless it is a duplicate. `result` must be empty, and
    /// afterwards holds the output of `execute` or the cached result.
    #[inline]
    pub fn once(
        &mut self,
        index: Index,
        client: ClientId,
        sequence: Sequence,
        result: &mut Vec<u8>,
        execute: impl FnOnce(&mut Vec<u8>),
    ) -> Admission {
        let Some(session) = self.table.find_mut(client) else {
            return Admission::Expired;
        };
        session.last_used_index = index;
        // The sequence is almost always new, in which case no lookup is needed.
        if sequence <= session.highest_sequence {
            if let Some(cached_result) = session.results.find(sequence) {
                result.extend_from_slice(cached_result);
                return Admission::Repeated;
            }
            if sequence <= session.expired_through {
                return Admission::Expired;
            }
        }
        execute(result);
        session.record(sequence, result);
        Admission::Executed
    }
}

impl SessionsSnapshot {
    /// Appends the encoding of the [`Sessions`].
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        wire::put_varint(self.sessions_max as u64, out);
        wire::put_varint(self.table.count() as u64, out);
        for session in self.table.sorted() {
            session.client.put(out);
            session.last_used_index.put(out);
            session.expired_through.put(out);
            wire::put_varint(session.results.count as u64, out);
            for (sequence, result_range) in session.results.iter() {
                sequence.put(out);
                wire::put_payload(&session.results.bytes[result_range], out);
            }
        }
    }
}

// Every snapshot contains the sessions, so that a restored node recognises old duplicates.
impl Field for Sessions {
    fn put(&self, out: &mut Vec<u8>) {
        self.snapshot().put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let mut sessions =
            Self::new(usize::try_from(input.varint("sessions")?).unwrap_or(usize::MAX));
        for _ in 0..input.count(18, "sessions")? {
            let client = ClientId::take(input)?;
            let mut session = Session::new(client, Index::take(input)?);
            session.expired_through = Sequence::take(input)?;
            session.highest_sequence = session.expired_through;
            for _ in 0..input.count(2, "results")? {
                let sequence = Sequence::take(input)?;
                session.record(sequence, &<Bytes as Field>::take(input)?);
            }
            sessions.insert(session);
        }
        Ok(sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    const CLIENT: ClientId = ClientId(7);
    /// The admission and the result.
    type Outcome = (Admission, Vec<u8>);

    fn executed(result: &[u8]) -> Outcome {
        (Admission::Executed, result.to_vec())
    }

    fn repeated(result: &[u8]) -> Outcome {
        (Admission::Repeated, result.to_vec())
    }

    const EXPIRED: Outcome = (Admission::Expired, Vec::new());

    fn with_open_session() -> Sessions {
        let mut sessions = Sessions::new(2);
        sessions.open(Index(1), CLIENT);
        sessions
    }

    fn call_with_result(
        sessions: &mut Sessions,
        index: u64,
        client: ClientId,
        sequence: u64,
        result_bytes: &[u8],
    ) -> Outcome {
        let (mut result, sequence) = (Vec::new(), Sequence(sequence));
        let admission = sessions.once(Index(index), client, sequence, &mut result, |result| {
            result.extend_from_slice(result_bytes);
        });
        (admission, result)
    }

    fn call(sessions: &mut Sessions, index: u64, client: ClientId, sequence: u64) -> Outcome {
        call_with_result(sessions, index, client, sequence, b"one")
    }

    #[test]
    fn retry_gets_the_stored_result_and_is_not_executed() {
        let mut sessions = with_open_session();
        assert_eq!(call(&mut sessions, 2, CLIENT, 1), executed(b"one"));
        let retry_outcome = call_with_result(&mut sessions, 3, CLIENT, 1, b"two");
        assert_eq!(retry_outcome, repeated(b"one"));
    }

    #[test]
    fn calls_in_flight_may_overtake_each_other() {
        let mut sessions = with_open_session();
        let result_for = |sequence: u64| vec![sequence as u8; 100 * sequence as usize];
        for sequence in [3, 1, 2] {
            let outcome =
                call_with_result(&mut sessions, 2, CLIENT, sequence, &result_for(sequence));
            assert_eq!(outcome, executed(&result_for(sequence)));
        }
        for sequence in 1..=3 {
            let retry_outcome = call(&mut sessions, 3, CLIENT, sequence);
            assert_eq!(retry_outcome, repeated(&result_for(sequence)));
        }
    }

    /// C3: a late duplicate from an expired session is rejected and never executed again.
    #[test]
    fn late_duplicate_of_an_expired_session_is_rejected() {
        let mut sessions = with_open_session();
        call(&mut sessions, 2, CLIENT, 1);
        sessions.open(Index(3), ClientId(8));
        sessions.open(Index(4), ClientId(9));
        assert_eq!(call(&mut sessions, 5, CLIENT, 1), EXPIRED);
        assert_eq!(sessions.count(), 2);
    }

    #[test]
    fn least_recently_used_session_is_evicted_first() {
        let mut sessions = with_open_session();
        sessions.open(Index(2), ClientId(8));
        call(&mut sessions, 3, CLIENT, 1);
        sessions.open(Index(4), ClientId(9));
        assert_eq!(call(&mut sessions, 5, ClientId(8), 1), EXPIRED);
        assert_eq!(call(&mut sessions, 6, CLIENT, 2), executed(b"one"));
    }

    #[test]
    fn sequence_below_the_window_is_rejected() {
        let mut sessions = with_open_session();
        for sequence in 1..=Sessions::WINDOW as u64 + 1 {
            call(&mut sessions, sequence, CLIENT, sequence);
        }
        assert_eq!(call(&mut sessions, 99, CLIENT, 1), EXPIRED);
        assert_eq!(call(&mut sessions, 99, CLIENT, 2), repeated(b"one"));
    }

    /// Compares with a list that evicts the oldest result immediately, for calls that are in order,
    /// reordered, or have gaps.
    #[test]
    fn the_oldest_result_is_evicted_in_any_call_order() {
        let call_orders: [fn(u64) -> u64; 4] = [
            |call_number| call_number,
            |call_number| call_number ^ 1,
            |call_number| call_number + call_number / 90,
            |call_number| {
                if call_number % 70 < 3 { call_number ^ 2 } else { call_number }
            },
        ];
        for sequence_for in call_orders {
            let mut session = Session::new(CLIENT, Index(1));
            let (mut model, mut expired_through) =
                (alloc::collections::VecDeque::new(), Sequence(0));
            for call_number in 4..900 {
                let sequence = Sequence(sequence_for(call_number));
                let result = vec![call_number as u8; call_number as usize % 7];
                session.record(sequence, &result);
                model.push_back((sequence, result));
                if model.len() > Sessions::WINDOW
                    && let Some((evicted_sequence, _)) = model.pop_front()
                {
                    expired_through = expired_through.max(evicted_sequence);
                }
                let results = &session.results;
                let cached_results =
                    results.iter().map(|(sequence, range)| (sequence, &results.bytes[range]));
                assert!(
                    cached_results
                        .eq(model.iter().map(|(sequence, result)| (*sequence, &result[..])))
                );
                assert_eq!(
                    (session.expired_through, results.count),
                    (expired_through, model.len())
                );
                assert!(results.bytes.capacity() < 2048);
            }
        }
    }

    /// Otherwise all nodes would run out of memory at the same time.
    #[test]
    fn only_the_newest_large_result_is_cached() {
        let mut sessions = with_open_session();
        let large_result = vec![7; 100 << 10];
        for sequence in 1..=200 {
            let outcome = call_with_result(&mut sessions, 2, CLIENT, sequence, &large_result);
            assert_eq!(outcome, executed(&large_result));
            assert_eq!(
                call(&mut sessions, 2, CLIENT, sequence),
                repeated(&large_result),
                "a client repeats its newest call"
            );
            if sequence > 1 {
                assert_eq!(call(&mut sessions, 2, CLIENT, sequence - 1), EXPIRED);
            }
        }
        let mut snapshot = vec![];
        sessions.put(&mut snapshot);
        assert!(snapshot.len() < Sessions::RESULT_BYTES + large_result.len() + 1000);
    }

    /// Compares with a list that keeps all results, as older releases do. Covers reordered calls,
    /// retries, gaps and occasional restores from a snapshot.
    #[test]
    fn evicting_large_results_does_not_change_which_commands_execute() {
        let (mut sessions, mut evicted_count) = (with_open_session(), 0);
        let (mut model, mut expired_through) = (alloc::collections::VecDeque::new(), 0);
        let mut rng_state = 1_u64;
        for step in 1..=20_000_u64 {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let offset = match rng_state >> 60 {
                0 => (rng_state >> 33) % 90,
                1..=5 => (rng_state >> 33) % 4,
                _ => 0,
            };
            let sequence = (step / 2 + 100 - offset).max(1);
            let result = vec![1; (rng_state >> 40) as usize % 3000];
            let (admission, _) = call_with_result(&mut sessions, step, CLIENT, sequence, &result);
            let is_new = sequence > expired_through && !model.contains(&sequence);
            assert_eq!(admission == Admission::Executed, is_new, "call {sequence}");
            evicted_count +=
                u32::from(admission == Admission::Expired && model.contains(&sequence));
            if is_new {
                model.push_back(sequence);
                if model.len() > Sessions::WINDOW {
                    expired_through = expired_through.max(model.pop_front().expect("it is long"));
                }
            }
            if step % 1000 == 0 {
                let mut bytes = vec![];
                sessions.put(&mut bytes);
                sessions = Sessions::take(&mut Decoder::new(bytes.into())).expect("just written");
            }
        }
        assert!(evicted_count > 100, "{evicted_count} results were forgotten");
    }

    #[test]
    fn sessions_survive_a_snapshot() {
        let mut sessions = Sessions::new(9);
        for client in [9, 7, 8] {
            sessions.open(Index(1), ClientId(client));
            for sequence in (1..=70).chain([u64::MAX, 100]) {
                call(&mut sessions, 2, ClientId(client), sequence);
            }
        }
        let mut bytes = vec![];
        sessions.put(&mut bytes);
        let mut input = Decoder::new(bytes.into());
        let mut restored_sessions = Sessions::take(&mut input).expect("just written");
        assert_eq!(restored_sessions, sessions);
        assert_eq!(input.remaining(), 0);
        for sessions in [&mut sessions, &mut restored_sessions] {
            assert_eq!(call(sessions, 99, CLIENT, 3), EXPIRED);
            assert_eq!(call(sessions, 99, CLIENT, 70), repeated(b"one"));
            assert_eq!(call(sessions, 99, CLIENT, u64::MAX), repeated(b"one"));
        }
    }

    /// Otherwise no command could be applied while the sessions are being written.
    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_session_snapshot_is_immutable_and_a_command_copies_few_sessions() {
        let mut sessions = Sessions::new(135_000);
        for client in 0..100_000 {
            sessions.open(Index(1), ClientId(client));
        }
        let mut encoded_before = vec![];
        sessions.put(&mut encoded_before);
        let snapshot = sessions.snapshot();
        assert_eq!(call(&mut sessions, 2, CLIENT, 1), executed(b"one"));
        let copied_count = sessions.table.count_not_shared_with(&snapshot.table);
        assert!((1..1_000).contains(&copied_count), "{copied_count} copied");
        // The table grows, and then sessions expire.
        for client in 100_000..140_000 {
            sessions.open(Index(3), ClientId(client));
        }
        let mut encoded_after = vec![];
        snapshot.put(&mut encoded_after);
        assert!(encoded_before == encoded_after, "the frozen sessions have changed");
    }

    /// Compares with a linearly searched list.
    #[test]
    fn lookups_match_a_model_while_sessions_open_and_expire() {
        let mut sessions = Sessions::new(5);
        let mut model: Vec<(u128, u64)> = vec![];
        for index in 1..=500u64 {
            let client = u128::from(index * index % 23) << 100;
            sessions.open(Index(index), ClientId(client));
            model.retain(|(id, _)| *id != client);
            model.push((client, index));
            if model.len() > 5 {
                model.remove(0);
            }
            for client in (0..23).map(|client| client << 100) {
                let is_open = model.iter().any(|(id, _)| *id == client);
                let last_used_index =
                    sessions.table.find(ClientId(client)).map(|session| session.last_used_index);
                let model_entry = model.iter().find(|(id, _)| *id == client);
                assert_eq!(last_used_index, model_entry.map(|(_, used_at)| Index(*used_at)));
                assert_eq!(last_used_index.is_some(), is_open);
            }
            assert_eq!(sessions.count(), model.len());
        }
    }
}
