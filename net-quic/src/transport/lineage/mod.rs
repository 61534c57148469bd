//! Detects a peer that runs on an old copy or a clone of its data directory, for every protocol.
//!
//! A copy has the disk ID of its original, and its next boot number looks like a restart. So each
//! node also has a *position*: the number of records that have ever become durable on its disk. No
//! crash lowers it. A node sends its position ahead of the messages that depend on it, and at each
//! handshake its [`Lineage`]: the positions at its recent starts.
//!
//! ```text
//! original   boot 1 ─────┬───────── 90      a peer has seen position 90 in boot 1
//! copy                   └ boot 2 ──────    boot 2 started at 60: it lacks 30 records
//! ```
//!
//! This file compares two lineages. `witness` holds what a node has seen, `verdict` decides which
//! node stops, `standing` restricts an accused node that keeps running, and `partners` separates
//! a copy's quorum from the original's. `exchange` applies them to a connection, and
//! `node::old_copy` stores the result.

pub(crate) mod exchange;
#[cfg(test)]
mod histories;
pub(crate) mod partners;
mod standing;
#[cfg(test)]
mod tests;
mod verdict;
pub(crate) mod witness;

use consensus_core::{Boot, DecodeError, Decoder, Field};
use std::cmp::Ordering;

/// The number of starts that a node remembers. A peer that has missed more can still compare the
/// position that it has seen with the oldest of them.
const STARTS_MAX: usize = 32;

/// One start of a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Start {
    pub(crate) boot: Boot,
    /// Random, because a copy and its original use the same boot numbers.
    pub(crate) nonce: u64,
    /// The position of the recovered log.
    pub(crate) position: u64,
}

/// The recent history of a data directory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Lineage {
    /// How often an operator has accepted the loss of records. A higher generation overrides
    /// everything that was seen of a lower one.
    pub(crate) generation: u64,
    /// Oldest first. Lacks the starts of older releases, and those that could not be stored.
    earlier_starts: Vec<Start>,
    pub(crate) current_start: Start,
    /// The highest known position since the current start.
    pub(crate) position: u64,
}

/// How the lineage that a process claims relates to the one that was last seen for its disk ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Relation {
    /// The same process.
    Same,
    /// A later start with all records that were seen.
    Successor,
    /// An earlier start. No records of the later ones were seen, so it lacks nothing.
    Predecessor,
    /// It has records that the process seen last lacks, and lacks none itself.
    Original,
    /// It may be the original, but lacks records that a later start has written.
    Superseded,
    /// It runs on a copy.
    Copy(Evidence),
}

/// Proof that a process runs on a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Evidence {
    #[error("the disk had written {seen} records, but boot {boot} found only {found}")]
    LostRecords { seen: u64, boot: Boot, found: u64 },
    #[error("the node ran with boot number {0}, and this directory lacks that start")]
    LostStart(Boot),
    #[error("the original is still running at {0}")]
    OriginalRuns(std::net::SocketAddr),
}

impl Lineage {
    /// The lineage of a directory without recorded starts.
    pub(crate) const fn new(start: Start) -> Self {
        Self {
            generation: 0,
            earlier_starts: Vec::new(),
            current_start: start,
            position: start.position,
        }
    }

    /// The lineage after another start.
    pub(crate) fn followed_by(&self, start: Start) -> Self {
        let forgotten_count = (self.earlier_starts.len() + 2).saturating_sub(STARTS_MAX);
        let earlier_starts = self.starts().skip(forgotten_count);
        Self {
            generation: self.generation,
            earlier_starts: earlier_starts.filter(|earlier| earlier.boot < start.boot).collect(),
            ..Self::new(start)
        }
    }

    fn starts(&self) -> impl DoubleEndedIterator<Item = Start> {
        self.earlier_starts.iter().copied().chain([self.current_start])
    }

    fn start_after(&self, boot: Boot) -> Option<Start> {
        self.starts().find(|start| start.boot > boot)
    }

    /// The position that `boot` has reached in this history.
    fn end_position_of(&self, boot: Boot) -> u64 {
        self.start_after(boot).map_or(self.position, |next| next.position)
    }

    /// The boot that wrote the record at `position`. Zero if it is older than the remembered starts.
    pub(crate) fn boot_of_record(&self, position: u64) -> Boot {
        self.starts().rfind(|start| start.position < position).map_or(Boot(0), |start| start.boot)
    }

    fn last_common_start(&self, other: &Self) -> Option<Start> {
        self.starts().rfind(|start| other.starts().any(|other_start| other_start == *start))
    }

    /// The first boot in which this history has gone beyond its fork from `other`. Zero if the fork
    /// is older than the remembered starts.
    fn first_boot_apart_from(&self, other: &Self) -> Boot {
        let Some(Start { boot, .. }) = self.last_common_start(other) else {
            return Boot(0);
        };
        match self.start_after(boot) {
            Some(next) if next.position <= other.end_position_of(boot) => next.boot,
            _ => boot,
        }
    }

    /// Compares this claimed lineage with `witnessed_lineage`, which was seen last.
    pub(crate) fn relation_to(&self, witnessed_lineage: &Self) -> Relation {
        let last_witnessed_start = witnessed_lineage.current_start;
        match self.generation.cmp(&witnessed_lineage.generation) {
            Ordering::Greater => return Relation::Successor,
            Ordering::Less => {
                return Relation::Copy(Evidence::LostStart(last_witnessed_start.boot));
            }
            // Positions are not compared: another connection may have delivered a newer one.
            Ordering::Equal if self.current_start == last_witnessed_start => return Relation::Same,
            Ordering::Equal => {}
        }
        // A missing start proves nothing, but another start with the same boot number does.
        let has_forked = self
            .starts()
            .any(|start| start.boot == last_witnessed_start.boot && start != last_witnessed_start);
        if let Some(next_start) =
            self.start_after(last_witnessed_start.boot).filter(|_| !has_forked)
        {
            return match next_start.position >= witnessed_lineage.position {
                true => Relation::Successor,
                false => Relation::Copy(Evidence::LostRecords {
                    seen: witnessed_lineage.position,
                    boot: next_start.boot,
                    found: next_start.position,
                }),
            };
        }
        // Two processes have continued one history, and the one that was seen may be the copy. The
        // original has written more in their last common start, or is still running in it.
        let Some(common_start) = self.last_common_start(witnessed_lineage) else {
            return Relation::Copy(Evidence::LostStart(last_witnessed_start.boot));
        };
        let fork_position = witnessed_lineage.end_position_of(common_start.boot);
        let has_more_records = self.end_position_of(common_start.boot) > fork_position;
        if !has_more_records && common_start != self.current_start {
            Relation::Copy(Evidence::LostStart(last_witnessed_start.boot))
        } else if witnessed_lineage.position > fork_position {
            Relation::Superseded
        } else if has_more_records {
            Relation::Original
        } else {
            Relation::Predecessor
        }
    }
}

impl Field for Start {
    fn put(&self, out: &mut Vec<u8>) {
        self.boot.put(out);
        self.nonce.put(out);
        self.position.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            boot: Field::take(input)?,
            nonce: Field::take(input)?,
            position: Field::take(input)?,
        })
    }
}

impl Field for Lineage {
    fn put(&self, out: &mut Vec<u8>) {
        self.generation.put(out);
        self.earlier_starts.put(out);
        self.current_start.put(out);
        self.position.put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            generation: Field::take(input)?,
            earlier_starts: Field::take(input)?,
            current_start: Field::take(input)?,
            position: Field::take(input)?,
        })
    }
}
