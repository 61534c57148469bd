//! Configuration, validated when it is made.

use alloc::{format, string::String, vec::Vec};
use consensus_core::{
    DecodeError, Decoder, Field, Members, NodeId, contract::atomic_commit::Outcome,
    service::atomic_commit::Limits,
};
use core::{ops::RangeInclusive, time::Duration};

/// What a coordinator answers to a participant about a transaction that it has no record of. It
/// belongs to the transaction: its coordinator and all its participants apply the same one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Presumption {
    /// It was aborted \[Mohan86\]: aborts are neither forced nor acknowledged.
    Abort,
    /// It was committed \[Mohan86\]: the participants are logged before they are asked, so that a crash
    /// can be distinguished from a commit; commits are not acknowledged.
    Commit,
    /// Nothing: every outcome is forced and acknowledged, and a read-only participant is treated like
    /// any other. A transaction without a record was never decided, and is aborted.
    Nothing,
}

impl Presumption {
    /// The answer about a transaction without a record.
    #[must_use]
    pub const fn presumed(self) -> Outcome {
        match self {
            Self::Commit => Outcome::Commit,
            Self::Abort | Self::Nothing => Outcome::Abort,
        }
    }

    /// Whether participants acknowledge `outcome`. They do if it is not the presumed one: the
    /// coordinator must not forget it before.
    #[must_use]
    pub const fn acknowledges(self, outcome: Outcome) -> bool {
        !matches!(
            (self, outcome),
            (Self::Abort, Outcome::Abort) | (Self::Commit, Outcome::Commit)
        )
    }
}

impl Field for Presumption {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u32).put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match u32::take(input)? {
            0 => Ok(Self::Abort),
            1 => Ok(Self::Commit),
            2 => Ok(Self::Nothing),
            kind => Err(DecodeError::UnknownKind {
                kind: kind as u8,
                what: "Presumption",
            }),
        }
    }
}

/// Options of a whole cluster.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Options {
    /// The only node that may coordinate. None: every node may. Default: node 1.
    pub coordinator: Option<NodeId>,
    /// For transactions begun from now on. Default: [`Presumption::Abort`].
    pub presumption: Presumption,
    /// A participant with nothing to undo or redo takes no part in the second phase. Default: on;
    /// without effect under [`Presumption::Nothing`].
    pub read_only: bool,
    /// If a transaction has a single participant, the coordinator leaves the decision to it. Default: on.
    pub one_phase: bool,
    /// How long to wait for votes or acknowledgements before asking again; the moment is drawn from
    /// once to twice this, and doubles with each round up to 64 times for acknowledgements. More than
    /// zero. Default: 100 ms, well above a round trip with two disk writes. Work of more than 16 KiB is sent
    /// again later (see [`vote_rounds`](Self::vote_rounds)), or when a lost connection is back.
    pub resend: Duration,
    /// Rounds of asking for votes, without any answer of a participant, after which a transaction is
    /// aborted; at least 1. The coordinator keeps waiting for participants that answer that they are
    /// still at work. Default: 10. Asking for more than 16 KiB of work counts as half of them, five at most, and
    /// takes as long and a millisecond more for each KiB.
    pub vote_rounds: u32,
    /// How long a prepared participant waits for the outcome before it inquires; the moment is drawn
    /// from once to twice this, and doubles with each round up to 64 times. For the oldest transaction of a
    /// coordinator it stays at four times for 32 rounds, and doubles every 32 rounds; when that one is answered, the
    /// participant asks about the others at once. More than zero. Default: 200 ms.
    pub inquire: Duration,
    /// Transactions that may be under way at a coordinator; more are rejected as busy. A participant
    /// votes no when it knows of twice the larger of this and `span_max`. At least 1. Default:
    /// 65,536.
    pub running_max: usize,
    /// How many transactions may begin after the oldest that is still under way: participants remember
    /// outcomes until that has passed. At least 1. Default: 1,048,576.
    pub span_max: u64,
    /// Outcomes that a coordinator remembers for clients after all participants have acknowledged
    /// them. Default: 4,096.
    pub remembered_max: usize,
    /// Records that one `Reclaim` may rewrite; at least 1. Default: 256.
    pub reclaim_step: usize,
    /// Limits of the bank that harnesses run on this protocol.
    pub service: Limits,
    /// The planted bug, if any.
    #[cfg(feature = "faults")]
    pub fault: Option<PlantedBug>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            coordinator: Some(NodeId(1)),
            presumption: Presumption::Abort,
            read_only: true,
            one_phase: true,
            resend: Duration::from_millis(100),
            vote_rounds: 10,
            inquire: Duration::from_millis(200),
            running_max: 65_536,
            span_max: 1 << 20,
            remembered_max: 4_096,
            reclaim_step: 256,
            service: Limits::default(),
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

/// Work of more bytes than this is long: copies of it can fill a slow link.
pub(crate) const LONG: usize = 16 << 10;
/// The most rounds that one question with long work stands for: half of the default.
const LONG_ROUNDS: u32 = 5;

/// The options of [`Options::set`], for its error message.
const OPTIONS: &str = "presumption=abort, presumption=commit, presumption=nothing, remembered=N, \
    running=N, vote-rounds=N, coordinator=any, one-phase=off, read-only=off";

impl Options {
    /// Sets an option by its name and value in scenario files.
    ///
    /// # Errors
    /// When there is no such option, or it has no such value.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let number = || value.parse().map_err(|_| format!("`{value}` is no number"));
        match (name, value) {
            ("presumption", "abort") => self.presumption = Presumption::Abort,
            ("presumption", "commit") => self.presumption = Presumption::Commit,
            ("presumption", "nothing") => self.presumption = Presumption::Nothing,
            ("remembered", _) => self.remembered_max = number()?,
            ("running", _) => self.running_max = number()?,
            ("vote-rounds", _) => self.vote_rounds = number()? as u32,
            ("coordinator", "any") => self.coordinator = None,
            ("one-phase", "off") => self.one_phase = false,
            ("read-only", "off") => self.read_only = false,
            _ => {
                return Err(format!(
                    "`{name}={value}` is no option of twophase; there are {OPTIONS}"
                ));
            }
        }
        Ok(())
    }
}

