//! The messages between nodes.

use crate::extensions::settings_check;
use alloc::{boxed::Box, vec::Vec};
use consensus_core::{Ballot, DecodeError, Decoder, Field, Index, codec, log::Run, rest};
use core::{cmp::Ordering, fmt};

/// A message between a leader or candidate and another node. The last five variants pass between
/// any two nodes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Message {
    /// Phase 1a, once for the whole log [Lamport01 §3]. The candidate asks for the values accepted
    /// after slot `after`. Earlier slots are known to it, or were already reported by this
    /// acceptor.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The report starts after this slot.
        after: Index,
        /// In a leadership transfer, the ballot of the old leader, which has given up its lease.
        /// Otherwise zero.
        released: Ballot,
    },
    /// Phase 1b: the sender will accept nothing below `ballot`, and reports the values that it has
    /// accepted. The promise counts once all pages have arrived.
    Promise {
        /// The ballot promised.
        ballot: Ballot,
        /// One page of accepted values.
        page: Box<Page>,
    },
    /// Phase 1b from an acceptor that has compacted some requested slots. They are chosen, and a
    /// snapshot that covers them is sent out of band. The promise counts only after the snapshot
    /// has arrived.
    Trimmed {
        /// The ballot promised.
        ballot: Ballot,
        /// The snapshot's last slot.
        through: Index,
    },
    /// Rejects a request whose ballot is too low.
    Reject {
        /// The rejected ballot.
        ballot: Ballot,
        /// The ballot that the acceptor has promised.
        promised: Ballot,
    },
    /// Phase 2a: the leader proposes entries. The receiver may conclude that no other value was
    /// chosen in these slots under a lower ballot.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// The entries. Their epoch is the ballot that first proposed them.
        run: Run,
        /// The leader knows all slots up to this one to be chosen.
        chosen: Index,
    },
    /// Phase 2b: the sender has durably accepted these slots under `ballot`.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The first slot.
        first: Index,
        /// The last slot.
        last: Index,
    },
    /// Announces the leader's chosen index when no `Accept` is available to carry it. The receiver
    /// learns only the values that it accepted under this ballot; its other slots may hold
    /// different values.
    Decide {
        /// The leader's ballot.
        ballot: Ballot,
        /// The last chosen slot.
        chosen: Index,
    },
    /// The leader asks whether its ballot is still the highest promised, for a read or a lease.
    Confirm {
        /// The leader's ballot.
        ballot: Ballot,
        /// The round number.
        round: u64,
        /// The requested lease duration in nanoseconds, or zero for none.
        lease: u64,
    },
    /// The response to `Confirm`: the sender has promised no higher ballot.
    Confirmed {
        /// The leader's ballot.
        ballot: Ballot,
        /// The round number.
        round: u64,
        /// Whether the sender granted the lease, and so will promise no other node's ballot until
        /// it expires.
        granted: bool,
    },
    /// Transfers leadership to the receiver, which campaigns immediately.
    Succeed {
        /// The leader's ballot.
        ballot: Ballot,
    },
    /// A liveness probe, sent by every node to every other node in each round.
    Heartbeat {
        /// The lowest 40 bits are the sender's round number. The other bits hold the sender's
        /// quorum sizes and α, and a leader's [offer to quiesce](consensus_core::rest).
        round: u64,
    },
    /// The response to a heartbeat. It shows that the link works in both directions.
    #[doc(alias = "HeartbeatResponse")]
    Alive {
        /// The round of the heartbeat. A follower may also use it to
        /// [accept quiescence](consensus_core::rest).
        round: u64,
        /// The highest ballot that the sender has promised.
        promised: Ballot,
        /// The sender's own ballot if it leads and reaches a quorum, or the leader's ballot if the
        /// sender recently heard that directly from the leader. Otherwise zero.
        leader: Ballot,
        /// The sender knows all slots up to this one to be chosen.
        chosen: Index,
    },
    /// A replica requests chosen entries that it lacks. An empty range probes for a lost
    /// response: it gets an empty `Learn`, and a leader also repeats its chosen index. A candidate
    /// requests the slots of a lost `Promise` in the same way.
    Fetch {
        /// The replica has all slots up to this one.
        after: Index,
        /// The last slot requested.
        through: Index,
    },
    /// Chosen entries, in order.
    Learn {
        /// The entries.
        runs: Vec<Run>,
        /// The sender knows all slots up to this one to be chosen.
        chosen: Index,
    },
    /// The requested slots have been compacted. The drivers transfer a snapshot that covers them
    /// out of band.
    SnapshotSent {
        /// The snapshot's last slot.
        through: Index,
    },
}

/// What the round of a [`Message::Heartbeat`] means.
#[derive(Clone, Copy)]
pub(crate) enum Heartbeat {
    Plain(u64),
    OffersQuiescence(u64),
}

impl Heartbeat {
    pub(crate) const fn decode(bits: u64) -> Self {
        let round = settings_check::round_number(bits);
        if rest::is_offer(bits) { Self::OffersQuiescence(round) } else { Self::Plain(round) }
    }
}

/// What the round of a [`Message::Alive`] means.
#[derive(Clone, Copy)]
pub(crate) enum HeartbeatResponse {
    Plain(u64),
    AcceptsQuiescence(u64),
}

impl HeartbeatResponse {
    pub(crate) const fn decode(bits: u64) -> Self {
        match settings_check::round_number(bits) {
            round if rest::is_acceptance(bits) => Self::AcceptsQuiescence(round),
            round => Self::Plain(round),
        }
    }
}

/// What a [`Message::Fetch`] asks for.
pub(crate) enum FetchPurpose {
    ChosenEntries,
    /// The promised candidate asks for a page of the promise again.
    LostPage,
    LossProbe,
    /// No log is this long, and the next index would overflow.
    Invalid,
}

