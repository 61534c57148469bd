//! Databases as participants: the code that all database products share.
//!
//! A [`Dialect`] defines how one product prepares, lists and finishes transactions. The rest is
//! here:
//!
//! - `name`: names of prepared transactions.
//! - `claim`: exclusive use of the participant's name.
//! - `connection_string`: the TLS parameters of connection strings.
//! - `pool`: the connection pool.
//! - `jobs`: executing and preparing one transaction.
//! - `outcome`: committing or rolling back, and proving the result.
//! - `commits`: the record of recent commits.
//! - `survey`: the periodic scan of the database's prepared transactions.
//! - `audit`: finding the commits that a server lacks after a failover.
//! - `unsettled`: discrepancies that only an operator can resolve.
//! - `scheduler`: the ordering of each transaction's jobs.
//! - `participation`: the `Resource` implementation.
//! - `public_api`: the public interface of each product.
//!
//! Two terms recur. A *marker row* is a row that a transaction inserts before it is prepared, so
//! its presence proves that the transaction committed. A server's *history* is a string that
//! changes whenever the server may have lost commits (see [`Dialect::history`]).

mod audit;
mod claim;
mod commits;
pub(crate) mod connection_string;
mod jobs;
#[cfg(doctest)]
mod manual;
mod name;
mod outcome;
mod participation;
mod pool;
mod public_api;
mod scheduler;
mod survey;
mod unsettled;

pub(crate) use claim::claim_idle_timeout;
pub use connection_string::ConnectionStringError;
pub(crate) use jobs::Database;
pub(crate) use name::TransactionNames;
pub(crate) use participation::Participation;
pub(crate) use public_api::public_api;
pub use unsettled::{Discrepancy, Unsettled};

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};
use core::{error::Error, fmt::Debug, future::Future, pin::Pin, time::Duration};
use std::{boxed::Box, string::String, time::Instant, vec::Vec};

/// The prefix of the `redo` in a yes vote whose transaction has written its marker row. A product
/// may append the row's location. Only the first release of the PostgreSQL participant left commits
/// without any proof, and votes without `redo`.
pub(crate) const HAS_ROW: &[u8] = b"row";

