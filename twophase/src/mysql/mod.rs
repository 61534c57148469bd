//! MariaDB and MySQL as participants: feature `mysql`.
//!
//! [`Mysql`] is a [`Resource`] built on `XA START`, `XA PREPARE`, `XA COMMIT` and `XA ROLLBACK`.
//! The application's [`Perform`] executes the work of a transaction. This module does the rest, for
//! any protocol that implements the atomic commit contract.
//!
//! ```no_run
//! use bytes::Bytes;
//! use consensus_core::{ClusterId, NodeId};
//! use mysql_async::{Conn, prelude::Queryable as _};
//! use twophase::mysql::{Mysql, Opts, Perform, Refusal, Settings};
//!
//! struct Bank;
//!
//! impl Perform for Bank {
//!     /// `work` is a payment's name and the amount to add, such as `rent-march -250`.
//!     async fn perform(&self, connection: &mut Conn, work: Bytes) -> Result<(), Refusal> {
//!         let text = str::from_utf8(&work).map_err(|_| "not UTF-8")?;
//!         let (name, amount) = text.split_once(' ').ok_or("not a payment")?;
//!         let amount: i64 = amount.parse().map_err(|_| "not an amount")?;
//!         // The primary key rejects a duplicate payment.
//!         connection.exec_drop("INSERT INTO payment VALUES (?)", (name,)).await?;
//!         connection.exec_drop("UPDATE account SET balance = balance + ?", (amount,)).await?;
//!         Ok(())
//!     }
//! }
//!
//! /// Starts the participant of node 3. Pass the result to
//! /// `ClusterDir::start_participant` of `net-quic`.
//! async fn start(cluster: ClusterId) -> Result<Mysql, Box<dyn std::error::Error>> {
//!     let database = Opts::from_url("mysql://bank:secret@127.0.0.1:3306/bank")?;
//!     Ok(Mysql::start(Settings::new(database, cluster, NodeId(3)), Bank).await?)
//! }
//! ```
//!
//! MariaDB 10.5 or newer and MySQL 8.0.30 or newer are supported. Each connection is checked before
//! use. A server that could lose prepared transactions is rejected, and the error names the setting
//! ([`MysqlError`]). Connect directly to the server, because a proxy that resets or shares
//! connections breaks XA.
//!
//! For TLS, read the URL with [`parse`]. The client library uses the process-wide crypto provider
//! of `rustls`. If the program has not installed one by then, this module installs `ring`.
//!
//! Every transaction inserts a row into the table `atomic_commit_outcome` of its database. The row
//! proves a commit when the server's response (`XAER_NOTA`, unknown XID) proves nothing. The table
//! is created at startup. If it is missing and the role may not create tables, the error contains
//! the statement that creates it.
//!
//! The server rejects statements that commit implicitly, such as `CREATE TABLE`, inside the work.
//! It does not roll back writes to tables whose engine is not InnoDB.

mod checks;
mod connection_string;
mod dialect;
mod resource;
mod session;

pub use crate::extensions::database::{
    ConnectionStringError, Discrepancy, Prepared, Refusal, Unsettled,
};
pub use connection_string::parse;
pub use mysql_async::Opts;
pub use resource::{Mysql, Watch};

use crate::extensions::database::Limits;
use bytes::Bytes;
#[cfg(doc)]
use consensus_core::service::external::Resource;
use consensus_core::{ClusterId, NodeId};
use mysql_async::Conn;
use std::{
    format,
    string::{String, ToString as _},
    time::Duration,
};

