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
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

const EARLIER_ATTEMPT_REASON: &[u8] =
    b"an earlier attempt of this transaction is still being ended";

/// An input of the [`Scheduler`].
#[derive(Debug)]
pub(super) enum SchedulerInput {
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
    AttemptCleanedUp(Transaction, Option<Discrepancy>),
    Decided(Transaction, Outcome, Option<Discrepancy>),
    /// The result of applying an outcome that an operator chose.
    Settled(Transaction, Outcome, Option<Discrepancy>),
    Surveyed(Survey),
    MarkersDeleted,
}

/// The job in progress for a transaction.
#[derive(Debug)]
enum ActiveJob {
    /// Preparing. Holds the cancellation signal and any decision that arrived in the meantime.
    Preparing(Arc<Notify>, Option<(Outcome, Bytes)>),
    /// Cleaning up after an attempt that voted no. Holds any decision that arrived in the meantime.
    CleaningUp(Option<(Outcome, Bytes)>),
    Deciding,
}

/// Schedules the jobs of all transactions of a database.
pub(super) struct Scheduler<D: Dialect> {
    database: Arc<Database<D>>,
    executor: Arc<dyn Work<D>>,
    outbox: Arc<Outbox>,
    jobs: JoinSet<JobResult<D::Backend>>,
    active_jobs: BTreeMap<Transaction, ActiveJob>,
    /// The transactions that are prepared in the database, with their names.
    prepared_names: BTreeMap<Transaction, String>,
    /// Unfinished transactions for which this participant has voted yes.
    yes_votes: BTreeSet<Transaction>,
    /// The subset of `yes_votes` that was recovered from the log without a proof in `redo`. The first
    /// release logged these, and may have committed them since; they may also be read-only.
    legacy_votes: BTreeSet<Transaction>,
    /// Transactions that were committed in the database at the first survey. Among the transactions
    /// that an earlier run finished, only these can contradict an abort.
    committed_at_startup: BTreeSet<Transaction>,
    /// The subset of `committed_at_startup` that only this participant can have prepared, until it has been
    /// compared with the remembered commits.
    own_commits: Vec<Transaction>,
    /// The members of `own_commits` that this participant does not remember. Their abort is only
    /// presumed, because the log may be an older copy.
    unlogged_commits: BTreeSet<Transaction>,
    /// Whether the protocol has sent any input. It restores the remembered commits first.
    is_restored: bool,
    /// Decisions that the database has not confirmed yet or has contradicted. Retried after each
    /// survey.
    unconfirmed_decisions: BTreeMap<Transaction, (Outcome, Bytes)>,
    /// Operators' outcomes for transactions that had a job in progress when the outcome arrived.
    deferred_operator_outcomes: BTreeMap<Transaction, Outcome>,
    /// While a survey runs: the transactions that have finished since it began, which it may still
    /// list.
    finished_during_survey: Option<BTreeSet<Transaction>>,
    /// Whether a survey has succeeded, so that all transactions prepared before startup are known.
    is_surveyed: bool,
}

impl<D: Dialect> Scheduler<D> {
    /// `survey` is `None` if the server is in recovery or another participant still holds the name.
    pub(super) fn open(
        database: Arc<Database<D>>,
        executor: Arc<dyn Work<D>>,
        outbox: Arc<Outbox>,
        survey: Option<Survey>,
    ) -> Self {
        let mut scheduler = Self {
            database,
            executor,
            outbox,
            jobs: JoinSet::new(),
            active_jobs: BTreeMap::new(),
            prepared_names: BTreeMap::new(),
            yes_votes: BTreeSet::new(),
            legacy_votes: BTreeSet::new(),
            committed_at_startup: BTreeSet::new(),
            own_commits: Vec::new(),
            unlogged_commits: BTreeSet::new(),
            is_restored: false,
            unconfirmed_decisions: BTreeMap::new(),
            deferred_operator_outcomes: BTreeMap::new(),
            finished_during_survey: None,
            is_surveyed: false,
        };
        match survey {
            Some(survey) => scheduler.on_survey_complete(survey, true),
            None => {
                scheduler.report_prepared(Vec::new());
                scheduler.start_survey(Retry::after_failures(1));
            }
        }
        scheduler
    }

