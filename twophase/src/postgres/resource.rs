//! The resource of a PostgreSQL participant: its constructors, and the operators' `Watch`.

use super::{
    Perform, PostgresError, Refusal, Settings,
    dialect::PostgreSql,
    session::{Connector, Session},
};
use crate::extensions::database::{BoxFuture, Participation, Work, public_api};
use bytes::Bytes;
use consensus_core::{NodeId, contract::atomic_commit::Transaction};
use std::{boxed::Box, sync::Arc, vec::Vec};
use tokio_postgres::{NoTls, Socket, tls::MakeTlsConnect};

/// A database as a participant's resource. Dropping it closes its connections; prepared
/// transactions remain in the database.
///
/// Events are queued in memory until they are executed. The protocol's limit on transactions in
/// flight bounds the queue.
#[derive(Debug)]
pub struct Postgres(Participation<PostgreSql>);

public_api!(Postgres, PostgreSql, PostgresError);

impl Watch {
    /// Commits of the first release that this run assumed to be applied, as that release did,
    /// because they left no proof. Only the first start after an upgrade finds any.
    #[must_use]
    pub fn taken_over(&self) -> Vec<Transaction> {
        self.0.assumed_commits()
    }
}

impl Postgres {
    /// Connects without TLS, reads the database's prepared transactions, and starts as the only
    /// participant of its cluster in this database.
    ///
    /// New programs should call [`start_as`](Self::start_as). A participant that has run with
    /// `start` can switch once nothing is prepared, and must never switch back.
    ///
    /// # Errors
    /// Fails if the database cannot be used. The database is left unchanged.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start<W: Perform>(settings: Settings, executor: W) -> Result<Self, PostgresError> {
        Self::start_with(settings, executor, NoTls).await
    }

    /// Like [`start`](Self::start), over TLS. [`parse`](super::parse) returns a connector.
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start_with<W, T>(
        settings: Settings,
        executor: W,
        tls: T,
    ) -> Result<Self, PostgresError>
    where
        W: Perform,
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as tokio_postgres::tls::TlsConnect<Socket>>::Future: Send,
    {
        let connector = Connector::new(&settings, tls);
        Self::start_boxed(None, settings, Arc::new(executor), connector).await
    }

    /// Like [`start`](Self::start), as the participant of `node`. Several such participants may
    /// share a server and a database.
    ///
    /// # Errors
    /// Same as [`start`](Self::start). Also fails while a transaction is prepared that was begun by
    /// a participant running with [`start`](Self::start), which alone can finish it.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start_as<W: Perform>(
        node: NodeId,
        settings: Settings,
        executor: W,
    ) -> Result<Self, PostgresError> {
        Self::start_as_with(node, settings, executor, NoTls).await
    }

    /// Like [`start_as`](Self::start_as), over TLS. [`parse`](super::parse) returns a connector.
    ///
    /// # Errors
    /// Same as [`start_as`](Self::start_as).
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start_as_with<W, T>(
        node: NodeId,
        settings: Settings,
        executor: W,
        tls: T,
    ) -> Result<Self, PostgresError>
    where
        W: Perform,
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as tokio_postgres::tls::TlsConnect<Socket>>::Future: Send,
    {
        let connector = Connector::new(&settings, tls);
        Self::start_boxed(Some(node), settings, Arc::new(executor), connector).await
    }

    fn start_boxed(
        node: Option<NodeId>,
        settings: Settings,
        executor: Arc<dyn Work<PostgreSql>>,
        connector: Connector,
    ) -> BoxFuture<'static, Result<Self, PostgresError>> {
        Box::pin(async move {
            let limits = settings.limits();
            let (dialect, transaction_names) = PostgreSql::start(node, settings, connector).await?;
            let participation = Participation::start(dialect, transaction_names, limits, executor);
            Ok(Self(participation.await?))
        })
    }
}

impl<W: Perform> Work<PostgreSql> for W {
    fn perform<'a>(
        &'a self,
        session: &'a mut Session,
        work: Bytes,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(Perform::perform(self, &session.client, work))
    }
}
