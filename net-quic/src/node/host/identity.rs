//! The identity of a replica on a host, and messages that carry it.
//!
//! A host may remove its replica of a group and join the group again later. The new replica has
//! forgotten the promises of the old one, although both are on the same disk. A replica's identity
//! is therefore the disk ID XORed with the LSN of the last record that earlier replicas of the
//! group wrote there. The group's log lists this identity as the member's disk ID.
//!
//! All groups of two hosts share one connection, so [`admit`] is applied to each message instead:
//!
//! - The message carries the sender's claim, which the receiver checks against its roster.
//! - It also names the replica for which it is meant, as the sender's roster lists that:
//!
//! | meant for | is accepted by |
//! |---|---|
//! | this replica | this replica |
//! | an unnamed member, or an earlier replica on this disk | this replica, unless it is still [joining](Standing::Joining) |
//! | any other replica | none |
//!
//! The second check stands in for the claim [`Standing::Joining`], which this message format cannot
//! express: a blank replica drops the messages of a sender that would count it for its predecessor.

use super::disks::MemberDisks;
use crate::{
    Inbound,
    transport::{admission::describe_rejection, host_peers::HostPeers, peer::is_same_device},
};
use bytes::{Buf, Bytes};
use consensus_core::{
    Class, DecodeError, Decoder, DiskId, Field, Index, Lsn, NodeId, Wire,
    admission::{Claim, OwnDisk, PeerHistory, Rejection, Roster, Standing, admit},
    runtime::{Inbox, Transport},
    service::Group,
    sorted::SortedMap,
    wire::Splices,
};
use std::{
    cmp::Ordering,
    num::NonZeroU64,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::watch;

/// The identity of a replica on `disk` whose predecessors wrote records up to `removed_through`.
pub(crate) const fn identity(disk: DiskId, removed_through: Lsn) -> DiskId {
    DiskId(disk.0 ^ removed_through.0 as u128)
}

/// An identity in 12 bytes: a hash of its high half, which depends only on the disk, and its low
/// half, which includes the LSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CompactIdentity {
    device_hash: u32,
    low_bits: u64,
}

impl CompactIdentity {
    /// A member that the sender's roster lists without a disk ID.
    const UNNAMED: Self = Self { device_hash: 0, low_bits: 0 };
    const BYTES: usize = 12;

    const fn from_identity(identity: DiskId) -> Self {
        let high_bits = (identity.0 >> 64) as u64;
        Self { device_hash: (high_bits ^ (high_bits >> 32)) as u32, low_bits: identity.0 as u64 }
    }
}

/// The claim of the replica that has sent a message.
#[derive(Clone, Copy, Debug)]
struct SenderClaim {
    /// The last record that earlier replicas of the group wrote on its disk.
    removed_through: Lsn,
    /// The replica did not bootstrap the group.
    was_added: bool,
    /// The index of a committed membership that lists the replica; zero if it knows none.
    listed_at: Index,
}

impl SenderClaim {
    /// An initial member encodes as one byte, which matters because most messages are small.
    fn put(self, out: &mut Vec<u8>) {
        (self.removed_through.0 << 1 | u64::from(self.was_added)).put(out);
        if self.was_added {
            self.listed_at.put(out);
        }
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let lsn_and_flag = u64::take(input)?;
        let was_added = lsn_and_flag & 1 == 1;
        Ok(Self {
            removed_through: Lsn(lsn_and_flag >> 1),
            was_added,
            listed_at: match was_added {
                true => Index::take(input)?,
                false => Index::ZERO,
            },
        })
    }
}

/// Where a replica's membership comes from.
enum MembershipSource {
    Rosters(watch::Receiver<Arc<[Roster]>>),
    /// The protocol has no rosters, so its service's membership stands in for them.
    Service(watch::Receiver<Option<Arc<Group>>>),
}

/// A replica's own identity, and its record of its peers' identities.
pub(super) struct ReplicaIdentity {
    node: NodeId,
    own_disk: OwnDisk,
    removed_through: Lsn,
    /// Set once the replica runs.
    membership_source: OnceLock<MembershipSource>,
    disks: MemberDisks,
    /// The last accepted claim of each peer.
    accepted_claims: Mutex<SortedMap<NodeId, Claim>>,
    /// The replica of each node that the last warning was about.
    warned_replicas: Mutex<SortedMap<NodeId, DiskId>>,
    /// A peer has claimed a committed membership change.
    has_seen_growth: AtomicBool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The identity that the roster lists for `node`, if any, and the roster's commit index.
fn listed_identity(rosters: Option<&[Roster]>, node: NodeId) -> Option<(DiskId, Index)> {
    let roster = rosters?.first()?;
    let member = roster.members.find(node)?;
    (member.disk != DiskId::default()).then_some((member.disk, roster.committed))
}

impl ReplicaIdentity {
    /// `own_disk` has the [`identity`] of a replica whose predecessors wrote up to `removed_through`.
    pub(super) fn new(
        node: NodeId,
        own_disk: OwnDisk,
        removed_through: Lsn,
        disks: MemberDisks,
    ) -> Self {
        Self {
            node,
            own_disk,
            removed_through,
            membership_source: OnceLock::new(),
            disks,
            accepted_claims: Mutex::default(),
            warned_replicas: Mutex::default(),
            has_seen_growth: AtomicBool::new(false),
        }
    }

