//! Tests of snapshot files: crashes, damage and removal.

use crate::{faulty_disk::FaultyDisk, support::IDENTITY};
use bytes::Bytes;
use consensus_core::{
    Epoch, Index,
    contract::replicated_log::{Manifest, Membership, SnapshotId},
    storage::{
        snapshots::{SnapshotError, SnapshotStore},
        wal::{FileSystem as _, RealFileSystem},
    },
};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};
use tempfile::TempDir;

fn dir() -> &'static Path {
    Path::new("/log/snapshots")
}

pub(crate) fn manifest(index: u64) -> Manifest {
    Manifest {
        id: SnapshotId(u128::from(index) | 7 << 64),
        index: Index(index),
        epoch: Epoch::ZERO,
        members: Membership::default(),
        coming: Vec::new(),
        size: 0,
    }
}

pub(crate) fn chunks(index: u64) -> Vec<Bytes> {
    let chunk = |i: u64| Bytes::from(vec![(index + i) as u8; 300 * i as usize]);
    (0..4).map(chunk).collect()
}

pub(crate) fn open_store(disk: &FaultyDisk) -> SnapshotStore {
    SnapshotStore::open(Arc::new(disk.clone()), dir(), IDENTITY.cluster)
        .expect("the directory opens")
}

pub(crate) fn store_snapshot(disk: &FaultyDisk, index: u64) -> Manifest {
    let store_result = open_store(disk).keep(&manifest(index), chunks(index).into_iter());
    store_result.expect("there is room")
}

pub(crate) fn read(store: &SnapshotStore, index: u64) -> Result<Vec<Bytes>, SnapshotError> {
    Ok(store.chunks(manifest(index).id)?.collect())
}

pub(crate) fn first_file(disk: &FaultyDisk) -> PathBuf {
    disk.paths().into_iter().next().expect("a file is there")
}

#[test]
fn a_stored_snapshot_round_trips() {
    let disk = FaultyDisk::default();
    let manifest = store_snapshot(&disk, 5);
    assert_eq!(manifest.size, disk.bytes(&first_file(&disk)).len() as u64);
    let reopened_store = open_store(&disk.copy());
    assert_eq!(reopened_store.manifests(), [manifest]);
    assert_eq!(read(&reopened_store, 5).unwrap(), chunks(5));
}

#[test]
fn the_chunk_iterator_is_fused() {
    let disk = FaultyDisk::default();
    let id = store_snapshot(&disk, 5).id;
    let store = open_store(&disk);
    let mut stored_chunks = store.chunks(id).unwrap();
    assert_eq!(stored_chunks.by_ref().count(), chunks(5).len());
    assert_eq!(stored_chunks.next(), None);
}

/// RF-82: whichever parts of a file survive a crash, the previous snapshot is intact, and the new
/// one is complete or missing. A snapshot that was reported as stored is complete.
#[test]
fn rf82_a_crash_anywhere_in_a_write_leaves_the_one_before() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    let disk = disk.copy();
    disk.start_recording();
    store_snapshot(&disk, 9);
    disk.state().acknowledged_lsn = 1;
    let mut crash_count = 0;
    for state in disk.history() {
        let was_reported = state.acknowledged_lsn > 0;
        let pending_count = state.pending_change_count();
        assert!(pending_count <= 12, "{pending_count} pending changes are too many to try");
        for survivor_mask in 0..1u64 << pending_count {
            crash_count += 1;
            let disk = state.crash(survivor_mask);
            let store = open_store(&disk);
            assert_eq!(read(&store, 5).unwrap(), chunks(5));
            match read(&store, 9) {
                Ok(read_chunks) => assert_eq!(read_chunks, chunks(9)),
                Err(error) => {
                    assert!(matches!(error, SnapshotError::Missing { .. }), "{error}");
                    assert!(!was_reported, "a reported snapshot is gone");
                }
            }
            let file_count = disk.paths().len();
            assert_eq!(file_count, store.manifests().len(), "nothing half is left");
        }
    }
    assert!(crash_count > 20, "only {crash_count} crashes");
}

/// S15: damage to any byte is detected.
#[test]
fn a_damaged_snapshot_is_rejected_by_name_and_left_alone() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    let file = first_file(&disk);
    let intact_bytes = disk.bytes(&file);
    for offset in 0..intact_bytes.len() {
        let disk = disk.copy();
        let mut bytes = intact_bytes.clone();
        bytes[offset] ^= 0x10;
        disk.put(&file, bytes);
        let store = open_store(&disk);
        let error = read(&store, 5).expect_err("a flipped bit is seen");
        assert!(error.to_string().contains(&*file.to_string_lossy()), "{error}");
        assert!(store.outgoing(manifest(5).id).is_err(), "it is not sent to any peer");
        assert_eq!(store.damage(), [error]);
        assert_eq!(disk.paths(), std::slice::from_ref(&file), "it is not deleted");
    }
    for length in 0..intact_bytes.len() {
        let disk = disk.copy();
        disk.put(&file, intact_bytes[..length].to_vec());
        assert!(read(&open_store(&disk), 5).is_err(), "cut to {length} bytes");
    }
}

