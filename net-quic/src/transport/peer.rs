//! The state of each remote node, and the rules that decide whether a new connection from it is
//! accepted.
//!
//! A connection becomes a peer's *current* connection only if all of these hold:
//!
//! 1. [`admit`] accepts the disk that the peer claims in its hello. This keeps a blank disk from
//!    being counted as the member whose votes it has forgotten. On a shared host a group that
//!    rejects the disk drops only its own messages: see [`AcceptedDisks`].
//! 2. The boot number is not lower than one that was seen for the same disk. This rejects a stale
//!    process. An old copy of a data directory is rejected earlier, by its
//!    [lineage](super::lineage), if the peer's release sends one.
//! 3. The connection wins the tie-break in [`Peer::adopt_connection`].
//!
//! The first check is repeated whenever the membership changes.

use crate::transport::address_book::PeerLocation;
use crate::transport::admission::{DiskPolicy, Gate};
use crate::transport::config::Limits;
use crate::transport::congestion::CongestionDelay;
use crate::transport::free_space_cache::CachedSpaceReport;
use crate::transport::handshake::EstablishedConnection;
use crate::transport::hello::Hello;
use crate::transport::host_address::HostAddress;
use crate::transport::send_queue::{SendQueue, UnfinishedBatch};
use consensus_core::{
    Boot, Class, DiskId, NodeId,
    admission::{Claim, PeerHistory, Rejection, admit},
    sorted::SortedMap,
};
use quinn::{Connection, SendStream};
use std::sync::{
    Arc, Mutex, PoisonError, RwLock,
    atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
};
use tokio::sync::Notify;

/// The message classes in the order of [`Class`]. Each has one stream per direction.
pub(crate) const CLASSES: [Class; 3] = [Class::Control, Class::Log, Class::Bulk];

/// The index of a class in [`CLASSES`].
pub(crate) const fn index_of_class(class: Class) -> usize {
    match class {
        Class::Control => 0,
        Class::Log => 1,
        Class::Bulk => 2,
    }
}

/// A remote node.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) queues: [SendQueue; 3],
    /// The position of this node's log that was last sent on each queue.
    pub(crate) announced_positions: [AtomicU64; 3],
    pub(crate) congestion_delay: CongestionDelay,
    /// The newest wire version that both ends support.
    pub(crate) version: AtomicU8,
    /// The largest frame that the peer accepts.
    pub(crate) frame_bytes_max: AtomicU32,
    /// The peer's current [incarnation](incarnation_of). Frames of earlier ones are dropped, even
    /// from streams that are still open.
    incarnation: AtomicU64,
    state: Mutex<PeerState>,
    /// Whether group 0 of a shared host takes this peer's messages.
    pub(crate) gate: Gate,
    /// Wakes the dialer when the address or the connection changes.
    pub(crate) changed: Notify,
    /// The peer's last report of free disk space. Locked while a query is in flight.
    pub(crate) last_space_report: tokio::sync::Mutex<Option<CachedSpaceReport>>,
}

/// The disks with which a peer may connect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AcceptedDisks {
    /// Disks that [`admit`] accepts.
    OfMember,
    /// Disks that [`admit`] accepts when the peer's earlier disks are ignored.
    Any,
    /// Any disk, because each group of a shared host applies [`admit`] to its own messages. If two
    /// machines use one node ID, the [better known](ConnectedPeer::disk_rank) disk stays connected,
    /// or on a tie the first.
    OfGroups,
}

#[derive(Debug, Default)]
struct PeerState {
    /// The peer's addresses. `None` if it is not a member.
    location: Option<PeerLocation>,
    /// The first disk of the peer, if known.
    first_disk: Option<DiskId>,
    /// The claim in the last hello that was accepted.
    claim: Option<Claim>,
    /// The highest boot number seen for the disk of that claim.
    boot: Boot,
    current: Option<CurrentConnection>,
}

impl PeerState {
    fn disk(&self) -> Option<DiskId> {
        self.claim.as_ref().map(|claim| claim.disk)
    }

