//! PostgreSQL as a participant: feature `postgres`.
//!
//! [`Postgres`] is a [`Resource`] built on `PREPARE TRANSACTION`, `COMMIT PREPARED` and
//! `ROLLBACK PREPARED`. The application's [`Perform`] executes the work of a transaction. This
//! module does the rest, for any protocol that implements the atomic commit contract.
//!
//! ```no_run
//! use bytes::Bytes;
//! use consensus_core::{ClusterId, NodeId};
//! use twophase::postgres::{Perform, Postgres, PostgresError, Refusal, Settings};
//!
//! struct Bank;
//!
//! impl Perform for Bank {
//!     /// `work` is a payment's name and the amount to add, such as `rent-march -250`.
//!     async fn perform(&self, client: &tokio_postgres::Client, work: Bytes) -> Result<(), Refusal> {
//!         let text = str::from_utf8(&work).map_err(|_| "not UTF-8")?;
//!         let (name, amount) = text.split_once(' ').ok_or("not a payment")?;
//!         let amount: i64 = amount.parse().map_err(|_| "not an amount")?;
//!         // The primary key rejects a duplicate payment.
//!         client.execute("INSERT INTO payment VALUES ($1)", &[&name]).await?;
//!         client.execute("UPDATE account SET balance = balance + $1", &[&amount]).await?;
//!         Ok(())
//!     }
//! }
//!
//! /// Starts the participant of node 2. Pass the result to
//! /// `ClusterDir::start_participant` of `net-quic`.
//! async fn start(cluster: ClusterId) -> Result<Postgres, PostgresError> {
//!     let database = "host=/run/postgresql user=bank dbname=bank".parse()?;
//!     Postgres::start_as(NodeId(2), Settings::new(database, cluster), Bank).await
//! }
//! ```
//!
//! For TLS, read the connection string with [`parse`].
//!
//! | failure | recovery |
//! |---|---|
//! | crash after `PREPARE TRANSACTION`, before the participant's `Prepared` record | no yes vote was sent; at the next start, transactions in `pg_prepared_xacts` without a record are rolled back |
//! | crash after the commit record, before `COMMIT PREPARED` | the commit is requested again, and the record is kept until the database confirms it |
//! | connection lost during `PREPARE TRANSACTION` | the participant votes yes only once the old backend is gone and `pg_prepared_xacts` lists the transaction; if the work times out first, it votes no and rolls back as soon as possible |
//! | connection lost during `COMMIT PREPARED` | the statement is resent; an unknown name proves nothing, but the row that the transaction wrote proves the commit |
//! | process killed during `PREPARE TRANSACTION`, which the backend completes later | detected by rereading `pg_prepared_xacts` every [`Settings::sweep`] |
//! | a lagging standby takes over | commits that are still prepared there are committed again; the others are listed in [`Watch::unsettled`] |
//!
//! The server must be version 13 or newer, `fsync` must be on, and `max_prepared_transactions` must
//! be raised from its default of zero. The participant's sessions always wait for a synchronous
//! standby, whatever `synchronous_commit` the role or the server sets.
//!
//! The server does not prepare transactions that have used temporary objects,
//! `LISTEN` or `NOTIFY`, a cursor `WITH HOLD`, or an exported snapshot. The participant then votes
//! no, with the server's message. The work must not end its transaction. Any other change to its
//! session is undone before the next transaction.
//! `docs/reference/postgresql.md` has the requirements, and `docs/operating/in-doubt.md` the
//! procedures for operators.

mod connection_string;
mod dialect;
mod hosts;
mod libpq;
mod marker;
mod orphan;
mod primary;
mod resource;
mod self_signed;
mod session;
mod tls;

pub use crate::extensions::database::{
    ConnectionStringError, Discrepancy, Prepared, Refusal, Unsettled,
};
pub use connection_string::parse;
pub use resource::{Postgres, Watch};
pub use tls::Tls;

use crate::extensions::database::Limits;

use bytes::Bytes;
#[cfg(doc)]
use consensus_core::service::external::Resource;
use consensus_core::{ClusterId, NodeId};
use core::error::Error as _;
use std::{
    format,
    string::{String, ToString as _},
    time::Duration,
};
use tokio_postgres::Client;

/// Database settings of one node's participant.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address of the database, and the role. Only the role that prepared a transaction can
    /// commit it, so the role must not change while any transaction is prepared.
    pub database: tokio_postgres::Config,
    /// Part of the names of prepared transactions, to distinguish this cluster's from any other's.
    pub cluster: ClusterId,
    /// The size of each of two connection pools: one for work, and one for commits and rollbacks.
    /// With separate pools, a decision never queues behind work that waits for its locks. At
    /// least 1. Default: 8.
    pub connections: usize,
    /// How long work waits for a lock before it fails. Only this timeout breaks a deadlock that
    /// spans databases. Default: 1 s.
    pub lock_timeout: Duration,
    /// How long one statement may run before the server cancels it. Twice this value limits the
    /// entire work of a transaction, and the time for which a server may be unresponsive before its
    /// connection counts as lost. Default: 10 s.
    pub statement_timeout: Duration,
    /// The interval at which the participant reconciles the database's prepared transactions with
    /// its own state. Default: 5 s.
    pub sweep: Duration,
}

impl Settings {
    /// Creates settings with the default values.
    #[must_use]
    pub const fn new(database: tokio_postgres::Config, cluster: ClusterId) -> Self {
        Self {
            database,
            cluster,
            connections: 8,
            lock_timeout: Duration::from_secs(1),
            statement_timeout: Duration::from_secs(10),
            sweep: Duration::from_secs(5),
        }
    }

