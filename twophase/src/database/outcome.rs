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
    pub(super) seen: bool,
    /// Whether the first release cast the vote and left no proof. If the transaction is no longer
    /// prepared, it was then either committed or read-only.
    pub(super) unproven: bool,
    /// Whether an operator chose the outcome. If so, the protocol may not know the transaction.
    pub(super) is_chosen: bool,
}

/// The result of one attempt.
enum AttemptResult {
    /// The outcome is applied, or the database definitely contradicts it.
    Settled(Option<Discrepancy>),
    NotYet(String),
}

impl<D: Dialect> Database<D> {
    /// Commits or rolls back a prepared transaction. Retries until that succeeds or the database
    /// contradicts the outcome.
    pub(super) async fn decide(&self, decision: &Decision) -> Option<Discrepancy> {
        let mut tries = Retry::default();
        let (mut done_at, mut proof) = (None, Bytes::new());
        let settled = loop {
            let tried = self.try_to_decide(decision, &mut done_at, &mut proof);
            match tried.await {
                Ok(AttemptResult::Settled(settled)) => break settled,
                Ok(AttemptResult::NotYet(reason)) => self.note(&reason),
                Err(error) => self.note_error(&error, &tries),
            }
            tries.pause().await;
        };
        if tries.count > 0 {
            self.note_success();
        }
        settled
    }

    /// Makes one attempt to apply the outcome.
    ///
    /// `done_at` is the server that confirmed applying it in an earlier attempt. That server no
    /// longer finds the transaction prepared, and there may be no other proof: the first release
    /// wrote none, and later proofs do not survive every failover. `proof` is the evidence obtained
    /// from the server while the transaction was still prepared.
    async fn try_to_decide(
        &self,
        decision: &Decision,
        done_at: &mut Option<String>,
        proof: &mut Bytes,
    ) -> Result<AttemptResult, D::Error> {
        let mut pooled = self.decisions.checkout().await?;
        let (name, outcome) = (&decision.name, decision.outcome);
        if outcome == Outcome::Commit && decision.redo.is_empty() {
            // Obtain a proof first: the response may be lost, and there may be no marker row.
            let prepared = self.dialect.proof(&mut pooled.session, name).await?;
            if !prepared.is_empty() {
                *proof = prepared;
            }
        }
        let finish = self.dialect.finish(&mut pooled.session, name, outcome);
        let finish = finish.await?;
        let is_unconfirmed = matches!(finish, FinishResponse::Unconfirmed(_));
        let server = Some(self.dialect.identity(&pooled.session));
        let tried = match finish {
            FinishResponse::NotFound if *done_at == server => {
                self.confirm(&mut pooled.session).await?
            }
            FinishResponse::NotFound => self.prove(&mut pooled.session, decision, proof).await?,
            FinishResponse::NotYet(reason) => AttemptResult::NotYet(reason),
            FinishResponse::Unconfirmed(reason) => {
                *done_at = server;
                AttemptResult::NotYet(reason)
            }
            FinishResponse::Confirmed => {
                *done_at = server;
                AttemptResult::Settled(None)
            }
        };
        let is_done = matches!(tried, AttemptResult::Settled(None)) && outcome == Outcome::Commit;
        let has_row = match decision.redo.is_empty() {
            // Only the first release prepared transactions without a marker row, and it used its
            // own names.
            true => *name != self.names.first_name(decision.transaction),
            false => decision.redo.starts_with(HAS_ROW),
        };
        if is_done {
            // Remember the commit before the next query. While that query waits for a failed
            // server, a survey may reach another server, and it audits only remembered commits.
            self.note_server(&pooled.session, decision.transaction);
            self.commits().add(decision.transaction);
        }
        if (is_done || is_unconfirmed) && !has_row {
            // If a marker table exists by now, a restart or a later survey would find the row
            // missing.
            let names = core::slice::from_ref(name);
            self.dialect.mark(&mut pooled.session, names).await?;
        }
        // Skip the reset, which is another query: the result must be reported now (see above).
        pooled.release_clean();
        Ok(tried)
    }

    /// Remembers which server has a commit, if no marker row proves it there.
    fn note_server(&self, session: &D::Session, transaction: Transaction) {
        if let Some(server) = self.dialect.without_rows(session) {
            self.commits().confirmed_by(transaction, server);
        }
    }

    /// Waits for the durability of a commit that is visible but may not have reached a standby yet.
    async fn confirm(&self, session: &mut D::Session) -> Result<AttemptResult, D::Error> {
        let reason = self.dialect.settle(session).await?;
        Ok(reason.map_or(AttemptResult::Settled(None), AttemptResult::NotYet))
    }

