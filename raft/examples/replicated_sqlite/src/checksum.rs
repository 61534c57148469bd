//! The checksum of a database: its schema and all rows. The files of equal replicas may differ, for
//! example in their free pages, so their bytes cannot be compared.

use crate::{guard::Failure, policy::APPLIED_TABLE, schema};
use consensus_core::service::checksum::{ChecksumError, Digest};
use rusqlite::{Connection, Statement, types::ValueRef};

const SELECT_SCHEMA: &str = "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY rowid";

/// Writes the database to `digest`, as the open read transaction of `read_transaction` sees it.
pub fn write(read_transaction: &Connection, digest: &mut Digest<'_>) -> Result<(), ChecksumError> {
    write_rows(select_header(read_transaction), digest)?;
    write_rows(read_transaction.prepare(SELECT_SCHEMA), digest)?;
    for table in schema::stored_tables(read_transaction).map_err(ChecksumError::new)? {
        digest.write(table.as_bytes())?;
        write_rows(select_rows(read_transaction, &table), digest)?;
    }
    Ok(())
}

fn select_header(read_transaction: &Connection) -> rusqlite::Result<Statement<'_>> {
    let read_pragma =
        |name| read_transaction.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    read_transaction.prepare(&format!(
        "SELECT {}, {}",
        read_pragma("user_version")?,
        read_pragma("application_id")?
    ))
}

/// Selects only what is stored: a computed column could fail, or take any amount of memory.
fn select_rows<'a>(
    read_transaction: &'a Connection,
    table: &str,
) -> rusqlite::Result<Statement<'a>> {
    let quote = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
    let columns = schema::columns(read_transaction, table)?;
    let stored_columns = columns.iter().filter(|column| !column.is_computed);
    let stored_columns: Vec<_> = stored_columns.map(|column| quote(&column.name)).collect();
    // Row 0 holds the owner, which differs between replicas.
    let filter = if table == APPLIED_TABLE { "WHERE entry > 0" } else { "" };
    // `NOT INDEXED` scans the table itself, in the order of its key.
    let columns_and_source =
        format!("{} FROM {} NOT INDEXED {filter}", stored_columns.join(","), quote(table));
    let is_unused_name =
        |name: &&str| !columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    let rowid_column = ["_rowid_", "rowid", "oid"].into_iter().find(is_unused_name);
    let statement_with_rowid = read_transaction
        .prepare(&format!("SELECT {}, {columns_and_source}", rowid_column.unwrap_or("NULL")));
    statement_with_rowid.or_else(|error| match error.into() {
        Failure::Local(error) => Err(error),
        // The table has no rowid.
        _ => read_transaction.prepare(&format!("SELECT {columns_and_source}")),
    })
}

fn write_rows(
    statement: rusqlite::Result<Statement<'_>>,
    digest: &mut Digest<'_>,
) -> Result<(), ChecksumError> {
    let mut statement = statement.map_err(ChecksumError::new)?;
    let column_count = statement.column_count();
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next().map_err(ChecksumError::new)? {
        for column in 0..column_count {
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
