//! The queues of calls on one key. In each, one request runs while the others wait.

use super::envelope::Identity;
use crate::{
    Time, Token,
    contract::register::{Key, Version},
    hashed::HashedMap,
    service::CallId,
    util::short_list::ShortList,
};
use alloc::collections::VecDeque;
use bytes::Bytes;
use core::ops::{Index, IndexMut};

/// A read needs nothing from the writes that wait for its key, so it does not queue behind them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lane {
    Gets,
    Writes,
}

/// The queues of each lane, by key.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues([HashedMap<Key, Queue>; 2]);

impl Index<Lane> for Queues {
    type Output = HashedMap<Key, Queue>;

    fn index(&self, lane: Lane) -> &Self::Output {
        &self.0[lane as usize]
    }
}

impl IndexMut<Lane> for Queues {
    fn index_mut(&mut self, lane: Lane) -> &mut Self::Output {
        &mut self.0[lane as usize]
    }
}

/// A decoded call.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) id: CallId,
    pub(super) identity: Identity,
    pub(super) kind: JobKind,
    /// When the call arrived.
    pub(super) arrived_at: Time,
    /// Whether it has given up its room in the node's admission.
    pub(super) is_blocked: bool,
    /// Whether its value has been proposed, and so may have been chosen or may still be.
    pub(super) is_proposed: bool,
    /// A version for which this call's value was proposed, and which was decided without this node
    /// learning the outcome.
    pub(super) unresolved_version: Option<Version>,
}

#[derive(Clone, Debug)]
pub(super) enum JobKind {
    Get,
    Put { value: Bytes },
    CompareAndSet { expected: Version, value: Bytes },
}

impl JobKind {
    pub(super) const fn lane(&self) -> Lane {
        if matches!(self, Self::Get) { Lane::Gets } else { Lane::Writes }
    }

    /// The value that it would write.
    pub(super) const fn value(&self) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        match self {
            Self::Get => &EMPTY,
            Self::Put { value } | Self::CompareAndSet { value, .. } => value,
        }
    }
}

/// The kind of the request in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    Reading,
    Proposing,
}

/// A request in flight and the jobs that wait for it: one job, or several gets that share a read.
#[derive(Clone, Debug)]
pub(super) struct InFlightRequest {
    pub(super) jobs: ShortList<Job>,
    pub(super) kind: RequestKind,
    pub(super) lane: Lane,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    pub(super) in_flight: Option<Token>,
    pub(super) waiting_jobs: VecDeque<Job>,
    /// Whether a call has been abandoned since the last one started.
    has_lost_a_caller: bool,
}

impl Queue {
    /// Adds a call, and returns the one that gives up its room. The newest write keeps its own, or
    /// admission would not see how many keys are being written.
    pub(super) fn push(&mut self, job: Job) -> Option<CallId> {
        let kept_count = usize::from(job.kind.lane() == Lane::Writes);
        self.waiting_jobs.push_back(job);
        let job = self.waiting_jobs.iter_mut().nth_back(kept_count)?;
        job.is_blocked = true;
        Some(job.id)
    }

    pub(super) fn abandon(&mut self, id: CallId) {
        if let Some(position) = self.waiting_jobs.iter().position(|job| job.id == id) {
            self.waiting_jobs.remove(position);
        }
        self.has_lost_a_caller = true;
    }

    /// In a queue that outlasts its callers, the oldest call is always about to be abandoned, so none
    /// would complete. The newest has time to spare.
    pub(super) fn take_next_job(&mut self) -> Option<Job> {
        match core::mem::take(&mut self.has_lost_a_caller) {
            true => self.waiting_jobs.pop_back(),
            false => self.waiting_jobs.pop_front(),
        }
    }
}
