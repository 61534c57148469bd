//! The messages between nodes.

use alloc::boxed::Box;
use consensus_core::{
    Boot, Index, codec,
    contract::replicated_log::{Manifest, Membership},
    log::Run,
    rest,
};
use core::fmt;

/// A message between nodes. Every message carries a term, which the receiver checks first, in one
/// place for all messages [Ongaro14 §3.3].
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Message {
    /// A candidate requests a vote or, in a pre-vote, asks whether it would get one. The receiver
    /// only responds.
    RequestVote {
        /// The term of the election. In a pre-vote, the candidate's next term.
        term: u64,
        /// The last index of the candidate's log.
        last: Index,
        /// The term of that entry.
        last_term: u64,
        /// Whether this is a pre-vote, which changes no node's term or vote [Ongaro14 §9.6].
        pre: bool,
        /// Set for a leadership transfer, so that nodes that still hear from the leader do not
        /// ignore the candidate [Ongaro14 §4.2.3].
        transfer: bool,
    },
    /// The response to `RequestVote`. A vote binds the voter for the whole term; a pre-vote does
    /// not. A rejected pre-vote carries the voter's own term, so that a candidate that is behind
    /// learns it.
    Vote {
        /// The term of the vote, or the voter's own term in a rejection.
        term: u64,
        /// Whether the vote is granted.
        granted: bool,
        /// Whether this responds to a pre-vote.
        pre: bool,
    },
    /// The leader replicates entries. If the entry before `run` matches, the receiver's whole log
    /// up to that entry matches the leader's (log matching).
    Append {
        /// The leader's term.
        term: u64,
        /// The entries, with the index and term of the preceding entry.
        run: Run,
        /// The leader's commit index.
        commit: Index,
    },
    /// The sender's log matches the leader's up to `matched`, and is durable up to there.
    #[doc(alias = "AppendResponse")]
    Appended {
        /// The leader's term.
        term: u64,
        /// The last matching index.
        matched: Index,
    },
    /// Rejects an append whose preceding entry is missing or has a different term.
    Conflict {
        /// The follower's term.
        term: u64,
        /// The index of that preceding entry.
        asked: Index,
        /// The highest index at which the logs may match.
        hint: Index,
        /// The term of the follower's entry at `hint`.
        hint_term: u64,
    },
    /// The leader's heartbeat. Rounds are numbered, so that a read is confirmed only by a round
    /// that began after it arrived [Ongaro14 §6.4].
    Heartbeat {
        /// The leader's term.
        term: u64,
        /// The leader's commit index.
        commit: Index,
        /// The round number. The highest bit is the leader's offer to [quiesce](crate#quiescence).
        round: u64,
    },
    /// The response to a heartbeat. Also sent with round 0 by a follower that has unquiesced, or
    /// whose term differs from the leader's.
    #[doc(alias = "HeartbeatResponse")]
    Heard {
        /// The leader's term.
        term: u64,
        /// The round number. The second highest bit accepts that round's offer to quiesce.
        round: u64,
    },
    /// Announces the commit index when the leader has no entries to send. Needs no response,
    /// because the next heartbeat repeats it.
    Commit {
        /// The leader's term.
        term: u64,
        /// The leader's commit index.
        commit: Index,
    },
    /// The follower needs entries that the leader has compacted. The drivers transfer the snapshot
    /// itself out of band.
    InstallSnapshot {
        /// The leader's term.
        term: u64,
        /// The snapshot's manifest.
        manifest: Box<Manifest>,
    },
    /// Tells the target to start an election immediately [Ongaro14 §3.10]. Valid only for the term
    /// and log that it names.
    TimeoutNow {
        /// The leader's term.
        term: u64,
        /// The target ignores the message unless it has this index. It is the leader's last index
        /// or, if the leader was removed, the last index that the target acknowledged.
        last: Index,
    },
    /// A non-leader requests the index that it must apply before serving its reads [Ongaro14 §6.4].
    /// Requests are numbered per incarnation, so that a response to an earlier incarnation confirms
    /// nothing.
    ReadIndex {
        /// The term of the addressed leader.
        term: u64,
        /// The requester's incarnation.
        boot: Boot,
        /// The request number within that incarnation.
        number: u64,
    },
    /// The response to `ReadIndex`. A quorum or the lease confirmed the sender's leadership after
    /// the request arrived, so `index` covers everything committed before the request. Also answers
    /// that incarnation's earlier requests.
    ReadIndexed {
        /// The leader's term.
        term: u64,
        /// The requester's incarnation.
        boot: Boot,
        /// The request number.
        number: u64,
        /// The index that the requester must apply before reading.
        index: Index,
    },
    /// Notifies a campaigning node that it has been removed by a committed entry that its log
    /// lacks. No leader replicates to it any more, so it would otherwise campaign forever
    /// [Ongaro14 §4.2.3].
    Removed {
        /// The sender's term.
        term: u64,
        /// The index of the membership entry.
        index: Index,
        /// The membership.
        members: Box<Membership>,
    },
}

