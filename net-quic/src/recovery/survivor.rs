//! What is left of a node of a cluster that has lost its quorum.

use super::{RecoveryError, failed, seed::Beginning};
use crate::{
    backup::Backup,
    node::{GROUP, SNAPSHOTS, other_groups, session_limit},
};
use bytes::Bytes;
use consensus_core::{
    Boot, ClusterId, Index, Lsn, Members, NodeId, Wire as _,
    contract::replicated_log::{History, Manifest},
    runtime::Runnable,
    sorted::SortedMap,
    storage::{
        founding::{Founders, Founding},
        wal::{self, FileSystem as _, OpenError, RealFileSystem},
    },
};
use std::{
    fmt,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

/// A stopped node's data folder, read without changing it.
///
/// It holds everything that was acknowledged only if this node belonged to every quorum. Entries after its last one
/// may have been acknowledged by the nodes that are lost, and nothing here shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Survivor {
    dir: PathBuf,
    cluster: ClusterId,
    node: NodeId,
    history: History,
    /// The one on which the log rests.
    snapshot: Option<Backup>,
    /// How many sessions its group began with, or why the folder cannot say it.
    sessions_max: Result<Option<usize>, String>,
    is_damaged: bool,
}

impl Survivor {
    /// Reads and verifies a stopped node's data folder. May take as long as its disk needs for the log and a snapshot.
    ///
    /// # Errors
    /// When the node still runs, its log is damaged, or it is not one of `A`. [`RecoveryError::Snapshot`]: the snapshot on which
    /// its log rests is damaged or missing, so that most of its state is lost. Where the log is damaged,
    /// [`read_damaged`](Self::read_damaged) or the newest snapshot ([`Backup::newest_in`], for [`restore`](super::restore)) may
    /// have the state that is left.
    pub fn read<A: Runnable>(dir: &Path) -> Result<Self, RecoveryError> {
        Self::read_log::<A>(dir, false)
    }

    /// The same of a folder whose log is damaged: its state just before the damage. Everything that the node has acknowledged
    /// after that is lost with it.
    ///
    /// # Errors
    /// As [`read`](Self::read), when that state is not there either.
    pub fn read_damaged<A: Runnable>(dir: &Path) -> Result<Self, RecoveryError> {
        Self::read_log::<A>(dir, true)
    }

    fn read_log<A: Runnable>(dir: &Path, may_be_damaged: bool) -> Result<Self, RecoveryError> {
        let mut log = wal::inspect(dir)?;
        // Held until everything is read. A copy of a folder may lack the file.
        let lock = dir.join("lock");
        let locked = lock
            .exists()
            .then(|| where_written(&lock, RealFileSystem.lock(&lock)));
        let locked = locked.transpose().map_err(failed("locking", &lock))?;
        // Without that file, a node that runs still has the folder.
        let folder = RealFileSystem.lock_dir(dir).ok();
        let held = [locked.flatten(), folder];
        if held.iter().any(|locked| matches!(locked, Some(None))) {
            let dir = dir.to_owned();
            return Err(OpenError::Locked { dir }.into());
        }
        let problem = log.problem.take();
        let before_damage = match &problem {
            Some(_) if may_be_damaged => wal::read_damaged_group(&RealFileSystem, dir, GROUP)?,
            _ => Vec::new(),
        };
        let is_damaged = !before_damage.is_empty();
        if let Some(problem) = problem.filter(|_| !is_damaged) {
            return Err(problem.into());
        }
        let groups = other_groups(&log).map_err(|error| RecoveryError::Records {
            dir: dir.to_owned(),
            reason: error.to_string(),
        })?;
        if !groups.is_empty() {
            return Err(RecoveryError::MoreGroups {
                dir: dir.to_owned(),
                groups,
            });
        }
        let founding = match Founding::read(&RealFileSystem, dir) {
            // All that is needed of it is known without it.
            Err(OpenError::Damaged(_) | OpenError::Io { .. }) => Founding::default(),
            founding => founding?.unwrap_or_default(),
        };
        if let Some(found) = founding.protocol.as_ref().filter(|name| *name != A::NAME) {
            return Err(RecoveryError::OtherProtocol {
                dir: dir.to_owned(),
                found: found.clone(),
                expected: A::NAME,
            });
        }
        let released = log.segments.iter().flat_map(|segment| &segment.released);
        let released = released.filter(|(group, _)| **group == GROUP);
        let from = released
            .map(|(_, before)| *before)
            .max()
            .unwrap_or_default();
        let senseless = |reason: String| RecoveryError::Records {
            dir: dir.to_owned(),
            reason,
        };
        let found: Vec<_> = match is_damaged {
            true => {
                let found = before_damage.into_iter();
                found.map(|record| (record.lsn, record.bytes)).collect()
            }
            false => records_from(dir, from)?,
        };
        let mut records = Vec::new();
        for (lsn, bytes) in found {
            let record = A::Record::decode(bytes);
            records.push((lsn, record.map_err(|error| senseless(error.to_string()))?));
        }
        // Only the membership of the old group depends on the founders, and that is not taken over.
        let founders = match founding.founders {
            Founders::Nodes(nodes) => Members::new(nodes),
            Founders::Unknown | Founders::InLog => Members::new([log.node]),
        };
        let founders = founders.map_err(|error| senseless(error.to_string()))?;
        let config = A::config(&A::Options::default(), &founders, log.node);
        let node = A::recover(config.map_err(senseless)?, Boot(0), records);
        let node = node.map_err(|error| senseless(error.to_string()))?;
        let history = node.history().ok_or(RecoveryError::NoLog(A::NAME))?;
        let manifest = history.snapshot.as_ref();
        let snapshot = manifest.map(|m| Backup::in_folder(&dir.join(SNAPSHOTS), m));
        let snapshot = snapshot.transpose()?;
        let sessions_max = session_limit::read(&RealFileSystem, dir);
        Ok(Self {
            dir: dir.to_owned(),
            cluster: log.cluster,
            node: log.node,
            history,
            snapshot,
            sessions_max: sessions_max.map_err(|error| error.to_string()),
            is_damaged,
        })
    }

