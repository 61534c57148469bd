//! A node's own lineage, and the lineages that it has seen of its peers.

use super::{
    Lineage, Relation, Start,
    partners::{Partner, Partnership},
    standing::Standing,
};
use consensus_core::{Boot, DiskId, NodeId};
use std::collections::BTreeMap;
use std::sync::{
    Arc, Mutex, MutexGuard, OnceLock, PoisonError,
    atomic::{
        AtomicBool, AtomicU64,
        Ordering::{Relaxed, SeqCst},
    },
};
use tokio::sync::Notify;

/// Beyond this many disks, the one that connected longest ago is forgotten.
const DISKS_MAX: usize = 1024;
/// A handshake compares this many disks, those that connected last. Their lineages fit into one frame.
const PARTNERS_MAX: usize = 64;

/// Follows the description of a conflict in the log and in the reason for not being ready.
pub(super) const CONFLICT_ADVICE: &str = "Keep all directories, and see docs/operating/old-copy.md";

/// A peer and one of its disks. A mistaken start on a blank disk must not erase what was seen of
/// the real one.
pub(crate) type PeerDisk = (NodeId, DiskId);

/// What the connections to one process of a peer record without taking a lock.
#[derive(Debug, Default)]
pub(crate) struct PeerProcess {
    /// The highest position that it has announced.
    position: AtomicU64,
    /// See [`Partnership::heard_at`].
    heard_at: AtomicU64,
    has_advanced: AtomicBool,
}

/// For each peer, this node's own boot number at their last connection.
pub(crate) type Contacts = Vec<(PeerDisk, Boot)>;

pub(crate) type Partnerships = Vec<(PeerDisk, Partnership)>;

/// For each peer, its latest start and the highest position that this start has announced.
pub(crate) type Positions = Vec<(PeerDisk, (Start, u64))>;

/// Raises the stored lineages of `peers` to `positions`, which may be newer or older than these.
pub(crate) fn catch_up(peers: &mut [(PeerDisk, Lineage)], positions: &Positions) {
    for (disk, (start, position)) in positions {
        for (peer_disk, lineage) in &mut *peers {
            if peer_disk == disk && lineage.current_start == *start {
                lineage.position = lineage.position.max(*position);
            }
        }
    }
}

/// Shared by a node's log and its endpoint. The default belongs to an endpoint without a disk.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    own_lineage: OnceLock<Lineage>,
    position: AtomicU64,
    is_log_closed: AtomicBool,
    /// In the order of their last connections.
    peers: Mutex<Vec<WitnessedPeer>>,
    /// Why the last connection with a peer was rejected.
    conflicts: Mutex<BTreeMap<NodeId, String>>,
    standing: Mutex<Standing>,
    /// A peer's proof that this node runs on a copy.
    evidence: OnceLock<String>,
    /// Notified when there is evidence, or the peers' lineages should be stored without delay.
    pub(crate) changed: Notify,
    /// Notified when a peer's position has advanced.
    pub(crate) advanced: Notify,
}

#[derive(Debug)]
struct WitnessedPeer {
    disk: PeerDisk,
    lineage: Lineage,
    process: Arc<PeerProcess>,
    /// This node's boot number at the last connection.
    own_boot: Boot,
    /// Its `heard_at` is kept in `process`.
    partnership: Partnership,
    /// A connection overlaps with the one that replaces it.
    connection_count: usize,
}

/// While this exists, the node's records count as written with a peer's disk.
pub(crate) struct OpenConnection<'a> {
    witness: &'a Witness,
    disk: PeerDisk,
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.witness.count_connection(self.disk, -1);
    }
}

impl WitnessedPeer {
    fn new(disk: PeerDisk, lineage: Lineage, own_boot: Boot, partnership: Partnership) -> Self {
        let process = Arc::new(PeerProcess {
            position: lineage.position.into(),
            heard_at: partnership.heard_at.into(),
            has_advanced: false.into(),
        });
        Self { disk, lineage, process, own_boot, partnership, connection_count: 0 }
    }

    /// The partnership when this node is at `own_position`.
    fn partnership_at(&self, own_position: u64) -> Partnership {
        self.partnership.settled(own_position, self.lineage.current_start.boot)
    }

    fn lineage(&self) -> Lineage {
        Lineage { position: self.process.position.load(SeqCst), ..self.lineage.clone() }
    }
}