    /// Determines the outcome of a transaction that is not prepared. Its absence alone proves
    /// nothing: an earlier attempt or an operator may have finished it, or this server may never
    /// have had it.
    async fn prove(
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
            seen,
            unproven,
            is_chosen,
        } = decision;
        let first_name = self.names.first_name(*transaction);
        let mut proven = self.dialect.outcome(session, name, redo).await?;
        if proven.is_none() && *name != first_name {
            proven = self.dialect.outcome(session, &first_name, redo).await?;
        }
        if proven.is_none() && !proof.is_empty() {
            proven = self.dialect.outcome(session, name, proof).await?;
        }
        let mut has_rows = true;
        if proven.is_none() {
            // The row may have an older name, from before the database was moved or this
            // participant began to run under its node ID.
            let markers = self.dialect.markers(session).await?;
            has_rows = markers.is_some();
            let markers = markers.unwrap_or_default();
            let mut marked = markers.iter().map(|name| self.names.proven(name));
            let is_marked = marked.any(|marked| marked == Some(*transaction));
            proven = is_marked.then_some(Outcome::Commit);
        }
        let has_proof = !redo.is_empty() || self.commits().had_rows();
        Ok(match (outcome, proven) {
            (Outcome::Commit, Some(Outcome::Commit)) => self.confirm(session).await?,
            (Outcome::Commit, None)
                if *unproven || (!seen && !has_proof && self.is_first_run(session).await?) =>
            {
                self.dialect.mark(session, &[first_name]).await?;
                self.take_over(*transaction);
                AttemptResult::Settled(None)
            }
            // An administrator finished it in the database, and there is no record of how.
            (Outcome::Commit, None) if *is_chosen && !has_rows => {
                AttemptResult::Settled(Some(Discrepancy::Forgotten))
            }
            (Outcome::Commit, None) if self.dialect.has_forgotten(session, redo).await? => {
                AttemptResult::Settled(Some(Discrepancy::Unproven))
            }
            (Outcome::Commit, _) => AttemptResult::Settled(Some(Discrepancy::Missing)),
            (Outcome::Abort, Some(Outcome::Commit)) => {
                AttemptResult::Settled(Some(Discrepancy::Committed))
            }
            // It is not committed. If it is found prepared later, it is rolled back then.
            (Outcome::Abort, _) => AttemptResult::Settled(None),
        })
    }

    /// Whether this participant has never used this database before. The first release left no
    /// proof of its commits, so those that the log replays are assumed to be applied, as that
    /// release did, and are listed.
    pub(super) async fn is_first_run(&self, session: &mut D::Session) -> Result<bool, D::Error> {
        if let Some(cached) = self.first_run.get() {
            return Ok(*cached);
        }
        let registered = self.names.prefix();
        let first = match self.dialect.markers(session).await? {
            Some(markers) if markers.iter().any(|name| self.names.is_registration(name)) => false,
            Some(_) => {
                self.dialect.mark(session, &[registered]).await?;
                true
            }
            // Without a marker table, votes carry their own proof, so a vote without one is from
            // the first release.
            None => true,
        };
        Ok(*self.first_run.get_or_init(|| first))
    }

    /// Applies the outcome that an operator chose, or finds that the database contradicts it: an
    /// administrator may have finished a transaction that was listed as prepared.
    pub(super) async fn settle(
        &self,
        decision: &Decision,
        is_prepared: bool,
    ) -> Option<Discrepancy> {
        if is_prepared {
            return self.decide(decision).await;
        }
        let mut tries = Retry::default();
        while let Err(discrepancy) = self.try_to_settle(decision).await {
            self.note_error(&discrepancy, &tries);
            tries.pause().await;
        }
        if tries.count > 0 {
            self.note_success();
        }
        None
    }

    /// For a transaction that is not prepared, updates the marker rows to match the operator's
    /// outcome.
    async fn try_to_settle(&self, decision: &Decision) -> Result<(), D::Error> {
        let transaction = decision.transaction;
        let discrepancy = self.unsettled().get(&transaction).copied();
        let mut pooled = self.decisions.checkout().await?;
        let (session, name) = (&mut pooled.session, &decision.name);
        let is_committed = matches!(
            discrepancy,
            Some(Discrepancy::Committed | Discrepancy::Unknown)
        );
        match decision.outcome {
            Outcome::Commit => {
                // Write the marker row, so that the commit is not reported missing again.
                let names = core::slice::from_ref(name);
                self.dialect.mark(session, names).await?;
                self.note_server(&pooled.session, transaction);
            }
            Outcome::Abort if is_committed => {
                // Delete the marker row, which proves a commit whose work has since been undone.
                let mut rows = self.dialect.markers(session).await?.unwrap_or_default();
                rows.retain(|name| self.names.proven(name) == Some(transaction));
                if !rows.is_empty() {
                    self.dialect.unmark(session, &rows).await?;
                }
            }
            // The work is absent, and a marker row would claim the opposite.
            Outcome::Abort => {}
        }
        pooled.release_clean();
        Ok(())
    }
}
