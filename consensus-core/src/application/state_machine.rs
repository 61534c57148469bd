//! `StateMachine`, the only trait that a user of a replicated log implements.

use crate::{Index, application::checksum::Checksum};
use alloc::{string::String, vec::Vec};
use bytes::Bytes;

/// An application's state, replicated by applying the same commands in the same order on every
/// replica.
///
/// The implementation must be deterministic: no clock, no randomness, no iteration in hash order.
/// The library handles storage, ordering, deduplication, snapshot transfer and elections.
///
/// Commands must have no side effects outside the state. Every replica applies each command, and
/// applies it again after a restart, so an email would be sent every time. Let the leader do such
/// work outside the state machine and record it with another command.
///
/// ```
/// use consensus_core::{Index, StateMachine};
/// use bytes::Bytes;
/// #[derive(Default)]
/// struct Counter(u64);
/// impl StateMachine for Counter {
///     fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
///         self.0 += command.len() as u64;
///         Bytes::copy_from_slice(&self.0.to_le_bytes())
///     }
///     fn is_read(&self, body: &[u8]) -> bool { body.is_empty() }
///     fn read(&self, _: Index, _: &[u8]) -> Bytes { Bytes::copy_from_slice(&self.0.to_le_bytes()) }
///     type Snapshot = std::iter::Once<Bytes>;
///     fn snapshot(&self) -> Self::Snapshot {
///         std::iter::once(Bytes::copy_from_slice(&self.0.to_le_bytes()))
///     }
///     fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
///         let bytes: Vec<u8> = chunks.flatten().collect();
///         self.0 = u64::from_le_bytes(bytes.try_into().map_err(|_| "not a counter")?);
///         Ok(())
///     }
/// }
/// ```
pub trait StateMachine {
    /// Applies a command and returns the result for the client that sent it. Called once per
    /// committed command, in log order. An invalid command must produce a result, never a panic,
    /// because it is committed on every replica.
    ///
    /// Real nodes call this on a tokio runtime thread. Blocking on async code panics there, unless
    /// it is wrapped in `tokio::task::block_in_place`.
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes;

