//! Messages between nodes.

use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Ballot, Boot, DecodeError, Decoder, Field, codec,
    contract::register::{Instance, Key, Version},
    wire::put_varint,
};

/// A proposal that an acceptor has accepted for one instance: a numbered proposal in the terms of
/// [Lamport01 §2.2].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Acceptance {
    /// The ballot of the proposal. Each ballot has at most one value.
    pub ballot: Ballot,
    /// The value.
    pub value: Bytes,
}

impl Field for Acceptance {
    fn put(&self, out: &mut Vec<u8>) {
        self.ballot.put(out);
        self.value.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self { ballot: Field::take(input)?, value: Field::take(input)? })
    }
}

/// Unique ID of one round of one read. Responses to an earlier round, or to an earlier incarnation
/// of the node, may predate this round and miss values chosen since.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId {
    /// The incarnation of the reading node.
    pub boot: Boot,
    /// The number of the read within that incarnation.
    pub number: u64,
    /// The round of the read in the lower 32 bits, starting at 1. The upper bits hold a version whose
    /// chosen value the reader knows, or zero.
    pub round: u64,
}

/// What a `Query` or a `Report` is for. [`Message`] cannot grow, so two read numbers that no read
/// has are reserved. Only the conversions below know them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// A round of a read. The reader needs no value of `known_version` or an older one.
    Read { number: u64, round: u32, known_version: u32 },
    /// Asks whether the receiver is sticky. A node that is not echoes it. See
    /// `extensions/sticky.rs`.
    StickyQuestion,
    /// The response of a sticky node to that question.
    StickyConsent,
    /// Shows whether earlier requests were lost. See `flow/resend.rs`.
    LossProbe { probe_number: u64 },
}

const NEGOTIATION_READ_NUMBER: u64 = 0;
const QUESTION_ROUND: u64 = 0;
const CONSENT_ROUND: u64 = 1;
const LOSS_PROBE_READ_NUMBER: u64 = u64::MAX;

impl ReadId {
    pub(crate) const fn new(boot: Boot, purpose: Purpose) -> Self {
        let (number, round) = match purpose {
            Purpose::Read { number, round, known_version } => {
                (number, (known_version as u64) << 32 | round as u64)
            }
            Purpose::StickyQuestion => (NEGOTIATION_READ_NUMBER, QUESTION_ROUND),
            Purpose::StickyConsent => (NEGOTIATION_READ_NUMBER, CONSENT_ROUND),
            Purpose::LossProbe { probe_number } => (LOSS_PROBE_READ_NUMBER, probe_number),
        };
        Self { boot, number, round }
    }

    pub(crate) const fn purpose(self) -> Purpose {
        match (self.number, self.round) {
            (NEGOTIATION_READ_NUMBER, CONSENT_ROUND) => Purpose::StickyConsent,
            (NEGOTIATION_READ_NUMBER, _) => Purpose::StickyQuestion,
            (LOSS_PROBE_READ_NUMBER, probe_number) => Purpose::LossProbe { probe_number },
            (number, round) => {
                Purpose::Read { number, round: round as u32, known_version: (round >> 32) as u32 }
            }
        }
    }
}

impl Field for ReadId {
    fn put(&self, out: &mut Vec<u8>) {
        self.boot.put(out);
        put_varint(self.number, out);
        put_varint(self.round, out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            boot: Field::take(input)?,
            number: input.varint("read")?,
            round: input.varint("round of a read")?,
        })
    }
}

