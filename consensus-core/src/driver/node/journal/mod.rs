//! The layout of a node's records, snapshot and metadata in the blocks of its store.
//!
//! Blocks are atomic, so a snapshot's last item becomes durable together with the record that
//! refers to it. The newest metadata says where the live blocks begin, which tells a lost block
//! from a released one.

mod parts;

pub(super) use parts::{Piece, SaveId, StateEnd};

use super::{
    NodeError, NodeOptions, Store, WriteStatus,
    block::{
        self, Block, CHECKPOINT_END_KIND, CLUSTER_METADATA_KIND, METADATA_KIND, RECORD_KIND,
        SNAPSHOT_END_KIND, SNAPSHOT_PART_KIND, WHOLE_SNAPSHOT_KIND,
    },
    founding::Origin,
};
use crate::{
    Boot, DecodeError, Decoder, DiskId, Field, Lsn, NodeId, Wire,
    contract::replicated_log::SnapshotId, options::PERMANENT_SETTINGS,
};
use alloc::{collections::VecDeque, string::String, vec::Vec};
use bytes::Bytes;
use parts::Parts;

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
    /// Precedes the encoding of the other fields, in an item of its own kind.
    pub(super) origin: Option<Origin>,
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
            origin: None,
        })
    }
}

/// The live records and the newest snapshot of a store.
#[derive(Default)]
pub(super) struct Contents {
    records: Vec<(Lsn, Bytes)>,
    snapshot: Option<(SnapshotId, Vec<Bytes>)>,
    /// The state of the newest checkpoint, unless it is in the protocol's record.
    checkpoint: Option<Vec<Bytes>>,
    /// The parts since the last complete state, with their block numbers.
    snapshot_parts: Vec<(u64, Bytes)>,
    has_checksums: bool,
}

impl Contents {
    pub(super) fn decode<R: Wire>(self) -> Result<Stored<R>, DecodeError> {
        let records = self.records.into_iter().map(|(lsn, bytes)| Ok((lsn, R::decode(bytes)?)));
        Ok(Stored {
            records: records.collect::<Result<_, DecodeError>>()?,
            snapshot: self.snapshot.map(|(id, parts)| (id, parts.concat().into())),
            checkpoint: self.checkpoint.map(|parts| parts.concat().into()),
        })
    }

    /// Takes the parts of the state that ends here, and returns the block of the first one too.
    /// A crash leaves surplus parts, and an obsolete state may be partly released.
    fn take_parts(&mut self, part_count: u64) -> Option<(Option<u64>, Vec<Bytes>)> {
        let mut parts = core::mem::take(&mut self.snapshot_parts);
        let surplus = parts.len().checked_sub(usize::try_from(part_count).ok()?)?;
        let (block_numbers, parts): (Vec<_>, _) = parts.drain(surplus..).unzip();
        Some((block_numbers.first().copied(), parts))
    }
}

/// The records and the state from which a node starts.
pub(super) struct Stored<R> {
    pub(super) records: Vec<(Lsn, R)>,
    pub(super) snapshot: Option<(SnapshotId, Bytes)>,
    pub(super) checkpoint: Option<Bytes>,
}

impl<R> Default for Stored<R> {
    fn default() -> Self {
        Self { records: Vec::new(), snapshot: None, checkpoint: None }
    }
}

/// Whether the store is empty, or holds only the parts that an interrupted `create_from` wrote.
fn is_blank(disk: DiskId, blocks: &[(u64, Bytes)]) -> bool {
    blocks.iter().zip(1..).all(|((block_number, block), expected_number)| {
        *block_number == expected_number
            && Block::parse(disk, *block_number, block.clone())
                .is_ok_and(|block| block.items.iter().all(|(kind, _)| *kind == SNAPSHOT_PART_KIND))
    })
}

fn newest_metadata(disk: DiskId, blocks: &[(u64, Bytes)]) -> Result<Metadata, NodeError> {
    for (block_number, block) in blocks.iter().rev() {
        let items = Block::parse(disk, *block_number, block.clone())?.items;
        let is_metadata =
            |(kind, _): &(u8, _)| matches!(*kind, METADATA_KIND | CLUSTER_METADATA_KIND);
        if let Some((kind, payload)) = items.into_iter().rfind(is_metadata) {
            let input = &mut Decoder::new(payload);
            let origin =
                (kind == CLUSTER_METADATA_KIND).then(|| Origin::take(input)).transpose()?;
            let metadata = Metadata { origin, ..Metadata::take(input)? };
            if metadata.first_block > *block_number {
                return Err(NodeError::Damaged("the blocks were renumbered"));
            }
            return Ok(metadata);
        }
    }
    Err(NodeError::Damaged("the node's identity is missing"))
}

