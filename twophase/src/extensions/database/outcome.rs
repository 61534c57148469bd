//! Commits or rolls back a prepared transaction. The outcome counts as applied only once the
//! database has confirmed it.

use super::{Database, Dialect, Discrepancy, FinishResponse, HAS_ROW, jobs::Retry};
use bytes::Bytes;
use consensus_core::contract::atomic_commit::{Outcome, Transaction};
use std::string::String;

/// An outcome to apply to a transaction.
#[derive(Clone, Debug)]
pub(super) struct Decision {
    pub(super) transaction: Transaction,
    /// The name under which the transaction is prepared.
    pub(super) name: String,
    pub(super) outcome: Outcome,
    pub(super) redo: Bytes,
    /// Whether this run has seen the transaction prepared, or knows that it was.
    pub(super) was_prepared: bool,
    /// Whether the first release cast the vote and left no proof. If the transaction is no longer
    /// prepared, it was then either committed or read-only.
    pub(super) is_legacy_vote: bool,
    /// Whether an operator chose the outcome. If so, the protocol may not know the transaction.
    pub(super) is_from_operator: bool,
}

/// The result of one attempt.
enum AttemptResult {
    /// The outcome is applied, or the database definitely contradicts it.
    Finished(Option<Discrepancy>),
    RetryLater(String),
}

impl<D: Dialect> Database<D> {
    /// Commits or rolls back a prepared transaction. Retries until that succeeds or the database
    /// contradicts the outcome.
    pub(super) async fn apply_decision(&self, decision: &Decision) -> Option<Discrepancy> {
        let mut retry = Retry::default();
        let (mut applied_on_server, mut proof) = (None, Bytes::new());
        let discrepancy = loop {
            let attempt = self.try_apply_decision(decision, &mut applied_on_server, &mut proof);
            match attempt.await {
                Ok(AttemptResult::Finished(discrepancy)) => break discrepancy,
                Ok(AttemptResult::RetryLater(reason)) => self.record_failure(&reason),
                Err(error) => self.record_error(&error, &retry),
            }
            retry.back_off().await;
        };
        if retry.failure_count > 0 {
            self.clear_failure();
        }
        discrepancy
    }

    /// Makes one attempt to apply the outcome.
    ///
    /// `applied_on_server` is the server that confirmed applying it in an earlier attempt. That server no
    /// longer finds the transaction prepared, and there may be no other proof: the first release
    /// wrote none, and later proofs do not survive every failover. `proof` is the evidence obtained
    /// from the server while the transaction was still prepared.
    async fn try_apply_decision(
        &self,
        decision: &Decision,
        applied_on_server: &mut Option<String>,
        proof: &mut Bytes,
    ) -> Result<AttemptResult, D::Error> {
        let mut pooled_session = self.decision_pool.checkout().await?;
        let (name, outcome) = (&decision.name, decision.outcome);
        if outcome == Outcome::Commit && decision.redo.is_empty() {
            // Obtain a proof first: the response may be lost, and there may be no marker row.
            let new_proof = self.dialect.fetch_proof(&mut pooled_session.session, name).await?;
            if !new_proof.is_empty() {
                *proof = new_proof;
            }
        }
        let response = self.dialect.finish(&mut pooled_session.session, name, outcome);
        let response = response.await?;
        let is_unconfirmed = matches!(response, FinishResponse::Unconfirmed(_));
        let server_identity = Some(self.dialect.server_identity(&pooled_session.session));
        let result = match response {
            FinishResponse::NotFound if *applied_on_server == server_identity => {
                self.confirm_durable(&mut pooled_session.session).await?
            }
            FinishResponse::NotFound => {
                self.verify_outcome(&mut pooled_session.session, decision, proof).await?
            }
            FinishResponse::RetryLater(reason) => AttemptResult::RetryLater(reason),
            FinishResponse::Unconfirmed(reason) => {
                *applied_on_server = server_identity;
                AttemptResult::RetryLater(reason)
            }
            FinishResponse::Confirmed => {
                *applied_on_server = server_identity;
                AttemptResult::Finished(None)
            }
        };
        let is_committed =
            matches!(result, AttemptResult::Finished(None)) && outcome == Outcome::Commit;
        let has_marker_row = match decision.redo.is_empty() {
            // Only the first release prepared transactions without a marker row, and it used its
            // own names.
            true => *name != self.names.legacy_name(decision.transaction),
            false => decision.redo.starts_with(HAS_ROW),
        };
        if is_committed {
            // Remember the commit before the next query. While that query waits for a failed
            // server, a survey may reach another server, and it audits only remembered commits.
            self.record_confirming_server(&pooled_session.session, decision.transaction);
            self.commits().add(decision.transaction);
        }
        if (is_committed || is_unconfirmed) && !has_marker_row {
            // If a marker table exists by now, a restart or a later survey would find the row
            // missing.
            let marker_names = core::slice::from_ref(name);
            self.dialect.insert_markers(&mut pooled_session.session, marker_names).await?;
        }
        // Skip the reset, which is another query: the result must be reported now (see above).
        pooled_session.release_clean();
        Ok(result)
    }

    /// Remembers which server has a commit, if no marker row proves it there.
    fn record_confirming_server(&self, session: &D::Session, transaction: Transaction) {
        if let Some(server_identity) = self.dialect.identity_if_no_marker_table(session) {
            self.commits().record_confirming_server(transaction, server_identity);
        }
    }

    /// Waits for the durability of a commit that is visible but may not have reached a standby yet.
    async fn confirm_durable(&self, session: &mut D::Session) -> Result<AttemptResult, D::Error> {
        let reason = self.dialect.wait_until_durable(session).await?;
        Ok(reason.map_or(AttemptResult::Finished(None), AttemptResult::RetryLater))
    }

