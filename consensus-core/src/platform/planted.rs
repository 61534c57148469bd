//! Earlier bugs of the node, which the whole-node simulator can plant again to show that its seeds
//! find them. A real process is never simulated, so it can have none of them.

use super::simulated;

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident => $name:literal,)*) => {
        /// A bug outside the protocols. Each comment names the commit that fixed it, or the last
        /// release that had it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum NodeBug {
            $($(#[$doc])* $bug,)*
        }

        impl NodeBug {
            /// Every bug.
            pub const ALL: &[Self] = &[$(Self::$bug),*];

            /// The bug's name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }
        }
    };
}

bugs! {
    /// No disk space is kept for the next snapshot or checkpoint (release 0.1.2).
    LateSnapshot => "late-snapshot",
    /// A deleted file shrinks before its deletion is durable (release 0.1.2).
    EarlyShrink => "early-shrink",
    /// A new segment takes the space that the identity file needs (release 0.1.2).
    GreedySegment => "greedy-segment",
    /// Recovery ignores a state on disk unless the log starts at a checkpoint (release 0.1.2).
    IgnoredState => "ignored-state",
    /// The clock omits suspensions, so a resumed leader trusts an expired lease (`2a391aeb`).
    SuspendedClock => "suspended-clock",
    /// Only a file locks the log, so a node starts twice once that is deleted (`1a3ce2d1`).
    UnlockedDirectory => "unlocked-directory",
    /// A node starts with other initial members than before (`0ac863c0`).
    OtherMembers => "other-members",
    /// No disk IDs are recorded, so a blank disk is taken for an initial member (`0ac863c0`).
    BlankDisk => "blank-disk",
    /// A session retries a call although the service does not deduplicate (`8e6b7550`).
    RepeatedCall => "repeated-call",
    /// A rejection is reported as final although an earlier attempt may be executed (`8c0f50d9`).
    FinalRejection => "final-rejection",
    /// A call gets its sequence number only when its future is first polled (`3b3b1740`).
    LateSequence => "late-sequence",
    /// A restarted node uses its configured session limit, not the group's (`a00b70cf`).
    ForgottenSessionLimit => "forgotten-session-limit",
    /// A backup gives up when its source fails, although other nodes could serve it (`456f9abb`).
    SingleBackupSource => "single-backup-source",
    /// Peers judge a disk only by its boot number, so an old copy passes as a restart (0.1.2).
    OldCopy => "old-copy",
    /// A clone with all of the original's records displaces the running original (0.1.2).
    RunningClone => "running-clone",
    /// A replica is ready once it has applied its own commit index, not the leader's (0.1.2).
    ReadyWhileBehind => "ready-while-behind",
    /// A node stays ready while its disk completes no write (0.1.2).
    ReadyWithHungDisk => "ready-with-hung-disk",
    /// A node starts with other quorum sizes or another α than its log was written with (0.1.2).
    ChangedSetting => "changed-setting",
    /// A readmitted replica of a host's group 0 takes a member without a disk ID for itself.
    UnnamedGroupZero => "unnamed-group-zero",
    /// An initial member on a blank disk ignores later members, and serves an empty group.
    SecondBootstrap => "second-bootstrap",
    /// A repeated disk replacement discards the disk that the group has admitted.
    RepeatedWipe => "repeated-wipe",
    /// The task of `while_leading` keeps running after the node has lost its leadership.
    UncancelledLeaderTask => "uncancelled-leader-task",
}

impl NodeBug {
    /// Whether this thread runs a simulation that has planted the bug.
    #[inline]
    #[must_use]
    pub fn is_planted(self) -> bool {
        simulated().is_some_and(|process| process.planted_bug() == Some(self))
    }
}
