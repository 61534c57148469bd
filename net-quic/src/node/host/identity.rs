//! The identity of a replica, and messages that name it.
//!
//! A node may give up its replica of a group and take part in the group again later. The new replica has forgotten
//! what the old one promised, so an old leader or candidate must not count the two as one. A disk alone does not
//! distinguish them. The identity of a replica is therefore its disk's, changed by the number of the last record that
//! earlier replicas of the group had written there; the group's log names it as the member's disk.
//!
//! Every message between replicas says for which of them it is meant, as its sender knows it from the group's log,
//! and which one has sent it:
//!
//! | meant for | is taken by |
//! |---|---|
//! | this replica | this replica |
//! | a founder: the log names no disk | the founder; a later replica once its own log names it |
//! | an earlier replica on this disk | this replica, once its own log names it |
//! | any other | none |
//!
//! So a candidate that has missed the removal gets no vote from a replica that may have voted before, until that
//! holds all that was committed before the removal: a group adds a node under a new identity only after that. It is not enough
//! that the removal is committed, for the candidate's members may be older still, and the two a majority of them. And what a removed replica has sent, late on its way, is not taken for its successor's.
//!
//! A disk that was lost and replaced by an empty one has forgotten its promises too. A sender of which the group's log says
//! nothing but its node is taken for the founder only on the disk with which it founded the group: see
//! [`disks`](super::disks). One that the group has taken in says so, for a receiver whose log lags behind that.
//!
//! Nodes without a host take part in the first group, and their messages name no replica. There the disk of the connection
//! counts, and a node says when it connects whether the group has taken it in.

use super::disks::MemberDisks;
use crate::{Inbound, host_peers::HostPeers, peer::is_same_device};
use bytes::{Buf, Bytes};
use consensus_core::{
    Class, DecodeError, Decoder, DiskId, Field, GroupId, Lsn, NodeId, Wire,
    runtime::{Inbox, Transport},
    service::Group,
    sorted::SortedMap,
};
use std::{
    cmp::Ordering,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::watch;

/// The identity of a replica on `disk` whose group has written records up to `removed` there before.
pub(super) const fn identity(disk: DiskId, removed: Lsn) -> DiskId {
    DiskId(disk.0 ^ removed.0 as u128)
}

/// An identity in twelve bytes: four of the disk alone, and eight with the number of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Name {
    device: u32,
    number: u64,
}

impl Name {
    /// A replica of which the group's log says nothing but its node.
    const FOUNDER: Self = Self {
        device: 0,
        number: 0,
    };
    /// What no replica is called.
    const NOBODY: Self = Self {
        device: u32::MAX,
        number: u64::MAX,
    };
    const BYTES: usize = 12;

    const fn of(identity: DiskId) -> Self {
        let device = (identity.0 >> 64) as u64;
        Self {
            device: (device ^ (device >> 32)) as u32,
            number: identity.0 as u64,
        }
    }
}

/// What a message says of the replica that has sent it.
#[derive(Clone, Copy, Debug)]
struct Sender {
    /// What its group had written on its disk before it.
    removed: Lsn,
    /// The group has taken it in, rather than having been founded with it.
    was_added: bool,
}

impl Sender {
    /// In one number: messages are many, and small.
    fn put(self, out: &mut Vec<u8>) {
        (self.removed.0 << 1 | u64::from(self.was_added)).put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let both = u64::take(input)?;
        Ok(Self {
            removed: Lsn(both >> 1),
            was_added: both & 1 == 1,
        })
    }
}

/// The names of a group's replicas, as one of them knows them.
pub(super) struct Names {
    node: NodeId,
    id: GroupId,
    disk: Name,
    removed: Lsn,
    identity: DiskId,
    /// Its own log names this replica: always true of a founder.
    is_known: AtomicBool,
    is_founder: bool,
    /// Its own log names it: always true of one that joins.
    was_added: AtomicBool,
    /// Set once the replica runs.
    group: OnceLock<watch::Receiver<Option<Arc<Group>>>>,
    disks: MemberDisks,
    /// The nodes that were warned about, with their replicas at that time.
    warned: Mutex<SortedMap<NodeId, DiskId>>,
}

impl Names {
    pub(super) fn new(
        (node, id): (NodeId, GroupId),
        (disk, removed): (DiskId, Lsn),
        is_founder: bool,
        disks: MemberDisks,
    ) -> Self {
        Self {
            node,
            id,
            disk: Name::of(disk),
            removed,
            identity: identity(disk, removed),
            is_known: AtomicBool::new(is_founder),
            is_founder,
            was_added: AtomicBool::new(!is_founder),
            group: OnceLock::new(),
            disks,
            warned: Mutex::default(),
        }
    }

