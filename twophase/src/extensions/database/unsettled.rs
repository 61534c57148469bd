//! Unsettled transactions: outcomes that the database does not confirm, for an operator to settle.

use consensus_core::contract::atomic_commit::{Outcome, Transaction};
use core::fmt;

/// A transaction whose outcome the database does not confirm. It stays listed until the database
/// confirms it or an operator settles it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Unsettled {
    /// The transaction ID.
    pub transaction: Transaction,
    /// Why the outcome is not confirmed.
    pub why: Discrepancy,
}

impl Unsettled {
    pub(crate) const fn new(transaction: Transaction, discrepancy: Discrepancy) -> Self {
        Self { transaction, why: discrepancy }
    }
}

/// Why an outcome is not confirmed. The `Display` message gives the remedy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Discrepancy {
    /// The transaction must commit, but the database has neither the prepared transaction nor any
    /// trace of its commit.
    Missing,
    /// The database confirmed the commit, and then a server or an older copy that lacks it took
    /// over.
    Lost,
    /// Like [`Lost`](Self::Lost), for the oldest commit that this participant remembers. Older
    /// commits may be missing too.
    LostAndOlder,
    /// The transaction must abort, but the database has committed it. Not detected if the database
    /// has no table `atomic_commit_outcome`.
    Committed,
    /// The database has committed the transaction, but this participant's log does not know it.
    /// Either an operator committed it before the vote and all other participants aborted it, or
    /// the log is an older copy and it is committed everywhere.
    Unknown,
    /// The transaction is prepared, and so old that this participant may have committed and
    /// forgotten it.
    Forgotten,
    /// The transaction must commit and is no longer prepared. It most likely committed, but its ID
    /// in the server is so old that the server has deleted the status that would prove it.
    Unproven,
}

impl Discrepancy {
    /// The protocol's decision, if it is known.
    #[must_use]
    pub const fn decided(self) -> Option<Outcome> {
        match self {
            Self::Missing | Self::Lost | Self::LostAndOlder | Self::Unproven => {
                Some(Outcome::Commit)
            }
            Self::Committed => Some(Outcome::Abort),
            Self::Unknown | Self::Forgotten => None,
        }
    }

    pub(crate) const fn is_lost(self) -> bool {
        matches!(self, Self::Lost | Self::LostAndOlder)
    }
}

impl fmt::Display for Discrepancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => {
                "to be committed, but the database neither holds it prepared nor has committed it: it was \
                 rolled back by hand, or a copy or backup without it has taken over; do its work again in \
                 the database, then settle it as committed"
            }
            Self::Lost => {
                "was committed, but the server that has taken over does not have it; do its work again in \
                 the database, then settle it as committed"
            }
            Self::LostAndOlder => {
                "was committed, but the server that has taken over does not have it, nor perhaps \
                 older ones, which this participant no longer remembers; compare the databases, \
                 redo the missing work, then settle it as committed"
            }
            Self::Committed => {
                "to be aborted, but was committed in the database by hand; undo its work there, then settle \
                 it as aborted"
            }
            Self::Unknown => {
                "committed in the database, but unknown to the log of this participant; compare with the other \
                 participants: if they have committed it, settle it as committed; otherwise undo its work \
                 there, then settle it as aborted"
            }
            Self::Forgotten => {
                "prepared, but so old that it may have been committed before a failover; compare \
                 with the other participants, then settle it as they have"
            }
            Self::Unproven => {
                "to be committed, and so old that the server no longer says whether it was; look for its work in \
                 the database, do it again only if it is not there, then settle it as committed"
            }
        })
    }
}

impl fmt::Display for Unsettled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.transaction, self.why)
    }
}
