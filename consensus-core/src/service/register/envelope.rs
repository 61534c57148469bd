//! The encoding of a proposed write: its value, the call that made it, and the calls that made the
//! preceding writes.

use crate::{
    ClientId, DecodeError, Decoder, Field, NodeId, Sequence, Wire, codec,
    contract::register::Version, util::arena::Arena,
};
use alloc::vec::Vec;
use bytes::Bytes;

/// Identifies the call that wrote a value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The client that made the call.
    pub client: ClientId,
    /// The call's sequence number for that client.
    pub sequence: Sequence,
}

impl Field for Identity {
    fn put(&self, out: &mut Vec<u8>) {
        self.client.put(out);
        self.sequence.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self { client: Field::take(input)?, sequence: Field::take(input)? })
    }
}

/// The value of one version, as it is proposed and stored.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Envelope {
    /// One write.
    Write {
        /// The node that proposed it.
        node: NodeId,
        /// The call that the write executes.
        identity: Identity,
        /// The client's value.
        value: Bytes,
        /// The preceding writes, newest first, as version, node and call. The proposing node's own
        /// writes are omitted, because that node knows their outcome.
        earlier: Vec<(Version, (NodeId, Identity))>,
        /// The first version from which `earlier` is complete.
        since: Version,
    },
}

codec! {
    Envelope version 1 {
        1 since 1 Log => Write { node, identity, value, earlier, since },
    }
}

/// The outcome of a proposal, reconstructed when its proposer did not learn it directly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProposalOutcome {
    /// The proposal was chosen.
    Chosen,
    /// Another value was chosen.
    NotChosen,
    /// Unknown: the newest value's history does not reach back to the proposal.
    Unknown,
}

impl Envelope {
    /// Builds the envelope for the write after `version`. `previous_value` is that version's value, if
    /// known.
    pub(super) fn for_write_after(
        version: Version,
        previous_value: Option<&Bytes>,
        node: NodeId,
        identity: Identity,
        value: Bytes,
        history_len: usize,
    ) -> Self {
        let (mut earlier_writes, mut complete_since) = match previous_value
            .and_then(Self::try_decode)
        {
            Some(Self::Write {
                node: writer,
                identity,
                earlier: mut earlier_writes,
                since: complete_since,
                ..
            }) => {
                if writer != node {
                    earlier_writes.insert(0, (version, (writer, identity)));
                }
                (earlier_writes, complete_since)
            }
            // Before the first write, or after a value that this service did not propose.
            None if previous_value.is_some() || version == Version::ZERO => (Vec::new(), version),
            None => (Vec::new(), version.next()),
        };
        earlier_writes.retain(|(_, (proposer, _))| *proposer != node);
        if earlier_writes.len() > history_len {
            complete_since = complete_since.max(earlier_writes[history_len].0.next());
            earlier_writes.truncate(history_len);
        }
        Self::Write { node, identity, value, earlier: earlier_writes, since: complete_since }
    }

    /// Encodes the envelope into a buffer that need not grow.
    pub(super) fn to_bytes(&self, arena: &mut Arena) -> Bytes {
        /// An upper bound for a node, an identity, a version and two lengths.
        const WRITE_METADATA_BYTES_MAX: usize = 64;
        let Self::Write { value, earlier: earlier_writes, .. } = self;
        arena.encode(|out| {
            out.reserve(value.len() + WRITE_METADATA_BYTES_MAX * (1 + earlier_writes.len()));
            self.encode(out);
        })
    }

    /// The node that proposed `chosen_value`, if this service did.
    pub(super) fn writer(chosen_value: &Bytes) -> Option<NodeId> {
        Self::try_decode(chosen_value).map(|Self::Write { node, .. }| node)
    }

    /// Decodes a value. Returns `None` if this service did not propose it.
    pub(super) fn try_decode(value: &Bytes) -> Option<Self> {
        Wire::decode(value.clone()).ok()
    }

    /// Extracts the client's value from a chosen value.
    #[must_use]
    pub fn payload(chosen_value: &Bytes) -> Bytes {
        match Self::try_decode(chosen_value) {
            Some(Self::Write { value, .. }) => value,
            None => chosen_value.clone(),
        }
    }

    /// Whether this write has the identity `call_identity`.
    fn has_identity(&self, call_identity: Identity) -> bool {
        let Self::Write { identity, .. } = self;
        *identity == call_identity
    }

    /// Whether `chosen_value` is the write of `call_identity`. Also compares the value, because some clients use
    /// the same identity for all their calls.
    pub(super) fn is_write_of(
        chosen_value: &Bytes,
        (call_identity, own_value): (Identity, &Bytes),
    ) -> bool {
        Self::try_decode(chosen_value).is_some_and(|envelope| {
            let Self::Write { value, .. } = &envelope;
            envelope.has_identity(call_identity) && value == own_value
        })
    }

    /// Determines from `newest_value`, the value of `version`, whether `call_identity` was chosen for version
    /// `proposed_version`. If `proposer` is given, only a proposal of that node counts, because some clients
    /// use the same identity for all their calls.
    pub(super) fn proposal_outcome(
        newest_value: &Bytes,
        version: Version,
        proposed_version: Version,
        call_identity: Identity,
        proposer: Option<NodeId>,
    ) -> ProposalOutcome {
        let outcome_for = |node: NodeId, identity: Identity| match identity == call_identity
            && proposer.is_none_or(|proposer| proposer == node)
        {
            true => ProposalOutcome::Chosen,
            false => ProposalOutcome::NotChosen,
        };
        match Self::try_decode(newest_value) {
            Some(Self::Write { node, identity, .. }) if version == proposed_version => {
                outcome_for(node, identity)
            }
            Some(Self::Write { earlier: earlier_writes, since: complete_since, .. })
                if version > proposed_version =>
            {
                match earlier_writes
                    .iter()
                    .find(|(earlier_version, _)| *earlier_version == proposed_version)
                {
                    Some((_, (node, identity))) => outcome_for(*node, *identity),
                    None if proposed_version >= complete_since => ProposalOutcome::NotChosen,
                    None => ProposalOutcome::Unknown,
                }
            }
            None if version == proposed_version => ProposalOutcome::NotChosen,
            _ => ProposalOutcome::Unknown,
        }
    }
}
