//! Connections to the database.

use super::{
    PostgresError, Settings, hosts::connect_to_primary, marker::MarkerTable, primary::Instance,
};
use core::{fmt, future::Future, future::poll_fn, pin::Pin, str::FromStr};
use std::{
    boxed::Box,
    format,
    string::String,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
    vec::Vec,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{
    AsyncMessage, Client, Connection, SimpleQueryMessage, SimpleQueryRow, Socket,
    error::Severity,
    tls::{MakeTlsConnect, TlsConnect},
    types::{ToSql, Type},
};

/// The server process behind a connection. PIDs are reused, so the start time is part of the
/// identity.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    pub(super) pid: i32,
    pub(super) start_time: i64,
}

/// The value of a placeholder in a statement.
pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) fn text_parameter(value: &(impl ToSql + Sync)) -> Parameter<'_> {
    (value, Type::TEXT)
}

/// Quotes a value for a statement that takes no parameters, such as `SET` or `COMMIT PREPARED`. The
/// result does not depend on `standard_conforming_strings`.
pub(super) fn quote_literal(value: &str) -> String {
    let escaped = value.replace('\'', "''").replace('\\', r"\\");
    let prefix = if value.contains('\\') { "E" } else { "" };
    format!("{prefix}'{escaped}'")
}

/// Parses a column that must have a value. `column_name` is for the error.
pub(super) fn required_column<T: FromStr>(
    row: Option<&SimpleQueryRow>,
    column_index: usize,
    column_name: &'static str,
) -> Result<T, PostgresError> {
    let value = row.and_then(|row| row.get(column_index)?.parse().ok());
    value.ok_or(PostgresError::MissingValue(column_name))
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(super) client: Client,
    pub(super) backend: Backend,
    /// The server is a standby, or has not finished starting.
    pub(super) is_in_recovery: bool,
    pub(super) instance: Instance,
    /// `MarkerTable::None` until the table has been looked up.
    pub(super) markers: MarkerTable,
    /// Number of prepared transactions that this participant began when it ran with `start`, and no
    /// longer recognizes.
    pub(super) orphan_count: u64,
    timeout: Duration,
    /// The server's warnings since the last query began.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl Session {
    /// Fails while there are orphans, because not finding a transaction then proves nothing.
    pub(super) const fn ensure_no_orphans(&self) -> Result<(), PostgresError> {
        match self.orphan_count {
            0 => Ok(()),
            count => Err(PostgresError::PreparedByStart(count)),
        }
    }

    /// Executes statements and returns their rows.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<SimpleQueryRow>, PostgresError> {
        self.warnings().clear();
        let response = tokio::time::timeout(self.timeout, self.client.simple_query(sql));
        let response = response.await.map_err(|_| PostgresError::Silent)??;
        let rows = response.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Executes one statement with parameters, in one round trip. Returns the first column, which
    /// must be text and never NULL.
    pub(super) async fn execute(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, PostgresError> {
        let rows = tokio::time::timeout(self.timeout, self.client.query_typed(sql, parameters));
        let rows = rows.await.map_err(|_| PostgresError::Silent)??;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Like [`execute`](Self::execute), in a transaction of its own with these `SET` statements.
    pub(super) async fn execute_in_transaction(
        &self,
        set_statements: &[&str],
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, PostgresError> {
        let begin_sql = format!("BEGIN; {}", set_statements.join("; "));
        // The first poll sends all three in order, so neither an error nor a cancellation leaves
        // the transaction open. After an error, COMMIT rolls back.
        let (begin_result, rows, commit_result) = tokio::join!(
            biased;
            self.query(&begin_sql),
            self.execute(sql, parameters),
            self.query("COMMIT")
        );
        let rows = begin_result.and(rows)?;
        commit_result.map(|_| rows)
    }

    /// Takes the warnings of the last query. The server sends them before the response.
    pub(super) fn take_warnings(&self) -> Option<String> {
        let warnings = core::mem::take(&mut *self.warnings());
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    fn warnings(&self) -> MutexGuard<'_, Vec<String>> {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

type ConnectFuture = Pin<Box<dyn Future<Output = Result<Session, PostgresError>> + Send>>;

/// A connection factory.
#[derive(Clone)]
pub(super) struct Connector(Arc<dyn Fn(Instance) -> ConnectFuture + Send + Sync>);

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connect")
    }
}

impl Connector {
    pub(super) fn new<T>(settings: &Settings, tls: T) -> Self
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let settings = settings.clone();
        Self(Arc::new(move |primary| {
            let (settings, tls) = (settings.clone(), tls.clone());
            Box::pin(async move { connect_to_primary(&settings, tls, &primary).await })
        }))
    }

    /// Connects to `primary` if it responds. Otherwise the result may be any server, even one in
    /// recovery.
    pub(super) async fn connect(&self, primary: Instance) -> Result<Session, PostgresError> {
        (self.0)(primary).await
    }
}

impl Session {
    /// Sets up a new connection and identifies its server.
    pub(super) async fn open<S>(
        (client, mut connection): (Client, Connection<Socket, S>),
        settings: &Settings,
    ) -> Result<Self, PostgresError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let warnings = Arc::<Mutex<Vec<String>>>::default();
        let warning_sink = Arc::clone(&warnings);
        // The task ends when the client is dropped or the server disconnects. In the latter case,
        // the client returns an error.
        tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notice(notice) = message
                    && notice.parsed_severity() == Some(Severity::Warning)
                {
                    let warning = format!("{}: {}", notice.code().code(), notice.message());
                    let mut warning_sink =
                        warning_sink.lock().unwrap_or_else(PoisonError::into_inner);
                    warning_sink.push(warning);
                }
            }
        });
        let mut session = Self {
            client,
            backend: Backend { pid: 0, start_time: 0 },
            is_in_recovery: false,
            instance: Instance::default(),
            markers: MarkerTable::None,
            orphan_count: 0,
            timeout: settings.limits().work_timeout,
            warnings,
        };
        let settings_sql = session_settings_sql(settings);
        let rows = session
            .query(&format!(
                "{settings_sql}; SELECT pg_is_in_recovery(), \
                 CASE WHEN pg_is_in_recovery() THEN '' ELSE ({SERVER_IDENTITY_SQL}) END, {SERVER_START_TIME_SQL}, {FORCE_SYNCHRONOUS_COMMIT_SQL}; \
                 {USE_LOGIN_ROLE_SQL}; SELECT pid, {BACKEND_START_TIME_SQL} FROM pg_stat_activity WHERE pid = pg_backend_pid()"
            ))
            .await?;
        let (server_row, backend_row) = (rows.first(), rows.get(1));
        session.is_in_recovery =
            required_column::<char>(server_row, 0, "pg_is_in_recovery()")? == 't';
        session.instance = Instance {
            server: required_column(server_row, 1, "pg_control_system()")?,
            start_time: required_column(server_row, 2, "pg_postmaster_start_time()")?,
        };
        session.backend = Backend {
            pid: required_column(backend_row, 0, "pg_stat_activity.pid")?,
            start_time: required_column(backend_row, 1, "pg_stat_activity.backend_start")?,
        };
        Ok(session)
    }

    /// Whether the server is out of recovery and has not been superseded by `primary`.
    pub(super) fn is_eligible(&self, primary: &Instance) -> bool {
        !self.is_in_recovery && !primary.supersedes(&self.instance)
    }

    /// Whether this server is preferable to that of `other`: only this one is out of recovery, or
    /// it supersedes the other.
    pub(super) fn is_better_than(&self, other: &Self) -> bool {
        other.is_in_recovery && !self.is_in_recovery || self.instance.supersedes(&other.instance)
    }
}

