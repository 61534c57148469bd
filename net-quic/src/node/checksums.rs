//! A replica's side of divergence detection: computes its checksums in the background, and compares
//! them with the reference in the log. See [`consensus_core::service::checksum`].

use super::{RunningNode, assembly::ReplicaExit};
use crate::status::{ChecksumStatus, ChecksumsStatus, ComparisonStatus};
use crate::{Endpoint, transport::snapshots::blocking};
use consensus_core::{
    GroupId, Index, NodeId, Sequence,
    runtime::{Handle, Runnable, Watch},
    service::checksum::{CLIENT, Checker, Checksum, ChecksumError, Command, Reference},
};
use std::{
    collections::VecDeque,
    convert::Infallible,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// How many checksums a replica remembers, so that concurrent comparisons each find theirs.
const RECORDS_MAX: usize = 8;
/// How long a leader waits for its own command. It may have lost its quorum.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The checksums of one replica.
pub(super) struct Checksums {
    group: GroupId,
    node: NodeId,
    state: Mutex<State>,
    /// Signals a queued computation or a new interval.
    work_available: Notify,
}

#[derive(Default)]
struct State {
    /// In log order.
    records: VecDeque<ChecksumRecord>,
    /// The next computation. At most one waits, because each holds a view of the state.
    queued_computation: Option<(Index, Checksum)>,
    /// The newest comparison with another node.
    comparison: Option<Comparison>,
    interval: Option<Duration>,
}

struct ChecksumRecord {
    index: Index,
    /// `None` until the computation has finished.
    local_checksum: Option<Result<u64, ChecksumError>>,
    reference: Option<Reference>,
}

/// The result of comparing this replica's checksum with a reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Comparison {
    pub(super) index: Index,
    pub(super) reference_node: NodeId,
    pub(super) is_equal: bool,
}

impl State {
    fn find_record(&mut self, index: Index) -> Option<&mut ChecksumRecord> {
        self.records.iter_mut().find(|record| record.index == index)
    }
}

impl Checker for Checksums {
    fn compute(&self, index: Index, checksum: Result<Checksum, ChecksumError>) {
        let mut state = self.state();
        // Once per reason, because a restart replays every comparison in the log.
        let previous_error =
            state.records.back().and_then(|record| record.local_checksum.as_ref()?.as_ref().err());
        if let Some(error) = checksum.as_ref().err().filter(|error| previous_error != Some(error)) {
            tracing::warn!(
                group = self.group.0,
                "no checksum at {index}, so divergence of this replica is not detected: {error}"
            );
        }
        if state.records.len() == RECORDS_MAX {
            state.records.pop_front();
        }
        state.records.push_back(ChecksumRecord {
            index,
            local_checksum: checksum.as_ref().err().cloned().map(Err),
            reference: None,
        });
        if let Ok(checksum) = checksum
            && let Some((skipped_index, _)) = state.queued_computation.replace((index, checksum))
            && let Some(record) = state.find_record(skipped_index)
        {
            let reason = "skipped: the node was still computing an earlier checksum";
            record.local_checksum = Some(Err(ChecksumError::new(reason)));
        }
        self.work_available.notify_one();
    }

    fn compare(&self, reference: Reference) {
        let mut state = self.state();
        // A majority's checksum shows which replica is wrong; the leader's must not replace it.
        if let Some(record) = state.find_record(reference.index)
            && record.reference.is_none_or(|current_reference| !current_reference.is_majority)
        {
            record.reference = Some(reference);
            self.update_comparison(&mut state, reference.index);
        }
    }
}

