//! The transport's part of bootstrap. The rule itself is in `node::bootstrap`.
//!
//! The endpoint holds back the messages of groups that wait for bootstrap, and tells a peer which
//! disk it has on record for that peer.

use super::{
    bulk::{self, TransferMessage},
    growth::{GrowthTracker, NotServingReason},
    shared::Shared,
};
use consensus_core::{DiskId, GroupId, Index, NodeId, platform::NodeBug, service::Group};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};
use tokio::sync::{Notify, watch};

/// Returns the disk with which a node bootstrapped a group of a host.
type GroupDiskLookup = Box<dyn Fn(GroupId, NodeId) -> Option<DiskId> + Send + Sync>;

type MembershipWatch = watch::Receiver<Option<Arc<Group>>>;

/// The bootstrap state of one endpoint.
#[derive(Default)]
pub(crate) struct Bootstrap {
    holds: Mutex<BTreeMap<GroupId, Arc<Hold>>>,
    /// Whether `holds` is non-empty. Lets messages and client requests skip the lock.
    has_holds: AtomicBool,
    released: Notify,
    /// The first disk of each peer, once that is durable here. None on a node without a disk.
    first_disks: Mutex<Option<BTreeMap<NodeId, DiskId>>>,
    group_disks: OnceLock<GroupDiskLookup>,
    /// The memberships of the running replicas.
    memberships: Mutex<BTreeMap<GroupId, MembershipWatch>>,
    pub(crate) growth: Arc<GrowthTracker>,
}

/// Keeps one replica from receiving messages.
#[derive(Debug)]
pub(crate) struct Hold {
    pub(crate) group: GroupId,
    /// The initial members that have not confirmed this node's disk.
    awaited_nodes: Mutex<BTreeSet<NodeId>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Hold {
    pub(crate) fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        locked(&self.awaited_nodes).clone()
    }

    pub(crate) fn record_confirmation(&self, node: NodeId) {
        locked(&self.awaited_nodes).remove(&node);
    }
}

impl Bootstrap {
    /// Holds back the messages of `group` until [`release`](Self::release).
    pub(crate) fn hold(&self, group: GroupId, awaited_nodes: BTreeSet<NodeId>) -> Arc<Hold> {
        let awaited_nodes = Mutex::new(awaited_nodes);
        let hold = Arc::new(Hold { group, awaited_nodes });
        let mut holds = locked(&self.holds);
        holds.insert(group, Arc::clone(&hold));
        self.has_holds.store(true, SeqCst);
        hold
    }

    /// Releases a hold, unless a later replica of the group has replaced it with its own.
    pub(crate) fn release(&self, hold: &Arc<Hold>) {
        let mut holds = locked(&self.holds);
        let current_hold = holds.get(&hold.group);
        if current_hold.is_some_and(|current_hold| Arc::ptr_eq(current_hold, hold)) {
            holds.remove(&hold.group);
        }
        self.has_holds.store(!holds.is_empty(), SeqCst);
        self.released.notify_waiters();
    }

    /// The hold on a group, if it has one.
    pub(crate) fn hold_of(&self, group: GroupId) -> Option<Arc<Hold>> {
        if !self.has_holds.load(SeqCst) {
            return None;
        }
        locked(&self.holds).get(&group).cloned()
    }

