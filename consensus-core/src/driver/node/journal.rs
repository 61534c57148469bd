//! The layout of a node's records, snapshot and metadata in the blocks of its store.
//!
//! A block is the LSN of the last record before it, followed by items. An item is a kind byte, a
//! 32-bit length and a payload. Blocks are atomic, so a snapshot becomes durable together with the
//! record that refers to it. The newest metadata says where the live blocks begin, which tells a
//! lost block from a released one.

use super::{NodeError, Store};
use crate::{
    Boot, DecodeError, Decoder, DiskId, Field, Lsn, NodeId, Wire,
    contract::replicated_log::SnapshotId, options::PERMANENT_SETTINGS,
};
use alloc::{collections::VecDeque, string::String, vec::Vec};
use bytes::{Buf as _, Bytes};

const RECORD_KIND: u8 = 1;
const METADATA_KIND: u8 = 2;
const SNAPSHOT_KIND: u8 = 3;

/// A buffer that a snapshot has enlarged shrinks back to this capacity.
pub(super) const RETAINED_BUFFER_BYTES: usize = 4 << 20;

/// The durable state that belongs to the node rather than to its protocol.
#[derive(Clone, Default)]
pub(super) struct Metadata {
    pub(super) protocol: String,
    pub(super) node: NodeId,
    pub(super) disk: DiskId,
    /// The initial members. For a node that joined later, the other members at that time.
    pub(super) members: Vec<NodeId>,
    permanent_settings: Vec<(String, String)>,
    pub(super) boot: Boot,
    /// The disk with which each initial member first contacted this node.
    pub(super) bootstrap_disks: Vec<(NodeId, DiskId)>,
    first_block: u64,
    first_record_lsn: Lsn,
}

impl Metadata {
    pub(super) fn new(protocol: &str, node: NodeId, disk: DiskId, members: &[NodeId]) -> Self {
        Self {
            protocol: protocol.into(),
            node,
            disk,
            members: members.into(),
            first_block: 1,
            ..Self::default()
        }
    }

    /// Records each permanent setting at its first use, and compares it from then on.
    pub(super) fn pin_settings(&mut self, settings: &[(&str, String)]) -> Result<(), NodeError> {
        for (name, value) in settings.iter().filter(|(name, _)| PERMANENT_SETTINGS.contains(name)) {
            match self
                .permanent_settings
                .iter()
                .find(|(pinned_name, _)| pinned_name == name)
                .cloned()
            {
                Some((name, stored_value)) if stored_value != *value => {
                    return Err(NodeError::SettingChanged { name, stored: stored_value });
                }
                Some(_) => {}
                None => self.permanent_settings.push(((*name).into(), value.clone())),
            }
        }
        Ok(())
    }

    pub(super) fn bootstrap_disk(&self, peer: NodeId) -> Option<DiskId> {
        let mut disks = self.bootstrap_disks.iter();
        disks.find_map(|(node, disk)| (*node == peer).then_some(*disk))
    }
}

impl Field for Metadata {
    fn put(&self, out: &mut Vec<u8>) {
        self.protocol.put(out);
        self.node.put(out);
        self.disk.put(out);
        self.members.put(out);
        self.permanent_settings.put(out);
        self.boot.put(out);
        self.bootstrap_disks.put(out);
        self.first_block.put(out);
        self.first_record_lsn.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            protocol: Field::take(input)?,
            node: Field::take(input)?,
            disk: Field::take(input)?,
            members: Field::take(input)?,
            permanent_settings: Field::take(input)?,
            boot: Field::take(input)?,
            bootstrap_disks: Field::take(input)?,
            first_block: Field::take(input)?,
            first_record_lsn: Field::take(input)?,
        })
    }
}

/// The live records and the newest snapshot of a store.
#[derive(Default)]
pub(super) struct Contents {
    records: Vec<(Lsn, Bytes)>,
    pub(super) snapshot: Option<(SnapshotId, Bytes)>,
}

impl Contents {
    pub(super) fn decode_records<R: Wire>(&self) -> Result<Vec<(Lsn, R)>, DecodeError> {
        let records = self.records.iter();
        records.map(|(lsn, bytes)| Ok((*lsn, R::decode(bytes.clone())?))).collect()
    }
}