impl Checksums {
    pub(super) fn new(group: GroupId, node: NodeId) -> Arc<Self> {
        Arc::new(Self { group, node, state: Mutex::default(), work_available: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` until this replica has compared a checksum with that of another node.
    pub(super) fn comparison(&self) -> Option<Comparison> {
        self.state().comparison
    }

    /// The part of the node's status that [`compare_checksums`](crate::Client::compare_checksums)
    /// reads. Checksums are strings, because many JSON parsers round large numbers.
    pub(super) fn status(&self) -> ChecksumsStatus {
        let comparison = self.comparison().map(|comparison| ComparisonStatus {
            index: comparison.index.0,
            with: comparison.reference_node.0,
            equal: comparison.is_equal,
        });
        let to_status = |record: &ChecksumRecord| {
            let local_checksum = record.local_checksum.as_ref();
            ChecksumStatus {
                index: record.index.0,
                value: local_checksum
                    .and_then(|local_checksum| local_checksum.as_ref().ok())
                    .map(|value| format!("{value:016x}")),
                error: local_checksum
                    .and_then(|local_checksum| local_checksum.as_ref().err())
                    .map(ToString::to_string),
            }
        };
        let recent_checksums: Vec<_> = self.state().records.iter().map(to_status).collect();
        ChecksumsStatus { recent: recent_checksums, comparison }
    }

    fn finish_computation(&self, index: Index, local_checksum: Result<u64, ChecksumError>) {
        let mut state = self.state();
        if let Some(record) = state.find_record(index) {
            record.local_checksum = Some(local_checksum);
            self.update_comparison(&mut state, index);
        }
    }

    /// Compares at `index` if both the own checksum and the reference are known.
    fn update_comparison(&self, state: &mut State, index: Index) {
        if state.comparison.is_some_and(|newest_comparison| newest_comparison.index > index) {
            return;
        }
        let Some(&mut ChecksumRecord {
            local_checksum: Some(Ok(local_value)),
            reference: Some(reference),
            ..
        }) = state.find_record(index)
        else {
            return;
        };
        let (node, reference_node, is_equal) =
            (self.node, reference.node, local_value == reference.value);
        // A leader learns nothing from its own checksum. Its followers report any mismatch.
        let is_informative = reference_node != node || reference.is_majority;
        state.comparison = is_informative.then_some(Comparison { index, reference_node, is_equal });
        if !is_equal {
            tracing::error!(
                group = self.group.0,
                "replicas have diverged: at index {index}, node {node} has checksum {local_value:016x} and \
                 node {reference_node} has {:016x}; replace the replica that differs from the majority, \
                 but keep its data directory: after an old copy has run, the majority may lack writes",
                reference.value
            );
        }
    }

    /// Runs the computations until the replica stops.
    pub(super) fn start(
        self: Arc<Self>,
        endpoint: &Endpoint,
        replica: Replica,
        replica_exit: ReplicaExit,
    ) {
        endpoint.spawn(async move {
            tokio::select! {
                never = self.run(&replica) => match never {},
                _ = replica_exit => {}
            }
        });
    }

    async fn run(&self, replica: &Replica) -> Infallible {
        let is_leader = || replica.watch.led().borrow().1 == Some(self.node);
        loop {
            let (queued_computation, interval) = {
                let mut state = self.state();
                (state.queued_computation.take(), state.interval)
            };
            if let Some((index, checksum)) = queued_computation {
                let local_checksum = compute(checksum).await;
                self.finish_computation(index, local_checksum.clone());
                match local_checksum {
                    Ok(value) if is_leader() => {
                        let reference = Reference::of_leader(index, self.node, value);
                        replica.propose(Command::Compare(reference)).await;
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(group = self.group.0, "no checksum at {index}: {error}");
                    }
                }
                continue;
            }
            tokio::select! {
                biased;
                () = self.work_available.notified() => {}
                () = sleep(interval.unwrap_or_default()), if interval.is_some() => if is_leader() {
                    replica.propose(Command::Compute).await;
                }
            }
        }
    }
}

/// The running replica whose checksums are computed.
pub(super) struct Replica {
    pub(super) handle: Handle,
    pub(super) watch: Watch,
}

impl Replica {
    /// Does not retry: after a lost command the replicas are compared at the next interval.
    async fn propose(&self, command: Command) {
        let reply = self.handle.call(CLIENT, Sequence(0), command.encode());
        let _ = timeout(COMMIT_TIMEOUT, reply).await;
    }
}

/// Dropping the future cancels the computation, so that a node does not wait for it to shut down.
async fn compute(checksum: Checksum) -> Result<u64, ChecksumError> {
    let waiter_token = Arc::new(());
    let waiter = Arc::downgrade(&waiter_token);
    blocking(move || {
        let compute = || checksum.compute(&|| waiter.strong_count() == 0);
        catch_unwind(AssertUnwindSafe(compute))
            .unwrap_or_else(|_| Err(ChecksumError::new("the computation panicked")))
    })
    .await
}

impl<A: Runnable> RunningNode<A> {
    /// While this node leads, makes all replicas compare their
    /// [checksums](consensus_core::StateMachine::checksum), with a pause of `interval` between two
    /// comparisons. Call it on every node. A follower that differs from the leader logs an error
    /// and sets the metric `state_diverged`.
    ///
    /// Zero turns this off, which is the default. A node without a checksum, or without a replicated
    /// log, logs a warning.
    pub fn compare_checksums_every(&self, interval: Duration) {
        if let Some(checksums) = &self.status_source.checksums {
            checksums.state().interval = Some(interval).filter(|interval| !interval.is_zero());
            checksums.work_available.notify_one();
        } else if !interval.is_zero() {
            tracing::warn!("replicas are not compared: {} has no checksums", A::NAME);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_NODE: NodeId = NodeId(2);

    fn checksums_in_progress(indexes: &[u64]) -> Arc<Checksums> {
        let checksums = Checksums::new(GroupId(0), LOCAL_NODE);
        for index in indexes {
            checksums.compute(Index(*index), Ok(Checksum::deferred(|_| Ok(()))));
            checksums.state().queued_computation = None;
        }
        checksums
    }

    fn verdict(checksums: &Checksums) -> Option<(u64, bool)> {
        let comparison = checksums.comparison()?;
        Some((comparison.index.0, comparison.is_equal))
    }

    #[test]
    fn comparison_waits_for_the_local_checksum_and_skips_a_failed_computation() {
        let checksums = checksums_in_progress(&[5, 9]);
        checksums.compare(Reference::of_leader(Index(5), NodeId(1), 7));
        checksums.compare(Reference::of_leader(Index(9), NodeId(1), 8));
        assert_eq!(verdict(&checksums), None);
        checksums.finish_computation(Index(5), Ok(6));
        assert_eq!(verdict(&checksums), Some((5, false)));
        checksums.finish_computation(Index(9), Err(ChecksumError::new("unreadable")));
        assert_eq!(verdict(&checksums), Some((5, false)));
    }

    #[test]
    fn the_majority_overrules_the_leader_in_either_order() {
        let leader_reference = Reference::of_leader(Index(5), LOCAL_NODE, 6);
        let majority_reference = Reference::of_majority(Index(5), NodeId(1), 7);
        for references in
            [[leader_reference, majority_reference], [majority_reference, leader_reference]]
        {
            let checksums = checksums_in_progress(&[5]);
            checksums.finish_computation(Index(5), Ok(6));
            for reference in references {
                checksums.compare(reference);
            }
            assert_eq!(verdict(&checksums), Some((5, false)));
        }
    }

    #[test]
    fn a_leader_does_not_count_as_equal_to_itself() {
        let checksums = checksums_in_progress(&[5]);
        checksums.finish_computation(Index(5), Ok(6));
        checksums.compare(Reference::of_leader(Index(5), LOCAL_NODE, 6));
        assert_eq!(verdict(&checksums), None);
    }
}
