//! Compare-and-set registers on three nodes without a leader: `kill -9` of any node loses nothing.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003                            # in every terminal
//! cargo run -p paxos --example registers -- /tmp/registers $A run 1         # also 2 and 3
//! cargo run -p paxos --example registers -- /tmp/registers $A set db 0 ann  # writes version 1 if there is no value yet
//! cargo run -p paxos --example registers -- /tmp/registers $A get db        # prints the version and the value
//! ```

use consensus_core::{
    NodeId, Wire,
    contract::register::Version,
    kv::{self, Operation, Outcome},
};
use net_quic::{ClusterDir, node};
use paxos::Paxos;
use std::{env, error::Error, io::Write as _, process::ExitCode, time::Duration};
use tracing_appender::non_blocking::NonBlocking;

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(std::io::stderr());
    let Err(error) = run(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

const USAGE: &str =
    "usage: registers DIR ADDRESS,ADDRESS,ADDRESS run NODE | get KEY | set KEY VERSION VALUE";

async fn run(stderr: NonBlocking) -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let [dir, addresses, command @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    let to_bytes = |text: &str| text.to_owned().into();
    let operation = match *command {
        ["run", _] => None,
        ["get", key] => Some(Operation::Get { key: to_bytes(key) }),
        ["set", key, version, value] => Some(Operation::CompareAndSet {
            key: to_bytes(key),
            expected: Version(version.parse()?),
            value: to_bytes(value),
        }),
        _ => return Err(USAGE.into()),
    };
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    let Some(operation) = operation else {
        // Log the node's messages, such as lost peers.
        let log = tracing_subscriber::fmt().with_writer(stderr);
        log.with_ansi(false).init();
        let settings = cluster.settings::<Paxos>(NodeId(command[1].parse()?))?;
        let mut node = node::start(settings).await?;
        return Ok(node.wait().await?);
    };
    let (client, timeout) = (cluster.client()?, Duration::from_secs(10));
    let result = match operation {
        // A read is retried at another node. A write is not, because it could execute twice.
        Operation::Get { .. } => client.read(kv::encode(&operation), timeout).await?,
        _ => client.session(timeout).await?.call(kv::encode(&operation)).await?,
    };
    match Outcome::decode(result)? {
        Outcome::Value { version, value, .. } => {
            println!("{version} {}", String::from_utf8_lossy(&value));
        }
        Outcome::Written { version, .. } => println!("{version}"),
        Outcome::Mismatch { version, .. } => {
            return Err(
                format!("the newest version is {version}: read it before you write again").into()
            );
        }
        Outcome::Leader { .. } => {} // None of the operations above returns this.
    }
    Ok(())
}