fn parse_block(block: Bytes) -> Result<(Lsn, Vec<(u8, Bytes)>), DecodeError> {
    let error_context = "block";
    let mut input = Decoder::new(block);
    let (previous_lsn, mut items) = (Lsn::take(&mut input)?, Vec::new());
    if previous_lsn.0 > u64::MAX / 2 {
        return Err(DecodeError::OutOfRange { what: error_context });
    }
    while input.remaining() > 0 {
        let kind = input.byte(error_context)?;
        if ![RECORD_KIND, METADATA_KIND, SNAPSHOT_KIND].contains(&kind) {
            return Err(DecodeError::UnknownKind { kind, what: error_context });
        }
        let length = input.slice(4, error_context)?.get_u32_le();
        items.push((kind, input.slice(length as usize, error_context)?));
    }
    Ok((previous_lsn, items))
}

fn newest_metadata(blocks: &[(u64, Bytes)]) -> Result<Metadata, NodeError> {
    for (block_number, block) in blocks.iter().rev() {
        let (_, items) = parse_block(block.clone())?;
        if let Some((_, payload)) = items.into_iter().rfind(|(kind, _)| *kind == METADATA_KIND) {
            let metadata = Metadata::take(&mut Decoder::new(payload))?;
            if metadata.first_block > *block_number {
                return Err(NodeError::Damaged("the blocks were renumbered"));
            }
            return Ok(metadata);
        }
    }
    Err(NodeError::Damaged("the node's identity is missing"))
}

pub(super) struct Journal<S> {
    pub(super) store: S,
    pub(super) metadata: Metadata,
    /// The next block.
    buffer: Vec<u8>,
    last_lsn: Lsn,
    /// The last LSN and the size of each live block.
    blocks: VecDeque<(Lsn, u64)>,
    next_block: u64,
    snapshot_block: Option<u64>,
    stored_bytes: u64,
    compaction_threshold_bytes: u64,
    /// The value of `stored_bytes` at which the next compaction is due.
    compact_at_bytes: u64,
}

impl<S: Store> Journal<S> {
    fn new(store: S, metadata: Metadata, compaction_threshold_bytes: u64) -> Self {
        Self {
            store,
            next_block: metadata.first_block,
            metadata,
            buffer: Vec::new(),
            last_lsn: Lsn::ZERO,
            blocks: VecDeque::new(),
            snapshot_block: None,
            stored_bytes: 0,
            compaction_threshold_bytes,
            compact_at_bytes: compaction_threshold_bytes,
        }
    }

    pub(super) fn create(
        mut store: S,
        metadata: Metadata,
        compaction_threshold_bytes: u64,
    ) -> Result<Self, NodeError> {
        if !store.load().map_err(NodeError::Store)?.is_empty() {
            return Err(NodeError::UsedStore);
        }
        Ok(Self::new(store, metadata, compaction_threshold_bytes))
    }

    pub(super) fn open(
        mut store: S,
        compaction_threshold_bytes: u64,
    ) -> Result<(Self, Contents), NodeError> {
        let mut blocks = store.load().map_err(NodeError::Store)?;
        if blocks.is_empty() {
            return Err(NodeError::BlankStore);
        }
        let metadata = newest_metadata(&blocks)?;
        if metadata.disk != store.id() {
            return Err(NodeError::Damaged("its blocks were written under another store ID"));
        }
        blocks.retain(|(block_number, _)| *block_number >= metadata.first_block);
        let mut journal = Self::new(store, metadata, compaction_threshold_bytes);
        let mut contents = Contents::default();
        for (block_number, block) in blocks {
            journal.replay(block_number, block, &mut contents)?;
        }
        Ok((journal, contents))
    }

    fn replay(
        &mut self,
        block_number: u64,
        block: Bytes,
        contents: &mut Contents,
    ) -> Result<(), NodeError> {
        let block_bytes = block.len();
        let (previous_lsn, items) = parse_block(block)?;
        if block_number != self.next_block
            || (!self.blocks.is_empty() && previous_lsn != self.last_lsn)
        {
            return Err(NodeError::Damaged("a block is missing or out of order"));
        }
        self.last_lsn = previous_lsn;
        for (kind, payload) in items {
            if kind == RECORD_KIND {
                self.last_lsn = self.last_lsn.next();
                if self.last_lsn >= self.metadata.first_record_lsn {
                    contents.records.push((self.last_lsn, payload));
                }
            } else if kind == SNAPSHOT_KIND {
                let mut input = Decoder::new(payload);
                contents.snapshot = Some((SnapshotId::take(&mut input)?, input.rest()));
                self.snapshot_block = Some(block_number);
            }
        }
        self.track_block(block_bytes);
        Ok(())
    }

