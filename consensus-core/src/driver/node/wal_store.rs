//! The write-ahead log as a node's store.

use super::{Store, StoreError};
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
    sync::mpsc::{Receiver, Sender, channel},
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
    completion_rx: Receiver<Result<Lsn, StoreError>>,
    has_failed: bool,
}

struct CompletionSender(Sender<Result<Lsn, StoreError>>);

// A send fails only after the store was dropped.
impl Completion for CompletionSender {
    fn durable(&self, _: GroupId, lsn: Lsn) {
        let _ = self.0.send(Ok(lsn));
    }

    fn failed(&self, failure: DiskFailure) {
        let _ = self.0.send(Err(failure.into()));
    }

    fn full(&self, is_full: bool) {
        if is_full {
            let error = std::io::Error::from(std::io::ErrorKind::StorageFull);
            let _ = self.0.send(Err(error.into()));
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
        let (file_system, completion_sender) = (platform::files(), CompletionSender(completion_tx));
        let (opened_wal, _) = Wal::open_within(
            file_system,
            dir.as_ref(),
            STORE_IDENTITY,
            options,
            completion_sender,
            1 << 20,
        )?;
        Ok(Self {
            id: opened_wal.disk,
            durable_lsn: opened_wal.durable(GROUP),
            wal: opened_wal.wal,
            completion_rx,
            has_failed: false,
        })
    }
}

impl Store for WalStore {
    fn id(&self) -> DiskId {
        self.id
    }

    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let reader = self.wal.reader().expect("the log has a reader");
        let mut blocks = Vec::new();
        for record in GroupRecords::on_disk(reader, GROUP, self.durable_lsn).iter() {
            let record = record?;
            blocks.push((record.lsn.0, record.bytes));
        }
        Ok(blocks)
    }

    fn append(&mut self, block_number: u64, block: &[u8]) -> Result<(), StoreError> {
        if self.has_failed {
            return Err("an earlier write failed".into());
        }
        if Lsn(block_number) != self.durable_lsn.next() {
            return Err(
                format!("block {block_number} cannot follow block {}", self.durable_lsn).into()
            );
        }
        if block.len() > BLOCK_BYTES_MAX {
            return Err("one step wrote more than 500 MiB: pass in fewer inputs per step".into());
        }
        let mut append = Append::in_buffer(GROUP, Lsn(block_number), self.wal.buffer());
        append.push(|out| out.extend_from_slice(block));
        append.forced = true;
        self.wal.append(append);
        self.has_failed = true;
        while self.durable_lsn < Lsn(block_number) {
            self.durable_lsn = self.completion_rx.recv()??;
        }
        self.has_failed = false;
        Ok(())
    }

    fn release(&mut self, before_block: u64) -> Result<(), StoreError> {
        self.wal.release(GROUP, Lsn(before_block));
        Ok(())
    }
}