    /// The membership is read there from now on.
    pub(super) fn follow(&self, group: watch::Receiver<Option<Arc<Group>>>) {
        // A replica starts once.
        let _ = self.group.set(group);
    }

    /// The identities that the group's log has for `node`: several while one replaces the other.
    fn named(&self, node: NodeId, mut each: impl FnMut(DiskId)) {
        let Some(group) = self.group.get() else {
            return;
        };
        let group = group.borrow();
        let Some(members) = group.as_deref().map(|group| &group.members) else {
            return;
        };
        let all = members.voters.iter().chain(&members.learners);
        all.chain(&members.outgoing)
            .filter(|member| member.node == node)
            .for_each(|member| each(member.disk));
    }

    /// Whether the group has settled that `node` does not vote, so that it needs no promises of an earlier disk.
    fn is_learner(&self, node: NodeId) -> bool {
        let group = self.group.get().and_then(|group| group.borrow().clone());
        group.is_some_and(|group| {
            group.is_settled && group.member(node).is_some() && !group.is_voter(node)
        })
    }

    /// For whom a message to `node` is meant.
    fn of(&self, node: NodeId) -> Name {
        let (mut first, mut are_several) = (None, false);
        self.named(node, |disk| {
            are_several |= *first.get_or_insert(disk) != disk;
        });
        match first {
            // One cannot be asked without the other being counted.
            Some(_) if are_several => Name::NOBODY,
            Some(disk) if disk != DiskId::default() => Name::of(disk),
            _ => Name::FOUNDER,
        }
    }

    fn is_known(&self) -> bool {
        if self.is_known.load(Relaxed) {
            return true;
        }
        let is_known = self.is_named();
        self.is_known.fetch_or(is_known, Relaxed);
        is_known
    }

    /// Whether its own log names this replica.
    fn is_named(&self) -> bool {
        let mut is_named = false;
        self.named(self.node, |disk| is_named |= disk == self.identity);
        is_named
    }

    /// What this replica says of itself.
    fn sender(&self) -> Sender {
        if !self.was_added.load(Relaxed) && self.is_named() {
            self.was_added.store(true, Relaxed);
        }
        Sender {
            removed: self.removed,
            was_added: self.was_added.load(Relaxed),
        }
    }

    /// Whether what is meant for `to` is for this replica.
    fn is_meant(&self, to: Name) -> bool {
        if to == Name::FOUNDER {
            return self.is_known();
        }
        if to.device != self.disk.device {
            return false;
        }
        match (to.number ^ self.disk.number).cmp(&self.removed.0) {
            Ordering::Less => self.is_known(),
            Ordering::Equal => true,
            Ordering::Greater => false,
        }
    }

    /// Whether a message of the replica at `node` is of one that the group still knows, or of a later one.
    fn is_current(&self, node: NodeId, sender: Sender) -> bool {
        let (mut is_current, mut is_named, mut is_other) = (true, false, false);
        self.named(node, |named| {
            if named != DiskId::default() {
                is_named = true;
                match (self.disks.connected)(node) {
                    Some(disk) if is_same_device(named, disk) => {
                        is_current &= sender.removed.0 >= (named.0 ^ disk.0) as u64;
                    }
                    _ => is_other = true,
                }
            }
        });
        is_other |= !is_named
            && !sender.was_added
            && !self.disks.is_founding(node)
            && !self.is_learner(node);
        if is_other {
            // One that was added may be later than this log, and looks the same as a disk that was lost and comes back.
            let why = match sender.was_added {
                true => {
                    "this node's log names another disk for that one, whose messages are not taken: if the group has readmitted it \
                     with this disk, and it leads, have another node lead until this one has caught up (`members --lead`)"
                }
                false => {
                    "this node was in the group with another disk, which had made promises: its messages are not taken before the \
                     group has readmitted it"
                }
            };
            let disk = (self.disks.connected)(node);
            self.warn(node, disk.unwrap_or_default(), why);
        }
        is_current && !is_other
    }

    /// Whether the first group takes a message of `node`. `was_added`: the group has taken it in, as the node says.
    pub(super) fn takes_unnamed(&self, node: NodeId, was_added: bool) -> bool {
        let sender = Sender {
            removed: Lsn::ZERO,
            was_added,
        };
        self.is_current(node, sender)
    }

    /// Whether this replica takes a message.
    fn takes(&self, node: NodeId, to: Name, sender: Sender) -> bool {
        let is_meant = self.is_meant(to);
        if !is_meant && !self.is_founder {
            let why = "a message is for another replica than this one, which the group has to add under its disk id";
            self.warn(self.node, self.identity, why);
        }
        is_meant && self.is_current(node, sender)
    }

