//! Faults and their specifications, shared by the simulator, scenario files and real clusters.
//!
//! A specification consists of a kind, a target and a time: `kill:leader@3s`, `pause:3@3s+1s`,
//! `cut:1-2@3s+2s`, `drop:5%`, `eio:2@7`. Times are relative to the start of the measurement.
//!
//! ```
//! use consensus_core::fault::{Fault, FaultSpec, Target, When};
//! let spec: FaultSpec = "pause:leader@3s+1s".parse()?;
//! assert_eq!(spec.fault, Fault::Pause(Target::Leader));
//! assert_eq!(spec.when, When::At(core::time::Duration::from_secs(3)));
//! assert_eq!(spec.to_string(), "pause:leader@3s+1s");
//! # Ok::<(), consensus_core::fault::FaultError>(())
//! ```

mod family;
mod parse;
mod show;

pub use family::FaultFamily;
pub use parse::{duration, rate};

use crate::NodeId;
use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, str::FromStr, time::Duration};

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident $word:literal),* $(,)?) => {
        /// A kind of fault, for lists such as `drop,dup,kill` and for statistics.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum FaultKind { $($(#[$doc])* $name),* }

        impl FaultKind {
            /// Every kind, in the order in which help texts list them.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// The kind's keyword.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self { $(Self::$name => $word),* }
            }
        }
    };
}

kinds! {
    /// Messages are lost.
    Drop "drop",
    /// Messages are duplicated, and the copy may arrive much later.
    Dup "dup",
    /// Messages are reordered.
    Reorder "reorder",
    /// Messages are delayed.
    Delay "delay",
    /// Two nodes cannot reach each other.
    Cut "cut",
    /// A node can neither send nor receive.
    Isolate "isolate",
    /// A node can send but not receive.
    Deaf "deaf",
    /// A node can receive but not send.
    Mute "mute",
    /// Only the links of one node work.
    Star "star",
    /// Each node reaches only its neighbours in ID order.
    Chain "chain",
    /// A process is killed.
    Kill "kill",
    /// A killed process is restarted.
    Restart "restart",
    /// All processes die simultaneously.
    Powerloss "powerloss",
    /// A process is suspended while its clock keeps running.
    Pause "pause",
    /// A process is slow.
    Slow "slow",
    /// A clock runs too fast or too slow.
    Skew "skew",
    /// A crash leaves a partial write.
    Torn "torn",
    /// A crash loses all unsynced writes.
    Lost "lost",
    /// Bytes on a disk are silently corrupted.
    Rot "rot",
    /// A disk writes to the wrong location.
    Misdirect "misdirect",
    /// A sync fails.
    Eio "eio",
    /// A disk is full.
    Enospc "enospc",
    /// A disk is slow.
    Slowdisk "slowdisk",
    /// A disk is erased while its node is down.
    Wipe "wipe",
    /// A node presents a certificate that must be rejected.
    Badcert "badcert",
    /// A peer sends bytes that are not a valid message.
    Garbage "garbage",
    /// A peer sends a message byte by byte.
    Slowloris "slowloris",
    /// A new node joins, and votes once it has caught up. Not a fault itself, but a time at which
    /// faults are most dangerous.
    Add "add",
    /// A member is removed and stopped.
    Remove "remove",
    /// A member whose disk was lost or corrupted rejoins with an empty one.
    Readmit "readmit",
    /// Leadership is transferred.
    Transfer "transfer",
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl FromStr for FaultKind {
    type Err = FaultError;
    fn from_str(text: &str) -> Result<Self, FaultError> {
        Self::ALL
            .iter()
            .copied()
            .find(|kind| kind.word().eq_ignore_ascii_case(text))
            .ok_or_else(|| FaultError::UnknownKind(text.to_string()))
    }
}

impl FaultKind {
    /// Parses a list such as `drop,dup,kill`.
    ///
    /// # Errors
    /// If a word is not in [`FaultKind::ALL`].
    pub fn list(text: &str) -> Result<Vec<Self>, FaultError> {
        text.split(',').map(|word| word.trim().parse()).collect()
    }
}

/// The nodes that a fault affects. Roles are resolved when the fault is injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Target {
    /// A specific node.
    Node(NodeId),
    /// The current leader.
    Leader,
    /// Any node other than the leader.
    Follower,
    /// The commit protocols' name for [`Target::Leader`].
    Coordinator,
    /// The commit protocols' name for [`Target::Follower`].
    Participant,
    /// A minimal majority of the nodes.
    Majority,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => node.fmt(f),
            Self::Leader => f.write_str("leader"),
            Self::Follower => f.write_str("follower"),
            Self::Coordinator => f.write_str("coordinator"),
            Self::Participant => f.write_str("participant"),
            Self::Majority => f.write_str("majority"),
        }
    }
}

impl FromStr for Target {
    type Err = FaultError;
    fn from_str(text: &str) -> Result<Self, FaultError> {
        Ok(match text {
            "leader" => Self::Leader,
            "follower" => Self::Follower,
            "coordinator" => Self::Coordinator,
            "participant" => Self::Participant,
            "majority" => Self::Majority,
            id => match id.parse() {
                Ok(id) if id > 0 => Self::Node(NodeId(id)),
                _ => return Err(FaultError::Target(text.to_string())),
            },
        })
    }
}

