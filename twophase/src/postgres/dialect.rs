//! How PostgreSQL prepares, lists and finishes transactions.

use super::{
    PostgresError, Settings, describe_error,
    marker::{
        COMMIT_LOCALLY, MARKER_TABLE_NAME, MarkerTable, READ_COMMITTED, XID_PROOF_SQL,
        is_xid_status_deleted, outcome_by_xid, xid_proof_of,
    },
    orphan::Orphans,
    primary::{FORMER_PRIMARY_FALLBACK_DELAY, Instance, Primary},
    session::{
        BACKEND_START_TIME_SQL, Backend, Connector, FORCE_SYNCHRONOUS_COMMIT_SQL,
        SERVER_IDENTITY_SQL, SERVER_START_TIME_SQL, Session, USE_LOGIN_ROLE_SQL, quote_literal,
        required_column, session_settings_sql, text_parameter, timeout_millis,
    },
};
use crate::extensions::database::{
    Dialect, FinishResponse, HAS_ROW, Preparation, TransactionNames, claim_idle_timeout,
};
use bytes::Bytes;
use consensus_core::{NodeId, contract::atomic_commit::Outcome};
use std::{
    collections::BTreeSet,
    format,
    string::{String, ToString as _},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError, atomic::AtomicBool},
    time::{Duration, Instant},
    vec::Vec,
};
use tokio_postgres::{
    config::Host,
    error::{DbError, Severity, SqlState},
    types::Type,
};

/// A custom, transaction-local setting that tags a transaction with its name.
const TRANSACTION_TAG_SETTING: &str = "atomic_commit.transaction";

/// An SQL expression: whether the work has changed or locked anything. Writes to foreign tables
/// assign no transaction ID, and a local commit would also commit them remotely. They count as
/// changes, so that the server rejects the prepare with its own message. Locks are inspected only
/// if foreign tables exist.
const HAS_CHANGES_SQL: &str = "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL THEN true \
     WHEN NOT EXISTS (SELECT FROM pg_foreign_table) THEN false \
     ELSE EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation \
     WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock') END";

/// How long to wait for another connection with the same name to close.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The oldest server version that has all the features used here.
const SERVER_VERSION_MIN: u32 = 130_000;

/// A PostgreSQL server.
#[derive(Debug)]
pub(crate) struct PostgreSql {
    settings: Settings,
    connector: Connector,
    primary: Mutex<Primary>,
    /// The OID of this participant's marker table. Empty while none is known.
    pub(super) marker_table_oid: Mutex<String>,
    /// Whether this participant has ever had a marker table, possibly a different one.
    pub(super) had_marker_table: AtomicBool,
    /// `None` if the participant runs without a node ID, and thus recognizes such transactions
    /// itself.
    orphans: Option<Orphans>,
    /// The node that this participant runs as, or `None` if it is the only one in its database.
    node: Option<NodeId>,
    /// The node ID of an earlier run, if it differs from `node`. This run does not recognize the
    /// names that the earlier run assigned.
    former_node: OnceLock<NodeId>,
    /// Proofs whose transaction ID the server had not assigned yet when they were checked. The
    /// server is running from an older copy of its files, and will assign the ID to another
    /// transaction.
    void_proofs: Mutex<BTreeSet<Bytes>>,
}

