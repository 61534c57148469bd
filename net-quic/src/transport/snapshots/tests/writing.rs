//! Tests of the writes to a group's directory, and of when they stop.

use super::*;

/// A long shared WAL makes all idle groups request a snapshot together, but only a few are written
/// at a time.
#[tokio::test]
async fn no_snapshot_is_written_after_its_replica_stops() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = endpoint(&authority, 1, Limits::default());
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let directory = |group: GroupId| dir.join(group.0.to_string());
    let write_snapshot = |group, make_chunk: Box<dyn FnOnce() -> Bytes + Send>| {
        let store = SnapshotStore::open(Arc::new(RealFileSystem), &directory(group), CLUSTER);
        let transfers =
            endpoint.enable_snapshot_transfers(group, store.unwrap(), SnapshotReports::default());
        let chunks = Chunks::new(std::iter::once_with(make_chunk));
        SnapshotKeeperAdapter(Arc::clone(&transfers)).keep(manifest(), chunks);
        transfers
    };
    let (started_tx, mut started_rx) = mpsc::unbounded_channel();
    let (mut writers, mut release_senders) = (Vec::new(), Vec::new());
    for group in 1..=CONCURRENT_SNAPSHOTS_MAX {
        let (started_tx, (release_tx, release_rx)) =
            (started_tx.clone(), std::sync::mpsc::channel::<()>());
        let make_chunk = move || {
            started_tx.send(()).unwrap();
            let _ = release_rx.recv();
            Bytes::new()
        };
        writers.push(write_snapshot(GroupId(group as u32), Box::new(make_chunk)));
        release_senders.push(release_tx);
    }
    for _ in &writers {
        started_rx.recv().await.unwrap();
    }
    let (group_1, group_5) = (GroupId(1), GroupId(5));
    let (drop_guard, dropped_rx) = oneshot::channel::<()>();
    let make_chunk = move || {
        drop(drop_guard);
        Bytes::new()
    };
    let mut snapshot_saves =
        write_snapshot(group_5, Box::new(make_chunk)).last_save_error.subscribe();
    for group in [group_1, group_5] {
        endpoint.unregister_group(group);
    }
    let first_writer = writers.remove(0);
    let writes_finished = tokio::spawn(blocking(move || first_writer.wait_until_written()));
    release_senders.clear();
    dropped_rx.await.unwrap_err();
    // A backup that is waiting for this snapshot is notified of the failure.
    snapshot_saves.changed().await.unwrap();
    assert!(snapshot_saves.borrow().is_some());
    assert_eq!(file_names(&directory(group_5)), [""; 0]);
    writes_finished.await.unwrap();
    assert_eq!(file_names(&directory(group_1)), [""; 0], "it was being written");
    for transfers in writers {
        blocking(move || transfers.wait_until_written()).await;
    }
}

/// Makes enough groups hang in their snapshots to occupy every slot. They resume when the result is
/// dropped.
async fn start_hung_snapshots(endpoint: &Endpoint, dir: &Path) -> Vec<std::sync::mpsc::Sender<()>> {
    let (started_tx, mut started_rx) = mpsc::unbounded_channel();
    let mut release_senders = Vec::new();
    for group in 1..=CONCURRENT_SNAPSHOTS_MAX as u32 {
        let (started_tx, (release_tx, release_rx)) =
            (started_tx.clone(), std::sync::mpsc::channel::<()>());
        let make_chunk = move || {
            started_tx.send(()).unwrap();
            let _ = release_rx.recv();
            Bytes::new()
        };
        let transfers = group_transfers_in(GroupId(group), &dir.join(group.to_string()), endpoint);
        let chunks = Chunks::new(std::iter::once_with(make_chunk));
        SnapshotKeeperAdapter(transfers).keep(manifest(), chunks);
        started_rx.recv().await.unwrap();
        release_senders.push(release_tx);
    }
    release_senders
}

/// Regression test: the logs of all groups grew until the disk was full.
#[tokio::test]
async fn applications_that_hang_in_their_snapshots_do_not_stop_those_of_other_groups() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for are_replicas_stopped in [true, false] {
        let endpoint = endpoint(&authority, 1, Limits::default());
        let _release_senders = start_hung_snapshots(&endpoint, dir).await;
        let other_transfers = group_transfers_in(GroupId(9), &dir.join("other"), &endpoint);
        let mut snapshot_saves = other_transfers.last_save_error.subscribe();
        let chunks = Chunks::new(std::iter::once(Bytes::from_static(b"state")));
        SnapshotKeeperAdapter(Arc::clone(&other_transfers)).keep(manifest(), chunks);
        if are_replicas_stopped {
            (1..=CONCURRENT_SNAPSHOTS_MAX as u32)
                .for_each(|group| endpoint.unregister_group(GroupId(group)));
        } else {
            tokio::time::pause();
            tokio::time::advance(keeper::FIRST_CHUNK_TIMEOUT).await;
        }
        snapshot_saves.changed().await.unwrap();
        assert_eq!(*snapshot_saves.borrow(), None);
        assert_eq!(other_transfers.status().kept, 1);
        std::fs::remove_dir_all(dir.join("other")).unwrap();
    }
}

