#![allow(clippy::unwrap_used)]

use super::*;
use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
};
use tempfile::TempDir;

/// A temporary directory for one database.
pub struct Directory(TempDir);

impl Directory {
    pub fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    pub fn open(&self) -> Database {
        Database::open(&self.0.path().join("sqlite")).unwrap()
    }

    /// Lists the files that do not belong to the open database.
    fn leftover_files(&self) -> Vec<String> {
        let files = fs::read_dir(self.0.path()).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let database_files = ["sqlite", "sqlite-wal", "sqlite-shm", "sqlite.lock"];
        names.filter(|name| !database_files.contains(&name.as_str())).collect()
    }
}

fn apply(database: &mut Database, text: &str) -> Result<String, String> {
    let next_index = Index(database.applied().0 + 1);
    let response = database.apply(next_index, text.as_bytes());
    database.end_batch();
    rows(&response)
}

fn rows(response: &[u8]) -> Result<String, String> {
    response::decode(response).map(|rows| rows.trim_end().into())
}

/// Routes a text as a node does.
fn send(database: &mut Database, text: &str) -> Result<String, String> {
    match database.is_read(text.as_bytes()) {
        true => rows(&database.read(database.applied(), text.as_bytes())),
        false => apply(database, text),
    }
}

#[track_caller]
pub fn accept(database: &mut Database, text: &str, expected_rows: &str) {
    assert_eq!(send(database, text), Ok(expected_rows.into()), "{text}");
}

#[track_caller]
pub fn reject(database: &mut Database, text: &str, expected_reason: &str) {
    let reason = send(database, text).expect_err(text);
    assert!(reason.contains(expected_reason), "{text}: {reason}");
}

#[test]
fn full_disk_stops_the_node_instead_of_rejecting_the_command() {
    let directory = Directory::new();
    let mut database = directory.open();
    apply(&mut database, "CREATE TABLE t (x)").unwrap();
    database.max_pages = Some(12);
    let insert = "INSERT INTO t VALUES (zeroblob(1000000))";
    let apply_result = catch_unwind(AssertUnwindSafe(|| apply(&mut database, insert)));
    assert!(apply_result.is_err(), "{apply_result:?}");
    drop(database);

    let mut database = directory.open();
    assert_eq!(database.applied(), Index(1));
    assert_eq!(apply(&mut database, insert), Ok(String::new()));
}

/// A leftover copy would use the space that the next command needs, after every restart.
#[test]
fn failed_copy_leaves_no_files() {
    let directory = Directory::new();
    for leftover in ["sqlite.backup", "sqlite.backup-journal", "sqlite.restored"] {
        fs::write(directory.0.path().join(leftover), "half").unwrap();
    }
    let mut database = directory.open();
    assert_eq!(directory.leftover_files(), [""; 0]);

    // An operator starts the same node twice.
    let copy = directory.0.path().join("sqlite.restored");
    fs::write(&copy, "half").unwrap();
    let second_open_result = Database::open(&directory.0.path().join("sqlite"));
    assert!(second_open_result.is_err_and(|error| error.to_string().contains("another process")));
    fs::remove_file(copy).unwrap();

    // SQLite cannot copy a database while the same connection is writing.
    apply(&mut database, "CREATE TABLE t (x)").unwrap();
    database.writer.connection.execute_batch("BEGIN IMMEDIATE").unwrap();
    let copy_result = Backup::copy(&database.writer.connection, &database.file);
    assert!(copy_result.is_err());
    assert_eq!(directory.leftover_files(), [""; 0]);
    database.writer.connection.execute_batch("ROLLBACK").unwrap();

    let chunks = ["half".into()]
        .into_iter()
        .chain(std::iter::from_fn(|| panic!("the snapshot cannot be read any more")));
    let restore_result = catch_unwind(AssertUnwindSafe(|| database.restore(chunks)));
    assert!(restore_result.is_err());
    assert_eq!(directory.leftover_files(), [""; 0]);
    let garbage_restore_result = database.restore(["no database".into()].into_iter());
    assert_eq!(garbage_restore_result, Err("the snapshot is not a SQLite database"));

    let empty_restore_result = database.restore(std::iter::empty());
    assert_eq!(empty_restore_result, Err("the snapshot lacks the table replica_applied"));

    let other_directory = Directory::new();
    let mut copy = other_directory.open();
    copy.restore(database.snapshot()).unwrap();
    assert_eq!(copy.applied(), Index(1));
    assert_eq!((directory.leftover_files(), other_directory.leftover_files()), (vec![], vec![]));
}

