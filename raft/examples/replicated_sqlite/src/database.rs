//! The state machine: a SQLite file that also records which commands it has applied.
//!
//! The effect of a command is *defined* as its effect on a new connection, in a transaction of its
//! own. A new connection knows only the file, so neither a restart nor the division of commands
//! into batches can matter.
//!
//! Batching is an optimization of that definition. A command first runs on the long-lived
//! connection, in the batch's transaction, where it may only read and write rows of ordinary
//! tables. If it tries anything else, or fails for any reason, it is undone and runs in isolation.

use crate::{
    backup::{Backup, TemporaryCopy},
    checksum,
    guard::{Budget, Failure, Guard, LENGTH_MAX, SQLITE_LENGTH_MAX},
    policy::{APPLIED_TABLE, Mode},
    response,
    schema::unbatched_tables,
    script::Script,
    trial::Trials,
};
use bytes::Bytes;
use consensus_core::{
    Index, OnDisk, StateMachine,
    service::checksum::{Checksum, ChecksumError},
};
use rusqlite::{Connection, Error, ErrorCode, OpenFlags, OptionalExtension as _, ffi};
use std::{
    collections::BTreeSet,
    fs::{File, TryLockError},
    io::{self, Write as _},
    mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

/// How many log entries a response is kept for, for clients that retry after a crash.
const RETAINED_RESPONSES: u64 = 1_000;
/// Steps of SQLite's virtual machine that a command may take. Must be equal on all replicas.
const COMMAND_STEPS: u64 = 100_000_000;
/// Limits for the bytes of a value or a row, each with a divisor for the steps. A text that
/// exceeds a length runs again in the next tier. Steps alone would let an endless loop over a
/// growing value, such as a path in a cyclic tree, copy bytes for hours.
const BUDGET_TIERS: [(i32, u64); 4] =
    [(64 << 10, 1), (1 << 20, 200), (4 << 20, 1_000), (LENGTH_MAX, 4_000)];

/// Twice the memory that the values of a statement may take.
const TRIAL_HEAP_BYTES: u64 = 512 << 20;

const OUT_OF_ROWIDS_MESSAGE: &str = "the last rowid of an AUTOINCREMENT table is used up: delete the \
    table's row in sqlite_sequence to continue after its largest rowid";

/// A node's copy of the database.
///
/// The table [`APPLIED_TABLE`] maps the index of each recent command to its response. Row 0 holds the
/// owner, and is blank while a command runs, so no command can depend on the owner.
pub struct Database {
    file: PathBuf,
    /// Runs queries, and cannot change anything.
    reader: Guard,
    /// Runs batched commands.
    writer: Guard,
    unbatched_tables: Arc<BTreeSet<String>>,
    /// The commands in the writer's open transaction.
    batch: Vec<(Index, Vec<u8>)>,
    applied: Index,
    /// Empty until the node sets it.
    owner: String,
    command_steps: u64,
    trials: Option<Mutex<Trials>>,
    /// Simulates a full disk.
    #[cfg(test)]
    max_pages: Option<i64>,
    _lock: File,
}

/// Keeps a second process out, which would delete this one's temporary copies. The lock has its own
/// file because SQLite loses its locks on a file when other code closes that file.
fn lock(database_path: &Path) -> rusqlite::Result<File> {
    let lock_error =
        |reason: String| Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), Some(reason));
    let path = database_path.with_extension("lock");
    let file =
        File::create(&path).map_err(|error| lock_error(format!("{}: {error}", path.display())))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let name = database_path.display();
            Err(lock_error(format!("{name} is open in another process")))
        }
        Err(TryLockError::Error(error)) => Err(lock_error(format!("{}: {error}", path.display()))),
    }
}

