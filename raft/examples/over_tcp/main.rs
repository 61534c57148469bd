//! A key-value store whose nodes talk over plain TCP, without `net-quic`. It survives `kill -9`,
//! and a node that lags behind catches up from a snapshot. See `docs/guides/own-transport.md`.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003           # in every terminal
//! cargo run --example over_tcp -- /tmp/tcp $A init         # once
//! cargo run --example over_tcp -- /tmp/tcp $A run 1        # and 2 and 3, each in its own terminal
//! cargo run --example over_tcp -- /tmp/tcp $A put a hello  # prints the command's log index
//! cargo run --example over_tcp -- /tmp/tcp $A get a
//! cargo run --example over_tcp -- /tmp/tcp $A peek 3 a     # node 3's copy, which may be stale
//! cargo run --example over_tcp -- /tmp/tcp $A status 3
//! ```
//!
//! **Connections are neither authenticated nor encrypted**: anyone who can reach a port can
//! corrupt the store. The membership is fixed, and a node that loses its disk cannot return.
//!
//! Read `node.rs` first. It assembles a node from `transport.rs` and `snapshots.rs`.

mod client;
mod frames;
mod node;
mod snapshots;
mod transport;

use consensus_core::{
    Index, NodeId,
    typed::{self, IndexedApplication},
};
use frames::Request;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    env,
    error::Error,
    hash::{BuildHasher as _, RandomState},
    io::Write as _,
    net::SocketAddr,
    process::ExitCode,
};
use tracing_appender::non_blocking::NonBlocking;

type Failure = Box<dyn Error + Send + Sync>;
type Addresses = BTreeMap<NodeId, SocketAddr>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store(BTreeMap<String, String>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: String,
    value: String,
}

impl IndexedApplication for Store {
    type Command = Put;
    type Query = String;
    type Reply = Option<String>;

    fn apply_at(&mut self, index: Index, Put { key, value }: Put) -> Option<String> {
        self.0.insert(key, value);
        Some(index.0.to_string())
    }

    fn read_at(&self, _: Index, key: String) -> Option<String> {
        self.0.get(&key).cloned()
    }
}

/// Random bits for IDs and timers, from the standard library's randomly keyed hash. Not for secrets.
fn random() -> u128 {
    let hasher = RandomState::new();
    u128::from(hasher.hash_one(0)) << 64 | u128::from(hasher.hash_one(1))
}

const USAGE: &str = "usage: over_tcp DIR ADDRESS,… init | run NODE | put KEY VALUE | get KEY \
                     | peek NODE KEY | status NODE";

async fn run(stderr: NonBlocking) -> Result<(), Failure> {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let [dir, addresses, command @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let addresses: Addresses = (1..).map(NodeId).zip(addresses?).collect();
    let parse_member_id = |id: &str| -> Result<NodeId, Failure> {
        let id = id.parse().ok().map(NodeId);
        let id = id.filter(|id| addresses.contains_key(id));
        Ok(id.ok_or(format!("NODE is a number from 1 to {}", addresses.len()))?)
    };
    let output = match *command {
        ["init"] => return node::init(dir.as_ref(), &addresses),
        ["run", id] => {
            let log = tracing_subscriber::fmt().with_writer(stderr);
            log.with_ansi(false).init();
            return node::run(dir.as_ref(), parse_member_id(id)?, addresses.clone()).await;
        }
        ["put", key, value] => {
            let (key, value) = (key.to_owned(), value.to_owned());
            let command = typed::command::<Store>(&Put { key, value })?;
            typed::reply::<Store>(&client::command(&addresses, command).await?)?
        }
        ["get", key] => {
            let query = typed::query::<Store>(&key.to_owned())?;
            typed::reply::<Store>(&client::query(&addresses, query).await?)?
        }
        ["peek", id, key] => {
            let key = key.to_owned();
            client::inspect(addresses[&parse_member_id(id)?], &Request::Peek { key }).await?
        }
        ["status", id] => {
            client::inspect(addresses[&parse_member_id(id)?], &Request::Status {}).await?
        }
        _ => return Err(USAGE.into()),
    };
    println!("{}", output.ok_or("not found")?);
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(std::io::stderr());
    let Err(error) = run(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let message = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
    let _ = writeln!(stderr, "{message}");
    ExitCode::FAILURE
}