/// One node's configuration.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Config {
    node: NodeId,
    members: Members,
    options: Options,
}

impl Config {
    /// Validates.
    ///
    /// # Errors
    /// When `node` or the coordinator is not a member, or an option is out of its range. The operator
    /// has to correct it; nothing has been started.
    pub fn new(node: NodeId, members: Members, options: Options) -> Result<Self, ConfigError> {
        let named = [Some(node), options.coordinator];
        if let Some(stranger) = named.into_iter().flatten().find(|n| !members.contains(*n)) {
            return Err(ConfigError::NotAMember(stranger));
        }
        let positive = [
            ("resend", !options.resend.is_zero()),
            ("vote_rounds", options.vote_rounds > 0),
            ("inquire", !options.inquire.is_zero()),
            ("running_max", options.running_max > 0),
            ("span_max", options.span_max > 0),
            ("reclaim_step", options.reclaim_step > 0),
        ];
        if let Some((field, _)) = positive.iter().find(|(_, holds)| !holds) {
            return Err(ConfigError::Zero(field));
        }
        Ok(Self {
            node,
            members,
            options,
        })
    }

    /// This node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The members of the group.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// The cluster's options.
    #[must_use]
    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// Whether this node may coordinate transactions.
    #[must_use]
    pub fn coordinates(&self) -> bool {
        self.options
            .coordinator
            .is_none_or(|node| node == self.node)
    }

    /// How many rounds of asking a question with so many bytes of work stands for.
    pub(crate) fn rounds_of(&self, bytes: usize) -> u32 {
        match bytes > LONG {
            // A participant that is at work says so only when it is asked again.
            true => self.options.vote_rounds.div_ceil(2).min(LONG_ROUNDS),
            false => 1,
        }
    }

    /// How long to wait before a question with so many bytes of work is asked again.
    pub(crate) fn pause_after(&self, bytes: usize) -> RangeInclusive<Duration> {
        let rounds = self.options.resend.saturating_mul(self.rounds_of(bytes));
        backoff(rounds.saturating_add(travel(bytes)), 0)
    }

    /// As [`pause_after`](Self::pause_after), for the only participant, which is asked until it answers.
    pub(crate) fn pause_alone(&self, bytes: usize, round: u32) -> RangeInclusive<Duration> {
        let travels = travel(bytes).saturating_mul(1 << round.min(3));
        let resend = *backoff(self.options.resend, round).start();
        let low = resend.saturating_add(travels);
        low..=low.saturating_mul(2)
    }
}

/// How long work may be on its way: a millisecond for each KiB is a link of 8 Mbit/s.
const fn travel(bytes: usize) -> Duration {
    match bytes > LONG {
        true => Duration::from_millis((bytes >> 10) as u64),
        false => Duration::ZERO,
    }
}

/// From once to twice `base`, doubled `round` times at most six.
pub(crate) fn backoff(base: Duration, round: u32) -> RangeInclusive<Duration> {
    let low = base.saturating_mul(1 << round.min(6));
    low..=low.saturating_mul(2)
}

/// Why a configuration cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The node is not a member of the group.
    #[error("node {0} is not one of the members")]
    NotAMember(NodeId),
    /// A number that must be at least one.
    #[error("{0} must be more than zero")]
    Zero(&'static str),
}

/// Bugs that can be planted, to show that the checks find them. A closed list; each breaks one rule of
/// the protocol.
#[cfg(feature = "faults")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PlantedBug {
    /// A yes vote leaves before the prepared record is on disk: the transaction commits, and a power
    /// loss makes this participant forget that it promised.
    VoteBeforeDisk,
    /// A commit leaves before its record is on disk: a power loss at the coordinator aborts elsewhere
    /// what one participant has committed.
    CommitBeforeDisk,
    /// A wrong `Early`: the client is notified of a commit that is not on disk yet.
    WrongEarly,
    /// The coordinator forgets a commit at the first acknowledgement: a participant that is still in
    /// doubt gets the answer that it was aborted.
    ForgetsEarly,
    /// A participant in doubt aborts when it has waited long.
    InDoubtTimesOut,
    /// Participants remember nothing of an abort and do not check for which incarnation a `Prepare`
    /// was meant: a late one is prepared, and under presumed commit committed.
    LatePrepare,
    /// Transaction ids do not contain the boot: after a restart an id is used again, and old votes
    /// and outcomes count for the new transaction.
    IdReused,
    /// A participant without a record says that it never voted, even if another incarnation of it was
    /// asked to.
    AmnesiacVoter,
    /// A vote that does not come in time counts as yes.
    SilenceIsConsent,
    /// A client that asks for a forgotten outcome gets the presumption as its answer.
    PresumesForClients,
}

#[cfg(feature = "faults")]
impl PlantedBug {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::VoteBeforeDisk,
        Self::CommitBeforeDisk,
        Self::WrongEarly,
        Self::ForgetsEarly,
        Self::InDoubtTimesOut,
        Self::LatePrepare,
        Self::IdReused,
        Self::AmnesiacVoter,
        Self::SilenceIsConsent,
        Self::PresumesForClients,
    ];
}

/// The old name.
#[cfg(feature = "faults")]
#[deprecated(note = "renamed to `PlantedBug`")]
pub type Fault = PlantedBug;