    /// Tells survivors whose file `sessions` is missing or damaged how many sessions their group keeps, if another one of the
    /// same cluster knows it. Without that number, [`recover`](super::recover) may refuse to go on from one.
    pub fn share_session_limit(survivors: &mut [Self]) {
        let known = survivors.iter().filter_map(|survivor| {
            let sessions_max = survivor.sessions_max.as_ref().ok()?.as_ref()?;
            Some((survivor.cluster, *sessions_max))
        });
        let known: SortedMap<_, _> = known.collect();
        for survivor in survivors {
            if let Some(sessions_max) = known.get(&survivor.cluster)
                && !matches!(survivor.sessions_max, Ok(Some(_)))
            {
                survivor.sessions_max = Ok(Some(*sessions_max));
            }
        }
    }

    /// Of several the one whose log is best, by the rule by which a leader is elected: the last entry accepted under
    /// the newest authority, and of those that are equal the longest. None that lacks what another knows to be
    /// committed: a Multi-Paxos node holds what it has learned under an old authority.
    #[must_use]
    pub fn best(survivors: &[Self]) -> Option<&Self> {
        let committed = survivors.iter().map(Self::committed).max();
        survivors
            .iter()
            .filter(|survivor| Some(survivor.last()) >= committed)
            .max_by_key(|survivor| (survivor.history.accepted, survivor.last()))
    }

    /// Its folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The cluster that it belonged to.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Which node it was.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Whether its log is damaged, and this is its state before that: no node can start on it.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Whether it holds everything that is in this snapshot of the same group. A log that is as long may not: where its last
    /// entries were accepted under an older authority, others may have been committed in their place.
    #[must_use]
    pub fn covers(&self, snapshot: &Manifest) -> bool {
        let is_accepted = snapshot.index <= self.last() && snapshot.epoch <= self.history.accepted;
        is_accepted || snapshot.index <= self.committed()
    }

    /// The last entry that it holds. Whatever came after it is lost.
    #[must_use]
    pub fn last(&self) -> Index {
        self.history.last()
    }

    /// The last entry that it knows to be committed. Those after it, up to [`last`](Self::last), may have been
    /// acknowledged or not; they are taken over.
    #[must_use]
    pub fn committed(&self) -> Index {
        self.history.committed.min(self.last())
    }

    /// What a new cluster goes on with.
    ///
    /// # Errors
    /// When nothing says how many sessions the group keeps, for its file is damaged.
    pub(super) fn beginning(&self) -> Result<Beginning<'_>, RecoveryError> {
        let sessions_max = match &self.sessions_max {
            Ok(sessions_max) => *sessions_max,
            // The snapshot says it too.
            Err(_) if self.snapshot.is_some() => None,
            Err(why) => {
                let file = session_limit::file(&self.dir);
                return Err(failed("reading", &file)(io::Error::other(why.clone())));
            }
        };
        Ok(Beginning {
            history: self.history.clone(),
            snapshot: self.snapshot.as_ref(),
            sessions_max,
        })
    }
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: node {}, last entry held {}, accepted under epoch {}, known to be committed {}",
            self.dir.display(),
            self.node,
            self.last(),
            self.history.accepted,
            self.committed()
        )
    }
}

/// The result of a lock. A disk that is mounted read-only here may be writable for a node elsewhere on this machine: then
/// the file is locked without being written. None where that cannot be done either.
fn where_written(file: &Path, locked: io::Result<Lock>) -> io::Result<Option<Lock>> {
    match locked {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let file = File::open(file)?;
            match file.try_lock() {
                Ok(()) => Ok(Some(Some(Box::new(file)))),
                Err(TryLockError::WouldBlock) => Ok(Some(None)),
                Err(TryLockError::Error(_)) => Ok(None),
            }
        }
        locked => locked.map(Some),
    }
}