    #[inline]
    fn track_block(&mut self, block_bytes: usize) {
        self.blocks.push_back((self.last_lsn, block_bytes as u64));
        self.stored_bytes += block_bytes as u64;
        self.next_block += 1;
    }

    pub(super) const fn last_lsn(&self) -> Lsn {
        self.last_lsn
    }

    #[inline]
    fn push_item(&mut self, kind: u8, encode_payload: impl FnOnce(&mut Vec<u8>)) {
        if self.buffer.is_empty() {
            self.last_lsn.put(&mut self.buffer);
        }
        self.buffer.extend_from_slice(&[kind, 0, 0, 0, 0]);
        let payload_start = self.buffer.len();
        encode_payload(&mut self.buffer);
        let length =
            u32::try_from(self.buffer.len() - payload_start).expect("a record is below 4 GiB");
        self.buffer[payload_start - 4..payload_start].copy_from_slice(&length.to_le_bytes());
    }

    #[inline]
    pub(super) fn push_record(&mut self, record: &impl Wire) {
        self.push_item(RECORD_KIND, |out| record.encode(out));
        self.last_lsn = self.last_lsn.next();
    }

    pub(super) fn push_snapshot(&mut self, id: SnapshotId, state: &[u8]) {
        self.push_item(SNAPSHOT_KIND, |out| {
            id.put(out);
            out.extend_from_slice(state);
        });
        self.snapshot_block = Some(self.next_block);
    }

    /// Makes all buffered items durable.
    #[inline]
    pub(super) fn write_block(&mut self) -> Result<(), NodeError> {
        if !self.buffer.is_empty() {
            self.store.append(self.next_block, &self.buffer).map_err(NodeError::Store)?;
            self.track_block(self.buffer.len());
            self.buffer.clear();
            self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        }
        Ok(())
    }

    pub(super) fn write_metadata(&mut self) -> Result<(), NodeError> {
        let metadata = self.metadata.clone();
        self.push_item(METADATA_KIND, |out| metadata.put(out));
        self.write_block()
    }

    #[inline]
    pub(super) const fn is_compaction_due(&self) -> bool {
        self.stored_bytes > self.compact_at_bytes
    }

    /// Returns the LSN before which to reclaim. The newest records are spared: most would soon be
    /// obsolete anyway, and a follower that lags slightly would need a snapshot without them.
    pub(super) fn begin_compaction(&mut self) -> Option<Lsn> {
        self.compact_at_bytes =
            self.stored_bytes.saturating_mul(2).max(self.compaction_threshold_bytes);
        let mut newer_bytes = 0;
        let (last_lsn, _) = self.blocks.iter().rev().find(|(_, block_bytes)| {
            newer_bytes += block_bytes;
            newer_bytes > self.compaction_threshold_bytes / 4
        })?;
        Some(last_lsn.next())
    }

    /// Deletes the blocks that hold only records before `before_lsn`, up to the newest snapshot.
    #[cold]
    pub(super) fn release(&mut self, before_lsn: Lsn) -> Result<(), NodeError> {
        self.metadata.first_record_lsn = before_lsn.max(self.metadata.first_record_lsn);
        while Some(self.metadata.first_block) != self.snapshot_block
            && let Some((_, block_bytes)) =
                self.blocks.pop_front_if(|(last_lsn, _)| *last_lsn < before_lsn)
        {
            self.metadata.first_block += 1;
            self.stored_bytes -= block_bytes;
        }
        // The old metadata may be in a deleted block.
        self.write_metadata()?;
        self.compact_at_bytes =
            self.stored_bytes.saturating_mul(2).max(self.compaction_threshold_bytes);
        self.store.release(self.metadata.first_block).map_err(NodeError::Store)
    }
}