/// A probability in millionths, from 0 to 1,000,000.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Rate(pub u32);

/// The part of a log to corrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Part {
    /// The header of the first segment.
    Head,
    /// A record in the middle.
    Middle,
    /// The last acknowledged record.
    Tail,
    /// The newest record of a promise, term, vote or decision.
    HardState,
}

/// The defect of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum BadCertificate {
    /// Signed by another CA.
    Untrusted,
    /// Expired.
    Expired,
    /// Issued to another node.
    WrongId,
    /// Issued for another cluster.
    WrongCluster,
}

/// A fault with its target and parameters.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each is the FaultKind of the same name, and its arguments")]
pub enum Fault {
    Drop(Rate),
    Dup(Rate),
    Reorder(Rate),
    Delay {
        mean: Duration,
        jitter: Duration,
    },
    Cut(Target, Target),
    Isolate(Target),
    Deaf(Target),
    Mute(Target),
    Star(Target),
    Chain,
    Kill(Target),
    Restart(Target),
    Powerloss,
    Pause(Target),
    /// Slows the process by this factor.
    Slow(Target, u32),
    /// The clock gains `by` per second of real time, or loses it if `behind`.
    Skew {
        target: Target,
        by: Duration,
        behind: bool,
    },
    Torn(Target),
    Lost(Target),
    Rot(Target, Part),
    Misdirect(Target),
    Eio(Target),
    Enospc(Target),
    /// Adds this delay to every sync.
    Slowdisk(Target, Duration),
    Wipe(Target),
    Badcert(Target, BadCertificate),
    Garbage(Target),
    Slowloris(Target),
    Add(Target),
    Remove(Target),
    Readmit(Target),
    /// Transfers leadership to the target or, if that is the leader, to the most up-to-date
    /// follower.
    Transfer(Target),
}

/// When a fault is injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum When {
    /// From the start.
    #[default]
    Start,
    /// This long after the start of the measurement.
    At(Duration),
    /// At the n-th sync (`eio`) or write (`enospc`), counted from 1.
    Nth(u64),
}

/// A fault and its schedule.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct FaultSpec {
    /// The fault.
    pub fault: Fault,
    /// When the fault starts.
    pub when: When,
    /// How long the fault lasts. `None` means indefinitely.
    pub lasting: Option<Duration>,
}

/// An invalid fault specification.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FaultError {
    /// The first word is not a fault kind.
    #[error("`{0}` is not a kind of fault; choose from {known}", known = known_kinds_text())]
    UnknownKind(String),
    /// The target is neither a node ID nor a role.
    #[error(
        "`{0}` is not a target; write a node ID (from 1), leader, follower, coordinator, \
         participant or majority"
    )]
    Target(String),
    /// The arguments are invalid for the kind.
    #[error("`{given}` does not fit {kind}; write `{shape}`")]
    Arguments {
        /// The arguments given.
        given: String,
        /// The fault kind.
        kind: FaultKind,
        /// An example of valid arguments.
        shape: &'static str,
    },
    /// An invalid duration.
    #[error(
        "`{0}` is not a duration; write a number and ns, us, ms, s, min or h, such as `150ms` or \
         `1.5s`"
    )]
    Duration(String),
    /// An invalid rate.
    #[error("`{0}` is not a fraction; write `5%` or `0.05`, between 0% and 100%")]
    Rate(String),
}

fn known_kinds_text() -> String {
    let keywords: Vec<_> = FaultKind::ALL.iter().map(|kind| kind.word()).collect();
    keywords.join(", ")
}

impl Fault {
    /// The kind of this fault.
    #[must_use]
    pub const fn kind(&self) -> FaultKind {
        match self {
            Self::Drop(..) => FaultKind::Drop,
            Self::Dup(..) => FaultKind::Dup,
            Self::Reorder(..) => FaultKind::Reorder,
            Self::Delay { .. } => FaultKind::Delay,
            Self::Cut(..) => FaultKind::Cut,
            Self::Isolate(..) => FaultKind::Isolate,
            Self::Deaf(..) => FaultKind::Deaf,
            Self::Mute(..) => FaultKind::Mute,
            Self::Star(..) => FaultKind::Star,
            Self::Chain => FaultKind::Chain,
            Self::Kill(..) => FaultKind::Kill,
            Self::Restart(..) => FaultKind::Restart,
            Self::Powerloss => FaultKind::Powerloss,
            Self::Pause(..) => FaultKind::Pause,
            Self::Slow(..) => FaultKind::Slow,
            Self::Skew { .. } => FaultKind::Skew,
            Self::Torn(..) => FaultKind::Torn,
            Self::Lost(..) => FaultKind::Lost,
            Self::Rot(..) => FaultKind::Rot,
            Self::Misdirect(..) => FaultKind::Misdirect,
            Self::Eio(..) => FaultKind::Eio,
            Self::Enospc(..) => FaultKind::Enospc,
            Self::Slowdisk(..) => FaultKind::Slowdisk,
            Self::Wipe(..) => FaultKind::Wipe,
            Self::Badcert(..) => FaultKind::Badcert,
            Self::Garbage(..) => FaultKind::Garbage,
            Self::Slowloris(..) => FaultKind::Slowloris,
            Self::Add(..) => FaultKind::Add,
            Self::Remove(..) => FaultKind::Remove,
            Self::Readmit(..) => FaultKind::Readmit,
            Self::Transfer(..) => FaultKind::Transfer,
        }
    }

