//! The entry point of every restore and recovery.

use super::{
    HostSurvivor, RecoveryError, RegisterSurvivors, Survivor,
    existing::TempDirectory,
    group_dir, map_io_error,
    old_copies::check_one_history,
    seed::{self, SeedData},
    with_state,
};
use crate::{
    ClusterDir, atomic_rename,
    backup::{Backup, GroupsBackup},
    node::{GROUP_ZERO, LogProtocol},
};
use consensus_core::{
    DiskId, Index, NodeId, StateMachine,
    contract::replicated_log::{Member, Membership},
    runtime::Runnable,
};
use std::{fmt, io, net::SocketAddr, path::Path, sync::atomic::AtomicBool};

/// The data with which a new cluster starts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Source<'a> {
    /// A backup of one group. The new cluster may use either log protocol.
    Backup(&'a Backup),
    /// A backup of many groups. Every new node gets a replica of every group, under its old ID.
    /// Start the nodes as [hosts](ClusterDir::start_host), with all of them as each group's initial
    /// members.
    GroupsBackup(&'a GroupsBackup),
    /// Replicas of one group. Their [combined](Survivor::combine) entries are recovered, whether known
    /// to be committed or not. Entries that no survivor received are lost.
    Survivors(&'a [Survivor]),
    /// Nodes with many groups. Each group continues from its own [best](HostSurvivor::best)
    /// survivor. The new cluster is laid out as for [`GroupsBackup`](Self::GroupsBackup).
    Hosts(&'a [HostSurvivor]),
    /// Nodes of a register protocol, such as Paxos.
    Registers(&'a RegisterSurvivors),
}

/// Builds a group's initial state from a survivor and its state on disk, using the directory for
/// temporary files. Returns `None` if the survivor has no state, or one that ends at or before the
/// index.
type SeedFromState<'a> =
    dyn FnMut(&Survivor, Option<Index>, &Path) -> Result<Option<SeedData>, RecoveryError> + 'a;

/// Options of [`create_cluster`].
#[derive(Default)]
#[non_exhaustive]
pub struct RecoveryOptions<'a> {
    cancelled: Option<&'a AtomicBool>,
    seed_from_state: Option<Box<SeedFromState<'a>>>,
    allows_minority: bool,
}

impl fmt::Debug for RecoveryOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoveryOptions")
            .field("cancelled", &self.cancelled)
            .field("allows_minority", &self.allows_minority)
            .finish_non_exhaustive()
    }
}

impl<'a> RecoveryOptions<'a> {
    /// Fails with [`RecoveryError::Stopped`] once `cancelled` is true, leaving no copy of the data
    /// behind.
    #[must_use]
    pub const fn with_cancellation(mut self, cancelled: &'a AtomicBool) -> Self {
        self.cancelled = Some(cancelled);
        self
    }

    /// For a state machine of protocol `A` that keeps its state
    /// [on disk](StateMachine::make_durable). `open_state` is called once for each survivor of each group,
    /// and returns that replica's state, or `None` if it has none. The states are only read. The
    /// nodes of the new cluster start with empty states.
    ///
    /// If a state is ahead of the best log, its later commands are recovered too, but all client
    /// sessions expire. They also expire if the log is [damaged](Survivor::is_damaged), unless the state's
    /// last command is known to be committed.
    #[must_use]
    pub fn with_state<A: LogProtocol, S: StateMachine + 'static>(
        mut self,
        mut open_state: impl FnMut(&Survivor) -> io::Result<Option<S>> + 'a,
    ) -> Self {
        self.seed_from_state = Some(Box::new(move |survivor, recovered_through, temp_dir| {
            let dir = group_dir(survivor.dir(), survivor.group());
            let state = open_state(survivor).map_err(map_io_error("opening the state of", &dir))?;
            let state = state.filter(|state| Some(state.applied()) > recovered_through);
            state.map(|state| with_state::seed_data::<A, S>(survivor, state, temp_dir)).transpose()
        }));
        self
    }

    /// Recovers registers even without a [quorum](RegisterSurvivors::is_quorum), although
    /// acknowledged writes may be lost.
    #[must_use]
    pub const fn without_quorum(mut self) -> Self {
        self.allows_minority = true;
        self
    }

    /// The initial state of the group whose replicas are `survivors`.
    fn seed_data(
        &mut self,
        survivors: &[Survivor],
        temp_dir: &Path,
    ) -> Result<SeedData, RecoveryError> {
        let (base, combined) =
            Survivor::base_and_combined(survivors).ok_or(RecoveryError::NoGroups)?;
        let best_survivor = &combined;
        let origin = |survivor: &Survivor| (survivor.cluster(), survivor.group());
        if let Some(other_survivor) =
            survivors.iter().find(|other_survivor| origin(other_survivor) != origin(best_survivor))
        {
            let dirs = [best_survivor, other_survivor]
                .map(|survivor| group_dir(survivor.dir(), survivor.group()));
            return Err(RecoveryError::DifferentClusters(dirs));
        }
        let Some(seed_from_state) = &mut self.seed_from_state else {
            return best_survivor.seed_data();
        };
        let mut seed_data = seed_from_state(best_survivor, None, temp_dir)?
            .map_or_else(|| best_survivor.seed_data(), Ok)?;
        // The state of a damaged survivor replaces the end of its own log, but not the entries of others.
        if combined.last() > base.last() {
            for entries in &combined.seed_data()?.history.runs {
                seed_data.history.follow_with(entries);
            }
        }
        // A node whose log is full keeps applying, so the shortest log may have the newest state.
        for other_survivor in
            survivors.iter().filter(|other_survivor| !std::ptr::eq(*other_survivor, base))
        {
            let last_index = Some(seed_data.history.last());
            seed_data = seed_from_state(other_survivor, last_index, temp_dir)?.unwrap_or(seed_data);
        }
        Ok(seed_data)
    }
}

