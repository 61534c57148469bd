//! The replica's own questions about the schema.
//!
//! They use PRAGMA statements, never functions such as `pragma_table_info`: a client's table or view
//! of that name would take the function's place.

use rusqlite::Connection;
use std::{collections::BTreeSet, sync::Arc};

/// The tables that a batched command may not touch, in lower case. Virtual tables, and the tables
/// behind them, keep state in the connection. Deferred foreign keys are checked only by a real
/// commit.
pub fn unbatched_tables(connection: &Connection) -> rusqlite::Result<Arc<BTreeSet<String>>> {
    const SELECT_VIRTUAL_TABLES: &str = "
        WITH tables AS (SELECT * FROM sqlite_schema WHERE type = 'table')
        SELECT lower(t.name) FROM tables AS v CROSS JOIN tables AS t
            WHERE v.rootpage = 0 AND instr(lower(t.name) || '_', lower(v.name) || '_') = 1";
    const SELECT_DEFERRED_TABLES: &str =
        "SELECT lower(name) FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%DEFERRED%'";
    let mut tables = BTreeSet::from_iter(select_table_names(connection, SELECT_VIRTUAL_TABLES)?);
    for child_table in select_table_names(connection, SELECT_DEFERRED_TABLES)? {
        connection.pragma(None, "foreign_key_list", &child_table, |foreign_key| {
            tables.insert(foreign_key.get::<_, String>("table")?.to_ascii_lowercase());
            Ok(())
        })?;
        tables.insert(child_table);
    }
    Ok(Arc::new(tables))
}

/// The tables that hold rows. A virtual table has no root page: its content is in these.
pub fn stored_tables(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 ORDER BY rowid";
    select_table_names(connection, sql)
}

pub struct Column {
    pub name: String,
    /// Reading the column evaluates a client's expression.
    pub is_computed: bool,
}

pub fn columns(connection: &Connection, table: &str) -> rusqlite::Result<Vec<Column>> {
    let mut columns = Vec::new();
    connection.pragma(None, "table_xinfo", table, |row| {
        columns.push(Column {
            name: row.get("name")?,
            is_computed: row.get::<_, i64>("hidden")? == 2,
        });
        Ok(())
    })?;
    Ok(columns)
}

fn select_table_names(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<String>> {
    connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
}
