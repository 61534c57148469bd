//! Job scheduler of a database: keeps the jobs of one transaction in order, and reports their
//! results.

use super::{
    Database, Dialect, Discrepancy, Work,
    jobs::{Leftovers, Retry},
    outcome::Decision,
    participation::Outbox,
    survey::Survey,
};
use bytes::Bytes;
use consensus_core::contract::atomic_commit::{Kept, Outcome, Request, Transaction, Vote};
use core::mem;
use std::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    sync::{Arc, atomic::Ordering::SeqCst},
    vec::Vec,
};
use tokio::{
    sync::{Notify, mpsc::UnboundedReceiver},
    task::JoinSet,
    time::{Duration, Instant, MissedTickBehavior, interval_at},
};

/// Upper bound on the survey interval. A larger configured value could overflow the clock.
const SWEEP_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

const STILL_ENDS: &[u8] = b"an earlier attempt of this transaction is still being ended";

/// An input of the [`Scheduler`].
#[derive(Debug)]
pub(super) enum Step {
    Prepare(Transaction, Bytes),
    Decide(Transaction, Outcome, Bytes),
    Recovered(Transaction, Bytes),
    /// Restored from an earlier run: the transaction must abort but is committed in the database.
    /// The flag is true if the log did not know the transaction.
    Reversed(Transaction, bool),
    Survey,
}

/// The result of a job.
#[derive(Debug)]
enum JobResult<B> {
    Voted(Transaction, Vote, Leftovers<B>),
    Cleared(Transaction, Option<Discrepancy>),
    Decided(Transaction, Outcome, Option<Discrepancy>),
    /// The result of applying an outcome that an operator chose.
    Settled(Transaction, Outcome, Option<Discrepancy>),
    Surveyed(Survey),
    Cleaned,
}

/// The job in progress for a transaction.
#[derive(Debug)]
enum ActiveJob {
    /// Preparing. Holds the cancellation signal and any decision that arrived in the meantime.
    Preparing(Arc<Notify>, Option<(Outcome, Bytes)>),
    /// Cleaning up after an attempt that voted no. Holds any decision that arrived in the meantime.
    Clearing(Option<(Outcome, Bytes)>),
    Deciding,
}

/// Schedules the jobs of all transactions of a database.
pub(super) struct Scheduler<D: Dialect> {
    database: Arc<Database<D>>,
    work: Arc<dyn Work<D>>,
    outbox: Arc<Outbox>,
    jobs: JoinSet<JobResult<D::Backend>>,
    busy: BTreeMap<Transaction, ActiveJob>,
    /// The transactions that are prepared in the database, with their names.
    prepared: BTreeMap<Transaction, String>,
    /// Unfinished transactions for which this participant has voted yes.
    voted: BTreeSet<Transaction>,
    /// The subset of `voted` that was recovered from the log without a proof in `redo`. The first
    /// release logged these, and may have committed them since; they may also be read-only.
    unproven: BTreeSet<Transaction>,
    /// Transactions that were committed in the database at the first survey. Among the transactions
    /// that an earlier run finished, only these can contradict an abort.
    committed: BTreeSet<Transaction>,
    /// The subset of `committed` that only this participant can have prepared, until it has been
    /// compared with the remembered commits.
    own_commits: Vec<Transaction>,
    /// The members of `own_commits` that this participant does not remember. Their abort is only
    /// presumed, because the log may be an older copy.
    unknown: BTreeSet<Transaction>,
    /// Whether the protocol has sent any input. It restores the remembered commits first.
    is_restored: bool,
    /// Decisions that the database has not confirmed yet or has contradicted. Retried after each
    /// survey.
    undone: BTreeMap<Transaction, (Outcome, Bytes)>,
    /// Operators' outcomes for transactions that had a job in progress when the outcome arrived.
    chosen: BTreeMap<Transaction, Outcome>,
    /// While a survey runs: the transactions that have finished since it began, which it may still
    /// list.
    surveying: Option<BTreeSet<Transaction>>,
    /// Whether a survey has succeeded, so that all transactions prepared before startup are known.
    is_surveyed: bool,
}

