//! Keeps initial members on blank disks from serving a group that has grown beyond them.
//!
//! Only initial members confirm a blank disk (`node::bootstrap`). If all of them lose their disks,
//! they therefore bootstrap an empty group beside the members that were added later. They do not
//! know those members, but are dialed by them, and each claims a committed membership change.
//!
//! A replica is *outgrown* while it has seen such a claim and its own log has no membership change.
//! It either lags or has bootstrapped a second time, and must not serve in either case. A replica
//! that only lags could not serve anyway, so the rule costs no availability.

use consensus_core::{GroupId, Index, platform::NodeBug};
use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// With the default limits, a member dials a peer whose connection it has lost within this time:
/// the rest of a failed attempt, the backoff, and the delay of the higher node ID.
const REDIAL_TIMEOUT: Duration = Duration::from_secs(6);

/// Why a replica that has only the initial membership does not serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum NotServingReason {
    #[error(
        "a peer has joined this group by a membership change that this node's log lacks. If this \
         node does not catch up, it has lost its disk and started a second, empty group: stop it \
         and let it rejoin (`--rejoin`). If that peer belongs to a copy of the cluster, see \
         docs/operating/old-copy.md"
    )]
    Outgrown,
    #[error(
        "this node started on a blank disk, and waits a few seconds for members of an existing \
         cluster to connect"
    )]
    Listening,
}

/// One endpoint's evidence that groups have changed their membership.
#[derive(Default)]
pub(crate) struct GrowthTracker {
    state: Mutex<State>,
    /// Whether `state` is non-empty. Lets client requests skip the lock.
    has_doubts: AtomicBool,
    /// Notified when a group is added to the state.
    pub(crate) observed: Notify,
}

#[derive(Default)]
struct State {
    /// Groups that have grown, until the local replica is known to have a membership change too.
    grown_groups: BTreeSet<GroupId>,
    listens_until: Option<Instant>,
}

impl GrowthTracker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A peer claims that the committed membership at `listed_at` lists it; zero is no claim.
    pub(crate) fn observe(&self, group: GroupId, listed_at: Index) {
        if listed_at > Index::ZERO && !NodeBug::SecondBootstrap.is_planted() {
            self.insert(group);
        }
    }

    pub(crate) fn insert(&self, group: GroupId) {
        let mut state = self.state();
        state.grown_groups.insert(group);
        self.has_doubts.store(true, SeqCst);
        self.observed.notify_one();
    }

    /// Gives later members the time to connect before any group serves.
    pub(crate) fn start_listening_period(&self) {
        let mut state = self.state();
        state.listens_until = Some(Instant::now() + REDIAL_TIMEOUT);
        self.has_doubts.store(true, SeqCst);
    }

    pub(crate) fn grown_groups(&self) -> BTreeSet<GroupId> {
        self.state().grown_groups.clone()
    }

    /// `is_initial` tells whether the replica is a member by the initial membership alone, and
    /// returns `None` while it has no membership.
    pub(super) fn doubt(
        &self,
        group: GroupId,
        is_initial: impl FnOnce() -> Option<bool>,
    ) -> Option<NotServingReason> {
        if !self.has_doubts.load(SeqCst) {
            return None;
        }
        let (is_initial, mut state) = (is_initial(), self.state());
        state.listens_until.take_if(|end| *end <= Instant::now());
        let doubt = match is_initial {
            Some(false) => {
                state.grown_groups.remove(&group);
                None
            }
            Some(true) if state.grown_groups.contains(&group) => Some(NotServingReason::Outgrown),
            _ => state.listens_until.map(|_| NotServingReason::Listening),
        };
        let has_doubts = !state.grown_groups.is_empty() || state.listens_until.is_some();
        self.has_doubts.store(has_doubts, SeqCst);
        doubt
    }
}
