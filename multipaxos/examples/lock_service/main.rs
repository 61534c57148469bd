//! A lock service modelled on Chubby \[Burrows06\]: sessions with leases, blocking and non-blocking
//! locks, sequencers and events. It runs as three processes and tolerates the failure of any one.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003                          # in every terminal
//! cargo run -p multipaxos --example lock_service -- /tmp/locks $A run 1   # and 2, and 3, each in a terminal of its own
//! cargo run -p multipaxos --example lock_service -- /tmp/locks $A hold backup 10   # until its input ends
//! cargo run -p multipaxos --example lock_service -- /tmp/locks $A watch backup
//! ```
//!
//! The log decides when a lease expires: the leader advances a replicated clock with ordinary
//! commands ([`LogClock`](consensus_core::LogClock)). A client that was paused for longer than its
//! lease still believes that it holds the lock when it resumes. Each grant therefore carries an
//! increasing *fencing token*. The protected resource must reject a token that is lower than one it
//! has seen, or validate the token with the service (`check`).
//!
//! Reading order: `commands`, `service`, `client`; `snapshot`.

mod client;
mod commands;
mod service;
mod snapshot;

use client::{AnyResult, Caller, Holder, POLL_INTERVAL, parse_lease, query};
use commands::{Change, Operation, Outcome, encode};
use consensus_core::NodeId;
use multipaxos::MultiPaxos;
use net_quic::{Client, ClusterDir};
use service::Service;
use std::{
    env,
    io::Read as _,
    io::Write as _,
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};
use tokio::{sync::oneshot, time::sleep};
use tracing_appender::non_blocking::NonBlocking;

const USAGE: &str = "usage: lock_service DIR ADDRESS,… COMMAND
  run NODE                a node in the foreground
  hold NAME SECONDS       waits for the lock, prints `held NAME TOKEN` and holds it, with a lease of
                          SECONDS, until standard input is closed
  open SECONDS            opens a session, starts its lease and prints its ID
  keep SESSION            renews the lease
  close SESSION           releases all its locks
  lock SESSION NAME       prints the token; or `waiting`, and how many come before it
  try-lock SESSION NAME   prints the token; fails if the lock is held
  release SESSION NAME    releases the lock, or stops waiting for it
  check NAME TOKEN        fails unless the token is that of the lock's holder
  holder NAME             prints the session that has the lock: `close` it if its client is lost
  watch PREFIX            prints every change of a lock from now on
  raise                   after a restore from a backup, before any client uses the service: new tokens
                          are higher than those that the old cluster gave after the backup";

