//! A connection that runs clients' SQL under the allow list and within limits.

use crate::{
    functions, memory,
    policy::{self, Mode},
    response::{self, ROWS_BYTES_MAX},
    schema,
    script::{Kind, Script, Statement, rejection},
};
use fallible_iterator::FallibleIterator as _;
use rusqlite::{
    Batch, Connection, Error, ErrorCode, OpenFlags,
    config::DbConfig::{SQLITE_DBCONFIG_DEFENSIVE, SQLITE_DBCONFIG_ENABLE_FKEY},
    ffi,
    hooks::{Action, AuthAction, AuthContext, Authorization},
    limits::Limit::SQLITE_LIMIT_LENGTH,
};
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// The most bytes of a value or a row in a client's SQL.
pub const LENGTH_MAX: i32 = 16 << 20;
/// SQLite's own limit, which applies to the replica's own SQL and to queries that only copy values.
pub const SQLITE_LENGTH_MAX: i32 = 1_000_000_000;
/// Commands and other queries wait while a query runs.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Steps of SQLite's virtual machine between two checks of the budget.
const STEPS_PER_CHECK: u16 = 100;

/// How much work a text may do. `value_bytes_max` limits the bytes of a value or a row.
#[derive(Clone, Copy)]
pub enum Budget {
    /// For a query, which runs on one replica.
    Time { started: Instant, value_bytes_max: i32 },
    /// For a command, which must stop at the same point on all replicas.
    Steps { steps: u64, value_bytes_max: i32 },
}

/// Why a text failed.
#[derive(Debug)]
pub enum Failure {
    /// Every replica fails in the same way.
    Rejected(String),
    /// A value or a row is longer than the budget allows.
    TooLong,
    /// A fault of this replica, such as a full disk. To record it as a rejection would make this
    /// replica differ from the others.
    Local(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        use ErrorCode::*;
        let (code, message) = match &error {
            Error::SqliteFailure(code, _) => (code, error.to_string()),
            #[cfg(feature = "bundled")]
            Error::SqlInputError { error, msg, .. } => (error, msg.clone()),
            _ => return Self::Rejected(error.to_string()),
        };
        match code.code {
            TooBig => Self::TooLong,
            // `Unknown` is SQLITE_ERROR. Without a shared cache, `DatabaseLocked` means that the
            // text is in its own way.
            Unknown
            | ConstraintViolation
            | TypeMismatch
            | ParameterOutOfRange
            | DatabaseLocked
            | OperationAborted
            | AuthorizationForStatementDenied
            | ApiMisuse => Self::Rejected(message),
            // A virtual table reports this about its replicated contents, not about the file.
            _ if code.extended_code == ffi::SQLITE_CORRUPT_VTAB => Self::Rejected(message),
            _ => Self::Local(error),
        }
    }
}

pub struct Guard {
    /// Unrestricted except during [`Guard::run`].
    pub connection: Connection,
    monitor: Arc<RunMonitor>,
    /// The length limit in force.
    value_bytes_max: Arc<AtomicI32>,
}

/// Shared with SQLite's callbacks. Empty while no client's SQL runs.
#[derive(Default)]
struct RunMonitor(Mutex<Option<TextRun>>);

impl RunMonitor {
    fn lock(&self) -> MutexGuard<'_, Option<TextRun>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, update: impl FnOnce(&mut TextRun) -> T) -> Option<T> {
        self.lock().as_mut().map(update)
    }
}

/// The state of the text that is running.
struct TextRun {
    mode: Mode,
    budget: Budget,
    unbatched_tables: Arc<BTreeSet<String>>,
    steps: u64,
    /// The first word of the current statement.
    keyword: String,
    /// The table that the current statement creates, and whether the statement has a `SELECT`.
    created_table: Option<String>,
    has_select: bool,
    /// The first rule that the text broke. SQLite itself would only say "not authorized".
    violation: Option<String>,
}

impl TextRun {
    fn authorize(&mut self, context: AuthContext<'_>) -> Authorization {
        match context.action {
            AuthAction::CreateTable { table_name } => {
                self.created_table.get_or_insert_with(|| table_name.into());
            }
            AuthAction::Select => self.has_select = true,
            _ => {}
        }
        let mut verdict = policy::check(context, self.mode, &self.keyword);
        if self.mode == Mode::Batched
            && !policy::is_batchable(context.action, &self.unbatched_tables)
        {
            verdict = Err("the command needs its own connection".into());
        }
        let Err(reason) = verdict else {
            return Authorization::Allow;
        };
        self.violation.get_or_insert(reason);
        Authorization::Deny
    }