/// Creates a cluster of nodes at `addresses` from `source`, in a directory that does not exist yet.
/// It may have any number of nodes, regardless of the old cluster.
///
/// # Errors
/// [`RecoveryError`]. No cluster was created, and the source is unchanged.
///
/// # Panics
/// If the snapshot of a [state](RecoveryOptions::with_state) panics.
#[doc(alias("restore", "recover"))]
pub fn create_cluster<A: Runnable>(
    source: Source<'_>,
    dir: &Path,
    addresses: &[SocketAddr],
    mut options: RecoveryOptions<'_>,
) -> Result<ClusterDir, RecoveryError> {
    if dir.exists() {
        return Err(RecoveryError::Exists(dir.to_owned()));
    }
    let survivor_dirs: Vec<&Path> = match source {
        Source::Backup(_) | Source::GroupsBackup(_) => Vec::new(),
        Source::Survivors(survivors) => survivors.iter().map(Survivor::dir).collect(),
        Source::Hosts(hosts) => hosts.iter().map(HostSurvivor::dir).collect(),
        Source::Registers(survivors) => survivors.dirs.iter().map(AsRef::as_ref).collect(),
    };
    check_one_history(&survivor_dirs)?;
    // Holds the snapshots that are taken of states on disk.
    let temp_dir = TempDirectory(atomic_rename::temporary_path(dir));
    let group_seeds = match source {
        Source::Backup(backup) => vec![SeedData::of_backup::<A>(GROUP_ZERO, backup)],
        Source::GroupsBackup(backup) => {
            let group_seeds = backup.groups().iter();
            group_seeds.map(|(group, backup)| SeedData::of_backup::<A>(*group, backup)).collect()
        }
        Source::Survivors(survivors) => {
            let mut survivors = survivors.to_vec();
            Survivor::share_session_limit(&mut survivors);
            let mut seed_data = options.seed_data(&survivors, &temp_dir.0)?;
            seed_data.group = GROUP_ZERO;
            vec![seed_data]
        }
        Source::Hosts(hosts) => {
            let group_seeds = HostSurvivor::survivors_by_group(hosts)?.into_iter();
            let group_seeds =
                group_seeds.map(|survivors| options.seed_data(&survivors, &temp_dir.0));
            group_seeds.collect::<Result<_, _>>()?
        }
        Source::Registers(survivors) if survivors.is_quorum() || options.allows_minority => {
            vec![survivors.seed_data::<A>()?]
        }
        Source::Registers(_) => return Err(RecoveryError::NoQuorum),
    };
    let never_cancelled = AtomicBool::new(false);
    write_cluster::<A>(options.cancelled.unwrap_or(&never_cancelled), group_seeds, dir, addresses)
}

fn write_cluster<A: Runnable>(
    cancelled: &AtomicBool,
    mut group_seeds: Vec<SeedData>,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let mut snapshots = group_seeds.iter().filter_map(|seed_data| seed_data.snapshot.as_ref());
    if let Some(checkpoint) = snapshots.find(|snapshot| !snapshot.manifest().id.is_self_contained())
    {
        return Err(RecoveryError::NeedsState(checkpoint.file().to_owned()));
    }
    let member = |node| Member { node, disk: DiskId::default(), context: bytes::Bytes::new() };
    let nodes = (1..).map(NodeId).take(addresses.len());
    let members =
        Membership { voters: nodes.clone().map(member).collect(), ..Membership::default() };
    for seed_data in &mut group_seeds {
        seed_data.history = std::mem::take(&mut seed_data.history).founded_by(&members);
    }
    let cluster = ClusterDir::from_path(dir, addresses);
    let is_new = cluster.create(|staging_dir| {
        for node in nodes {
            seed::seed_directory::<A>(cancelled, &staging_dir.data(node), &group_seeds)?;
        }
        Ok::<_, RecoveryError>(())
    })?;
    match is_new {
        true => Ok(cluster),
        false => Err(RecoveryError::Exists(dir.to_owned())),
    }
}