#[test]
fn a_full_disk_leaves_no_partial_file_and_keeps_stored_snapshots() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    let store = open_store(&disk);
    disk.state().faults.files_cannot_grow = true;
    let result = store.keep(&manifest(9), chunks(9).into_iter());
    assert!(matches!(result, Err(SnapshotError::Io { .. })), "{result:?}");
    assert_eq!(disk.paths().len(), 1);
    assert_eq!(read(&store, 5).unwrap(), chunks(5));
    disk.state().faults.files_cannot_grow = false;
    store.keep(&manifest(9), chunks(9).into_iter()).unwrap();
    assert_eq!(read(&store, 9).unwrap(), chunks(9));
}

/// The snapshot is retried after more commands, and each attempt would leave a partial file.
#[test]
fn a_state_that_panics_while_it_is_read_leaves_nothing_behind() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    let (store, paths_before) = (open_store(&disk), disk.paths());
    let large_chunk = Bytes::from(vec![1; 3 << 20]);
    let panicking_chunks = (0..2).map(|chunk_index| match chunk_index {
        0 => large_chunk.clone(),
        _ => panic!("the state cannot be read"),
    });
    let store_panicking_snapshot = AssertUnwindSafe(|| store.keep(&manifest(9), panicking_chunks));
    assert!(catch_unwind(store_panicking_snapshot).is_err());
    assert_eq!(disk.paths(), paths_before);
}

/// A replica restarted before its predecessor's writer had abandoned its snapshot.
#[test]
fn an_unfinished_snapshot_may_vanish_while_the_directory_is_opened() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    drop(disk.create(&dir().join("6.writing")).expect("there is room"));
    disk.state().faults.deletes_concurrently = true;
    assert_eq!(read(&open_store(&disk), 5).expect("it is whole"), chunks(5));
    assert_eq!(disk.paths().len(), 1);
}

/// Abandoning a snapshot must not wait for the disk.
#[test]
fn an_abandoned_snapshot_is_not_synced() {
    let disk = FaultyDisk::default();
    let store = open_store(&disk);
    let syncs_before = disk.state().faults.sync_count;
    let store_result = store.keep_while(&manifest(5), chunks(5).into_iter(), || false);
    assert!(matches!(store_result, Err(SnapshotError::Stopped { .. })), "{store_result:?}");
    assert_eq!(disk.state().faults.sync_count, syncs_before);
    assert_eq!(disk.paths().len(), 0);
}

#[test]
fn a_snapshot_is_deleted_when_the_log_depends_on_a_newer_one_and_it_has_no_reader() {
    let disk = FaultyDisk::default();
    let store = open_store(&disk);
    for index in [5, 9] {
        store.keep(&manifest(index), chunks(index).into_iter()).unwrap();
    }
    let reader = store.outgoing(manifest(5).id).unwrap();
    assert_eq!(store.retire_before(manifest(9).id), Ok(0));
    drop(reader);
    assert_eq!(store.retire_before(manifest(9).id), Ok(1));
    assert_eq!(store.manifests().len(), 1);
    // A snapshot that is not here retires no other.
    assert_eq!(store.retire_before(manifest(11).id), Ok(0));
}

/// Regression: the duplicate took the room of the next snapshot, so a follower never caught up.
#[test]
fn a_second_snapshot_at_the_current_index_is_deleted() {
    let disk = FaultyDisk::default();
    let store = open_store(&disk);
    let received_manifest = Manifest { id: SnapshotId(8 << 64 | 5), ..manifest(5) };
    let [_, current_manifest, unrecorded_manifest] = [manifest(5), received_manifest, manifest(9)]
        .map(|manifest| store.keep(&manifest, chunks(5).into_iter()).unwrap());
    store.retire_orphans(Some(current_manifest.id), Index(9)).unwrap();
    assert_eq!(store.manifests(), [current_manifest, unrecorded_manifest]);
    assert_eq!(disk.paths().len(), 2);
}

#[test]
fn a_received_snapshot_is_deleted_once_the_log_has_overtaken_it() {
    let disk = FaultyDisk::default();
    let [current_manifest, received_manifest] = [5, 9].map(|index| store_snapshot(&disk, index));
    let store = open_store(&disk);
    assert!(store.receive(&received_manifest).unwrap().is_none(), "the file is already there");
    store.retire_orphans(Some(current_manifest.id), Index(8)).unwrap();
    assert_eq!(store.manifests().len(), 2);
    store.retire_orphans(Some(current_manifest.id), Index(9)).unwrap();
    assert_eq!(store.manifests(), [current_manifest]);
}