#[test]
fn command_with_too_many_rows_is_rejected_without_effect() {
    let directory = Directory::new();
    let mut database = directory.open();
    let text = "CREATE TABLE t (x); INSERT INTO t VALUES (zeroblob(2000000)) RETURNING x";
    let reason = apply(&mut database, text).unwrap_err();
    assert!(reason.contains("ask for fewer"), "{reason}");
    let query = |text: &str| rows(&database.read(Index(1), text.as_bytes()));
    assert_eq!(query("SELECT count(*) FROM sqlite_schema"), Ok("1".into()));
    let reason = query("SELECT zeroblob(2000000)").unwrap_err();
    assert!(reason.contains("ask for fewer"), "{reason}");
}

#[test]
fn deterministic_error_is_a_rejection() {
    let directory = Directory::new();
    let mut database = directory.open();
    let create_tables_sql = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE TABLE c (x); \
                  CREATE VIRTUAL TABLE words USING fts4 (x, content='c'); \
                  INSERT INTO c VALUES ('never indexed'); INSERT INTO t VALUES (9223372036854775806); \
                  CREATE TABLE people (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE); \
                  INSERT INTO people (name) VALUES ('Ada')";
    assert_eq!(apply(&mut database, create_tables_sql), Ok(String::new()));
    for (text, expected_reason) in [
        // For these, SQLite returns the error codes of a corrupt file and of a full disk.
        ("INSERT INTO words (words) VALUES ('integrity-check')", "malformed"),
        ("INSERT INTO t DEFAULT VALUES", "the last rowid"),
        ("INSERT INTO people VALUES (9223372036854775807, 'Bob'), (NULL, 'Eve')", "the last rowid"),
        (
            "INSERT OR IGNORE INTO people VALUES (9223372036854775807, 'Ada'), (NULL, 'Eve')",
            "the last rowid",
        ),
        // For this, it returns the error code of a database locked by another connection.
        ("CREATE VIRTUAL TABLE notes USING fts4 (content='notes')", "recursively"),
        ("INSERT OR ROLLBACK INTO t VALUES (9223372036854775806)", "UNIQUE"),
        (
            "UPDATE sqlite_sequence SET seq = 9223372036854775807; INSERT INTO t DEFAULT VALUES",
            "the last rowid",
        ),
    ] {
        let reason = apply(&mut database, text).expect_err(text);
        assert!(reason.contains(expected_reason), "{reason}");
    }
    assert_eq!(
        apply(&mut database, "ALTER TABLE t RENAME TO u; DROP TABLE u; DROP TABLE words"),
        Ok(String::new())
    );
    assert_eq!(database.applied(), Index(9));
}

/// An ignored row still consumes its rowid.
#[test]
fn table_without_a_free_rowid_rejects_rows_until_its_counter_is_deleted() {
    let directory = Directory::new();
    let mut database = directory.open();
    let insert_bob = "INSERT INTO people (name) VALUES ('Bob')";
    for (text, must_fail) in [
        (
            "CREATE TABLE people (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE); \
             INSERT INTO people (name) VALUES ('Ada')",
            false,
        ),
        ("INSERT OR IGNORE INTO people VALUES (9223372036854775807, 'Ada')", false),
        (insert_bob, true),
        ("DELETE FROM sqlite_sequence WHERE name = 'people'", false),
        (insert_bob, false),
    ] {
        match apply(&mut database, text) {
            Ok(_) => assert!(!must_fail, "{text}"),
            Err(error) => {
                assert!(must_fail && error.contains("sqlite_sequence"), "{text}: {error}")
            }
        }
    }
    let response = database.read(Index(5), b"SELECT id, name FROM people ORDER BY id");
    assert_eq!(rows(&response), Ok("1\tAda\n2\tBob".into()));
}

