//! Reads a surviving node of a cluster that has lost its quorum.

use super::{
    RecoveryError, group_dir, map_io_error,
    seed::SeedData,
    stopped_node::{StoppedNode, read_bootstrap_record},
};
use crate::{
    backup::Backup,
    node::{GROUP_ZERO, SNAPSHOTS_DIR, other_groups, session_limit, stored_application},
};
use consensus_core::{
    Boot, ClusterId, DecodeError, GroupId, Index, Members, NodeId, Wire as _,
    contract::replicated_log::{History, Manifest},
    runtime::Runnable,
    sorted::SortedMap,
    storage::{
        Recovered,
        founding::{Founders, Founding},
        wal::RealFileSystem,
    },
};
use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// A stopped node's replica of one group, read without modifying it. For a node with many groups,
/// see [`HostSurvivor`](super::HostSurvivor).
///
/// It holds every acknowledged write only if this node was part of every quorum. The lost nodes may
/// have acknowledged entries after its last one, and this cannot be detected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Survivor {
    dir: PathBuf,
    cluster: ClusterId,
    node: NodeId,
    group: GroupId,
    history: History,
    /// The snapshot that the log starts from.
    snapshot: Option<Backup>,
    /// The group's initial session limit, or the error from reading it.
    sessions_max: Result<Option<usize>, String>,
    is_damaged: bool,
}

impl Survivor {
    /// Reads and verifies a stopped node's data directory. Blocks while it reads the log and a
    /// snapshot.
    ///
    /// # Errors
    /// If the node is still running, its log is corrupt, or it does not run `A`.
    /// [`RecoveryError::Snapshot`] means that the snapshot the log starts from is corrupt or
    /// missing, so most of the node's state is lost. If the log is corrupt,
    /// [`read_damaged`](Self::read_damaged) or the newest snapshot ([`Backup::newest_in`], for
    /// [`Source::Backup`](super::Source::Backup)) may still recover some state.
    pub fn read<A: Runnable>(dir: &Path) -> Result<Self, RecoveryError> {
        Self::read_log::<A>(dir, false)
    }

    /// Like `read`, but for a corrupt log returns the state just before the corruption. Everything
    /// that the node acknowledged after that point is lost.
    ///
    /// # Errors
    /// As [`read`](Self::read), if that state cannot be recovered either.
    pub fn read_damaged<A: Runnable>(dir: &Path) -> Result<Self, RecoveryError> {
        Self::read_log::<A>(dir, true)
    }

    fn read_log<A: Runnable>(dir: &Path, may_be_damaged: bool) -> Result<Self, RecoveryError> {
        let mut stopped_node = StoppedNode::open(dir)?;
        let problem = stopped_node.log.problem.take();
        let is_damaged = problem.is_some();
        let records = match is_damaged && !may_be_damaged {
            true => Vec::new(),
            false => {
                let mut records = stopped_node.read_records([GROUP_ZERO].into(), is_damaged)?;
                records.remove(&GROUP_ZERO).unwrap_or_default()
            }
        };
        if let Some(problem) = problem.filter(|_| records.is_empty()) {
            return Err(problem.into());
        }
        let other_group_ids = other_groups(&stopped_node.log).map_err(|error| {
            RecoveryError::Records { dir: dir.to_owned(), reason: error.to_string() }
        })?;
        if !other_group_ids.is_empty() {
            return Err(RecoveryError::MoreGroups { dir: dir.to_owned(), groups: other_group_ids });
        }
        let bootstrap_record = read_bootstrap_record(dir)?;
        Self::of_records::<A>(&stopped_node, GROUP_ZERO, bootstrap_record, records, is_damaged)
    }