    /// Once about each replica: the same goes for whatever follows.
    fn warn(&self, node: NodeId, disk: DiskId, why: &str) {
        if self.is_news(node, disk) {
            tracing::warn!(group = self.id.0, %node, %disk, "{why}");
        }
    }

    fn is_news(&self, node: NodeId, disk: DiskId) -> bool {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        warned.insert(node, disk) != Some(disk)
    }
}

/// A message that names its receiver and its sender.
pub(super) struct Addressed<M> {
    to: Name,
    sender: Sender,
    /// An error of one group, such as another protocol at its other nodes, must not end the connection of all.
    message: Result<M, DecodeError>,
}

impl<M: Wire> Wire for Addressed<M> {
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
        out.extend_from_slice(&self.to.device.to_le_bytes());
        out.extend_from_slice(&self.to.number.to_le_bytes());
        self.sender.put(out);
        // What was not decoded is never sent.
        if let Ok(message) = &self.message {
            message.encode(out);
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        let mut name = input.slice(Name::BYTES, "the name of a replica")?;
        Ok(Self {
            to: Name {
                device: name.get_u32_le(),
                number: name.get_u64_le(),
            },
            sender: Sender::take(&mut input)?,
            message: M::decode(input.rest()),
        })
    }
}

/// Sends a replica's messages.
pub(super) struct AddressedPeers<M> {
    pub(super) peers: HostPeers<Addressed<M>>,
    pub(super) names: Arc<Names>,
}

impl<M: Wire + Send + 'static> Transport<M> for AddressedPeers<M> {
    fn send(&mut self, to: NodeId, message: M) {
        let addressed = Addressed {
            to: self.names.of(to),
            sender: self.names.sender(),
            message: Ok(message),
        };
        self.peers.send(to, addressed);
    }

    fn flush(&mut self) {
        self.peers.flush();
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.peers.round_trips()
    }
}

/// Takes a replica's messages. Never waits: the stream is every group's.
pub(super) struct AddressedArrivals<M> {
    pub(super) inbox: Inbox<M>,
    pub(super) names: Arc<Names>,
}

impl<M> Clone for AddressedArrivals<M> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            names: Arc::clone(&self.names),
        }
    }
}

