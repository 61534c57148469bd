//! The header of a node's messages, and the checks that a handshake would otherwise make.
//!
//! A message is a header, a kind byte and a body. The header has a format version, the sender with
//! its [`Claim`] and its settings, and the receiver with the disk by which the sender knows it.
//! Headers rarely change, so a receiver only compares the bytes with the last header it accepted.

use super::{
    DropReason,
    founding::Origin,
    journal::{Metadata, RETAINED_BUFFER_BYTES},
    links::{Links, UNANNOUNCED_BYTES_MAX, announcement_of},
};
use crate::{
    Algorithm, Contract, DecodeError, Decoder, DiskId, Field, Index, Lsn, NodeId,
    admission::{Claim, OwnDisk, PeerHistory, Roster, Standing, admit},
    options::conflicting_setting,
};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use bytes::Bytes;
use core::mem::{self, Discriminant};

const HEADER_VERSION: u8 = 1;
/// The sender's [`Origin`] follows the version. Releases before 0.1.5 could not compare it, and drop
/// such messages.
const CLUSTER_HEADER_VERSION: u8 = 2;

/// The body is a message of the protocol. The other kinds transfer snapshots, or watch links.
pub(super) const KIND_PROTOCOL: u8 = 1;

/// Listed among the settings by a node that pulls snapshots in chunks, as every log does since
/// release 0.1.4.
const PULLS_SNAPSHOTS: &str = "pull";

/// Listed by a node that knows the messages of `links.rs`. Release 0.1.4 would count them as malformed.
const WATCHES_LINKS: &str = "links";

#[derive(Default)]
struct Peer {
    id: NodeId,
    /// The last accepted header. Empty if the next one must be checked.
    incoming_header: Vec<u8>,
    /// Empty if it must be encoded again.
    outgoing_header: Vec<u8>,
    /// The strongest claim of the disk that was last admitted.
    claim: Option<Claim>,
    /// That disk, while it is still admitted. A response names it, so that the peer's next disk
    /// cannot take the response as its own.
    admitted_disk: Option<DiskId>,
    /// Messages that wait for a record up to this LSN were meant for an earlier disk.
    replaced_at: Lsn,
    /// The block that records the peer's initial disk, if it was written since the start.
    bootstrap_block: u64,
    watches_links: bool,
}

impl Peer {
    fn set_admitted_disk(&mut self, disk: Option<DiskId>, held_lsn: Lsn) {
        if self.admitted_disk.is_some() && self.admitted_disk != disk {
            self.replaced_at = held_lsn;
        }
        self.admitted_disk = disk;
        self.incoming_header.clear();
        self.outgoing_header.clear();
    }

    fn admits(&self, claim: &Claim, rosters: Option<&[Roster]>, metadata: &Metadata) -> bool {
        let history = PeerHistory::new(metadata.bootstrap_disk(self.id), self.claim.as_ref());
        admit(rosters, self.id, claim, history).is_ok()
    }
}

pub(super) struct Peers {
    node: NodeId,
    origin: Option<Origin>,
    disk: OwnDisk,
    standing: Standing,
    settings: Vec<(String, String)>,
    peers: Vec<Peer>,
    rosters_version: u64,
    /// The rosters have changed since `standing` was computed.
    pub(super) is_standing_stale: bool,
    /// The next standing, and the block that must be durable before this node claims it.
    pending_standing: Option<(u64, Standing)>,
    /// The record for which the newest held messages of earlier steps wait.
    pub(super) held_lsn: Lsn,
    dropped_messages: BTreeMap<NodeId, (u64, DropReason)>,
    /// The kinds of reason for which each peer has had a message dropped.
    drop_kinds: Vec<(NodeId, Discriminant<DropReason>)>,
    buffer: Vec<u8>,
    pub(super) links: Links,
}

fn rosters<P: Algorithm>(protocol: &P) -> Option<Vec<Roster>> {
    P::HAS_ROSTERS.then(|| protocol.rosters())
}

impl Peers {
    pub(super) fn new<P: Algorithm>(
        metadata: &Metadata,
        disk: OwnDisk,
        mut settings: Vec<(&str, String)>,
        protocol: &P,
        links: Links,
    ) -> Self {
        settings.insert(0, ("protocol", P::NAME.into()));
        if P::CONTRACT == Contract::ReplicatedLog {
            settings.push((PULLS_SNAPSHOTS, String::new()));
            settings.push((WATCHES_LINKS, String::new()));
        }
        let settings = settings.into_iter().map(|(name, value)| (name.into(), value));
        Self {
            node: metadata.node,
            origin: metadata.origin,
            disk,
            standing: Claim::of(disk, &protocol.rosters()).standing,
            settings: settings.collect(),
            peers: Vec::new(),
            rosters_version: protocol.rosters_version(),
            is_standing_stale: false,
            pending_standing: None,
            held_lsn: Lsn::ZERO,
            dropped_messages: BTreeMap::new(),
            drop_kinds: Vec::new(),
            buffer: Vec::new(),
            links,
        }
    }