    /// Returns whether SQLite must interrupt the statement.
    fn on_progress(&mut self) -> bool {
        self.steps += u64::from(STEPS_PER_CHECK);
        let reason = match self.budget {
            Budget::Time { started, .. } if started.elapsed() > QUERY_TIMEOUT => {
                format!("the query took longer than {QUERY_TIMEOUT:?}: ask for less at a time")
            }
            Budget::Steps { steps, value_bytes_max } if self.steps > steps => format!(
                "the command took more than {steps} steps, the limit for values of up to {value_bytes_max} \
                 bytes: change less at a time"
            ),
            _ => return self.violation.is_some(),
        };
        self.violation.get_or_insert(reason);
        true
    }

    fn on_write(&mut self, action: Action, rowid: i64) {
        if rowid == i64::MAX && action != Action::SQLITE_DELETE {
            let reason = "the last rowid cannot be used: after it SQLite chooses random rowids";
            self.violation.get_or_insert_with(|| reason.into());
        }
    }
}

impl Guard {
    /// Opens the file for commands, or creates it.
    pub fn writer(file: &Path) -> rusqlite::Result<Self> {
        let connection = Connection::open(file)?;
        functions::restrict(&connection)?;
        // A command is durable in the log before it is applied, so a commit need not sync.
        connection.pragma_update(None, "synchronous", "normal")?;
        // Shrinks SQLite's write-ahead log after a restore or a long read has let it grow.
        connection.pragma_update(None, "journal_size_limit", 64 << 20)?;
        Self::new(connection)
    }

