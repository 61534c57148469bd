//! Bugs that can be planted, to show that the checks find them.

use crate::{message::Page, node::MultiPaxos, promises::Promises, slots::Slots};
use consensus_core::{
    Epoch,
    log::{Commands, EntryKind, Place, Run},
};

/// Bugs that can be planted to show that the checks find them. Each violates one rule of the
/// papers.
#[cfg(feature = "faults")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[doc(hidden)]
pub enum PlantedBug {
    /// A promise is sent before it is durable. After a power loss the acceptor accepts under an
    /// older ballot, although it reported to a newer leader that it had accepted nothing.
    PromiseBeforeDisk,
    /// A new leader takes all values from the one promise with the highest ballot, instead of the
    /// highest ballot's value for each slot.
    OnePromiseForAll,
    /// A hole is filled with a new command instead of a no-op.
    HoleFilledWithCommand,
    /// An acceptor reports to a candidate that it accepted nothing in slots that it has trimmed.
    TrimmedSaysNothing,
    /// A replica applies a value that it accepted under an older ballot, because the leader
    /// announces that the slot is chosen.
    ChosenUnverified,
    /// A leader counts acceptances of one of its own earlier ballots.
    LateAcceptances,
    /// A membership change takes effect in the next slot, although later slots may be in flight.
    ChangeInForceAtOnce,
    /// A leader proposes to new voters without having asked for their promises.
    NewGroupNotAsked,
    /// An acceptor promises another node's ballot before a lease that it granted has expired.
    LeaseNotKept,
    /// A leader relies on a lease for longer than the clock drift bound allows.
    LeaseWithoutBound,
}

#[cfg(feature = "faults")]
impl PlantedBug {
    /// All planted bugs.
    pub const ALL: [Self; 10] = [
        Self::PromiseBeforeDisk,
        Self::OnePromiseForAll,
        Self::HoleFilledWithCommand,
        Self::TrimmedSaysNothing,
        Self::ChosenUnverified,
        Self::LateAcceptances,
        Self::ChangeInForceAtOnce,
        Self::NewGroupNotAsked,
        Self::LeaseNotKept,
        Self::LeaseWithoutBound,
    ];
}

impl MultiPaxos {
    /// A planted bug: a lagging node catches up only from the members that its own log lists.
    #[cfg(feature = "faults")]
    #[doc(hidden)]
    pub const fn ask_only_listed_members(&mut self) {
        self.heartbeats.asks_only_listed_members = true;
    }

    /// A planted bug: replaces the no-ops of this leader with commands.
    pub(crate) fn plant_commands_in_holes(&self, recovered_runs: &mut [Run]) {
        for run in recovered_runs.iter_mut().filter(|r| r.kind() == EntryKind::Noop) {
            if run.epoch() == self.promised.into() {
                let mut commands = Commands::default();
                (0..run.count()).for_each(|_| commands.push(b"a new command"));
                *run = commands.place(Place {
                    first: run.first(),
                    epoch: run.epoch(),
                    previous: Epoch::ZERO,
                    kind: EntryKind::Command,
                });
            }
        }
    }
}

impl Promises {
    /// A planted bug: keeps only the promise with the highest ballot, instead of merging per slot.
    pub(crate) fn keep_highest_page(&mut self, page: &Page) {
        let best_ballot = page.accepted.iter().map(|(ballot, _)| *ballot).max();
        if best_ballot.is_some_and(|best_ballot| best_ballot > self.best_ballot) {
            self.best_ballot = best_ballot.unwrap_or_default();
            self.highest_accepted = Slots::default();
            for (ballot, run) in &page.accepted {
                self.highest_accepted.put(*ballot, run.clone());
            }
        }
    }
}
