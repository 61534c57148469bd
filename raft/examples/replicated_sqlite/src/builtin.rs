//! Calls SQLite's own functions from those that replace them. A replaced function is no longer
//! reachable on its connection, so another connection computes it.

use crate::guard::LENGTH_MAX;
use rusqlite::{
    Connection, Error, ErrorCode, ToSql, ffi,
    limits::Limit::SQLITE_LIMIT_LENGTH,
    params_from_iter,
    types::{ToSqlOutput, Value, ValueRef},
};
use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// The result of a function. SQLite's text need not be valid UTF-8.
#[derive(PartialEq)]
pub enum Output {
    Text(Vec<u8>),
    Other(Value),
}

impl ToSql for Output {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        match self {
            Self::Text(text) => Ok(ToSqlOutput::Borrowed(ValueRef::Text(text))),
            Self::Other(value) => value.to_sql(),
        }
    }
}

pub fn evaluate(expression: &str, arguments: &[ValueRef<'_>]) -> rusqlite::Result<Output> {
    thread_local! {
        static CONNECTION: RefCell<Option<Connection>> = const { RefCell::new(None) };
    }
    CONNECTION.with_borrow_mut(|slot| {
        let connection = match slot {
            Some(connection) => connection,
            None => slot.insert(Connection::open_in_memory()?),
        };
        connection.set_limit(SQLITE_LIMIT_LENGTH, LENGTH_MAX)?;
        let mut statement = connection.prepare_cached(&format!("SELECT {expression}"))?;
        let arguments = arguments.iter().copied().map(ToSqlOutput::Borrowed);
        statement.query_row(params_from_iter(arguments), |row| match row.get_ref(0)? {
            ValueRef::Text(text) => Ok(Output::Text(text.into())),
            other => Ok(Output::Other(other.into())),
        })
    })
}

/// Runs the body of an SQL function. rusqlite would report a panic, and any error that has a
/// message, as a mistake in the SQL, and this replica alone would record a rejection.
pub fn with_error_code<T>(body: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    match catch_unwind(AssertUnwindSafe(body)) {
        // rusqlite panics if SQLite cannot allocate a value.
        Err(_) => Err(error(ffi::SQLITE_NOMEM)),
        Ok(Err(Error::SqliteFailure(cause, _))) if cause.code != ErrorCode::Unknown => {
            Err(error(cause.extended_code))
        }
        Ok(result) => result,
    }
}

pub fn error(code: i32) -> Error {
    Error::SqliteFailure(ffi::Error::new(code), None)
}