    /// Recovers the node's replica of `group` from its records.
    pub(super) fn of_records<A: Runnable>(
        stopped_node: &StoppedNode,
        group: GroupId,
        bootstrap_record: Founding,
        mut records: Vec<Recovered>,
        is_damaged: bool,
    ) -> Result<Self, RecoveryError> {
        let (dir, node) = (group_dir(&stopped_node.log.dir, group), stopped_node.log.node);
        if let Some(stored_protocol) = bootstrap_record.protocol.filter(|name| name != A::NAME) {
            let expected = A::NAME;
            return Err(RecoveryError::OtherProtocol { dir, found: stored_protocol, expected });
        }
        let records_error = |reason: String| RecoveryError::Records { dir: dir.clone(), reason };
        // These belong to an earlier replica that was removed from this node.
        records.retain(|record| record.lsn > bootstrap_record.removed);
        let decode_record = |record: Recovered| Ok((record.lsn, A::Record::decode(record.bytes)?));
        let records: Result<Vec<_>, DecodeError> = records.into_iter().map(decode_record).collect();
        let records = records.map_err(|error| records_error(error.to_string()))?;
        // The initial members affect only the old group's membership, which is not carried over.
        let initial_members = match bootstrap_record.founders {
            Founders::Nodes(nodes) => Members::new(nodes),
            Founders::Unknown | Founders::InLog => Members::new([node]),
        };
        let initial_members = initial_members.map_err(|error| records_error(error.to_string()))?;
        let config = A::config(&A::Options::default(), &initial_members, node);
        let replica = A::recover(config.map_err(records_error)?, Boot::OFFLINE, records);
        let replica = replica.map_err(|error| records_error(error.to_string()))?;
        let history = replica.history().ok_or(RecoveryError::NoLog(A::NAME))?;
        let manifest = history.snapshot.as_ref();
        let snapshot = manifest.map(|m| Backup::in_folder(&dir.join(SNAPSHOTS_DIR), m));
        Ok(Self::new(stopped_node, group, history, snapshot.transpose()?, is_damaged))
    }

    /// The state of a replica of which only `snapshot` is left.
    pub(super) fn of_snapshot(
        stopped_node: &StoppedNode,
        group: GroupId,
        snapshot: Backup,
    ) -> Self {
        let history = History::of_snapshot(snapshot.manifest().clone());
        Self::new(stopped_node, group, history, Some(snapshot), true)
    }

    fn new(
        StoppedNode { log, .. }: &StoppedNode,
        group: GroupId,
        history: History,
        snapshot: Option<Backup>,
        is_damaged: bool,
    ) -> Self {
        let sessions_max = session_limit::read(&RealFileSystem, &group_dir(&log.dir, group));
        Self {
            dir: log.dir.clone(),
            cluster: log.cluster,
            node: log.node,
            group,
            history,
            snapshot,
            sessions_max: sessions_max.map_err(|error| error.to_string()),
            is_damaged,
        }
    }

    /// Copies the group's session limit to survivors whose `sessions` file is missing or corrupt,
    /// from another survivor of the same group. Without the limit, a recovery
    /// may reject a survivor.
    pub fn share_session_limit(survivors: &mut [Self]) {
        let known_limits = survivors.iter().filter_map(|survivor| {
            let sessions_max = survivor.sessions_max.as_ref().ok()?.as_ref()?;
            Some(((survivor.cluster, survivor.group), *sessions_max))
        });
        let known_limits: SortedMap<_, _> = known_limits.collect();
        for survivor in survivors {
            if let Some(sessions_max) = known_limits.get(&(survivor.cluster, survivor.group))
                && !matches!(survivor.sessions_max, Ok(Some(_)))
            {
                survivor.sessions_max = Ok(Some(*sessions_max));
            }
        }
    }

    /// Picks the survivor with the highest [rank](History::rank), apart from those whose log ends
    /// before another's commit index. Under Multi-Paxos, other survivors may hold entries that it
    /// lacks, so recover from all of them.
    #[must_use]
    pub fn best(survivors: &[Self]) -> Option<&Self> {
        let commit_index_max = survivors.iter().map(Self::committed).max();
        survivors
            .iter()
            .filter(|survivor| Some(survivor.last()) >= commit_index_max)
            .max_by_key(|survivor| survivor.history.rank())
    }

    /// What a recovery keeps: one survivor, with the entries that only the others hold. See
    /// [`History::combine`].
    #[must_use]
    pub fn combine(survivors: &[Self]) -> Option<Self> {
        Self::base_and_combined(survivors).map(|(_, combined)| combined)
    }

    /// Like [`combine`](Self::combine), but also returns that survivor as it was read.
    pub(super) fn base_and_combined(survivors: &[Self]) -> Option<(&Self, Self)> {
        let histories = survivors.iter().map(|survivor| &survivor.history);
        let (position, history) = History::combine(histories)?;
        let base = survivors.get(position)?;
        Some((base, Self { history, ..base.clone() }))
    }

    /// The data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The cluster that the node belonged to.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The node's ID.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The group; 0 on a single-group node.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }

    /// Whether the log is corrupt and this is the state before the corruption. No node can start
    /// from such a directory.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Whether the log starts at a checkpoint, so that recovery also needs the state that the
    /// application keeps on disk; see [`with_state`](super::RecoveryOptions::with_state).
    #[must_use]
    pub fn needs_state(&self) -> bool {
        let snapshot = self.history.snapshot.as_ref();
        snapshot.is_some_and(|manifest| !manifest.id.is_self_contained())
    }

