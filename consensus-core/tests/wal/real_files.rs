//! The log on the operating system's files.

use crate::{
    snapshots::{chunks, manifest},
    support::{
        GROUP, IDENTITY, Reports, append_and_wait, batch, contents, eventually, record,
        test_options,
    },
};
use consensus_core::{
    Boot, DiskId, GroupId, Lsn, NodeId,
    storage::{
        Disk, DiskFailure,
        founding::{Founders, Founding},
        snapshots::{Backup, SnapshotStore},
        wal::{
            FileSystem as _, FormatError, Identity, OpenError, Options, RealFileSystem, Wal, format,
        },
    },
};
use std::{
    fs::{File, Metadata, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};
use tempfile::TempDir;

#[test]
fn an_acknowledged_record_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let disk_id = format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let mut opened =
        Wal::open(directory.path(), IDENTITY, Options::default(), reports.clone()).unwrap();
    assert_eq!((opened.boot, opened.disk), (Boot(1), disk_id));
    assert!(opened.records.is_empty());
    append_and_wait(&mut opened.wal, &reports, 1, b"one");
    opened.wal.append(batch(GROUP, 2, &[b"two", b"", b"four"]));
    opened.wal.append(batch(GroupId(7), 1, &[b"other"]));
    drop(opened);

    let opened =
        Wal::open(directory.path(), IDENTITY, Options::default(), Reports::default()).unwrap();
    assert_eq!((opened.boot, opened.disk), (Boot(2), disk_id));
    let (own_records, other_group_records) = opened.records.split_at(4);
    let expected_payloads: [&[u8]; 4] = [b"one", b"two", b"", b"four"];
    assert_eq!(
        contents(own_records),
        (1..).zip(expected_payloads.map(<[u8]>::to_vec)).collect::<Vec<_>>()
    );
    assert_eq!(contents(other_group_records), [(1, b"other".to_vec())]);
    assert_eq!(opened.durable(GROUP), Lsn(4));
    assert_eq!(opened.report.torn, None);
}

/// A segment is read in parts of 2 MiB: write groups straddle them, exceed them, and end in zeros.
#[test]
fn a_long_segment_is_recovered_whole_and_its_damage_is_found() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let open = || Wal::open(directory.path(), IDENTITY, Options::default(), reports.clone());
    let sizes = [700_000, 700_000, 700_000, 5 << 20, 9, 3 << 20, 1 << 20, 9, 9];
    let payloads: Vec<_> =
        (1..).zip(sizes).map(|(lsn, len)| (lsn, vec![lsn as u8 % 3; len])).collect();
    let mut opened = open().unwrap();
    for (lsn, payload) in &payloads {
        append_and_wait(&mut opened.wal, &reports, *lsn, payload);
    }
    drop(opened);
    // First as the newest segment, and then with a successor.
    for _ in 0..2 {
        let opened = open().unwrap();
        assert!(contents(&opened.records) == payloads && opened.report.torn.is_none());
    }
    let paths = std::fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
    let mut segments = paths.filter(|path| path.extension().is_some_and(|end| end == "wal"));
    let segment = segments
        .find(|path| (10 << 20..20 << 20).contains(&path.metadata().unwrap().len()))
        .unwrap();
    File::options().write(true).open(segment).unwrap().write_all_at(&[7], 9 << 20).unwrap();
    assert!(
        matches!(open(), Err(OpenError::Damaged(damage)) if damage.lost == Some((GROUP, Lsn(6))))
    );
}

#[test]
fn an_unforced_record_becomes_durable_by_itself() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let mut opened =
        Wal::open(directory.path(), IDENTITY, Options::default(), reports.clone()).unwrap();
    let mut lazy_batch = record(1, b"lazy");
    lazy_batch.forced = false;
    opened.wal.append(lazy_batch);
    reports.wait_durable(1);
    assert_eq!(opened.wal.backlog(), 0);
}

#[test]
fn an_empty_directory_is_never_formatted_implicitly() {
    let directory = TempDir::new().unwrap();
    let data_dir = directory.path().join("data");
    let open = || Wal::open(&data_dir, IDENTITY, Options::default(), Reports::default());
    assert!(matches!(open(), Err(OpenError::NotFormatted { .. })));
    std::fs::create_dir(&data_dir).unwrap();
    assert!(matches!(open(), Err(OpenError::NotFormatted { .. })));
    assert_eq!(std::fs::read_dir(&data_dir).unwrap().count(), 0);
}

