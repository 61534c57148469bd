//! How MariaDB and MySQL prepare, list and finish transactions.

use super::{
    Isolation, MysqlError, Settings,
    checks::{check_server, find_non_transactional_tables, has_code, initialize_database},
    describe_error,
    session::{Backend, NO_ROW_LIMIT, Session, State, convert_rows, wait_timeout_seconds},
};
use crate::extensions::database::{
    Dialect, FinishResponse, HAS_ROW, Preparation, TransactionNames, claim_idle_timeout,
};
use bytes::Bytes;
use consensus_core::contract::atomic_commit::Outcome;
use mysql_async::DriverError;
use std::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString as _},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
    vec::Vec,
};

/// Error codes of the server.
mod code {
    /// XAER_NOTA: the transaction does not exist, or another connection holds it.
    pub(super) const UNKNOWN_XID: u16 = 1397;
    /// XAER_RMFAIL: invalid in the transaction's state, such as after a deadlock.
    pub(super) const WRONG_STATE: u16 = 1399;
    /// XA_RBROLLBACK, XA_RBTIMEOUT, XA_RBDEADLOCK: the transaction was rolled back.
    pub(super) const ROLLED_BACK: [u16; 3] = [1402, 1613, 1614];
    /// There is no such connection.
    pub(super) const UNKNOWN_THREAD: u16 = 1094;
    /// The connection belongs to another role.
    pub(super) const FOREIGN_THREAD: u16 = 1095;
}

/// Maximum size in bytes of each of the two parts of an XID.
const XID_PART_BYTES_MAX: usize = 64;

/// How long to wait for the connection that prepared a transaction to close, so that another can
/// finish it.
const HOLDER_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// MariaDB releases a connection's XID and unlists the connection before InnoDB has detached the
/// transaction. An `XA COMMIT` in between succeeds without committing, and the transaction stays
/// locked until the server restarts. A role without `PROCESS` cannot see the end of that window, so
/// this wait only makes it unlikely. [`MySql::verify_commit`] detects the remaining cases.
const DETACH_DELAY: Duration = Duration::from_millis(250);

const HOLDER_STILL_OPEN_REASON: &str =
    "the connection that has prepared the transaction has not ended";

const MARKER_MISSING_REASON: &str = "\
     the server reported the transaction as committed, but its row in atomic_commit_outcome is \
     missing: a proxy has reset the connection that prepared it, and a restart of the server \
     brings it back";

/// A MariaDB or MySQL server.
///
/// The connection that prepared a transaction holds it: in MariaDB, no other connection can finish
/// it until that one closes. The connection is therefore kept until the outcome arrives, finishes
/// the transaction itself, and is then reused. If too many are held, further ones are closed, and
/// any other connection finishes their transactions.
#[derive(Debug)]
pub(crate) struct MySql {
    settings: Settings,
    holding_sessions: Mutex<BTreeMap<String, Session>>,
    /// Holders that could not finish their transactions, and may still be open on the server.
    closing_holders: Mutex<BTreeMap<String, Backend>>,
    idle_sessions: Mutex<Vec<Session>>,
    /// Connections that were idle at this time are presumed dead.
    idle_cutoff: Mutex<Instant>,
    primary: Mutex<Primary>,
    /// Tables whose changes cannot be rolled back. New work is rejected while there are any.
    non_transactional_tables: Mutex<Option<String>>,
    /// Transactions that the server reported as committed, but whose marker row is missing.
    unmarked_commits: Mutex<BTreeSet<String>>,
    /// Whether the database has been checked and has its marker table.
    is_initialized: AtomicBool,
}

/// The server that connections currently lead to.
#[derive(Debug)]
struct Primary {
    server: String,
    /// Connections opened before this time lead to a former primary. An administrator's role could
    /// still write there.
    primary_since: Instant,
}