/// Regression: the snapshot of a deposed leader kept its space until the node restarted.
#[test]
fn a_received_snapshot_is_deleted_once_every_delivery_was_ignored() {
    let disk = FaultyDisk::default();
    let [current_manifest, received_manifest] = [5, 9].map(|index| store_snapshot(&disk, index));
    let store = open_store(&disk);
    for _ in 0..2 {
        assert!(store.receive(&received_manifest).unwrap().is_none());
    }
    for remaining_file_count in [2, 1] {
        store.mark_ignored(received_manifest.id);
        store.retire_orphans(Some(current_manifest.id), Index(5)).unwrap();
        assert_eq!(disk.paths().len(), remaining_file_count);
    }
    assert_eq!(store.manifests(), [current_manifest]);
}

#[test]
fn an_ignored_snapshot_is_kept_until_another_one_arrives() {
    let disk = FaultyDisk::default();
    let [current_manifest, ignored_manifest] = [5, 9].map(|index| store_snapshot(&disk, index));
    let store = open_store(&disk);
    for _ in 0..2 {
        assert!(store.receive(&ignored_manifest).unwrap().is_none());
        store.mark_ignored(ignored_manifest.id);
    }
    let next_manifest = store_snapshot(&FaultyDisk::default(), 12);
    assert!(store.receive(&next_manifest).unwrap().is_some());
    assert_eq!(store.manifests(), [current_manifest]);
}

/// A full ZFS cannot delete files, and a file on a network share may be in use.
#[test]
fn a_file_that_cannot_be_deleted_stops_nothing_and_is_deleted_later() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    store_snapshot(&disk, 7);
    drop(disk.create(&dir().join("6.writing")).expect("there is room"));
    disk.state().faults.fails_deletions = true;
    let store = open_store(&disk);
    store.keep(&manifest(9), chunks(9).into_iter()).unwrap();
    let result = store.retire_before(manifest(9).id);
    assert!(matches!(result, Err(SnapshotError::Io { .. })), "{result:?}");
    assert_eq!(disk.paths().len(), 4);
    disk.state().faults.fails_deletions = false;
    store.keep(&manifest(11), chunks(11).into_iter()).unwrap();
    assert_eq!(disk.paths().len(), 2, "{:?}", disk.paths());
}

/// The file was corrupted after it was written, and the log depends on it.
#[test]
fn a_snapshot_that_was_damaged_later_is_replaced_by_the_next_state() {
    let disk = FaultyDisk::default();
    let store = open_store(&disk);
    let first_manifest = store.keep(&manifest(5), chunks(5).into_iter()).unwrap();
    let file = first_file(&disk);
    disk.damage(&file, |bytes| bytes[60] ^= 1);
    let error = store.verify_again(manifest(5).id).unwrap_err();
    assert!(matches!(error, SnapshotError::Damaged { .. }), "{error}");
    assert!(store.outgoing(manifest(5).id).is_err());
    // Another node had sent it, so the ids differ.
    let duplicate_manifest = Manifest { id: SnapshotId(8 << 64 | 5), ..manifest(5) };
    let stored_manifest = store.keep(&duplicate_manifest, chunks(5).into_iter()).unwrap();
    assert_eq!(stored_manifest.id, manifest(5).id);
    // Other nodes tell the two apart by size, and so never resume a copy of the first with bytes of
    // the second.
    assert_ne!(stored_manifest.size, first_manifest.size);
    assert_eq!(stored_manifest.size, disk.bytes(&file).len() as u64);
    assert_eq!(store.verify_again(stored_manifest.id), Ok(()));
    assert_eq!(read(&store, 5).unwrap(), chunks(5));
    assert_eq!(disk.paths(), [file]);
}

#[test]
fn a_damaged_snapshot_is_deleted_when_the_log_depends_on_a_newer_one() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    disk.damage(&first_file(&disk), |bytes| bytes[60] ^= 1);
    let store = open_store(&disk);
    store.keep(&manifest(9), chunks(9).into_iter()).unwrap();
    assert_eq!(store.retire_before(manifest(9).id), Ok(1));
    assert_eq!(disk.paths().len(), 1);
}

fn copy_into(
    target_store: &SnapshotStore,
    manifest: &Manifest,
    bytes: &[u8],
) -> Result<(), SnapshotError> {
    let mut incoming = target_store.receive(manifest)?.expect("it is not here yet");
    for part in bytes.chunks(700) {
        incoming.write(part)?;
    }
    assert!(incoming.is_whole());
    target_store.finish(incoming)
}

