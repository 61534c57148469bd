//! The hello: the first frame that each end sends on a connection.

use bytes::{Buf, BufMut, Bytes};
use consensus_core::{
    Boot, ClusterId, DiskId, Index, Members, NodeId,
    admission::{Claim, Standing},
};
use std::ops::RangeInclusive;

const MAGIC: [u8; 8] = *b"cnsnsus1";
const HELLO_BYTES: usize = 8 + 16 + 2 + 16 + 4 + 1 + 1 + 4;

/// The sender's identity and wire versions. For a client, only the cluster, versions and frame
/// limit matter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Hello {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) boot: Boot,
    pub(crate) versions: RangeInclusive<u8>,
    pub(crate) frame_bytes_max: u32,
    /// The disk was added after bootstrap, and holds everything that earlier disks acknowledged.
    pub(crate) joined: bool,
    /// The index of a committed membership that lists this disk. Set only if the node has `joined`.
    /// The index follows in a separate frame, so [`decode`](Self::decode) returns zero for it.
    pub(crate) listed_at: Option<Index>,
    /// The rest of the sender's [`Claim`]. It follows in a separate frame after the index, so
    /// [`decode`](Self::decode) returns the default for it.
    pub(crate) details: Option<ClaimDetails>,
}

/// The part of a [`Claim`] that does not fit the hello.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClaimDetails {
    /// [`Standing::Joining`]. Without it, a blank disk looks like that of an initial member.
    is_joining: bool,
    /// [`Claim::logs`].
    logs: Vec<(u16, Index)>,
}

impl ClaimDetails {
    const LOG_BYTES: usize = 2 + 8;
    /// The largest frame: a node has one log per shard.
    pub(crate) const BYTES_MAX: u32 = (1 + Members::MAX * Self::LOG_BYTES) as u32;

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![u8::from(self.is_joining)];
        for (log, index) in &self.logs {
            bytes.put_u16_le(*log);
            bytes.put_u64_le(index.0);
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (is_joining, logs) = bytes.split_first()?;
        let (logs, rest) = logs.as_chunks::<{ Self::LOG_BYTES }>();
        let logs = logs.iter().map(|bytes| {
            let mut input = &bytes[..];
            (input.get_u16_le(), Index(input.get_u64_le()))
        });
        (*is_joining <= 1 && rest.is_empty())
            .then(|| Self { is_joining: *is_joining == 1, logs: logs.collect() })
    }
}

// A hello has a fixed size, so these flags are high bits of the newest-version byte. A release that
// does not know a flag sees a very high version, negotiates its own, and does not read the frame
// that the flag announces.
const JOINED_FLAG: u8 = 1 << 7;
/// A frame with an index follows.
const READMITTED_FLAGS: u8 = JOINED_FLAG | 1 << 6;
/// A frame with [`ClaimDetails`] follows.
const DETAILS_FLAG: u8 = 1 << 5;

/// The kind of claim that a hello makes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClaimKind {
    None,
    Joining,
    Joined,
    /// Joined, with the index of a committed membership.
    JoinedAtIndex,
}

impl Hello {
    /// The same hello with `claim`.
    pub(crate) fn with_claim(self, claim: &Claim) -> Self {
        let details = ClaimDetails {
            is_joining: claim.standing == Standing::Joining,
            logs: claim.logs.clone(),
        };
        let has_details = details != ClaimDetails::default();
        Self {
            joined: matches!(claim.standing, Standing::Added(_)),
            listed_at: Some(claim.standing.listed_at()).filter(|index| *index > Index::ZERO),
            details: has_details.then_some(details),
            ..self
        }
    }

    /// The sender's claim about its disk.
    pub(crate) fn claim(&self) -> Claim {
        let details = self.details.clone().unwrap_or_default();
        let standing = match (self.joined, details.is_joining) {
            (true, _) => Standing::Added(self.listed_at.unwrap_or_default()),
            (false, true) => Standing::Joining,
            (false, false) => Standing::Initial,
        };
        let mut claim = Claim::new(self.disk, standing);
        claim.logs = details.logs;
        claim
    }

    pub(crate) fn claim_kind(&self) -> ClaimKind {
        let is_joining = self.details.as_ref().is_some_and(|details| details.is_joining);
        match (self.joined, self.listed_at) {
            (false, _) if is_joining => ClaimKind::Joining,
            (false, _) => ClaimKind::None,
            (true, None) => ClaimKind::Joined,
            (true, Some(_)) => ClaimKind::JoinedAtIndex,
        }
    }

