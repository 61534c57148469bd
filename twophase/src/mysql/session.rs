//! Connections to the database.

use super::{Isolation, MysqlError, Settings, checks, connection_string::install_crypto_provider};
use core::time::Duration;
use mysql_async::{
    Conn, DriverError, OptsBuilder, Row,
    prelude::{FromRow, Queryable as _},
};
use std::{format, string::String, time::Instant, vec::Vec};

/// A connection that has been idle for this long is tested before use.
const IDLE_CHECK_THRESHOLD: Duration = Duration::from_millis(100);
/// A suffix for queries that may return several rows. It overrides `sql_select_limit`, which
/// applies to queries without their own limit and to SHOW.
pub(super) const NO_ROW_LIMIT: &str = "LIMIT 18446744073709551615";
/// The longest idle timeout that a server supports.
const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(31_536_000 - 1);

/// The server thread behind a connection. Connection IDs are reused after a server restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Backend {
    pub(super) connection_id: u32,
    /// Identifies the server and its last start.
    pub(super) server: String,
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Session {
    /// `None` after [`Session::take`].
    connection: Option<Conn>,
    pub(super) backend: Backend,
    pub(super) opened_at: Instant,
    /// Whether this connection holds the exclusive claim to the participant's name.
    pub(super) holds_claim: bool,
    /// Whether the server has the setting `innodb_snapshot_isolation`.
    pub(super) has_snapshot_isolation: bool,
    isolation: Isolation,
    response_timeout: Duration,
    /// When the server last responded.
    last_response_at: Instant,
    /// The connection's count of written rows when the work began.
    pub(super) rows_written_at_begin: u64,
    pub(super) state: State,
}

/// How a connection has been used since it was opened or reset.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// Only for this module's statements, which leave no session state.
    Clean,
    /// For the work of a transaction, which may have left settings and locks.
    Used,
    /// It prepared the named transaction, and holds it until the transaction or the connection
    /// ends.
    HoldsPrepared(String),
}

impl Session {
    /// Connects to a server and checks that it can participate.
    pub(super) async fn connect(settings: &Settings) -> Result<Self, MysqlError> {
        let (timeout, opened_at) = (settings.response_timeout(), Instant::now());
        let tls = settings.database.ssl_opts().cloned();
        if tls.is_some() {
            install_crypto_provider();
        }
        let opts = OptsBuilder::from_opts(settings.database.clone())
            // Discard the client library's cached connector, so that renewed certificates are read.
            .ssl_opts(tls)
            // The socket path that the server reports may belong to a different server on this
            // machine.
            .prefer_socket(false)
            .init(Vec::<String>::new())
            .setup(setup_statements(settings));
        let connect_future = tokio::time::timeout(timeout, Conn::new(opts));
        let connection = connect_future.await.map_err(|_| MysqlError::Silent)??;
        let mut session = Self {
            backend: Backend { connection_id: connection.id(), server: String::new() },
            opened_at,
            holds_claim: false,
            has_snapshot_isolation: false,
            isolation: settings.isolation,
            connection: Some(connection),
            response_timeout: timeout,
            last_response_at: Instant::now(),
            rows_written_at_begin: 0,
            state: State::Clean,
        };
        checks::check_server(&mut session).await?;
        session.disable_snapshot_isolation().await?;
        session.backend.server = session.query_server_identity().await?;
        Ok(session)
    }

    /// With `innodb_snapshot_isolation`, the default since MariaDB 11.6.2, a transaction that waits
    /// for a row fails (1020) once the holder commits. `SERIALIZABLE` locks every row that it
    /// reads, so that check adds no safety. At `REPEATABLE READ` it prevents lost updates, on which
    /// the work may rely, so the server's setting stays.
    ///
    /// This is not part of [`session_settings_sql`], because the setting was added in patch releases of several
    /// series, which a version comment cannot express.
    async fn disable_snapshot_isolation(&mut self) -> Result<(), MysqlError> {
        if !self.has_snapshot_isolation || self.isolation == Isolation::RepeatableRead {
            return Ok(());
        }
        self.run("SET SESSION innodb_snapshot_isolation = OFF").await
    }

    /// The underlying connection.
    pub(super) fn connection(&mut self) -> Result<&mut Conn, MysqlError> {
        let closed_error = || mysql_async::Error::from(DriverError::ConnectionClosed);
        Ok(self.connection.as_mut().ok_or_else(closed_error)?)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.connection.as_ref().is_none_or(Conn::is_disconnected)
    }