    /// Checks whether `node` may connect with `claim`. `is_disconnected` is true if it has no open
    /// connection.
    ///
    /// The rosters are read under the peer's lock, so a later change checks the connection again.
    fn check_disk(
        &self,
        (node, claim): (NodeId, &Claim),
        policy: &DiskPolicy<'_>,
        is_disconnected: bool,
    ) -> Result<(), Rejection> {
        let rosters = policy.admissions.rosters();
        let rosters = rosters.as_deref();
        let check_admission = |claim, previous_claim| {
            admit(rosters, node, claim, PeerHistory::new(policy.bootstrap_disk, previous_claim))
        };
        let other_disk_claim = self.claim.as_ref().filter(|earlier| earlier.disk != claim.disk);
        // If two machines are both admitted, the connected one stays. Otherwise they would displace
        // each other forever.
        let displaces_previous = match policy.accepted_disks {
            AcceptedDisks::Any => return admit(rosters, node, claim, PeerHistory::default()),
            AcceptedDisks::OfMember => {
                check_admission(claim, self.claim.as_ref())?;
                other_disk_claim.is_none_or(|other_disk_claim| {
                    check_admission(other_disk_claim, Some(claim)).is_err()
                })
            }
            AcceptedDisks::OfGroups => other_disk_claim.is_none_or(|other_disk_claim| {
                self.disk_rank(claim.disk) > self.disk_rank(other_disk_claim.disk)
            }),
        };
        (displaces_previous || is_disconnected).then_some(()).ok_or(Rejection::OtherDisk)
    }

    /// Forgets the last claim and its boot number, which restarts at one on another disk. Returns
    /// the current connection.
    fn forget_claim(&mut self) -> Option<Connection> {
        (self.claim, self.boot) = (None, Boot(0));
        self.current.as_ref().map(|current| current.connection.clone())
    }

    /// Ranks a disk of this node: first by whether a group lists it, then by whether it is the
    /// node's first disk.
    fn disk_rank(&self, disk: DiskId) -> (bool, bool) {
        let location = self.location.as_ref();
        let is_listed = location.is_some_and(|location| location.devices.contains(&device(disk)));
        (is_listed, self.first_disk == Some(disk))
    }
}

/// The connection on which messages are sent to a peer.
#[derive(Debug)]
struct CurrentConnection {
    connection: Connection,
    boot: Boot,
    /// Whether the node with the lower ID dialed it, which is the normal direction.
    is_dialed_by_lower_id: bool,
}

/// Why a connection is rejected after its handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ConnectionRejected {
    #[error("a later incarnation of the node is connected")]
    StaleBoot,
    /// The boot number is stored on the disk, so a lower one shows that the disk has lost writes.
    #[error(
        "the node runs on an old copy of its data folder: its boot number is {boot}, but {newest} \
         was connected before. This copy has lost votes, so stop the node and never start it on \
         this copy again: put the newest directory back or, if the group is a replicated log, \
         have it readmit the node (`--rejoin`)"
    )]
    OldCopy { boot: Boot, newest: Boot },
    #[error("a later start of the node has written records that this process lacks")]
    Superseded,
    #[error(transparent)]
    Rejected(Rejection),
    #[error(
        "both nodes have dialed, and the connection from the lower node ID is kept: no action is \
         needed"
    )]
    Duplicate,
}

/// The result of making a connection the current one.
#[derive(Debug)]
pub(crate) struct AdoptedConnection {
    /// The new epoch of each send queue.
    pub(crate) epochs: [u64; 3],
    /// Partly written frames, which have to be completed on the previous connection.
    pub(crate) unfinished_frames: Vec<UnfinishedBatch>,
    /// The previous connection, and whether it belongs to the same incarnation of the peer.
    pub(crate) previous: Option<(Connection, bool)>,
    /// Whether the peer was last connected in another incarnation, even if that connection is gone.
    pub(crate) has_restarted: bool,
}