impl MySql {
    /// Checks that the server can participate.
    pub(super) async fn start(settings: Settings) -> Result<(Self, TransactionNames), MysqlError> {
        settings.validate()?;
        let participant = format!("node{}", settings.participant);
        let transaction_names = TransactionNames::new(settings.cluster, participant);
        let server_identity = match Session::connect(&settings).await {
            Ok(mut session) => {
                initialize_database(&mut session).await?;
                if let Some(tables) = find_non_transactional_tables(&mut session).await? {
                    let prepared_names = list_prepared(&mut session).await?;
                    // Start anyway if transactions are prepared, so that their outcomes can be
                    // applied. New work is rejected.
                    if !prepared_names
                        .iter()
                        .any(|name| transaction_names.parse_transaction(name).is_some())
                    {
                        return Err(MysqlError::NotTransactional(tables));
                    }
                }
                Some(session.backend.server)
            }
            // Start anyway, because this replica may be about to take over.
            Err(MysqlError::ReadOnly) => None,
            Err(error) => return Err(error),
        };
        let dialect = Self {
            settings,
            holding_sessions: Mutex::default(),
            closing_holders: Mutex::default(),
            idle_sessions: Mutex::default(),
            idle_cutoff: Mutex::new(Instant::now()),
            is_initialized: AtomicBool::new(server_identity.is_some()),
            primary: Mutex::new(Primary {
                server: server_identity.unwrap_or_default(),
                primary_since: Instant::now(),
            }),
            non_transactional_tables: Mutex::default(),
            unmarked_commits: Mutex::default(),
        };
        Ok((dialect, transaction_names))
    }

    /// Keeps a connection that holds a prepared transaction if there is room, and closes it
    /// otherwise.
    fn keep_holder(&self, name: String, session: Session) {
        let mut holding_sessions = lock(&self.holding_sessions);
        if holding_sessions.len() < self.settings.connections {
            holding_sessions.insert(name, session);
        }
    }

    /// Kills the failed holder of `name`, if there is one, because the server may not notice that
    /// the connection was closed. Returns whether the holder has ended.
    async fn close_holder(&self, session: &mut Session, name: &str) -> Result<bool, MysqlError> {
        let Some(holder) = lock(&self.closing_holders).get(name).cloned() else {
            return Ok(true);
        };
        let mut retry_delay = Duration::from_millis(1);
        while !self.terminate_backend(session, &holder).await? {
            if retry_delay > HOLDER_CLOSE_TIMEOUT {
                return Ok(false);
            }
            tokio::time::sleep(retry_delay).await;
            retry_delay *= 2;
        }
        tokio::time::sleep(DETACH_DELAY).await;
        lock(&self.closing_holders).remove(name);
        Ok(true)
    }