impl Database {
    /// Opens the file, or creates it.
    pub fn open(file: &Path) -> rusqlite::Result<Self> {
        let lock = lock(file)?;
        for extension in [TemporaryCopy::BACKUP, TemporaryCopy::RESTORED] {
            drop(TemporaryCopy::of(file, extension));
        }
        let writer = Guard::writer(file)?;
        let connection = &writer.connection;
        connection.pragma_update(None, "journal_mode", "wal")?;
        connection.execute_batch(&format!(
            "CREATE TABLE IF NOT EXISTS {APPLIED_TABLE} (entry INTEGER PRIMARY KEY, answer BLOB NOT NULL)"
        ))?;
        let owner = stored_response(connection, Index::ZERO)?.unwrap_or_default();
        Ok(Self {
            file: file.to_owned(),
            reader: Guard::reader(file)?,
            unbatched_tables: unbatched_tables(connection)?,
            batch: Vec::new(),
            applied: last_applied(connection)?,
            owner: String::from_utf8_lossy(&owner).into_owned(),
            writer,
            command_steps: COMMAND_STEPS,
            trials: None,
            #[cfg(test)]
            max_pages: None,
            _lock: lock,
        })
    }

    /// Tries each text of a client first. The program must pass `trial::ARGUMENT` to `trial::serve`.
    pub fn with_trials(mut self) -> Self {
        self.trials = Some(Mutex::new(Trials::new(&self.file)));
        self
    }

    /// Replaces the long-lived connections, so that their schema and statistics are always exactly
    /// those that a restarted replica would load.
    fn reconnect(&mut self) -> rusqlite::Result<()> {
        self.writer = Guard::writer(&self.file)?;
        self.unbatched_tables = unbatched_tables(&self.writer.connection)?;
        self.reader = Guard::reader(&self.file)?;
        Ok(())
    }

    /// Runs a command and records its response. An error is a fault of this replica.
    fn execute(&mut self, index: Index, command: &[u8]) -> rusqlite::Result<Vec<u8>> {
        let reason = match Script::parse(command) {
            Ok(script) => {
                if let Some(response) = self.run_batched(index, &script)? {
                    self.batch.push((index, command.to_vec()));
                    return Ok(response);
                }
                self.commit_batch()?;
                match self.run_isolated(index, &script) {
                    Ok(response) => return self.reconnect().map(|()| response),
                    Err(Failure::Rejected(reason)) => reason,
                    Err(Failure::TooLong) => format!("a value has more than {LENGTH_MAX} bytes"),
                    Err(Failure::Local(error)) => return Err(error),
                }
            }
            Err(reason) => reason,
        };
        self.begin(&self.writer.connection)?;
        let response = record_response(&self.writer.connection, index, Err(reason))?;
        self.commit_batch()?;
        Ok(response)
    }

    /// Returns `None` if the command was undone and must run in isolation.
    fn run_batched(
        &mut self,
        index: Index,
        script: &Script<'_>,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let connection = &self.writer.connection;
        self.begin(connection)?;
        connection.execute_batch("SAVEPOINT command")?;
        // A used connection saves a few steps through its caches. With a tenth of the budget, a
        // command that succeeds here would also succeed in isolation.
        let budget =
            Budget::Steps { steps: self.command_steps / 10, value_bytes_max: BUDGET_TIERS[0].0 };
        let unbatched_tables = Arc::clone(&self.unbatched_tables);
        if let Ok(rows) = self.writer.run(script, Mode::Batched, budget, unbatched_tables) {
            connection.execute_batch("RELEASE command")?;
            return record_response(connection, index, Ok(rows)).map(Some);
        }
        if connection.is_autocommit() {
            // `OR ROLLBACK`, `RAISE(ROLLBACK)` or an interrupt rolled back the whole batch. The
            // caller commits next, so no command is repeated more than once.
            for (index, command) in mem::take(&mut self.batch) {
                self.execute(index, &command)?;
            }
        } else {
            connection.execute_batch("ROLLBACK TO command; RELEASE command")?;
        }
        Ok(None)
    }

