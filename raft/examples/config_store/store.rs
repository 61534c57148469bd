//! The store as a state machine. All input, including the passage of time, comes from the log, so
//! every replica agrees on which keys exist.

use bytes::Bytes;
use consensus_core::{Index, LogClock, StateMachine, Tick, Wire, codec, wire::kept};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

/// Maximum number of changes retained for watches.
const HISTORY_CHANGES_MAX: usize = 10_000;
/// Maximum total size of the keys and values in retained changes.
const HISTORY_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the keys and values in a response, unless the first entry alone is larger. The
/// task that builds a response also applies the commands.
const PAGE_BYTES: usize = 1 << 20;
/// Upper bound on the encoding overhead of each entry in a response.
const ENTRY_OVERHEAD_BYTES: usize = 16;
/// The expiry of a lease that would overflow the clock, and of one that has not started.
const NEVER: u64 = u64::MAX;

/// A command. The leader proposes `Tick`; clients send the others.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Writes a key. With a lease, the key is deleted when the lease expires.
    Put {
        key: Bytes,
        value: Bytes,
        lease: Option<u64>,
    },
    /// Writes a key only if it still has this revision. Revision 0 requires the key to be absent.
    CompareAndSwap {
        key: Bytes,
        revision: u64,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    Get {
        key: Bytes,
    },
    /// Lists all keys with this prefix, for clients of earlier versions. Returns no keys if they do
    /// not fit one response.
    List {
        prefix: Bytes,
    },
    /// Lists one page of keys with this prefix, optionally starting after a key.
    Page {
        prefix: Bytes,
        after: Option<Bytes>,
    },
    /// Lists the changes after a revision, for keys with this prefix.
    Watch {
        prefix: Bytes,
        after: u64,
    },
    /// Grants a lease of the given number of milliseconds. A lease that would overflow the clock
    /// never expires. The lease starts at the next tick, because the store's clock lags until then.
    Grant {
        ttl: u64,
    },
    /// Renews a lease. It restarts at the next tick, as after `Grant`.
    KeepAlive {
        lease: u64,
    },
    /// `Grant` as logged by earlier versions: the lease starts at the previous tick, so it can
    /// expire too early. A logged command must keep its meaning, or replicas would diverge.
    EarlierGrant {
        ttl: u64,
    },
    /// `KeepAlive` as logged by earlier versions.
    EarlierKeepAlive {
        lease: u64,
    },
    /// Advances the store's clock, which has no other source of time.
    Tick {
        tick: Tick,
    },
    /// Changes several keys atomically at one revision, if each key in `compare` still has the
    /// given revision (0 means absent). A change without a value deletes the key. If a lease is
    /// given, the written keys expire with it.
    Transact {
        compare: Vec<(Bytes, u64)>,
        changes: Vec<(Bytes, Option<Bytes>)>,
        lease: Option<u64>,
    },
}

codec! {
    Operation version 1 {
        1 since 1 Log => Put { key, value, lease },
        2 since 1 Log => CompareAndSwap { key, revision, value },
        3 since 1 Log => Delete { key },
        4 since 1 Log => Get { key },
        5 since 1 Log => List { prefix },
        6 since 1 Log => Watch { prefix, after },
        7 since 1 Log => EarlierGrant { ttl },
        8 since 1 Log => EarlierKeepAlive { lease },
        9 since 1 Log => Tick { tick },
        10 since 1 Log => Grant { ttl },
        11 since 1 Log => KeepAlive { lease },
        12 since 1 Log => Page { prefix, after },
        13 since 1 Log => Transact { compare, changes, lease },
    }
}

/// The result of a command. A revision is the log index of the command that made the change. After
/// a restore from a backup, revisions newer than the backup are reused, so clients must read again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Done {
        revision: u64,
    },
    Value {
        revision: u64,
        value: Bytes,
    },
    /// The key or lease does not exist.
    Missing {},
    /// The key has a different revision; 0 means that it is absent.
    Mismatch {
        revision: u64,
    },
    List {
        entries: Vec<(Bytes, Bytes)>,
    },
    /// The changes up to `revision`. A change without a value is a deletion.
    Changes {
        revision: u64,
        changes: Vec<(Bytes, Option<Bytes>)>,
    },
    /// The requested changes were discarded. List the keys, then watch from this revision.
    Forgotten {
        revision: u64,
    },
    Lease {
        lease: u64,
    },
    Malformed {},
    /// One page of keys. `is_last` is true if no more keys follow.
    Page {
        entries: Vec<(Bytes, Bytes)>,
        is_last: bool,
    },
    /// The first compared key of a transaction whose revision differs; 0 means that it is absent.
    Differs {
        key: Bytes,
        revision: u64,
    },
}