    /// Reads the membership from the running replica from now on.
    pub(super) fn follow_membership(
        &self,
        rosters: Option<watch::Receiver<Arc<[Roster]>>>,
        membership: watch::Receiver<Option<Arc<Group>>>,
    ) {
        // A replica starts once.
        let _ = (self.membership_source)
            .set(rosters.map_or(MembershipSource::Service(membership), MembershipSource::Rosters));
    }

    fn with_rosters<T>(&self, read_rosters: impl FnOnce(Option<&[Roster]>) -> T) -> T {
        match self.membership_source.get() {
            Some(MembershipSource::Rosters(rosters)) => read_rosters(Some(&rosters.borrow())),
            Some(MembershipSource::Service(membership)) => {
                let to_rosters =
                    |membership: &Group| [Roster::of_group(membership, self.node, self.own_disk)];
                let rosters = membership.borrow().as_deref().map(to_rosters);
                read_rosters(rosters.as_ref().map(|rosters| &rosters[..]))
            }
            None => read_rosters(None),
        }
    }

    fn claim(&self) -> Claim {
        self.with_rosters(|rosters| Claim::of(self.own_disk, rosters.unwrap_or_default()))
    }

    /// The replica for which a message to `node` is meant, and this replica's claim.
    fn address(&self, node: NodeId) -> (CompactIdentity, SenderClaim) {
        let (listed, standing) = self.with_rosters(|rosters| {
            let standing = Claim::of(self.own_disk, rosters.unwrap_or_default()).standing;
            (listed_identity(rosters, node), standing)
        });
        let receiver = listed.filter(|listed| !self.is_outdated(node, *listed));
        let sender = SenderClaim {
            removed_through: self.removed_through,
            was_added: standing != Standing::Initial,
            listed_at: standing.listed_at(),
        };
        let to_compact = |(disk, _)| CompactIdentity::from_identity(disk);
        (receiver.map_or(CompactIdentity::UNNAMED, to_compact), sender)
    }

    /// Whether a replica of `node` was added after the roster, and would reject the identity in it.
    fn is_outdated(&self, node: NodeId, (listed_disk, commit_index): (DiskId, Index)) -> bool {
        let is_added_later =
            |claim: &Claim| claim.disk != listed_disk && claim.standing.listed_at() > commit_index;
        self.has_seen_growth.load(Relaxed)
            && locked(&self.accepted_claims).get(&node).is_some_and(is_added_later)
    }

    /// Whether a message that is meant for `receiver` is for this replica.
    fn is_addressed_to_self(&self, receiver: CompactIdentity) -> bool {
        // The sender would count this replica as a member whose disk ID it does not know.
        let is_admitted_as_unnamed =
            || admit(None, self.node, &self.claim(), PeerHistory::default()).is_ok();
        let compact_disk_id =
            CompactIdentity::from_identity(identity(self.own_disk.id(), self.removed_through));
        if receiver == CompactIdentity::UNNAMED {
            return self.own_disk.is_initial() || is_admitted_as_unnamed();
        }
        receiver.device_hash == compact_disk_id.device_hash
            && match (receiver.low_bits ^ compact_disk_id.low_bits).cmp(&self.removed_through.0) {
                Ordering::Less => is_admitted_as_unnamed(),
                Ordering::Equal => true,
                Ordering::Greater => false,
            }
    }

    fn check_claim(&self, node: NodeId, claim: &Claim) -> Result<(), Rejection> {
        let mut accepted_claims = locked(&self.accepted_claims);
        let previous_claim = accepted_claims.get(&node);
        let history = PeerHistory::new(self.disks.bootstrap_disk(node), previous_claim);
        self.with_rosters(|rosters| admit(rosters, node, claim, history))?;
        if previous_claim != Some(claim) {
            accepted_claims.insert(node, claim.clone());
        }
        Ok(())
    }

    /// Whether this replica accepts a message from `node`.
    fn accepts(&self, node: NodeId, receiver: CompactIdentity, sender: SenderClaim) -> bool {
        // Before the checks, because a group that has readmitted this node once addresses its
        // messages to that earlier disk.
        if sender.listed_at > Index::ZERO && !self.has_seen_growth.swap(true, Relaxed) {
            self.disks.growth.observe(self.disks.group, sender.listed_at);
        }
        if !self.is_addressed_to_self(receiver) {
            if !self.own_disk.is_initial() {
                let reason = "dropping messages meant for another replica: the group has to add this one under \
                 its disk ID";
                self.warn_once(self.node, self.own_disk.id(), reason);
            }
            return false;
        }
        let Some(disk) = (self.disks.connected_disk)(node) else {
            return false;
        };
        let standing = match sender.was_added {
            true => Standing::Added(sender.listed_at),
            false => Standing::Initial,
        };
        let claim = Claim::new(identity(disk, sender.removed_through), standing);
        let Err(rejection) = self.check_claim(node, &claim) else {
            return true;
        };
        // Replicas on one disk are ordered by their LSNs. Release 0.1.1 relies on that: after a
        // restart it claims no index until it has heard from a leader.
        match self
            .with_rosters(|rosters| listed_identity(rosters, node))
            .filter(|(listed_disk, _)| is_same_device(*listed_disk, disk))
        {
            Some((listed_disk, _)) => sender.removed_through.0 > (listed_disk.0 ^ disk.0) as u64,
            None => {
                self.warn_once(node, claim.disk, describe_rejection(rejection, &claim));
                false
            }
        }
    }