/// Every node classifies every call, on a thread with a stack of this size.
#[test]
fn a_text_with_many_statements_fits_on_the_stack() {
    let directory = Directory::new();
    let mut database = directory.open();
    apply(&mut database, "CREATE TABLE t (x)").unwrap();
    let is_read = move || {
        let text = "INSERT INTO t VALUES(1);".repeat(40_000);
        let texts = ["SELECT x FROM t;", "SELECT x FROM t; SELECT x FROM t", &text];
        texts.map(|text| database.is_read(text.as_bytes()))
    };
    let thread = std::thread::Builder::new().stack_size(2 << 20);
    let is_read = thread.spawn(is_read).unwrap().join().unwrap();
    assert_eq!(is_read, [true, true, false]);
}

/// Full-text tables prepare a PRAGMA of their own when a connection first uses them.
#[test]
fn restarted_node_responds_like_the_others() {
    let directories = [Directory::new(), Directory::new()];
    let mut nodes = directories.each_ref().map(Directory::open);
    let first_command = "CREATE TABLE notes (text); CREATE VIRTUAL TABLE words USING fts5 (text); \
                 CREATE TRIGGER indexed AFTER INSERT ON notes BEGIN INSERT INTO words VALUES (new.text); END; \
                 INSERT INTO notes VALUES ('first word')";
    for node in &mut nodes {
        assert_eq!(apply(node, first_command), Ok(String::new()));
    }
    let [running_node, restarted_node] = nodes;
    drop(restarted_node);
    for mut node in [running_node, directories[1].open()] {
        let second_command = "INSERT INTO notes VALUES ('second word')";
        assert_eq!(apply(&mut node, second_command), Ok(String::new()));
        let response = node.read(Index(2), b"SELECT text FROM words WHERE words MATCH 'word'");
        assert_eq!(rows(&response), Ok("first word\nsecond word".into()));
        // If a client ran this pragma, its result would differ between nodes.
        for text in [
            "DELETE FROM notes; PRAGMA main.data_version",
            "INSERT INTO notes SELECT data_version FROM pragma_data_version",
            "INSERT INTO notes SELECT 1 FROM Pragma_Data_Version",
        ] {
            let reason = apply(&mut node, text).expect_err(text);
            assert!(
                reason.to_lowercase().contains("data_version") && reason.contains("replica"),
                "{reason}"
            );
        }
    }
}

#[test]
fn a_trigger_can_be_dropped_right_after_its_creation() {
    let directory = Directory::new();
    let database = &mut directory.open();
    accept(database, "CREATE TABLE t (x)", "");
    accept(database, "SELECT count(*) FROM t", "0");
    let count_triggers_sql = "SELECT count(*) FROM sqlite_schema WHERE type = 'trigger'";
    accept(database, "CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT 1; END", "");
    accept(database, "DROP TRIGGER IF EXISTS a", "");
    accept(database, count_triggers_sql, "0");
}

/// `dump.sql` is the output of `.dump` in the `sqlite3` shell, version 3.40.1.
#[test]
fn a_dump_loads_completely_or_not_at_all() {
    let directory = Directory::new();
    let database = &mut directory.open();
    let dump = include_str!("../../tests/dump.sql");
    reject(database, &dump.replace("COMMIT;", ""), "BEGIN and COMMIT");
    reject(database, &dump.replace("COMMIT;", "ROLLBACK;"), "ROLLBACK");
    reject(database, &dump.replace("USING rtree", "USING dbstat"), "module dbstat");
    // Newer shells add this statement.
    let create_sequence_sql = "CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq); ANALYZE";
    accept(database, &dump.replace("ANALYZE", create_sequence_sql), "");
    accept(database, "SELECT * FROM names", "Ada; it's\nme");
    accept(database, "INSERT INTO people (name, added) VALUES ('Bob', 0) RETURNING id", "8");
    accept(database, "SELECT count(*) FROM notes WHERE notes MATCH 'bob'", "2");
    accept(database, "SELECT * FROM [old notes] WHERE text MATCH 'red'", "red green");
    accept(database, "SELECT id FROM places WHERE x0 < 5", "1");
    accept(database, "PRAGMA integrity_check", "ok");
    // The dump's settings ended with it.
    reject(database, "INSERT INTO pets VALUES ('Rex', 99)", "FOREIGN KEY");
    reject(database, "DELETE FROM notes_data", "may not be modified");
}

