//! The queue of calls on one key: one runs while the others wait.

use super::envelope::Identity;
use crate::{
    Time, Token, contract::register::Version, service::CallId, util::short_list::ShortList,
};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;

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
        let is_write = |job: &Job| !matches!(job.kind, JobKind::Get);
        let is_new_write = is_write(&job);
        self.waiting_jobs.push_back(job);
        let mut jobs = self.waiting_jobs.iter_mut().rev();
        let job = if is_new_write { jobs.skip(1).find(|job| is_write(job)) } else { jobs.next() }?;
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

    /// Removes and returns the gets at the front.
    pub(super) fn take_leading_gets(&mut self) -> Vec<Job> {
        let is_get = |job: &&Job| matches!(job.kind, JobKind::Get);
        let get_count = self.waiting_jobs.iter().take_while(is_get).count();
        self.waiting_jobs.drain(..get_count).collect()
    }
}