/// The state of the journal after a block.
#[derive(Clone, Copy, Default)]
pub(super) struct Position {
    pub(super) block: u64,
    pub(super) lsn: Lsn,
    /// The first live block according to the metadata up to here.
    first_block: u64,
}

pub(super) struct Journal<S> {
    pub(super) store: S,
    pub(super) metadata: Metadata,
    /// The next block.
    buffer: Vec<u8>,
    last_lsn: Lsn,
    /// The last LSN and the size of each live block.
    blocks: VecDeque<(Lsn, u64)>,
    /// The last block that the store was given.
    pub(super) written: Position,
    pub(super) durable: Position,
    /// The blocks after `durable`.
    pending: VecDeque<Position>,
    /// The first block of the newest complete state.
    snapshot_block: Option<u64>,
    parts: Parts,
    stored_bytes: u64,
    compaction_threshold_bytes: u64,
    /// The value of `stored_bytes` at which the next compaction is due.
    compact_at_bytes: u64,
}

impl<S: Store> Journal<S> {
    pub(super) fn new<O>(store: S, metadata: Metadata, options: &NodeOptions<O>) -> Self {
        let compaction_threshold_bytes = options.compact_bytes;
        Self {
            store,
            parts: Parts::new(options.part_bytes),
            written: Position::default(),
            durable: Position::default(),
            pending: VecDeque::new(),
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

    pub(super) fn create<O>(
        mut store: S,
        metadata: Metadata,
        options: &NodeOptions<O>,
    ) -> Result<Self, NodeError> {
        let blocks = store.load().map_err(NodeError::Store)?;
        if !is_blank(store.id(), &blocks) {
            return Err(NodeError::UsedStore);
        }
        let mut journal = Self::new(store, metadata, options);
        journal.written.block = blocks.len() as u64;
        journal.metadata.first_block = journal.next_block();
        journal.durable.first_block = journal.metadata.first_block;
        Ok(journal)
    }

    pub(super) fn load(&mut self) -> Result<Contents, NodeError> {
        let mut blocks = self.store.load().map_err(NodeError::Store)?;
        if is_blank(self.store.id(), &blocks) {
            return Err(NodeError::BlankStore);
        }
        self.metadata = newest_metadata(self.store.id(), &blocks)?;
        if self.metadata.disk != self.store.id() {
            return Err(NodeError::Damaged("its blocks were written under another store ID"));
        }
        blocks.retain(|(block_number, _)| *block_number >= self.metadata.first_block);
        self.written.block = self.metadata.first_block.saturating_sub(1);
        let mut contents = Contents::default();
        for (block_number, block) in blocks {
            self.replay(block_number, block, &mut contents)?;
        }
        Ok(contents)
    }

    fn replay(
        &mut self,
        block_number: u64,
        block: Bytes,
        contents: &mut Contents,
    ) -> Result<(), NodeError> {
        let block_bytes = block.len();
        let block = Block::parse(self.metadata.disk, block_number, block)?;
        if block_number != self.next_block()
            || (!self.blocks.is_empty() && block.previous_lsn != self.last_lsn)
        {
            return Err(NodeError::Damaged("a block is missing or out of order"));
        }
        if contents.has_checksums && !block.has_checksum {
            return Err(NodeError::Damaged("a block has lost its checksum"));
        }
        contents.has_checksums = block.has_checksum;
        self.last_lsn = block.previous_lsn;
        for (kind, payload) in block.items {
            match kind {
                RECORD_KIND => {
                    self.last_lsn = self.last_lsn.next();
                    if self.last_lsn >= self.metadata.first_record_lsn {
                        contents.records.push((self.last_lsn, payload));
                    }
                }
                WHOLE_SNAPSHOT_KIND => {
                    let mut input = Decoder::new(payload);
                    contents.snapshot =
                        Some((SnapshotId::take(&mut input)?, alloc::vec![input.rest()]));
                    self.snapshot_block = Some(block_number);
                }
                SNAPSHOT_PART_KIND => contents.snapshot_parts.push((block_number, payload)),
                SNAPSHOT_END_KIND => {
                    let (id, part_count): (SnapshotId, u64) =
                        Field::take(&mut Decoder::new(payload))?;
                    if let Some((first_block, parts)) = contents.take_parts(part_count) {
                        self.snapshot_block = first_block.or(Some(block_number));
                        contents.snapshot = Some((id, parts));
                    }
                }
                CHECKPOINT_END_KIND => match u64::take(&mut Decoder::new(payload))? {
                    // Any parts before this item belong to a state that ends later.
                    0 => (self.snapshot_block, contents.checkpoint) = (None, None),
                    part_count => {
                        if let Some((first_block, parts)) = contents.take_parts(part_count) {
                            self.snapshot_block = first_block;
                            contents.checkpoint = Some(parts);
                        }
                    }
                },
                _ => {}
            }
        }
        self.track_block(block_bytes);
        Ok(())
    }

    #[inline]
    const fn next_block(&self) -> u64 {
        self.written.block + 1
    }

    #[inline]
    fn track_block(&mut self, block_bytes: usize) {
        self.blocks.push_back((self.last_lsn, block_bytes as u64));
        self.stored_bytes += block_bytes as u64;
        let first_block = self.metadata.first_block;
        self.written = Position { block: self.next_block(), lsn: self.last_lsn, first_block };
    }

    pub(super) const fn last_lsn(&self) -> Lsn {
        self.last_lsn
    }

    #[inline]
    fn push_item(&mut self, kind: u8, encode_payload: impl FnOnce(&mut Vec<u8>)) {
        if self.buffer.is_empty() {
            block::begin(self.last_lsn, &mut self.buffer);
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

    /// Hands all buffered items to the store, which may finish the write later.
    #[inline]
    pub(super) fn write_block(&mut self) -> Result<(), NodeError> {
        if self.buffer.is_empty() { Ok(()) } else { self.write_with(S::start_append) }
    }

    #[inline]
    fn write_with(
        &mut self,
        append: impl FnOnce(&mut S, u64, &[u8]) -> Result<WriteStatus, super::StoreError>,
    ) -> Result<(), NodeError> {
        let number = self.next_block();
        block::seal(self.metadata.disk, number, &mut self.buffer);
        let status = append(&mut self.store, number, &self.buffer).map_err(NodeError::Store)?;
        self.track_block(self.buffer.len());
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        if status == WriteStatus::Pending {
            self.pending.push_back(self.written);
            return Ok(());
        }
        self.pending.clear();
        self.on_durable(self.written)
    }

    #[inline]
    pub(super) fn has_pending_blocks(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn poll_store(&mut self) -> Result<(), NodeError> {
        let durable_block = self.store.poll_durable().map_err(NodeError::Store)?;
        if durable_block > self.written.block {
            return Err(NodeError::Store("`poll_durable` reported an unwritten block".into()));
        }
        while let Some(position) = self.pending.pop_front_if(|next| next.block <= durable_block) {
            self.on_durable(position)?;
        }
        Ok(())
    }

    /// Blocks are deleted only once the metadata that declares them released is durable.
    #[inline]
    fn on_durable(&mut self, position: Position) -> Result<(), NodeError> {
        let previous = core::mem::replace(&mut self.durable, position);
        if position.first_block > previous.first_block {
            self.store.release(position.first_block).map_err(NodeError::Store)?;
        }
        Ok(())
    }

    fn push_metadata(&mut self) {
        let metadata = self.metadata.clone();
        match metadata.origin {
            Some(origin) => {
                self.push_item(CLUSTER_METADATA_KIND, |out| (origin, metadata).put(out))
            }
            None => self.push_item(METADATA_KIND, |out| metadata.put(out)),
        }
    }

    pub(super) fn write_metadata(&mut self) -> Result<(), NodeError> {
        self.push_metadata();
        self.write_block()
    }

    /// Writes the first block after a start and waits for it. That also syncs any loaded blocks
    /// that were still pending when the previous process ended.
    pub(super) fn write_boot(&mut self) -> Result<(), NodeError> {
        self.durable.first_block = self.metadata.first_block;
        self.push_metadata();
        self.write_and_wait()
    }

    fn write_and_wait(&mut self) -> Result<(), NodeError> {
        self.write_with(|store, number, block| {
            store.append(number, block).map(|()| WriteStatus::Durable)
        })
    }

    #[inline]
    pub(super) const fn is_compaction_due(&self) -> bool {
        self.stored_bytes > self.compact_at_bytes
    }

    /// Returns the LSN before which to reclaim. The newest records are spared: most would soon be
    /// obsolete anyway.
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

    /// Deletes the blocks that hold only records before `before_lsn`, up to the first block of a
    /// state that is live or still being written.
    #[cold]
    pub(super) fn release(&mut self, before_lsn: Lsn) -> Result<(), NodeError> {
        self.metadata.first_record_lsn = before_lsn.max(self.metadata.first_record_lsn);
        while Some(self.metadata.first_block) != self.snapshot_block
            && Some(self.metadata.first_block) != self.parts.first_block()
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
        Ok(())
    }
}