impl<M: Wire + Send + 'static> Inbound<Addressed<M>> for AddressedArrivals<M> {
    async fn receive(&self, node: NodeId, addressed: Addressed<M>, bytes: usize) {
        let Addressed {
            to,
            sender,
            message,
        } = addressed;
        match message {
            Ok(message) if self.names.takes(node, to, sender) => {
                self.inbox.offer(node, message, bytes);
            }
            Ok(_) => {}
            Err(error) => {
                let why = format!("a message cannot be read: {error}");
                let disk = (self.names.disks.connected)(node);
                self.names.warn(node, disk.unwrap_or_default(), &why);
            }
        }
    }

    fn unreachable(&self, node: NodeId) {
        self.inbox.unreachable(node);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::disks::DisksMet, *};
    use consensus_core::{
        Index,
        contract::replicated_log::{Member, Membership},
    };

    const DISK: DiskId = DiskId(0x7000_0000_0000_0000_1234_5678_9abc_def0);
    const OTHER: DiskId = DiskId(0x1111_0000_0000_0000_1234_5678_9abc_def0);
    const THREE: NodeId = NodeId(3);
    const GROUP: GroupId = GroupId(7);

    /// All nodes have met node 3 with `DISK`, and it is connected with that.
    fn disks() -> MemberDisks {
        connected_with(DISK)
    }

    fn connected_with(disk: DiskId) -> MemberDisks {
        let met = Arc::new(DisksMet::default());
        met.follow(GROUP, [(THREE, DISK)].into(), |_| None);
        MemberDisks {
            group: GROUP,
            connected: Box::new(move |node| Some(if node == THREE { disk } else { OTHER })),
            met,
        }
    }

    /// A founder whose log says that node 3 is `identity`.
    fn knows(identity: DiskId) -> Names {
        knows_and_meets(identity, disks())
    }

    fn knows_and_meets(identity: DiskId, disks: MemberDisks) -> Names {
        let names = Names::new((NodeId(1), GROUP), (OTHER, Lsn(0)), true, disks);
        names.follow(naming(identity));
        names
    }

    /// The members of a log that says so.
    fn naming(identity: DiskId) -> watch::Receiver<Option<Arc<Group>>> {
        let voters = [(1, DiskId(0)), (3, identity)].map(|(node, disk)| Member {
            node: NodeId(node),
            disk,
            context: Bytes::new(),
        });
        let members = Membership {
            voters: voters.into(),
            ..Membership::default()
        };
        let group = Group {
            index: Index(9),
            members,
            is_settled: true,
        };
        watch::channel(Some(Arc::new(group))).1
    }

    fn successor(removed: u64) -> Names {
        Names::new((THREE, GROUP), (DISK, Lsn(removed)), false, disks())
    }

    /// Whether the replica `at` node 3 takes what node 1 sends.
    fn reaches(from: &Names, at: &Names) -> bool {
        at.takes(NodeId(1), from.of(THREE), from.sender())
    }

    #[test]
    fn a_successor_answers_no_node_that_lags_before_it_has_caught_up() {
        let (second, has_missed_it) = (successor(812), knows(DiskId(0)));
        assert!(!reaches(&has_missed_it, &second));
        assert!(!reaches(&knows(DISK), &second), "it means the first");
        assert!(!reaches(&knows(identity(DISK, Lsn(900))), &second));
        assert!(reaches(&knows(second.identity), &second));
        assert!(!reaches(&has_missed_it, &second), "its log is empty yet");
        second.follow(naming(second.identity));
        // It has caught up: those that lag may be answered, and have to be, if this one leads.
        assert!(reaches(&has_missed_it, &second) && reaches(&knows(DISK), &second));
        assert!(!reaches(&knows(identity(DISK, Lsn(900))), &second));
        assert!(!reaches(&knows(OTHER), &second), "another disk's");
    }

    #[test]
    fn a_late_message_of_a_removed_replica_is_not_its_successors() {
        let second = successor(812);
        let leader = knows(second.identity);
        let takes = |names: &Names, removed| {
            let sender = successor(removed).sender();
            names.takes(THREE, Name::FOUNDER, sender)
        };
        assert!(!takes(&leader, 0) && takes(&leader, 812) && takes(&leader, 900));
        assert!(takes(&knows(DiskId(0)), 812), "it may lead one that lags");
    }

    #[test]
    fn a_founder_that_was_added_again_with_its_disk_is_the_same_replica() {
        let founder = Names::new((THREE, GROUP), (DISK, Lsn(0)), true, disks());
        assert!(reaches(&knows(DISK), &founder) && reaches(&knows(DiskId(0)), &founder));
        assert!(!reaches(&knows(identity(DISK, Lsn(812))), &founder));
        assert!(knows(DISK).takes(THREE, Name::FOUNDER, founder.sender()));
    }

    /// Another group has readmitted the node, so it is connected.
    #[test]
    fn an_empty_disk_is_taken_for_the_founder_once_the_group_has_readmitted_it() {
        let empty = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
        let blank = |is_founder| {
            let names = Names::new((THREE, GROUP), (empty, Lsn(0)), is_founder, disks());
            names.sender()
        };
        let takes = |identity, sender| {
            let names = knows_and_meets(identity, connected_with(empty));
            names.takes(THREE, Name::FOUNDER, sender)
        };
        assert!(!takes(DiskId(0), blank(true)));
        assert!(takes(empty, blank(true)), "its log may not say so yet");
        assert!(takes(DiskId(0), blank(false)), "it may lead one that lags");
        assert!(!takes(DISK, blank(true)), "it was readmitted before");
    }

    /// The log may lag behind the second time that the node was readmitted, or its first disk has come back.
    #[test]
    fn an_operator_is_told_of_an_added_replica_whose_disk_is_not_the_one_in_the_log() {
        let names = knows_and_meets(DISK, connected_with(OTHER));
        let added = Names::new((THREE, GROUP), (OTHER, Lsn(0)), false, disks());
        assert!(!names.takes(THREE, Name::FOUNDER, added.sender()));
        assert!(!names.is_news(THREE, OTHER), "it was not warned about");
    }

    /// Its messages name no replica.
    #[test]
    fn the_first_group_takes_an_empty_disk_for_the_founder_once_it_has_readmitted_it() {
        let empty = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
        let takes = |identity, disk, was_added| {
            knows_and_meets(identity, connected_with(disk)).takes_unnamed(THREE, was_added)
        };
        assert!(takes(DiskId(0), DISK, false));
        assert!(!takes(DiskId(0), empty, false) && !takes(DISK, empty, false));
        assert!(takes(empty, empty, false) && takes(DiskId(0), empty, true));
        assert!(!takes(empty, DISK, false), "the old disk has come back");
    }

    #[test]
    fn each_disk_that_a_node_has_lost_is_warned_about_once() {
        let names = knows(DiskId(0));
        let news = [DISK, DISK, OTHER, OTHER].map(|disk| names.is_news(THREE, disk));
        assert_eq!(news, [true, false, true, false]);
        assert!(names.is_news(NodeId(2), OTHER));
    }
}