    /// Opens the file for queries.
    pub fn reader(file: &Path) -> rusqlite::Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
        Self::new(Connection::open_with_flags(file, flags)?)
    }

    fn new(connection: Connection) -> rusqlite::Result<Self> {
        let monitor = Arc::new(RunMonitor::default());
        let callback_monitor = Arc::clone(&monitor);
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            let verdict = callback_monitor.with(|run| run.authorize(context));
            verdict.unwrap_or(Authorization::Allow)
        }));
        let callback_monitor = Arc::clone(&monitor);
        let on_progress = move || callback_monitor.with(TextRun::on_progress).unwrap_or(false);
        connection.progress_handler(STEPS_PER_CHECK.into(), Some(on_progress));
        let callback_monitor = Arc::clone(&monitor);
        connection.update_hook(Some(move |action, _: &str, _: &str, rowid| {
            callback_monitor.with(|run| run.on_write(action, rowid));
        }));
        let value_bytes_max = Arc::default();
        functions::enforce_length_limit(&connection, &value_bytes_max)?;
        let guard = Self { connection, monitor, value_bytes_max };
        guard.configure(false, SQLITE_LENGTH_MAX)?;
        Ok(guard)
    }

    /// Foreign keys are enforced only for clients, so that a reference to the replica's own table
    /// cannot make its bookkeeping fail.
    fn configure(&self, is_client: bool, value_bytes_max: i32) -> rusqlite::Result<()> {
        let connection = &self.connection;
        connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, is_client)?;
        connection.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, is_client)?;
        self.value_bytes_max.store(value_bytes_max, Relaxed);
        connection.set_limit(SQLITE_LIMIT_LENGTH, value_bytes_max).map(drop)
    }

    /// Runs a client's statements in the caller's transaction, and returns their rows. After a
    /// failure, the caller must roll back, if SQLite has not already done so.
    pub fn run(
        &self,
        script: &Script<'_>,
        mode: Mode,
        budget: Budget,
        unbatched_tables: Arc<BTreeSet<String>>,
    ) -> Result<String, Failure> {
        let (Budget::Time { value_bytes_max, .. } | Budget::Steps { value_bytes_max, .. }) = budget;
        self.configure(true, value_bytes_max).map_err(Failure::Local)?;
        *self.monitor.lock() = Some(TextRun {
            mode,
            budget,
            unbatched_tables,
            steps: 0,
            keyword: String::new(),
            created_table: None,
            has_select: false,
            violation: None,
        });
        let mut rows = String::new();
        let mut outcome = script.statements.iter().try_for_each(|statement| {
            self.monitor.with(|run| {
                run.keyword.clone_from(&statement.keyword);
                (run.created_table, run.has_select) = (None, false);
            });
            let outcome = self.run_statement(statement, &mut rows);
            self.name_rejected_statement(statement.sql, outcome)
        });
        if outcome.is_ok() && mode == Mode::Isolated {
            // A savepoint makes full-text tables write their buffers now, within the budget.
            let flush_result = self.connection.execute_batch("SAVEPOINT flush");
            outcome = self.name_rejected_statement("COMMIT", flush_result.map_err(Failure::from));
        }
        *self.monitor.lock() = None;
        self.configure(false, SQLITE_LENGTH_MAX).map_err(Failure::Local)?;
        outcome.map(|()| rows)
    }

    /// Names the statement in a rejection. A violation counts even if SQLite went on after it.
    fn name_rejected_statement(
        &self,
        sql: &str,
        outcome: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let violation = self.monitor.with(|run| run.violation.take()).flatten();
        match (violation, outcome) {
            (Some(reason), _) | (None, Err(Failure::Rejected(reason))) => {
                Err(Failure::Rejected(rejection(sql, &reason)))
            }
            (None, outcome) => outcome,
        }
    }

    fn run_statement(&self, statement: &Statement<'_>, rows: &mut String) -> Result<(), Failure> {
        let connection = &self.connection;
        match &statement.kind {
            // Unlike the pragma, this also works inside a transaction.
            Kind::ForeignKeys(is_enabled) => {
                connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, *is_enabled)?;
            }
            // Opens only the tables behind virtual tables. The schema itself stays read-only.
            Kind::WritableSchema(is_enabled) => {
                connection.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, !is_enabled)?;
            }
            Kind::VirtualTable { name, definition } => {
                self.declare_virtual_table(name, definition)?
            }
            Kind::Read | Kind::Write => {
                // A pragma may take effect when it is compiled.
                if !["EXPLAIN", "PRAGMA"].contains(&statement.keyword.as_str()) {
                    memory::check(connection, statement.sql, self.value_bytes_max.load(Relaxed))?;
                } else if self.value_bytes_max.load(Relaxed) > LENGTH_MAX {
                    return Err(Failure::TooLong);
                }
                let mut batch = Batch::new(connection, statement.sql);
                while let Some(mut prepared_statement) = batch.next()? {
                    let mut result_rows = prepared_statement.query([])?;
                    while let Some(row) = result_rows.next()? {
                        if !response::append(rows, row)? {
                            return Err(Failure::Rejected(format!(
                                "the rows have more than {ROWS_BYTES_MAX} bytes: ask for fewer at a time"
                            )));
                        }
                    }
                }
                self.check_column_names()?;
            }
        }
        Ok(())
    }

    /// Adds a virtual table to the schema without creating the tables behind it, as a dump expects.
    fn declare_virtual_table(&self, name: &str, definition: &str) -> Result<(), Failure> {
        // Compiling checks the syntax, the module, and that the name is free.
        Batch::new(&self.connection, definition).next()?;
        self.unmonitored(|connection| {
            connection.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, false)?;
            connection.execute_batch("PRAGMA writable_schema = ON")?;
            let insert = "INSERT INTO sqlite_schema VALUES ('table', ?1, ?1, 0, ?2)";
            connection.execute(insert, [name, definition])?;
            connection.execute_batch("PRAGMA writable_schema = RESET")
        })
    }

    /// `CREATE TABLE … AS SELECT` renames duplicate columns to `x:1` up to `x:4`, and further
    /// duplicates with random numbers.
    fn check_column_names(&self) -> Result<(), Failure> {
        let take_created_table =
            |run: &mut TextRun| run.created_table.take().filter(|_| run.has_select);
        let Some(table) = self.monitor.with(take_created_table).flatten() else {
            return Ok(());
        };
        let is_random = |part: &[u8]| part[0] == b':' && part[1..].iter().all(u8::is_ascii_digit);
        let columns = self.unmonitored(|connection| schema::columns(connection, &table))?;
        if columns.iter().any(|column| column.name.as_bytes().windows(4).any(is_random)) {
            let reason = "SQLite would give duplicate columns random names: name them with AS";
            return Err(Failure::Rejected(reason.into()));
        }
        Ok(())
    }

    /// Runs the replica's own SQL in the middle of a client's text.
    fn unmonitored<T>(
        &self,
        operation: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Failure> {
        let run = self.monitor.lock().take();
        let outcome = operation(&self.connection);
        *self.monitor.lock() = run;
        Ok(outcome?)
    }
}
