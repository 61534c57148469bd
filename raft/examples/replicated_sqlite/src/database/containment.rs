//! Tests of SQL that would exhaust the memory of every replica, or break the replica's own queries.
#![allow(clippy::unwrap_used)]

use super::{
    tests::{Directory, accept, checksum_of, reject},
    *,
};
use std::{env, process::Command, thread};

/// Runs `test` with SQLite's heap limited. The limit applies to a whole process and cannot be
/// raised, so the calling test is repeated in a child process.
pub fn with_heap_limit(heap_bytes_max: usize, test: impl FnOnce()) {
    const IS_CHILD: &str = "HAS_HEAP_LIMIT";
    if env::var_os(IS_CHILD).is_some() {
        let connection = Connection::open_in_memory().unwrap();
        connection.pragma_update(None, "hard_heap_limit", heap_bytes_max).unwrap();
        return test();
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", thread::current().name().unwrap()]);
    let output = child.env(IS_CHILD, "1").env("RUST_BACKTRACE", "0").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{}: {report}", output.status);
}

#[test]
fn statements_that_would_take_gigabytes_are_rejected() {
    with_heap_limit(256 << 20, || {
        let directory = Directory::new();
        let database = &mut directory.open();
        accept(database, "CREATE TABLE t (x)", "");
        let endless_select = |first_value, next_value, result| {
            format!(
                "WITH r (s) AS (SELECT {first_value} UNION ALL SELECT {next_value} FROM r) SELECT {result} FROM r"
            )
        };
        let wide_expression: Vec<_> = (0..120).map(|number| format!("s || {number}")).collect();
        let wide_expression = format!("length(max({}))", wide_expression.join(","));
        for (select, reason) in [
            (endless_select("'x'", "s || s", "typeof(s)"), "a value has more"),
            (endless_select("'x'", "s || s", &wide_expression), "256 MiB"),
            (
                endless_select("hex(zeroblob(30000))", "s", "json_group_array(s)"),
                "a value has more",
            ),
            ("SELECT printf('%*d', 900000000, 1)".into(), "a value has more"),
        ] {
            reject(database, &format!("INSERT INTO t {select}"), reason);
            // A query may reach its time limit first.
            let outcome = database.query(select.as_bytes());
            assert!(matches!(outcome, Err(Failure::Rejected(_) | Failure::TooLong)), "{outcome:?}");
        }
        let rows: Vec<_> = (0..10_000).map(|number| format!("({number})")).collect();
        accept(database, &format!("INSERT INTO t VALUES {}", rows.join(",")), "");
        accept(database, "INSERT INTO t VALUES (zeroblob(16000000))", "");
        accept(database, "SELECT hex(substr(x, -1)) FROM t WHERE rowid = 10001", "00");
    });
}

#[test]
fn a_long_value_of_an_earlier_release_can_be_read_and_deleted() {
    let directory = Directory::new();
    let database = &mut directory.open();
    accept(database, "CREATE TABLE t (x)", "");
    database.end_batch();
    let unrestricted_connection = &database.writer.connection;
    unrestricted_connection
        .execute_batch("INSERT INTO t VALUES (CAST(zeroblob(17000000) || 'end' AS BLOB))")
        .unwrap();
    accept(database, "SELECT CAST(substr(x, -3) AS TEXT) FROM t", "end");
    reject(database, "SELECT length(x || x) FROM t", "a value has more");
    accept(database, "DELETE FROM t WHERE rowid = 1", "");
}

#[test]
fn replaced_functions_return_what_the_originals_do() {
    let directory = Directory::new();
    let (database, plain_connection) =
        (&mut directory.open(), Connection::open_in_memory().unwrap());
    let create_table_sql = r#"CREATE TABLE t (k, v);
        INSERT INTO t VALUES ('a"', 1), (2, 0.1), ('c', NULL), ('d', '[1,"é"]')"#;
    plain_connection.execute_batch(create_table_sql).unwrap();
    accept(database, create_table_sql, "");
    for expression in [
        "json_group_array(v)",
        "json_group_array(json(v))",
        "json_group_array(v) FILTER (WHERE 0)",
        "json_array(json_group_object(k, json_object('v', v)))",
        "json_group_object(k, json(v)) OVER (ROWS 1 PRECEDING)",
        #[cfg(feature = "bundled")]
        "json_group_object(v, k)",
        #[cfg(feature = "bundled")]
        "jsonb_group_array(jsonb(v) ORDER BY k DESC)",
        "printf(v)",
        "printf('')",
        "printf()",
        "hex(printf('%.1s', 'é'))",
        "length(printf('%*d', 100000, 1))",
    ] {
        let sql = format!("SELECT group_concat(quote(x)) FROM (SELECT {expression} AS x FROM t)");
        let expected: String = plain_connection.query_row(&sql, [], |row| row.get(0)).unwrap();
        accept(database, &sql, &expected);
    }
}

#[test]
fn no_object_of_a_client_changes_the_queries_of_the_replica() {
    let directory = Directory::new();
    let mut database = directory.open();
    for pragma in
        ["foreign_key_list", "table_info", "table_xinfo", "user_version", "application_id"]
    {
        accept(&mut database, &format!("CREATE VIEW pragma_{pragma} AS SELECT random()"), "");
    }
    let create_tables_sql =
        "CREATE TABLE Parent (x PRIMARY KEY, _rowid_); INSERT INTO parent VALUES ('{', 1);
        CREATE TABLE \"it's\" (x REFERENCES Parent DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE copy AS SELECT x FROM parent";
    accept(&mut database, create_tables_sql, "");
    accept(&mut database, "ALTER TABLE copy ADD fails AS (json(x))", "");
    reject(&mut database, "CREATE TABLE u AS SELECT x, x, x, x, x, x, x FROM copy", "random names");
    let checksum = checksum_of(&database);
    drop(database);

    let database = directory.open();
    assert!(database.unbatched_tables.contains("parent"));
    assert_eq!(checksum_of(&database), checksum);
    database.writer.connection.execute_batch("UPDATE parent SET rowid = 9").unwrap();
    assert_ne!(checksum_of(&database), checksum);
}

#[test]
fn a_trial_limits_growth_and_changes_nothing() {
    with_heap_limit(256 << 20, || {
        let directory = Directory::new();
        let database = &mut directory.open();
        accept(database, "CREATE TABLE t (x); INSERT INTO t VALUES (1)", "");
        database.end_batch();
        let checksum_before = checksum_of(database);
        let insert = b"INSERT INTO t VALUES (zeroblob(500000))";
        assert!(try_text(&database.file, insert, 1 << 20).is_ok());
        assert!(try_text(&database.file, insert, 100 << 10).is_err());
        assert!(try_text(&database.file, b"DELETE FROM t", 0).is_ok());
        assert_eq!(checksum_of(database), checksum_before);
    });
}
