//! Crash test: nodes are killed while clients write. No acknowledged write is lost or duplicated,
//! and all databases are equal at the end.
#![allow(clippy::unwrap_used)]

use consensus_core::NodeId;
use net_quic::{ClusterDir, SessionError, SessionPool, processes::Processes};
use rusqlite::{Connection, OpenFlags};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const KILL_COUNT: u64 = 40;
/// Longer than any step of these tests takes.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of commands between checkpoints. Small, so that some kills interrupt a checkpoint.
const SNAPSHOT_BYTES: &str = "4000";

fn start(dir: &Path) -> (Processes, ClusterDir) {
    let program = env!("CARGO_BIN_EXE_replicated_sqlite").into();
    let nodes = Processes::new(program, dir.to_owned(), 3);
    let command = nodes.command(&[]);
    let addresses = command.get_args().nth(1).unwrap().to_str().unwrap();
    let addresses: Result<Vec<SocketAddr>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir, &addresses.unwrap()).unwrap();
    NODES.iter().for_each(|node| run(&nodes, *node));
    (nodes, cluster)
}

fn run(nodes: &Processes, node: NodeId) {
    let command = nodes.command(&["run", &node.to_string(), SNAPSHOT_BYTES]);
    nodes.run_as(node, command);
}

async fn sql(sessions: &SessionPool, text: String) -> Result<String, SessionError> {
    let response = sessions.call(text).await?;
    let text = String::from_utf8_lossy(&response).into_owned();
    let rows = text.strip_prefix('+');
    Ok(rows.unwrap_or_else(|| panic!("{text}")).to_owned())
}

/// Returns the contents of a node's database file, and its last applied command.
fn content(file: &Path) -> rusqlite::Result<(i64, Vec<(i64, String)>)> {
    let database = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    database.busy_timeout(TIMEOUT)?;
    let transaction = database.unchecked_transaction()?;
    let applied =
        transaction.query_row("SELECT max(entry) FROM replica_applied", [], |row| row.get(0))?;
    let mut rows = transaction.prepare("SELECT number, text FROM numbers ORDER BY rowid")?;
    let rows = rows.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok((applied, rows.collect::<Result<_, _>>()?))
}