codec! {
    Message version 1 {
        1 since 1 Control => RequestVote { term, last, last_term, pre, transfer },
        2 since 1 Control => Vote { term, granted, pre },
        3 since 1 Log => Append { term, run, commit },
        4 since 1 Log => Appended { term, matched },
        5 since 1 Log => Conflict { term, asked, hint, hint_term },
        6 since 1 Control => Heartbeat { term, commit, round },
        7 since 1 Control => Heard { term, round },
        8 since 1 Control => InstallSnapshot { term, manifest },
        9 since 1 Control => TimeoutNow { term, last },
        10 since 1 Log can_wait => Commit { term, commit },
        11 since 1 Control => ReadIndex { term, boot, number },
        12 since 1 Control => ReadIndexed { term, boot, number, index },
        13 since 1 Control => Removed { term, index, members },
    }
}

/// The round of [`HeartbeatResponse::Unprompted`]. Heartbeat rounds start at 1.
pub(crate) const UNPROMPTED_ROUND: u64 = 0;

/// What the round of a [`Message::Heartbeat`] means.
#[derive(Clone, Copy)]
pub(crate) enum Heartbeat {
    Plain(u64),
    OffersQuiescence(u64),
}

impl Heartbeat {
    pub(crate) const fn decode(bits: u64) -> Self {
        let round = rest::number(bits);
        if rest::is_offer(bits) { Self::OffersQuiescence(round) } else { Self::Plain(round) }
    }
}

/// What the round of a [`Message::Heard`] means.
#[derive(Clone, Copy)]
pub(crate) enum HeartbeatResponse {
    Plain(u64),
    AcceptsQuiescence(u64),
    /// Responds to no round: the sender has woken up, or tells a stale node the term.
    Unprompted,
}

impl HeartbeatResponse {
    pub(crate) const fn decode(bits: u64) -> Self {
        match rest::number(bits) {
            _ if bits == UNPROMPTED_ROUND => Self::Unprompted,
            round if rest::is_acceptance(bits) => Self::AcceptsQuiescence(round),
            round => Self::Plain(round),
        }
    }
}

/// Like the derived implementation, but shows the quiescence bits of a round separately.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        macro_rules! plain {
            ($($variant:ident { $($field:ident),* })*) => {
                match self {
                    Self::Heartbeat { term, commit, round } if rest::is_offer(*round) => f
                        .debug_struct("Heartbeat")
                        .field("term", term)
                        .field("commit", commit)
                        .field("round", &rest::number(*round))
                        .field("rest", &format_args!("offered"))
                        .finish(),
                    Self::Heard { term, round } if rest::is_acceptance(*round) => f
                        .debug_struct("Heard")
                        .field("term", term)
                        .field("round", &rest::number(*round))
                        .field("rest", &format_args!("accepted"))
                        .finish(),
                    $(Self::$variant { $($field),* } => f
                        .debug_struct(stringify!($variant))
                        $(.field(stringify!($field), $field))*
                        .finish(),)*
                }
            };
        }
        plain! {
            RequestVote { term, last, last_term, pre, transfer }
            Vote { term, granted, pre }
            Append { term, run, commit }
            Appended { term, matched }
            Conflict { term, asked, hint, hint_term }
            Heartbeat { term, commit, round }
            Heard { term, round }
            Commit { term, commit }
            InstallSnapshot { term, manifest }
            TimeoutNow { term, last }
            ReadIndex { term, boot, number }
            ReadIndexed { term, boot, number, index }
            Removed { term, index, members }
        }
    }
}

impl Message {
    /// Whether `earlier_message` only announces a commit index, which this message announces too.
    pub(crate) fn repeats_commit(&self, earlier_message: &Self) -> bool {
        let (term, announced_commit) = match self {
            // A follower commits no further than the append's last entry.
            Self::Append { term, run, commit } => (term, run.last().min(*commit)),
            Self::Commit { term, commit } => (term, *commit),
            _ => return false,
        };
        matches!(earlier_message, Self::Commit { term: earlier_term, commit } if earlier_term == term && *commit <= announced_commit)
    }

    /// The sender's term. For a pre-vote request, the proposed term, which the sender has not
    /// entered.
    #[inline]
    #[must_use]
    pub const fn term(&self) -> u64 {
        match self {
            Self::RequestVote { term, .. }
            | Self::Vote { term, .. }
            | Self::Append { term, .. }
            | Self::Appended { term, .. }
            | Self::Conflict { term, .. }
            | Self::Heartbeat { term, .. }
            | Self::Heard { term, .. }
            | Self::Commit { term, .. }
            | Self::InstallSnapshot { term, .. }
            | Self::TimeoutNow { term, .. }
            | Self::ReadIndex { term, .. }
            | Self::ReadIndexed { term, .. }
            | Self::Removed { term, .. } => *term,
        }
    }
}