    fn validate(&self) -> Result<(), PostgresError> {
        match Limits::find_too_short_setting(self.statement_timeout, self.sweep) {
            Some(name) => Err(PostgresError::TooShort(name)),
            None => Ok(()),
        }
    }

    const fn limits(&self) -> Limits {
        Limits {
            connections: self.connections,
            work_timeout: self.statement_timeout.saturating_mul(2),
            sweep_interval: self.sweep,
        }
    }
}

/// Executes the work of a transaction in this database.
///
/// # Restrictions on the work
///
/// - The server rejects work that writes and also uses temporary objects, `LISTEN`, `NOTIFY` or
///   `WITH HOLD` cursors, and work that changes or locks rows of foreign tables.
/// - Work that only sends notifications counts as read-only, so they are delivered whatever the
///   outcome.
/// - A server reached through `dblink` commits on its own.
/// - Session settings, session locks and prepared statements do not carry over to later work.
pub trait Perform: Send + Sync + 'static {
    /// Executes `work` inside a transaction that has already begun. The implementation must neither
    /// end nor prepare the transaction. If the work changes nothing, the participant votes
    /// read-only.
    ///
    /// # Errors
    /// Returns the reason why the work cannot be done, and the participant votes no. `?` converts a
    /// database error into such a reason.
    fn perform(
        &self,
        client: &Client,
        work: Bytes,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;
}

/// Uses the server's error code and message, such as `23505: duplicate key value …`.
impl From<tokio_postgres::Error> for Refusal {
    fn from(error: tokio_postgres::Error) -> Self {
        Self(describe_error(&error).into())
    }
}

impl From<PostgresError> for Refusal {
    fn from(error: PostgresError) -> Self {
        match error {
            PostgresError::Database(error) => error.into(),
            other => Self(other.to_string().into()),
        }
    }
}

/// Formats the server's error code, message and hint, or any other error with its chain of causes.
fn describe_error(error: &tokio_postgres::Error) -> String {
    if let Some(server_error) = error.as_db_error() {
        let hint = server_error.hint().map(|hint| format!(" ({hint})"));
        let (code, message) = (server_error.code().code(), server_error.message());
        return format!("{code}: {message}{}", hint.unwrap_or_default());
    }
    let mut description = error.to_string();
    let mut cause = error.source();
    while let Some(source) = cause {
        let cause_text = source.to_string();
        if !description.contains(&cause_text) {
            description = format!("{description}: {cause_text}");
        }
        cause = source.source();
    }
    description
}

/// Why a database cannot participate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PostgresError {
    /// The database is unreachable or returned an error.
    #[error("the database cannot be used: {}", describe_error(.0))]
    Database(#[from] tokio_postgres::Error),
    /// The database did not respond within twice the statement timeout.
    #[error("the database does not respond")]
    Silent,
    /// The server has prepared transactions disabled.
    #[error(
        "the server prepares no transactions: set max_prepared_transactions in its postgresql.conf \
         to at least the number of transactions that may be in flight, and restart it"
    )]
    PreparesNothing,
    /// The server does not flush its writes to disk.
    #[error(
        "the server has fsync = off, so a power failure can lose prepared and committed \
         transactions: set it to on"
    )]
    FsyncOff,
    /// The server is older than version 13.
    #[error("the server has version {0}: a participant needs PostgreSQL 13 or newer")]
    Version(String),
    /// The server is a standby or has not finished recovery. The participant retries until it is
    /// promoted.
    #[error("the server is in recovery: it can take part once it is promoted")]
    InRecovery,
    /// Another participant of the cluster uses this database under the same name.
    #[error(
        "another participant has the same name in this database: start each as its node (`start_as`), \
         and each node once"
    )]
    NameTaken,
    /// A participant that was started without a node ID has left this many prepared transactions.
    #[error(
        "{0} transactions are prepared that a participant of this cluster has named without its node: start it by \
         `start` once more, and by `start_as` when `Watch::prepared` lists none"
    )]
    PreparedByStart(u64),
    /// This participant previously ran under this node ID, and is now started without one or with
    /// another.
    #[error(
        "this participant was started as node {0} before, and would not recognize the transactions \
         that it prepared and committed then: start it by `start_as` as that node again"
    )]
    StartedAs(NodeId),
    /// The server is a former primary that came back after a failover, or runs from an older copy
    /// of its files. It is used once it has been the only responding server for this long.
    #[error(
        "the server was replaced by another at a failover: stop it, and let it follow the new one. \
         If the new one is gone, this one is used once it has been the only one to respond for \
         {0:?}"
    )]
    Replaced(Duration),
    /// The role has lost its privileges on the table that proves its commits, or no longer has that
    /// table's schema in its search path.
    #[error(
        "the role cannot use the table {0}, which proves its earlier commits: grant it SELECT, INSERT and DELETE \
         there, and let its search_path begin with the schema of that table"
    )]
    ProofsOutOfReach(String),
    /// The named field of [`Settings`] is below one millisecond.
    #[error("the setting {0} must be at least a millisecond")]
    TooShort(&'static str),
    /// The server returned NULL, or no row, for the named value.
    #[error(
        "the server returns no value for {0}: let the role read it, and connect directly or \
         through a pooler in session mode"
    )]
    MissingValue(&'static str),
}
