//! Tests of the writes to a group's directory, and of when they stop.

use super::*;

/// A long shared WAL makes all idle groups request a snapshot together, but only a few are written
/// at a time.
#[tokio::test]
async fn no_state_is_written_after_the_end_of_its_replica() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = endpoint(&authority, 1, Limits::default());
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let directory = |group: GroupId| dir.join(group.0.to_string());
    let keep = |group, chunk: Box<dyn FnOnce() -> Bytes + Send>| {
        let store = SnapshotStore::open(Arc::new(RealFileSystem), &directory(group), CLUSTER);
        let transfers = endpoint.transfers(group, store.unwrap(), SnapshotReports::default());
        let chunks = Chunks::new(std::iter::once_with(chunk));
        Keeper(Arc::clone(&transfers)).keep(manifest(), chunks);
        transfers
    };
    let (begun, mut begins) = mpsc::unbounded_channel();
    let (mut writing, mut released) = (Vec::new(), Vec::new());
    for group in 1..=CONCURRENT_SNAPSHOTS_MAX {
        let (begun, (release, waits)) = (begun.clone(), std::sync::mpsc::channel::<()>());
        let chunk = move || {
            begun.send(()).unwrap();
            let _ = waits.recv();
            Bytes::new()
        };
        writing.push(keep(GroupId(group as u32), Box::new(chunk)));
        released.push(release);
    }
    for _ in &writing {
        begins.recv().await.unwrap();
    }
    let (one, five) = (GroupId(1), GroupId(5));
    let (held, dropped) = oneshot::channel::<()>();
    let chunk = move || {
        drop(held);
        Bytes::new()
    };
    let mut keeps = keep(five, Box::new(chunk)).keeps.subscribe();
    for group in [one, five] {
        endpoint.forget(group);
    }
    let first = writing.remove(0);
    let written = tokio::spawn(blocking(move || first.wait_until_written()));
    released.clear();
    dropped.await.unwrap_err();
    // A backup that is waiting for this snapshot is notified of the failure.
    keeps.changed().await.unwrap();
    assert!(keeps.borrow().is_some());
    assert_eq!(names(&directory(five)), [""; 0]);
    written.await.unwrap();
    assert_eq!(names(&directory(one)), [""; 0], "it was being written");
    for transfers in writing {
        blocking(move || transfers.wait_until_written()).await;
    }
}

/// Makes enough groups hang in their snapshots to occupy every slot. They resume when the result is
/// dropped.
async fn hanging(endpoint: &Endpoint, dir: &Path) -> Vec<std::sync::mpsc::Sender<()>> {
    let (begun, mut begins) = mpsc::unbounded_channel();
    let mut held = Vec::new();
    for group in 1..=CONCURRENT_SNAPSHOTS_MAX as u32 {
        let (begun, (release, waits)) = (begun.clone(), std::sync::mpsc::channel::<()>());
        let chunk = move || {
            begun.send(()).unwrap();
            let _ = waits.recv();
            Bytes::new()
        };
        let transfers = kept_by(GroupId(group), &dir.join(group.to_string()), endpoint);
        let chunks = Chunks::new(std::iter::once_with(chunk));
        Keeper(transfers).keep(manifest(), chunks);
        begins.recv().await.unwrap();
        held.push(release);
    }
    held
}

/// Regression test: the logs of all groups grew until the disk was full.
#[tokio::test]
async fn applications_that_hang_in_their_snapshots_do_not_stop_those_of_other_groups() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for have_ended in [true, false] {
        let endpoint = endpoint(&authority, 1, Limits::default());
        let _held = hanging(&endpoint, dir).await;
        let other = kept_by(GroupId(9), &dir.join("other"), &endpoint);
        let mut keeps = other.keeps.subscribe();
        let chunks = Chunks::new(std::iter::once(Bytes::from_static(b"state")));
        Keeper(Arc::clone(&other)).keep(manifest(), chunks);
        if have_ended {
            (1..=CONCURRENT_SNAPSHOTS_MAX as u32).for_each(|group| endpoint.forget(GroupId(group)));
        } else {
            tokio::time::pause();
            tokio::time::advance(keeper::COPIED_WITHIN).await;
        }
        keeps.changed().await.unwrap();
        assert_eq!(*keeps.borrow(), None);
        assert_eq!(other.status().kept, 1);
        std::fs::remove_dir_all(dir.join("other")).unwrap();
    }
}

