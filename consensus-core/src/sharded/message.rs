//! Messages between machines, and the records that a machine writes, each with the shard that it belongs to.

use crate::{Boot, Class, DecodeError, Decoder, Field, NodeId, Wire, replicated};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// A message between two machines. `G`: the groups' messages, `C`: those of the commit protocol.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message<G, C> {
    /// From one replica of a shard to another.
    Replica {
        /// The shard.
        shard: NodeId,
        /// The message.
        message: replicated::Message<G, C>,
    },
    /// From the node of one shard to the node of another. Dropped by a machine that does not host
    /// the recipient.
    Node {
        /// The shard that sends it.
        from: NodeId,
        /// The incarnation of the sending node.
        run: Boot,
        /// The receiving shard.
        to: NodeId,
        /// The message.
        message: C,
    },
    /// A request from one machine's application to the application that hosts a shard.
    Ask {
        /// The shard.
        shard: NodeId,
        /// The newest incarnation that the sender knows. Any other incarnation ignores the request,
        /// because it could mistake a delayed request for a new one.
        run: Boot,
        /// The request ID, which the reply echoes.
        id: u64,
        /// The request.
        body: Bytes,
    },
    /// The reply to an `Ask`.
    Answer {
        /// The replying shard.
        shard: NodeId,
        /// Its incarnation.
        run: Boot,
        /// The request ID.
        id: u64,
        /// The reply, or `None` if the request named an earlier incarnation.
        body: Option<Bytes>,
    },
    /// A message sent through a third machine, because the direct link may be down. Never contains
    /// a replica's message or another relayed message.
    Relayed {
        /// The machine that sends it.
        from: NodeId,
        /// The recipient. `None` means the host of the shard's node, which the relay may know.
        to: Option<NodeId>,
        /// Whether the sender receives no direct messages from the recipient.
        is_deaf: bool,
        /// The message.
        message: Box<Self>,
    },
}

/// A record of one shard's replica on a machine's disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Record<G, C> {
    /// The shard.
    pub shard: NodeId,
    /// The number of shards. A restart with a different number would map keys to the wrong shards.
    pub shards: u32,
    /// The record.
    pub record: replicated::Record<G, C>,
}

/// The ID of an `Ask` that only finds out whether a shard's host is reachable. It names no
/// incarnation, so the host replies at once with its own. Both messages overtake queued payloads.
pub(super) const ROUTE_PROBE_ID: u64 = u64::MAX;

/// What a [`Message::Answer`] responds to.
pub(super) enum AnswerTo {
    Request { id: u64, body: Option<Bytes> },
    RouteProbe,
}

impl AnswerTo {
    #[inline]
    pub(super) fn decode(id: u64, body: Option<Bytes>) -> Self {
        match (id, body) {
            (ROUTE_PROBE_ID, None) => Self::RouteProbe,
            (id, body) => Self::Request { id, body },
        }
    }
}

const VERSION: u8 = 1;
/// The first byte of a relayed message.
const KIND_RELAYED: u8 = 5;

impl<G: Wire, C: Wire> Wire for Message<G, C> {
    const VERSION: u8 = VERSION;

    fn since(&self) -> u8 {
        VERSION
    }

    fn class(&self) -> Class {
        match self {
            Self::Replica { message, .. } => message.class(),
            Self::Node { message, .. } => message.class(),
            Self::Ask { id: ROUTE_PROBE_ID, .. } | Self::Answer { id: ROUTE_PROBE_ID, .. } => {
                Class::Control
            }
            Self::Ask { .. } | Self::Answer { .. } => Class::Log,
            Self::Relayed { message, .. } => message.class(),
        }
    }

    fn can_wait(&self) -> bool {
        match self {
            Self::Replica { message, .. } => message.can_wait(),
            Self::Node { message, .. } => message.can_wait(),
            Self::Ask { .. } | Self::Answer { .. } => false,
            Self::Relayed { message, .. } => message.can_wait(),
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Replica { message, .. } => message.kind(),
            Self::Node { message, .. } => message.kind(),
            Self::Ask { .. } => "Ask",
            Self::Answer { .. } => "Answer",
            Self::Relayed { message, .. } => message.kind(),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Replica { shard, message } => {
                out.push(1);
                shard.put(out);
                message.encode(out);
            }
            Self::Node { from, run: incarnation, to, message } => {
                out.push(2);
                from.put(out);
                incarnation.put(out);
                to.put(out);
                message.encode(out);
            }
            Self::Ask { shard, run: incarnation, id, body } => {
                out.push(3);
                shard.put(out);
                incarnation.put(out);
                id.put(out);
                body.put(out);
            }
            Self::Answer { shard, run: incarnation, id, body } => {
                out.push(4);
                shard.put(out);
                incarnation.put(out);
                id.put(out);
                body.put(out);
            }
            Self::Relayed { from, to, is_deaf, message } => {
                out.push(KIND_RELAYED);
                from.put(out);
                to.put(out);
                is_deaf.put(out);
                message.encode(out);
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        match input.byte("Message")? {
            1 => Ok(Self::Replica {
                shard: Field::take(&mut input)?,
                message: Wire::decode(input.rest())?,
            }),
            2 => Ok(Self::Node {
                from: Field::take(&mut input)?,
                run: Field::take(&mut input)?,
                to: Field::take(&mut input)?,
                message: C::decode(input.rest())?,
            }),
            3 => {
                let message = Self::Ask {
                    shard: Field::take(&mut input)?,
                    run: Field::take(&mut input)?,
                    id: Field::take(&mut input)?,
                    body: Field::take(&mut input)?,
                };
                input.finish("Ask")?;
                Ok(message)
            }
            4 => {
                let message = Self::Answer {
                    shard: Field::take(&mut input)?,
                    run: Field::take(&mut input)?,
                    id: Field::take(&mut input)?,
                    body: Field::take(&mut input)?,
                };
                input.finish("Answer")?;
                Ok(message)
            }
            KIND_RELAYED => {
                let (from, to) = (Field::take(&mut input)?, Field::take(&mut input)?);
                let is_deaf = Field::take(&mut input)?;
                let inner_bytes = input.rest();
                // Reject nesting, with which a peer could cause unbounded recursion.
                if let Some(kind) =
                    inner_bytes.first().copied().filter(|kind| *kind == KIND_RELAYED)
                {
                    let type_description = "a relayed Message";
                    return Err(DecodeError::UnknownKind { kind, what: type_description });
                }
                Ok(Self::Relayed {
                    from,
                    to,
                    is_deaf,
                    message: Box::new(Self::decode(inner_bytes)?),
                })
            }
            kind => Err(DecodeError::UnknownKind { kind, what: "Message" }),
        }
    }
}

impl<G: Wire, C: Wire> Wire for Record<G, C> {
    const VERSION: u8 = VERSION;

    fn since(&self) -> u8 {
        VERSION
    }

    fn class(&self) -> Class {
        self.record.class()
    }

    fn kind(&self) -> &'static str {
        self.record.kind()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.shard.put(out);
        self.shards.put(out);
        self.record.encode(out);
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(bytes);
        Ok(Self {
            shard: Field::take(&mut input)?,
            shards: Field::take(&mut input)?,
            record: Wire::decode(input.rest())?,
        })
    }
}
