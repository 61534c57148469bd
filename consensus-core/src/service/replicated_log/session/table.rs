//! A copy-on-write table of sessions by client, which can be snapshotted cheaply.

use super::Session;
use crate::{
    ClientId,
    hashed::{self, Keyed},
};
use alloc::{sync::Arc, vec::Vec};
use core::{fmt, hash::Hasher, mem};
use rustc_hash::FxHasher;

/// The approximate maximum number of sessions per partition, until there are [`PARTS_MAX`]
/// partitions.
const PART: usize = 512;

/// The maximum number of partitions, which are selected by ten bits of the hash.
const PARTS_MAX: usize = 1 << 10;

/// Sessions in hash partitions. Clones share each partition until one of them modifies it and
/// thereby copies it.
///
/// Iteration is always followed by a sort, so nothing depends on hash order.
#[derive(Clone)]
pub(super) struct Table {
    /// Initially empty, then a power of two in length. Most groups have few sessions, and a node
    /// may have thousands of groups.
    parts: Vec<Arc<Partition>>,
    count: usize,
}

type Partition = hashed::Table<ClientId, Session>;

impl Keyed for Session {
    type Key = ClientId;

    #[inline]
    fn key(&self) -> &ClientId {
        &self.client
    }

    #[inline]
    fn key_hash(&self) -> u64 {
        hash(self.client)
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.sorted()).finish()
    }
}

#[inline]
fn hash(client: ClientId) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write_u128(client.0);
    hasher.finish()
}

impl Table {
    pub(super) const fn new() -> Self {
        Self {
            parts: Vec::new(),
            count: 0,
        }
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// The partition for `hash`. Uses the middle bits, because the hash table within a partition
    /// uses the lowest and the highest.
    #[inline]
    fn part_index(&self, hash: u64) -> usize {
        (hash >> 16) as usize & self.parts.len().wrapping_sub(1)
    }

    #[inline]
    fn part_mut(&mut self, hash: u64) -> Option<&mut Partition> {
        let part_index = self.part_index(hash);
        self.parts.get_mut(part_index).map(Arc::make_mut)
    }

    /// Looks up a session without copying its partition.
    pub(super) fn find(&self, client: ClientId) -> Option<&Session> {
        let hash = hash(client);
        let part = self.parts.get(self.part_index(hash))?;
        part.find(hash, &client)
    }

    #[inline]
    pub(super) fn find_mut(&mut self, client: ClientId) -> Option<&mut Session> {
        let hash = hash(client);
        let part = self.part_mut(hash)?;
        part.find_mut(hash, &client)
    }

    /// Adds the session of a client that has none yet.
    pub(super) fn insert(&mut self, session: Session) {
        if self.count >= PART * self.parts.len() && self.parts.len() < PARTS_MAX {
            self.split();
        }
        self.count += 1;
        self.put(session);
    }

    fn put(&mut self, session: Session) {
        let client_hash = hash(session.client);
        if let Some(part) = self.part_mut(client_hash) {
            part.insert_unique(client_hash, session);
        }
    }

    /// Creates the first partition, or doubles their number.
    #[cold]
    fn split(&mut self) {
        let count = (2 * self.parts.len()).max(1);
        let parts = (0..count).map(|_| Arc::default()).collect();
        for part in mem::replace(&mut self.parts, parts) {
            for session in Arc::unwrap_or_clone(part).into_unordered() {
                self.put(session);
            }
        }
    }

    /// Removes a session. Returns whether there was one.
    pub(super) fn remove(&mut self, client: ClientId) -> bool {
        let hash = hash(client);
        let Some(part) = self.part_mut(hash) else {
            return false;
        };
        let is_removed = part.remove(hash, &client).is_some();
        self.count -= usize::from(is_removed);
        is_removed
    }

    /// All sessions, sorted by client.
    pub(super) fn sorted(&self) -> impl Iterator<Item = &Session> {
        let parts = self.parts.iter();
        let mut sessions: Vec<&Session> = parts.flat_map(|part| part.unordered()).collect();
        sessions.sort_unstable_by_key(|session| session.client);
        sessions.into_iter()
    }

    /// The number of sessions in partitions that are not shared with `other`.
    #[cfg(test)]
    pub(super) fn not_shared_with(&self, other: &Self) -> usize {
        let parts = self.parts.iter().zip(&other.parts);
        let unshared = parts.filter(|(part, other)| !Arc::ptr_eq(part, other));
        unshared.map(|(part, _)| part.len()).sum()
    }
}