/// Only the owner can read stored user data. An existing directory keeps its mode.
#[test]
fn directories_and_files_are_readable_only_by_their_owner() {
    let directory = TempDir::new().unwrap();
    let mode_of = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let data_dir = directory.path().join("node/data");
    format(&data_dir, IDENTITY).unwrap();
    let reports = Reports::default();
    let mut opened = Wal::open(&data_dir, IDENTITY, Options::default(), reports.clone()).unwrap();
    append_and_wait(&mut opened.wal, &reports, 1, b"a password");
    let open_result =
        SnapshotStore::open(Arc::new(RealFileSystem), &data_dir.join("s"), IDENTITY.cluster);
    let store_result = open_result.unwrap().keep(&manifest(1), chunks(1).into_iter());
    store_result.unwrap();
    drop(opened);
    assert_eq!(mode_of(directory.path()), 0o755);
    let (mut dirs, mut file_count) = (vec![directory.path().join("node")], 0);
    while let Some(dir) = dirs.pop() {
        assert_eq!(mode_of(&dir), 0o700, "{}", dir.display());
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                assert_eq!(mode_of(&path), 0o600, "{}", path.display());
                file_count += 1;
            }
        }
    }
    assert!(file_count >= 5, "lock, identity, reserve, a segment, a snapshot");
}

#[test]
fn a_non_empty_directory_is_not_formatted() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let format_result = format(directory.path(), IDENTITY);
    assert!(matches!(format_result, Err(FormatError::NotEmpty { .. })), "{format_result:?}");
}

/// The disk is mounted as the data directory.
#[test]
fn a_new_ext4_disk_counts_as_empty() {
    let directory = TempDir::new().unwrap();
    std::fs::create_dir_all(directory.path().join("lost+found")).unwrap();
    format(directory.path(), IDENTITY).unwrap();
    Wal::open(directory.path(), IDENTITY, Options::default(), Reports::default()).unwrap();
}

#[test]
fn an_open_log_cannot_be_opened_again() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let open = || Wal::open(directory.path(), IDENTITY, Options::default(), Reports::default());
    let first_open = open().unwrap();
    let error = open().map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Locked { .. }));
    // There may be no other process.
    let error = error.to_string();
    assert!(error.contains("this process"), "{error}");
    // An operator has deleted the lock file as a leftover.
    std::fs::remove_file(directory.path().join("lock")).unwrap();
    assert!(matches!(open(), Err(OpenError::Locked { .. })));
    drop(first_open);
    let second_open = open().unwrap();
    assert_eq!(second_open.boot, Boot(2));
    drop(second_open);
    // Lock only the file, as earlier releases do.
    let _legacy_lock = RealFileSystem.lock(&directory.path().join("lock")).unwrap();
    assert!(matches!(open(), Err(OpenError::Locked { .. })));
}

/// `rsync -S`, `tar -S` and backup programs turn zeros into holes, so the reserve would have no
/// space when the disk fills.
#[test]
fn a_sparse_reserve_is_reallocated() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let open_and_close = || {
        let open_result = Wal::open(directory.path(), IDENTITY, test_options(), Reports::default());
        drop(open_result.unwrap());
    };
    open_and_close();
    let reserve_path = directory.path().join("reserve");
    let metadata = || std::fs::metadata(&reserve_path).unwrap();
    let is_allocated = |metadata: &Metadata| metadata.blocks() * 512 >= metadata.len();
    let metadata_before = metadata();
    std::fs::remove_file(&reserve_path).unwrap();
    let sparse_copy = File::create(&reserve_path).unwrap();
    sparse_copy.set_len(metadata_before.len()).unwrap();
    open_and_close();
    let metadata_after = metadata();
    assert_eq!(metadata_after.len(), metadata_before.len());
    // Some file systems do not preallocate.
    assert_eq!(is_allocated(&metadata_after), is_allocated(&metadata_before));
}

/// Release 0.1.0 opens a log only if its identity file has version 1, at byte 12.
#[test]
fn a_log_that_the_first_release_must_not_open_is_marked_before_the_next_record() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let identity_version = || std::fs::read(directory.path().join("identity")).unwrap()[12];
    let reports = Reports::default();
    let mut opened =
        Wal::open(directory.path(), IDENTITY, Options::default(), reports.clone()).unwrap();
    append_and_wait(&mut opened.wal, &reports, 1, b"one");
    assert_eq!(identity_version(), 1);
    opened.wal.forbid_downgrade();
    append_and_wait(&mut opened.wal, &reports, 2, b"two");
    assert_eq!(identity_version(), 2);
    drop(opened);

    let opened =
        Wal::open(directory.path(), IDENTITY, Options::default(), Reports::default()).unwrap();
    assert_eq!(opened.durable(GROUP), Lsn(2));
    drop(opened);
    assert_eq!(identity_version(), 2, "a restart has forgotten it");
}

/// A database may prepare a transaction before the log has a record of it.
#[test]
fn a_log_is_marked_against_the_first_release_even_without_a_new_record() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let mut opened = Wal::open(directory.path(), IDENTITY, Options::default(), reports).unwrap();
    opened.wal.forbid_downgrade();
    let identity_path = directory.path().join("identity");
    eventually("said", || std::fs::read(&identity_path).unwrap()[12] == 2);
}