/// None while another process has it.
type Lock = Option<Box<dyn Send>>;

/// The records of the group from `from` on, as they lie there.
fn records_from(dir: &Path, from: Lsn) -> Result<Vec<(Lsn, Bytes)>, RecoveryError> {
    let mut files = SortedMap::<PathBuf, Bytes>::new();
    let mut records = Vec::new();
    let places = wal::places(dir).map_err(|error: OpenError| RecoveryError::from(error))?;
    for place in places {
        if place.group != GROUP || place.lsn < from {
            continue;
        }
        if !files.contains_key(&place.file) {
            let whole = fs::read(&place.file).map_err(failed("reading", &place.file))?;
            files.insert(place.file.clone(), whole.into());
        }
        let (begin, end) = (place.offset as usize, (place.offset + place.bytes) as usize);
        records.push((place.lsn, files[&place.file].slice(begin..end)));
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{
        Epoch,
        contract::replicated_log::{Membership, SnapshotId},
        log::{Commands, Place},
    };

    fn survivor(node: u16, entries: u64, accepted: u64, committed: u64) -> Survivor {
        let mut commands = Commands::default();
        (0..entries).for_each(|_| commands.push(b"x"));
        let place = Place {
            first: Index(1),
            ..Place::default()
        };
        let mut history = History::default();
        assert!(history.follow_with(&commands.place(place)));
        history.accepted = Epoch::of_term(accepted);
        history.committed = Index(committed);
        Survivor {
            dir: PathBuf::new(),
            cluster: ClusterId(7),
            node: NodeId(node),
            history,
            snapshot: None,
            sessions_max: Ok(None),
            is_damaged: false,
        }
    }

    #[test]
    fn a_log_under_an_older_authority_may_lack_what_a_snapshot_has() {
        let snapshot = |index, term| Manifest {
            id: SnapshotId(1),
            index: Index(index),
            epoch: Epoch::of_term(term),
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        let held = survivor(1, 100, 2, 80);
        assert!(held.covers(&snapshot(100, 2)) && !held.covers(&snapshot(101, 2)));
        assert!(held.covers(&snapshot(80, 3)) && !held.covers(&snapshot(90, 3)));
    }

    /// One flipped bit in a file of a few bytes is no reason to give up what all survivors hold.
    #[test]
    fn a_damaged_limit_of_sessions_stops_only_a_recovery_that_needs_it() {
        let damaged = || Survivor {
            sessions_max: Err("it is damaged".to_owned()),
            ..survivor(1, 100, 1, 100)
        };
        let refused = damaged().beginning().map(|_| ()).unwrap_err().to_string();
        assert!(refused.contains("sessions") && refused.ends_with("it is damaged"));
        let knows = Survivor {
            sessions_max: Ok(Some(7)),
            ..survivor(2, 90, 1, 80)
        };
        let other = Survivor {
            cluster: ClusterId(8),
            ..damaged()
        };
        let mut survivors = [damaged(), knows, other];
        Survivor::share_session_limit(&mut survivors);
        assert_eq!(survivors[0].beginning().unwrap().sessions_max, Some(7));
        assert!(survivors[2].beginning().is_err(), "of another cluster");
    }

    /// A failing disk is best mounted read-only before it is read.
    #[test]
    fn a_disk_that_is_mounted_read_only_is_locked_without_a_write() {
        let file = std::env::temp_dir().join(format!("survivor-lock-{}", std::process::id()));
        let held = RealFileSystem.lock(&file).unwrap();
        let refused = |kind: io::ErrorKind| where_written(&file, Err(kind.into()));
        let found = refused(io::ErrorKind::ReadOnlyFilesystem).unwrap();
        assert!(matches!(found, Some(None)), "a node runs on it");
        drop(held);
        let found = refused(io::ErrorKind::ReadOnlyFilesystem).unwrap();
        assert!(matches!(found, Some(Some(_))), "no node does");
        assert!(refused(io::ErrorKind::PermissionDenied).is_err());
        fs::remove_file(&file).unwrap();
    }

    #[test]
    fn the_best_log_lacks_nothing_that_is_known_to_be_committed() {
        let of = |survivors: [Survivor; 2]| Survivor::best(&survivors).map(Survivor::node);
        // Learned under an old authority; and accepted under a newer one, but less.
        let learned = || survivor(1, 100, 1, 100);
        assert_eq!(of([learned(), survivor(2, 90, 2, 80)]), Some(NodeId(1)));
        assert_eq!(of([learned(), survivor(2, 101, 2, 80)]), Some(NodeId(2)));
        assert_eq!(
            of([survivor(1, 100, 1, 50), survivor(2, 90, 2, 80)]),
            Some(NodeId(2))
        );
    }
}
