//! Property test: two replicas apply the same generated SQL in different batches. One restarts,
//! crashes inside batches and restores snapshots at random; the other never does. They agree on
//! every response and on the final contents. If the first is also short of memory, it may stop, but
//! never responds differently.
#![allow(clippy::unwrap_used)]

use super::{
    containment::with_heap_limit,
    tests::{Directory, checksum_of},
    *,
};
use rusqlite::types::{Null, Value};
use std::panic::{AssertUnwindSafe, catch_unwind};

const COMMAND_COUNT: usize = 200;
/// Low, so that generated loops end on both sides of the limit.
const COMMAND_STEPS_MAX: u64 = 20_000;
const HEAP_BYTES_MAX: usize = 8 << 20;

/// In a template, `$t` is a table, `$n` a small number, `$v` a value and `$c` a conflict clause.
const SCHEMA: &[&str] = &[
    "CREATE TABLE a (k INTEGER PRIMARY KEY AUTOINCREMENT, v)",
    "CREATE TABLE b (k UNIQUE, v CHECK (v IS NOT 3))",
    "CREATE TABLE c (k REFERENCES a DEFERRABLE INITIALLY DEFERRED, v)",
    "CREATE TABLE d (k REFERENCES b (k) ON DELETE CASCADE, v)",
    "CREATE TABLE e (k PRIMARY KEY ON CONFLICT ROLLBACK, v) WITHOUT ROWID",
    "CREATE VIRTUAL TABLE f USING fts5 (k, v)",
    "CREATE VIRTUAL TABLE g USING fts4 (content='d')",
    "CREATE VIEW h AS SELECT k, v FROM $t",
];
const ROW_STATEMENTS: &[&str] = &[
    "INSERT $c INTO $t (k, v) VALUES ($n, $v)",
    "INSERT $c INTO $t (k, v) VALUES ($n, $v), ($n$n, $v)",
    "INSERT $c INTO $t (k, v) VALUES ($n$n, $v); SELECT last_insert_rowid(), changes()",
    "INSERT $c INTO $t (k, v) SELECT k + $n, v FROM $t WHERE v > $n LIMIT 2",
    "UPDATE $c $t SET v = $v WHERE k > $n",
    "UPDATE $c $t SET k = k + 1 WHERE k < $n",
    "DELETE FROM $t WHERE k = $n",
    "SELECT k FROM $t WHERE k > $n AND v > $n LIMIT 3",
];
const OTHER_STATEMENTS: &[&str] = &[
    "DROP TABLE $t",
    "DROP VIEW h",
    "ALTER TABLE $t ADD w$n DEFAULT $n",
    "ALTER TABLE $t RENAME TO old$n",
    "CREATE INDEX i$n ON $t (v)",
    "CREATE INDEX i$n ON $t (k DESC)",
    "CREATE TRIGGER r$n AFTER INSERT ON $t BEGIN INSERT INTO $t (k, v) VALUES ($n$n, $v); END",
    "CREATE TRIGGER r$n AFTER INSERT ON $t WHEN new.k = $n BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
    "CREATE TRIGGER temp.r$n AFTER INSERT ON $t BEGIN DELETE FROM b; END",
    "CREATE VIRTUAL TABLE temp.b USING fts5 (k, v)",
    "CREATE TEMP TABLE $t (k, v)",
    "DROP TRIGGER IF EXISTS r$n",
    "ANALYZE",
    "ANALYZE; UPDATE sqlite_stat1 SET stat = '1000000 $n00000'",
    "UPDATE sqlite_sequence SET seq = $n$n$n",
    "PRAGMA foreign_keys = OFF",
    "PRAGMA defer_foreign_keys = ON",
    "PRAGMA recursive_triggers = ON",
    "PRAGMA reverse_unordered_selects = ON",
    "PRAGMA user_version = $n",
    "SAVEPOINT command",
    "ROLLBACK TO command",
    "SAVEPOINT s; DELETE FROM $t; ROLLBACK TO s",
    "INSERT INTO f (f) VALUES ('optimize')",
    "SELECT count(*) FROM f WHERE f MATCH 'word'",
    "INSERT INTO $t (k, v) VALUES (9223372036854775807, 1)",
    "DELETE FROM $t WHERE k = (WITH n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT $n$n0) \
     SELECT max(x) FROM n, (VALUES (1), (2)))",
    "DELETE FROM $t WHERE k = (WITH n (x) AS (SELECT 1 UNION ALL SELECT x FROM n) SELECT max(x) FROM n)",
];
const VALUES: &[&str] = &[
    "$n",
    "$n",
    "$n$n",
    "NULL",
    "'word $n'",
    "changes()",
    "last_insert_rowid()",
    "date('2000-01-0$n', '+$n days')",
    "length(hex(zeroblob($n0000)))",
    "length(printf('%*d', $n0000, 1))",
    "length(date(zeroblob($n0000)))",
    "(SELECT length(json_group_object(k, v)) FROM $t)",
    "(SELECT count(*) FROM $t)",
];
const LOCAL_VALUES: &[&str] = &[
    "random()",
    "total_changes()",
    "julianday('now')",
    "(SELECT data_version FROM pragma_data_version)",
    "(SELECT schema_version FROM pragma_schema_version)",
    "(SELECT sum(rootpage) FROM sqlite_schema)",
    "(SELECT count(*) FROM (SELECT x'61' AS answer) JOIN replica_applied USING (answer))",
];

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn pick(&mut self, templates: &[&str]) -> String {
        let template = templates[self.below(templates.len())];
        self.expand(template)
    }

    fn expand(&mut self, template: &str) -> String {
        let Some((prefix, rest)) = template.split_once('$') else {
            return template.into();
        };
        let substitution = match &rest[..1] {
            "t" => self.pick(&["a", "b", "b", "c", "d", "d", "e", "e", "f", "g", "h"]),
            "c" => self.pick(&["", "OR IGNORE", "OR REPLACE", "OR FAIL", "OR ROLLBACK"]),
            "v" if self.below(10) == 0 => self.pick(LOCAL_VALUES),
            "v" => self.pick(VALUES),
            _ => self.below(10).to_string(),
        };
        format!("{prefix}{substitution}{}", self.expand(&rest[1..]))
    }

    fn command(&mut self) -> String {
        let statement_count = 1 + self.below(3) / 2;
        let statements = (0..statement_count).map(|_| match self.below(20) {
            0 => self.pick(SCHEMA),
            1..6 => self.pick(OTHER_STATEMENTS),
            _ => self.pick(ROW_STATEMENTS),
        });
        statements.collect::<Vec<_>>().join("; ")
    }
}