    /// Moves the connection into a new session, and leaves this one closed.
    pub(super) fn take(&mut self) -> Self {
        Self {
            connection: self.connection.take(),
            backend: self.backend.clone(),
            state: self.state.clone(),
            ..*self
        }
    }

    /// Whether the server is still reachable and still the primary. Queries the server only if the
    /// connection has been idle for a while, because an idle connection notices neither its loss
    /// nor a switchover. A connection that was idle at time `idle_cutoff` is presumed dead.
    ///
    /// # Errors
    /// [`MysqlError::Silent`] on a timeout, and [`MysqlError::ReadOnly`] if the server is no longer
    /// the primary.
    pub(super) async fn is_alive(&mut self, idle_cutoff: Instant) -> Result<bool, MysqlError> {
        if self.is_closed() || self.last_response_at.elapsed() < IDLE_CHECK_THRESHOLD {
            return Ok(!self.is_closed());
        }
        if self.last_response_at < idle_cutoff {
            return Ok(false);
        }
        match self.query::<String>("SELECT @@global.read_only").await {
            Ok(rows) if rows == ["0"] || rows == ["OFF"] => Ok(true),
            Ok(_) => Err(MysqlError::ReadOnly),
            Err(MysqlError::Silent) => Err(MysqlError::Silent),
            Err(_) => Ok(false),
        }
    }

    /// Executes a statement and returns its rows.
    pub(super) async fn query<T>(&mut self, sql: &str) -> Result<Vec<T>, MysqlError>
    where
        T: FromRow + Send + 'static,
    {
        // After a timeout the connection counts as closed.
        let timeout = self.response_timeout;
        let response = tokio::time::timeout(timeout, self.connection()?.query(sql));
        let response = response.await.map_err(|_| MysqlError::Silent)??;
        self.last_response_at = Instant::now();
        convert_rows(response)
    }

    /// Executes a statement whose only parameter is `name`, and returns its rows.
    pub(super) async fn execute(&mut self, sql: &str, name: &str) -> Result<Vec<Row>, MysqlError> {
        let (timeout, connection) = (self.response_timeout, self.connection()?);
        let execute_future = async {
            let statement = connection.prep(sql).await?;
            let rows = connection.exec(&statement, (name,)).await;
            // Without a cache, the client library never closes a statement.
            if connection.opts().stmt_cache_size() == 0 {
                connection.close(statement).await?;
            }
            rows
        };
        let rows = tokio::time::timeout(timeout, execute_future);
        let rows = rows.await.map_err(|_| MysqlError::Silent)??;
        self.last_response_at = Instant::now();
        Ok(rows)
    }

    /// Executes a statement that returns no rows.
    pub(super) async fn run(&mut self, sql: &str) -> Result<(), MysqlError> {
        let timeout = self.response_timeout;
        let response = tokio::time::timeout(timeout, self.connection()?.query_drop(sql));
        response.await.map_err(|_| MysqlError::Silent)??;
        self.last_response_at = Instant::now();
        Ok(())
    }

    /// Identifies the server and its last start. Includes `server_id`, because a primary and its
    /// replicas may have started in the same second.
    async fn query_server_identity(&mut self) -> Result<String, MysqlError> {
        // The products keep this table in different schemas, and each skips the other's comment.
        let sql = "SELECT CONCAT_WS(' ', @@global.hostname, @@global.server_id, \
                   /*!80000 @@global.server_uuid, */ \
                   CAST(UNIX_TIMESTAMP() - variable_value AS SIGNED)) FROM \
                   /*M! information_schema.global_status */ \
                   /*!80000 performance_schema.global_status */ WHERE variable_name = 'Uptime'";
        let rows: Vec<String> = self.query(sql).await?;
        Ok(rows.into_iter().next().unwrap_or_default())
    }

    /// Number of rows that this connection has inserted, updated or deleted.
    pub(super) async fn rows_written(&mut self) -> Result<u64, MysqlError> {
        let sql = format!(
            "SELECT CAST(variable_value AS UNSIGNED) FROM /*M! information_schema.session_status */ \
             /*!80000 performance_schema.session_status */ \
             WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') {NO_ROW_LIMIT}"
        );
        let rows: Vec<u64> = self.query(&sql).await?;
        match rows.len() {
            3 => Ok(rows.iter().sum()),
            // A missing counter would make a write look like read-only work.
            _ => Err(MysqlError::Uncounted),
        }
    }

