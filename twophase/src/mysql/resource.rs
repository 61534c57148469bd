//! The resource of a MariaDB or MySQL participant: its constructor, and the operators' `Watch`.

use super::{MysqlError, Perform, Refusal, Settings, dialect::MySql, session::Session};
use crate::extensions::database::{BoxFuture, Participation, Work, public_api};
use bytes::Bytes;
use std::{boxed::Box, sync::Arc};

/// A database as a participant's resource. Dropping it closes its connections; prepared
/// transactions remain in the database.
///
/// Events are queued in memory until they are executed. The protocol's limit on transactions in
/// flight bounds the queue.
#[derive(Debug)]
pub struct Mysql(Participation<MySql>);

public_api!(Mysql, MySql, MysqlError);

impl Mysql {
    /// Connects, checks the server, reads its prepared transactions, and starts the participant.
    ///
    /// The connection uses TLS if [`Settings::database`] enables it. `require_ssl=true` in the URL
    /// accepts only certificates from public authorities;
    /// [`SslOpts::with_root_certs`](mysql_async::SslOpts::with_root_certs) adds another authority.
    ///
    /// # Errors
    /// Fails if the database cannot participate. The database is left unchanged, except that the
    /// table `atomic_commit_outcome` may have been created.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn start<W: Perform>(settings: Settings, executor: W) -> Result<Self, MysqlError> {
        Self::start_boxed(settings, Arc::new(executor)).await
    }

    fn start_boxed(
        settings: Settings,
        executor: Arc<dyn Work<MySql>>,
    ) -> BoxFuture<'static, Result<Self, MysqlError>> {
        Box::pin(async move {
            let limits = settings.limits();
            let (dialect, transaction_names) = MySql::start(settings).await?;
            let participation = Participation::start(dialect, transaction_names, limits, executor);
            Ok(Self(participation.await?))
        })
    }
}

impl<W: Perform> Work<MySql> for W {
    fn perform<'a>(
        &'a self,
        session: &'a mut Session,
        work: Bytes,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async move { Perform::perform(self, session.connection()?, work).await })
    }
}