impl PostgreSql {
    /// Checks that the server can participate. `node` is the participant's node, or `None` if it is
    /// the only participant in this database. A server may have many such databases.
    pub(super) async fn start(
        node: Option<NodeId>,
        settings: Settings,
        connector: Connector,
    ) -> Result<(Self, TransactionNames), PostgresError> {
        settings.validate()?;
        let session = connector.connect(Instance::default()).await?;
        let rows = session
            .query(
                "SELECT current_setting('server_version_num'), current_setting('server_version'), \
                 current_setting('max_prepared_transactions'), \
                 (SELECT oid FROM pg_database WHERE datname = current_database()), \
                 current_setting('fsync')",
            )
            .await?;
        let column = |index| rows.first().and_then(|row| row.get(index));
        let version = column(0).and_then(|number| number.parse::<u32>().ok());
        if version.is_none_or(|version| version < SERVER_VERSION_MIN) {
            let version = column(1).unwrap_or("unknown").into();
            return Err(PostgresError::Version(version));
        }
        if column(2).is_none_or(|number| number == "0") {
            return Err(PostgresError::PreparesNothing);
        }
        if column(4) != Some("on") {
            return Err(PostgresError::FsyncOff);
        }
        let transaction_names = match node {
            Some(node) => TransactionNames::new(settings.cluster, format!("node{}", node.0)),
            None => {
                let database_oid: String = required_column(rows.first(), 3, "pg_database.oid")?;
                TransactionNames::for_sole_participant(settings.cluster, &database_oid)
            }
        };
        let orphans = node.map(|_| Orphans::new(transaction_names.sole_participant_prefix()));
        if let Some(orphans) = &orphans {
            orphans.check_at_startup(&session).await?;
        }
        let primary = Primary::new(session.instance.clone());
        let dialect = Self {
            settings,
            connector,
            primary: Mutex::new(primary),
            marker_table_oid: Mutex::default(),
            had_marker_table: AtomicBool::new(false),
            orphans,
            node,
            former_node: OnceLock::new(),
            void_proofs: Mutex::default(),
        };
        Ok((dialect, transaction_names))
    }

    fn void_proofs(&self) -> MutexGuard<'_, BTreeSet<Bytes>> {
        self.void_proofs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn primary(&self) -> MutexGuard<'_, Primary> {
        self.primary.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if another server has become the primary since this connection was opened.
    pub(super) fn ensure_primary(&self, session: &Session) -> Result<(), PostgresError> {
        match session.instance == self.primary().instance {
            true => Ok(()),
            false => Err(PostgresError::Replaced(FORMER_PRIMARY_FALLBACK_DELAY)),
        }
    }

    /// Like [`ensure_primary`](Self::ensure_primary), and also records that the server has just responded.
    fn record_primary_response(&self, session: &Session) -> Result<(), PostgresError> {
        match self.primary().on_response(&session.instance) {
            true => Ok(()),
            false => Err(PostgresError::Replaced(FORMER_PRIMARY_FALLBACK_DELAY)),
        }
    }

    /// Fails if this participant may have prepared or committed transactions under names that it no
    /// longer recognizes. In that case, not finding a transaction proves nothing.
    pub(super) fn ensure_names_known(&self, session: &Session) -> Result<(), PostgresError> {
        session.ensure_no_orphans()?;
        let former_node = self.former_node.get();
        former_node.map_or(Ok(()), |node| Err(PostgresError::StartedAs(*node)))
    }
}

/// Explains why the marker row cannot be written, for the two server errors that need an
/// explanation.
fn explain_marker_error(error: &PostgresError) -> Option<String> {
    let PostgresError::Database(error) = error else {
        return None;
    };
    match error.code() {
        Some(&SqlState::UNIQUE_VIOLATION) => Some(
            "another participant of this cluster has prepared the same transaction in this \
             database: start each as its node (`start_as`)"
                .into(),
        ),
        Some(&SqlState::LOCK_NOT_AVAILABLE) => Some(format!(
            "{}: the table {MARKER_TABLE_NAME} is locked, perhaps by a statement such as REINDEX that waits for a transaction in \
             doubt: see `Watch::prepared`",
            describe_error(error)
        )),
        _ => None,
    }
}

impl Dialect for PostgreSql {
    type Session = Session;
    type Backend = Backend;
    type Error = PostgresError;

    fn is_transient(&self, error: &PostgresError) -> bool {
        matches!(
            error,
            PostgresError::InRecovery
                | PostgresError::NameTaken
                | PostgresError::PreparedByStart(_)
                | PostgresError::Replaced(_)
        )
    }

    fn describe_server(&self) -> String {
        let database = &self.settings.database;
        let hosts: Vec<_> = database
            .get_hosts()
            .iter()
            .map(|host| match host {
                Host::Tcp(name) => name.clone(),
                Host::Unix(path) => path.display().to_string(),
            })
            .collect();
        let database_name = database.get_dbname().or(database.get_user());
        format!("{} at {}", database_name.unwrap_or("postgres"), hosts.join(","))
    }