/// Database settings of one node's participant.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The address of the database, and the role: `mysql://user:password@host:3306/database`,
    /// parsed.
    pub database: Opts,
    /// Part of the names of prepared transactions, to distinguish this cluster's from any other's.
    pub cluster: ClusterId,
    /// The participating node, which is also part of these names. Several nodes may therefore share
    /// a server and a database.
    pub participant: NodeId,
    /// The size of each of two connection pools: one for work, and one for commits and rollbacks.
    /// With separate pools, a decision never queues behind work that waits for its locks. Up to as
    /// many further connections hold prepared transactions. At least 1. Default: 8.
    pub connections: usize,
    /// How long work waits for a lock before it fails, rounded up to whole seconds. Only this
    /// timeout breaks a deadlock that spans databases. Default: 1 s.
    pub lock_timeout: Duration,
    /// How long one statement may run before the server cancels it (MySQL cancels only reads).
    /// Twice this value limits the entire work of a transaction, and the time for which a server
    /// may be unresponsive before its connection counts as lost. Default: 10 s.
    pub statement_timeout: Duration,
    /// The interval at which the participant reconciles the database's prepared transactions with
    /// its own state. Default: 5 s.
    pub sweep: Duration,
    /// The isolation level of the work. Default: [`Isolation::Serializable`].
    pub isolation: Isolation,
}

impl Settings {
    /// Creates settings with the default values.
    #[must_use]
    pub const fn new(database: Opts, cluster: ClusterId, participant: NodeId) -> Self {
        Self {
            database,
            cluster,
            participant,
            connections: 8,
            lock_timeout: Duration::from_secs(1),
            statement_timeout: Duration::from_secs(10),
            sweep: Duration::from_secs(5),
            isolation: Isolation::Serializable,
        }
    }

    fn validate(&self) -> Result<(), MysqlError> {
        match Limits::find_too_short_setting(self.statement_timeout, self.sweep) {
            Some(name) => Err(MysqlError::TooShort(name)),
            None => Ok(()),
        }
    }

    const fn limits(&self) -> Limits {
        Limits {
            connections: self.connections,
            work_timeout: self.response_timeout(),
            sweep_interval: self.sweep,
        }
    }

    /// How long a server may be unresponsive before its connection counts as lost.
    const fn response_timeout(&self) -> Duration {
        self.statement_timeout.saturating_mul(2)
    }
}

/// The transaction isolation level.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// Recommended for XA by the manuals of both products. The only level at which read locks are
    /// held until the outcome.
    #[default]
    Serializable,
    /// `XA PREPARE` releases the locks of rows that were read but not changed. Another transaction
    /// may change them before this one commits. With MariaDB's `innodb_snapshot_isolation`, work
    /// fails if it locks a row that has changed since its snapshot.
    RepeatableRead,
    /// Like [`RepeatableRead`](Self::RepeatableRead), but each statement also sees the commits
    /// since the previous statement.
    ReadCommitted,
}

/// Executes the work of a transaction in this database.
pub trait Perform: Send + Sync + 'static {
    /// Executes `work` inside a transaction that has already begun. The implementation must neither
    /// end nor prepare the transaction. If the work changes nothing, the participant votes
    /// read-only, except under [`Isolation::Serializable`], where the transaction is prepared and
    /// keeps its locks until the outcome.
    ///
    /// Return every database error, or the transaction may commit partially: after a lock timeout,
    /// the server rolls back only the failed statement and continues the transaction.
    ///
    /// # Errors
    /// Returns the reason why the work cannot be done, and the participant votes no. `?` converts a
    /// database error into such a reason.
    fn perform(
        &self,
        connection: &mut Conn,
        work: Bytes,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;
}

/// Uses the server's error code and message, such as `1062 (23000): Duplicate entry …`.
impl From<mysql_async::Error> for Refusal {
    fn from(error: mysql_async::Error) -> Self {
        Self(describe_error(&error).into())
    }
}

impl From<MysqlError> for Refusal {
    fn from(error: MysqlError) -> Self {
        match error {
            MysqlError::Database(error) => error.into(),
            other => Self(other.to_string().into()),
        }
    }
}

/// Formats the server's error code and message, or any other error.
fn describe_error(error: &mysql_async::Error) -> String {
    match error {
        mysql_async::Error::Server(server_error) => {
            format!("{} ({}): {}", server_error.code, server_error.state, server_error.message)
        }
        other => match connection_string::tls_remedy(other) {
            Some(remedy) => format!("{other}: {remedy}"),
            None => other.to_string(),
        },
    }
}

