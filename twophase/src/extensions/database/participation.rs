//! The `Resource` implementation: passes events to the scheduler, and the scheduler's requests to
//! the protocol.

use super::{
    Database, Dialect, Limits, TransactionNames, Work,
    scheduler::{Scheduler, SchedulerInput},
};
use bytes::Bytes;
use consensus_core::{
    DecodeError,
    contract::atomic_commit::{Event, Outcome, Request, Transaction},
    service::external::Resource,
};
use core::task::Waker;
use std::{
    format,
    string::{String, ToString as _},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    vec::Vec,
};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::JoinHandle,
};

/// A database as a participant's resource. Dropping it closes its connections; prepared
/// transactions remain in the database.
///
/// Events are queued in memory until they are executed. The protocol's limit on transactions in
/// flight bounds the queue.
#[derive(Debug)]
pub(crate) struct Participation<D: Dialect> {
    input_tx: UnboundedSender<SchedulerInput>,
    outbox: Arc<Outbox>,
    database: Arc<Database<D>>,
    scheduler_task: JoinHandle<()>,
    forwarded_calls: ForwardedCalls,
    restore_failure: Option<String>,
}

/// Tracks the methods that [`ExternalService`](consensus_core::service::external::ExternalService)
/// calls before the first event. A wrapper written before these methods existed does not forward
/// them, which is detected here.
#[derive(Debug, Default)]
struct ForwardedCalls {
    forbids_downgrade: AtomicBool,
    unsettled: AtomicBool,
}

impl ForwardedCalls {
    fn is_complete(&self) -> bool {
        self.forbids_downgrade.load(SeqCst) && self.unsettled.load(SeqCst)
    }
}

impl<D: Dialect> Participation<D> {
    /// Reads the database's prepared transactions and starts the scheduler. If the server is in
    /// recovery, they are read after the recovery.
    pub(crate) async fn start(
        dialect: D,
        names: TransactionNames,
        limits: Limits,
        executor: Arc<dyn Work<D>>,
    ) -> Result<Self, D::Error> {
        let database = Arc::new(Database::new(dialect, names, limits));
        let survey = match database.survey(true).await {
            Ok(survey) => Some(survey),
            Err(error) if database.dialect.is_transient(&error) => {
                database.record_failure(&error.to_string());
                None
            }
            Err(error) => return Err(error),
        };
        let (input_tx, input_rx) = unbounded_channel();
        let outbox = Arc::<Outbox>::default();
        let scheduler =
            Scheduler::open(Arc::clone(&database), executor, Arc::clone(&outbox), survey);
        let scheduler_task = tokio::spawn(scheduler.run(input_rx));
        Ok(Self {
            input_tx,
            outbox,
            database,
            scheduler_task,
            forwarded_calls: ForwardedCalls::default(),
            restore_failure: None,
        })
    }

    /// Stops all work. The node itself keeps running if a wrapper does not forward
    /// `restore_failure`, so the failure is also logged.
    fn fail_restore(&mut self, error: &DecodeError) {
        self.scheduler_task.abort();
        let reason = format!(
            "the checkpoint of the database participant cannot be decoded ({error}): keep the data \
             directory, and start the node with the application and release that wrote the checkpoint"
        );
        tracing::error!("{reason}");
        self.database.record_failure(&reason);
        self.restore_failure = Some(reason);
    }

    pub(crate) const fn database(&self) -> &Arc<Database<D>> {
        &self.database
    }
}

impl<D: Dialect> Drop for Participation<D> {
    fn drop(&mut self) {
        self.scheduler_task.abort();
        self.database.claim.release();
    }
}

impl<D: Dialect> Resource for Participation<D> {
    fn woken_by(&mut self, waker: Waker) {
        *self.outbox.lock(&self.outbox.waker) = Some(waker);
    }