#[test]
fn a_received_snapshot_is_identical_and_not_received_twice() {
    let (source_disk, target_disk) = (FaultyDisk::default(), FaultyDisk::default());
    let manifest = store_snapshot(&source_disk, 5);
    let bytes = source_disk.bytes(&first_file(&source_disk));
    let target_store = open_store(&target_disk);
    copy_into(&target_store, &manifest, &bytes).unwrap();
    assert_eq!(read(&target_store, 5).unwrap(), chunks(5));
    assert!(target_store.receive(&manifest).unwrap().is_none(), "twice is success");
}

#[test]
fn a_copy_that_does_not_match_its_manifest_is_never_kept() {
    let (source_disk, target_disk) = (FaultyDisk::default(), FaultyDisk::default());
    let manifest = store_snapshot(&source_disk, 5);
    let mut bytes = source_disk.bytes(&first_file(&source_disk));
    let target_store = open_store(&target_disk);
    bytes[60] ^= 1;
    assert!(copy_into(&target_store, &manifest, &bytes).is_err());
    bytes[60] ^= 1;
    let wrong_manifest = Manifest { index: Index(6), ..manifest.clone() };
    assert!(copy_into(&target_store, &wrong_manifest, &bytes).is_err());
    let mut oversized_transfer = target_store.receive(&manifest).unwrap().unwrap();
    oversized_transfer.write(&bytes).unwrap();
    assert!(oversized_transfer.write(b"!").is_err(), "more than was announced");
    target_store.discard(oversized_transfer);
    assert!(target_disk.paths().is_empty(), "nothing is left: {:?}", target_disk.paths());
}

#[test]
fn another_clusters_snapshot_is_rejected() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 5);
    let other_cluster = consensus_core::ClusterId(0xbad);
    let store = SnapshotStore::open(Arc::new(disk), dir(), other_cluster).unwrap();
    let error = read(&store, 5).unwrap_err();
    assert!(matches!(error, SnapshotError::Foreign { .. }), "{error}");
}

#[test]
fn a_snapshot_round_trips_on_real_files() {
    let directory = TempDir::new().unwrap();
    let dir = directory.path().join("snapshots");
    let open = || SnapshotStore::open(Arc::new(RealFileSystem), &dir, IDENTITY.cluster).unwrap();
    let large_chunks: Vec<Bytes> = (0..30u8).map(|i| vec![i; 400 << 10].into()).collect();
    open().keep(&manifest(5), large_chunks.clone().into_iter()).unwrap();
    assert_eq!(read(&open(), 5).unwrap(), large_chunks);
}

/// A node whose state is on disk reads only the first chunk when it starts.
#[test]
fn a_large_snapshot_is_verified_before_its_second_chunk_instead_of_on_opening() {
    let disk = FaultyDisk::default();
    let state_chunks = vec![Bytes::from(vec![7; 1 << 20]); 5];
    let store_result = open_store(&disk).keep(&manifest(5), state_chunks.clone().into_iter());
    assert_eq!(open_store(&disk).manifests(), [store_result.expect("there is room")]);
    assert!(read(&open_store(&disk), 5) == Ok(state_chunks));

    let file = first_file(&disk);
    disk.damage(&file, |bytes| bytes[9 << 19] ^= 1);
    let store = open_store(&disk);
    assert_eq!(store.damage(), []);
    let mut chunks = store.chunks(manifest(5).id).expect("it seems intact");
    assert!(chunks.next().is_some());
    let panic = catch_unwind(AssertUnwindSafe(|| chunks.next())).expect_err("it is verified");
    let message = panic.downcast_ref::<String>().expect("it has a message");
    assert!(message.contains(&*file.to_string_lossy()), "{message}");
    let incoming = store.receive(&manifest(5)).expect("there is room");
    assert!(incoming.is_some(), "an intact copy is accepted");
}

#[test]
fn checkpoints_retire_a_full_snapshot_unless_it_is_retained() {
    let disk = FaultyDisk::default();
    store_snapshot(&disk, 4);
    let full_snapshot = store_snapshot(&disk, 5);
    let store = open_store(&disk);
    let checkpoint =
        Manifest { id: SnapshotId::of_checkpoint(IDENTITY.node, Index(6)), ..manifest(6) };
    let store_result = store.keep(&checkpoint, chunks(6).into_iter());
    store_result.expect("there is room");
    let retention_guard = store.retain_full();
    assert_eq!(store.retire_before(checkpoint.id), Ok(1));
    assert_eq!(store.newest_self_contained(), Some(full_snapshot));
    drop(retention_guard);
    assert_eq!(store.retire_before(checkpoint.id), Ok(1));
    assert_eq!(store.newest_self_contained(), None);
    // Earlier releases read only format version 1.
    assert_eq!(disk.bytes(&first_file(&disk))[24..28], 2_u32.to_le_bytes());
}