#[tokio::test(flavor = "multi_thread")]
async fn databases_stay_equal_however_often_nodes_are_killed() {
    let temp_dir = TempDir::new().unwrap();
    let dir = temp_dir.path().join("cluster");
    let (nodes, cluster) = start(&dir);
    let sessions = cluster.client().unwrap().session_pool(TIMEOUT);
    sql(&sessions, "CREATE TABLE numbers (number INTEGER, text TEXT)".into()).await.unwrap();

    let (write_count, should_stop) =
        (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let writers: Vec<_> = (0..4_u64)
        .map(|writer| {
            let (sessions, write_count) = (sessions.clone(), Arc::clone(&write_count));
            let should_stop = Arc::clone(&should_stop);
            tokio::spawn(async move {
                let mut written_numbers = BTreeSet::new();
                for number in (writer..).step_by(4) {
                    if should_stop.load(SeqCst) {
                        break;
                    }
                    let text = format!("INSERT INTO numbers VALUES ({number}, 'number {number}')");
                    sql(&sessions, text).await.unwrap();
                    written_numbers.insert(number.cast_signed());
                    write_count.fetch_add(1, SeqCst);
                }
                written_numbers
            })
        })
        .collect();

    for kill_number in 0..KILL_COUNT {
        // Kill the node at an arbitrary point of its writes and snapshots.
        let target_count = write_count.load(SeqCst) + 1 + kill_number * 7 % 23;
        let wait_for_writes = timeout(TIMEOUT, async {
            while write_count.load(SeqCst) < target_count {
                sleep(Duration::from_millis(1)).await;
            }
        });
        wait_for_writes.await.unwrap_or_else(|_| panic!("no writes after {kill_number} kills"));
        let node = NODES[(kill_number * 5 % 3) as usize];
        nodes.kill(node);
        run(&nodes, node);
    }
    should_stop.store(true, SeqCst);
    let mut acknowledged_numbers = BTreeSet::new();
    for writer in writers {
        acknowledged_numbers.extend(writer.await.unwrap());
    }

    let files: Vec<PathBuf> =
        NODES.iter().map(|node| cluster.data(*node).with_extension("sqlite")).collect();
    let contents = timeout(TIMEOUT, async {
        loop {
            let contents: Vec<_> = files.iter().flat_map(|file| content(file)).collect();
            let applied: BTreeSet<_> = contents.iter().map(|(applied, _)| *applied).collect();
            if contents.len() == files.len() && applied.len() == 1 {
                return contents;
            }
            sleep(Duration::from_millis(10)).await;
        }
    });
    let contents = contents.await.expect("all nodes catch up");
    println!("{KILL_COUNT} kills, {} rows", acknowledged_numbers.len());
    assert!(contents.iter().all(|content| *content == contents[0]), "databases differ");
    let stored_numbers: Vec<i64> = contents[0].1.iter().map(|(number, _)| *number).collect();
    let distinct_numbers: BTreeSet<i64> = stored_numbers.iter().copied().collect();
    assert_eq!(stored_numbers.len(), distinct_numbers.len(), "a command was executed twice");
    assert_eq!(distinct_numbers, acknowledged_numbers, "rows that were acknowledged");

    // A node that is still replaying its log may report no checksum, so wait for a verdict.
    let operator = cluster.operator().unwrap();
    let compare = async || loop {
        let report = operator.compare_checksums(TIMEOUT).await.unwrap();
        if report.unknown().is_empty() {
            return report;
        }
    };
    let report = timeout(TIMEOUT, compare()).await.unwrap();
    assert!(report.all_agree(), "{report}");
    let outside_connection = Connection::open(&files[1]).unwrap();
    outside_connection.busy_timeout(TIMEOUT).unwrap();
    let update_result =
        outside_connection.execute("UPDATE numbers SET text = 'planted' WHERE rowid = 1", []);
    assert_eq!(update_result, Ok(1));
    let report = timeout(TIMEOUT, compare()).await.unwrap();
    assert_eq!(report.diverged(), [NODES[1]], "{report}");

    // All nodes but one are lost.
    NODES.iter().for_each(|node| nodes.kill(*node));
    let program = env!("CARGO_BIN_EXE_replicated_sqlite").into();
    let recovered_nodes = Processes::new(program, dir.join("recovered"), 1);
    let survivor_dir = cluster.data(NODES[0]);
    recovered_nodes.ask(&["recover", survivor_dir.to_str().unwrap()]).unwrap();
    run(&recovered_nodes, NODES[0]);
    let count = recovered_nodes.ask(&["sql", "SELECT count(*) FROM numbers"]);
    assert_eq!(count, Ok(stored_numbers.len().to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_return_rows_and_nondeterministic_commands_are_rejected() {
    let temp_dir = TempDir::new().unwrap();
    let dir = temp_dir.path().join("cluster");
    let (nodes, _) = start(&dir);
    let run_sql = |text| nodes.ask(&["sql", text]);
    assert_eq!(
        run_sql(
            "CREATE TABLE people (name TEXT, born INTEGER); INSERT INTO people VALUES ('Ada', 1815), ('Alan', 1912)"
        ),
        Ok(String::new())
    );
    assert_eq!(run_sql("SELECT * FROM people ORDER BY born"), Ok("Ada\t1815\nAlan\t1912".into()));
    assert_eq!(
        run_sql("UPDATE people SET born = 1 WHERE name = 'Ada' RETURNING born"),
        Ok("1".into())
    );
    // A command that no node can execute is rejected. A panic would crash every node, and again at
    // each restart.
    let create_tables_sql = "CREATE TABLE a (x PRIMARY KEY); CREATE TABLE b (x REFERENCES a DEFERRABLE INITIALLY DEFERRED); \
                  CREATE TABLE c (x REFERENCES replica_applied); \
                  CREATE TABLE d (x, at DEFAULT CURRENT_TIMESTAMP, number DEFAULT (random()))";
    assert_eq!(run_sql(create_tables_sql), Ok(String::new()));
    for invalid_sql in [
        "INSERT INTO b VALUES (42)",
        "INSERT INTO c VALUES (1)",
        "CREATE UNIQUE INDEX u ON replica_applied (answer)",
        "INSERT INTO d (x, number) VALUES (1, 1)",
        "INSERT INTO d (x, at) VALUES (1, 1)",
        "INSERT INTO people VALUES (timediff('now', '2000-01-01'), 1)",
        "INSERT INTO people VALUES ('random', random())",
        "INSERT INTO people VALUES (datetime('now'), 1)",
        "INSERT INTO people VALUES ('half', 1); INSERT INTO nowhere VALUES (1)",
        "COMMIT",
        "DELETE FROM replica_applied",
        "PRAGMA journal_mode = delete",
        "CREATE TEMP TABLE gone (x)",
        "no SQL",
    ] {
        let reason = run_sql(invalid_sql).expect_err(invalid_sql);
        assert!(!reason.is_empty());
    }
    let endless_query =
        "WITH RECURSIVE n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT count(*) FROM n";
    let reason = run_sql(endless_query).expect_err("the query is endless");
    assert!(reason.contains("took longer"), "{reason}");
    assert_eq!(run_sql("INSERT INTO d VALUES (1, 2, 3)"), Ok(String::new()));
    assert_eq!(run_sql("SELECT count(*) FROM people"), Ok("2".into()));
}

/// No budget of steps limits the compiler, or the work within one step.
#[tokio::test(flavor = "multi_thread")]
async fn texts_that_sqlite_cannot_interrupt_are_rejected() {
    let temp_dir = TempDir::new().unwrap();
    let (nodes, _) = start(&temp_dir.path().join("cluster"));
    let run_sql = |text: &str| nodes.ask(&["sql", text]);
    run_sql("CREATE TABLE t (x); INSERT INTO t VALUES (1)").unwrap();
    let levels = (1..=40).map(|n| format!(", c{n} AS (SELECT x + x AS x FROM c{})", n - 1));
    let doubling_query =
        format!("WITH c0 AS (SELECT x FROM t){} SELECT x FROM c40", levels.collect::<String>());
    let quadratic_query = "SELECT instr(hex(zeroblob(7000000)), hex(zeroblob(3000000)) || 'x')";
    for query in [doubling_query.as_str(), quadratic_query] {
        for text in [query.to_owned(), format!("INSERT INTO t {query}")] {
            let reason = run_sql(&text).expect_err(&text);
            assert!(reason.contains("too much time, memory or space"), "{reason}");
        }
    }
    run_sql("INSERT INTO t VALUES (2)").unwrap();
    assert_eq!(run_sql("SELECT sum(x) FROM t"), Ok("3".into()));
}