    fn tell(&mut self, event: Event) {
        let has_incomplete_wrapper = !self.forwarded_calls.is_complete();
        let had_incomplete_wrapper =
            self.database.has_incomplete_wrapper.swap(has_incomplete_wrapper, SeqCst);
        if let Some(advice) = self.database.advice()
            && !had_incomplete_wrapper
        {
            tracing::warn!("{advice}");
        }
        let input = match event {
            Event::Prepare { transaction, work } => SchedulerInput::Prepare(transaction, work),
            Event::Commit { transaction, redo } => {
                self.database.commits().record_outcome(transaction, Outcome::Commit);
                SchedulerInput::Decide(transaction, Outcome::Commit, redo)
            }
            Event::Abort { transaction } => {
                SchedulerInput::Decide(transaction, Outcome::Abort, Bytes::new())
            }
            // In doubt. The database has kept the transaction's locks.
            Event::Recovered { transaction, redo } => SchedulerInput::Recovered(transaction, redo),
            _ => return,
        };
        // Sending fails only if the task has ended, as during runtime shutdown.
        let _ = self.input_tx.send(input);
    }

    fn is_waiting(&self) -> bool {
        // A poll may be followed by a checkpoint, which would replace the state that was not restored.
        self.restore_failure.is_none() && self.outbox.needs_poll.load(SeqCst)
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        self.outbox.needs_poll.store(false, SeqCst);
        // Without the saved commits, a prepared transaction that has committed would be aborted.
        if self.restore_failure.is_some() {
            return;
        }
        requests.append(&mut self.outbox.lock(&self.outbox.requests));
        // The checkpoint goes last, because it covers every outcome that these requests report.
        let mut commits = self.database.commits();
        if commits.needs_checkpoint {
            let state = commits.save().into();
            requests.push(Request::Checkpoint { state });
        }
    }

    fn checkpoint(&mut self) -> Bytes {
        self.database.commits().save().into()
    }

    fn restore(&mut self, state: Bytes) {
        let result = {
            let mut commits = self.database.commits();
            let result = commits.restore(state);
            if result.is_ok() {
                let dialect = &self.database.dialect;
                dialect.resume(commits.history(), commits.node());
            }
            result
        };
        let reversed_transactions = match result {
            Ok(reversed_transactions) => reversed_transactions,
            Err(error) => return self.fail_restore(&error),
        };
        // List the lost commits now, because the database may not respond for a long time.
        self.database.refresh_lost_commits();
        for (transaction, is_unknown_to_log) in reversed_transactions {
            let _ = self.input_tx.send(SchedulerInput::Reversed(transaction, is_unknown_to_log));
        }
        let _ = self.input_tx.send(SchedulerInput::Survey);
    }

    fn restore_failure(&self) -> Option<&str> {
        self.restore_failure.as_deref()
    }

    /// An older release would not find transactions prepared under the current names, and would
    /// report them as committed.
    fn forbids_downgrade(&self) -> bool {
        self.forwarded_calls.forbids_downgrade.store(true, SeqCst);
        true
    }

    fn unsettled(&self) -> Vec<Transaction> {
        self.forwarded_calls.unsettled.store(true, SeqCst);
        self.database.unsettled().keys().copied().collect()
    }

    fn settle(&mut self, transaction: Transaction, outcome: Outcome) -> bool {
        self.database.settle_by_operator(transaction, outcome)
    }
}

/// Requests that the protocol has not taken yet.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    requests: Mutex<Vec<Request>>,
    needs_poll: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Outbox {
    fn lock<'a, T>(&self, mutex: &'a Mutex<T>) -> MutexGuard<'a, T> {
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push_request(&self, request: Request) {
        self.lock(&self.requests).push(request);
        self.wake();
    }

    /// Signals that there are requests or that a checkpoint is due.
    pub(super) fn wake(&self) {
        self.needs_poll.store(true, SeqCst);
        if let Some(waker) = &*self.lock(&self.waker) {
            waker.wake_by_ref();
        }
    }
}
