//! A node's own lineage, and the lineages that it has seen of its peers.

use super::{Lineage, Relation, standing::Standing};
use consensus_core::{Boot, DiskId, NodeId};
use std::collections::BTreeMap;
use std::sync::{
    Arc, Mutex, MutexGuard, OnceLock, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};
use tokio::sync::Notify;

/// Beyond this many disks, the one that connected longest ago is forgotten.
const DISKS_MAX: usize = 1024;

/// A peer and one of its disks. A mistaken start on a blank disk must not erase what was seen of
/// the real one.
pub(crate) type PeerDisk = (NodeId, DiskId);

/// The highest position that one process of a peer has announced.
pub(crate) type PeerPosition = Arc<AtomicU64>;

/// For each peer, this node's own boot number at their last connection.
pub(crate) type Contacts = Vec<(PeerDisk, Boot)>;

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
}

#[derive(Debug)]
struct WitnessedPeer {
    disk: PeerDisk,
    lineage: Lineage,
    position: PeerPosition,
    /// This node's boot number at the last connection.
    own_boot: Boot,
}

impl WitnessedPeer {
    fn new(disk: PeerDisk, lineage: Lineage, own_boot: Boot) -> Self {
        Self { disk, position: Arc::new(lineage.position.into()), lineage, own_boot }
    }

    fn lineage(&self) -> Lineage {
        Lineage { position: self.position.load(SeqCst), ..self.lineage.clone() }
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
    ) {
        let previous_boot = Boot(own_lineage.current_start.boot.0.saturating_sub(1));
        self.position.store(own_lineage.position, SeqCst);
        assert!(self.own_lineage.set(own_lineage).is_ok(), "a node starts once");
        let restore = |(disk, lineage)| {
            let contact = contacts.iter().find(|(contact_disk, _)| *contact_disk == disk);
            WitnessedPeer::new(disk, lineage, contact.map_or(previous_boot, |(_, boot)| *boot))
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

    /// Remembers `conflict` until `peer` connects.
    pub(super) fn set_conflict(&self, peer: NodeId, conflict: String) {
        self.lock_conflicts().insert(peer, conflict);
    }

    /// Describes a conflict with a peer that is not among `connected_nodes`.
    #[cfg(feature = "monitor")]
    pub(crate) fn conflict(&self, connected_nodes: &[NodeId]) -> Option<String> {
        let conflicts = self.lock_conflicts();
        let (_, conflict) = conflicts.iter().find(|(peer, _)| !connected_nodes.contains(peer))?;
        Some(conflict.clone())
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
    ) -> Result<PeerPosition, E> {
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
                witnessed_peer.position.fetch_max(claimed_lineage.position, SeqCst);
                WitnessedPeer { own_boot, ..witnessed_peer }
            }
            _ => WitnessedPeer::new(disk, claimed_lineage, own_boot),
        };
        if peers.len() >= DISKS_MAX {
            peers.remove(0);
        }
        let position = Arc::clone(&witnessed_peer.position);
        peers.push(witnessed_peer);
        Ok(position)
    }
}