/// Backends belong to the role that logged in. A default role (`ALTER ROLE … SET role`) may neither
/// see their start times nor terminate them, so this drops it until the transaction ends.
pub(super) const USE_LOGIN_ROLE_SQL: &str = "SET LOCAL ROLE NONE";

/// An SQL expression for the server's start time.
pub(super) const SERVER_START_TIME_SQL: &str = "extract(epoch FROM pg_postmaster_start_time())";

/// An SQL expression for the start time of a backend in `pg_stat_activity`. Two sessions compare
/// it, so it must not depend on their `TimeZone` or `DateStyle`.
pub(super) const BACKEND_START_TIME_SQL: &str =
    "(extract(epoch FROM backend_start) * 1000000)::bigint";

/// An SQL expression that makes the session wait until a synchronous standby has flushed its
/// writes. With `off` or `local`, which a role, a database or the server may set, a vote or commit
/// would count although a failover loses it. The stronger `remote_apply` is kept.
pub(super) const FORCE_SYNCHRONOUS_COMMIT_SQL: &str = "set_config('synchronous_commit', \
     CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' \
     ELSE 'on' END, false)";

/// A query for the system identifier and timeline of a server that is not in recovery.
pub(super) const SERVER_IDENTITY_SQL: &str = "SELECT system_identifier || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8) \
     FROM pg_control_system()";

/// Converts a timeout to the server's range. Zero would disable the timeout.
pub(super) fn timeout_millis(timeout: Duration) -> u128 {
    timeout.as_millis().clamp(1, 2_147_483_647)
}

/// The session settings for every transaction. They enable warnings, which a role or database may
/// have turned off, because only a warning reveals that a standby lacks a write.
pub(super) fn session_settings_sql(settings: &Settings) -> String {
    let lock_timeout_ms = timeout_millis(settings.lock_timeout);
    let statement_timeout_ms = timeout_millis(settings.statement_timeout);
    // Set the encoding explicitly: a pooler may have set it with its own statement, which a reset
    // undoes.
    format!(
        "SET client_min_messages = warning; SET client_encoding = 'UTF8'; \
         SET lock_timeout = {lock_timeout_ms}; SET statement_timeout = {statement_timeout_ms}; \
         SET idle_in_transaction_session_timeout = {statement_timeout_ms}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::ClusterId;

    /// To the server, zero means that there is no limit.
    #[test]
    fn a_sub_millisecond_timeout_is_rounded_up() {
        let mut settings = Settings::new(tokio_postgres::Config::new(), ClusterId(7));
        for (lock_timeout, expected) in [
            (Duration::ZERO, "1"),
            (Duration::from_micros(900), "1"),
            (Duration::from_secs(1), "1000"),
            (Duration::MAX, "2147483647"),
        ] {
            settings.lock_timeout = lock_timeout;
            let settings_sql = session_settings_sql(&settings);
            let expected = format!("SET lock_timeout = {expected};");
            assert!(settings_sql.contains(&expected), "{settings_sql}");
        }
    }
}