    /// Runs a command on a new connection and commits it. A dropped connection rolls back.
    fn run_isolated(&self, index: Index, script: &Script<'_>) -> Result<Vec<u8>, Failure> {
        for (value_bytes_max, steps_divisor) in BUDGET_TIERS {
            let steps = self.command_steps / steps_divisor;
            let budget = Budget::Steps { steps, value_bytes_max };
            let guard = Guard::writer(&self.file).map_err(Failure::Local)?;
            self.begin(&guard.connection).map_err(Failure::Local)?;
            match guard.run(script, Mode::Isolated, budget, Arc::default()) {
                Ok(rows) => {
                    let response = record_response(&guard.connection, index, Ok(rows))
                        .map_err(Failure::Local)?;
                    // Rejected if a deferred foreign key is violated.
                    self.commit(&guard.connection)?;
                    return Ok(response);
                }
                Err(Failure::TooLong) => {}
                Err(failure) if is_full(&failure) => {
                    drop(guard);
                    return Err(match self.is_out_of_rowids(script, budget) {
                        Ok(true) => Failure::Rejected(OUT_OF_ROWIDS_MESSAGE.into()),
                        _ => failure,
                    });
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::TooLong)
    }

    /// SQLite reports a table without a free rowid as a full disk. To tell the two apart, this runs
    /// the command with all its writes in memory, and rolls it back.
    fn is_out_of_rowids(&self, script: &Script<'_>, budget: Budget) -> rusqlite::Result<bool> {
        let trial_writer = Guard::writer(&self.file)?;
        let in_memory_setup =
            "PRAGMA temp_store = memory; PRAGMA cache_spill = off; BEGIN IMMEDIATE";
        trial_writer.connection.execute_batch(in_memory_setup)?;
        reset_command_state(&trial_writer.connection)?;
        let outcome = trial_writer.run(script, Mode::Isolated, budget, Arc::default());
        Ok(outcome.is_err_and(|failure| is_full(&failure)))
    }

    /// Prepares a connection for a command, in a transaction that may already be open.
    fn begin(&self, connection: &Connection) -> rusqlite::Result<()> {
        #[cfg(test)]
        if let Some(pages) = self.max_pages {
            connection.pragma_update(None, "max_page_count", pages)?;
        }
        if connection.is_autocommit() {
            connection.execute_batch("BEGIN IMMEDIATE")?;
        }
        reset_command_state(connection)
    }

    fn commit(&self, connection: &Connection) -> rusqlite::Result<()> {
        store_owner(connection, &self.owner)?;
        connection.execute_batch("COMMIT")
    }

    fn commit_batch(&mut self) -> rusqlite::Result<()> {
        self.batch.clear();
        match self.writer.connection.is_autocommit() {
            true => Ok(()),
            false => self.commit(&self.writer.connection),
        }
    }

    /// Makes the owner and all applied commands durable. A synced commit syncs SQLite's whole
    /// write-ahead log. A checkpoint would not do: it may skip its sync while a snapshot is read.
    fn sync(&mut self) -> rusqlite::Result<()> {
        self.commit_batch()?;
        let connection = &self.writer.connection;
        connection.execute_batch("PRAGMA synchronous = full; BEGIN IMMEDIATE")?;
        self.commit(connection)?;
        connection.execute_batch("PRAGMA synchronous = normal")
    }

    /// Opens a read transaction, which sees the database as it is now, whatever is written later.
    fn open_read_transaction(&self) -> rusqlite::Result<Connection> {
        let read_transaction =
            Connection::open_with_flags(&self.file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        read_transaction.execute_batch("BEGIN")?;
        read_transaction.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
        Ok(read_transaction)
    }

    fn query(&self, text: &[u8]) -> Result<String, Failure> {
        let script = Script::parse(text).map_err(Failure::Rejected)?;
        let (connection, started) = (&self.reader.connection, Instant::now());
        // Earlier releases stored values beyond the last tier, which must stay readable.
        for value_bytes_max in BUDGET_TIERS
            .map(|(value_bytes_max, _)| value_bytes_max)
            .into_iter()
            .chain([SQLITE_LENGTH_MAX])
        {
            connection.execute_batch("BEGIN")?;
            let budget = Budget::Time { started, value_bytes_max };
            let rows = self.reader.run(&script, Mode::Query, budget, Arc::default());
            if !connection.is_autocommit() {
                connection.execute_batch("ROLLBACK")?;
            }
            if !matches!(rows, Err(Failure::TooLong)) {
                return rows;
            }
        }
        Err(Failure::TooLong)
    }

    /// Replaces the database with `copy`. The copy gets this replica's owner first, and is
    /// installed in one transaction, so a crash leaves the old or the new state with that owner.
    fn install(&mut self, copy: &Path) -> rusqlite::Result<()> {
        let source = Guard::writer(copy)?;
        self.applied = last_applied(&source.connection)?;
        store_owner(&source.connection, &self.owner)?;
        drop(source);
        self.commit_batch()?;
        let connection = &mut self.writer.connection;
        connection.restore("main", copy, None::<fn(_)>)?;
        self.reconnect()?;
        self.sync()
    }
}

/// Runs a text and rolls it back, with a limit on the heap of the whole process. Fails if the text
/// would stop a replica, or adds more than `growth_max` bytes. A rejection is no failure.
pub fn try_text(file: &Path, text: &[u8], growth_max: u64) -> rusqlite::Result<()> {
    let Ok(script) = Script::parse(text) else {
        return Ok(());
    };
    for (value_bytes_max, steps_divisor) in BUDGET_TIERS {
        let (guard, mode, budget) = if script.is_read_only() {
            let started = Instant::now();
            (Guard::reader(file)?, Mode::Query, Budget::Time { started, value_bytes_max })
        } else {
            let guard = Guard::writer(file)?;
            let connection = &guard.connection;
            let pragma =
                |name| connection.pragma_query_value(None, name, |row| row.get::<_, u64>(0));
            let pages_max = pragma("page_count")? + growth_max / pragma("page_size")?;
            connection.pragma_update(None, "max_page_count", pages_max)?;
            connection.execute_batch("BEGIN IMMEDIATE")?;
            reset_command_state(connection)?;
            let steps = COMMAND_STEPS / steps_divisor;
            (guard, Mode::Isolated, Budget::Steps { steps, value_bytes_max })
        };
        guard.connection.pragma_update(None, "hard_heap_limit", TRIAL_HEAP_BYTES)?;
        match guard.run(&script, mode, budget, Arc::default()) {
            Err(Failure::TooLong) => {}
            Err(Failure::Local(error)) => return Err(error),
            Ok(_) | Err(Failure::Rejected(_)) => break,
        }
    }
    Ok(())
}

/// Blanks the owner, and sets `last_insert_rowid()` and `changes()` to zero.
fn reset_command_state(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "REPLACE INTO {APPLIED_TABLE} VALUES (0, x''); DELETE FROM {APPLIED_TABLE} WHERE entry < 0"
    ))
}

/// Deletes first, because SQLite skips the write, and so the sync, of an unchanged row.
fn store_owner(connection: &Connection, owner: &str) -> rusqlite::Result<()> {
    connection.execute(&format!("DELETE FROM {APPLIED_TABLE} WHERE entry = 0"), [])?;
    let insert = format!("INSERT INTO {APPLIED_TABLE} VALUES (0, ?1)");
    connection.execute(&insert, [owner.as_bytes()]).map(drop)
}

/// Stores and returns the response to a command, in the transaction that holds its effect.
fn record_response(
    connection: &Connection,
    index: Index,
    outcome: Result<String, String>,
) -> rusqlite::Result<Vec<u8>> {
    let response = response::encode(outcome);
    let log_index = index.0.cast_signed();
    let insert = format!("INSERT INTO {APPLIED_TABLE} VALUES (?1, ?2)");
    connection.execute(&insert, (log_index, &response))?;
    let delete_old = format!("DELETE FROM {APPLIED_TABLE} WHERE entry BETWEEN 1 AND ?1");
    connection.execute(&delete_old, [log_index.saturating_sub_unsigned(RETAINED_RESPONSES)])?;
    Ok(response)
}

fn stored_response(connection: &Connection, index: Index) -> rusqlite::Result<Option<Vec<u8>>> {
    let sql = format!("SELECT answer FROM {APPLIED_TABLE} WHERE entry = ?1");
    let row = connection.query_row(&sql, [index.0.cast_signed()], |row| row.get(0));
    row.optional()
}

fn last_applied(connection: &Connection) -> rusqlite::Result<Index> {
    let sql = format!("SELECT coalesce(max(entry), 0) FROM {APPLIED_TABLE}");
    let log_index: i64 = connection.query_row(&sql, [], |row| row.get(0))?;
    Ok(Index(log_index.cast_unsigned()))
}

fn is_full(failure: &Failure) -> bool {
    let disk_full = Some(ErrorCode::DiskFull);
    matches!(failure, Failure::Local(error) if error.sqlite_error_code() == disk_full)
}

/// Stops this node after a fault such as a full or broken disk. The other nodes continue.
fn unwrap_or_stop_node<T>(outcome: rusqlite::Result<T>) -> T {
    outcome.unwrap_or_else(|error| panic!("the database cannot be written: {error}"))
}

impl StateMachine for Database {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let response = unwrap_or_stop_node(self.execute(index, command));
        self.applied = index;
        response.into()
    }

