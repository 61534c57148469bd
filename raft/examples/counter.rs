//! A counter that survives `kill -9`. It runs as three processes, any one of which may fail.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003            # in every terminal
//! cargo run --example counter -- /tmp/counter $A run 1      # and 2, and 3, each in a terminal of its own
//! cargo run --example counter -- /tmp/counter $A add 5      # prints the new value
//! ```

use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine};
use net_quic::ClusterDir;
use raft::Raft;
use std::{env, error::Error, io::Write as _, iter, process::ExitCode, time::Duration};
use tracing_appender::non_blocking::NonBlocking;

#[derive(Default)]
struct Counter(u64);

fn number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

impl StateMachine for Counter {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        // A rejection is an ordinary response, and must be the same on every replica.
        let Some(sum) = number(command).and_then(|increment| self.0.checked_add(increment)) else {
            return format!("rejected: the counter stays at {}", self.0).into();
        };
        self.0 = sum;
        self.0.to_string().into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(self.0.to_string().into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let text = chunks.next().ok_or("an empty snapshot")?;
        self.0 = number(&text).ok_or("not a counter")?;
        Ok(())
    }
}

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

const USAGE: &str = "usage: counter DIR ADDRESS,ADDRESS,ADDRESS run NODE | add NUMBER";

async fn run(stderr: NonBlocking) -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let [dir, addresses, verb, number] = &words[..] else {
        return Err(USAGE.into());
    };
    if !["run", "add"].contains(&verb.as_str()) {
        return Err(USAGE.into());
    }
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let site = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    if verb == "run" {
        // Log the node's events, such as leader changes.
        let log = tracing_subscriber::fmt().with_writer(stderr);
        log.with_ansi(false).init();
        let (node, state) = (NodeId(number.parse()?), Counter::default());
        let mut node = site.start::<Raft, _>(node, state).await?;
        return Ok(node.wait().await?);
    }
    let mut session = site.client()?.session(Duration::from_secs(10)).await?;
    let reply = session.call(number.clone()).await?;
    let reply = str::from_utf8(&reply)?;
    // Any reply but the new sum is a rejection, and must not look like success to a script.
    println!("{}", reply.parse::<u64>().map_err(|_| reply)?);
    Ok(())
}
