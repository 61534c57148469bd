//! A node's own lineage, and the lineages that it has seen of its peers.

use super::{Lineage, Relation};
use consensus_core::{DiskId, NodeId};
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

/// Shared by a node's log and its endpoint. The default belongs to an endpoint without a disk.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    own_lineage: OnceLock<Lineage>,
    position: AtomicU64,
    is_log_closed: AtomicBool,
    /// In the order of their last connections.
    peers: Mutex<Vec<WitnessedPeer>>,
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
}

impl WitnessedPeer {
    fn new((disk, lineage): (PeerDisk, Lineage)) -> Self {
        Self { disk, position: Arc::new(lineage.position.into()), lineage }
    }

    fn lineage(&self) -> Lineage {
        Lineage { position: self.position.load(SeqCst), ..self.lineage.clone() }
    }
}

impl Witness {
    fn lock_peers(&self) -> MutexGuard<'_, Vec<WitnessedPeer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the stored state, before the first record is written.
    pub(crate) fn start(&self, own_lineage: Lineage, peers: Vec<(PeerDisk, Lineage)>) {
        self.position.store(own_lineage.position, SeqCst);
        assert!(self.own_lineage.set(own_lineage).is_ok(), "a node starts once");
        *self.lock_peers() = peers.into_iter().map(WitnessedPeer::new).collect();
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

    /// `None` if nothing was seen of `disk`.
    pub(super) fn relation_of(
        &self,
        disk: PeerDisk,
        claimed_lineage: &Lineage,
    ) -> Option<Relation> {
        let peers = self.lock_peers();
        let witnessed_peer = peers.iter().find(|witnessed_peer| witnessed_peer.disk == disk)?;
        Some(claimed_lineage.relation_to(&witnessed_peer.lineage()))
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
        let witnessed_peer = match index.map(|index| peers.remove(index)) {
            Some(witnessed_peer) if relation == Relation::Same => {
                witnessed_peer.position.fetch_max(claimed_lineage.position, SeqCst);
                witnessed_peer
            }
            _ => WitnessedPeer::new((disk, claimed_lineage)),
        };
        if peers.len() >= DISKS_MAX {
            peers.remove(0);
        }
        let position = Arc::clone(&witnessed_peer.position);
        peers.push(witnessed_peer);
        Ok(position)
    }
}
