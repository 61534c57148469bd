//! A copy-on-write table of sessions by client, which can be snapshotted cheaply.

use super::Session;
use crate::{
    ClientId,
    hashed::{self, Keyed},
};
use alloc::{sync::Arc, vec::Vec};
use core::{fmt, hash::Hasher, mem};
use rustc_hash::FxHasher;

/// The approximate maximum number of sessions per partition, until there are [`PARTITIONS_MAX`]
/// partitions.
const SESSIONS_PER_PARTITION: usize = 512;

/// The maximum number of partitions, which are selected by ten bits of the hash.
const PARTITIONS_MAX: usize = 1 << 10;

/// Sessions in hash partitions. Clones share each partition until one of them modifies it and
/// thereby copies it.
///
/// Iteration is always followed by a sort, so nothing depends on hash order.
#[derive(Clone)]
pub(super) struct Table {
    /// Initially empty, then a power of two in length. Most groups have few sessions, and a node
    /// may have thousands of groups.
    partitions: Vec<Arc<Partition>>,
    session_count: usize,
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
        Self { partitions: Vec::new(), session_count: 0 }
    }

    pub(super) const fn count(&self) -> usize {
        self.session_count
    }

    /// The partition for `hash`. Uses the middle bits, because the hash table within a partition
    /// uses the lowest and the highest.
    #[inline]
    fn partition_index(&self, hash: u64) -> usize {
        (hash >> 16) as usize & self.partitions.len().wrapping_sub(1)
    }

    #[inline]
    fn partition_mut(&mut self, hash: u64) -> Option<&mut Partition> {
        let partition_index = self.partition_index(hash);
        self.partitions.get_mut(partition_index).map(Arc::make_mut)
    }

    /// The session that `client` probably has. Only for prefetching.
    #[inline]
    pub(super) fn candidate(&self, client: ClientId) -> Option<&Session> {
        let hash = hash(client);
        self.partitions.get(self.partition_index(hash))?.candidate(hash)
    }

    /// Looks up a session without copying its partition.
    pub(super) fn find(&self, client: ClientId) -> Option<&Session> {
        let hash = hash(client);
        let partition = self.partitions.get(self.partition_index(hash))?;
        partition.find(hash, &client)
    }

    #[inline]
    pub(super) fn find_mut(&mut self, client: ClientId) -> Option<&mut Session> {
        let hash = hash(client);
        let partition = self.partition_mut(hash)?;
        partition.find_mut(hash, &client)
    }

    /// Adds the session of a client that has none yet.
    pub(super) fn insert(&mut self, session: Session) {
        if self.session_count >= SESSIONS_PER_PARTITION * self.partitions.len()
            && self.partitions.len() < PARTITIONS_MAX
        {
            self.split();
        }
        self.session_count += 1;
        self.insert_into_partition(session);
    }

    fn insert_into_partition(&mut self, session: Session) {
        let client_hash = hash(session.client);
        if let Some(partition) = self.partition_mut(client_hash) {
            partition.insert_unique(client_hash, session);
        }
    }

    /// Creates the first partition, or doubles their number.
    #[cold]
    fn split(&mut self) {
        let partition_count = (2 * self.partitions.len()).max(1);
        let partitions = (0..partition_count).map(|_| Arc::default()).collect();
        for partition in mem::replace(&mut self.partitions, partitions) {
            for session in Arc::unwrap_or_clone(partition).into_unordered() {
                self.insert_into_partition(session);
            }
        }
    }

    /// Removes a session. Returns whether there was one.
    pub(super) fn remove(&mut self, client: ClientId) -> bool {
        let hash = hash(client);
        let Some(partition) = self.partition_mut(hash) else {
            return false;
        };
        let is_removed = partition.remove(hash, &client).is_some();
        self.session_count -= usize::from(is_removed);
        is_removed
    }

    /// All sessions, sorted by client.
    pub(super) fn sorted(&self) -> impl Iterator<Item = &Session> {
        let partitions = self.partitions.iter();
        let mut sessions: Vec<&Session> =
            partitions.flat_map(|partition| partition.iter_unordered()).collect();
        sessions.sort_unstable_by_key(|session| session.client);
        sessions.into_iter()
    }

    /// The number of sessions in partitions that are not shared with `other`.
    #[cfg(test)]
    pub(super) fn count_not_shared_with(&self, other: &Self) -> usize {
        let partitions = self.partitions.iter().zip(&other.partitions);
        let unshared_partitions = partitions
            .filter(|(partition, other_partition)| !Arc::ptr_eq(partition, other_partition));
        unshared_partitions.map(|(partition, _)| partition.len()).sum()
    }
}