codec! {
    Outcome version 1 {
        1 since 1 Log => Done { revision },
        2 since 1 Log => Value { revision, value },
        3 since 1 Log => Missing {},
        4 since 1 Log => Mismatch { revision },
        5 since 1 Log => List { entries },
        6 since 1 Log => Changes { revision, changes },
        7 since 1 Log => Forgotten { revision },
        8 since 1 Log => Lease { lease },
        9 since 1 Log => Malformed {},
        10 since 1 Log => Page { entries, is_last },
        11 since 1 Log => Differs { key, revision },
    }
}

pub(crate) fn encode(value: &impl Wire) -> Bytes {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes.into()
}

#[derive(Clone, Debug)]
struct Entry {
    value: Bytes,
    revision: u64,
    lease: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl: u64,
    /// Expiry time. It is [`NEVER`] until the first tick after the grant or renewal.
    expires_at: u64,
}

#[derive(Clone, Debug)]
struct Change {
    revision: u64,
    key: Bytes,
    value: Option<Bytes>,
}

impl Change {
    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The replicated state.
#[derive(Clone, Default, Debug)]
pub(crate) struct Store {
    clock: LogClock,
    /// Revision of the latest change.
    revision: u64,
    /// `history` contains every change after this revision.
    compacted_revision: u64,
    entries: BTreeMap<Bytes, Entry>,
    leases: BTreeMap<u64, Lease>,
    history: VecDeque<Change>,
    /// Total size of the changes in `history`.
    history_bytes: usize,
}

impl Store {
    fn push_history(&mut self, change: Change) {
        self.history_bytes += change.bytes();
        self.history.push_back(change);
    }