    /// Verifies the server's response to a commit (success or unknown XID) against the marker row.
    async fn verify_commit(
        &self,
        session: &mut Session,
        name: &str,
        outcome: Outcome,
        response: FinishResponse,
    ) -> Result<FinishResponse, MysqlError> {
        if outcome == Outcome::Abort {
            return Ok(response);
        }
        let has_marker = has_marker_row(session, name).await?;
        if self.is_closed(session) {
            // A switchover was detected in the meantime, and a survey may already have queried the
            // new primary.
            return Err(MysqlError::ReadOnly);
        }
        let mut unmarked_commits = lock(&self.unmarked_commits);
        if has_marker {
            unmarked_commits.remove(name);
            return Ok(FinishResponse::Confirmed);
        }
        if response == FinishResponse::Confirmed {
            unmarked_commits.insert(name.into());
        }
        Ok(match unmarked_commits.contains(name) {
            true => FinishResponse::RetryLater(MARKER_MISSING_REASON.into()),
            false => FinishResponse::NotFound,
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MySql {
    /// Whether a possibly idle connection is usable. If it does not respond, all connections that
    /// were idle at that time are presumed dead.
    async fn is_alive(&self, session: &mut Session) -> bool {
        if self.is_closed(session) {
            return false;
        }
        let requested_at = Instant::now();
        let idle_cutoff = *lock(&self.idle_cutoff);
        match session.is_alive(idle_cutoff).await {
            Ok(is_alive) => return is_alive,
            Err(MysqlError::ReadOnly) => self.retire_connections(),
            Err(_) => self.close_idle(requested_at),
        }
        false
    }

    /// Replaces a connection that was lost while idle. Fails instead if it held the participant's
    /// name.
    async fn reconnect_if_lost(&self, session: &mut Session) -> Result<(), MysqlError> {
        if self.is_alive(session).await {
            return Ok(());
        }
        if session.holds_claim {
            return Err(mysql_async::Error::from(DriverError::ConnectionClosed).into());
        }
        *session = self.connect().await?;
        Ok(())
    }

    /// Retires all existing connections, even busy ones, because their server has become read-only.
    fn retire_connections(&self) {
        lock(&self.primary).primary_since = Instant::now();
    }

    /// Opens a new connection. If it leads to a different server, all earlier connections are
    /// retired.
    async fn open_session(&self) -> Result<Session, MysqlError> {
        let session = Session::connect(&self.settings).await?;
        let mut primary = lock(&self.primary);
        if session.opened_at > primary.primary_since && session.backend.server != primary.server {
            *primary = Primary {
                server: session.backend.server.clone(),
                primary_since: session.opened_at,
            };
        }
        Ok(session)
    }

    async fn check_tables(&self, session: &mut Session) -> Result<(), MysqlError> {
        let tables = find_non_transactional_tables(session).await?;
        *lock(&self.non_transactional_tables) = tables;
        Ok(())
    }
}

/// Formats a name as a two-part XID, because XA statements take no parameters. [`TransactionNames`] has built
/// or parsed the name, so it needs no escaping.
fn format_xid(name: &str) -> String {
    let (global_id, branch_qualifier) = name.split_at(name.len().min(XID_PART_BYTES_MAX));
    format!("'{global_id}','{branch_qualifier}'")
}

impl Dialect for MySql {
    type Session = Session;
    type Backend = Backend;
    type Error = MysqlError;

    fn is_transient(&self, error: &MysqlError) -> bool {
        matches!(error, MysqlError::ReadOnly | MysqlError::NameTaken(_))
    }

    fn describe_server(&self) -> String {
        let database = &self.settings.database;
        let database_name = database.db_name().unwrap_or_default();
        match database.socket() {
            Some(socket) => format!("{database_name} at {socket}"),
            None => {
                format!("{database_name} at {}:{}", database.ip_or_hostname(), database.tcp_port())
            }
        }
    }

    async fn connect(&self) -> Result<Session, MysqlError> {
        loop {
            // Take one connection at a time, leaving the rest for concurrent callers.
            let idle_session = lock(&self.idle_sessions).pop();
            let Some(mut session) = idle_session else {
                let mut session = self.open_session().await?;
                if !self.is_initialized.load(SeqCst) {
                    initialize_database(&mut session).await?;
                    self.is_initialized.store(true, SeqCst);
                }
                return Ok(session);
            };
            if self.is_alive(&mut session).await {
                return Ok(session);
            }
        }
    }

    fn close_idle(&self, requested_at: Instant) {
        let mut idle_cutoff = lock(&self.idle_cutoff);
        *idle_cutoff = requested_at.max(*idle_cutoff);
    }

    fn is_closed(&self, session: &Session) -> bool {
        session.is_closed() || session.opened_at < lock(&self.primary).primary_since
    }

    fn server_identity(&self, session: &Session) -> String {
        session.backend.server.clone()
    }

    fn backend(&self, session: &Session) -> Backend {
        session.backend.clone()
    }

    async fn claim(&self, session: &mut Session, name: &str) -> Result<bool, MysqlError> {
        let wait_timeout = wait_timeout_seconds(claim_idle_timeout(&self.settings.limits()));
        session.run(&format!("SET SESSION wait_timeout = {wait_timeout}")).await?;
        let lock_result: Vec<Option<u8>> =
            convert_rows(session.execute("SELECT GET_LOCK(?, 1)", name).await?)?;
        session.holds_claim = lock_result == [Some(1)];
        // Another server may have taken over. Check its tables now, while new work waits for the
        // claim.
        self.check_tables(session).await?;
        Ok(session.holds_claim)
    }

    fn name_taken_error(&self) -> MysqlError {
        MysqlError::NameTaken(self.settings.participant)
    }

    async fn reset(&self, session: &mut Session) -> bool {
        match &session.state {
            State::Clean => true,
            State::Used => session.reset().await,
            // Do not reset a connection that holds a prepared transaction. MariaDB 10.11 would lose
            // track of it: a later XA COMMIT succeeds but commits nothing until the server
            // restarts.
            State::HoldsPrepared(name) => {
                let name = name.clone();
                self.keep_holder(name, session.take());
                false
            }
        }
    }

    async fn begin(&self, session: &mut Session, name: &str) -> Result<(), MysqlError> {
        if let Some(tables) = &*lock(&self.non_transactional_tables) {
            return Err(MysqlError::NotTransactional(tables.clone()));
        }
        self.reconnect_if_lost(session).await?;
        session.state = State::Used;
        session.run(&format!("XA START {}", format_xid(name))).await?;
        // Insert the marker row first. After a deadlock, some versions autocommit the following
        // statements, and this one must not be among them (MySQL 99045, MDEV-37141).
        let insert_marker_sql = "INSERT INTO atomic_commit_outcome (name) VALUES (?)";
        session.execute(insert_marker_sql, name).await?;
        session.rows_written_at_begin = session.rows_written().await?;
        Ok(())
    }

    async fn roll_back(&self, session: &mut Session, name: &str) -> Result<(), MysqlError> {
        // This fails after a deadlock, which has already ended the transaction.
        let _ = session.run(&format!("XA END {}", format_xid(name))).await;
        session.run(&format!("XA ROLLBACK {}", format_xid(name))).await
    }

    async fn prepare(&self, session: &mut Session, name: &str) -> Result<Preparation, MysqlError> {
        let reject = |error: &MysqlError| {
            let reason = format!("the work has ended its transaction, or an error has: {error}");
            Ok(Preparation::Refused(reason))
        };
        if self.is_closed(session) {
            // A switchover was detected during the work.
            self.roll_back(session, name).await?;
            return Ok(Preparation::Refused(MysqlError::ReadOnly.to_string()));
        }
        let rows_written = match session.rows_written().await {
            Err(error) if has_code(&error, code::WRONG_STATE) => {
                self.roll_back(session, name).await?;
                return reject(&error);
            }
            rows_written => rows_written?,
        };
        // Restore the idle timeout, which the work may have changed. If this participant's machine
        // fails, nothing else closes the connection, which keeps all others from finishing its
        // prepared transaction.
        let wait_timeout = wait_timeout_seconds(self.settings.response_timeout());
        session.run(&format!("SET SESSION wait_timeout = {wait_timeout}")).await?;
        if let Err(error) = session.run(&format!("XA END {}", format_xid(name))).await {
            self.roll_back(session, name).await?;
            return reject(&error);
        }
        // Only a prepared transaction keeps its read locks. If they were released now, reads in
        // other databases could see newer data, and a total across databases could be wrong.
        let keeps_locks = self.settings.isolation == Isolation::Serializable;
        if rows_written == session.rows_written_at_begin && !keeps_locks {
            // Read-only, so the marker row is not needed either.
            session.run(&format!("XA ROLLBACK {}", format_xid(name))).await?;
            return Ok(Preparation::ReadOnly);
        }
        match session.run(&format!("XA PREPARE {}", format_xid(name))).await {
            Ok(()) => {
                session.state = State::HoldsPrepared(name.into());
                Ok(Preparation::Prepared { redo: Bytes::from_static(HAS_ROW) })
            }
            // The server rolled the transaction back. The caller closes the connection and votes
            // no.
            Err(error) if is_rolled_back(&error) => Err(error),
            // After any other error, it is unknown whether the storage engine has prepared the
            // transaction.
            Err(MysqlError::Database(error)) => Err(MysqlError::Undecided(describe_error(&error))),
            Err(error) => Err(error),
        }
    }

    fn is_server_response(&self, error: &MysqlError) -> bool {
        matches!(error, MysqlError::Database(mysql_async::Error::Server(_)))
    }

    async fn terminate_backend(
        &self,
        session: &mut Session,
        backend: &Backend,
    ) -> Result<bool, MysqlError> {
        self.reconnect_if_lost(session).await?;
        if backend.server != session.backend.server {
            return Ok(true);
        }
        // The server removes a connection from its list only once its work is complete or rolled
        // back.
        match session.run(&format!("KILL CONNECTION {}", backend.connection_id)).await {
            Ok(()) => Ok(false),
            Err(error)
                if has_code(&error, code::UNKNOWN_THREAD)
                    || has_code(&error, code::FOREIGN_THREAD) =>
            {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Lists the prepared transactions of the whole server. The age is known for those with a
    /// marker row in this database, and zero otherwise.
    async fn list_prepared(
        &self,
        session: &mut Session,
    ) -> Result<Vec<(String, Duration)>, MysqlError> {
        self.reconnect_if_lost(session).await?;
        let prepared_names = list_prepared(session).await?;
        // Only participants' names have a marker row, and they need no escaping.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        let plain_names = prepared_names.iter().filter(|name| name.chars().all(is_plain));
        let quoted_names: Vec<_> = plain_names.map(|name| format!("'{name}'")).collect();
        if quoted_names.is_empty() {
            return Ok(prepared_names.into_iter().map(|name| (name, Duration::ZERO)).collect());
        }
        // Only a dirty read sees the rows of uncommitted transactions.
        session.run("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await?;
        let sql = format!(
            "SELECT name, TIMESTAMPDIFF(SECOND, decided, NOW()) FROM atomic_commit_outcome \
             WHERE name IN ({}) {NO_ROW_LIMIT}",
            quoted_names.join(", ")
        );
        let ages: Vec<(String, Option<i64>)> = session.query(&sql).await?;
        let names_with_ages = prepared_names.into_iter().map(|name| {
            let age = ages.iter().find(|(marker_name, _)| *marker_name == name);
            let age_seconds = age.and_then(|(_, age_seconds)| *age_seconds);
            let age_seconds =
                age_seconds.map_or(0, |age_seconds| age_seconds.max(0).unsigned_abs());
            (name, Duration::from_secs(age_seconds))
        });
        Ok(names_with_ages.collect())
    }

    async fn finish(
        &self,
        session: &mut Session,
        name: &str,
        outcome: Outcome,
    ) -> Result<FinishResponse, MysqlError> {
        self.reconnect_if_lost(session).await?;
        let verb = match outcome {
            Outcome::Commit => "COMMIT",
            Outcome::Abort => "ROLLBACK",
        };
        let sql = format!("XA {verb} {}", format_xid(name));
        let holder = lock(&self.holding_sessions).remove(name);
        if let Some(mut holder) = holder {
            // After a switchover, the holder still leads to the old primary.
            if self.is_alive(&mut holder).await && holder.run(&sql).await.is_ok() {
                let confirmed_response = FinishResponse::Confirmed;
                let verified_response =
                    self.verify_commit(session, name, outcome, confirmed_response).await?;
                if verified_response == FinishResponse::Confirmed && holder.reset().await {
                    lock(&self.idle_sessions).push(holder);
                }
                if self.is_closed(session) {
                    // As in `verify_commit`: the reset may have waited a long time for a failed server.
                    return Err(MysqlError::ReadOnly);
                }
                return Ok(verified_response);
            }
            lock(&self.closing_holders).insert(name.into(), holder.backend.clone());
        }
        if !self.close_holder(session, name).await? {
            return Ok(FinishResponse::RetryLater(HOLDER_STILL_OPEN_REASON.into()));
        }
        let mut retry_delay = Duration::from_millis(1);
        loop {
            let response = match session.run(&sql).await {
                Ok(()) => FinishResponse::Confirmed,
                Err(error) if has_code(&error, code::UNKNOWN_XID) => {
                    match list_prepared(session)
                        .await?
                        .iter()
                        .any(|prepared_name| prepared_name == name)
                    {
                        true => FinishResponse::RetryLater(HOLDER_STILL_OPEN_REASON.into()),
                        false => FinishResponse::NotFound,
                    }
                }
                Err(error) if is_rolled_back(&error) => FinishResponse::NotFound,
                Err(error) => return Err(error),
            };
            if !matches!(response, FinishResponse::RetryLater(_)) {
                return self.verify_commit(session, name, outcome, response).await;
            }
            if retry_delay > HOLDER_CLOSE_TIMEOUT {
                return Ok(response);
            }
            tokio::time::sleep(retry_delay).await;
            retry_delay *= 2;
        }
    }

    async fn proven_outcome(
        &self,
        session: &mut Session,
        name: &str,
        _: &Bytes,
    ) -> Result<Option<Outcome>, MysqlError> {
        Ok(has_marker_row(session, name).await?.then_some(Outcome::Commit))
    }

    /// Nothing to wait for: the settings checked on every connection make each commit durable
    /// before the server responds.
    async fn wait_until_durable(&self, _: &mut Session) -> Result<Option<String>, MysqlError> {
        Ok(None)
    }

    async fn list_markers(&self, session: &mut Session) -> Result<Option<Vec<String>>, MysqlError> {
        let sql = format!("SELECT name FROM atomic_commit_outcome {NO_ROW_LIMIT}");
        Ok(Some(session.query(&sql).await?))
    }

    async fn insert_markers(
        &self,
        session: &mut Session,
        marker_names: &[String],
    ) -> Result<(), MysqlError> {
        for name in marker_names {
            let sql = "INSERT INTO atomic_commit_outcome (name) VALUES (?) \
                       ON DUPLICATE KEY UPDATE name = name";
            session.execute(sql, name).await?;
        }
        Ok(())
    }

    async fn delete_markers(
        &self,
        session: &mut Session,
        marker_names: &[String],
    ) -> Result<(), MysqlError> {
        // With `sql_mode = ORACLE`, BEGIN would open a block instead.
        session.run("START TRANSACTION").await?;
        for name in marker_names {
            // Delete one row at a time. A list of names can cause a full table scan, which waits
            // for the rows of all prepared transactions.
            let sql = "DELETE FROM atomic_commit_outcome WHERE name = ?";
            session.execute(sql, name).await?;
        }
        session.run("COMMIT").await
    }

    async fn history(&self, session: &mut Session) -> Result<String, MysqlError> {
        // After a switchover the connection still leads to the old primary, which has become
        // read-only.
        let check_result = check_server(session).await;
        if matches!(check_result, Err(MysqlError::ReadOnly)) {
            self.retire_connections();
        }
        check_result?;
        self.check_tables(session).await?;
        // Restoring a dump recreates the table without a restart, so include its creation time.
        let created_sql = "SELECT CAST(UNIX_TIMESTAMP(create_time) AS SIGNED) FROM information_schema.tables \
                    WHERE table_schema = DATABASE() AND table_name = 'atomic_commit_outcome'";
        let created_at: Vec<Option<i64>> = session.query(created_sql).await?;
        let created_at = created_at.first().copied().flatten().unwrap_or_default();
        Ok(format!("{} {created_at}", session.backend.server))
    }
}

/// Whether the transaction's marker row exists, which proves that it committed.
async fn has_marker_row(session: &mut Session, name: &str) -> Result<bool, MysqlError> {
    let sql = "SELECT 1 FROM atomic_commit_outcome WHERE name = ?";
    Ok(!session.execute(sql, name).await?.is_empty())
}

/// Whether the server reports that it has rolled the transaction back.
fn is_rolled_back(error: &MysqlError) -> bool {
    code::ROLLED_BACK.iter().any(|code| has_code(error, *code))
}

/// The names of all prepared transactions on the server, from any client.
async fn list_prepared(session: &mut Session) -> Result<Vec<String>, MysqlError> {
    let rows: Vec<(i64, i64, i64, Vec<u8>)> = session.query("XA RECOVER").await?;
    // The last column concatenates both parts of the XID. Other clients' XIDs may not be UTF-8.
    let names = rows.into_iter().map(|(.., name)| String::from_utf8(name));
    Ok(names.filter_map(Result::ok).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_name_has_two_parts() {
        let name = "a".repeat(XID_PART_BYTES_MAX);
        assert_eq!(format_xid(&name), format!("'{name}',''"));
        assert_eq!(format_xid(&format!("{name}b")), format!("'{name}','b'"));
        assert_eq!(format_xid("short"), "'short',''");
    }
}