/// The operations that a participant needs from one database product. A session is one connection.
///
/// No call waits longer than the product's own timeouts. After an error that leaves a session in an
/// unknown state, the caller closes the session.
pub(crate) trait Dialect: Debug + Send + Sync + 'static {
    /// A connection.
    type Session: Debug + Send + Sync + 'static;
    /// Identifies the server process or thread that serves a session. Unique to each session.
    type Backend: Clone + Debug + Send + Sync + 'static;
    /// An error, with the server's error code and message.
    type Error: Error + Into<Refusal> + Send + Sync + 'static;

    /// Connects to a server that can participate now. Fails if the server is in recovery.
    fn connect(&self) -> impl Future<Output = Result<Self::Session, Self::Error>> + Send;

    /// The node that this participant runs as, for products whose participant may also run without
    /// a node ID. Default: `None`, for products whose names always include the node.
    fn node(&self) -> Option<NodeId> {
        None
    }

    /// Tells the dialect that an earlier run used a server with this history. From now on,
    /// operations that need that run's marker rows fail on connections that cannot use the existing
    /// table. If the earlier run was a different `node`, operations that need its transaction names
    /// fail too. Default: does nothing, for products where both cases fail anyway.
    fn resume(&self, _history: &str, _node: Option<NodeId>) {}

    /// Whether the error may be transient, such as a server in recovery or a name that another
    /// participant holds. The participant starts despite such an error.
    fn is_transient(&self, error: &Self::Error) -> bool;

    /// Describes the server for operators.
    fn describe_server(&self) -> String;

    /// Whether the connection is known to be lost.
    fn is_closed(&self, session: &Self::Session) -> bool;

    /// Reports that a request sent at this time got no response. The dialect must stop using its
    /// own connections that were idle at that time. Default: does nothing, because it keeps none.
    fn close_idle(&self, _requested_at: Instant) {}

    /// Identifies the session's server and the failovers that it has been through.
    fn server_identity(&self, session: &Self::Session) -> String;

    /// The backend that serves the session.
    fn backend(&self, session: &Self::Session) -> Self::Backend;

    /// Claims a participant's name for the lifetime of the session. Returns whether that succeeded
    /// within one second. The server releases the name within seconds if the session's machine
    /// fails.
    fn claim(
        &self,
        session: &mut Self::Session,
        name: &str,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// The error for a name that another participant holds. Its message gives the remedy.
    fn name_taken_error(&self) -> Self::Error;

    /// Resets a session after its transaction has ended. Returns whether the session can be reused;
    /// if not, the caller closes it.
    fn reset(&self, session: &mut Self::Session) -> impl Future<Output = bool> + Send;

    /// Begins the transaction that will be prepared as `name`.
    fn begin(
        &self,
        session: &mut Self::Session,
        name: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Rolls back a transaction that was begun but not prepared.
    fn roll_back(
        &self,
        session: &mut Self::Session,
        name: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Prepares the transaction started by [`begin`](Self::begin), including its marker row.
    fn prepare(
        &self,
        session: &mut Self::Session,
        name: &str,
    ) -> impl Future<Output = Result<Preparation, Self::Error>> + Send;

    /// Whether the error is a response from the server, which proves that nothing was prepared.
    /// After any other error, the result is unknown.
    fn is_server_response(&self, error: &Self::Error) -> bool;

    /// Terminates `backend`. Returns whether it is gone, in which case its work is either complete
    /// or rolled back.
    fn terminate_backend(
        &self,
        session: &mut Self::Session,
        backend: &Self::Backend,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// The names and ages of all prepared transactions that this session can finish, including
    /// those of other participants.
    fn list_prepared(
        &self,
        session: &mut Self::Session,
    ) -> impl Future<Output = Result<Vec<(String, Duration)>, Self::Error>> + Send;

    /// Obtains evidence from which [`proven_outcome`](Self::proven_outcome) can later determine the outcome of
    /// the transaction prepared as `name`, for a vote that carried none. Empty if nothing is
    /// prepared. Default: empty, for products that always write a marker row.
    fn fetch_proof(
        &self,
        _session: &mut Self::Session,
        _name: &str,
    ) -> impl Future<Output = Result<Bytes, Self::Error>> + Send {
        core::future::ready(Ok(Bytes::new()))
    }

    /// Commits or rolls back the transaction prepared as `name`.
    fn finish(
        &self,
        session: &mut Self::Session,
        name: &str,
        outcome: Outcome,
    ) -> impl Future<Output = Result<FinishResponse, Self::Error>> + Send;

    /// The outcome that the database can prove for a transaction that is not prepared, from its
    /// marker row or from the `redo` of its vote. `None` if there is no proof.
    fn proven_outcome(
        &self,
        session: &mut Self::Session,
        name: &str,
        redo: &Bytes,
    ) -> impl Future<Output = Result<Option<Outcome>, Self::Error>> + Send;

    /// Whether the database once had the proof that `redo` refers to and has deleted it because of
    /// its age. Default: false, for products that keep all proofs.
    fn has_proof_expired(
        &self,
        _session: &mut Self::Session,
        _redo: &Bytes,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send {
        core::future::ready(Ok(false))
    }

    /// Waits until all earlier writes are as durable as the server is configured to make them.
    /// Returns the reason if that cannot be confirmed now.
    fn wait_until_durable(
        &self,
        session: &mut Self::Session,
    ) -> impl Future<Output = Result<Option<String>, Self::Error>> + Send;

    /// The names of all marker rows, including those of other participants. `None` if there is no
    /// marker table, which is allowed.
    fn list_markers(
        &self,
        session: &mut Self::Session,
    ) -> impl Future<Output = Result<Option<Vec<String>>, Self::Error>> + Send;

    /// Inserts marker rows and keeps existing ones. Does nothing if there is no marker table.
    fn insert_markers(
        &self,
        session: &mut Self::Session,
        marker_names: &[String],
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Deletes marker rows.
    fn delete_markers(
        &self,
        session: &mut Self::Session,
        marker_names: &[String],
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// If the session has no marker table, returns its server's identity in the format of
    /// [`history`](Self::history). Default: `None`, for products that always write marker rows.
    fn identity_if_no_marker_table(&self, _session: &Self::Session) -> Option<String> {
        None
    }

    /// Identifies the server, the failovers that it has been through, and its last start. The value
    /// changes whenever the server may have lost a confirmed commit. Without a marker table it ends
    /// in a space, and is a prefix of the value that it has once the table exists.
    fn history(
        &self,
        session: &mut Self::Session,
    ) -> impl Future<Output = Result<String, Self::Error>> + Send;
}

/// The result of preparing a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Preparation {
    /// Prepared. `redo` is handed back with the outcome and identifies the proof of that outcome:
    /// [`HAS_ROW`], or product-specific data.
    Prepared { redo: Bytes },
    /// The transaction changed nothing and has ended.
    ReadOnly,
    /// Prepared, but the server could not confirm the configured durability, for the given reason.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(dead_code, reason = "MariaDB and MySQL confirm it or return an error")
    )]
    Unconfirmed(String),
    /// The transaction could not be prepared and was rolled back, for the given reason.
    Refused(String),
}

/// A server's response to a commit or rollback of a prepared transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FinishResponse {
    /// Applied and confirmed.
    Confirmed,
    /// Applied, but the server could not confirm the configured durability, for the given reason.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(dead_code, reason = "MariaDB and MySQL confirm it or return an error")
    )]
    Unconfirmed(String),
    /// No transaction is prepared under this name. This does not prove either outcome.
    NotFound,
    /// Not applied, for the given reason. The caller retries.
    #[cfg_attr(
        not(feature = "mysql"),
        expect(dead_code, reason = "PostgreSQL reports an error instead")
    )]
    RetryLater(String),
}

