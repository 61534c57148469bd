//! Detects replicas that have diverged, by comparing their
//! [checksums](consensus_core::StateMachine::checksum) at the same log index.
//!
//! ```no_run
//! # async fn run(operator: &net_quic::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let report = operator.compare_checksums(std::time::Duration::from_secs(600)).await?;
//! assert!(report.all_agree(), "{report}");
//! # Ok(())
//! # }
//! ```

use crate::{
    CallError, Client,
    status::{ChecksumStatus, NodeStatus},
    transport::deadline,
};
use consensus_core::{
    Decoder, Field as _, Index, NodeId, Sequence,
    service::{
        Answer, Refusal,
        checksum::{CLIENT, Command, Reference},
    },
};
use futures_util::future::join_all;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a leader. Longer than an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A replica that does not respond for this long is reported as unknown.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
/// Pause between two status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The checksums of a group's replicas at one log index.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ChecksumReport {
    /// The log index at which the checksums were taken.
    pub index: Index,
    /// Each member's checksum, or the reason why it is unknown.
    pub replicas: BTreeMap<NodeId, Result<u64, String>>,
}

impl ChecksumReport {
    fn known_checksums(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let replicas = self.replicas.iter();
        replicas.filter_map(|(node, checksum)| Some((*node, *checksum.as_ref().ok()?)))
    }

    /// The checksum of more than half of the members, and one member that has it.
    fn majority(&self) -> Option<(NodeId, u64)> {
        let count_with_checksum =
            |value| self.known_checksums().filter(|(_, other_value)| *other_value == value).count();
        let is_majority =
            |(_, value): &(NodeId, u64)| 2 * count_with_checksum(*value) > self.replicas.len();
        self.known_checksums().find(is_majority)
    }

    /// Whether every member has reported the same checksum.
    #[must_use]
    pub fn all_agree(&self) -> bool {
        self.majority().is_some() && self.diverged().is_empty() && self.unknown().is_empty()
    }

    /// The members whose checksum differs from the majority's. If there is no majority and any two
    /// checksums differ, all members that have reported one.
    #[must_use]
    pub fn diverged(&self) -> Vec<NodeId> {
        let majority = self.majority();
        let differs = |value| match majority {
            Some((_, majority_value)) => value != majority_value,
            None => self.known_checksums().any(|(_, other_value)| other_value != value),
        };
        let diverged_replicas = self.known_checksums().filter(|(_, value)| differs(*value));
        diverged_replicas.map(|(node, _)| node).collect()
    }

    /// The members that have reported no checksum. They may or may not have diverged.
    #[must_use]
    pub fn unknown(&self) -> Vec<NodeId> {
        let replicas = self.replicas.iter();
        let unknown_replicas = replicas.filter(|(_, checksum)| checksum.is_err());
        unknown_replicas.map(|(node, _)| *node).collect()
    }
}

/// One line per member, followed by the verdict.
impl fmt::Display for ChecksumReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (node, checksum) in &self.replicas {
            match checksum {
                Ok(value) => writeln!(f, "node {node}: {value:016x}")?,
                Err(reason) => writeln!(f, "node {node}: unknown: {reason}")?,
            }
        }
        let format_nodes = |nodes: &[NodeId]| {
            let nodes: Vec<_> = nodes.iter().map(|node| format!("node {node}")).collect();
            nodes.join(", ")
        };
        let (index, diverged_nodes) = (self.index, self.diverged());
        match (self.majority(), &diverged_nodes[..]) {
            _ if self.all_agree() => write!(f, "all replicas agree at index {index}"),
            (_, []) => write!(f, "unknown at index {index}: {}", format_nodes(&self.unknown())),
            (Some(_), _) => {
                write!(f, "DIVERGED at index {index}: {}", format_nodes(&diverged_nodes))
            }
            (None, _) => write!(
                f,
                "DIVERGED at index {index}, without a majority: {}",
                format_nodes(&diverged_nodes)
            ),
        }
    }
}