    async fn connect(&self) -> Result<Session, PostgresError> {
        let primary_instance = self.primary().instance.clone();
        let mut session = self.connector.connect(primary_instance).await?;
        // A server in recovery lists no prepared transactions, even if it will have some after
        // promotion.
        if session.is_in_recovery {
            return Err(PostgresError::InRecovery);
        }
        let is_usable = self.primary().try_adopt(&session.instance, Instant::now());
        if !is_usable {
            return Err(PostgresError::Replaced(FORMER_PRIMARY_FALLBACK_DELAY));
        }
        session.markers = MarkerTable::open(&session).await?;
        if let Some(orphans) = &self.orphans {
            match orphans.ensure_none(&session).await {
                // Transactions prepared under this participant's current names can still be
                // finished.
                Err(PostgresError::PreparedByStart(orphan_count)) => {
                    session.orphan_count = orphan_count
                }
                result => result?,
            }
        }
        self.check_marker_table_access(&mut session).await?;
        Ok(session)
    }

    fn node(&self) -> Option<NodeId> {
        self.node
    }

    fn resume(&self, history: &str, node: Option<NodeId>) {
        if let Some(node) = node.filter(|node| self.node != Some(*node)) {
            let _ = self.former_node.set(node);
        }
        self.primary().resume(history);
        let table_oid = history.rsplit(' ').next().unwrap_or_default();
        if table_oid.parse::<u32>().is_ok() {
            self.set_marker_table_oid(table_oid);
        }
    }

    /// Also treats a connection as closed if it leads to a former primary, predates the current
    /// marker table, or cannot use that table. A new connection may succeed.
    fn is_closed(&self, session: &Session) -> bool {
        session.client.is_closed()
            || *self.marker_table_oid() != session.markers.oid()
            || self.marker_table(session).is_err()
    }

    fn server_identity(&self, session: &Session) -> String {
        session.instance.server.clone()
    }

    fn backend(&self, session: &Session) -> Backend {
        session.backend.clone()
    }