/// A type-erased future. Without boxing, code that is generic over an application's types, or
/// awaited there, would be compiled again in each application.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Executes the work of a transaction in a database.
pub(crate) trait Work<D: Dialect>: Send + Sync + 'static {
    /// Executes `work` inside a transaction that has already begun.
    fn perform<'a>(
        &'a self,
        session: &'a mut D::Session,
        work: Bytes,
    ) -> BoxFuture<'a, Result<(), Refusal>>;
}

/// Limits on a participant's use of its database.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The size of each of the two pools: one for work, and one for commits and rollbacks.
    pub(crate) connections: usize,
    /// The time limit for the entire work of one transaction.
    pub(crate) work_timeout: Duration,
    /// The interval between surveys of the database's prepared transactions.
    pub(crate) sweep_interval: Duration,
}

impl Limits {
    /// How the work limit is configured, for the timeout message.
    const WORK_TIMEOUT_HINT: &str = "twice the statement timeout";

    /// The name of the first setting below one millisecond, if any. Without a statement timeout the
    /// database may never respond, and without surveys no discrepancy is reported.
    pub(crate) fn find_too_short_setting(
        statement_timeout: Duration,
        sweep_interval: Duration,
    ) -> Option<&'static str> {
        let settings = [("statement_timeout", statement_timeout), ("sweep", sweep_interval)];
        let mut too_short_settings =
            settings.into_iter().filter(|(_, value)| *value < Duration::from_millis(1));
        too_short_settings.next().map(|(name, _)| name)
    }
}

/// The reason for a no vote, which is passed to the client that began the transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal(pub Bytes);

impl From<&str> for Refusal {
    fn from(reason: &str) -> Self {
        Self(Bytes::copy_from_slice(reason.as_bytes()))
    }
}

/// A transaction that is prepared in the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prepared {
    /// The transaction ID. To resolve the transaction, make a heuristic decision through the
    /// protocol, never directly in the database: see
    /// [`Ask::DecideByHand`](consensus_core::service::external::Ask::DecideByHand).
    pub transaction: Transaction,
    /// How long the transaction has held its locks and blocked the database's garbage collection.
    pub age: Duration,
}
