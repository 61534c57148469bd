//! A whole node of a replicated state machine.

use super::{
    Durability, GROUP, Joins, RunningNode, Settings, StartError, assembly::replica_service,
    folder::Folder, session_limit, start_limited,
};
use crate::transport::snapshots::Asks;
use consensus_core::{
    StateMachine,
    contract::replicated_log::{Event, Request},
    runtime::{Leaderships, NodeError, Progress, ReplicaWatch, Runnable},
    service::replicated_log::Limits,
};
use std::{ops::Deref, time::Duration};
use tokio::time::{sleep, timeout};

/// A protocol that agrees on a sequence.
pub trait LogProtocol: Runnable<Request = Request, Event = Event> {}

impl<A: Runnable<Request = Request, Event = Event>> LogProtocol for A {}

/// A node of a replicated state machine. Everything of [`RunningNode`], and how far its state is.
#[derive(Debug)]
pub struct ReplicaNode<A: LogProtocol> {
    pub(crate) node: RunningNode<A>,
    pub(super) watch: ReplicaWatch,
}

/// How long a node that is ready otherwise waits for its connection to the leader: longer than between two attempts to connect.
const MEETS_WITHIN: Duration = Duration::from_secs(5);
/// How often it looks meanwhile.
const MEETS_EVERY: Duration = Duration::from_millis(20);

/// What a message between nodes holds beside a command, at most.
const BESIDE_A_COMMAND: usize = 64 << 10;

/// Opens the disk, binds the socket and starts a node around `machine`.
///
/// Prefer [`ClusterDir::start`](crate::ClusterDir::start). Here, default settings and limits
/// give a node that keeps nothing on disk, takes no snapshots, reloads no certificate, and delays
/// its heartbeats while a command runs.
///
/// A command has to fit into a message between nodes: longer ones than
/// [`frame_bytes_max`](crate::Limits::frame_bytes_max) allows are refused, whatever `limits` says.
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
    let limits = fitting(
        limits,
        settings.limits.frame_bytes_max,
        &settings.durability,
    );
    let folder = Folder::of(&settings.durability, &settings.files);
    let asks = match settings.joins {
        Joins::Founds => Asks::Senders,
        Joins::New | Joins::Again(_) => Asks::Everyone,
    };
    let begun = session_limit::begin(folder.clone(), Some(asks), settings.node, machine, limits);
    let (replica, watch, begun) = begun.await?;
    let announcer = begun.announcer();
    let service = replica_service(replica, folder);
    let node = start_limited(settings, begun.limit(), service).await?;
    begun.settle(node.transfers.as_ref(), &watch);
    announcer.start(&node.endpoint, GROUP, &watch);
    super::leaderless::log(node.inspected.watch.led());
    Ok(ReplicaNode { node, watch })
}

/// `limits` that a node with such frames and such a disk can hold.
pub(super) fn fitting(mut limits: Limits, frame: u32, durability: &Durability) -> Limits {
    let most = (frame as usize).saturating_sub(BESIDE_A_COMMAND);
    if limits.command_bytes_max > most {
        tracing::warn!("commands above {most} bytes are refused: a message has {frame} at most");
        limits.command_bytes_max = most;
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
    /// How far it has come, and who leads.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.watch.progress()
    }

    /// The same, for code that outlives the node.
    #[must_use]
    pub const fn watch(&self) -> &ReplicaWatch {
        &self.watch
    }

    /// Every change of leadership from now on; the first is what holds now.
    #[must_use]
    pub fn leaderships(&self) -> Leaderships {
        self.watch.leaderships()
    }

    /// Waits until the group serves and this node has everything that was committed when this was called. In a rolling
    /// upgrade the next node may be stopped then. None when the node ends before.
    ///
    /// A Multi-Paxos node that does not lead cannot ask how far that is: see [`ReplicaWatch::wait_until_ready`].
    pub async fn wait_until_ready(&self) -> Option<Progress> {
        let ready = self.watch.wait_until_ready().await?;
        // A Multi-Paxos node may have heard of the leader from a third one. If that one stopped now, the two could not form a
        // quorum before they are connected.
        let meets = async {
            loop {
                let leader = self.progress().leadership.leader;
                let is_met =
                    |leader| leader == self.id() || self.round_trips().contains_key(&leader);
                if leader.is_none_or(is_met) {
                    return;
                }
                sleep(MEETS_EVERY).await;
            }
        };
        // Some links are down for good.
        let _ = timeout(MEETS_WITHIN, meets).await;
        Some(ready)
    }

    /// Waits until the node stops by itself, which it does only when something breaks. It can be started again then: its
    /// folder and its address are free.
    ///
    /// # Errors
    /// What broke.
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        self.node.wait().await
    }

    /// See [`RunningNode::shutdown`].
    ///
    /// # Errors
    /// What broke before or while shutting down.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        self.node.shutdown().await
    }
}
