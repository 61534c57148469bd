//! Converters for facts that a released type or another library provides only as text.

use net_quic::CallError;

/// Whether a process responded but failed to authenticate as the node. [`CallError::Unreachable`]
/// cannot gain a field, and has only the message of the TLS library.
pub(crate) fn is_identity_mismatch(error: &CallError) -> bool {
    matches!(error, CallError::Unreachable { reason, .. } if reason.contains("certificate"))
}

/// Reads [`paxos::Status::preempted`] from the `status_text` field of a node's report, which holds the
/// protocol's `Debug` output. `None` for protocols that do not count lost ballots.
pub(crate) fn lost_ballots(status_text: &str) -> Option<u64> {
    let (_, rest) = status_text.split_once(" preempted: ")?;
    rest.split(',').next()?.parse().ok()
}

/// The key that `serde` has rejected as unknown. `None` for the message of any other error.
pub(crate) fn unknown_key(message: &str) -> Option<&str> {
    let (key, _) = message.strip_prefix("unknown field `")?.split_once('`')?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{NodeId, service::key_value::KeyValue};
    use net_quic::testing::TestCluster;
    use raft::Raft;
    use std::time::Duration;

    /// Fails if the TLS library rewords its message.
    #[tokio::test(flavor = "multi_thread")]
    async fn another_node_at_the_address_is_an_identity_mismatch() {
        let cluster = TestCluster::<Raft, _>::start(1, |_, _| KeyValue::default()).await;
        let client = cluster.dir().operator().expect("the files exist");
        client.set_address(NodeId(2), cluster.node(NodeId(1)).address());
        let response = client.inspect(NodeId(2), Duration::from_secs(20)).await;
        let error = response.expect_err("node 1 has no certificate of node 2");
        assert!(is_identity_mismatch(&error), "{error}");
    }
}