    fn peer_position_or_insert(&mut self, id: NodeId) -> usize {
        let existing_position = self.peers.iter().position(|peer| peer.id == id);
        existing_position.unwrap_or_else(|| {
            self.peers.push(Peer { id, ..Peer::default() });
            self.peers.len() - 1
        })
    }

    #[inline]
    fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub(super) fn admitted_disk(&self, id: NodeId) -> Option<DiskId> {
        self.peer(id)?.admitted_disk
    }

    pub(super) fn has_heard_from(&self, id: NodeId) -> bool {
        self.peer(id).is_some_and(|peer| peer.claim.is_some())
    }

    pub(super) fn reads_link_messages(&self, id: NodeId) -> bool {
        self.peer(id).is_some_and(|peer| peer.watches_links)
    }

    /// Whether messages that wait for records after `durable_lsn` may be meant for an earlier disk.
    #[inline]
    pub(super) fn was_replaced_after(&self, id: NodeId, durable_lsn: Lsn) -> bool {
        self.held_lsn > durable_lsn
            && self.peer(id).is_some_and(|peer| peer.replaced_at > durable_lsn)
    }

    pub(super) fn set_bootstrap_block(&mut self, id: NodeId, block_number: u64) {
        let position = self.peer_position_or_insert(id);
        self.peers[position].bootstrap_block = block_number;
    }

    /// Lets later messages with this checked header skip the checks. Returns false instead if the
    /// block that records the peer's disk is not durable yet.
    pub(super) fn accept_header(&mut self, id: NodeId, header: &[u8], durable_block: u64) -> bool {
        let position = self.peer_position_or_insert(id);
        let peer = &mut self.peers[position];
        let is_recorded = peer.bootstrap_block <= durable_block;
        if is_recorded {
            peer.incoming_header = header.into();
        }
        is_recorded
    }

    /// Returns a buffer that holds a header, for the caller to append the kind and the body.
    #[inline]
    pub(super) fn begin_message(&mut self, to: NodeId) -> &mut Vec<u8> {
        self.buffer.clear();
        match self.peers.iter().find(|peer| peer.id == to) {
            Some(peer) if !peer.outgoing_header.is_empty() => {
                self.buffer.extend_from_slice(&peer.outgoing_header)
            }
            _ => self.encode_header(to),
        }
        &mut self.buffer
    }

    /// Sends the message in the buffer, after an announcement if it is large.
    #[inline]
    pub(super) fn send_message(
        &self,
        to: NodeId,
        header_len: usize,
        send: &mut impl FnMut(NodeId, &[u8]),
    ) {
        if self.buffer.len() > UNANNOUNCED_BYTES_MAX && self.reads_link_messages(to) {
            send(to, &announcement_of(&self.buffer, header_len));
        }
        send(to, &self.buffer);
    }

    pub(super) fn shrink_buffer(&mut self) {
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
    }

    #[cold]
    fn encode_header(&mut self, to: NodeId) {
        let position = self.peer_position_or_insert(to);
        let (peer, out) = (&mut self.peers[position], &mut self.buffer);
        match self.origin {
            Some(origin) => {
                out.push(CLUSTER_HEADER_VERSION);
                origin.put(out);
            }
            None => out.push(HEADER_VERSION),
        }
        (self.node, self.disk.id()).put(out);
        match self.standing {
            Standing::Initial => out.push(0),
            Standing::Joining => out.push(1),
            Standing::Added(index) => {
                out.push(2);
                index.put(out);
            }
        }
        self.settings.put(out);
        (to, peer.admitted_disk).put(out);
        peer.outgoing_header.clone_from(out);
    }

    /// The length of the header of `message`, if the same header was already accepted.
    #[inline]
    pub(super) fn known_header_len(&self, from: NodeId, message: &[u8]) -> Option<usize> {
        let header = &self.peer(from)?.incoming_header;
        (!header.is_empty() && message.starts_with(header)).then_some(header.len())
    }