/// Why a database cannot participate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MysqlError {
    /// The database is unreachable or returned an error.
    #[error("the database cannot be used: {}", describe_error(.0))]
    Database(#[from] mysql_async::Error),
    /// The database did not respond within twice the statement timeout.
    #[error("the database does not respond")]
    Silent,
    /// The connection names no database.
    #[error(
        "the connection names no database: add it to the URL, as in mysql://user@host:3306/bank"
    )]
    NoDatabase,
    /// The server is too old to keep prepared transactions safely.
    #[error("the server is {0}: it has to be MariaDB 10.5 or newer, or MySQL 8.0.30 or newer")]
    TooOld(String),
    /// The server has a setting under which it could lose prepared or committed transactions.
    #[error("the server has {setting} = {value}, {because}: set it to {wanted}")]
    Unsafe {
        /// The name of the setting.
        setting: &'static str,
        /// The current value.
        value: String,
        /// The possible consequence.
        because: &'static str,
        /// The required value.
        wanted: &'static str,
    },
    /// The server belongs to a Galera cluster, which does not replicate XA transactions.
    #[error(
        "the server belongs to a Galera cluster (wsrep_on = ON), which has no XA transactions: \
         use a server of its own"
    )]
    Galera,
    /// The server is a replica, or a switchover is in progress.
    #[error(
        "the server is read-only (read_only = ON): connect to the primary, or wait for its promotion"
    )]
    ReadOnly,
    /// Another process participates as the same node.
    #[error(
        "node {0} of this cluster takes part in the server from another process: start each node once"
    )]
    NameTaken(NodeId),
    /// The role may not list prepared transactions.
    #[error(
        "the role may not list prepared transactions ({0}): \
         GRANT XA_RECOVER_ADMIN ON *.* TO the role that the URL names"
    )]
    MayNotRecover(String),
    /// The table that proves outcomes is unusable, or is missing and cannot be created.
    #[error(
        "the table that proves outcomes cannot be used ({why}): let an administrator run `{make}`"
    )]
    NoMarkers {
        /// The server's error message.
        why: String,
        /// The statement that creates the table.
        make: &'static str,
    },
    /// The database has tables whose changes cannot be rolled back.
    #[error(
        "these tables cannot take part in a transaction, because their storage engine is not \
         transactional: {0}. ALTER TABLE … ENGINE = InnoDB, or move them to a database of their \
         own"
    )]
    NotTransactional(String),
    /// The server does not count the rows that a connection writes.
    #[error(
        "the server does not say how many rows the work has written (SHOW SESSION STATUS has no \
         Handler_write, Handler_update or Handler_delete): connect to the server itself"
    )]
    Uncounted,
    /// The server's response leaves open whether it has prepared the transaction.
    #[error("the server does not know whether the transaction is prepared: {0}")]
    Undecided(String),
    /// The named field of [`Settings`] is below one millisecond.
    #[error("the setting {0} must be at least a millisecond")]
    TooShort(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_that_is_too_short_is_rejected_by_name() {
        let opts = Opts::from_url("mysql://bank@127.0.0.1/bank").expect("it is a URL");
        let settings = Settings::new(opts, ClusterId(7), NodeId(2));
        assert!(settings.validate().is_ok());
        let validate_with = |change: fn(&mut Settings)| {
            let mut settings = settings.clone();
            change(&mut settings);
            settings.validate().map_err(|error| error.to_string())
        };
        let too_short_error =
            |name: &str| Err(format!("the setting {name} must be at least a millisecond"));
        let sweep_result = validate_with(|settings| settings.sweep = Duration::ZERO);
        assert_eq!(sweep_result, too_short_error("sweep"));
        let statement_timeout_result =
            validate_with(|settings| settings.statement_timeout = Duration::ZERO);
        assert_eq!(statement_timeout_result, too_short_error("statement_timeout"));
    }
}
