//! The checksum of a database: its schema and all rows. The files of equal replicas may differ, for
//! example in their free pages, so their bytes cannot be compared.

use crate::policy::APPLIED;
use consensus_core::service::checksum::{ChecksumError, Digest};
use rusqlite::{Connection, Statement, types::ValueRef};

const HEADER: &str = "SELECT * FROM pragma_user_version, pragma_application_id";
const SCHEMA: &str = "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY rowid";
/// A virtual table has no root page. Its content is in ordinary tables.
const TABLES: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 \
    ORDER BY rowid";

/// Writes the database to `digest`, as the open read transaction of `frozen` sees it.
pub fn write(frozen: &Connection, digest: &mut Digest<'_>) -> Result<(), ChecksumError> {
    for sql in [HEADER, SCHEMA] {
        write_rows(frozen.prepare(sql), digest)?;
    }
    for table in tables(frozen).map_err(ChecksumError::new)? {
        digest.write(table.as_bytes())?;
        // Row 0 holds the owner, which differs between replicas.
        let filter = if table == APPLIED {
            "WHERE entry > 0"
        } else {
            ""
        };
        // `NOT INDEXED` scans the table itself, in the order of its key.
        let from = format!("\"{}\" NOT INDEXED {filter}", table.replace('"', "\"\""));
        let statement = frozen.prepare(&format!("SELECT _rowid_, * FROM {from}"));
        let without_rowid = |_| frozen.prepare(&format!("SELECT * FROM {from}"));
        write_rows(statement.or_else(without_rowid), digest)?;
    }
    Ok(())
}

fn tables(frozen: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut statement = frozen.prepare(TABLES)?;
    statement.query_map([], |row| row.get(0))?.collect()
}

fn write_rows(
    statement: rusqlite::Result<Statement<'_>>,
    digest: &mut Digest<'_>,
) -> Result<(), ChecksumError> {
    let mut statement = statement.map_err(ChecksumError::new)?;
    let columns = statement.column_count();
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next().map_err(ChecksumError::new)? {
        for column in 0..columns {
            let (kind, bytes): (u8, &[u8]) = match row.get_ref_unwrap(column) {
                ValueRef::Null => (0, &[]),
                ValueRef::Integer(number) => (1, &number.to_le_bytes()),
                ValueRef::Real(number) => (2, &number.to_le_bytes()),
                ValueRef::Text(text) => (3, text),
                ValueRef::Blob(blob) => (4, blob),
            };
            digest.write(&[kind])?;
            digest.write(bytes)?;
        }
    }
    // An empty field ends the rows.
    digest.write(&[])
}
