//! The write-ahead log as a node's store.

use super::{Store, StoreError, WriteStatus};
use crate::{
    ClusterId, DiskId, GroupId, Lsn, NodeId, platform,
    storage::{
        Append, Completion, Disk as _, DiskFailure, GroupRecords,
        wal::{self, Identity, Wal},
    },
};
use bytes::Bytes;
use std::{
    format,
    path::Path,
    sync::{
        Arc, OnceLock,
        mpsc::{Receiver, Sender, channel},
    },
    task::{Wake, Waker},
    vec::Vec,
};

/// The node checks its own identity. This one keeps stores and servers' data directories apart.
const STORE_IDENTITY: Identity =
    Identity { cluster: ClusterId(u128::from_be_bytes(*b"node::WalStore/1")), node: NodeId(1) };
const GROUP: GroupId = GroupId(0);
/// The log's limit for one batch, less room for its framing.
const BLOCK_BYTES_MAX: usize = 500 << 20;

/// A [`Store`] in a directory, on the checksummed [write-ahead log](wal). Feature `wal`.
///
/// It locks the directory and runs one writer thread. A full disk is an error.
#[derive(Debug)]
pub struct WalStore {
    wal: Wal,
    id: DiskId,
    durable_lsn: Lsn,
    last_lsn: Lsn,
    /// Set if steps do not wait for their writes.
    waker: Arc<OnceLock<Waker>>,
    completion_rx: Receiver<Result<Lsn, StoreError>>,
    has_failed: bool,
}

struct WakeFn<F>(F);

impl<F: Fn()> Wake for WakeFn<F> {
    fn wake(self: Arc<Self>) {
        (self.0)();
    }
}

struct CompletionSender {
    completion_tx: Sender<Result<Lsn, StoreError>>,
    waker: Arc<OnceLock<Waker>>,
}

impl CompletionSender {
    fn send(&self, completion: Result<Lsn, StoreError>) {
        // A send fails only after the store was dropped.
        if self.completion_tx.send(completion).is_ok()
            && let Some(waker) = self.waker.get()
        {
            waker.wake_by_ref();
        }
    }
}

impl Completion for CompletionSender {
    fn durable(&self, _: GroupId, lsn: Lsn) {
        self.send(Ok(lsn));
    }

    fn failed(&self, failure: DiskFailure) {
        self.send(Err(failure.into()));
    }

    fn full(&self, is_full: bool) {
        if is_full {
            let error = std::io::Error::from(std::io::ErrorKind::StorageFull);
            self.send(Err(error.into()));
        }
    }
}

impl WalStore {
    /// Creates a blank store in an empty or missing directory. Feature `wal`.
    ///
    /// # Errors
    /// A [`wal::FormatError`] or a [`wal::OpenError`].
    pub fn create(dir: impl AsRef<Path>) -> Result<Self, StoreError> {
        wal::format(dir.as_ref(), STORE_IDENTITY)?;
        Self::open(dir)
    }

    /// Opens an existing store. Feature `wal`.
    ///
    /// # Errors
    /// A [`wal::OpenError`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, StoreError> {
        let (completion_tx, completion_rx) = channel();
        // Space is freed in whole segments, so they match the default of `compact_bytes`.
        let options = wal::Options { segment_bytes: 4 << 20, ..wal::Options::default() };
        let waker = Arc::default();
        let completion_sender = CompletionSender { completion_tx, waker: Arc::clone(&waker) };
        let (opened_wal, _) = Wal::open_within(
            platform::files(),
            dir.as_ref(),
            STORE_IDENTITY,
            options,
            completion_sender,
            1 << 20,
        )?;
        Ok(Self {
            id: opened_wal.disk,
            durable_lsn: opened_wal.durable(GROUP),
            last_lsn: opened_wal.durable(GROUP),
            waker,
            wal: opened_wal.wal,
            completion_rx,
            has_failed: false,
        })
    }

    /// Lets a node's steps return before their writes are durable. The writer thread calls `wake`
    /// when a write has finished or failed, and your loop must then step the node. `wake` must not
    /// block. A second call has no effect. Feature `wal`.
    #[must_use]
    pub fn in_background(self, wake: impl Fn() + Send + Sync + 'static) -> Self {
        self.waker.get_or_init(|| Arc::new(WakeFn(wake)).into());
        self
    }

    fn check_healthy(&self) -> Result<(), StoreError> {
        if self.has_failed { Err("an earlier write failed".into()) } else { Ok(()) }
    }

    fn submit(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.check_healthy()?;
        if Lsn(block_number) != self.last_lsn.next() {
            return Err(
                format!("block {block_number} cannot follow block {}", self.last_lsn).into()
            );
        }
        if block.len() > BLOCK_BYTES_MAX {
            return Err("one step wrote more than 500 MiB: pass in fewer inputs per step".into());
        }
        let mut append = Append::in_buffer(GROUP, Lsn(block_number), self.wal.buffer());
        append.push(|out| out.extend_from_slice(block));
        append.forced = true;
        self.wal.append(append);
        self.last_lsn = Lsn(block_number);
        Ok(())
    }

    fn wait_for_writes(&mut self) -> Result<(), StoreError> {
        while self.durable_lsn < self.last_lsn {
            self.check_healthy()?;
            self.durable_lsn =
                self.completion_rx.recv()?.inspect_err(|_| self.has_failed = true)?;
        }
        Ok(())
    }
}

impl Store for WalStore {
    fn id(&self) -> DiskId {
        self.id
    }

    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.wait_for_writes()?;
        let reader = self.wal.reader().expect("the log has a reader");
        let mut blocks = Vec::new();
        for record in GroupRecords::on_disk(reader, GROUP, self.durable_lsn).iter() {
            let record = record?;
            blocks.push((record.lsn.0, record.bytes));
        }
        Ok(blocks)
    }

    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.submit(block_number, block)?;
        self.wait_for_writes()
    }

    fn start_append(&mut self, block_number: u64, block: &[u8]) -> Result<WriteStatus, StoreError> {
        if self.waker.get().is_some() {
            self.submit(block_number, block).map(|()| WriteStatus::Pending)
        } else {
            self.append(block_number, block).map(|()| WriteStatus::Durable)
        }
    }

    fn poll_durable(&mut self) -> Result<u64, StoreError> {
        self.check_healthy()?;
        while let Ok(completion) = self.completion_rx.try_recv() {
            self.durable_lsn = completion.inspect_err(|_| self.has_failed = true)?;
        }
        Ok(self.durable_lsn.0)
    }

    fn release(&mut self, before_block: u64) -> Result<(), StoreError> {
        self.wal.release(GROUP, Lsn(before_block));
        Ok(())
    }
}