    /// Whether the survivor holds everything in this snapshot of the same group. Log length alone
    /// is not enough: entries accepted under an older epoch may have been superseded by other
    /// committed entries.
    #[must_use]
    pub fn covers(&self, snapshot: &Manifest) -> bool {
        let is_accepted = snapshot.index <= self.last() && snapshot.epoch <= self.history.accepted;
        is_accepted || snapshot.index <= self.committed()
    }

    /// The last index that the survivor holds. Later entries are lost.
    #[must_use]
    pub fn last(&self) -> Index {
        self.history.last()
    }

    /// The last index that the survivor knows to be committed. Later entries, up to
    /// [`last`](Self::last), may or may not have been acknowledged, and are recovered too.
    #[must_use]
    pub fn committed(&self) -> Index {
        self.history.committed.min(self.last())
    }

    /// The initial state for a new cluster.
    ///
    /// # Errors
    /// If the session limit is unknown because its file is corrupt and there is no snapshot.
    pub(super) fn seed_data(&self) -> Result<SeedData, RecoveryError> {
        let sessions_max = match &self.sessions_max {
            Ok(sessions_max) => *sessions_max,
            // The snapshot also contains the limit.
            Err(_) if self.snapshot.is_some() => None,
            Err(error) => {
                let file = session_limit::file_path(&group_dir(&self.dir, self.group));
                return Err(map_io_error("reading", &file)(io::Error::other(error.clone())));
            }
        };
        Ok(SeedData {
            group: self.group,
            history: self.history.clone(),
            snapshot: self.snapshot.clone(),
            sessions_max,
            register_records: None,
            // A damaged record must not prevent a recovery. The first start replaces it.
            application: stored_application(&self.dir, self.group).ok().flatten(),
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

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{
        Epoch,
        contract::replicated_log::{Membership, SnapshotId},
        log::{Commands, Place},
    };

    fn survivor(node: u16, entry_count: u64, accepted_term: u64, commit_index: u64) -> Survivor {
        let mut commands = Commands::default();
        (0..entry_count).for_each(|_| commands.push(b"x"));
        let position = Place { first: Index(1), ..Place::default() };
        let mut history = History::default();
        assert!(history.follow_with(&commands.place(position)));
        history.accepted = Epoch::of_term(accepted_term);
        history.committed = Index(commit_index);
        Survivor {
            dir: PathBuf::new(),
            cluster: ClusterId(7),
            node: NodeId(node),
            group: GROUP_ZERO,
            history,
            snapshot: None,
            sessions_max: Ok(None),
            is_damaged: false,
        }
    }

    #[test]
    fn a_log_of_an_older_epoch_may_lack_entries_of_a_snapshot() {
        let snapshot = |index, term| Manifest {
            id: SnapshotId(1),
            index: Index(index),
            epoch: Epoch::of_term(term),
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        let full_log = survivor(1, 100, 2, 80);
        assert!(full_log.covers(&snapshot(100, 2)) && !full_log.covers(&snapshot(101, 2)));
        assert!(full_log.covers(&snapshot(80, 3)) && !full_log.covers(&snapshot(90, 3)));
    }

    /// One flipped bit in a tiny file must not make all survivors' data unrecoverable.
    #[test]
    fn a_damaged_session_limit_stops_only_a_recovery_that_needs_it() {
        let damaged_survivor = || Survivor {
            sessions_max: Err("it is damaged".to_owned()),
            ..survivor(1, 100, 1, 100)
        };
        let error = damaged_survivor().seed_data().map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("sessions") && error.ends_with("it is damaged"));
        let survivor_with_limit = Survivor { sessions_max: Ok(Some(7)), ..survivor(2, 90, 1, 80) };
        let foreign_survivor = Survivor { cluster: ClusterId(8), ..damaged_survivor() };
        let mut survivors = [damaged_survivor(), survivor_with_limit, foreign_survivor];
        Survivor::share_session_limit(&mut survivors);
        assert_eq!(survivors[0].seed_data().unwrap().sessions_max, Some(7));
        assert!(survivors[2].seed_data().is_err(), "of another cluster");
    }

    #[test]
    fn the_best_log_contains_all_known_committed_entries() {
        let best_node = |survivors: [Survivor; 2]| Survivor::best(&survivors).map(Survivor::node);
        // One log was learned under an old epoch; the other is shorter but accepted under a newer
        // one.
        let learned_log = || survivor(1, 100, 1, 100);
        assert_eq!(best_node([learned_log(), survivor(2, 90, 2, 80)]), Some(NodeId(1)));
        assert_eq!(best_node([learned_log(), survivor(2, 101, 2, 80)]), Some(NodeId(2)));
        assert_eq!(best_node([survivor(1, 100, 1, 50), survivor(2, 90, 2, 80)]), Some(NodeId(2)));
    }
}