    /// Resets the connection to its initial state, and returns whether that succeeded. The work may
    /// have changed settings, taken named locks, prepared statements or created temporary tables.
    pub(super) async fn reset(&mut self) -> bool {
        let timeout = self.response_timeout;
        let Ok(connection) = self.connection() else {
            return false;
        };
        // A reset undoes the effects of this callback, which runs only for new connections.
        if connection.opts().after_connect().is_some() {
            return false;
        }
        let reset_future = tokio::time::timeout(timeout, connection.reset());
        let is_reset = matches!(reset_future.await, Ok(Ok(true)));
        self.last_response_at = Instant::now();
        self.state = State::Clean;
        is_reset && self.disable_snapshot_isolation().await.is_ok()
    }
}

/// Fails on an unexpected NULL or type, where the client library's own conversion would panic.
pub(super) fn convert_rows<T: FromRow>(rows: Vec<Row>) -> Result<Vec<T>, MysqlError> {
    let converted_rows: Result<_, _> = rows.into_iter().map(T::from_row_opt).collect();
    converted_rows
        .map_err(|error| MysqlError::Database(DriverError::FromRow { row: error.0 }.into()))
}

/// The `wait_timeout` in seconds that makes the server close a connection that is idle for longer
/// than `limit`.
pub(super) fn wait_timeout_seconds(limit: Duration) -> u64 {
    limit.min(IDLE_TIMEOUT_MAX).as_secs() + 1
}

/// The statements to run on each new connection and after each reset. They run in reverse order.
fn setup_statements(settings: &Settings) -> Vec<String> {
    let database = &settings.database;
    // These run last, so that nothing overrides the limits.
    let mut statements = [session_settings_sql(settings)].to_vec();
    statements.extend_from_slice(database.setup());
    // A reset reverts to the server's character set instead of this client's.
    statements.push("SET NAMES utf8mb4 COLLATE utf8mb4_general_ci".into());
    // The client library would run these only on a new connection, so later transactions would miss
    // them.
    statements.extend_from_slice(database.init());
    // A reset does not restore the URL's database either.
    if let Some(database_name) = database.db_name() {
        statements.push(format!("USE `{}`", database_name.replace('`', "``")));
    }
    statements
}

/// The session settings for every connection, as one statement. Each product skips the other's
/// comments.
fn session_settings_sql(settings: &Settings) -> String {
    let ceil_seconds =
        |limit: Duration| limit.as_secs().saturating_add(u64::from(limit.subsec_nanos() > 0));
    let lock_timeout_seconds = ceil_seconds(settings.lock_timeout).max(1);
    let statement_timeout = settings.statement_timeout;
    // A connection that has prepared a transaction keeps all others from finishing it until the
    // server sees it close. If the client's machine fails, only this timeout closes it promptly. No
    // work is idle for longer.
    let idle_timeout_seconds = wait_timeout_seconds(settings.response_timeout());
    let isolation = match settings.isolation {
        Isolation::Serializable => "SERIALIZABLE",
        Isolation::RepeatableRead => "REPEATABLE-READ",
        Isolation::ReadCommitted => "READ-COMMITTED",
    };
    // Without autocommit, a connection is always in its own transaction and cannot finish another.
    // Any other `completion_type` makes COMMIT start a transaction or disconnect. MariaDB's
    // timeouts for idle transactions would take precedence over `wait_timeout`.
    format!(
        "SET SESSION autocommit = 1, SESSION completion_type = 'NO_CHAIN', \
         SESSION innodb_lock_wait_timeout = {lock_timeout_seconds}, \
         SESSION lock_wait_timeout = {lock_timeout_seconds}, SESSION wait_timeout = {idle_timeout_seconds} \
         /*M! , SESSION tx_isolation = '{isolation}', SESSION max_statement_time = {}, \
         SESSION idle_transaction_timeout = 0, SESSION idle_write_transaction_timeout = 0, \
         SESSION idle_readonly_transaction_timeout = 0 */ \
         /*!80000 , SESSION transaction_isolation = '{isolation}', SESSION max_execution_time = {} */",
        statement_timeout.as_secs_f64(),
        statement_timeout.as_millis()
    )
}
