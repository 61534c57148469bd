//! A hundred Raft groups on three nodes. Each has its own counter, and all share a log, a socket
//! and a certificate.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003                         # in every terminal
//! cargo run -p net-quic --example many_groups -- /tmp/many $A run 1      # and 2, and 3, each in a terminal of its own
//! cargo run -p net-quic --example many_groups -- /tmp/many $A add 42     # counts in group 42
//! ```

use bytes::Bytes;
use consensus_core::{GroupId, Index, NodeId, StateMachine};
use net_quic::{
    ClusterDir,
    node::{ReplicaNode, ReplicaSettings, StartError},
};
use raft::Raft;
use std::{env, error::Error, io::Write as _, iter, process::ExitCode, time::Duration};
use tokio::task::JoinSet;
use tracing_appender::non_blocking::NonBlocking;

#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.0 += 1;
        self.0.to_string().into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(self.0.to_be_bytes().to_vec().into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let count = chunks.next().and_then(|bytes| bytes[..].try_into().ok());
        self.0 = count.map(u64::from_be_bytes).ok_or("not a counter")?;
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

async fn wait_for_end_reason(start_result: Result<ReplicaNode<Raft>, StartError>) -> String {
    let result = match start_result {
        Ok(mut replica) => replica.wait().await,
        Err(error) => return net_quic::explain(&error),
    };
    result.map_or_else(|error| net_quic::explain(&error), |()| "shut down".into())
}

const USAGE: &str = "usage: many_groups DIR ADDRESS,ADDRESS,ADDRESS run NODE | add GROUP";

async fn run(stderr: NonBlocking) -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [dir, addresses, verb, node_or_group_id] = &args[..] else {
        return Err(USAGE.into());
    };
    if !["run", "add"].contains(&verb.as_str()) {
        return Err(USAGE.into());
    }
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster_dir = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    if verb == "run" {
        // Log only warnings, or every group would announce its leader.
        let log = tracing_subscriber::fmt().with_writer(stderr);
        log.with_max_level(tracing::Level::WARN).with_ansi(false).init();
        let settings = cluster_dir.host_settings(NodeId(node_or_group_id.parse()?))?;
        let (host, limits) = (cluster_dir.start_host(settings).await?, cluster_dir.log_limits());
        // A failure of one group, such as a panic in its application, leaves the others serving. A
        // disk failure stops them all, because they share the disk.
        let mut group_tasks = JoinSet::new();
        for group in (1..=100).map(GroupId) {
            let settings = ReplicaSettings::<Raft>::new(group, [1, 2, 3].map(NodeId));
            let start_result = host.start_replica(settings, limits, Counter::default()).await;
            group_tasks.spawn(async move {
                let reason = wait_for_end_reason(start_result).await;
                tracing::error!("group {group} has ended: {reason}");
            });
        }
        group_tasks.join_all().await;
        return Err("no group is left".into());
    }
    let client = cluster_dir.client()?.group(GroupId(node_or_group_id.parse()?));
    let count = client.session(Duration::from_secs(10)).await?.call("").await?;
    println!("{}", str::from_utf8(&count)?);
    Ok(())
}