    fn end_batch(&mut self) {
        unwrap_or_stop_node(self.commit_batch());
    }

    fn applied(&self) -> Index {
        self.applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        unwrap_or_stop_node(self.sync());
        Some(self.applied)
    }

    fn checksum(&self) -> Option<Checksum> {
        let read_transaction = self.open_read_transaction().map_err(ChecksumError::new);
        Some(Checksum::deferred(|digest| checksum::write(&read_transaction?, digest)))
    }

    fn on_disk(&self) -> Option<OnDisk> {
        let owner = Some(self.owner.clone()).filter(|owner| !owner.is_empty());
        Some(OnDisk::new(self.file.display().to_string(), owner))
    }

    fn set_owner(&mut self, owner: &str) {
        self.owner = owner.into();
        unwrap_or_stop_node(self.sync());
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        let response = stored_response(&self.writer.connection, index).ok()?;
        response.filter(|_| index != Index::ZERO).map(Bytes::from)
    }

    fn exceeds_limits(&self, body: &[u8]) -> bool {
        self.trials.as_ref().is_some_and(|trials| {
            let mut trials = trials.lock().unwrap_or_else(PoisonError::into_inner);
            trials.run(body).is_err()
        })
    }

    /// A text that cannot be parsed changes nothing either, so `read` rejects it.
    fn is_read(&self, body: &[u8]) -> bool {
        Script::parse(body).map_or(true, |script| script.is_read_only())
    }