    /// Encodes the hello without a length prefix. The size is the same in every wire version.
    pub(crate) fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        let mut out = &mut bytes[..];
        out.put_slice(&MAGIC);
        out.put_u128_le(self.cluster.0);
        out.put_u16_le(self.node.0);
        out.put_u128_le(self.disk.0);
        out.put_u32_le(self.boot.0);
        out.put_u8(*self.versions.start());
        let joined_flags = match self.claim_kind() {
            ClaimKind::None | ClaimKind::Joining => 0,
            ClaimKind::Joined => JOINED_FLAG,
            ClaimKind::JoinedAtIndex => READMITTED_FLAGS,
        };
        let details_flag = if self.details.is_some() { DETAILS_FLAG } else { 0 };
        out.put_u8(*self.versions.end() & !JOINED_FLAG | joined_flags | details_flag);
        out.put_u32_le(self.frame_bytes_max);
        bytes
    }

    /// Decodes a hello. Returns `None` for any other bytes.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = bytes.clone();
        if input.len() != HELLO_BYTES || input.split_to(8)[..] != MAGIC {
            return None;
        }
        let (cluster, node) = (input.get_u128_le(), input.get_u16_le());
        let (disk, boot) = (input.get_u128_le(), input.get_u32_le());
        let (oldest_version, newest_version) = (input.get_u8(), input.get_u8());
        let is_readmitted = newest_version & READMITTED_FLAGS == READMITTED_FLAGS;
        let mut flag_mask = if is_readmitted { READMITTED_FLAGS } else { JOINED_FLAG };
        // If even the oldest version is that high, the bit is not a flag. Reject the peer for its
        // version instead of waiting for a frame.
        let has_details = newest_version & DETAILS_FLAG != 0 && oldest_version < DETAILS_FLAG;
        flag_mask |= if has_details { DETAILS_FLAG } else { 0 };
        Some(Self {
            cluster: ClusterId(cluster),
            node: NodeId(node),
            disk: DiskId(disk),
            boot: Boot(boot),
            versions: oldest_version..=newest_version & !flag_mask,
            frame_bytes_max: input.get_u32_le(),
            joined: newest_version & JOINED_FLAG != 0,
            listed_at: is_readmitted.then_some(Index::ZERO),
            details: has_details.then(ClaimDetails::default),
        })
    }

    /// The encoded length.
    pub(crate) const BYTES: u32 = HELLO_BYTES as u32;
}

/// The newest wire version that both ends support.
pub(crate) fn newest_common_version(
    own_versions: &RangeInclusive<u8>,
    peer_versions: &RangeInclusive<u8>,
) -> Option<u8> {
    let newest_version = *own_versions.end().min(peer_versions.end());
    (newest_version >= *own_versions.start().max(peer_versions.start())).then_some(newest_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            cluster: ClusterId(7 << 100),
            node: NodeId(3),
            disk: DiskId(u128::MAX),
            boot: Boot(9),
            versions: 1..=4,
            frame_bytes_max: 1 << 20,
            joined: true,
            listed_at: Some(Index::ZERO),
            details: Some(ClaimDetails::default()),
        }
    }

    #[test]
    fn hello_round_trips() {
        let bytes = Bytes::copy_from_slice(&hello().encode());
        assert_eq!(Hello::decode(&bytes), Some(hello()));
    }

    #[test]
    fn every_claim_survives_the_wire() {
        let disk = hello().disk;
        let standings = [Index::ZERO, Index(9)].map(Standing::Added);
        for standing in standings.into_iter().chain([Standing::Initial, Standing::Joining]) {
            for logs in [vec![], vec![(1, Index(7)), (64, Index(u64::MAX))]] {
                let mut claim = Claim::new(disk, standing);
                claim.logs = logs;
                let sent_hello = hello().with_claim(&claim);
                let mut decoded_hello =
                    Hello::decode(&Bytes::copy_from_slice(&sent_hello.encode())).unwrap();
                decoded_hello.listed_at = decoded_hello.listed_at.and(sent_hello.listed_at);
                let frame =
                    decoded_hello.details.and(sent_hello.details).map(|details| details.encode());
                decoded_hello.details = frame.map(|frame| ClaimDetails::decode(&frame).unwrap());
                assert_eq!(
                    (decoded_hello.claim(), decoded_hello.versions),
                    (claim, hello().versions)
                );
            }
        }
        for frame in [&[][..], &[2], &[0, 1]] {
            assert_eq!(ClaimDetails::decode(frame), None);
        }
    }

    #[test]
    fn truncated_or_padded_hello_is_rejected() {
        let mut bytes = hello().encode().to_vec();
        for length in 0..bytes.len() {
            assert_eq!(Hello::decode(&Bytes::copy_from_slice(&bytes[..length])), None);
        }
        bytes.push(0);
        assert_eq!(Hello::decode(&bytes.into()), None);
    }

    /// Fuzz test: any bytes that decode as a hello re-encode to the same bytes.
    #[test]
    fn any_decoded_hello_reencodes_to_the_same_bytes() {
        let check = |bytes: &[u8]| {
            let bytes = Bytes::copy_from_slice(bytes);
            if let Some(hello) = Hello::decode(&bytes) {
                assert_eq!(hello.encode()[..], bytes);
            }
        };
        let corpus_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src/transport/__fuzz__/hello");
        consensus_core::fuzz::replay(corpus_dir, check);
        bolero::check!(name = "hello").for_each(check);
    }

    #[test]
    fn negotiation_selects_the_newest_common_version() {
        assert_eq!(newest_common_version(&(1..=3), &(2..=5)), Some(3));
        assert_eq!(newest_common_version(&(2..=3), &(1..=2)), Some(2));
        assert_eq!(newest_common_version(&(3..=3), &(1..=2)), None);
        assert_eq!(newest_common_version(&(1..=2), &(3..=9)), None);
    }
}
