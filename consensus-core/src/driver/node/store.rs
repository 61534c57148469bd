//! The storage interface of a node, and its implementation in memory.

use crate::DiskId;
use alloc::{boxed::Box, collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::sync::atomic::{AtomicUsize, Ordering};

/// Any error of a [`Store`].
pub type StoreError = Box<dyn core::error::Error + Send + Sync>;

/// The result of [`Store::start_append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WriteStatus {
    /// The block and all earlier blocks would survive a power loss.
    Durable,
    /// [`Store::poll_durable`] will report the block.
    Pending,
}

/// All durable state of one [`Node`](super::Node): a numbered sequence of opaque blocks.
///
/// A table from integers to byte strings is enough. Only one node may use it at a time. Test an
/// implementation with [`check_store`](super::check_store).
///
/// A block holds the records of one step, and up to 16 MiB of a saved state. Blocks have checksums,
/// except those that release 0.1.3 wrote. [`Node::open`](super::Node::open) fails on an altered,
/// misplaced or missing block, but **cannot detect that the newest blocks are missing**.
///
/// # Group commit
///
/// A store can finish its writes later. The node keeps stepping, and holds back the messages and
/// events that depend on a pending write. Only creating and opening it still wait.
///
/// 1. Implement `Store::start_append`: queue the block and return `WriteStatus::Pending`.
/// 2. Sync on any thread, once for all nodes that share the disk.
/// 3. Step those nodes. Each asks `Store::poll_durable` how far its blocks are durable.
///
/// `WalStore::open(dir)?.in_background(wake)` does this for one node, and calls `wake` when you
/// must step.
pub trait Store {
    /// A nonzero number that was drawn at random when the store was created, and never changes.
    /// Peers use it to tell a wiped store from the original.
    fn id(&self) -> DiskId;

    /// Returns the blocks with their numbers, in ascending order. Released blocks may be among them.
    ///
    /// # Errors
    /// If a block is unreadable. Never omit a durable block: the node detects altered blocks and
    /// gaps, but not the loss of the newest blocks.
    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// Adds a block, and returns once **it and all earlier blocks would survive a power loss**.
    /// Numbers start at 1 and have no gaps.
    ///
    /// # Errors
    /// The node stops. After an error or a crash, the block must be either complete or absent.
    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError>;

    /// Adds a block like [`append`](Self::append), but may return before it is durable. The default
    /// calls `append`. A step writes only through this method, and holds back the messages and
    /// events that depend on a pending block. Many nodes can thus share one sync.
    ///
    /// A crash may lose pending blocks, but then `load` must omit all later blocks too. A pending
    /// block that `load` has omitted must never appear afterwards.
    ///
    /// # Errors
    /// As `append`.
    #[inline]
    fn start_append(&mut self, block_number: u64, block: &[u8]) -> Result<WriteStatus, StoreError> {
        self.append(block_number, block).map(|()| WriteStatus::Durable)
    }

    /// The number up to which **all blocks would survive a power loss**, or a lower one. Does not
    /// wait. Each step calls this while a block is pending, so step the node when a sync finishes.
    ///
    /// # Errors
    /// If a pending write has failed. The node stops.
    fn poll_durable(&mut self) -> Result<u64, StoreError> {
        Err("a store whose `start_append` returns `Pending` must implement `poll_durable`".into())
    }

    /// Deletes the blocks whose numbers are below `before_block`, which never includes the newest
    /// durable one. This need be neither atomic nor durable.
    ///
    /// # Errors
    /// The node stops.
    fn release(&mut self, before_block: u64) -> Result<(), StoreError>;
}

/// A [`Store`] for tests and examples whose nodes share one process. It outlives its node through
/// [`Node::into_store`](super::Node::into_store). Its ID is unique only within the process.
// Not `Clone`: a node that restarts on an older copy has forgotten its votes.
#[derive(Debug)]
pub struct MemoryStore {
    id: DiskId,
    blocks: VecDeque<(u64, Bytes)>,
}

impl MemoryStore {
    /// Creates a blank store.
    #[must_use]
    pub fn new() -> Self {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(1);
        Self {
            id: DiskId(NEXT_ID.fetch_add(1, Ordering::Relaxed) as u128),
            blocks: VecDeque::new(),
        }
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl Store for MemoryStore {
    fn id(&self) -> DiskId {
        self.id
    }

    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        Ok(self.blocks.iter().cloned().collect())
    }

    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.blocks.push_back((block_number, Bytes::copy_from_slice(block)));
        Ok(())
    }

    fn release(&mut self, before_block: u64) -> Result<(), StoreError> {
        let released_count =
            self.blocks.partition_point(|(block_number, _)| *block_number < before_block);
        self.blocks.drain(..released_count);
        Ok(())
    }
}