/// A message of the Synod protocol or of a read. Any message may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// Phase 1a, from a proposer to acceptors: requests a promise to reject all ballots below
    /// `ballot`.
    Prepare {
        /// The instance to decide.
        instance: Instance,
        /// A ballot that the sender owns.
        ballot: Ballot,
    },
    /// Phase 1b, sent once the promise is durable: the acceptor rejects all ballots below `ballot`
    /// from now on, and `accepted` is its highest acceptance so far.
    Promise {
        /// The instance to decide.
        instance: Instance,
        /// The promised ballot.
        ballot: Ballot,
        /// The acceptance of the highest ballot below `ballot`, if there is one.
        accepted: Option<Acceptance>,
    },
    /// Phase 2a, from a proposer that has promises from a phase 1 quorum, or owns round 0.
    Accept {
        /// The instance to decide.
        instance: Instance,
        /// The ballot that was promised.
        ballot: Ballot,
        /// The value of the highest acceptance in the promises, or else the proposer's own value.
        value: Bytes,
    },
    /// Phase 2b, sent once the acceptance is durable.
    Accepted {
        /// The instance to decide.
        instance: Instance,
        /// The accepted ballot.
        ballot: Ballot,
    },
    /// From an acceptor that has promised a higher ballot. The proposer need not wait for a
    /// timeout, and learns which ballot to exceed. The message does not bind the sender.
    Reject {
        /// The instance to decide.
        instance: Instance,
        /// The rejected ballot.
        ballot: Ballot,
        /// The ballot that the sender has promised.
        promised: Ballot,
    },
    /// From any node that knows the outcome: the value of `ballot` is chosen, because a phase 2
    /// quorum has durably accepted it.
    Chosen {
        /// The decided instance.
        instance: Instance,
        /// A ballot with the chosen value: the one that the quorum accepted, or a higher one.
        ballot: Ballot,
        /// The value. Omitted if the receiver was sent the `Accept` of this exact ballot.
        value: Option<Bytes>,
    },
    /// From a node that participates in a newer version of the key. The proposer of that version
    /// knew that this version was chosen, so nothing is left to decide.
    Superseded {
        /// The instance of the request.
        instance: Instance,
        /// The newest version in which the sender participates.
        by: Version,
    },
    /// From a reader: requests the acceptor's newest acceptance for `key`.
    Query {
        /// The register.
        key: Key,
        /// The ID of the read round.
        read: ReadId,
    },
    /// The response to [`Message::Query`], sent once the reported state is durable.
    Report {
        /// The register.
        key: Key,
        /// The ID of the read round.
        read: ReadId,
        /// The newest version in which the sender participates. A reader may conclude that the
        /// previous version is chosen.
        version: Version,
        /// The sender's acceptance of its newest accepted version. Omitted if `read` says that the
        /// reader knows that version or a newer one.
        accepted: Option<(Version, Acceptance)>,
        /// Whether the sender knows that the value in `accepted` is chosen.
        chosen: bool,
    },
}

// All messages share one class: none is more urgent than the others, and a batch to one peer can
// then be sent in a single write.
codec! {
    Message version 1 {
        1 since 1 Log => Prepare { instance, ballot },
        2 since 1 Log => Promise { instance, ballot, accepted },
        3 since 1 Log => Accept { instance, ballot, value },
        4 since 1 Log => Accepted { instance, ballot },
        5 since 1 Log => Reject { instance, ballot, promised },
        6 since 1 Log => Chosen { instance, ballot, value },
        7 since 1 Log => Superseded { instance, by },
        8 since 1 Log => Query { key, read },
        9 since 1 Log => Report { key, read, version, accepted, chosen },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of other releases rely on these numbers.
    #[test]
    fn each_purpose_keeps_its_numbers_on_the_wire() {
        for (purpose, number, round) in [
            (Purpose::Read { number: 1, round: 1, known_version: 0 }, 1, 1),
            (Purpose::Read { number: 1, round: 2, known_version: 3 }, 1, 0x3_0000_0002),
            (Purpose::StickyQuestion, 0, 0),
            (Purpose::StickyConsent, 0, 1),
            (Purpose::LossProbe { probe_number: 7 }, u64::MAX, 7),
        ] {
            let read_id = ReadId { boot: Boot(3), number, round };
            assert_eq!(ReadId::new(Boot(3), purpose), read_id);
            assert_eq!(read_id.purpose(), purpose);
        }
    }
}