    /// Warns once about each replica.
    fn warn_once(&self, node: NodeId, disk: DiskId, reason: &str) {
        if self.should_warn(node, disk) {
            tracing::warn!(group = self.disks.group.0, %node, %disk, "{reason}");
        }
    }

    fn should_warn(&self, node: NodeId, disk: DiskId) -> bool {
        locked(&self.warned_replicas).insert(node, disk) != Some(disk)
    }
}

/// A message with the identities of its receiver and its sender.
pub(super) struct AddressedMessage<M> {
    to: CompactIdentity,
    sender: SenderClaim,
    /// A decode error in one group, for example from a peer that runs another protocol, must not
    /// close the connection that all groups share.
    message: Result<M, DecodeError>,
}

impl<M> AddressedMessage<M> {
    /// Encodes both identities, and returns the message. Only received ones can hold an error.
    fn put_header(&self, out: &mut Vec<u8>) -> Option<&M> {
        out.extend_from_slice(&self.to.device_hash.to_le_bytes());
        out.extend_from_slice(&self.to.low_bits.to_le_bytes());
        self.sender.put(out);
        self.message.as_ref().ok()
    }
}

impl<M: Wire> Wire for AddressedMessage<M> {
    const VERSION: u8 = M::VERSION;
    const KINDS: &'static [&'static str] = M::KINDS;

    fn since(&self) -> u8 {
        self.message.as_ref().map_or(u8::MAX, Wire::since)
    }

    fn class(&self) -> Class {
        self.message.as_ref().map_or(Class::Control, Wire::class)
    }

    fn can_wait(&self) -> bool {
        self.message.as_ref().is_ok_and(Wire::can_wait)
    }

    fn kind(&self) -> &'static str {
        self.message.as_ref().map_or("undecodable", Wire::kind)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        if let Some(message) = self.put_header(out) {
            message.encode(out);
        }
    }

    fn encode_spliced(&self, out: &mut Vec<u8>, splices: &mut Splices) {
        if let Some(message) = self.put_header(out) {
            message.encode_spliced(out, splices);
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        let mut identity_bytes = input.slice(CompactIdentity::BYTES, "the name of a replica")?;
        Ok(Self {
            to: CompactIdentity {
                device_hash: identity_bytes.get_u32_le(),
                low_bits: identity_bytes.get_u64_le(),
            },
            sender: SenderClaim::take(&mut input)?,
            message: M::decode(input.rest()),
        })
    }
}

/// Sends a replica's messages, adding both identities.
pub(super) struct AddressedPeers<M> {
    pub(super) peers: HostPeers<AddressedMessage<M>>,
    pub(super) identity: Arc<ReplicaIdentity>,
}

impl<M: Wire + Send + 'static> Transport<M> for AddressedPeers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        let (receiver, sender) = self.identity.address(to);
        self.peers.send(to, AddressedMessage { to: receiver, sender, message: Ok(message) });
    }

    fn flush(&mut self) {
        self.peers.flush();
    }

    fn congestion_delay(&self, peer: NodeId) -> Duration {
        self.peers.congestion_delay(peer)
    }

    fn steady_state_rate(&self, peer: NodeId) -> Option<NonZeroU64> {
        self.peers.steady_state_rate(peer)
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.peers.round_trips()
    }
}

/// Receives a replica's messages. Never waits, because all groups share the stream.
pub(super) struct AddressedInbox<M> {
    pub(super) inbox: Inbox<M>,
    pub(super) identity: Arc<ReplicaIdentity>,
}

impl<M> Clone for AddressedInbox<M> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), identity: Arc::clone(&self.identity) }
    }
}

impl<M: Wire + Send + 'static> Inbound<AddressedMessage<M>> for AddressedInbox<M> {
    async fn receive(
        &self,
        node: NodeId,
        addressed_message: AddressedMessage<M>,
        message_bytes: usize,
    ) {
        let AddressedMessage { to, sender, message } = addressed_message;
        match message {
            Ok(message) if self.identity.accepts(node, to, sender) => {
                self.inbox.offer(node, message, message_bytes);
            }
            Ok(_) => {}
            Err(error) => {
                let reason = format!("cannot decode a message: {error}");
                let disk = (self.identity.disks.connected_disk)(node);
                self.identity.warn_once(node, disk.unwrap_or_default(), &reason);
            }
        }
    }

    fn unreachable(&self, node: NodeId) {
        self.inbox.unreachable(node);
    }
}

#[cfg(test)]
mod tests;