    /// Like [`apply`](Self::apply), but writes the result into the empty buffer `result`. Override
    /// this if results are small: every replica produces a result for each command, but only the
    /// replica that received the request returns it.
    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        result.extend_from_slice(&self.apply(index, command));
    }

    /// Loads the state that `commands` may soon need into the CPU cache. Must have no other effect.
    #[doc(hidden)]
    fn prefetch_commands(&self, commands: &[&[u8]]) {
        let _ = commands;
    }

    /// Called after the last command of a batch, before any of the batch's results is returned and
    /// before the next query or snapshot. A state machine that keeps its state on disk can open a
    /// transaction in [`apply`](Self::apply) and commit it here. Replicas divide the same commands
    /// into different batches, so neither results nor the state may depend on the division.
    fn end_batch(&mut self) {}

    /// For a state machine that keeps its state on disk: the index of the last applied command,
    /// stored in the same transaction as that command's effect. After a restart, the node resumes
    /// after this index, so no command is applied twice and no older snapshot is restored. The
    /// default is zero: the state is empty at every start and is rebuilt from the newest snapshot
    /// and the log.
    ///
    /// The state may roll back to an earlier command after a power failure, so its transactions
    /// need not be synced. The state is valid only together with its node's data directory; if that
    /// is lost, so is the state. A node rejects a state that has applied commands if its data
    /// directory is new, and stops if the state is ahead of the cluster's log.
    #[doc(alias = "applied_index")]
    fn applied(&self) -> Index {
        Index::ZERO
    }

    /// For a state machine that keeps its state on disk: syncs the state, and returns the value
    /// that [`applied`](Self::applied) will at least have after a power failure. The node then
    /// truncates its log without copying the state, and takes a [`snapshot`](Self::snapshot) only
    /// for a follower or a backup. Called between two batches, once per snapshot interval.
    ///
    /// A state that is flushed in the background may return an earlier index instead of waiting;
    /// the log is then truncated at a later call. With the default, `None`, the log is truncated
    /// only after a snapshot. A panic stops the node.
    fn make_durable(&mut self) -> Option<Index> {
        None
    }

    /// Captures the state for a checksum, which replicas compare at the same log index to detect
    /// divergence. Called between two batches, so it should be as cheap as
    /// [`snapshot`](Self::snapshot); the checksum is computed on another thread.
    ///
    /// Cover the logical content only, not the file layout or the owner. With the default, `None`,
    /// this replica is reported as unknown.
    fn checksum(&self) -> Option<Checksum> {
        None
    }

    /// The name of the application, which data directories and backups record and nodes compare. A
    /// node does not start on the data of another application, and ignores peers that run one.
    ///
    /// The [default](crate::service::CUSTOM_APPLICATION) differs only from the built-in store. A
    /// service can be given a name in a rolling upgrade; after that the name must not change.
    fn application_name(&self) -> &'static str {
        super::CUSTOM_APPLICATION
    }

    /// For a state machine that keeps its state on disk: where the state is, and the owner that
    /// [`set_owner`](Self::set_owner) has stored. A node rejects a state that has another owner.
    ///
    /// Without this method, a node notices only a new or restored data directory, or a log that
    /// ends before the state.
    fn on_disk(&self) -> Option<OnDisk> {
        None
    }

    /// Durably stores `owner`, a line of text that names the cluster, the group and the data
    /// directory to which this state belongs. Called before the first command, if
    /// [`on_disk`](Self::on_disk) is implemented. The owner differs between replicas:
    /// [`restore`](Self::restore) must keep it.
    fn set_owner(&mut self, owner: &str) {
        let _ = owner;
    }

    /// For a state machine that keeps its state on disk: the result of the command at `index`,
    /// which was applied before the node restarted. A client whose response was lost in the crash
    /// may retry and need it. Return `None` if the result is no longer known. The client is then
    /// rejected as if its session had expired, which tells it that the command may have been
    /// applied.
    fn applied_result(&self, index: Index) -> Option<Bytes> {
        let _ = index;
        None
    }

    /// Whether a request would take more time, memory or space than a replica can spare. The node
    /// that serves the request then rejects it as too large, before it can enter the log and stop
    /// every replica. Only that node is asked, so the result need not be deterministic.
    fn exceeds_limits(&self, body: &[u8]) -> bool {
        let _ = body;
        false
    }

    /// Whether `command` can only shrink the state, as a deletion does. A node whose disk is full
    /// still accepts such commands, so that a full store can be shrunk. Only the node that serves
    /// the request is asked, so the result need not be deterministic.
    fn frees_space(&self, command: &[u8]) -> bool {
        let _ = command;
        false
    }

    /// For a state machine that keeps a [`LogClock`](crate::LogClock): the tick in `command`, if
    /// any. A tick from a future epoch would stop the clock, so the node that receives one rejects
    /// it as malformed before it enters the log. A wrapper must forward this.
    fn tick_in(&self, command: &[u8]) -> Option<crate::Tick> {
        let _ = command;
        None
    }

    /// Whether a client request is read-only and can bypass the log.
    fn is_read(&self, body: &[u8]) -> bool {
        let _ = body;
        false
    }

    /// Serves a request for which [`is_read`](Self::is_read) returned `true`. `applied` is the
    /// index of the last applied command.
    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        let _ = (applied, query);
        Bytes::new()
    }

    /// Serves a request that asks which node is the leader, or returns `None` for any other
    /// request. Not linearizable: `leader` is this node's local view.
    fn who_leads(&self, body: &[u8], leader: Option<crate::NodeId>) -> Option<Bytes> {
        let _ = (body, leader);
        None
    }

    /// A point-in-time view of the state, read in chunks while further commands are applied. It
    /// must own its data, because it is created on the apply task and read on another.
    type Snapshot: Iterator<Item = Bytes> + Send + 'static;

    /// Takes a snapshot. Called between two commands, so it should be cheap: share the state
    /// instead of copying it. A large snapshot is read chunk by chunk and is never held in memory
    /// as a whole.
    fn snapshot(&self) -> Self::Snapshot;

    /// Replaces the state with a snapshot taken on this or another node. If the state is on disk,
    /// this includes the index that [`applied`](Self::applied) returns.
    ///
    /// # Errors
    /// A description of why the snapshot is invalid. The node then stops.
    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str>;
}

/// Identifies a state that is kept on disk; see [`StateMachine::on_disk`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OnDisk {
    /// The file or database that holds the state, for error messages.
    pub location: String,
    /// The stored owner. None for a new state.
    pub owner: Option<String>,
}

impl OnDisk {
    /// The state at `location`, which has stored `owner`.
    pub fn new(location: impl Into<String>, owner: Option<String>) -> Self {
        Self { location: location.into(), owner }
    }
}