/// Why no checksums were taken.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// The group has no replicated state machine, or its leader runs an earlier release.
    #[error(
        "this group does not support checksums: they need raft or multipaxos without shards, and \
         a leader of release 0.1.2 or later; on nodes with several groups, name the group"
    )]
    Unsupported,
    /// The request was not committed in time.
    #[error("no leader committed the request; check that most nodes are running")]
    NoLeader,
    /// The leader rejected the request.
    #[error("the leader rejected the request: {0}")]
    Rejected(Refusal),
    /// No node responded, or the certificate is not an operator's.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl Client {
    /// Makes every replica of this client's group compute its checksum at the same log index, and
    /// collects the results for up to `timeout`. The group keeps serving. A replica that differs
    /// from the majority also logs an error and sets its metric `state_diverged`. Requires an
    /// operator certificate.
    ///
    /// # Errors
    /// If no checksums were taken. A mismatch is not an error: see [`ChecksumReport::all_agree`].
    pub async fn compare_checksums(
        &self,
        timeout: Duration,
    ) -> Result<ChecksumReport, CompareError> {
        let deadline = deadline::from_now(timeout);
        let leader_deadline = deadline::from_now(timeout.min(LEADER_TIMEOUT));
        self.check_support(leader_deadline).await?;
        let encoded_index = self.commit_checksum(Command::Compute, leader_deadline).await?;
        let index =
            Index::take(&mut Decoder::new(encoded_index)).map_err(|_| CompareError::Unsupported)?;
        let members = self.members_at(index, deadline).await?;
        let fetch_checksum =
            async |node| (node, self.wait_for_checksum(node, index, deadline).await);
        let replicas = join_all(members.into_iter().map(fetch_checksum)).await;
        let report = ChecksumReport { index, replicas: replicas.into_iter().collect() };
        if let Some((node, value)) = report.majority() {
            // Only the nodes' metrics depend on this command; the report is valid without it.
            let command = Command::Compare(Reference::of_majority(index, node, value));
            let deadline = deadline::from_now(LEADER_TIMEOUT);
            if let Err(error) = self.commit_checksum(command, deadline).await {
                tracing::warn!("the replicas were not sent the majority's checksum: {error}");
            }
        }
        Ok(report)
    }

    /// Any other service would take a checksum command for one of its own operations.
    async fn check_support(&self, deadline: Instant) -> Result<(), CompareError> {
        loop {
            let mut error = None;
            let mut has_responded = false;
            for node in self.nodes() {
                // Another service may report any text as its status.
                let response = self.inspect(node, REQUEST_TIMEOUT).await;
                match response.map(|text| serde_json::from_str(&text)) {
                    Ok(Ok(status)) if checksums(&status).is_some() => return Ok(()),
                    Ok(_) => has_responded = true,
                    Err(call_error) => error = Some(call_error),
                }
            }
            match error {
                _ if has_responded => return Err(CompareError::Unsupported),
                Some(error @ CallError::Denied(_)) => return Err(error.into()),
                Some(error) if Instant::now() >= deadline => return Err(error.into()),
                Some(_) => sleep(POLL_INTERVAL).await,
                None => return Err(CompareError::NoLeader),
            }
        }
    }

    /// Commits `command`, which is safe to repeat, and returns its result.
    async fn commit_checksum(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<bytes::Bytes, CompareError> {
        loop {
            let call = self.call(CLIENT, Sequence(0), command.encode(), REQUEST_TIMEOUT);
            match call.await {
                Ok(Answer::Done(result)) => return Ok(result),
                Ok(Answer::Refused(
                    Refusal::NotLeader(_) | Refusal::Busy | Refusal::ShuttingDown,
                )) => {}
                Ok(Answer::Refused(refusal)) => return Err(CompareError::Rejected(refusal)),
                Err(error @ CallError::Denied(_)) => return Err(error.into()),
                Ok(Answer::Unknown) | Err(_) => {}
            }
            if Instant::now() >= deadline {
                return Err(CompareError::NoLeader);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The members according to a node that has applied `index`. A node that lags may lack some.
    async fn members_at(
        &self,
        index: Index,
        deadline: Instant,
    ) -> Result<BTreeSet<NodeId>, CompareError> {
        loop {
            for node in self.preferred_node().into_iter().chain(self.nodes()) {
                if let Ok(status) = self.status(node, REQUEST_TIMEOUT).await
                    && has_applied(&status, index)
                    && let Some(members) = status.members()
                {
                    return Ok(members.all().map(|member| NodeId(member.node)).collect());
                }
            }
            if Instant::now() >= deadline {
                return Err(CallError::Timeout.into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_checksum(
        &self,
        node: NodeId,
        index: Index,
        deadline: Instant,
    ) -> Result<u64, String> {
        let mut last_response_at = Instant::now();
        loop {
            let obstacle = match self.status(node, REQUEST_TIMEOUT).await {
                Ok(status) => match checksum_progress(&status, index) {
                    Progress::Finished(checksum) => return checksum,
                    Progress::Waiting(reason) => {
                        last_response_at = Instant::now();
                        reason.to_owned()
                    }
                },
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline.min(last_response_at + UNREACHABLE_AFTER) {
                return Err(obstacle);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn checksums(status: &NodeStatus) -> Option<&[ChecksumStatus]> {
    Some(&status.replica.as_ref()?.checksums.as_ref()?.recent)
}

fn has_applied(status: &NodeStatus, index: Index) -> bool {
    status.log().is_some_and(|log| log.applied >= index.0)
}

/// How far a replica is with one checksum.
#[derive(PartialEq, Eq, Debug)]
enum Progress {
    Waiting(&'static str),
    Finished(Result<u64, String>),
}

fn checksum_progress(status: &NodeStatus, index: Index) -> Progress {
    let unknown_because = |reason: &str| Progress::Finished(Err(reason.to_owned()));
    let Some(recent_records) = checksums(status) else {
        return unknown_because(
            "the node has no replica that supports checksums; upgrade or start it",
        );
    };
    let Some(record) = recent_records.iter().find(|record| record.index == index.0) else {
        return match has_applied(status, index) {
            true => {
                unknown_because("the node passed this index in a snapshot or a restart; try again")
            }
            false => Progress::Waiting("the node has not applied this index yet"),
        };
    };
    match (&record.value, &record.error) {
        (Some(value), _) => match u64::from_str_radix(value, 16) {
            Ok(value) => Progress::Finished(Ok(value)),
            Err(_) => unknown_because("the node reported an invalid checksum"),
        },
        (None, Some(error)) => unknown_because(error),
        (None, None) => Progress::Waiting("still computing; allow more time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::replica_status;
    use serde_json::json;

    fn verdict(checksums: &[Option<u64>]) -> (bool, String) {
        let checksums = checksums.iter().map(|value| value.ok_or("down".to_owned()));
        let report = ChecksumReport {
            index: Index(9),
            replicas: (1..).map(NodeId).zip(checksums).collect(),
        };
        let last_line = report.to_string().lines().last().unwrap().to_owned();
        (report.all_agree(), last_line)
    }

    #[test]
    fn a_report_names_the_minority_and_never_takes_unknown_for_equal() {
        let (checksum_a, checksum_b) = (Some(1), Some(2));
        assert!(verdict(&[checksum_a, checksum_a, checksum_a]).0);
        for (checksums, expected) in [
            (&[checksum_b, checksum_a, checksum_a][..], "DIVERGED at index 9: node 1"),
            (&[checksum_a, checksum_a, None], "unknown at index 9: node 3"),
            (&[None], "unknown at index 9: node 1"),
            (
                &[checksum_a, checksum_b, None],
                "DIVERGED at index 9, without a majority: node 1, node 2",
            ),
        ] {
            assert_eq!(verdict(checksums), (false, expected.to_owned()));
        }
    }

    #[test]
    fn a_node_that_skipped_the_index_or_runs_an_earlier_release_is_unknown() {
        let status_at = |applied| {
            replica_status(&json!({ "log": { "applied": applied }, "checksums": { "recent": [] } }))
        };
        assert!(matches!(checksum_progress(&status_at(8), Index(9)), Progress::Waiting(_)));
        for status in [status_at(9), replica_status(&json!({ "log": { "applied": 9 } }))] {
            let progress = checksum_progress(&status, Index(9));
            assert!(matches!(progress, Progress::Finished(Err(_))));
        }
    }
}
