//! Stores the [lineages](crate::transport::lineage) of a node and its peers, and keeps a node
//! stopped once it is known to run on an old copy or a clone of its data directory.
//!
//! No request waits for these files. A lineage that is stored late, or not at all, only weakens the
//! evidence: it never causes a false alarm.

use super::{
    StartError,
    checked_file::{CheckedFile, is_disk_full},
    directory::{DataDirectory, map_io_error},
    random_u64,
};
use crate::{
    Endpoint,
    transport::lineage::{
        Lineage, Relation, Start,
        witness::{Contacts, Partnerships, PeerDisk, Positions, Witness, catch_up},
    },
};
use consensus_core::{
    Boot, DiskId, GroupId, Lsn, NodeId, codec, platform,
    runtime::{NodeError, SharedReports},
    storage::{
        Completion, DiskFailure,
        wal::{FileSystem, Opened, RealFileSystem},
    },
};
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};
use tokio::time::{sleep, timeout};

const LINEAGE_FILE: CheckedFile = CheckedFile {
    name: "lineage",
    remedy: "Delete it; this node then forgets how far its peers had written",
};
/// Separate from [`LINEAGE_FILE`], which release 0.1.3 must be able to read after a rollback.
const CONTACTS_FILE: CheckedFile =
    CheckedFile { name: "lineage-contacts", remedy: "The node replaces it" };
/// The positions since [`LINEAGE_FILE`] was last written. It is never synced.
const POSITIONS_FILE: CheckedFile =
    CheckedFile { name: "lineage-positions", remedy: "The node replaces it" };
/// Keeps the node from starting, and holds the evidence as text.
const MARKER_FILE: &str = "old-copy";
/// Created by an operator who has repaired the consequences of the lost records.
const ACCEPTANCE_FILE: &str = "accept-old-copy";
const MARKER_BYTES_MAX: u64 = 1 << 20;

/// How often positions become durable while they change. Each time costs two syncs.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two writes of [`POSITIONS_FILE`].
const OVERWRITE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, PartialEq, Eq, Debug)]
enum StoredRecord {
    Lineages { disk: DiskId, own: Lineage, peers: Vec<(PeerDisk, Lineage)> },
}