    fn change(&mut self, revision: u64, key: Bytes, entry: Option<Entry>) {
        let value = entry.as_ref().map(|entry| entry.value.clone());
        match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(&key),
        };
        self.revision = revision;
        self.push_history(Change { revision, key, value });
        // Discard all changes of a revision together: an expiring lease deletes many keys.
        while (self.history.len() > HISTORY_CHANGES_MAX || self.history_bytes > HISTORY_BYTES_MAX)
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= oldest.bytes();
            self.compacted_revision = oldest.revision;
        }
    }

    fn put(&mut self, revision: u64, key: &Bytes, value: &Bytes, lease: Option<u64>) -> Outcome {
        if lease.is_some_and(|lease| !self.leases.contains_key(&lease)) {
            return Outcome::Missing {};
        }
        // Key and value are slices of the command. The map retains the first copy of a key, which
        // would pin the first value in memory.
        let (key, value) = (Bytes::copy_from_slice(key), kept(value));
        let entry = Entry { value, revision, lease };
        self.change(revision, key, Some(entry));
        Outcome::Done { revision }
    }

    fn transact(
        &mut self,
        revision: u64,
        expected_revisions: Vec<(Bytes, u64)>,
        changes: Vec<(Bytes, Option<Bytes>)>,
        lease: Option<u64>,
    ) -> Outcome {
        for (key, expected_revision) in expected_revisions {
            let revision = self.entries.get(&key).map_or(0, |entry| entry.revision);
            if revision != expected_revision {
                return Outcome::Differs { key, revision };
            }
        }
        // Validate before the first change, so that the transaction is atomic.
        if lease.is_some_and(|lease| !self.leases.contains_key(&lease)) {
            return Outcome::Missing {};
        }
        for (key, value) in changes {
            // Copy the bytes: a slice would pin the values of all other keys in memory.
            let key = Bytes::copy_from_slice(&key);
            let entry =
                value.map(|value| Entry { value: Bytes::copy_from_slice(&value), revision, lease });
            if entry.is_some() || self.entries.contains_key(&key) {
                self.change(revision, key, entry);
            }
        }
        Outcome::Done { revision }
    }

    /// Returns the store's clock in milliseconds.
    fn now(&self) -> u64 {
        self.clock.now().as_millis() as u64
    }

    fn tick(&mut self, revision: u64, tick: Tick) -> Outcome {
        let clock_before = self.clock;
        self.clock.advance(tick);
        let now = self.now();
        let mut expired_leases = Vec::new();
        for (id, lease) in &mut self.leases {
            // Ignore a tick from a former leader: it may predate a lease that has not started.
            if lease.expires_at == NEVER && self.clock != clock_before {
                // Add one millisecond, because the clock rounds down. An overflow would crash every
                // node, and again at each restart, because the command stays in the log.
                lease.expires_at = now.saturating_add(lease.ttl).saturating_add(1);
            }
            if lease.expires_at <= now && lease.expires_at < NEVER {
                expired_leases.push(*id);
            }
        }
        if !expired_leases.is_empty() {
            self.expire_leases(revision, &expired_leases);
        }
        Outcome::Done { revision }
    }

    /// Expires `leases`, which must be sorted. Scans the keys once, however many leases expire.
    fn expire_leases(&mut self, revision: u64, leases: &[u64]) {
        let mut keys = Vec::new();
        for (key, entry) in &self.entries {
            let lease_position = entry.lease.map(|lease| leases.binary_search(&lease));
            if let Some(Ok(position)) = lease_position {
                keys.push((position, key.clone()));
            }
        }
        // Every replica must report the same order to watches: by lease, then by key.
        keys.sort_unstable();
        for (_, key) in keys {
            self.change(revision, key, None);
        }
        for lease in leases {
            self.leases.remove(lease);
        }
    }

    fn page(&self, prefix: &Bytes, after_key: Option<&Bytes>) -> Outcome {
        let after_key = after_key.filter(|after_key| *after_key >= prefix);
        let start_bound = after_key.map_or(Bound::Included(prefix), Bound::Excluded);
        let matching_entries = self.entries.range::<Bytes, _>((start_bound, Bound::Unbounded));
        let matching_entries = matching_entries.take_while(|(key, _)| key.starts_with(prefix));
        let (mut entries, mut page_bytes) = (Vec::new(), 0);
        for (key, entry) in matching_entries {
            page_bytes += key.len() + entry.value.len() + ENTRY_OVERHEAD_BYTES;
            if page_bytes > PAGE_BYTES && !entries.is_empty() {
                let is_last = false;
                return Outcome::Page { entries, is_last };
            }
            entries.push((key.clone(), entry.value.clone()));
        }
        let is_last = true;
        Outcome::Page { entries, is_last }
    }

    fn evaluate(&self, query: &Operation) -> Outcome {
        match query {
            Operation::Get { key } => match self.entries.get(key) {
                Some(entry) => {
                    Outcome::Value { revision: entry.revision, value: entry.value.clone() }
                }
                None => Outcome::Missing {},
            },
            Operation::List { prefix } => Outcome::List {
                entries: self
                    .entries
                    .range(prefix.clone()..)
                    .take_while(|(key, _)| key.starts_with(prefix))
                    .map(|(key, entry)| (key.clone(), entry.value.clone()))
                    .collect(),
            },
            Operation::Page { prefix, after } => self.page(prefix, after.as_ref()),
            Operation::Watch { after, .. } if *after < self.compacted_revision => {
                Outcome::Forgotten { revision: self.revision }
            }
            Operation::Watch { prefix, after } => {
                let first_index = self.history.partition_point(|change| change.revision <= *after);
                let changes = self.history.range(first_index..);
                Outcome::Changes {
                    revision: self.revision,
                    changes: changes
                        .filter(|change| change.key.starts_with(prefix))
                        .map(|change| (change.key.clone(), change.value.clone()))
                        .collect(),
                }
            }
            _ => Outcome::Malformed {},
        }
    }

    fn execute(&mut self, revision: u64, operation: Operation) -> Outcome {
        match operation {
            Operation::Put { key, value, lease } => self.put(revision, &key, &value, lease),
            Operation::CompareAndSwap { key, revision: expected_revision, value } => {
                let current_revision = self.entries.get(&key).map_or(0, |entry| entry.revision);
                if current_revision != expected_revision {
                    return Outcome::Mismatch { revision: current_revision };
                }
                self.put(revision, &key, &value, None)
            }
            Operation::Delete { key } => {
                if !self.entries.contains_key(&key) {
                    return Outcome::Missing {};
                }
                self.change(revision, key, None);
                Outcome::Done { revision }
            }
            Operation::Grant { ttl } => {
                let expires_at = NEVER;
                self.leases.insert(revision, Lease { ttl, expires_at });
                Outcome::Lease { lease: revision }
            }
            Operation::KeepAlive { lease } => {
                let Some(lease_state) = self.leases.get_mut(&lease) else {
                    return Outcome::Missing {};
                };
                lease_state.expires_at = NEVER;
                Outcome::Lease { lease }
            }
            Operation::EarlierGrant { ttl } => {
                let expires_at = self.now().saturating_add(ttl);
                self.leases.insert(revision, Lease { ttl, expires_at });
                Outcome::Lease { lease: revision }
            }
            Operation::EarlierKeepAlive { lease } => {
                let now = self.now();
                let Some(lease_state) = self.leases.get_mut(&lease) else {
                    return Outcome::Missing {};
                };
                lease_state.expires_at = now.saturating_add(lease_state.ttl);
                Outcome::Lease { lease }
            }
            Operation::Tick { tick } => self.tick(revision, tick),
            Operation::Transact { compare, changes, lease } => {
                self.transact(revision, compare, changes, lease)
            }
            query => self.evaluate(&query),
        }
    }
}

