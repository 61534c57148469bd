//! A replicated SQLite database on three machines, any one of which may fail at any moment.
//!
//! ```text
//! cd raft/examples/replicated_sqlite
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 # in every terminal
//! cargo run -- /tmp/sqlite $A run 1          # and 2, and 3, each in a terminal of its own
//! cargo run -- /tmp/sqlite $A sql "CREATE TABLE people (name TEXT, born INTEGER)"
//! cargo run -- /tmp/sqlite $A sql "INSERT INTO people VALUES ('Ada', 1815)"
//! cargo run -- /tmp/sqlite $A sql "SELECT * FROM people"
//! sqlite3 old.db .dump | cargo run -- /tmp/sqlite $A sql -
//! ```
//!
//! Each node has the whole database in its own file. Each text is one transaction. A text that
//! writes is a *command*: it goes through the log, and every node stores its effect together with
//! its log index, so a restarted node continues after that index. A text that only reads is a
//! *query*: it never enters the log, and the leader serves it. Start reading at `database.rs`.
//!
//! The database is copied only for a backup or for a node that needs entries which the log no
//! longer has. `tests/long_run.rs` measures memory and restarts with a large database.
//!
//! | | query | command |
//! |---|---|---|
//! | limit | one second | 100 million SQLite steps; far fewer with rows above 64 KiB |
//! | memory | 16 MiB per value or row, 256 MiB for all values of a statement; longer stored values only through `substr` and `length` | 16 MiB and 256 MiB |
//! | `random()`, the current time, `EXPLAIN` | allowed | rejected: send the value itself |
//! | temporary objects, `ATTACH`, `VACUUM`, most settings | rejected | rejected |
//!
//! `policy.rs` and `functions.rs` hold the allow lists. Full-text tables and R-trees work. Foreign
//! keys are enforced, unless the same text turns them off. A rejection names the statement and the
//! reason, and changes nothing. A text may have about 1 MiB (`Limits::command_bytes_max`); send a
//! larger dump in parts, without its `BEGIN` and `COMMIT` and each with its `PRAGMA` lines.
//!
//! Texts run one after another, so a slow text delays all others until it reaches its limit. The
//! leader first tries each text in a child process (`trial.rs`), and rejects a text that takes more
//! than 512 MiB, a quarter of the free disk space, or four seconds (`SQL_TIMEOUT_SECONDS` in the
//! environment of nodes and clients). The trial does not see commands that are still in flight. A
//! node that runs out of disk space or memory stops, and applies the command again at its next start.
//!
//! All nodes need the same version of this program and of SQLite, built in the same way: keep the
//! feature `bundled`. Before an upgrade, stop the clients and let all nodes catch up.

mod backup;
mod builtin;
mod checksum;
mod database;
mod functions;
mod guard;
mod json_group;
mod memory;
mod policy;
mod response;
mod schema;
mod script;
mod trial;

use consensus_core::{NodeId, service::Refusal};
use database::Database;
use net_quic::{
    ClusterDir, SessionError, SessionOptions,
    node::ReplicaNode,
    recovery::{self, RecoveryOptions, Source, Survivor},
};
use raft::Raft;
use std::{
    env,
    error::Error,
    io::{self, Write as _},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};
use tracing_appender::non_blocking::NonBlocking;

const USAGE: &str = "usage: replicated_sqlite DIR ADDRESS,ADDRESS,… COMMAND
  run NODE [BYTES]   a node in the foreground, which truncates its log after BYTES of commands
  join NODE ADDRESS  the same for a new node, which the cluster adds
  checksum           compares the databases of all nodes
  recover DATA       creates a new cluster in DIR from the data directory and database of a stopped node
  sql TEXT           prints the rows, or the error; the statements of one text are one transaction
  sql -              reads the text from standard input";

const TOO_LARGE_MESSAGE: &str = "the text is too long, or needs too much time, memory or space: \
    do less at a time, or free space on the leader's disk";

/// For steps that read or copy the whole database.
const LONG_TIMEOUT: Duration = Duration::from_secs(3_600);

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(io::stderr());
    let Err(error) = run(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

async fn run(stderr: NonBlocking) -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let trial_timeout = trial::timeout()?;
    if let [trial::ARGUMENT, file] = args[..] {
        return Ok(trial::serve(file.as_ref(), trial_timeout)?);
    }
    let [dir, addresses, command @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    if let ["recover", data_dir] = command {
        return recover(data_dir.as_ref(), dir.as_ref(), &addresses?);
    }
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    match command {
        ["run", node, snapshot_bytes @ ..] => {
            log_to(stderr);
            let node = NodeId(node.parse()?);
            let cluster = match snapshot_bytes {
                [snapshot_bytes] => cluster.with_snapshot_every(snapshot_bytes.parse()?),
                _ => cluster,
            };
            let database = Database::open(&database_path(&cluster.data(node)))?;
            serve(cluster.start(node, database.with_trials()).await?).await
        }
        ["join", node, address] => {
            log_to(stderr);
            let (node, address) = (NodeId(node.parse()?), address.parse()?);
            let database = Database::open(&database_path(&cluster.data(node)))?;
            serve(cluster.join(node, address, database.with_trials(), LONG_TIMEOUT).await?).await
        }
        ["checksum"] => {
            let report = cluster.operator()?.compare_checksums(LONG_TIMEOUT).await?;
            if !report.all_agree() {
                return Err(report.to_string().into());
            }
            println!("{report}");
            Ok(())
        }
        ["sql", text] => {
            let text = match *text {
                "-" => io::read_to_string(io::stdin())?,
                text => text.to_owned(),
            };
            let timeout = trial_timeout.saturating_mul(4).max(Duration::from_secs(15));
            // After a second attempt, a rejection could not rule out that the first was executed.
            let options = SessionOptions::new(timeout).with_attempt(timeout);
            let mut session = cluster.client()?.session_with(options).await?;
            let rows = match session.call(text).await {
                Err(SessionError::Refused(Refusal::TooLarge)) => {
                    return Err(TOO_LARGE_MESSAGE.into());
                }
                response => response::decode(&response?)?,
            };
            print!("{rows}");
            Ok(())
        }
        _ => Err(USAGE.into()),
    }
}

/// The database is beside the node's data directory, because the two belong together.
fn database_path(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("sqlite")
}

fn log_to(stderr: NonBlocking) {
    let log = tracing_subscriber::fmt().with_writer(stderr);
    log.with_ansi(false).init();
}

async fn serve(mut node: ReplicaNode<Raft>) -> Result<(), Box<dyn Error>> {
    if node.wait_until_ready().await.is_some() {
        let _ = writeln!(io::stdout(), "node {} is ready", node.id());
    }
    Ok(node.wait().await?)
}

fn recover(data_dir: &Path, dir: &Path, addresses: &[SocketAddr]) -> Result<(), Box<dyn Error>> {
    let survivors = [Survivor::read::<Raft>(data_dir)?];
    let mut database = Some(Database::open(&database_path(data_dir))?);
    let options = RecoveryOptions::default().with_state::<Raft, _>(|_| Ok(database.take()));
    recovery::create_cluster::<Raft>(Source::Survivors(&survivors), dir, addresses, options)?;
    let [survivor] = survivors;
    println!("{survivor}; entries that only other nodes had are lost");
    Ok(())
}