    /// The nodes that any group waits for.
    pub(crate) fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        let holds = locked(&self.holds);
        holds.values().flat_map(|hold| hold.awaited_nodes()).collect()
    }

    /// Waits until a group has no hold.
    pub(crate) async fn wait_until_released(&self, group: GroupId) {
        loop {
            let released = self.released.notified();
            if self.hold_of(group).is_none() {
                return;
            }
            released.await;
        }
    }

    /// Adds disks of peers that are durable in the data directory. The first one of a peer stays.
    pub(crate) fn record_first_disks(&self, disks: &BTreeMap<NodeId, DiskId>) {
        let mut first_disks = locked(&self.first_disks);
        let first_disks = first_disks.get_or_insert_default();
        for (node, disk) in disks {
            first_disks.entry(*node).or_insert(*disk);
        }
    }

    /// Replies to disk queries from this membership until the replica is [forgotten](Self::forget).
    pub(super) fn follow_membership(&self, group: GroupId, membership: MembershipWatch) {
        locked(&self.memberships).insert(group, membership);
    }

    /// Removes the state of a replica that has stopped.
    pub(super) fn forget(&self, group: GroupId) {
        locked(&self.memberships).remove(&group);
        if let Some(hold) = self.hold_of(group) {
            self.release(&hold);
        }
    }

    /// Why the replicated log `group` of this `node` may be a second, empty one.
    pub(crate) fn doubt(&self, group: GroupId, node: NodeId) -> Option<NotServingReason> {
        self.growth.doubt(group, || {
            let membership = locked(&self.memberships).get(&group)?.borrow().clone()?;
            Some(membership.index == Index::ZERO && membership.member(node).is_some())
        })
    }

    fn listed_disk(&self, group: GroupId, node: NodeId) -> Option<DiskId> {
        let membership = locked(&self.memberships).get(&group)?.borrow().clone()?;
        Some(membership.member(node)?.disk)
    }

    /// The disk with which `node` bootstrapped `group`, if that is known. Do not call this while
    /// holding the lock of a peer: the registry takes that lock under its own.
    pub(crate) fn bootstrap_disk(&self, group: GroupId, node: NodeId) -> Option<DiskId> {
        self.group_disks.get()?(group, node).filter(|_| !NodeBug::BlankDisk.is_planted())
    }

    /// Sets where a host looks up the disks with which its groups were bootstrapped.
    pub(crate) fn set_group_disks(&self, group_disks: GroupDiskLookup) {
        // A host calls this once.
        let _ = self.group_disks.set(group_disks);
    }
}

impl Shared {
    /// The reply to a peer that asks which disk this node has on record for it.
    pub(super) fn disk_query_reply(&self, peer: NodeId, group: GroupId) -> TransferMessage {
        let first_disk = match &*locked(&self.bootstrap.first_disks) {
            Some(first_disks) => first_disks.get(&peer).copied(),
            // This node forgets everything when it stops, so there is nothing to wait for.
            None => self.peer_table.find(peer).and_then(|peer| peer.disk()),
        };
        let group_disk = self.bootstrap.bootstrap_disk(group, peer);
        let listed_disk = self.bootstrap.listed_disk(group, peer);
        TransferMessage::Disk { first: first_disk, of_group: group_disk, listed: listed_disk }
    }
}

/// A peer's record of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Confirmation {
    /// The group's membership lists this disk: an operator has readmitted the node.
    Admitted,
    /// This node's disk is the first that the peer has seen for it. That holds for all groups.
    FirstDisk,
    /// The peer has seen an earlier disk, but the group was created with the present one.
    GroupDisk,
    /// The group was created with an earlier disk, or the peer has not started it yet.
    OtherDisk,
}

/// Asks peers to confirm this node's disk. Does not keep the endpoint alive.
#[derive(Clone)]
pub(crate) struct DiskQuery(pub(super) Weak<Shared>);

impl DiskQuery {
    /// Returns None if the peer is not connected, does not reply, or has recorded no disk yet.
    pub(crate) async fn query(&self, node: NodeId, group: GroupId) -> Option<Confirmation> {
        let shared = self.0.upgrade()?;
        let (peer, own_disk) = (shared.peer_table.find(node)?, shared.hello.disk);
        let deadline = shared.limits.frame_deadline;
        drop(shared);
        let connection = peer.connection()?;
        let reply = bulk::query(&connection, &TransferMessage::AskDisk { group }, deadline).await;
        let Ok(TransferMessage::Disk {
            first: first_disk,
            of_group: group_disk,
            listed: listed_disk,
        }) = reply
        else {
            return None;
        };
        Some(match first_disk {
            _ if listed_disk == Some(own_disk) => Confirmation::Admitted,
            None => return None,
            Some(first_disk) if first_disk == own_disk => Confirmation::FirstDisk,
            Some(_) if group_disk == Some(own_disk) => Confirmation::GroupDisk,
            Some(_) => Confirmation::OtherDisk,
        })
    }
}