/// Regression test: every snapshot of a large database was reported as hung.
#[tokio::test(start_paused = true)]
async fn a_slow_first_chunk_is_not_reported_as_a_stall() {
    // The sessions come before the state.
    let chunk_count = AtomicU64::new(1);
    let mut hang_detector = std::pin::pin!(keeper::wait_for_stall(&chunk_count));
    let copy_time = keeper::FIRST_CHUNK_TIMEOUT - Duration::from_secs(1);
    assert!(timeout(copy_time, &mut hang_detector).await.is_err());
    // The application hangs after its first chunk.
    chunk_count.store(2, Relaxed);
    assert!(hang_detector.await < copy_time);
}

/// No blocking thread may be available, and the state machine would be blamed for the delay.
#[test]
fn a_replica_that_writes_no_snapshot_stops_without_waiting() {
    let transfers = Arc::new(detached_transfers());
    assert!(transfers.stop_writing_and_wait().now_or_never().is_some());
    assert!(transfers.write(|_| ()).is_none());
}

/// A state machine may hang in its snapshot until its node has been started again in the same
/// process.
#[tokio::test]
async fn a_late_writer_does_not_touch_the_file_of_the_next_incarnation() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = endpoint(&authority, 1, Limits::default());
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (started_tx, mut started_rx) = mpsc::unbounded_channel();
    let mut incarnations = Vec::new();
    for _ in 0..2 {
        let store = SnapshotStore::open(Arc::new(RealFileSystem), dir, CLUSTER).unwrap();
        let transfers =
            endpoint.enable_snapshot_transfers(GroupId(0), store, SnapshotReports::default());
        let (started_tx, (release_tx, release_rx)) =
            (started_tx.clone(), std::sync::mpsc::channel::<()>());
        let make_chunk = move || {
            started_tx.send(()).unwrap();
            let _ = release_rx.recv();
            Bytes::from_static(b"state")
        };
        let chunks = Chunks::new(std::iter::once_with(make_chunk));
        SnapshotKeeperAdapter(Arc::clone(&transfers)).keep(manifest(), chunks);
        started_rx.recv().await.unwrap();
        incarnations.push((transfers, release_tx));
    }
    let count_complete_files = || {
        let mut names = file_names(dir);
        names.retain(|name| name.ends_with(".snapshot"));
        names.len()
    };
    for (index, (transfers, release_tx)) in incarnations.into_iter().enumerate() {
        if index == 0 {
            transfers.stop_writing();
        }
        drop(release_tx);
        let writer = Arc::clone(&transfers);
        blocking(move || writer.wait_until_written()).await;
        assert_eq!(count_complete_files(), index);
    }
    let store = SnapshotStore::open(Arc::new(RealFileSystem), dir, CLUSTER).unwrap();
    assert_eq!((store.manifests().len(), store.damage().len()), (1, 0));
}

/// The next incarnation, or someone moving the directory, may be using it.
#[test]
fn no_snapshot_is_deleted_after_its_replica_stops() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // A single blocking thread runs the work in order.
    let runtime = runtime.max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let authority = ClusterCa::generate(CLUSTER).unwrap();
        let endpoint = endpoint(&authority, 1, Limits::default());
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let transfers = transfers_in(dir, &endpoint);
        let (keeper, mut snapshot_saves) =
            (SnapshotKeeperAdapter(Arc::clone(&transfers)), transfers.last_save_error.subscribe());
        for snapshot_number in 1..=3 {
            let (id, index) = (SnapshotId(snapshot_number.into()), Index(snapshot_number));
            let chunks = Chunks::new(std::iter::empty());
            keeper.keep(Manifest { id, index, ..manifest() }, chunks);
            snapshot_saves.changed().await.unwrap();
        }
        let file_count_after_checkpoint = async |snapshot_number| {
            keeper.rests_on(SnapshotId(snapshot_number));
            tokio::task::spawn_blocking(|| ()).await.unwrap();
            file_names(dir).len()
        };
        assert_eq!(file_count_after_checkpoint(2).await, 2);
        transfers.stop_writing();
        assert_eq!(file_count_after_checkpoint(3).await, 2);
    });
}