#[test]
fn another_node_does_not_open_the_log() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let other_identity = Identity { node: NodeId(4), ..IDENTITY };
    let open_result =
        Wal::open(directory.path(), other_identity, Options::default(), Reports::default());
    let Err(OpenError::Foreign { what, .. }) = open_result else {
        panic!("opened another node's log");
    };
    assert_eq!(what, "node");
}

/// A restore reads the file once for each node. A scheduled backup may replace it meanwhile.
#[test]
fn a_backup_that_was_replaced_is_not_read_as_the_one_that_was_verified() {
    let directory = TempDir::new().unwrap();
    let store =
        SnapshotStore::open(Arc::new(RealFileSystem), directory.path(), IDENTITY.cluster).unwrap();
    let store_snapshot =
        |index, chunks: Vec<_>| store.keep(&manifest(index), chunks.into_iter()).unwrap();
    let snapshot_path = |index| {
        let entries = std::fs::read_dir(directory.path()).unwrap();
        let mut paths = entries.map(|entry| entry.unwrap().path());
        let prefix = format!("{index:016x}");
        let matches_index = |path: &PathBuf| path.to_string_lossy().contains(&prefix);
        paths.find(matches_index).unwrap()
    };
    store_snapshot(1, chunks(1));
    store_snapshot(2, [chunks(2), chunks(2)].concat());
    // The same chunk sizes as the first.
    store_snapshot(3, chunks(3));
    let first_backup = Backup::verify(&snapshot_path(1)).unwrap();
    let read_backup = || first_backup.chunks().unwrap().collect::<Result<Vec<_>, _>>();
    assert_eq!(read_backup().unwrap(), chunks(1));
    for later_index in [2, 3] {
        std::fs::rename(snapshot_path(later_index), first_backup.file()).unwrap();
        let error = read_backup().expect_err("it is another state");
        assert!(error.to_string().contains("changed"), "{error}");
    }
}

/// A host keeps the disks of all nodes that it has ever met.
#[test]
fn the_bootstrap_file_has_room_for_every_node() {
    let directory = TempDir::new().unwrap();
    let mut bootstrap = Founding::default();
    let nodes = (1..=u16::MAX).map(NodeId);
    bootstrap.disks = nodes.clone().map(|node| (node, DiskId(u128::MAX))).collect();
    bootstrap.founders = Founders::Nodes(nodes.collect());
    bootstrap.write(&RealFileSystem, directory.path()).unwrap();
    let read_result = Founding::read(&RealFileSystem, directory.path());
    assert!(read_result.unwrap() == Some(bootstrap));
}

/// Writes and syncs of an unlinked file succeed, so only an explicit check can notice.
#[test]
fn a_log_fails_when_its_directory_is_deleted_moved_or_replaced() {
    let delete = |data_dir: &Path| std::fs::remove_dir_all(data_dir).unwrap();
    let rename =
        |data_dir: &Path| std::fs::rename(data_dir, data_dir.with_extension("old")).unwrap();
    let replace_with_copy = |data_dir: &Path| {
        let copy_dir = data_dir.with_extension("copy");
        std::fs::create_dir(&copy_dir).unwrap();
        for entry in std::fs::read_dir(data_dir).unwrap().map(Result::unwrap) {
            std::fs::copy(entry.path(), copy_dir.join(entry.file_name())).unwrap();
        }
        rename(data_dir);
        std::fs::rename(copy_dir, data_dir).unwrap();
    };
    let displacements: [&dyn Fn(&Path); 3] = [&delete, &rename, &replace_with_copy];
    let directory = TempDir::new().unwrap();
    let options = Options { segment_bytes: 64 << 10, ..Options::default() };
    let mut logs = Vec::new();
    for (displacement_index, displace_dir) in displacements.into_iter().enumerate() {
        for needs_new_segment in [false, true] {
            let data_dir =
                directory.path().join(format!("{displacement_index}-{needs_new_segment}"));
            format(&data_dir, IDENTITY).unwrap();
            let reports = Reports::default();
            let mut opened = Wal::open(&data_dir, IDENTITY, options, reports.clone()).unwrap();
            append_and_wait(&mut opened.wal, &reports, 1, b"before");
            displace_dir(&data_dir);
            if needs_new_segment {
                opened.wal.append(record(2, &[7; 100 << 10]));
            }
            logs.push((data_dir, reports, opened));
        }
    }
    for (data_dir, reports, opened) in logs {
        let observed = reports.wait_until("the log fails", |observed| observed.failure.is_some());
        let dir = data_dir.display().to_string();
        assert_eq!(observed.failure, Some(DiskFailure::Displaced { dir }));
        assert_eq!(observed.durable(), Lsn(1));
        drop(opened);
        let moved_dir = data_dir.with_extension("old");
        if moved_dir.exists() && !data_dir.exists() {
            std::fs::rename(moved_dir, &data_dir).unwrap();
            let reopened = Wal::open(&data_dir, IDENTITY, options, Reports::default()).unwrap();
            assert_eq!(reopened.records.len(), 1);
        }
    }
}
