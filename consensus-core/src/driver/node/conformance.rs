//! The conformance test for implementations of [`Store`].

use super::{Store, StoreError, WriteStatus};
use bytes::Bytes;
use core::ops::RangeInclusive;

/// Why a store failed [`check_store`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreViolation {
    /// A valid call returned an error.
    #[error("a valid call failed: {0}")]
    Failed(#[from] StoreError),
    /// The ID is zero, is shared by two stores, or has changed.
    #[error(
        "the ID must be nonzero, drawn at random for each new store, and kept when it is reopened"
    )]
    Id,
    /// `load` returned blocks out of order, or one block twice.
    #[error("`load` must return each block once, in ascending numerical order")]
    Order,
    /// `load` omitted this block.
    #[error("block {0} was appended and not released, but `load` omits it")]
    Lost(u64),
    /// `load` returned this block with other bytes, or it was never appended.
    #[error("`load` returns a block {0} that was not appended to this store with these bytes")]
    Altered(u64),
    /// Released blocks are never deleted.
    #[error("`release` has deleted nothing, so the store would grow forever")]
    NeverShrinks,
    /// `poll_durable` returned this number, which is too high or too low.
    #[error(
        "`poll_durable` returned {0}: it must report the blocks that `append` has synced, and no unwritten one"
    )]
    DurableBlock(u64),
}

/// Tests an implementation of [`Store`]. It writes 66,000 blocks, as many as a node with small
/// commands keeps, and one of 17 MiB. A store that syncs each block may need minutes for that.
/// Run [`check_wiped_store`] too.
///
/// `create_store` returns a new blank store each time. `reopen_store` closes a store and opens it again, as
/// abruptly as it can: **a missing sync is found only if `reopen_store` discards unsynced data**. Torn
/// writes are not tested.
///
/// ```
/// use consensus_core::node::{MemoryStore, check_store};
///
/// check_store(|| Ok(MemoryStore::new()), Ok).unwrap();
/// ```
///
/// # Errors
/// The first rule that the store breaks.
pub fn check_store<S: Store>(
    mut create_store: impl FnMut() -> Result<S, StoreError>,
    mut reopen_store: impl FnMut(S) -> Result<S, StoreError>,
) -> Result<(), StoreViolation> {
    let mut other_store = create_store()?;
    other_store.append(1, &test_block(1))?;
    let mut store = create_store()?;
    let id = store.id();
    if id.0 == 0 || id == other_store.id() {
        return Err(StoreViolation::Id);
    }
    // Block 10 exposes keys that sort as text, block 256 little-endian keys, and block 65,536 short
    // keys. The releases include one that deletes nothing, a repeated one, and one that leaves a
    // single block.
    let rounds = [
        (0, None),
        (1, Some(1)),
        (12, None),
        (13, Some(5)),
        (13, Some(5)),
        (300, None),
        (300, Some(300)),
        (66_000, None),
        (66_000, Some(65_990)),
        (66_002, None),
    ];
    let (mut first_live_block, mut last_block) = (1, 0);
    for (append_through, release_before) in rounds {
        if last_block < append_through {
            let is_pending = start_appends(&mut store, last_block + 1..=append_through - 1)?;
            last_block = append_through;
            store.append(last_block, &test_block(last_block))?;
            let durable_block = if is_pending { store.poll_durable()? } else { last_block };
            if durable_block != last_block {
                return Err(StoreViolation::DurableBlock(durable_block));
            }
        }
        if let Some(first_retained_block) = release_before {
            store.release(first_retained_block)?;
            first_live_block = first_retained_block;
        }
        check_blocks(&store.load()?, first_live_block..=last_block)?;
        store = reopen_store(store)?;
        if store.id() != id {
            return Err(StoreViolation::Id);
        }
        check_blocks(&store.load()?, first_live_block..=last_block)?;
    }
    // Reopening may have undone the earlier releases.
    store.release(last_block)?;
    if store.load()?.len() as u64 == last_block {
        return Err(StoreViolation::NeverShrinks);
    }
    // A crash may lose pending blocks, but only from the end.
    let last_started = last_block + 3;
    let is_pending = start_appends(&mut store, last_block + 1..=last_started)?;
    let durable_block = if is_pending { store.poll_durable()? } else { last_started };
    if durable_block > last_started {
        return Err(StoreViolation::DurableBlock(durable_block));
    }
    let blocks = reopen_store(store)?.load()?;
    let last_loaded = blocks.last().map_or(0, |(block_number, _)| *block_number);
    check_blocks(
        &blocks,
        last_block..=last_loaded.clamp(durable_block.max(last_block), last_started),
    )?;
    check_blocks(&other_store.load()?, 1..=1)
}

/// Tests that a wiped store gets a new ID. An ID that is derived from a path or a node's name passes
/// [`check_store`], whose stores are in different places, but lets a wiped node vote twice.
///
/// `wipe_store` deletes all data of the store, and creates a blank one **in the same place**.
///
/// # Errors
/// [`StoreViolation::Id`], or the error of `wipe_store`.
pub fn check_wiped_store<S: Store>(
    store: S,
    wipe_store: impl FnOnce(S) -> Result<S, StoreError>,
) -> Result<(), StoreViolation> {
    let old_id = store.id();
    let new_id = wipe_store(store)?.id();
    if new_id.0 == 0 || new_id == old_id { Err(StoreViolation::Id) } else { Ok(()) }
}

/// Returns whether the last block is pending.
fn start_appends(store: &mut impl Store, numbers: RangeInclusive<u64>) -> Result<bool, StoreError> {
    let mut status = WriteStatus::Durable;
    for block_number in numbers {
        status = store.start_append(block_number, &test_block(block_number))?;
    }
    Ok(status == WriteStatus::Pending)
}

fn test_block(block_number: u64) -> Bytes {
    let length = match block_number {
        2 => return Bytes::from_static(&[0; 4096]),
        3 => 1,
        299 => 17 << 20,
        301.. => return block_number.to_le_bytes().repeat(8).into(),
        _ => 17 * block_number as usize,
    };
    let pattern: Bytes = (0..257).map(|offset| (block_number + offset) as u8).collect();
    Bytes::from(pattern.repeat(length / pattern.len() + 1)).slice(..length)
}

fn check_blocks(
    blocks: &[(u64, Bytes)],
    mut live_range: RangeInclusive<u64>,
) -> Result<(), StoreViolation> {
    if !blocks.is_sorted_by(|earlier, later| earlier.0 < later.0) {
        return Err(StoreViolation::Order);
    }
    for (block_number, bytes) in blocks {
        if !(1..=*live_range.end()).contains(block_number) || *bytes != test_block(*block_number) {
            return Err(StoreViolation::Altered(*block_number));
        }
    }
    let missing_block = live_range
        .find(|block_number| blocks.binary_search_by_key(block_number, |block| block.0).is_err());
    missing_block.map_or(Ok(()), |block_number| Err(StoreViolation::Lost(block_number)))
}