fn open(directory: &Directory) -> Database {
    let mut database = directory.open();
    database.command_steps = COMMAND_STEPS_MAX;
    database
}

/// The schema and the rows of all tables, including the recorded responses, without the owner.
fn contents(database: &Database) -> Vec<Vec<Value>> {
    let select = |sql: &str| -> Vec<Vec<Value>> {
        let mut statement = database.writer.connection.prepare(sql).unwrap();
        let column_count = statement.column_count();
        let rows = statement.query_map([], |row| (0..column_count).map(|i| row.get(i)).collect());
        rows.unwrap().map(Result::unwrap).collect()
    };
    let mut contents = select("SELECT rowid, name, sql FROM sqlite_schema");
    contents.extend(select("PRAGMA user_version"));
    for row in select("SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0") {
        let Value::Text(table) = &row[0] else {
            panic!("{row:?} is not a name");
        };
        let filter = if table == APPLIED_TABLE { "WHERE entry > 0" } else { "" };
        contents.extend(select(&format!("SELECT * FROM {table} {filter}")));
    }
    contents
}

/// Runs `operation` with at most about 1 MiB of SQLite's heap free. Returns `None` if the node stops.
fn with_little_memory<T>(random: &mut Random, operation: impl FnOnce() -> T) -> Option<T> {
    const BLOCK: [u8; 2048] = [0; 2048];
    let (connection, block_count) =
        (Connection::open_in_memory().unwrap(), HEAP_BYTES_MAX / BLOCK.len());
    // SQLite copies each parameter to its heap.
    let mut ballast = connection.prepare(&format!("SELECT ?{block_count}")).unwrap();
    let first_failed_block =
        (1..=block_count).find(|block| ballast.raw_bind_parameter(*block, BLOCK).is_err());
    assert!(first_failed_block.is_some(), "the heap has no limit");
    let max_blocks = 16 << random.below(6);
    for block in 1..=random.below(max_blocks) {
        ballast.raw_bind_parameter(block, Null).unwrap();
    }
    catch_unwind(AssertUnwindSafe(operation)).ok()
}

