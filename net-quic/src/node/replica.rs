//! A complete node that runs a replicated state machine.

use super::{
    Durability, RunningNode, Settings, StartError, dedicated::DedicatedHost, host::Wiring,
};
use consensus_core::{
    StateMachine,
    contract::replicated_log::{Event, Request},
    runtime::{Leaderships, NodeError, Progress, ReplicaWatch, Runnable},
    service::replicated_log::Limits,
};
use std::{ops::Deref, time::Duration};
use tokio::time::{sleep, timeout};

/// A protocol that implements the replicated log contract.
pub trait LogProtocol: Runnable<Request = Request, Event = Event> {}

impl<A: Runnable<Request = Request, Event = Event>> LogProtocol for A {}

/// A node of a replicated state machine. Dereferences to [`RunningNode`], and adds the state
/// machine's progress.
#[derive(Debug)]
pub struct ReplicaNode<A: LogProtocol> {
    pub(crate) node: RunningNode<A>,
    pub(super) watch: ReplicaWatch,
}

/// How long an otherwise ready node waits for a connection to the leader. Longer than the backoff
/// between dial attempts.
const LEADER_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval during that wait.
const LEADER_CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An upper bound on the overhead of a peer message that carries one command.
const MESSAGE_OVERHEAD_MAX: usize = 64 << 10;

/// Opens the disk, binds the socket and starts a node that replicates `machine`.
///
/// Prefer [`ClusterDir::start`](crate::ClusterDir::start). Here, default settings and limits
/// give a node that keeps nothing on disk, takes no snapshots, reloads no certificate, and delays
/// its heartbeats while a command runs.
///
/// A command has to fit into one message between nodes. Commands that exceed
/// [`frame_bytes_max`](crate::Limits::frame_bytes_max) are rejected regardless of `limits`.
///
/// # Errors
/// [`StartError`].
///
/// # Panics
/// Outside a tokio runtime.
pub async fn start_replica<A: LogProtocol, S: StateMachine + Send + 'static>(
    settings: Settings<A>,
    limits: Limits,
    machine: S,
) -> Result<ReplicaNode<A>, StartError> {
    let (dedicated_host, plan, protocol_options) = DedicatedHost::open(settings).await?;
    let host = &dedicated_host.host;
    let start_result = host
        .start_machine(plan, protocol_options, limits, machine, Wiring::connect_group_zero)
        .await;
    dedicated_host.finish(start_result.is_ok()).await;
    start_result
        .inspect(|node| super::leaderless::spawn_warning_task(node.status_source.watch.led()))
}

/// Lowers `limits` to fit the frame size and the disk's capacity.
pub(super) fn clamp_limits(
    mut limits: Limits,
    frame_bytes_max: u32,
    durability: &Durability,
) -> Limits {
    let command_bytes_max = (frame_bytes_max as usize).saturating_sub(MESSAGE_OVERHEAD_MAX);
    if limits.command_bytes_max > command_bytes_max {
        tracing::warn!(
            "commands above {command_bytes_max} bytes are rejected, because the frame limit is {frame_bytes_max} bytes"
        );
        limits.command_bytes_max = command_bytes_max;
    }
    limits.snapshot_bytes = durability.snapshot_bytes(limits.snapshot_bytes);
    limits
}

impl<A: LogProtocol> Deref for ReplicaNode<A> {
    type Target = RunningNode<A>;

    fn deref(&self) -> &RunningNode<A> {
        &self.node
    }
}

impl<A: LogProtocol> ReplicaNode<A> {
    /// The replica's progress and the current leader.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.watch.progress()
    }

    /// A handle to the progress that can outlive the node.
    #[must_use]
    pub const fn watch(&self) -> &ReplicaWatch {
        &self.watch
    }

    /// Subscribes to leadership changes. The first item is the current state.
    #[must_use]
    pub fn leaderships(&self) -> Leaderships {
        self.watch.leaderships()
    }

    /// Waits until the group is available and this node has everything that was committed at the
    /// time of the call. In a rolling upgrade, the next node may then be stopped. Returns `None` if
    /// the node stops first.
    ///
    /// A Multi-Paxos follower cannot query the commit index, so it waits for the highest one
    /// that its peers have announced.
    pub async fn wait_until_ready(&self) -> Option<Progress> {
        let mut progress = self.watch.wait_until_ready().await?;
        let announced_commit = self.node.running.watch().leader_committed();
        if let Some(announced_commit) =
            announced_commit.filter(|_| progress.leadership.leader != Some(self.id()))
        {
            progress = self.watch.wait_until_applied(announced_commit).await?;
        }
        // A Multi-Paxos node may have learned of the leader from a third node. If that node stopped
        // now, this one and the leader could not form a quorum until they are connected.
        let leader_connected = async {
            loop {
                let leader = self.progress().leadership.leader;
                let is_connected =
                    |leader| leader == self.id() || self.round_trips().contains_key(&leader);
                if leader.is_none_or(is_connected) {
                    return;
                }
                sleep(LEADER_CONNECT_POLL_INTERVAL).await;
            }
        };
        // The link may be down permanently.
        let _ = timeout(LEADER_CONNECT_TIMEOUT, leader_connected).await;
        Some(progress)
    }

    /// Waits until the node stops by itself, which happens only on a failure. It can then be
    /// restarted: its directory and address have been released.
    ///
    /// # Errors
    /// The failure that stopped the node.
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        self.node.wait().await
    }

    /// See [`RunningNode::shutdown`].
    ///
    /// # Errors
    /// Any failure before or during shutdown.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        self.node.shutdown().await
    }
}