    pub(super) async fn run(mut self, mut input_rx: UnboundedReceiver<SchedulerInput>) {
        let database = Arc::clone(&self.database);
        let sweep_interval = database.limits.sweep_interval.min(SWEEP_INTERVAL_MAX);
        let mut sweep_ticker = interval_at(Instant::now() + sweep_interval, sweep_interval);
        sweep_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                input = input_rx.recv() => match input {
                    Some(input) => self.on_input(input),
                    None => return,
                },
                Some(job_result) = self.jobs.join_next() => match job_result {
                    Ok(JobResult::Voted(transaction, vote, leftovers)) => {
                        self.on_voted(transaction, vote, leftovers);
                    }
                    Ok(JobResult::AttemptCleanedUp(transaction, discrepancy)) => self.on_attempt_cleaned_up(transaction, discrepancy),
                    Ok(JobResult::Decided(transaction, outcome, None)) => {
                        self.on_outcome_applied(transaction, outcome);
                    }
                    Ok(JobResult::Settled(transaction, outcome, None)) => {
                        self.on_settled(transaction, outcome);
                    }
                    Ok(JobResult::Settled(transaction, _, Some(discrepancy))) => {
                        self.on_settle_failed(transaction, discrepancy);
                    }
                    Ok(JobResult::Decided(transaction, _, Some(discrepancy))) => {
                        self.on_discrepancy(transaction, discrepancy);
                    }
                    Ok(JobResult::Surveyed(survey)) => self.on_survey_complete(survey, false),
                    Ok(JobResult::MarkersDeleted) => {}
                    // These jobs do not panic, and are aborted only when the scheduler is dropped.
                    Err(_) => {}
                },
                () = database.operator_notify.notified() => self.apply_operator_outcomes(),
                _ = sweep_ticker.tick() => {
                    database.commits().request_checkpoint_if_overdue(Instant::now());
                    self.wake_for_checkpoint();
                    self.start_survey(Retry::default());
                }
            }
        }
    }

    fn on_input(&mut self, input: SchedulerInput) {
        self.is_restored = true;
        match input {
            SchedulerInput::Prepare(transaction, work) => self.start_prepare(transaction, work),
            SchedulerInput::Decide(transaction, outcome, redo) => {
                self.on_decision(transaction, outcome, redo)
            }
            SchedulerInput::Recovered(transaction, redo) => {
                self.yes_votes.insert(transaction);
                if redo.is_empty() {
                    self.legacy_votes.insert(transaction);
                }
                self.database.commits().mark_unconfirmed(transaction);
            }
            SchedulerInput::Reversed(transaction, is_unknown_to_log) => {
                if is_unknown_to_log {
                    self.unlogged_commits.insert(transaction);
                }
                self.unconfirmed_decisions.insert(transaction, (Outcome::Abort, Bytes::new()));
                self.on_discrepancy(transaction, Discrepancy::Committed);
            }
            SchedulerInput::Survey => self.start_survey(Retry::default()),
        }
    }

    fn start_prepare(&mut self, transaction: Transaction, work_bytes: Bytes) {
        // The job that finishes the earlier attempt would also finish the new one, because both
        // have the same name.
        if let Some(ActiveJob::Deciding | ActiveJob::CleaningUp(_)) =
            self.active_jobs.get(&transaction)
        {
            let reason = Bytes::from_static(EARLIER_ATTEMPT_REASON);
            let vote = Vote::No { reason };
            return self.outbox.push_request(Request::Vote { transaction, vote });
        }
        let (database, executor) = (Arc::clone(&self.database), Arc::clone(&self.executor));
        let cancel_signal = Arc::<Notify>::default();
        let job = ActiveJob::Preparing(Arc::clone(&cancel_signal), None);
        self.active_jobs.insert(transaction, job);
        let stale_name = self.prepared_names.remove(&transaction);
        self.jobs.spawn(async move {
            // Run in a separate task, so that a panic in the work becomes a no vote. The panic
            // closes the connection, which rolls back.
            let mut task = JoinSet::new();
            task.spawn(async move {
                let attempt = database.prepare(
                    transaction,
                    work_bytes,
                    &*executor,
                    &cancel_signal,
                    stale_name,
                );
                attempt.await
            });
            let reason = Bytes::from_static(b"the work panicked");
            let result = task.join_next().await.and_then(Result::ok);
            let (vote, leftovers) = result.unwrap_or((Vote::No { reason }, Leftovers::EMPTY));
            JobResult::Voted(transaction, vote, leftovers)
        });
    }

    fn on_voted(&mut self, transaction: Transaction, vote: Vote, leftovers: Leftovers<D::Backend>) {
        if let Vote::Yes { .. } = vote {
            let name = self.database.names.name(transaction);
            self.prepared_names.insert(transaction, name);
            self.yes_votes.insert(transaction);
            self.legacy_votes.remove(&transaction);
            self.database.commits().record_yes_vote(transaction);
        }
        self.outbox.push_request(Request::Vote { transaction, vote });
        let deferred_decision = match self.active_jobs.remove(&transaction) {
            Some(ActiveJob::Preparing(_, deferred_decision)) => deferred_decision,
            _ => None,
        };
        if !leftovers.is_empty() {
            // Clean up after voting: the server may be down for a long time, and other databases
            // hold their locks until the vote.
            self.active_jobs.insert(transaction, ActiveJob::CleaningUp(deferred_decision));
            let database = Arc::clone(&self.database);
            self.jobs.spawn(async move {
                JobResult::AttemptCleanedUp(
                    transaction,
                    database.clean_up_attempt(transaction, leftovers).await,
                )
            });
        } else if let Some((outcome, redo)) = deferred_decision {
            self.on_decision(transaction, outcome, redo);
        }
    }

    fn on_attempt_cleaned_up(
        &mut self,
        transaction: Transaction,
        discrepancy: Option<Discrepancy>,
    ) {
        let deferred_decision = match self.active_jobs.remove(&transaction) {
            Some(ActiveJob::CleaningUp(deferred_decision)) => deferred_decision,
            _ => None,
        };
        if let Some(finished_transactions) = &mut self.finished_during_survey {
            finished_transactions.insert(transaction);
        }
        if let Some(discrepancy) = discrepancy {
            self.on_discrepancy(transaction, discrepancy);
        }
        if let Some((outcome, redo)) = deferred_decision {
            self.on_decision(transaction, outcome, redo);
        }
    }

    fn on_decision(&mut self, transaction: Transaction, outcome: Outcome, redo: Bytes) {
        match self.active_jobs.get_mut(&transaction) {
            // Defer the outcome until the prepare job ends. Only then is it known whether there is
            // anything to roll back.
            Some(ActiveJob::Preparing(cancel_signal, deferred_decision)) => {
                cancel_signal.notify_one();
                *deferred_decision = Some((outcome, redo));
                return;
            }
            Some(ActiveJob::CleaningUp(deferred_decision)) => {
                *deferred_decision = Some((outcome, redo));
                return;
            }
            // An outcome is already being applied.
            Some(ActiveJob::Deciding) => return,
            None => {}
        }
        let has_voted = self.yes_votes.contains(&transaction);
        let prepared_name = self.prepared_names.get(&transaction);
        let outcome = match (outcome, prepared_name) {
            (Outcome::Commit, _) => outcome,
            (Outcome::Abort, _) if has_voted => outcome,
            // Nothing is prepared, and no operator has committed a transaction that an earlier run
            // prepared under this ID.
            (Outcome::Abort, None)
                if self.is_surveyed && !self.committed_at_startup.contains(&transaction) =>
            {
                return self.on_outcome_applied(transaction, outcome);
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
                    commits.mark_unconfirmed(transaction);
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
        let decision = self.build_decision(transaction, outcome, redo.clone());
        self.active_jobs.insert(transaction, ActiveJob::Deciding);
        self.unconfirmed_decisions.insert(transaction, (outcome, redo));
        self.database.commits().mark_unconfirmed(transaction);
        let database = Arc::clone(&self.database);
        self.jobs.spawn(async move {
            let discrepancy = database.apply_decision(&decision).await;
            JobResult::Decided(transaction, outcome, discrepancy)
        });
    }

    fn build_decision(&self, transaction: Transaction, outcome: Outcome, redo: Bytes) -> Decision {
        let prepared_name = self.prepared_names.get(&transaction).cloned();
        Decision {
            transaction,
            was_prepared: prepared_name.is_some() || self.yes_votes.contains(&transaction),
            is_legacy_vote: prepared_name.is_none() && self.legacy_votes.contains(&transaction),
            name: prepared_name.unwrap_or_else(|| self.database.names.name(transaction)),
            outcome,
            redo,
            is_from_operator: false,
        }
    }

    fn on_discrepancy(&mut self, transaction: Transaction, discrepancy: Discrepancy) {
        self.active_jobs.remove(&transaction);
        self.prepared_names.remove(&transaction);
        // Keep a retry from mistaking it for a commit of the first release.
        self.yes_votes.insert(transaction);
        self.legacy_votes.remove(&transaction);
        let is_unknown_to_log = self.unlogged_commits.contains(&transaction);
        let reported_discrepancy = match discrepancy {
            Discrepancy::Committed if is_unknown_to_log => Discrepancy::Unknown,
            discrepancy => discrepancy,
        };
        self.database.unsettled().insert(transaction, reported_discrepancy);
        // Wake the node, which counts the unsettled transactions.
        self.outbox.wake();
        if discrepancy == Discrepancy::Committed {
            // Save it in a checkpoint, because the protocol does not repeat an abort after a
            // restart.
            let mut commits = self.database.commits();
            commits.record_reversed(transaction, is_unknown_to_log);
            drop(commits);
            self.wake_for_checkpoint();
        }
        if let Some(outcome) = self.deferred_operator_outcomes.remove(&transaction) {
            self.settle_as(transaction, outcome);
        }
    }

    fn on_outcome_applied(&mut self, transaction: Transaction, outcome: Outcome) {
        self.active_jobs.remove(&transaction);
        self.prepared_names.remove(&transaction);
        self.yes_votes.remove(&transaction);
        self.legacy_votes.remove(&transaction);
        self.unconfirmed_decisions.remove(&transaction);
        self.committed_at_startup.remove(&transaction);
        self.unlogged_commits.remove(&transaction);
        self.deferred_operator_outcomes.remove(&transaction);
        self.database.unsettled().remove(&transaction);
        if let Some(finished_transactions) = &mut self.finished_during_survey {
            finished_transactions.insert(transaction);
        }
        if outcome == Outcome::Commit {
            self.record_commit(transaction);
        }
        self.database.commits().mark_confirmed(transaction);
        // Keep commits in the log until a checkpoint covers them: a copy of the database that takes
        // over may still have them prepared.
        let kept = match outcome {
            Outcome::Commit => Kept::Log,
            Outcome::Abort => Kept::Resource,
        };
        self.outbox.push_request(Request::Done { transaction, kept });
        if outcome == Outcome::Commit {
            self.database.commits().mark_unsaved();
        }
    }

    fn record_commit(&mut self, transaction: Transaction) {
        let has_forgotten_commits = {
            let mut commits = self.database.commits();
            commits.add(transaction);
            commits.forget_oldest_batch()
        };
        if has_forgotten_commits {
            let database = Arc::clone(&self.database);
            self.jobs.spawn(async move {
                // On failure, the next batch of forgotten commits retries the cleanup.
                let _ = database.delete_obsolete_markers().await;
                JobResult::MarkersDeleted
            });
        }
    }

    /// Applies the outcomes that operators have chosen.
    fn apply_operator_outcomes(&mut self) {
        for (transaction, outcome) in self.database.take_operator_outcomes() {
            match self.active_jobs.contains_key(&transaction) {
                // Defer until the job in progress ends, and apply the outcome if that job fails
                // too.
                true => drop(self.deferred_operator_outcomes.insert(transaction, outcome)),
                false => self.settle_as(transaction, outcome),
            }
        }
    }

    fn settle_as(&mut self, transaction: Transaction, outcome: Outcome) {
        let decision = Decision {
            is_from_operator: true,
            ..self.build_decision(transaction, outcome, Bytes::new())
        };
        let is_prepared = self.prepared_names.contains_key(&transaction);
        self.active_jobs.insert(transaction, ActiveJob::Deciding);
        self.database.commits().mark_unconfirmed(transaction);
        let database = Arc::clone(&self.database);
        self.jobs.spawn(async move {
            let discrepancy = database.apply_operator_decision(&decision, is_prepared).await;
            JobResult::Settled(transaction, outcome, discrepancy)
        });
    }

    fn on_settled(&mut self, transaction: Transaction, outcome: Outcome) {
        self.on_outcome_applied(transaction, outcome);
        let mut commits = self.database.commits();
        if outcome == Outcome::Abort {
            commits.remove_undone(transaction);
        }
        // Request a checkpoint. Until one covers the commit, the log may replay it after a restart,
        // and there may be no marker row to prove it.
        commits.needs_checkpoint = true;
        drop(commits);
        self.wake_for_checkpoint();
    }

    /// Handles a database state that contradicts the outcome that an operator chose.
    fn on_settle_failed(&mut self, transaction: Transaction, discrepancy: Discrepancy) {
        // Drop an outcome chosen in the meantime, which referred to the previous discrepancy.
        self.deferred_operator_outcomes.remove(&transaction);
        self.on_discrepancy(transaction, discrepancy);
        if discrepancy == Discrepancy::Missing {
            // The protocol may have forgotten the transaction, and would not replay its commit
            // after a restart.
            self.database.commits().record_missing(transaction);
            self.wake_for_checkpoint();
        }
    }

    /// Starts a survey unless one is running. `retry` counts the failed attempts so far, whose
    /// error message a success must clear.
    fn start_survey(&mut self, mut retry: Retry) {
        if self.finished_during_survey.is_some() {
            return;
        }
        self.finished_during_survey = Some(BTreeSet::new());
        let (database, is_first_survey) = (Arc::clone(&self.database), !self.is_surveyed);
        self.jobs.spawn(async move {
            loop {
                match database.survey(is_first_survey).await {
                    Ok(survey) => {
                        if retry.failure_count > 0 {
                            database.clear_failure();
                        }
                        break JobResult::Surveyed(survey);
                    }
                    Err(error) => database.record_error(&error, &retry),
                }
                retry.back_off().await;
            }
        });
    }

    /// Handles the prepared transactions that a survey found. Commits again those that were already
    /// committed, and reports the rest to the protocol, which knows which to abort and which are in
    /// doubt.
    fn on_survey_complete(&mut self, survey: Survey, is_first_survey: bool) {
        let finished_transactions = mem::take(&mut self.finished_during_survey).unwrap_or_default();
        if !self.is_surveyed {
            self.is_surveyed = true;
            (self.committed_at_startup, self.own_commits) = (survey.committed, survey.own_commits);
        }
        let mut discovered_transactions = Vec::new();
        for (transaction, name) in survey.prepared {
            if finished_transactions.contains(&transaction)
                || self.active_jobs.contains_key(&transaction)
            {
                continue;
            }
            self.prepared_names.insert(transaction, name);
            let is_committed = self.database.commits().contains(transaction);
            if is_committed {
                // A lagging standby has taken over.
                self.apply_outcome(transaction, Outcome::Commit, Bytes::new());
            } else {
                discovered_transactions.push(transaction);
            }
        }
        let unlogged_commits = self.take_unlogged_commits();
        self.unlogged_commits.extend(&unlogged_commits);
        discovered_transactions.extend(unlogged_commits);
        self.database.refresh_lost_commits();
        self.wake_for_checkpoint();
        let unconfirmed_decisions = self.unconfirmed_decisions.iter();
        let unconfirmed_decisions = unconfirmed_decisions
            .filter(|(transaction, _)| !self.active_jobs.contains_key(transaction));
        let unconfirmed_decisions: Vec<_> =
            unconfirmed_decisions.map(|(t, decision)| (*t, decision.clone())).collect();
        for (transaction, (outcome, redo)) in unconfirmed_decisions {
            self.apply_outcome(transaction, outcome, redo);
        }
        if is_first_survey || !discovered_transactions.is_empty() {
            self.report_prepared(discovered_transactions);
        }
    }

    /// Finds transactions that are committed in the database but unknown to the log. There are two
    /// possible causes:
    ///
    /// - The participant was killed after preparing and before voting, and an operator then
    ///   committed the transaction in the database. The coordinator aborted it and may not repeat
    ///   that decision, but this node's protocol does once the transaction is reported to it.
    /// - The log is an older copy, and the commit was correct.
    fn take_unlogged_commits(&mut self) -> Vec<Transaction> {
        if !self.is_restored {
            return Vec::new();
        }
        let commits = self.database.commits();
        self.own_commits.retain(|transaction| {
            self.committed_at_startup.contains(transaction)
                && !self.yes_votes.contains(transaction)
                && !self.unconfirmed_decisions.contains_key(transaction)
                && !self.active_jobs.contains_key(transaction)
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

    fn report_prepared(&self, transactions: Vec<Transaction>) {
        self.outbox.push_request(Request::FoundPrepared { transactions });
    }
}

impl<D: Dialect> Drop for Scheduler<D> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.database.has_panicked.store(true, SeqCst);
        }
    }
}
