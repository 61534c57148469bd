//! The messages between machines and the records of a machine, each tagged with the component that
//! it belongs to.

use super::relay::Envelope;
use crate::{
    Boot, Class, DecodeError, Decoder, Epoch, Field, Index, Wire,
    contract::replicated_log::{Manifest, Membership, SnapshotId},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// A message of the group, `G`, or of the outer protocol, `O`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message<G, O> {
    /// From one replica to another.
    Group(G),
    /// From one machine's own node to another's.
    Own(O),
    /// From a machine's own node to the hosted node. Dropped by a machine that is not the host.
    ToHosted(O),
    /// From the hosted node to a machine's own node.
    FromHosted {
        /// The sending incarnation.
        run: Boot,
        /// The outer protocol's message.
        message: O,
    },
    /// Part of a snapshot of the hosted node's disk, from the leader to a replica that is far
    /// behind. If the manifest's index is zero, `part` is instead an envelope with which machines
    /// relay messages around a broken link.
    Snapshot {
        /// The snapshot's manifest, including the last entry of the group's log that it covers.
        manifest: Box<Manifest>,
        /// The byte offset of this part.
        at: u64,
        /// The part.
        part: Bytes,
    },
    /// Acknowledges the bytes before `at`, and requests the next part.
    SnapshotWanted {
        /// The snapshot.
        id: SnapshotId,
        /// The number of bytes received.
        at: u64,
    },
}

/// What the part of a [`Message::Snapshot`] means, unless it is an [envelope](Message::envelope).
#[derive(Clone, Copy)]
pub(super) enum SnapshotPart<'a> {
    Data(&'a [u8]),
    /// Asks how many bytes have arrived.
    Inquiry,
}

impl<'a> SnapshotPart<'a> {
    pub(super) const fn decode(part: &'a [u8]) -> Self {
        if part.is_empty() { Self::Inquiry } else { Self::Data(part) }
    }
}

/// A record of the group's replica, `G`, of the machine's own node, `O`, or of the machine itself.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Record<G, O> {
    /// A record of the replica.
    Group(G),
    /// A record of the machine's own node.
    Own(O),
    /// A snapshot of the hosted node's disk, as of some entry of the group's log. A large one spans
    /// several records.
    Snapshot {
        /// The snapshot's manifest. Its index is zero if another part follows.
        manifest: Box<Manifest>,
        /// The snapshot's bytes, or the next part of them.
        state: Bytes,
    },
}

impl<G, O> Message<G, O> {
    /// Whether this is a message of the outer protocol.
    pub(super) const fn is_outer(&self) -> bool {
        matches!(self, Self::Own(_) | Self::ToHosted(_) | Self::FromHosted { .. })
    }

    /// Wraps a [relay](super::relay) envelope. This enum cannot gain a variant, and releases without
    /// relaying ignore a part of a snapshot that covers no entry.
    pub(super) fn from_envelope(envelope: Bytes) -> Self {
        let manifest = Box::new(Manifest {
            id: SnapshotId(0),
            index: Index::ZERO,
            epoch: Epoch::ZERO,
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        });
        Self::Snapshot { manifest, at: 0, part: envelope }
    }

    /// The inverse of [`Self::from_envelope`].
    pub(super) fn envelope(&self) -> Option<&Bytes> {
        match self {
            Self::Snapshot { manifest, part, .. } if manifest.index == Index::ZERO => Some(part),
            _ => None,
        }
    }

    /// Whether both messages belong to the group, and `supersedes_in_group` holds for them. See
    /// [`Algorithm::supersedes`](crate::Algorithm::supersedes).
    pub(crate) fn supersedes(
        &self,
        delayed_message: &Self,
        supersedes_in_group: fn(&G, &G) -> bool,
    ) -> bool {
        matches!((self, delayed_message), (Self::Group(newer_message), Self::Group(delayed_message)) if supersedes_in_group(newer_message, delayed_message))
    }
}

const VERSION: u8 = 1;

impl<G: Wire, O: Wire> Wire for Message<G, O> {
    const VERSION: u8 = VERSION;

    fn since(&self) -> u8 {
        VERSION
    }