    /// Sets the name as the `application_name`, which the server lists with the connection, so
    /// operators can see who holds it.
    async fn claim(&self, session: &mut Session, name: &str) -> Result<bool, PostgresError> {
        let begin_sql = "SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2; \
                     SET tcp_keepalives_count = 3; BEGIN";
        let lock_sql = "SELECT pg_advisory_xact_lock(hashtextextended($1, 0))::text";
        let holders_sql = "SELECT pid::text FROM pg_stat_activity \
                       WHERE application_name = $1 AND datname = current_database()";
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        loop {
            session.query(begin_sql).await?;
            // The advisory lock serializes concurrent claims.
            session.execute(lock_sql, &[text_parameter(&name)]).await?;
            if session.execute(holders_sql, &[text_parameter(&name)]).await?.is_empty() {
                let name = quote_literal(name);
                // Set an idle timeout, because a pooler keeps the connection open when this
                // participant's machine fails. The setting exists only from version 14.
                let idle_timeout_ms = timeout_millis(claim_idle_timeout(&self.settings.limits()));
                let claim_sql = format!(
                    "SET application_name = {name}; \
                     SELECT set_config(name, '{idle_timeout_ms}', false) FROM pg_settings \
                     WHERE name = 'idle_session_timeout'; COMMIT"
                );
                session.query(&claim_sql).await?;
                return Ok(true);
            }
            session.query("ROLLBACK").await?;
            if Instant::now() > deadline {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn name_taken_error(&self) -> PostgresError {
        PostgresError::NameTaken
    }

    /// Equivalent to `DISCARD ALL`, except that it keeps the client library's own prepared
    /// statements.
    async fn reset(&self, session: &mut Session) -> bool {
        let settings_sql = session_settings_sql(&self.settings);
        let sql = format!(
            "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; UNLISTEN *; \
             SELECT pg_advisory_unlock_all(), {FORCE_SYNCHRONOUS_COMMIT_SQL}; DISCARD TEMP; DISCARD SEQUENCES; {settings_sql}; \
             SELECT name FROM pg_prepared_statements WHERE from_sql"
        );
        // The first row comes from the unlock. Any other row is a statement that the work prepared.
        matches!(session.query(&sql).await, Ok(rows) if rows.len() == 1)
    }

    async fn begin(&self, session: &mut Session, name: &str) -> Result<(), PostgresError> {
        // Fail early if the marker row could not be written.
        self.marker_table(session)?;
        let begin_sql =
            format!("BEGIN; SET LOCAL {TRANSACTION_TAG_SETTING} = {}", quote_literal(name));
        session.query(&begin_sql).await.map(drop)
    }

    async fn roll_back(&self, session: &mut Session, _: &str) -> Result<(), PostgresError> {
        session.query("ROLLBACK").await.map(drop)
    }

    async fn prepare(
        &self,
        session: &mut Session,
        name: &str,
    ) -> Result<Preparation, PostgresError> {
        // `PREPARE TRANSACTION` rolls back without an error if the transaction has failed or the
        // work has ended it. This query returns an error in the first case, and does not find the
        // tag in the second.
        //
        // Reset the role, because only the role that prepares may commit. Run deferred triggers
        // now, because a warning from them during the prepare would be mistaken for a warning that
        // the standby lacks the transaction.
        let check_sql = format!(
            "RESET SESSION AUTHORIZATION; RESET ROLE; RESET synchronous_commit; {}; \
             SET CONSTRAINTS ALL IMMEDIATE; SELECT current_setting('{TRANSACTION_TAG_SETTING}', true), {HAS_CHANGES_SQL}, \
             current_setting('fsync')::boolean, {FORCE_SYNCHRONOUS_COMMIT_SQL}",
            session_settings_sql(&self.settings)
        );
        let rows = session.query(&check_sql).await?;
        let is_true = |index| rows.first().and_then(|row| row.get(index)) == Some("t");
        if rows.first().and_then(|row| row.get(0)) != Some(name) {
            session.query("ROLLBACK").await?;
            let reason = "the work has ended its transaction".into();
            return Ok(Preparation::Refused(reason));
        }
        if required_column::<char>(rows.first(), 1, "pg_current_xact_id_if_assigned()")? == 'f' {
            session.query("COMMIT").await?;
            return Ok(Preparation::ReadOnly);
        }
        // A reload of the server's configuration can turn `fsync` off at any time.
        if !is_true(2) {
            session.query("ROLLBACK").await?;
            return Ok(Preparation::Refused(PostgresError::FsyncOff.to_string()));
        }
        let proof_rows = match self.marker_table(session) {
            Ok(Some(table_name)) => {
                let insert_sql = format!("INSERT INTO {table_name} VALUES ($1)");
                session.execute(&insert_sql, &[text_parameter(&name)]).await
            }
            Ok(None) => session.execute(XID_PROOF_SQL, &[]).await,
            Err(error) => {
                session.query("ROLLBACK").await?;
                return Ok(Preparation::Refused(error.to_string()));
            }
        };
        let proof_rows = match proof_rows {
            Ok(proof_rows) => proof_rows,
            Err(error) => {
                let Some(reason) = explain_marker_error(&error) else {
                    return Err(error);
                };
                session.query("ROLLBACK").await?;
                return Ok(Preparation::Refused(reason));
            }
        };
        let redo = match proof_rows.first() {
            Some(xid_proof) => Bytes::copy_from_slice(xid_proof.as_bytes()),
            None => [HAS_ROW, b" ", session.markers.oid().as_bytes()].concat().into(),
        };
        let prepare_sql = format!("PREPARE TRANSACTION {}", quote_literal(name));
        session.query(&prepare_sql).await?;
        let warning = session.take_warnings();
        // Fail if the primary has changed, because the outcome would be sent to the new one.
        self.record_primary_response(session)?;
        Ok(match warning {
            Some(reason) => Preparation::Unconfirmed(reason),
            None => Preparation::Prepared { redo },
        })
    }

    fn is_server_response(&self, error: &PostgresError) -> bool {
        // A fatal error concerns the connection, and leaves the result unknown.
        let PostgresError::Database(error) = error else {
            return false;
        };
        let severity = error.as_db_error().and_then(DbError::parsed_severity);
        severity == Some(Severity::Error)
    }

    async fn terminate_backend(
        &self,
        session: &mut Session,
        backend: &Backend,
    ) -> Result<bool, PostgresError> {
        let Backend { pid, start_time } = backend;
        // A backend whose start time is hidden belongs to another login, which has reused the PID.
        let terminate_sql = format!(
            "SELECT pg_terminate_backend(pid)::text FROM pg_stat_activity \
             WHERE pid = $1 AND {BACKEND_START_TIME_SQL} = $2"
        );
        let running_backends = session
            .execute_in_transaction(
                &[USE_LOGIN_ROLE_SQL],
                &terminate_sql,
                &[(pid, Type::INT4), (start_time, Type::INT8)],
            )
            .await?;
        Ok(running_backends.is_empty())
    }

    /// Lists the prepared transactions of this database. Those of other databases cannot be
    /// finished from here.
    async fn list_prepared(
        &self,
        session: &mut Session,
    ) -> Result<Vec<(String, Duration)>, PostgresError> {
        let sql = "SELECT gid, extract(epoch FROM clock_timestamp() - prepared)::float8 \
                   FROM pg_prepared_xacts WHERE database = current_database()";
        let rows = session.query(sql).await?;
        let names_with_ages = rows.iter().map(|row| {
            let age_seconds = required_column(Some(row), 1, "pg_prepared_xacts.prepared")?;
            let age = Duration::try_from_secs_f64(age_seconds).unwrap_or_default();
            Ok((required_column(Some(row), 0, "pg_prepared_xacts.gid")?, age))
        });
        names_with_ages.collect()
    }

    async fn fetch_proof(&self, session: &mut Session, name: &str) -> Result<Bytes, PostgresError> {
        xid_proof_of(session, name).await
    }

    async fn finish(
        &self,
        session: &mut Session,
        name: &str,
        outcome: Outcome,
    ) -> Result<FinishResponse, PostgresError> {
        let verb = match outcome {
            Outcome::Commit => "COMMIT",
            Outcome::Abort => "ROLLBACK",
        };
        let finish_sql = format!("{verb} PREPARED {}", quote_literal(name));
        match session.query(&finish_sql).await {
            // A warning means that the wait for a synchronous standby was interrupted. That matters
            // only for a commit: a rollback that the standby missed is repeated when the
            // transaction is found prepared there.
            Ok(_) => {
                let warning = session.take_warnings();
                self.record_primary_response(session)?;
                Ok(match (warning, outcome) {
                    (Some(reason), Outcome::Commit) => FinishResponse::Unconfirmed(reason),
                    _ => FinishResponse::Confirmed,
                })
            }
            Err(PostgresError::Database(error))
                if error.code() == Some(&SqlState::UNDEFINED_OBJECT) =>
            {
                self.ensure_primary(session)?;
                // The transaction may be prepared under an earlier name.
                self.ensure_names_known(session)?;
                Ok(FinishResponse::NotFound)
            }
            Err(error) => Err(error),
        }
    }

    async fn proven_outcome(
        &self,
        session: &mut Session,
        name: &str,
        redo: &Bytes,
    ) -> Result<Option<Outcome>, PostgresError> {
        self.learn_marker_table_from_proof(session, redo).await?;
        let is_void = self.void_proofs().contains(redo);
        if !is_void {
            match outcome_by_xid(session, redo).await {
                Ok(None) => {}
                Err(PostgresError::Database(error))
                    if error.code() == Some(&SqlState::INVALID_PARAMETER_VALUE) =>
                {
                    self.void_proofs().insert(redo.clone());
                }
                result => return result,
            }
        }
        let Some(table_name) = self.marker_table(session)? else {
            return Ok(None);
        };
        let find_sql = format!("SELECT name::text FROM {table_name} WHERE name = $1");
        let rows = session
            .execute_in_transaction(&[READ_COMMITTED], &find_sql, &[text_parameter(&name)])
            .await?;
        Ok((!rows.is_empty()).then_some(Outcome::Commit))
    }

    async fn has_proof_expired(
        &self,
        session: &mut Session,
        redo: &Bytes,
    ) -> Result<bool, PostgresError> {
        // A void ID was not assigned yet when it was first checked. By now it belongs to another
        // transaction, or the query fails.
        let is_void = self.void_proofs().contains(redo);
        Ok(!is_void && is_xid_status_deleted(session, redo).await?)
    }

    async fn wait_until_durable(
        &self,
        session: &mut Session,
    ) -> Result<Option<String>, PostgresError> {
        // A commit waits until all earlier writes are replicated. Committing inside a statement
        // puts that wait under the statement timeout.
        //
        // Only the commit's own warning counts: the server may emit others for every writing
        // transaction, such as for ID wraparound. The write is skipped without synchronous
        // standbys, so a server that has run out of IDs can still confirm.
        let write_sql = "DO $$ BEGIN IF current_setting('synchronous_standby_names') <> '' THEN \
                     PERFORM set_config('client_min_messages', 'error', true); \
                     PERFORM pg_logical_emit_message(true, 'atomic_commit', ''); \
                     PERFORM set_config('client_min_messages', 'warning', true); \
                     COMMIT; END IF; END $$";
        session.query(write_sql).await?;
        Ok(session.take_warnings())
    }

    async fn list_markers(
        &self,
        session: &mut Session,
    ) -> Result<Option<Vec<String>>, PostgresError> {
        let Some(table_name) = self.marker_table(session)? else {
            return Ok(None);
        };
        let list_sql = format!("{READ_COMMITTED}; SELECT name FROM {table_name}");
        let rows = session.query(&list_sql).await?;
        let marker_names = rows.iter().filter_map(|row| row.get(0).map(String::from));
        Ok(Some(marker_names.collect()))
    }

    async fn insert_markers(
        &self,
        session: &mut Session,
        marker_names: &[String],
    ) -> Result<(), PostgresError> {
        if let Some(table_name) = self.marker_table(session)? {
            let insert_sql =
                format!("INSERT INTO {table_name} SELECT unnest($1) ON CONFLICT DO NOTHING");
            session
                .execute_in_transaction(
                    &[READ_COMMITTED, COMMIT_LOCALLY],
                    &insert_sql,
                    &[(&marker_names, Type::TEXT_ARRAY)],
                )
                .await?;
        }
        Ok(())
    }

    async fn delete_markers(
        &self,
        session: &mut Session,
        marker_names: &[String],
    ) -> Result<(), PostgresError> {
        if let Some(table_name) = self.marker_table(session)? {
            let delete_sql = format!("DELETE FROM {table_name} WHERE name IN (SELECT unnest($1))");
            session
                .execute_in_transaction(
                    &[READ_COMMITTED, COMMIT_LOCALLY],
                    &delete_sql,
                    &[(&marker_names, Type::TEXT_ARRAY)],
                )
                .await?;
        }
        Ok(())
    }

    fn identity_if_no_marker_table(&self, session: &Session) -> Option<String> {
        // Skip the primary check: this server confirmed the commit even if it has been replaced
        // since.
        let has_no_table = matches!(self.marker_table_on_any_server(session), Ok(None));
        has_no_table.then(|| format!("{} ", session.instance.server))
    }

    async fn history(&self, session: &mut Session) -> Result<String, PostgresError> {
        self.refresh_markers(session).await?;
        // Restoring an older copy of the server's files requires a restart, which changes the start
        // time. Restoring a dump recreates the table, which changes its OID. Without marker rows,
        // including these would put every commit in question, so only a failover changes the
        // history.
        let sql = format!(
            "SELECT ({SERVER_IDENTITY_SQL}) || ' ' || CASE WHEN $1 IS NULL THEN '' \
             ELSE {SERVER_START_TIME_SQL} || ' ' || coalesce(to_regclass($1)::oid::text, '') END"
        );
        let table_name = self.marker_table(session)?;
        let history = session.execute(&sql, &[text_parameter(&table_name)]).await?.pop();
        self.record_primary_response(session)?;
        history.ok_or(PostgresError::MissingValue("pg_control_system()"))
    }
}