/// Regression test: every snapshot of a large database was reported as hung.
#[tokio::test(start_paused = true)]
async fn a_state_that_is_copied_before_its_first_chunk_comes_does_not_hang() {
    // The sessions come before the state.
    let count = AtomicU64::new(1);
    let mut hangs = std::pin::pin!(keeper::hangs(&count));
    let copying = keeper::COPIED_WITHIN - Duration::from_secs(1);
    assert!(timeout(copying, &mut hangs).await.is_err());
    // The application hangs after its first chunk.
    count.store(2, Relaxed);
    assert!(hangs.await < copying);
}

/// No blocking thread may be available, and the state machine would be blamed for the delay.
#[test]
fn a_replica_that_writes_no_snapshot_ends_without_waiting() {
    let transfers = Arc::new(detached_transfers());
    assert!(transfers.end_writing().now_or_never().is_some());
    assert!(transfers.write(|_| ()).is_none());
}

/// A state machine may hang in its snapshot until its node has been started again in the same
/// process.
#[tokio::test]
async fn a_late_writer_does_not_take_the_file_of_the_next_start_for_its_own() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = endpoint(&authority, 1, Limits::default());
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (begun, mut begins) = mpsc::unbounded_channel();
    let mut starts = Vec::new();
    for _ in 0..2 {
        let store = SnapshotStore::open(Arc::new(RealFileSystem), dir, CLUSTER).unwrap();
        let transfers = endpoint.transfers(GroupId(0), store, SnapshotReports::default());
        let (begun, (release, waits)) = (begun.clone(), std::sync::mpsc::channel::<()>());
        let chunk = move || {
            begun.send(()).unwrap();
            let _ = waits.recv();
            Bytes::from_static(b"state")
        };
        let chunks = Chunks::new(std::iter::once_with(chunk));
        Keeper(Arc::clone(&transfers)).keep(manifest(), chunks);
        begins.recv().await.unwrap();
        starts.push((transfers, release));
    }
    let whole = || {
        let mut names = names(dir);
        names.retain(|name| name.ends_with(".snapshot"));
        names.len()
    };
    for (has, (transfers, release)) in starts.into_iter().enumerate() {
        if has == 0 {
            transfers.stop_writing();
        }
        drop(release);
        let ended = Arc::clone(&transfers);
        blocking(move || ended.wait_until_written()).await;
        assert_eq!(whole(), has);
    }
    let store = SnapshotStore::open(Arc::new(RealFileSystem), dir, CLUSTER).unwrap();
    assert_eq!((store.manifests().len(), store.damage().len()), (1, 0));
}

/// The next incarnation, or someone moving the directory, may be using it.
#[test]
fn no_snapshot_is_deleted_after_the_end_of_its_replica() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // A single blocking thread runs the work in order.
    let runtime = runtime.max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let authority = ClusterCa::generate(CLUSTER).unwrap();
        let endpoint = endpoint(&authority, 1, Limits::default());
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let transfers = kept_in(dir, &endpoint);
        let (keeper, mut keeps) = (Keeper(Arc::clone(&transfers)), transfers.keeps.subscribe());
        for number in 1..=3 {
            let (id, index) = (SnapshotId(number.into()), Index(number));
            let chunks = Chunks::new(std::iter::empty());
            keeper.keep(
                Manifest {
                    id,
                    index,
                    ..manifest()
                },
                chunks,
            );
            keeps.changed().await.unwrap();
        }
        let left_by = async |number| {
            keeper.rests_on(SnapshotId(number));
            tokio::task::spawn_blocking(|| ()).await.unwrap();
            names(dir).len()
        };
        assert_eq!(left_by(2).await, 2);
        transfers.stop_writing();
        assert_eq!(left_by(3).await, 2);
    });
}