#[test]
fn empty_rows_are_returned() {
    let directory = Directory::new();
    let database = directory.open();
    for (query, expected_rows) in [
        ("SELECT 1 WHERE 0", ""),
        ("SELECT ''", "\n"),
        ("VALUES (''), (''), ('a')", "\n\na\n"),
        ("VALUES ('a'), (''), ('')", "a\n\n\n"),
        ("SELECT ''; SELECT 'a' || char(10)", "\na\n\n"),
    ] {
        let response = database.read(Index::ZERO, query.as_bytes());
        assert_eq!(response::decode(&response), Ok(expected_rows.into()), "{query}");
    }
}

#[test]
fn a_rejection_names_its_reason_and_its_statement() {
    let directory = Directory::new();
    let database = &mut directory.open();
    accept(database, "CREATE TABLE t (x); CREATE VIRTUAL TABLE f USING fts5 (x)", "");
    for (text, reason) in [
        ("CREATE TRIGGER temp.a AFTER INSERT ON t BEGIN SELECT 1; END", "temporary"),
        ("CREATE TEMP TRIGGER a AFTER INSERT ON t BEGIN SELECT 1; END", "temporary"),
        ("CREATE VIRTUAL TABLE temp.v USING fts5vocab (main, f, row)", "temporary"),
        ("CREATE TABLE \"TEMP\".u (x)", "temporary"),
        ("CREATE VIEW temp.v AS SELECT 1", "temporary"),
        ("ATTACH ':memory:' AS other", "main database"),
        ("VACUUM", "VACUUM cannot"),
        ("PRAGMA case_sensitive_like = ON", "PRAGMA case_sensitive_like is not"),
        ("PRAGMA foreign_keys = OFF", "ends with the text"),
        ("COMMIT", "paired"),
        ("SELEKT 1", "syntax error"),
        ("SELECT * FROM replica_applied", "reserved"),
        ("SELECT last_insert_rowid()", "its own text"),
        ("DELETE FROM t; EXPLAIN SELECT 1", "EXPLAIN differs"),
        ("INSERT INTO t SELECT rootpage FROM sqlite_schema", "page layout"),
        ("INSERT INTO t SELECT pageno FROM dbstat", "dbstat differs"),
        ("INSERT INTO t VALUES (random())", "random()"),
        ("INSERT INTO t VALUES (total_changes())", "total_changes()"),
        ("INSERT INTO t VALUES (fts3_tokenizer('simple'))", "fts3_tokenizer()"),
        ("INSERT INTO t VALUES (date())", "current or local time"),
        ("INSERT INTO t VALUES (date('N' || 'ow'))", "current or local time"),
        ("INSERT INTO t VALUES (strftime('%s'))", "current or local time"),
        ("INSERT INTO t VALUES (unixepoch('subsec'))", "current or local time"),
        ("INSERT INTO t VALUES (time(0, 'localtime'))", "current or local time"),
        ("CREATE TABLE u AS SELECT x, x, x, x, x, x, x FROM t", "random names"),
        ("PRAGMA writable_schema = ON; DELETE FROM sqlite_schema", "may not be modified"),
    ] {
        reject(database, text, reason);
    }
    reject(database, "DELETE FROM t; DELETE FROM u; SELECT 1", "(in `DELETE FROM u`)");
}

