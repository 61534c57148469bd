//! The allow list: what a client's SQL may do. SQLite asks about every action while it compiles a
//! statement, including the actions of triggers, views and virtual tables.

use crate::script::is_one_of;
use rusqlite::hooks::{AuthAction, AuthContext};
use std::collections::BTreeSet;

/// The replica's own table; see `database`.
pub const APPLIED_TABLE: &str = "replica_applied";

/// Virtual tables that keep all their state in the database file.
const ALLOWED_MODULES: &str = "fts3 fts4 fts4aux fts5 fts5vocab rtree rtree_i32";
/// SQLite's own tables that are equal on all replicas, except for the column `rootpage`.
const SYSTEM_TABLES: &str = "sqlite_master sqlite_schema sqlite_temp_master sqlite_sequence \
    sqlite_stat1 sqlite_stat4";
/// Pragmas that read or write replicated state, or that last only for one transaction.
const ALLOWED_PRAGMAS: &str = "application_id defer_foreign_keys foreign_key_check foreign_key_list \
    index_info index_list index_xinfo table_info table_list table_xinfo user_version";
/// Settings that are equal on all replicas. They may be read, but not changed.
const SETTINGS: &str = "encoding foreign_keys page_size";
/// Properties of one replica's file. Only a query may read them.
const LOCAL_PROPERTIES: &str = "compile_options freelist_count journal_mode page_count \
    schema_version";
/// Functions that would always return zero in a query.
const WRITE_COUNTERS: &str = "changes last_insert_rowid total_changes";

#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    /// A read-only text. It runs on one replica, so it need not be deterministic.
    Query,
    /// A command on the connection that also runs other commands.
    Batched,
    /// A command on a connection of its own.
    Isolated,
}

/// Whether an action may run in [`Mode::Batched`]: only reads and writes of rows, which leave
/// nothing behind in the connection. `unbatched_tables` holds names in lower case.
pub fn is_batchable(action: AuthAction<'_>, unbatched_tables: &BTreeSet<String>) -> bool {
    match action {
        AuthAction::Select | AuthAction::Recursive | AuthAction::Function { .. } => true,
        AuthAction::Read { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name } => {
            let table = table_name.to_ascii_lowercase();
            !table.starts_with("sqlite_") && !unbatched_tables.contains(&table)
        }
        _ => false,
    }
}

/// Checks an action of a statement that starts with `keyword`. The error is the reason.
pub fn check(context: AuthContext<'_>, mode: Mode, keyword: &str) -> Result<(), String> {
    use AuthAction::*;
    let is_query = mode == Mode::Query;
    match context.action {
        Function { function_name } if is_query && is_one_of(function_name, WRITE_COUNTERS) => Err(
            format!("{function_name}() sees only the writes of its own text: send it with them"),
        ),
        // `functions` has the allow list for functions.
        Select | Recursive | Function { .. } | Savepoint { .. } => Ok(()),
        // ALTER TABLE also visits the temporary schema, which is always empty.
        Read { table_name, .. } | Update { table_name, .. }
            if table_name == "sqlite_temp_master" =>
        {
            Ok(())
        }
        // Precedes the next arm because SQLite passes a column as `database_name` here.
        AlterTable { table_name, .. } => check_table(table_name, is_query),
        // `CREATE TRIGGER temp.x` is recognizable only by its insert into the temporary schema.
        _ if context.database_name.is_some_and(|name| is_one_of(name, "temp")) => {
            Err("temporary objects are not replicated: create an ordinary object".into())
        }
        // Page numbers differ between replicas. DROP reads them to free the pages.
        Read { table_name: "sqlite_master", column_name: "rootpage" }
            if !is_query && (keyword != "DROP" || context.accessor.is_some()) =>
        {
            Err(only_in_queries("the page layout (rootpage)"))
        }
        Read { table_name, .. }
        | Insert { table_name }
        | Update { table_name, .. }
        | Delete { table_name }
        | CreateTable { table_name }
        | CreateIndex { table_name, .. }
        | CreateTrigger { table_name, .. }
        | DropTable { table_name } => check_table(table_name, is_query),
        CreateView { .. } | Analyze { .. } | Reindex { .. } => Ok(()),
        DropIndex { .. } | DropTrigger { .. } | DropView { .. } | DropVtable { .. } => Ok(()),
        CreateVtable { module_name, .. } if is_one_of(module_name, ALLOWED_MODULES) => Ok(()),
        CreateVtable { module_name, .. } => {
            Err(format!("the module {module_name} is not allowed: use one of {ALLOWED_MODULES}"))
        }
        Pragma { pragma_name: name, pragma_value: value } => {
            let is_allowed = is_one_of(name, ALLOWED_PRAGMAS)
                || (value.is_none() && is_one_of(name, SETTINGS))
                || (value.is_none() && is_query && is_one_of(name, LOCAL_PROPERTIES))
                || (is_query && is_one_of(name, "integrity_check quick_check"))
                // SQLite uses these two itself, in ALTER TABLE and in FTS5.
                || (name == "quick_check" && keyword == "ALTER")
                || (name == "data_version" && keyword != "PRAGMA");
            is_allowed.then_some(()).ok_or_else(|| {
                format!("PRAGMA {name} is not allowed: it concerns one replica, not the data")
            })
        }
        action => Err(format!("{action:?} is not on the allow list")),
    }
}

fn check_table(name: &str, is_query: bool) -> Result<(), String> {
    let table = name.to_ascii_lowercase();
    if table == APPLIED_TABLE {
        return Err(format!("the table {APPLIED_TABLE} is reserved for replication"));
    }
    let is_local = (table.starts_with("sqlite_") && !is_one_of(&table, SYSTEM_TABLES))
        || is_one_of(&table, "dbstat pragma_data_version");
    match is_local && !is_query {
        true => Err(only_in_queries(name)),
        false => Ok(()),
    }
}

fn only_in_queries(subject: &str) -> String {
    format!("{subject} differs between replicas: use it in a text that only reads")
}
