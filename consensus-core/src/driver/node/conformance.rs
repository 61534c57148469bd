//! The conformance test for implementations of [`Store`].

use super::{Store, StoreError};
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
}

/// Tests an implementation of [`Store`]. It writes about 300 blocks and 6 MiB.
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
    // Block 10 exposes keys that sort as text, and block 256 little-endian keys. The releases
    // include one that deletes nothing, a repeated one, and one that leaves a single block.
    let rounds = [
        (0, None),
        (1, Some(1)),
        (12, None),
        (13, Some(5)),
        (13, Some(5)),
        (300, None),
        (300, Some(300)),
        (302, None),
    ];
    let (mut first_live_block, mut last_block) = (1, 0);
    for (append_through, release_before) in rounds {
        while last_block < append_through {
            last_block += 1;
            store.append(last_block, &test_block(last_block))?;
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
    check_blocks(&other_store.load()?, 1..=1)
}

fn test_block(block_number: u64) -> Bytes {
    let length = match block_number {
        2 => return Bytes::from_static(&[0; 4096]),
        3 => 1,
        299 => 5 << 20,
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