#[test]
fn ordinary_sql_works() {
    let directory = Directory::new();
    let database = &mut directory.open();
    for (text, expected_rows) in [
        ("BEGIN; CREATE TABLE t (id INTEGER PRIMARY KEY, x); PRAGMA user_version = 3; END", ""),
        ("PRAGMA user_version", "3"),
        ("INSERT INTO t VALUES (5, 'a'); SELECT last_insert_rowid(), changes()", "5\t1"),
        ("INSERT INTO t VALUES (6, last_insert_rowid() + changes()) RETURNING x", "0"),
        ("UPDATE t SET x = date('2024-02-28', '+1 day') WHERE id = 5 RETURNING x", "2024-02-29"),
        ("REPLACE INTO t VALUES (6, '{\"a\":7}' ->> 'a') RETURNING printf('%03d', x)", "007"),
        ("REPLACE INTO t VALUES (6, printf('%.*c', 99999, 'x')) RETURNING length(x)", "99999"),
        ("SAVEPOINT s; DELETE FROM t; ROLLBACK TO s; RELEASE s; SELECT count(*) FROM t", "2"),
        ("ALTER TABLE t ADD y NOT NULL DEFAULT 1 CHECK (y > 0); ALTER TABLE t RENAME x TO z", ""),
        ("ALTER TABLE t DROP y; ALTER TABLE t RENAME TO u; CREATE INDEX i ON u (z)", ""),
        ("ANALYZE; REINDEX; SELECT name FROM pragma_table_info('u')", "id\nz"),
        ("CREATE TABLE v AS SELECT value FROM json_each('[1,2]'); DROP TABLE u", ""),
        ("SELECT count(*), typeof(random()), length(date()) FROM v", "2\tinteger\t10"),
        // A reference to the replica's own table must not break its bookkeeping.
        ("CREATE TABLE w (x REFERENCES replica_applied (answer))", ""),
        ("PRAGMA foreign_keys = OFF; INSERT INTO w VALUES (x'')", ""),
    ] {
        accept(database, text, expected_rows);
    }
}

#[test]
fn only_a_text_that_writes_enters_the_log() {
    let directory = Directory::new();
    let database = directory.open();
    for text in [
        "",
        "SELECT 1; SELECT 2",
        "SELECT * FROM missing",
        "BEGIN; SELECT 1; COMMIT",
        "-- ; DELETE FROM t\n/* ; DELETE FROM t */ SELECT 'it''s; DELETE', [; DELETE]",
        "WITH replace (x) AS (SELECT 1), b AS (SELECT 2) SELECT replace(x, 1, 2) FROM replace",
        "EXPLAIN QUERY PLAN DELETE FROM t",
        "PRAGMA table_info(t)",
        "no SQL",
    ] {
        assert!(database.is_read(text.as_bytes()), "{text}");
    }
    assert!(database.is_read(b"\xff"));
    for text in [
        "SELECT 1; delete FROM t",
        "WITH a (x) AS (SELECT (1)) INSERT INTO t SELECT * FROM a",
        "PRAGMA main.user_version(1)",
    ] {
        assert!(!database.is_read(text.as_bytes()), "{text}");
    }
}

#[test]
fn a_runaway_statement_is_stopped() {
    let directory = Directory::new();
    let database = &mut directory.open();
    database.command_steps = 100_000;
    accept(database, "CREATE TABLE t (x)", "");
    let endless_select = |next_value| {
        format!(
            "WITH n (x) AS (SELECT 1 UNION ALL SELECT {next_value} FROM n) SELECT count(x) FROM n"
        )
    };
    reject(database, &format!("SELECT 1; {}", endless_select("x")), "took longer");
    reject(database, &format!("INSERT INTO t {}", endless_select("x")), "100000 steps");
    // Larger values get fewer steps.
    let growing_select = endless_select("x || hex(zeroblob(500))");
    reject(database, &format!("INSERT INTO t {growing_select}"), "500 steps");
    accept(database, "INSERT INTO t VALUES (1); SELECT count(*) FROM t", "1");
}

