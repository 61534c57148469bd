//! A replicated SQLite database on three machines, any one of which may fail at any moment.
//!
//! ```text
//! cd raft/examples/replicated_sqlite
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 # in every terminal
//! cargo run -- /tmp/sqlite $A run 1          # and 2, and 3, each in a terminal of its own
//! cargo run -- /tmp/sqlite $A sql "CREATE TABLE people (name TEXT, born INTEGER)"
//! cargo run -- /tmp/sqlite $A sql "INSERT INTO people VALUES ('Ada', 1815)"
//! cargo run -- /tmp/sqlite $A sql "SELECT * FROM people"
//! ```
//!
//! Each node has the whole database in a file of its own. SQL that changes it goes through the log, and every
//! node carries it out in one transaction, together with its place in the log: a restarted node continues after
//! that place. A query is answered by the leader's file. Snapshots are SQLite's own backups.
//!
//! Commands and queries follow one another. A query that takes longer than a second is refused. A command has no time
//! limit: while it runs, every node waits for it, and so does every restarted node that has to carry it out again. Try
//! a large `UPDATE` on a copy of the file first, and never send one that does not end. The clients are trusted: each can
//! fill the disks.
//!
//! All nodes need the same version of SQLite, built in the same way, or their databases come to differ: keep the feature
//! `bundled`. When an upgrade brings another version, stop the clients until all nodes have it.
//!
//! Full-text tables work, R-trees are refused. Drop a full-text table (FTS4) before the table that it takes its columns
//! from: without that one a restarted node refuses what the others still write.

mod backup;
mod database;
mod guard;

use consensus_core::NodeId;
use database::Database;
use net_quic::ClusterDir;
use raft::Raft;
use std::{env, error::Error, process::ExitCode, time::Duration};

const USAGE: &str = "usage: replicated_sqlite DIR ADDRESS,ADDRESS,… COMMAND
  run NODE [BYTES]   a node in the foreground, with a snapshot after so many bytes of commands
  sql TEXT           prints the rows, or what went wrong; the statements of one text are one transaction";

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let [dir, addresses, command @ ..] = &words[..] else {
        return Err(USAGE.into());
    };
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    match command {
        ["run", node, bytes @ ..] => {
            // What the node has to say, such as who leads. It goes on when its terminal is closed.
            let log = tracing_subscriber::fmt().with_writer(std::io::stderr);
            log.with_ansi(false).log_internal_errors(false).init();
            let node = NodeId(node.parse()?);
            let cluster = match bytes {
                [bytes] => cluster.with_snapshot_every(bytes.parse()?),
                _ => cluster,
            };
            // Beside the node's log: the two belong together.
            let file = cluster.data(node).with_extension("sqlite");
            let database = Database::open(&file)?;
            Ok(cluster
                .start::<Raft, _>(node, database)
                .await?
                .wait()
                .await?)
        }
        ["sql", text] => {
            let mut session = cluster.client()?.session(Duration::from_secs(15)).await?;
            let answer = session.call(text.to_string()).await?;
            match database::rows(&answer) {
                Ok(rows) if rows.is_empty() => Ok(()),
                Ok(rows) => {
                    println!("{rows}");
                    Ok(())
                }
                Err(why) => Err(why.into()),
            }
        }
        _ => Err(USAGE.into()),
    }
}