/// A part of a snapshot.
#[derive(Clone, Debug)]
enum Piece {
    Head { clock: LogClock, revision: u64, compacted_revision: u64 },
    Lease { id: u64, ttl: u64, ends: u64 },
    Entry { key: Bytes, value: Bytes, revision: u64, lease: Option<u64> },
    Change { revision: u64, key: Bytes, value: Option<Bytes> },
}

codec! {
    Piece version 1 {
        1 since 1 Bulk => Head { clock, revision, compacted_revision },
        2 since 1 Bulk => Lease { id, ttl, ends },
        3 since 1 Bulk => Entry { key, value, revision, lease },
        4 since 1 Bulk => Change { revision, key, value },
    }
}

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let operation = Operation::decode(Bytes::copy_from_slice(command));
        encode(&match operation {
            Ok(operation) => self.execute(index.0, operation),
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
            Ok(Operation::Get { .. }
                | Operation::List { .. }
                | Operation::Page { .. }
                | Operation::Watch { .. })
        )
    }

    fn read(&self, _: Index, query: &[u8]) -> Bytes {
        let query = Operation::decode(Bytes::copy_from_slice(query));
        encode(&query.map_or(Outcome::Malformed {}, |query| self.evaluate(&query)))
    }

    type Snapshot = Box<dyn Iterator<Item = Bytes> + Send>;

    /// The snapshot shares its bytes with the state, and is encoded only when it is written.
    fn snapshot(&self) -> Self::Snapshot {
        let Self {
            clock,
            revision,
            compacted_revision,
            entries,
            leases,
            history,
            history_bytes: _,
        } = self.clone();
        let head = Piece::Head { clock, revision, compacted_revision };
        let leases = leases.into_iter().map(|(id, lease)| Piece::Lease {
            id,
            ttl: lease.ttl,
            ends: lease.expires_at,
        });
        let entries = entries.into_iter().map(|(key, entry)| Piece::Entry {
            key,
            value: entry.value,
            revision: entry.revision,
            lease: entry.lease,
        });
        let history = history.into_iter().map(|change| Piece::Change {
            revision: change.revision,
            key: change.key,
            value: change.value,
        });
        let pieces = std::iter::once(head).chain(leases).chain(entries);
        Box::new(pieces.chain(history).map(|piece| encode(&piece)))
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self = Self::default();
        for chunk in chunks {
            match Piece::decode(chunk).map_err(|_| "not a piece of a store")? {
                Piece::Head { clock, revision, compacted_revision } => {
                    (self.clock, self.revision, self.compacted_revision) =
                        (clock, revision, compacted_revision)
                }
                Piece::Lease { id, ttl, ends } => {
                    self.leases.insert(id, Lease { ttl, expires_at: ends });
                }
                Piece::Entry { key, value, revision, lease } => {
                    let entry = Entry { value: kept(&value), revision, lease };
                    self.entries.insert(Bytes::copy_from_slice(&key), entry);
                }
                Piece::Change { revision, key, value } => {
                    self.push_history(Change { revision, key, value })
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