impl Witness {
    fn lock_peers(&self) -> MutexGuard<'_, Vec<WitnessedPeer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lock_standing(&self) -> MutexGuard<'_, Standing> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lock_conflicts(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.conflicts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the stored state, before the first record is written. A peer that `contacts` lacks may
    /// have been connected as late as in the previous boot.
    pub(crate) fn start(
        &self,
        own_lineage: Lineage,
        peers: Vec<(PeerDisk, Lineage)>,
        contacts: &Contacts,
        partnerships: &Partnerships,
    ) {
        let position = own_lineage.position;
        let previous_boot = Boot(own_lineage.current_start.boot.0.saturating_sub(1));
        self.position.store(position, SeqCst);
        assert!(self.own_lineage.set(own_lineage).is_ok(), "a node starts once");
        let restore = |(disk, lineage): (PeerDisk, Lineage)| {
            let contact = contacts.iter().find(|(contact_disk, _)| *contact_disk == disk);
            let own_boot = contact.map_or(previous_boot, |(_, boot)| *boot);
            let stored = partnerships.iter().find(|(partner_disk, _)| *partner_disk == disk);
            let partnership = stored.map_or_else(Partnership::default, |(_, partnership)| {
                partnership.after_stop(position, lineage.current_start.boot)
            });
            WitnessedPeer::new(disk, lineage, own_boot, partnership)
        };
        *self.lock_peers() = peers.into_iter().map(restore).collect();
    }

    /// This node's lineage. `None` without a disk.
    pub(crate) fn own_lineage(&self) -> Option<Lineage> {
        Some(Lineage { position: self.position(), ..self.own_lineage.get()?.clone() })
    }

    #[inline]
    pub(crate) fn position(&self) -> u64 {
        self.position.load(SeqCst)
    }

    /// Counts records that have become durable.
    pub(crate) fn advance(&self, record_count: u64) {
        self.position.fetch_add(record_count, SeqCst);
    }

    /// Whether this process still owns its data directory. An endpoint may outlive the log.
    pub(crate) fn is_log_open(&self) -> bool {
        !self.is_log_closed.load(SeqCst)
    }

    /// Must be called before the data directory is unlocked.
    pub(crate) fn close_log(&self) {
        self.is_log_closed.store(true, SeqCst);
    }

    pub(crate) fn peers(&self) -> Vec<(PeerDisk, Lineage)> {
        let peers = self.lock_peers();
        peers.iter().map(|witnessed_peer| (witnessed_peer.disk, witnessed_peer.lineage())).collect()
    }

    pub(crate) fn positions(&self) -> Positions {
        let position = |peer: &WitnessedPeer| {
            (peer.disk, (peer.lineage.current_start, peer.process.position.load(SeqCst)))
        };
        self.lock_peers().iter().map(position).collect()
    }

    pub(crate) fn evidence(&self) -> Option<&str> {
        self.evidence.get().map(String::as_str)
    }

    pub(super) fn set_evidence(&self, evidence: String) {
        self.evidence.get_or_init(|| evidence);
        self.changed.notify_one();
    }

    /// Sorted, so that a reconnect changes nothing.
    pub(crate) fn contacts(&self) -> Contacts {
        let mut contacts: Contacts =
            self.lock_peers().iter().map(|peer| (peer.disk, peer.own_boot)).collect();
        contacts.sort_unstable();
        contacts
    }

    /// Sorted. The entry of a connected peer stays the same while records are written.
    pub(crate) fn partnerships(&self) -> Partnerships {
        let stored_form = |peer: &WitnessedPeer| {
            let is_connected = peer.connection_count > 0;
            let heard_at = if is_connected { 0 } else { peer.process.heard_at.load(Relaxed) };
            (peer.disk, Partnership { heard_at, ..peer.partnership })
        };
        let mut partnerships: Partnerships = self.lock_peers().iter().map(stored_form).collect();
        partnerships.sort_unstable_by_key(|(disk, _)| *disk);
        partnerships
    }

    /// What to tell the start `boot` of `receiver` about the other peers.
    pub(super) fn partners_for(&self, receiver: PeerDisk, boot: Boot) -> Vec<Partner> {
        let peers = self.lock_peers();
        let position = self.position();
        let heard_at = peers.iter().find(|peer| peer.disk == receiver).map_or(0, |peer| {
            // An idle peer is silent, but still in contact if it only renews its connection.
            let is_renewal = peer.connection_count > 0 && peer.lineage.current_start.boot == boot;
            if is_renewal { position } else { peer.process.heard_at.load(Relaxed) }
        });
        let to_partner = |peer: &WitnessedPeer| {
            let Partnership { joint_position, joint_boot, .. } = peer.partnership_at(position);
            (peer.disk.0 != receiver.0 && joint_position > 0).then(|| Partner {
                disk: peer.disk,
                lineage: peer.lineage(),
                joint_boot,
                is_news: joint_position > heard_at,
            })
        };
        peers.iter().rev().filter_map(to_partner).take(PARTNERS_MAX).collect()
    }

    /// Must be called before the connection's first message is read.
    pub(crate) fn open_connection(&self, disk: PeerDisk) -> OpenConnection<'_> {
        self.count_connection(disk, 1);
        OpenConnection { witness: self, disk }
    }