#[test]
fn a_failed_command_does_not_affect_its_batch() {
    let directory = Directory::new();
    let mut database = directory.open();
    let schema = "CREATE TABLE t (x UNIQUE); CREATE TABLE parent (x PRIMARY KEY);
        CREATE TABLE child (x REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
        CREATE TRIGGER a BEFORE INSERT ON t WHEN new.x < 0 BEGIN SELECT RAISE(ROLLBACK, 'no'); END";
    accept(&mut database, schema, "");
    let batch = [
        ("INSERT INTO t VALUES (1)", true),
        ("INSERT OR ROLLBACK INTO t VALUES (9), (1)", false),
        ("INSERT INTO t VALUES (2)", true),
        ("INSERT INTO t VALUES (-1)", false),
        ("INSERT OR FAIL INTO t VALUES (9), (1)", false),
        ("INSERT INTO child VALUES (1)", false),
        ("INSERT INTO parent VALUES (1)", true),
        ("INSERT INTO child VALUES (2); INSERT INTO parent VALUES (2)", true),
        ("DELETE FROM parent", false),
        ("INSERT INTO t VALUES (3)", true),
        ("INSERT INTO t VALUES (4)", true),
    ];
    for (index, (text, succeeds)) in (2..).zip(batch) {
        let response = rows(&database.apply(Index(index), text.as_bytes()));
        assert_eq!(response.is_ok(), succeeds, "{text}: {response:?}");
    }
    // The last two commands share a transaction that is still open.
    accept(&mut database, "SELECT group_concat(x) FROM t", "1,2");
    database.end_batch();
    drop(database);
    let mut database = directory.open();
    assert_eq!(database.applied(), Index(12));
    accept(&mut database, "SELECT group_concat(x) FROM t", "1,2,3,4");
}

#[test]
fn the_owner_is_hidden_and_survives_a_restore() {
    let directories = [Directory::new(), Directory::new()];
    let [mut database_a, mut database_b] = directories.each_ref().map(Directory::open);
    let owner = |database: &Database| database.on_disk().unwrap().owner;
    assert_eq!(owner(&database_a), None);
    database_a.set_owner("a");
    database_b.set_owner("b");
    assert_eq!((database_a.applied(), database_a.applied_result(Index::ZERO)), (Index::ZERO, None));
    accept(&mut database_a, "CREATE TABLE t (x)", "");
    // SQLite does not ask the authorizer about the columns in USING.
    let join =
        "INSERT INTO t SELECT 1 FROM (SELECT x'61' AS answer) JOIN replica_applied USING (answer)";
    let _ = send(&mut database_a, join);
    accept(&mut database_a, "SELECT count(*) FROM t", "0");
    database_b.restore(database_a.snapshot()).unwrap();
    drop((database_a, database_b));
    let [database_a, database_b] = directories.each_ref().map(Directory::open);
    assert_eq!((owner(&database_a), owner(&database_b)), (Some("a".into()), Some("b".into())));
    assert_eq!(database_b.applied(), Index(2));
}

pub fn checksum_of(database: &Database) -> u64 {
    database.checksum().unwrap().compute(&|| false).unwrap()
}

#[test]
fn the_checksum_changes_with_the_content_but_not_with_the_owner_or_later_commands() {
    let directory = Directory::new();
    let mut database = directory.open();
    let create_tables_sql = r#"CREATE TABLE "a""b" (x); CREATE TABLE keyed (k PRIMARY KEY, v) WITHOUT ROWID;
        CREATE VIRTUAL TABLE texts USING fts5(body); INSERT INTO "a""b" VALUES (1)"#;
    accept(&mut database, create_tables_sql, "");
    let (deferred_checksum, original_checksum) =
        (database.checksum().unwrap(), checksum_of(&database));
    database.set_owner("another");
    assert_eq!(checksum_of(&database), original_checksum);

    let mut seen_checksums = BTreeSet::from([original_checksum]);
    let outside_connection = Connection::open(&database.file).unwrap();
    for change in [
        r#"UPDATE "a""b" SET x = '1'"#,
        r#"UPDATE "a""b" SET x = x'31'"#,
        r#"UPDATE "a""b" SET rowid = 9"#,
        "INSERT INTO keyed VALUES (1, NULL)",
        "INSERT INTO texts VALUES ('word')",
        "CREATE INDEX by_value ON keyed (v)",
        "PRAGMA user_version = 3",
    ] {
        outside_connection.execute_batch(change).unwrap();
        assert!(seen_checksums.insert(checksum_of(&database)), "{change}");
    }
    assert_eq!(deferred_checksum.compute(&|| false), Ok(original_checksum));
}