impl Peer {
    pub(crate) fn new(node: NodeId, limits: &Limits) -> Self {
        Self {
            node,
            queues: std::array::from_fn(|_| SendQueue::new(limits.queue_bytes)),
            announced_positions: Default::default(),
            congestion_delay: CongestionDelay::default(),
            version: AtomicU8::new(0),
            frame_bytes_max: AtomicU32::new(0),
            incarnation: AtomicU64::new(0),
            state: Mutex::default(),
            gate: Gate::default(),
            changed: Notify::new(),
            last_space_report: tokio::sync::Mutex::default(),
        }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, PeerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The peer's known addresses.
    pub(crate) fn hosts(&self) -> Vec<HostAddress> {
        let state = self.state();
        let location = state.location.as_ref();
        location.map_or_else(Vec::new, |location| location.addresses.clone())
    }

    pub(crate) fn is_member(&self) -> bool {
        self.state().location.is_some()
    }

    /// Sets the peer's addresses.
    pub(crate) fn set_location(&self, location: PeerLocation) {
        let mut state = self.state();
        if state.location.as_ref() != Some(&location) {
            state.location = Some(location);
            drop(state);
            self.changed.notify_waiters();
        }
    }

    /// Marks the peer as no longer a member. Returns the connection that the caller must close.
    pub(crate) fn remove(&self) -> Option<Connection> {
        let mut state = self.state();
        state.location = None;
        self.incarnation.store(0, Relaxed);
        let connection_to_close = state.forget_claim();
        drop(state);
        self.changed.notify_waiters();
        connection_to_close
    }

    /// Checks the last claim against changed rosters. If it is now rejected, returns the connection
    /// that the caller must close. Frames that still arrive on it are dropped.
    pub(crate) fn recheck_claim(&self, policy: &DiskPolicy<'_>) -> Option<Connection> {
        let mut state = self.state();
        let check_result = state.check_disk((self.node, state.claim.as_ref()?), policy, true);
        check_result.err()?;
        self.incarnation.store(0, Relaxed);
        state.forget_claim()
    }

    /// Lets `disk` connect with any boot number. Returns the connection that the caller must close.
    pub(crate) fn forget_boot(&self, disk: DiskId) -> Option<Connection> {
        let mut state = self.state();
        state.disk().filter(|known_disk| *known_disk == disk)?;
        self.incarnation.store(0, Relaxed);
        state.boot = Boot(0);
        state.current.take().map(|current| current.connection)
    }

    /// The current connection, if it belongs to a start of `disk` before `boot`.
    pub(crate) fn connection_before(&self, disk: DiskId, boot: Boot) -> Option<Connection> {
        let state = self.state();
        let current = state.current.as_ref()?;
        (state.disk() == Some(disk) && current.boot < boot).then(|| current.connection.clone())
    }

    /// Sets the peer's first disk, which ranks competing disks.
    pub(crate) fn set_first_disk(&self, disk: DiskId) {
        self.state().first_disk = Some(disk);
    }

    /// Whether the peer's first disk is known and differs from `disk`.
    pub(crate) fn has_other_first_disk(&self, disk: DiskId) -> bool {
        self.state().first_disk.is_some_and(|first_disk| first_disk != disk)
    }

    /// The disk with which the peer was last connected.
    pub(crate) fn disk(&self) -> Option<DiskId> {
        self.state().disk()
    }

    /// The claim with which the peer was last connected.
    pub(crate) fn claim(&self) -> Option<Claim> {
        self.state().claim.clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.state().current.is_some()
    }

    /// Whether frames from the incarnation `incarnation` are still accepted.
    pub(crate) fn is_current_incarnation(&self, incarnation: u64) -> bool {
        self.incarnation.load(Relaxed) == incarnation
    }

    /// Makes `connection` the current one if the peer is admitted and the connection wins against
    /// the existing one. Both ends apply the same tie-break, so they keep the same connection:
    ///
    /// 1. A later incarnation wins over an earlier one.
    /// 2. Within an incarnation, a connection dialed by the lower node ID wins.
    /// 3. Otherwise the newer connection wins.
    pub(crate) fn adopt_connection(
        &self,
        connection: &Connection,
        is_dialed_by_lower_id: bool,
        established: &EstablishedConnection,
        streams: [SendStream; 3],
        policy: &DiskPolicy<'_>,
    ) -> Result<AdoptedConnection, ConnectionRejected> {
        let hello = &established.hello;
        let mut state = self.state();
        let claim = hello.claim();
        let mut current = state.current.iter();
        let is_disconnected = current.all(|current| current.connection.close_reason().is_some());
        let check_result = state.check_disk((self.node, &claim), policy, is_disconnected);
        check_result.map_err(ConnectionRejected::Rejected)?;
        let is_same_disk = state.disk().is_none_or(|disk| disk == hello.disk);
        // Each disk counts its own starts, so boot numbers of different disks cannot be compared.
        if is_same_disk && hello.boot < state.boot {
            // While the later incarnation is connected, this may be a delayed handshake of its
            // predecessor, so it is not reported as an old copy.
            return Err(match is_disconnected {
                false => ConnectionRejected::StaleBoot,
                true => ConnectionRejected::OldCopy { boot: hello.boot, newest: state.boot },
            });
        }
        if let Some(current) = &state.current {
            let is_same_incarnation = is_same_disk && current.boot == hello.boot;
            let is_open = current.connection.close_reason().is_none();
            if is_same_incarnation
                && is_open
                && current.is_dialed_by_lower_id
                && !is_dialed_by_lower_id
            {
                return Err(ConnectionRejected::Duplicate);
            }
        }
        let was_another_incarnation =
            state.disk().is_some_and(|disk| disk != hello.disk || state.boot != hello.boot);
        (state.claim, state.boot) = (Some(claim), hello.boot);
        if policy.accepted_disks == AcceptedDisks::OfGroups {
            state.first_disk.get_or_insert(hello.disk);
        }
        // From here on, frames that an earlier incarnation still has in flight are dropped.
        self.incarnation.store(incarnation_of(hello), Relaxed);
        self.version.store(established.version, Relaxed);
        self.frame_bytes_max.store(hello.frame_bytes_max, Relaxed);
        let new_current = CurrentConnection {
            connection: connection.clone(),
            boot: hello.boot,
            is_dialed_by_lower_id,
        };
        let previous_connection = state.current.replace(new_current);
        let previous_connection =
            previous_connection.map(|old| (old.connection, is_same_disk && old.boot == hello.boot));
        let is_same_incarnation =
            previous_connection.as_ref().map(|(_, is_same_incarnation)| *is_same_incarnation);
        let has_restarted = is_same_incarnation
            .map_or(was_another_incarnation, |is_same_incarnation| !is_same_incarnation);
        let (mut epochs, mut unfinished_frames) = ([0; 3], Vec::new());
        for ((queue, stream), epoch) in self.queues.iter().zip(streams).zip(&mut epochs) {
            let (new_epoch, unfinished_batch) = queue.replace(stream);
            *epoch = new_epoch;
            unfinished_frames.extend(unfinished_batch);
        }
        self.announced_positions.iter().for_each(|position| position.store(0, Relaxed));
        drop(state);
        self.changed.notify_waiters();
        Ok(AdoptedConnection {
            epochs,
            unfinished_frames,
            previous: previous_connection,
            has_restarted,
        })
    }

    /// Detaches a lost connection. Returns true if it was the current one.
    pub(crate) fn detach_connection(&self, connection: &Connection, epochs: [u64; 3]) -> bool {
        let mut state = self.state();
        // A replaced connection ends later than its successor starts. The epochs keep it from
        // detaching the successor's streams.
        for (queue, epoch) in self.queues.iter().zip(epochs) {
            queue.detach(epoch);
        }
        let connection_id = connection.stable_id();
        let current_id = state.current.as_ref().map(|current| current.connection.stable_id());
        if current_id != Some(connection_id) {
            return false;
        }
        state.current = None;
        drop(state);
        self.changed.notify_waiters();
        true
    }

    /// Forces a reconnect. Returns the connection that the caller must close.
    pub(crate) fn disconnect(&self) -> Option<Connection> {
        let current = self.state().current.take();
        self.changed.notify_waiters();
        current.map(|current| current.connection)
    }

    /// Drops the connection at shutdown, because the endpoint itself may be held for much longer.
    pub(crate) fn shutdown(&self) {
        self.queues.iter().for_each(SendQueue::release_stream);
        self.state().current = None;
    }

    /// The current connection.
    pub(crate) fn connection(&self) -> Option<Connection> {
        self.state().current.as_ref().map(|current| current.connection.clone())
    }
}

/// The high half of a disk ID, which all replica identities on that disk share: see
/// `node::host::identity`.
pub(crate) const fn device(disk: DiskId) -> u64 {
    (disk.0 >> 64) as u64
}

/// Identifies one incarnation of a node. It includes the disk ID, because each disk counts its own
/// starts.
pub(crate) const fn incarnation_of(hello: &Hello) -> u64 {
    device(hello.disk) ^ hello.disk.0 as u64 ^ hello.boot.0 as u64
}

/// Whether the identity `replica` belongs to `disk`.
pub(crate) const fn is_same_device(replica: DiskId, disk: DiskId) -> bool {
    device(replica) == device(disk)
}

/// All peers by node ID. Any node of the cluster gets an entry when it connects, because the
/// protocol, not the transport, decides who is a member.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    peers: RwLock<SortedMap<NodeId, Arc<Peer>>>,
}

impl PeerTable {
    pub(crate) fn find(&self, node: NodeId) -> Option<Arc<Peer>> {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        peers.get(&node).cloned()
    }

    /// Returns the peer, creating it if necessary, and whether it was created.
    pub(crate) fn get_or_create(&self, node: NodeId, limits: &Limits) -> (Arc<Peer>, bool) {
        if let Some(peer) = self.find(node) {
            return (peer, false);
        }
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        // Check again: another task may have inserted the peer between the two locks.
        let is_new = !peers.contains_key(&node);
        let entry = peers.entry(node);
        let peer = entry.or_insert_with(|| Arc::new(Peer::new(node, limits)));
        (Arc::clone(peer), is_new)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Peer>> {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        peers.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests;