    fn count_connection(&self, disk: PeerDisk, change: isize) {
        let mut peers = self.lock_peers();
        let position = self.position();
        // A peer without a disk, or of a release that sends no lineage, has no entry.
        if let Some(peer) = peers.iter_mut().find(|peer| peer.disk == disk) {
            peer.connection_count = peer.connection_count.saturating_add_signed(change);
            let connected_at = (peer.connection_count > 0).then_some(position);
            peer.partnership = Partnership { connected_at, ..peer.partnership_at(position) };
            // Store it now. A lost peer may have stopped to be restored from a copy.
            self.changed.notify_one();
        }
    }

    /// Records that something has arrived from `process`.
    #[inline]
    pub(crate) fn record_arrival(&self, process: &PeerProcess) {
        process.heard_at.store(self.position(), Relaxed);
    }

    /// Records a position that `process` has announced.
    #[inline]
    pub(crate) fn record_position(&self, process: &PeerProcess, position: u64) {
        if process.position.fetch_max(position, Relaxed) >= position {
            return;
        }
        self.advanced.notify_one();
        if !process.has_advanced.load(Relaxed) {
            // A power loss must not make this node forget that the peer's start has written at all.
            process.has_advanced.store(true, Relaxed);
            self.changed.notify_one();
        }
    }

    /// Remembers `conflict` until `peer` connects.
    pub(super) fn set_conflict(&self, peer: NodeId, conflict: String) {
        self.lock_conflicts().insert(peer, conflict);
    }

    /// Describes the conflict with each peer that is not among `connected_nodes`.
    #[cfg(feature = "monitor")]
    pub(crate) fn conflicts(&self, connected_nodes: &[NodeId]) -> BTreeMap<NodeId, String> {
        let mut conflicts = self.lock_conflicts().clone();
        conflicts.retain(|peer, _| !connected_nodes.contains(peer));
        conflicts
    }

    /// The [conflicts](Self::conflicts) in one text, if there are any.
    #[cfg(feature = "monitor")]
    pub(crate) fn conflict(&self, connected_nodes: &[NodeId]) -> Option<String> {
        let conflicts = Vec::from_iter(self.conflicts(connected_nodes).into_values());
        (!conflicts.is_empty()).then(|| format!("{}. {CONFLICT_ADVICE}", conflicts.join("; ")))
    }

    /// `None` if nothing was seen of `disk`.
    pub(super) fn lineage_of(&self, disk: PeerDisk) -> Option<Lineage> {
        self.lock_peers().iter().find(|peer| peer.disk == disk).map(WitnessedPeer::lineage)
    }

    /// Compares `claimed_lineage` with what was seen of `disk`, and records it if `decide` accepts the
    /// result. One lock covers both steps, because a copy and its original may connect together.
    pub(super) fn observe<E>(
        &self,
        disk: PeerDisk,
        claimed_lineage: Lineage,
        decide: impl FnOnce(Relation) -> Result<(), E>,
    ) -> Result<Arc<PeerProcess>, E> {
        let mut peers = self.lock_peers();
        let index = peers.iter().position(|witnessed_peer| witnessed_peer.disk == disk);
        let relation = index.map_or(Relation::Successor, |index| {
            claimed_lineage.relation_to(&peers[index].lineage())
        });
        decide(relation)?;
        let own_boot = self.own_lineage.get().map_or(Boot(0), |own| own.current_start.boot);
        if index.is_none_or(|index| peers[index].own_boot != own_boot) {
            // A crash must not make this node forget that a peer has accepted this start.
            self.changed.notify_one();
        }
        let witnessed_peer = match index.map(|index| peers.remove(index)) {
            Some(witnessed_peer) if relation == Relation::Same => {
                self.record_position(&witnessed_peer.process, claimed_lineage.position);
                WitnessedPeer { own_boot, ..witnessed_peer }
            }
            Some(previous) => {
                let partnership = previous.partnership_at(self.position());
                WitnessedPeer {
                    connection_count: previous.connection_count,
                    ..WitnessedPeer::new(disk, claimed_lineage, own_boot, partnership)
                }
            }
            None => WitnessedPeer::new(disk, claimed_lineage, own_boot, Partnership::default()),
        };
        if peers.len() >= DISKS_MAX {
            peers.remove(0);
        }
        let process = Arc::clone(&witnessed_peer.process);
        self.record_arrival(&process);
        peers.push(witnessed_peer);
        Ok(process)
    }
}