    /// Determines the outcome of a transaction that is not prepared. Its absence alone proves
    /// nothing: an earlier attempt or an operator may have finished it, or this server may never
    /// have had it.
    async fn verify_outcome(
        &self,
        session: &mut D::Session,
        decision: &Decision,
        proof: &Bytes,
    ) -> Result<AttemptResult, D::Error> {
        let Decision {
            transaction,
            name,
            outcome,
            redo,
            was_prepared,
            is_legacy_vote,
            is_from_operator,
        } = decision;
        let legacy_name = self.names.legacy_name(*transaction);
        let mut proven_outcome = self.dialect.proven_outcome(session, name, redo).await?;
        if proven_outcome.is_none() && *name != legacy_name {
            proven_outcome = self.dialect.proven_outcome(session, &legacy_name, redo).await?;
        }
        if proven_outcome.is_none() && !proof.is_empty() {
            proven_outcome = self.dialect.proven_outcome(session, name, proof).await?;
        }
        let mut has_marker_table = true;
        if proven_outcome.is_none() {
            // The row may have an older name, from before the database was moved or this
            // participant began to run under its node ID.
            let markers = self.dialect.list_markers(session).await?;
            has_marker_table = markers.is_some();
            let markers = markers.unwrap_or_default();
            let mut marked_transactions =
                markers.iter().map(|name| self.names.transaction_proven_by(name));
            let is_marked = marked_transactions.any(|marked| marked == Some(*transaction));
            proven_outcome = is_marked.then_some(Outcome::Commit);
        }
        let expects_proof = !redo.is_empty() || self.commits().had_marker_table();
        Ok(match (outcome, proven_outcome) {
            (Outcome::Commit, Some(Outcome::Commit)) => self.confirm_durable(session).await?,
            (Outcome::Commit, None)
                if *is_legacy_vote
                    || (!was_prepared && !expects_proof && self.is_first_run(session).await?) =>
            {
                self.dialect.insert_markers(session, &[legacy_name]).await?;
                self.record_assumed_commit(*transaction);
                AttemptResult::Finished(None)
            }
            // An administrator finished it in the database, and there is no record of how.
            (Outcome::Commit, None) if *is_from_operator && !has_marker_table => {
                AttemptResult::Finished(Some(Discrepancy::Forgotten))
            }
            (Outcome::Commit, None) if self.dialect.has_proof_expired(session, redo).await? => {
                AttemptResult::Finished(Some(Discrepancy::Unproven))
            }
            (Outcome::Commit, _) => AttemptResult::Finished(Some(Discrepancy::Missing)),
            (Outcome::Abort, Some(Outcome::Commit)) => {
                AttemptResult::Finished(Some(Discrepancy::Committed))
            }
            // It is not committed. If it is found prepared later, it is rolled back then.
            (Outcome::Abort, _) => AttemptResult::Finished(None),
        })
    }

    /// Whether this participant has never used this database before. The first release left no
    /// proof of its commits, so those that the log replays are assumed to be applied, as that
    /// release did, and are listed.
    pub(super) async fn is_first_run(&self, session: &mut D::Session) -> Result<bool, D::Error> {
        if let Some(cached_is_first_run) = self.cached_is_first_run.get() {
            return Ok(*cached_is_first_run);
        }
        let registration_marker = self.names.prefix();
        let is_first_run = match self.dialect.list_markers(session).await? {
            Some(markers) if markers.iter().any(|name| self.names.is_registration(name)) => false,
            Some(_) => {
                self.dialect.insert_markers(session, &[registration_marker]).await?;
                true
            }
            // Without a marker table, votes carry their own proof, so a vote without one is from
            // the first release.
            None => true,
        };
        Ok(*self.cached_is_first_run.get_or_init(|| is_first_run))
    }

    /// Applies the outcome that an operator chose, or finds that the database contradicts it: an
    /// administrator may have finished a transaction that was listed as prepared.
    pub(super) async fn apply_operator_decision(
        &self,
        decision: &Decision,
        is_prepared: bool,
    ) -> Option<Discrepancy> {
        if is_prepared {
            return self.apply_decision(decision).await;
        }
        let mut retry = Retry::default();
        while let Err(error) = self.try_update_markers(decision).await {
            self.record_error(&error, &retry);
            retry.back_off().await;
        }
        if retry.failure_count > 0 {
            self.clear_failure();
        }
        None
    }

    /// For a transaction that is not prepared, updates the marker rows to match the operator's
    /// outcome.
    async fn try_update_markers(&self, decision: &Decision) -> Result<(), D::Error> {
        let transaction = decision.transaction;
        let discrepancy = self.unsettled().get(&transaction).copied();
        let mut pooled_session = self.decision_pool.checkout().await?;
        let (session, name) = (&mut pooled_session.session, &decision.name);
        let is_committed =
            matches!(discrepancy, Some(Discrepancy::Committed | Discrepancy::Unknown));
        match decision.outcome {
            Outcome::Commit => {
                // Write the marker row, so that the commit is not reported missing again.
                let marker_names = core::slice::from_ref(name);
                self.dialect.insert_markers(session, marker_names).await?;
                self.record_confirming_server(&pooled_session.session, transaction);
            }
            Outcome::Abort if is_committed => {
                // Delete the marker row, which proves a commit whose work has since been undone.
                let mut marker_names =
                    self.dialect.list_markers(session).await?.unwrap_or_default();
                marker_names
                    .retain(|name| self.names.transaction_proven_by(name) == Some(transaction));
                if !marker_names.is_empty() {
                    self.dialect.delete_markers(session, &marker_names).await?;
                }
            }
            // The work is absent, and a marker row would claim the opposite.
            Outcome::Abort => {}
        }
        pooled_session.release_clean();
        Ok(())
    }
}