    /// The affected node, or `None` if the fault affects all nodes.
    #[must_use]
    pub const fn target(&self) -> Option<Target> {
        match self {
            Self::Cut(target, _)
            | Self::Isolate(target)
            | Self::Deaf(target)
            | Self::Mute(target)
            | Self::Star(target)
            | Self::Kill(target)
            | Self::Restart(target)
            | Self::Pause(target)
            | Self::Slow(target, _)
            | Self::Skew { target, .. }
            | Self::Torn(target)
            | Self::Lost(target)
            | Self::Rot(target, _)
            | Self::Misdirect(target)
            | Self::Eio(target)
            | Self::Enospc(target)
            | Self::Slowdisk(target, _)
            | Self::Wipe(target)
            | Self::Badcert(target, _)
            | Self::Garbage(target)
            | Self::Slowloris(target)
            | Self::Add(target)
            | Self::Remove(target)
            | Self::Readmit(target)
            | Self::Transfer(target) => Some(*target),
            Self::Drop(_)
            | Self::Dup(_)
            | Self::Reorder(_)
            | Self::Delay { .. }
            | Self::Chain
            | Self::Powerloss => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_specification_round_trips_through_its_text() {
        for text in [
            "drop:5%",
            "dup:0.25%",
            "reorder:100%",
            "delay:30ms±10ms",
            "cut:1-2@3s+2s",
            "cut:leader-follower@1.5s",
            "isolate:leader@3s+2s",
            "deaf:2",
            "mute:majority@10ms",
            "star:3",
            "chain@2s+1s",
            "kill:leader@3s",
            "restart:2@5s",
            "powerloss@4s",
            "pause:3@3s+1s",
            "slow:2×10",
            "skew:2+50ms",
            "skew:2-50us",
            "torn:2",
            "lost:1",
            "rot:2/tail",
            "rot:2/hardstate",
            "misdirect:3",
            "eio:2@7",
            "enospc:follower@3s+1s",
            "slowdisk:2×50ms",
            "wipe:1@3s",
            "badcert:2/wrong-id",
            "garbage:participant",
            "slowloris:coordinator",
            "add:6@2s",
            "remove:leader@3s",
            "readmit:2@4s",
            "transfer:leader@2s",
        ] {
            let spec: FaultSpec = text.parse().unwrap_or_else(|e| panic!("{text}: {e}"));
            assert_eq!(spec.to_string(), text);
        }
    }

    #[test]
    fn every_kind_is_found_by_its_word() {
        for kind in FaultKind::ALL {
            assert_eq!(kind.word().parse(), Ok(*kind));
        }
    }

    #[test]
    fn ascii_letter_can_replace_a_special_symbol() {
        let assert_same_spec = |a: &str, b: &str| assert_eq!(a.parse::<FaultSpec>(), b.parse());
        assert_same_spec("slow:2x10", "slow:2×10");
        assert_same_spec("delay:30ms+-10ms", "delay:30ms±10ms");
        assert_same_spec("drop:0.05", "drop:5%");
        assert_same_spec(" Kill:Leader@3S", "kill:leader@3s");
        assert_same_spec("pause:2@1000ms+500ms", "pause:2@1s+0.5s");
        assert_same_spec("pause:2@1min+1.5m", "pause:2@60s+90s");
    }

    #[test]
    fn unknown_word_is_rejected_with_the_valid_ones() {
        let assert_error = |text: &str, expected_text: &str| {
            let error = text.parse::<FaultSpec>().expect_err(text).to_string();
            assert!(error.contains(expected_text), "{text}: {error}");
        };
        assert_error("explode:2", "choose from drop, dup");
        assert_error("kill:0@3s", "`0` is not a target");
        assert_error("kill@3s", "write `kill:leader@3s`");
        assert_error("kill:leader@3", "`3` is not a duration");
        assert_error("kill:leader@3d", "`3d` is not a duration");
        assert_error("cut:1", "write `cut:1-2`");
        assert_error("cut:2-2", "write `cut:1-2`");
        assert_error("drop:120%", "between 0% and 100%");
        assert_error("drop", "is not a fraction");
        assert_error("rot:2/side", "hardstate");
        assert_error("powerloss:2", "write `powerloss@3s`");
        assert_error("eio:2@0", "`0` is not a duration");
        assert_error("slow:2×0", "write `slow:2×10`");
        assert_error("add:leader@2s", "write `add:4@2s`");
    }
}
