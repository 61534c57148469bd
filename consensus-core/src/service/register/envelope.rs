//! The encoding of a proposed write: its value, the call that made it, and the calls that made the
//! preceding writes.

use crate::{
    ClientId, DecodeError, Decoder, Field, NodeId, Sequence, Wire, codec,
    contract::register::Version,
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
        Ok(Self {
            client: Field::take(input)?,
            sequence: Field::take(input)?,
        })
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
    Won,
    /// Another value was chosen.
    Lost,
    /// Unknown: the newest value's history does not reach back to the proposal.
    Forgotten,
}

impl Envelope {
    /// Builds the envelope for the write after `version`. `before` is that version's value, if
    /// known.
    pub(super) fn after(
        version: Version,
        before: Option<&Bytes>,
        node: NodeId,
        identity: Identity,
        value: Bytes,
        history: usize,
    ) -> Self {
        let (mut earlier, mut since) = match before.and_then(Self::open) {
            Some(Self::Write {
                node: writer,
                identity,
                mut earlier,
                since,
                ..
            }) => {
                if writer != node {
                    earlier.insert(0, (version, (writer, identity)));
                }
                (earlier, since)
            }
            // Before the first write, or after a value that this service did not propose.
            None if before.is_some() || version == Version::ZERO => (Vec::new(), version),
            None => (Vec::new(), version.next()),
        };
        earlier.retain(|(_, (proposer, _))| *proposer != node);
        if earlier.len() > history {
            since = since.max(earlier[history].0.next());
            earlier.truncate(history);
        }
        Self::Write {
            node,
            identity,
            value,
            earlier,
            since,
        }
    }

    /// Encodes the envelope into a buffer that need not grow.
    pub(super) fn to_bytes(&self) -> Bytes {
        /// An upper bound for a node, an identity, a version and two lengths.
        const WRITE_BYTES_MAX: usize = 64;
        let Self::Write { value, earlier, .. } = self;
        let mut bytes = Vec::with_capacity(value.len() + WRITE_BYTES_MAX * (1 + earlier.len()));
        self.encode(&mut bytes);
        bytes.into()
    }

    /// The node that proposed `chosen`, if this service did.
    pub(super) fn writer(chosen: &Bytes) -> Option<NodeId> {
        Self::open(chosen).map(|Self::Write { node, .. }| node)
    }

    /// Decodes a value. Returns `None` if this service did not propose it.
    pub(super) fn open(value: &Bytes) -> Option<Self> {
        Wire::decode(value.clone()).ok()
    }

    /// Extracts the client's value from a chosen value.
    #[must_use]
    pub fn payload(chosen: &Bytes) -> Bytes {
        match Self::open(chosen) {
            Some(Self::Write { value, .. }) => value,
            None => chosen.clone(),
        }
    }

    /// Whether this write has the identity `call`.
    fn names(&self, call: Identity) -> bool {
        let Self::Write { identity, .. } = self;
        *identity == call
    }

    /// Whether `chosen` is the write of `call`. Also compares the value, because some clients use
    /// the same identity for all their calls.
    pub(super) fn executes(chosen: &Bytes, (call, own_value): (Identity, &Bytes)) -> bool {
        Self::open(chosen).is_some_and(|envelope| {
            let Self::Write { value, .. } = &envelope;
            envelope.names(call) && value == own_value
        })
    }

    /// Determines from `newest`, the value of `version`, whether `call` was chosen for version
    /// `tried`. If `proposer` is given, only a proposal of that node counts, because some clients
    /// use the same identity for all their calls.
    pub(super) fn proposal_outcome(
        newest: &Bytes,
        version: Version,
        tried: Version,
        call: Identity,
        proposer: Option<NodeId>,
    ) -> ProposalOutcome {
        let outcome_for = |node: NodeId, identity: Identity| match identity == call
            && proposer.is_none_or(|proposer| proposer == node)
        {
            true => ProposalOutcome::Won,
            false => ProposalOutcome::Lost,
        };
        match Self::open(newest) {
            Some(Self::Write { node, identity, .. }) if version == tried => {
                outcome_for(node, identity)
            }
            Some(Self::Write { earlier, since, .. }) if version > tried => {
                match earlier
                    .iter()
                    .find(|(earlier_version, _)| *earlier_version == tried)
                {
                    Some((_, (node, identity))) => outcome_for(*node, *identity),
                    None if tried >= since => ProposalOutcome::Lost,
                    None => ProposalOutcome::Forgotten,
                }
            }
            None if version == tried => ProposalOutcome::Lost,
            _ => ProposalOutcome::Forgotten,
        }
    }
}