    fn class(&self) -> Class {
        match self {
            Self::Group(message) => message.class(),
            Self::Own(message) | Self::ToHosted(message) | Self::FromHosted { message, .. } => {
                message.class()
            }
            Self::Snapshot { part, .. } if self.envelope().is_some() => {
                Envelope::decode(part.clone()).map_or(Class::Log, |envelope| envelope.class())
            }
            Self::Snapshot { .. } | Self::SnapshotWanted { .. } => Class::Bulk,
        }
    }

    fn can_wait(&self) -> bool {
        match self {
            Self::Group(message) => message.can_wait(),
            Self::Own(message) | Self::ToHosted(message) | Self::FromHosted { message, .. } => {
                message.can_wait()
            }
            Self::Snapshot { .. } | Self::SnapshotWanted { .. } => false,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Group(message) => message.kind(),
            Self::Own(message) | Self::ToHosted(message) | Self::FromHosted { message, .. } => {
                message.kind()
            }
            Self::Snapshot { .. } if self.envelope().is_some() => "Relay",
            Self::Snapshot { .. } => "Snapshot",
            Self::SnapshotWanted { .. } => "SnapshotWanted",
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Group(message) => {
                out.push(1);
                message.encode(out);
            }
            Self::Own(message) => {
                out.push(2);
                message.encode(out);
            }
            Self::ToHosted(message) => {
                out.push(3);
                message.encode(out);
            }
            Self::FromHosted { run: incarnation, message } => {
                out.push(4);
                incarnation.put(out);
                message.encode(out);
            }
            Self::Snapshot { manifest, at: offset, part } => {
                out.push(5);
                manifest.put(out);
                offset.put(out);
                part.put(out);
            }
            Self::SnapshotWanted { id, at: offset } => {
                out.push(6);
                id.put(out);
                offset.put(out);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        match input.byte("Message")? {
            1 => G::decode(input.rest()).map(Self::Group),
            2 => O::decode(input.rest()).map(Self::Own),
            3 => O::decode(input.rest()).map(Self::ToHosted),
            4 => Ok(Self::FromHosted {
                run: Field::take(&mut input)?,
                message: O::decode(input.rest())?,
            }),
            5 => {
                let message = Self::Snapshot {
                    manifest: Box::new(Field::take(&mut input)?),
                    at: Field::take(&mut input)?,
                    part: Field::take(&mut input)?,
                };
                input.finish("Snapshot")?;
                // Fail here, where the transport counts malformed messages.
                if let Some(envelope) = message.envelope() {
                    Envelope::decode(envelope.clone())?;
                }
                Ok(message)
            }
            6 => {
                let message = Self::SnapshotWanted {
                    id: Field::take(&mut input)?,
                    at: Field::take(&mut input)?,
                };
                input.finish("SnapshotWanted")?;
                Ok(message)
            }
            kind => Err(DecodeError::UnknownKind { kind, what: "Message" }),
        }
    }
}

impl<G: Wire, O: Wire> Wire for Record<G, O> {
    const VERSION: u8 = VERSION;

    fn since(&self) -> u8 {
        VERSION
    }

    fn class(&self) -> Class {
        match self {
            Self::Group(record) => record.class(),
            Self::Own(record) => record.class(),
            Self::Snapshot { .. } => Class::Bulk,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Group(record) => record.kind(),
            Self::Own(record) => record.kind(),
            Self::Snapshot { .. } => "Snapshot",
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Group(record) => {
                out.push(1);
                record.encode(out);
            }
            Self::Own(record) => {
                out.push(2);
                record.encode(out);
            }
            Self::Snapshot { manifest, state } => {
                out.push(3);
                manifest.put(out);
                state.put(out);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        match input.byte("Record")? {
            1 => G::decode(input.rest()).map(Self::Group),
            2 => O::decode(input.rest()).map(Self::Own),
            3 => {
                let record = Self::Snapshot {
                    manifest: Box::new(Field::take(&mut input)?),
                    state: Field::take(&mut input)?,
                };
                input.finish("Snapshot")?;
                Ok(record)
            }
            kind => Err(DecodeError::UnknownKind { kind, what: "Record" }),
        }
    }
}