impl FetchPurpose {
    /// `is_page_missing`: the sender was probed for a page of a promise that ends at `through`.
    pub(crate) fn decode(after: Index, through: Index, is_page_missing: bool) -> Self {
        match after.cmp(&through) {
            _ if after == Index(u64::MAX) => Self::Invalid,
            Ordering::Equal => Self::LossProbe,
            Ordering::Less if is_page_missing => Self::LostPage,
            Ordering::Less | Ordering::Greater => Self::ChosenEntries,
        }
    }
}

/// Like the derived implementation, but strips the extra bits from round numbers.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        macro_rules! debug_variants {
            ($($variant:ident { $($field:ident),* })*) => {
                match self {
                    Self::Heartbeat { round } => {
                        let mut debug_struct = f.debug_struct("Heartbeat");
                        debug_struct.field("round", &settings_check::round_number(*round));
                        if rest::is_offer(*round) {
                            debug_struct.field("rest", &format_args!("offered"));
                        }
                        debug_struct.finish()
                    }
                    Self::Alive { round, promised, leader, chosen }
                        if rest::is_acceptance(*round) =>
                    {
                        f.debug_struct("Alive")
                            .field("round", &settings_check::round_number(*round))
                            .field("promised", promised)
                            .field("leader", leader)
                            .field("chosen", chosen)
                            .field("rest", &format_args!("accepted"))
                            .finish()
                    }
                    $(Self::$variant { $($field),* } => f
                        .debug_struct(stringify!($variant))
                        $(.field(stringify!($field), $field))*
                        .finish(),)*
                }
            };
        }
        debug_variants! {
            Prepare { ballot, after, released }
            Promise { ballot, page }
            Trimmed { ballot, through }
            Reject { ballot, promised }
            Accept { ballot, run, chosen }
            Accepted { ballot, first, last }
            Decide { ballot, chosen }
            Confirm { ballot, round, lease }
            Confirmed { ballot, round, granted }
            Succeed { ballot }
            Alive { round, promised, leader, chosen }
            Fetch { after, through }
            Learn { runs, chosen }
            SnapshotSent { through }
        }
    }
}

impl Message {
    /// Whether `earlier_message` only announces chosen slots, which this message announces too.
    pub(crate) fn repeats_decision(&self, earlier_message: &Self) -> bool {
        let (Self::Accept { ballot, chosen, .. } | Self::Decide { ballot, chosen }) = self else {
            return false;
        };
        matches!(earlier_message, Self::Decide { ballot: earlier_ballot, chosen: earlier_chosen } if earlier_ballot == ballot && earlier_chosen <= chosen)
    }

    /// The sender's ballot, if only a leader sends this kind of message.
    #[inline]
    pub(crate) const fn leader_ballot(&self) -> Option<Ballot> {
        match self {
            Self::Accept { ballot, .. }
            | Self::Decide { ballot, .. }
            | Self::Confirm { ballot, .. }
            | Self::Succeed { ballot } => Some(*ballot),
            Self::Prepare { .. }
            | Self::Promise { .. }
            | Self::Trimmed { .. }
            | Self::Reject { .. }
            | Self::Accepted { .. }
            | Self::Confirmed { .. }
            | Self::Heartbeat { .. }
            | Self::Alive { .. }
            | Self::Fetch { .. }
            | Self::Learn { .. }
            | Self::SnapshotSent { .. } => None,
        }
    }
}

/// The values that an acceptor has accepted in a range of slots.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Page {
    /// The range starts after this slot.
    pub after: Index,
    /// The last slot of the range.
    pub through: Index,
    /// Whether this is the last page: nothing was accepted after the range.
    pub last: bool,
    /// The acceptor knows all slots up to this one to be chosen, and reports the chosen values for
    /// them.
    pub chosen: Index,
    /// The entries in slot order, each run with the ballot under which it was last accepted.
    pub accepted: Vec<(Ballot, Run)>,
}

impl Page {
    /// A page of no slots that is not the last. It needs no decoding: like any other page, it shows
    /// the candidate whether the slots up to `after` have arrived.
    pub(crate) const fn loss_probe(after: Index, chosen: Index) -> Self {
        Self { after, through: after, last: false, chosen, accepted: Vec::new() }
    }
}

impl Field for Page {
    fn put(&self, out: &mut Vec<u8>) {
        self.after.put(out);
        self.through.put(out);
        self.last.put(out);
        self.chosen.put(out);
        self.accepted.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            after: Field::take(input)?,
            through: Field::take(input)?,
            last: Field::take(input)?,
            chosen: Field::take(input)?,
            accepted: Field::take(input)?,
        })
    }
}

codec! {
    Message version 1 {
        1 since 1 Control => Prepare { ballot, after, released },
        2 since 1 Log => Promise { ballot, page },
        3 since 1 Control => Trimmed { ballot, through },
        4 since 1 Control => Reject { ballot, promised },
        5 since 1 Log => Accept { ballot, run, chosen },
        6 since 1 Log => Accepted { ballot, first, last },
        7 since 1 Log can_wait => Decide { ballot, chosen },
        8 since 1 Control => Confirm { ballot, round, lease },
        9 since 1 Control => Confirmed { ballot, round, granted },
        10 since 1 Control => Succeed { ballot },
        11 since 1 Control => Heartbeat { round },
        12 since 1 Control => Alive { round, promised, leader, chosen },
        13 since 1 Control => Fetch { after, through },
        14 since 1 Log => Learn { runs, chosen },
        15 since 1 Control => SnapshotSent { through },
    }
}