/// How often the leader logs the elapsed time. While there is a leader, a lease expires at most two
/// ticks late.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush_guard) = tracing_appender::non_blocking(std::io::stderr());
    let Err(error) = run_command(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

async fn run_command(stderr: NonBlocking) -> AnyResult<()> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [dir, addresses, command @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    let addresses = addresses.split(',').map(str::parse);
    let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
    let cluster_dir = ClusterDir::open_or_create(dir.as_ref(), &addresses)?;
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    if let ["run", node] = command[..] {
        return run_node(&cluster_dir, NodeId(node.parse()?), stderr).await;
    }
    let operation = match command[..] {
        ["hold", name, seconds] => return hold(&cluster_dir, name, parse_lease(seconds)?).await,
        ["watch", prefix] => return watch(&cluster_dir.client()?, prefix).await,
        ["open", seconds] => Operation::Open { lease: parse_lease(seconds)?.as_millis() as u64 },
        ["keep", session] => Operation::Keep { session: session.parse()? },
        ["close", session] => Operation::Close { session: session.parse()? },
        [verb @ ("lock" | "try-lock"), session, name] => Operation::Acquire {
            session: session.parse()?,
            name: name.to_owned().into(),
            waits: verb == "lock",
        },
        ["release", session, name] => {
            Operation::Release { session: session.parse()?, name: name.to_owned().into() }
        }
        // The offset grows at each restore by more than the number of commands logged in between,
        // because a cluster logs less than one command per microsecond.
        ["raise"] => Operation::Raise { by: UNIX_EPOCH.elapsed()?.as_micros() as u64 },
        ["check", name, token] => {
            Operation::Check { name: name.to_owned().into(), token: token.parse()? }
        }
        ["holder", name] => Operation::Holder { name: name.to_owned().into() },
        _ => return Err(USAGE.into()),
    };
    let client = cluster_dir.client()?;
    if let Operation::Check { .. } | Operation::Holder { .. } = operation {
        return print_outcome(query(&client, &operation).await?);
    }
    match Caller::connect(&client).await?.execute(&operation).await? {
        // The session is still queued from an earlier `lock`.
        Outcome::Waiting { .. } if command[0] == "try-lock" => {
            Err("another session has the lock, and this one waits for it".into())
        }
        outcome => print_outcome(outcome),
    }
}

async fn run_node(cluster_dir: &ClusterDir, node: NodeId, stderr: NonBlocking) -> AnyResult<()> {
    // Log the node's events, such as leader changes.
    let subscriber = tracing_subscriber::fmt().with_writer(stderr);
    subscriber.with_ansi(false).init();
    let mut node = cluster_dir.start::<MultiPaxos, _>(node, Service::default()).await?;
    node.keep_time(TICK_INTERVAL, |tick| encode(&Operation::Tick { tick }))?;
    Ok(node.wait().await?)
}

fn print_outcome(outcome: Outcome) -> AnyResult<()> {
    match outcome {
        Outcome::Session { session } => println!("{session}"),
        Outcome::Held { token } => println!("{token}"),
        Outcome::Waiting { before: sessions_ahead } => {
            println!("waiting, {sessions_ahead} before it")
        }
        Outcome::Busy { token } => return Err(format!("held under token {token}").into()),
        Outcome::NotHeld {} => return Err("the session neither holds it nor waits for it".into()),
        Outcome::Free {} => return Err("the lock is free".into()),
        Outcome::Sequencer { is_valid: false } => return Err("stale".into()),
        Outcome::NotRaised { .. } => {
            return Err(
                "not raised: this machine's clock is behind the one of the last time".into()
            );
        }
        _ => {}
    }
    Ok(())
}

/// Holds a lock until standard input is closed.
async fn hold(cluster_dir: &ClusterDir, name: &str, lease: Duration) -> AnyResult<()> {
    // Start reading before acquiring the lock: the parent process may close standard input
    // immediately.
    let (stdin_closed_sender, stdin_closed) = oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = stdin_closed_sender.send(());
    });
    let caller = Caller::connect(&cluster_dir.client()?).await?;
    let mut holder = Holder::open(caller, lease).await?;
    let token = holder.lock(&name.to_owned().into()).await?;
    println!("held {name} {token}");
    let stop_signal = async {
        let _ = stdin_closed.await;
    };
    holder.keep_until(stop_signal).await
}

/// Prints lock events, and keeps going when nodes fail.
async fn watch(client: &Client, prefix: &str) -> AnyResult<()> {
    // Query past the last event, so that the response carries the current log index.
    let mut after_index = u64::MAX;
    loop {
        let prefix = prefix.to_owned().into();
        match query(client, &Operation::Events { prefix, after: after_index }).await? {
            Outcome::Events { until: until_index, events } => {
                if after_index == u64::MAX {
                    println!("watching from {until_index}");
                }
                after_index = until_index;
                for event in events {
                    let change = match event.change {
                        Change::Granted => "granted",
                        Change::Released => "released",
                        Change::Lost => "lost",
                    };
                    let name = String::from_utf8_lossy(&event.name);
                    println!("{change} {name} {}", event.token);
                }
            }
            Outcome::Forgotten { until: until_index } => {
                println!("missed the events up to {until_index}");
                after_index = until_index;
            }
            _ => return Err("the service returned no events".into()),
        }
        sleep(POLL_INTERVAL).await;
    }
}