    fn read(&self, _: Index, query: &[u8]) -> Bytes {
        let outcome = self.query(query).map_err(|failure| match failure {
            Failure::Rejected(reason) => reason,
            Failure::TooLong => format!("a value has more than {LENGTH_MAX} bytes"),
            Failure::Local(error) => error.to_string(),
        });
        response::encode(outcome).into()
    }

    type Snapshot = Backup;

    fn snapshot(&self) -> Backup {
        match self.open_read_transaction() {
            Ok(read_transaction) => Backup::Frozen(read_transaction, self.file.clone()),
            Err(error) => Backup::Failed(error.to_string()),
        }
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let copy = TemporaryCopy::of(&self.file, TemporaryCopy::RESTORED);
        let write_result: io::Result<()> = File::create(&copy.0)
            .and_then(|mut file| chunks.try_for_each(|chunk| file.write_all(&chunk)));
        // The fault is this node's, not the snapshot's, so the node stops as in `apply`.
        if let Err(error) = write_result {
            panic!("the snapshot cannot be written beside the database: {error}");
        }
        let install_result = self.install(&copy.0);
        match install_result.as_ref().map_err(Error::sqlite_error_code) {
            Err(Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt)) => {
                Err("the snapshot is not a SQLite database")
            }
            Err(Some(ErrorCode::Unknown)) => Err("the snapshot lacks the table replica_applied"),
            _ => {
                unwrap_or_stop_node(install_result);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod agreement;
#[cfg(test)]
mod containment;
#[cfg(test)]
mod tests;