codec! {
    StoredRecord version 1 {
        1 since 1 Control => Lineages { disk, own, peers },
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ContactsRecord {
    /// Written by release 0.1.4.
    Contacts {
        written_in: Boot,
        contacts: Contacts,
    },
    WithPartnerships {
        written_in: Boot,
        contacts: Contacts,
        partnerships: Partnerships,
    },
}

codec! {
    ContactsRecord version 2 {
        1 since 1 Control => Contacts { written_in, contacts },
        2 since 2 Control => WithPartnerships { written_in, contacts, partnerships },
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum PositionsRecord {
    Positions { positions: Positions },
}

codec! {
    PositionsRecord version 1 {
        1 since 1 Control => Positions { positions },
    }
}

/// The stored lineages, with the newest positions that have survived.
fn read_lineages(files: &dyn FileSystem, dir: &Path) -> Result<Option<StoredRecord>, StartError> {
    let mut record = LINEAGE_FILE.read(files, dir)?;
    match (&mut record, POSITIONS_FILE.read(files, dir)) {
        (
            Some(StoredRecord::Lineages { peers, .. }),
            Ok(Some(PositionsRecord::Positions { positions })),
        ) => catch_up(peers, &positions),
        // Not a warning, because a power loss or a full disk explains it.
        (_, Err(error)) => tracing::info!("{}", crate::explain(&error)),
        _ => {}
    }
    Ok(record)
}

/// The contacts and partnerships of the starts before `boot`. The contacts are empty if they may be
/// incomplete, because the previous start ran an older release or had a full disk.
fn read_contacts(files: &dyn FileSystem, dir: &Path, boot: Boot) -> (Contacts, Partnerships) {
    let (written_in, contacts, partnerships) = match CONTACTS_FILE.read(files, dir) {
        Ok(Some(ContactsRecord::Contacts { written_in, contacts })) => {
            (written_in, contacts, Vec::new())
        }
        Ok(Some(ContactsRecord::WithPartnerships { written_in, contacts, partnerships })) => {
            (written_in, contacts, partnerships)
        }
        Ok(None) => return Default::default(),
        Err(error) => {
            tracing::warn!("{}", crate::explain(&error));
            return Default::default();
        }
    };
    let is_complete = written_in.0.checked_add(1) == Some(boot.0);
    (if is_complete { contacts } else { Vec::new() }, partnerships)
}

/// The partnerships that a stopped node has stored in `dir`. Empty if the file is missing or damaged.
pub(crate) fn stored_partnerships(dir: &Path) -> Partnerships {
    match CONTACTS_FILE.read(&RealFileSystem, dir) {
        Ok(Some(ContactsRecord::WithPartnerships { partnerships, .. })) => partnerships,
        _ => Vec::new(),
    }
}

/// Checks that a data directory has not been found to be an old copy or a clone. Changes nothing.
/// Only peers can find that, so a copy passes until a node has run on it.
///
/// # Errors
/// The error that a start would return: [`DiskFailure::OldCopy`], or a file that cannot be read.
#[doc(hidden)]
pub fn check_not_old_copy(dir: &Path) -> Result<(), StartError> {
    check_marker(&RealFileSystem, dir)?;
    LINEAGE_FILE.read::<StoredRecord>(&RealFileSystem, dir).map(drop)
}

/// The lineages that the stopped `node` has stored in `dir`, including its own. Empty if the file is
/// missing or damaged.
pub(crate) fn stored_lineages(dir: &Path, node: NodeId) -> BTreeMap<PeerDisk, Lineage> {
    match read_lineages(&RealFileSystem, dir) {
        Ok(Some(StoredRecord::Lineages { disk, own, peers })) => {
            peers.into_iter().chain([((node, disk), own)]).collect()
        }
        Ok(None) | Err(_) => BTreeMap::new(),
    }
}

/// Checks that the record of the starts, if any, is intact.
pub(super) fn verify(directory: &DataDirectory) -> Result<(), StartError> {
    LINEAGE_FILE.read::<StoredRecord>(&*directory.files, &directory.dir).map(drop)
}

fn check_marker(files: &dyn FileSystem, dir: &Path) -> Result<(), StartError> {
    match (read_text(files, &dir.join(MARKER_FILE))?, read_text(files, &dir.join(ACCEPTANCE_FILE))?)
    {
        (Some(evidence), None) => {
            Err(NodeError::from(old_copy_failure(dir, evidence.trim())).into())
        }
        _ => Ok(()),
    }
}

fn read_text(files: &dyn FileSystem, path: &Path) -> Result<Option<String>, StartError> {
    match files.read(path, MARKER_BYTES_MAX) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        // Opening the log explains a path that is no readable directory.
        Err(_) if path.parent().is_some_and(|dir| files.list(dir).is_err()) => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(map_io_error("read", path)(error)),
    }
}

fn old_copy_failure(dir: &Path, evidence: &str) -> DiskFailure {
    DiskFailure::OldCopy {
        dir: dir.display().to_string(),
        evidence: match evidence {
            // A full disk may have had space only for the marker's name.
            "" => "a peer has reported it".to_owned(),
            evidence => evidence.to_owned(),
        },
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connects a node's [`Witness`] to its log and its data directory.
pub(super) struct LineageStore {
    pub(super) witness: Arc<Witness>,
    directory: DataDirectory,
    reports: SharedReports,
    disk: OnceLock<DiskId>,
    /// The last durable record of each group. Their sum is the node's position.
    durable_lsns: Mutex<BTreeMap<GroupId, Lsn>>,
    /// The file's content. Locked during each write, so that none outlasts the log.
    stored: Mutex<Option<StoredRecord>>,
    stored_contacts: Mutex<Option<ContactsRecord>>,
    /// Locked during each write of the positions, which must not wait for the other files' syncs.
    overwrite_lock: Mutex<()>,
}

impl LineageStore {
    /// Rejects a known copy before its log is opened, which would change it. Blocks on the disk.
    pub(super) fn new(
        directory: DataDirectory,
        reports: SharedReports,
    ) -> Result<Arc<Self>, StartError> {
        check_marker(&*directory.files, &directory.dir)?;
        Ok(Arc::new(Self {
            witness: Arc::default(),
            directory,
            reports,
            disk: OnceLock::new(),
            durable_lsns: Mutex::default(),
            stored: Mutex::default(),
            stored_contacts: Mutex::default(),
            overwrite_lock: Mutex::default(),
        }))
    }

    /// The receiver of the log's reports.
    pub(super) fn completion(self: &Arc<Self>) -> impl Completion + use<> {
        CountingCompletion { store: Arc::clone(self), inner: self.reports.completion() }
    }

    /// Adds this start to the stored lineage. Blocks on the disk.
    pub(super) fn record_start(&self, log: &Opened) -> Result<(), StartError> {
        let (files, dir) = (&*self.directory.files, &self.directory.dir);
        let is_accepted = read_text(files, &dir.join(ACCEPTANCE_FILE))?.is_some();
        // Two copies of a directory reach the same boot number. The nonce distinguishes their
        // starts.
        let start = Start {
            boot: log.boot,
            nonce: random_u64()?,
            position: log.groups().map(|(_, last_lsn)| last_lsn.0).sum(),
        };
        let (mut own_lineage, peers) = match read_lineages(files, dir)? {
            Some(StoredRecord::Lineages { disk, own: previous_lineage, peers })
                if disk == log.disk =>
            {
                let own_lineage = previous_lineage.followed_by(start);
                // The log's files were restored without this one.
                if let (Relation::Copy(evidence), false) =
                    (own_lineage.relation_to(&previous_lineage), is_accepted)
                {
                    let evidence =
                        format!("its file `{}` shows that {evidence}", LINEAGE_FILE.name);
                    self.write_marker(&evidence)
                        .map_err(map_io_error("write", &dir.join(MARKER_FILE)))?;
                    return Err(NodeError::from(old_copy_failure(dir, &evidence)).into());
                }
                (own_lineage, peers)
            }
            _ => (Lineage::new(start), Vec::new()),
        };
        own_lineage.generation += u64::from(is_accepted);
        *lock(&self.durable_lsns) = log.groups().collect();
        self.disk.get_or_init(|| log.disk);
        let (contacts, partnerships) = read_contacts(files, dir, log.boot);
        self.witness.start(own_lineage, peers, &contacts, &partnerships);
        match self.store() {
            // The node must start in order to free space. The periodic write tries again.
            Err(error) if is_disk_full(&error) && !is_accepted => {}
            result => result.map_err(map_io_error("write", &dir.join(LINEAGE_FILE.name)))?,
        }
        if is_accepted {
            // The new generation is durable by now. Remove the marker first: after a crash between
            // the two removals, a marker without the acceptance would stop the node again.
            self.remove_file(MARKER_FILE)?;
            self.remove_file(ACCEPTANCE_FILE)?;
            tracing::warn!("the operator has accepted that {} is an old copy", dir.display());
        }
        Ok(())
    }

    fn remove_file(&self, name: &str) -> Result<(), StartError> {
        let DataDirectory { files, dir } = &self.directory;
        let path = dir.join(name);
        match files.remove(&path).and_then(|()| files.sync_dir(dir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map_err(map_io_error("delete", &path)),
        }
    }

    /// Keeps the files current until `endpoint` closes, and fails all replicas once a peer has
    /// shown that this node runs on a copy.
    pub(super) fn spawn_store_task(self: Arc<Self>, endpoint: &Endpoint) {
        endpoint.spawn(Arc::clone(&self).keep_positions_current());
        endpoint.spawn(async move {
            let mut has_warned = false;
            loop {
                let _ = timeout(STORE_INTERVAL, self.witness.changed.notified()).await;
                // Read before the write, so that the marker is durable when the node stops.
                let evidence = self.witness.evidence();
                let store = Arc::clone(&self);
                match platform::spawn_blocking(move || store.store()).await {
                    // The log reports a full disk and a missing directory.
                    Ok(Err(error))
                        if is_disk_full(&error) || error.kind() == ErrorKind::NotFound => {}
                    Ok(Err(error)) if !has_warned => {
                        has_warned = true;
                        tracing::warn!(
                            "cannot store how far the peers have written, and will retry: {error}"
                        );
                    }
                    Ok(Ok(())) => has_warned = false,
                    _ => {}
                }
                if let Some(evidence) = evidence {
                    let failure = old_copy_failure(&self.directory.dir, evidence);
                    tracing::error!("{failure}");
                    return self.reports.completion().failed(failure);
                }
            }
        });
    }

    /// Lets the evidence against a copy survive a crash of this process, at the cost of no sync.
    async fn keep_positions_current(self: Arc<Self>) {
        loop {
            self.witness.advanced.notified().await;
            let store = Arc::clone(&self);
            // The periodic write stores the same positions, and reports a failing disk.
            let _ = platform::spawn_blocking(move || store.overwrite_positions()).await;
            sleep(OVERWRITE_INTERVAL).await;
        }
    }

    fn overwrite_positions(&self) -> io::Result<()> {
        let _guard = lock(&self.overwrite_lock);
        if !self.witness.is_log_open() {
            return Ok(());
        }
        let record = PositionsRecord::Positions { positions: self.witness.positions() };
        POSITIONS_FILE.overwrite(&self.directory, &record)
    }

    /// Writes what has changed, unless the directory may have another owner. Blocks on the disk.
    fn store(&self) -> io::Result<()> {
        let mut stored_record = lock(&self.stored);
        let own_lineage = self.witness.own_lineage().filter(|_| self.witness.is_log_open());
        let Some((own_lineage, &disk)) = own_lineage.zip(self.disk.get()) else {
            return Ok(());
        };
        if let Some(evidence) = self.witness.evidence() {
            return self.write_marker(evidence);
        }
        let contacts = ContactsRecord::WithPartnerships {
            written_in: own_lineage.current_start.boot,
            contacts: self.witness.contacts(),
            partnerships: self.witness.partnerships(),
        };
        let current_record =
            StoredRecord::Lineages { disk, own: own_lineage, peers: self.witness.peers() };
        if stored_record.as_ref() != Some(&current_record) {
            LINEAGE_FILE.write(&self.directory, &current_record)?;
            *stored_record = Some(current_record);
        }
        let mut stored_contacts = lock(&self.stored_contacts);
        if stored_contacts.as_ref() != Some(&contacts) {
            CONTACTS_FILE.write(&self.directory, &contacts)?;
            *stored_contacts = Some(contacts);
        }
        Ok(())
    }

    /// Makes the name durable first, because that alone keeps the node stopped.
    fn write_marker(&self, evidence: &str) -> io::Result<()> {
        let DataDirectory { files, dir } = &self.directory;
        let file = files.create(&dir.join(MARKER_FILE))?;
        files.sync_dir(dir)?;
        file.write_at(format!("{evidence}\n").as_bytes(), 0)?;
        file.sync()
    }
}

/// Advances the node's position. The log's writer drops it before the directory is unlocked.
struct CountingCompletion<C> {
    store: Arc<LineageStore>,
    inner: C,
}

impl<C: Completion> Completion for CountingCompletion<C> {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        // First, because the report releases the messages that this position must cover.
        let previous_lsn = lock(&self.store.durable_lsns).insert(group, lsn);
        self.store.witness.advance(lsn.0 - previous_lsn.unwrap_or_default().0);
        self.inner.durable(group, lsn);
    }

    fn failed(&self, failure: DiskFailure) {
        // The path may now lead to another directory.
        self.store.witness.close_log();
        self.inner.failed(failure);
    }

    fn full(&self, full: bool) {
        self.inner.full(full);
    }

    fn undeleted(&self, file: &str, reason: &str) {
        self.inner.undeleted(file, reason);
    }
}

impl<C> Drop for CountingCompletion<C> {
    fn drop(&mut self) {
        // After a failure the previous file remains, as after a crash.
        let _ = self.store.store();
        let _no_write_in_flight = (lock(&self.store.stored), lock(&self.store.overwrite_lock));
        self.store.witness.close_log();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::lineage::partners::Partnership;

    #[test]
    fn a_file_of_version_1_is_read() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/node/testdata/version-1");
        let start = |boot, nonce, position| Start { boot: Boot(boot), nonce, position };
        let mut own_lineage = Lineage::new(start(1, 11, 0)).followed_by(start(2, 12, 60));
        let mut peer_lineage = Lineage::new(start(4, 13, 5));
        (own_lineage.position, peer_lineage.position, peer_lineage.generation) = (90, 6, 1);
        let (disk, peers) = (DiskId(7), vec![((NodeId(3), DiskId(8)), peer_lineage)]);
        let stored_record = LINEAGE_FILE.read(&RealFileSystem, &dir).unwrap();
        assert_eq!(stored_record, Some(StoredRecord::Lineages { disk, own: own_lineage, peers }));
    }

    #[test]
    fn positions_of_version_1_raise_those_of_the_same_start() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/node/testdata/version-1");
        let lineages = stored_lineages(&dir, NodeId(1));
        assert_eq!(lineages[&(NodeId(3), DiskId(8))].position, 9);
    }

    #[test]
    fn contacts_of_version_1_are_read_only_by_the_next_start() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/node/testdata/version-1");
        let contact = ((NodeId(3), DiskId(8)), Boot(1));
        assert_eq!(read_contacts(&RealFileSystem, &dir, Boot(3)), (vec![contact], vec![]));
        assert_eq!(read_contacts(&RealFileSystem, &dir, Boot(4)), (vec![], vec![]));
    }

    #[test]
    fn partnerships_of_version_2_are_read_by_any_later_start() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/node/testdata/version-2");
        let disk = (NodeId(3), DiskId(8));
        let partnership = Partnership {
            heard_at: 50,
            joint_position: 60,
            joint_boot: Boot(4),
            connected_at: Some(70),
        };
        for (boot, contacts) in [(3, vec![(disk, Boot(1))]), (4, vec![])] {
            let stored = read_contacts(&RealFileSystem, &dir, Boot(boot));
            assert_eq!(stored, (contacts, vec![(disk, partnership)]));
        }
    }
}