fn check_replicas_agree(seed: u64, is_short_of_memory: bool) {
    let mut random = Random(seed);
    let mut log: Vec<_> = SCHEMA.iter().map(|sql| random.expand(sql)).collect();
    log.resize_with(COMMAND_COUNT, || random.command());
    let apply = |database: &mut Database| {
        let position = database.applied().0;
        let command = log[position as usize].as_bytes();
        response::decode(&database.apply(Index(position + 1), command))
    };
    let directories = [Directory::new(), Directory::new()];
    let [mut steady_replica, mut restarting_replica] = directories.each_ref().map(open);
    steady_replica.set_owner("a");
    restarting_replica.set_owner(&"b".repeat(5_000));

    let mut expected_responses = Vec::new();
    for _ in &log {
        expected_responses.push(apply(&mut steady_replica));
        if random.below(20) == 0 {
            steady_replica.end_batch();
        }
    }
    let accepted_count = expected_responses.iter().flatten().count();
    assert!(
        accepted_count > COMMAND_COUNT / 5,
        "seed {seed}: only {accepted_count} commands succeed"
    );

    let (mut stop_count, mut survival_count) = (0, 0);
    while let Some(command) = log.get(restarting_replica.applied().0 as usize) {
        let expected = &expected_responses[restarting_replica.applied().0 as usize];
        let response = match is_short_of_memory && random.below(4) > 0 {
            true => with_little_memory(&mut random, || apply(&mut restarting_replica))
                .inspect(|_| survival_count += 1),
            false => Some(apply(&mut restarting_replica)),
        };
        let Some(response) = response else {
            stop_count += 1;
            drop(restarting_replica);
            restarting_replica = open(&directories[1]);
            continue;
        };
        assert_eq!(&response, expected, "seed {seed}: {command}");
        if random.below(2) == 0 {
            restarting_replica.end_batch();
            if random.below(30) == 0 {
                restarting_replica.restore(restarting_replica.snapshot()).unwrap();
            }
        }
        // Without `end_batch`, this is a crash that loses the open batch.
        if random.below(5) == 0 {
            drop(restarting_replica);
            restarting_replica = open(&directories[1]);
        }
    }
    assert_eq!(
        stop_count > 10 && survival_count > 10,
        is_short_of_memory,
        "seed {seed}: {stop_count}, {survival_count}"
    );
    assert_eq!(contents(&restarting_replica), contents(&steady_replica), "seed {seed}");
    steady_replica.end_batch();
    restarting_replica.end_batch();
    assert_eq!(checksum_of(&restarting_replica), checksum_of(&steady_replica), "seed {seed}");
}

/// `SEEDS=1000 cargo test agree` runs more seeds.
fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SEEDS").map_or(8, |seeds| seeds.parse().unwrap())
}

#[test]
fn a_replica_that_restarts_agrees_with_one_that_does_not() {
    seeds().for_each(|seed| check_replicas_agree(seed, false));
}

#[test]
fn a_replica_that_is_short_of_memory_agrees_or_stops() {
    with_heap_limit(HEAP_BYTES_MAX, || seeds().for_each(|seed| check_replicas_agree(seed, true)));
}