impl<D: Dialect> Scheduler<D> {
    /// `survey` is `None` if the server is in recovery or another participant still holds the name.
    pub(super) fn open(
        database: Arc<Database<D>>,
        work: Arc<dyn Work<D>>,
        outbox: Arc<Outbox>,
        survey: Option<Survey>,
    ) -> Self {
        let mut scheduler = Self {
            database,
            work,
            outbox,
            jobs: JoinSet::new(),
            busy: BTreeMap::new(),
            prepared: BTreeMap::new(),
            voted: BTreeSet::new(),
            unproven: BTreeSet::new(),
            committed: BTreeSet::new(),
            own_commits: Vec::new(),
            unknown: BTreeSet::new(),
            is_restored: false,
            undone: BTreeMap::new(),
            chosen: BTreeMap::new(),
            surveying: None,
            is_surveyed: false,
        };
        match survey {
            Some(survey) => scheduler.surveyed(survey, true),
            None => {
                scheduler.report(Vec::new());
                scheduler.survey(Retry::after(1));
            }
        }
        scheduler
    }

    pub(super) async fn run(mut self, mut steps: UnboundedReceiver<Step>) {
        let database = Arc::clone(&self.database);
        let sweep = database.limits.sweep.min(SWEEP_MAX);
        let mut sweeps = interval_at(Instant::now() + sweep, sweep);
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                step = steps.recv() => match step {
                    Some(step) => self.take(step),
                    None => return,
                },
                Some(ended) = self.jobs.join_next() => match ended {
                    Ok(JobResult::Voted(transaction, vote, remains)) => {
                        self.voted(transaction, vote, remains);
                    }
                    Ok(JobResult::Cleared(transaction, why)) => self.cleared(transaction, why),
                    Ok(JobResult::Decided(transaction, outcome, None)) => {
                        self.done(transaction, outcome);
                    }
                    Ok(JobResult::Settled(transaction, outcome, None)) => {
                        self.settled(transaction, outcome);
                    }
                    Ok(JobResult::Settled(transaction, _, Some(why))) => {
                        self.not_settled(transaction, why);
                    }
                    Ok(JobResult::Decided(transaction, _, Some(why))) => {
                        self.contradicted(transaction, why);
                    }
                    Ok(JobResult::Surveyed(survey)) => self.surveyed(survey, false),
                    Ok(JobResult::Cleaned) => {}
                    // These jobs do not panic, and are aborted only when the scheduler is dropped.
                    Err(_) => {}
                },
                () = database.operator.notified() => self.settle(),
                _ = sweeps.tick() => {
                    database.commits().save_in_time(Instant::now());
                    self.wake_for_checkpoint();
                    self.survey(Retry::default());
                }
            }
        }
    }

    fn take(&mut self, step: Step) {
        self.is_restored = true;
        match step {
            Step::Prepare(transaction, work) => self.prepare(transaction, work),
            Step::Decide(transaction, outcome, redo) => self.decide(transaction, outcome, redo),
            Step::Recovered(transaction, redo) => {
                self.voted.insert(transaction);
                if redo.is_empty() {
                    self.unproven.insert(transaction);
                }
                self.database.commits().open(transaction);
            }
            Step::Reversed(transaction, is_unknown) => {
                if is_unknown {
                    self.unknown.insert(transaction);
                }
                self.undone
                    .insert(transaction, (Outcome::Abort, Bytes::new()));
                self.contradicted(transaction, Discrepancy::Committed);
            }
            Step::Survey => self.survey(Retry::default()),
        }
    }

    fn prepare(&mut self, transaction: Transaction, bytes: Bytes) {
        // The job that finishes the earlier attempt would also finish the new one, because both
        // have the same name.
        if let Some(ActiveJob::Deciding | ActiveJob::Clearing(_)) = self.busy.get(&transaction) {
            let reason = Bytes::from_static(STILL_ENDS);
            let vote = Vote::No { reason };
            return self
                .outbox
                .push_request(Request::Vote { transaction, vote });
        }
        let (database, work) = (Arc::clone(&self.database), Arc::clone(&self.work));
        let given_up = Arc::<Notify>::default();
        let busy = ActiveJob::Preparing(Arc::clone(&given_up), None);
        self.busy.insert(transaction, busy);
        let stale = self.prepared.remove(&transaction);
        self.jobs.spawn(async move {
            // Run in a separate task, so that a panic in the work becomes a no vote. The panic
            // closes the connection, which rolls back.
            let mut task = JoinSet::new();
            task.spawn(async move {
                let prepared = database.prepare(transaction, bytes, &*work, &given_up, stale);
                prepared.await
            });
            let reason = Bytes::from_static(b"the work panicked");
            let result = task.join_next().await.and_then(Result::ok);
            let (vote, remains) = result.unwrap_or((Vote::No { reason }, Leftovers::EMPTY));
            JobResult::Voted(transaction, vote, remains)
        });
    }

    fn voted(&mut self, transaction: Transaction, vote: Vote, remains: Leftovers<D::Backend>) {
        if let Vote::Yes { .. } = vote {
            let name = self.database.names.name(transaction);
            self.prepared.insert(transaction, name);
            self.voted.insert(transaction);
            self.unproven.remove(&transaction);
            self.database.commits().voted(transaction);
        }
        self.outbox
            .push_request(Request::Vote { transaction, vote });
        let decided = match self.busy.remove(&transaction) {
            Some(ActiveJob::Preparing(_, decided)) => decided,
            _ => None,
        };
        if !remains.is_nothing() {
            // Clean up after voting: the server may be down for a long time, and other databases
            // hold their locks until the vote.
            self.busy.insert(transaction, ActiveJob::Clearing(decided));
            let database = Arc::clone(&self.database);
            self.jobs.spawn(async move {
                JobResult::Cleared(transaction, database.clear(transaction, remains).await)
            });
        } else if let Some((outcome, redo)) = decided {
            self.decide(transaction, outcome, redo);
        }
    }

    fn cleared(&mut self, transaction: Transaction, discrepancy: Option<Discrepancy>) {
        let decided = match self.busy.remove(&transaction) {
            Some(ActiveJob::Clearing(decided)) => decided,
            _ => None,
        };
        if let Some(finished) = &mut self.surveying {
            finished.insert(transaction);
        }
        if let Some(discrepancy) = discrepancy {
            self.contradicted(transaction, discrepancy);
        }
        if let Some((outcome, redo)) = decided {
            self.decide(transaction, outcome, redo);
        }
    }

    fn decide(&mut self, transaction: Transaction, outcome: Outcome, redo: Bytes) {
        match self.busy.get_mut(&transaction) {
            // Defer the outcome until the prepare job ends. Only then is it known whether there is
            // anything to roll back.
            Some(ActiveJob::Preparing(given_up, decided)) => {
                given_up.notify_one();
                *decided = Some((outcome, redo));
                return;
            }
            Some(ActiveJob::Clearing(decided)) => {
                *decided = Some((outcome, redo));
                return;
            }
            // An outcome is already being applied.
            Some(ActiveJob::Deciding) => return,
            None => {}
        }
        let voted = self.voted.contains(&transaction);
        let prepared = self.prepared.get(&transaction);
        let outcome = match (outcome, prepared) {
            (Outcome::Commit, _) => outcome,
            (Outcome::Abort, _) if voted => outcome,
            // Nothing is prepared, and no operator has committed a transaction that an earlier run
            // prepared under this ID.
            (Outcome::Abort, None)
                if self.is_surveyed && !self.committed.contains(&transaction) =>
            {
                return self.done(transaction, outcome);
            }
            (Outcome::Abort, None) => outcome,
            // Prepared in the database but unknown to the protocol: either this participant never
            // voted for it, or it finished long ago.
            (Outcome::Abort, Some(name)) => {
                let mut commits = self.database.commits();
                if commits.contains(transaction) {
                    Outcome::Commit
                } else if commits.may_have_forgotten(transaction)
                    || !self.database.names.is_own(name)
                {
                    // An administrator may commit it directly in the database. Keep its marker row
                    // as proof for the operator who settles it.
                    commits.open(transaction);
                    drop(commits);
                    let discrepancy = Discrepancy::Forgotten;
                    self.database.unsettled().insert(transaction, discrepancy);
                    // Wake the node, which counts the unsettled transactions.
                    self.outbox.wake();
                    return;
                } else {
                    outcome
                }
            }
        };
        self.apply_outcome(transaction, outcome, redo);
    }

    fn apply_outcome(&mut self, transaction: Transaction, outcome: Outcome, redo: Bytes) {
        let decision = self.decision(transaction, outcome, redo.clone());
        self.busy.insert(transaction, ActiveJob::Deciding);
        self.undone.insert(transaction, (outcome, redo));
        self.database.commits().open(transaction);
        let database = Arc::clone(&self.database);
        self.jobs.spawn(async move {
            let contradicted = database.decide(&decision).await;
            JobResult::Decided(transaction, outcome, contradicted)
        });
    }

    fn decision(&self, transaction: Transaction, outcome: Outcome, redo: Bytes) -> Decision {
        let prepared = self.prepared.get(&transaction).cloned();
        Decision {
            transaction,
            seen: prepared.is_some() || self.voted.contains(&transaction),
            unproven: prepared.is_none() && self.unproven.contains(&transaction),
            name: prepared.unwrap_or_else(|| self.database.names.name(transaction)),
            outcome,
            redo,
            is_chosen: false,
        }
    }

    fn contradicted(&mut self, transaction: Transaction, discrepancy: Discrepancy) {
        self.busy.remove(&transaction);
        self.prepared.remove(&transaction);
        // Keep a retry from mistaking it for a commit of the first release.
        self.voted.insert(transaction);
        self.unproven.remove(&transaction);
        let is_unknown = self.unknown.contains(&transaction);
        let reported = match discrepancy {
            Discrepancy::Committed if is_unknown => Discrepancy::Unknown,
            discrepancy => discrepancy,
        };
        self.database.unsettled().insert(transaction, reported);
        // Wake the node, which counts the unsettled transactions.
        self.outbox.wake();
        if discrepancy == Discrepancy::Committed {
            // Save it in a checkpoint, because the protocol does not repeat an abort after a
            // restart.
            let mut commits = self.database.commits();
            commits.reversed(transaction, is_unknown);
            drop(commits);
            self.wake_for_checkpoint();
        }
        if let Some(outcome) = self.chosen.remove(&transaction) {
            self.settle_as(transaction, outcome);
        }
    }

    fn done(&mut self, transaction: Transaction, outcome: Outcome) {
        self.busy.remove(&transaction);
        self.prepared.remove(&transaction);
        self.voted.remove(&transaction);
        self.unproven.remove(&transaction);
        self.undone.remove(&transaction);
        self.committed.remove(&transaction);
        self.unknown.remove(&transaction);
        self.chosen.remove(&transaction);
        self.database.unsettled().remove(&transaction);
        if let Some(finished) = &mut self.surveying {
            finished.insert(transaction);
        }
        if outcome == Outcome::Commit {
            self.committed(transaction);
        }
        self.database.commits().close(transaction);
        // Keep commits in the log until a checkpoint covers them: a copy of the database that takes
        // over may still have them prepared.
        let kept = match outcome {
            Outcome::Commit => Kept::Log,
            Outcome::Abort => Kept::Resource,
        };
        self.outbox
            .push_request(Request::Done { transaction, kept });
        if outcome == Outcome::Commit {
            self.database.commits().reported();
        }
    }

    fn committed(&mut self, transaction: Transaction) {
        let has_forgotten = {
            let mut commits = self.database.commits();
            commits.add(transaction);
            commits.forget()
        };
        if has_forgotten {
            let database = Arc::clone(&self.database);
            self.jobs.spawn(async move {
                // On failure, the next batch of forgotten commits retries the cleanup.
                let _ = database.clean().await;
                JobResult::Cleaned
            });
        }
    }

    /// Applies the outcomes that operators have chosen.
    fn settle(&mut self) {
        for (transaction, outcome) in self.database.take_settled() {
            match self.busy.contains_key(&transaction) {
                // Defer until the job in progress ends, and apply the outcome if that job fails
                // too.
                true => drop(self.chosen.insert(transaction, outcome)),
                false => self.settle_as(transaction, outcome),
            }
        }
    }

    fn settle_as(&mut self, transaction: Transaction, outcome: Outcome) {
        let decision = Decision {
            is_chosen: true,
            ..self.decision(transaction, outcome, Bytes::new())
        };
        let is_prepared = self.prepared.contains_key(&transaction);
        self.busy.insert(transaction, ActiveJob::Deciding);
        self.database.commits().open(transaction);
        let database = Arc::clone(&self.database);
        self.jobs.spawn(async move {
            let contradicted = database.settle(&decision, is_prepared).await;
            JobResult::Settled(transaction, outcome, contradicted)
        });
    }

    fn settled(&mut self, transaction: Transaction, outcome: Outcome) {
        self.done(transaction, outcome);
        let mut commits = self.database.commits();
        if outcome == Outcome::Abort {
            commits.undone(transaction);
        }
        // Request a checkpoint. Until one covers the commit, the log may replay it after a restart,
        // and there may be no marker row to prove it.
        commits.needs_checkpoint = true;
        drop(commits);
        self.wake_for_checkpoint();
    }

    /// Handles a database state that contradicts the outcome that an operator chose.
    fn not_settled(&mut self, transaction: Transaction, discrepancy: Discrepancy) {
        // Drop an outcome chosen in the meantime, which referred to the previous discrepancy.
        self.chosen.remove(&transaction);
        self.contradicted(transaction, discrepancy);
        if discrepancy == Discrepancy::Missing {
            // The protocol may have forgotten the transaction, and would not replay its commit
            // after a restart.
            self.database.commits().record_missing(transaction);
            self.wake_for_checkpoint();
        }
    }

    /// Starts a survey unless one is running. `tries` counts the failed attempts so far, whose
    /// error message a success must clear.
    fn survey(&mut self, mut tries: Retry) {
        if self.surveying.is_some() {
            return;
        }
        self.surveying = Some(BTreeSet::new());
        let (database, is_first) = (Arc::clone(&self.database), !self.is_surveyed);
        self.jobs.spawn(async move {
            loop {
                match database.survey(is_first).await {
                    Ok(survey) => {
                        if tries.count > 0 {
                            database.note_success();
                        }
                        break JobResult::Surveyed(survey);
                    }
                    Err(error) => database.note_error(&error, &tries),
                }
                tries.pause().await;
            }
        });
    }

    /// Handles the prepared transactions that a survey found. Commits again those that were already
    /// committed, and reports the rest to the protocol, which knows which to abort and which are in
    /// doubt.
    fn surveyed(&mut self, survey: Survey, is_first: bool) {
        let finished = mem::take(&mut self.surveying).unwrap_or_default();
        if !self.is_surveyed {
            self.is_surveyed = true;
            (self.committed, self.own_commits) = (survey.committed, survey.own_commits);
        }
        let mut discovered = Vec::new();
        for (transaction, name) in survey.prepared {
            if finished.contains(&transaction) || self.busy.contains_key(&transaction) {
                continue;
            }
            self.prepared.insert(transaction, name);
            let is_committed = self.database.commits().contains(transaction);
            if is_committed {
                // A lagging standby has taken over.
                self.apply_outcome(transaction, Outcome::Commit, Bytes::new());
            } else {
                discovered.push(transaction);
            }
        }
        let unknown = self.unlogged_commits();
        self.unknown.extend(&unknown);
        discovered.extend(unknown);
        self.database.list_lost();
        self.wake_for_checkpoint();
        let undone = self.undone.iter();
        let undone = undone.filter(|(transaction, _)| !self.busy.contains_key(transaction));
        let undone: Vec<_> = undone.map(|(t, order)| (*t, order.clone())).collect();
        for (transaction, (outcome, redo)) in undone {
            self.apply_outcome(transaction, outcome, redo);
        }
        if is_first || !discovered.is_empty() {
            self.report(discovered);
        }
    }

    /// Finds transactions that are committed in the database but unknown to the log. There are two
    /// possible causes:
    ///
    /// - The participant was killed after preparing and before voting, and an operator then
    ///   committed the transaction in the database. The coordinator aborted it and may not repeat
    ///   that decision, but this node's protocol does once the transaction is reported to it.
    /// - The log is an older copy, and the commit was correct.
    fn unlogged_commits(&mut self) -> Vec<Transaction> {
        if !self.is_restored {
            return Vec::new();
        }
        let commits = self.database.commits();
        self.own_commits.retain(|transaction| {
            self.committed.contains(transaction)
                && !self.voted.contains(transaction)
                && !self.undone.contains_key(transaction)
                && !self.busy.contains_key(transaction)
                && !commits.contains(*transaction)
                && !commits.may_have_forgotten(*transaction)
        });
        drop(commits);
        // Unless a disk is slow, at most one transaction per connection is between prepare and
        // vote. A larger number means commits that the protocol is about to replay, or a log so
        // much older than the database that an operator could not compare them all.
        match self.own_commits.len() > self.database.limits.connections {
            true => Vec::new(),
            false => mem::take(&mut self.own_commits),
        }
    }

    /// Wakes the node if a checkpoint is due, which saves the unsettled transactions in the log.
    fn wake_for_checkpoint(&self) {
        let needs_checkpoint = self.database.commits().needs_checkpoint;
        if needs_checkpoint {
            self.outbox.wake();
        }
    }

    fn report(&self, transactions: Vec<Transaction>) {
        self.outbox
            .push_request(Request::FoundPrepared { transactions });
    }
}

impl<D: Dialect> Drop for Scheduler<D> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.database.has_panicked.store(true, SeqCst);
        }
    }
}