    /// Checks a new header, and returns its length and the sender's claim.
    pub(super) fn check_header(
        &mut self,
        from: NodeId,
        message: &Bytes,
        protocol: &impl Algorithm,
        metadata: &Metadata,
    ) -> Result<(usize, Claim), DropReason> {
        let (input, error_context) = (&mut Decoder::new(message.clone()), "header");
        let sender_origin = match input.byte(error_context)? {
            HEADER_VERSION => None,
            CLUSTER_HEADER_VERSION => Some(Origin::take(input)?),
            kind => {
                return Err(DecodeError::UnknownKind { kind, what: error_context }.into());
            }
        };
        Origin::check_peer(self.origin, sender_origin)?;
        let (sender, sender_disk): (NodeId, DiskId) = Field::take(input)?;
        let standing = match input.byte(error_context)? {
            0 => Standing::Initial,
            1 => Standing::Joining,
            2 => Standing::Added(Index::take(input)?),
            kind => {
                return Err(DecodeError::UnknownKind { kind, what: error_context }.into());
            }
        };
        let sender_settings: Vec<(String, String)> = Field::take(input)?;
        let (receiver, receiver_disk): (NodeId, Option<DiskId>) = Field::take(input)?;
        if sender != from || receiver != self.node || sender == receiver {
            return Err(DropReason::Misrouted);
        }
        let sender_settings = BTreeMap::from_iter(sender_settings);
        for (name, value) in &self.settings {
            if name == PULLS_SNAPSHOTS && !sender_settings.contains_key(name) {
                return Err(DropReason::SenderTooOld);
            }
            if let Some((name, _)) = conflicting_setting(name, value, &sender_settings) {
                return Err(DropReason::SettingDiffers(name.into()));
            }
        }

        let (position, claim) =
            (self.peer_position_or_insert(from), Claim::new(sender_disk, standing));
        let peer = &mut self.peers[position];
        if !peer.admits(&claim, rosters(protocol).as_deref(), metadata) {
            return Err(DropReason::SenderReplaced);
        }
        // Messages are reordered, and a late one must not weaken the evidence against older disks.
        let is_stronger_claim = |known_claim: &Claim| {
            known_claim.disk == sender_disk
                && known_claim.standing.listed_at() > standing.listed_at()
        };
        if !peer.claim.as_ref().is_some_and(is_stronger_claim) {
            peer.claim = Some(claim.clone());
        }
        peer.set_admitted_disk(Some(sender_disk), self.held_lsn);
        peer.watches_links = sender_settings.contains_key(WATCHES_LINKS);
        // Checked last, or two nodes that each know the other's old disk would never recover.
        if receiver_disk.is_some_and(|disk| disk != self.disk.id()) {
            return Err(DropReason::ReceiverReplaced);
        }
        Ok((message.len() - input.remaining(), claim))
    }

    /// Applies the admission rule again if the membership has changed.
    #[inline]
    pub(super) fn sync_with_rosters<P: Algorithm>(&mut self, protocol: &P, metadata: &Metadata) {
        if P::HAS_ROSTERS && protocol.rosters_version() != self.rosters_version {
            self.on_rosters_changed(protocol, metadata);
        }
    }

    #[cold]
    fn on_rosters_changed(&mut self, protocol: &impl Algorithm, metadata: &Metadata) {
        (self.rosters_version, self.is_standing_stale) = (protocol.rosters_version(), true);
        let rosters = protocol.rosters();
        for peer in &mut self.peers {
            let claim = peer.claim.as_ref();
            let admitted_claim = claim.filter(|claim| peer.admits(claim, Some(&rosters), metadata));
            peer.set_admitted_disk(admitted_claim.map(|claim| claim.disk), self.held_lsn);
        }
    }

    /// Computes this node's next claim. The blocks up to `last_block` must hold all records.
    #[cold]
    pub(super) fn prepare_standing(&mut self, protocol: &impl Algorithm, last_block: u64) {
        let standing = Claim::of(self.disk, &protocol.rosters()).standing;
        self.pending_standing = Some((last_block, standing));
        self.is_standing_stale = false;
    }

    #[inline]
    pub(super) fn update_standing(&mut self, durable_block: u64) {
        if let Some((_, standing)) =
            self.pending_standing.take_if(|(block, _)| *block <= durable_block)
        {
            self.standing = standing;
            for peer in &mut self.peers {
                peer.outgoing_header.clear();
            }
        }
    }

    /// Returns whether this is the peer's first drop for that kind of reason.
    pub(super) fn count_drop(&mut self, from: NodeId, reason: DropReason) -> bool {
        let kind = (from, mem::discriminant(&reason));
        let is_first = !self.drop_kinds.contains(&kind);
        self.drop_kinds.extend(is_first.then_some(kind));
        let count = self.dropped_messages.get(&from).map_or(0, |(count, _)| *count);
        self.dropped_messages.insert(from, (count + 1, reason));
        is_first
    }

    pub(super) fn dropped_messages(&self) -> impl Iterator<Item = (NodeId, u64, &DropReason)> {
        self.dropped_messages.iter().map(|(peer, (count, reason))| (*peer, *count, reason))
    }
}
