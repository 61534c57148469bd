//! `consensus-node kv`: reads or writes one key, so that an operator sees whether a cluster serves.

use super::reach;
use crate::{
    exit_status::{DONE, FAILED, refusal, refused},
    flags::KvFlags,
    node::{
        check_store,
        config::{Config, place_of},
    },
};
use bytes::Bytes;
use consensus_core::{
    Wire as _,
    kv::{self, Operation, Outcome},
    service::Refusal,
    sharded::store::{self, Step},
};
use net_quic::{CallError, Client, SessionError};
use std::time::Duration;

/// Longer than any election with the default timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `kv`.
///
/// # Errors
/// A refusal if the operation fails or its outcome is unknown.
pub(crate) fn kv<R: crate::Registry>(flags: &KvFlags) -> anyhow::Result<u8> {
    let key = Bytes::copy_from_slice(flags.key.as_bytes());
    let value = flags.value.clone().map(Bytes::from);
    let result = reach::run(async {
        let config = Config::read(&flags.reach.config)?;
        let group_index = place_of(&key, config.groups as usize);
        let group = config.group_ids().nth(group_index).unwrap_or_default();
        let client = reach::client_from_config(&flags.reach)?;
        check_store::<R>(&flags.reach.config, &config, &client).await?;
        let client = client.group(group);
        match config.shards {
            None => execute_on_log(&client, key, value).await,
            Some(_) => execute_on_shards(&client, key, value).await,
        }
    })?;
    match result {
        KvResult::Read(None) => {
            crate::output::eshowln!("problem: `{}` has no value", flags.key);
            return Ok(FAILED);
        }
        KvResult::Read(Some(value)) => {
            crate::output::showln!("{}", String::from_utf8_lossy(&value))
        }
        KvResult::Written(write_description) => {
            crate::output::showln!("written as {write_description}")
        }
    }
    Ok(DONE)
}

/// The result of an operation.
enum KvResult {
    Read(Option<Bytes>),
    /// Holds the log entry or transaction that made the write.
    Written(String),
}

async fn execute_on_log(
    client: &Client,
    key: Bytes,
    value: Option<Bytes>,
) -> anyhow::Result<KvResult> {
    let result = match value {
        Some(value) => call(client, kv::encode(&Operation::Put { key, value }), true).await?,
        None => {
            // Read without a session, which nodes with full disks may be unable to open.
            let read_future = client.read(kv::encode(&Operation::Get { key }), REQUEST_TIMEOUT);
            read_future.await.map_err(|error| operator_error(error, false))?
        }
    };
    match Outcome::decode(result).map_err(refused)? {
        Outcome::Value { version, value, .. } => {
            Ok(KvResult::Read((version.0 > 0).then_some(value)))
        }
        Outcome::Written { position, .. } => Ok(KvResult::Written(format!("entry {position}"))),
        other => Err(refusal(format!("an unexpected result: {other:?}"))),
    }
}

async fn execute_on_shards(
    client: &Client,
    key: Bytes,
    value: Option<Bytes>,
) -> anyhow::Result<KvResult> {
    let is_write = value.is_some();
    let operation = match value {
        Some(value) => store::Operation::Transact { steps: vec![Step::Put { key, value }] },
        None => store::Operation::Read { keys: vec![key] },
    };
    let result = call(client, kv::encode(&operation), is_write).await?;
    match store::Outcome::decode(result).map_err(refused)? {
        store::Outcome::Values { mut items } => {
            Ok(KvResult::Read(items.pop().and_then(|item| item.value)))
        }
        store::Outcome::Committed { transaction } => {
            Ok(KvResult::Written(format!("transaction {transaction}")))
        }
        store::Outcome::Refused { reason } => {
            Err(refusal(format!("refused: {}", reason.escape_ascii())))
        }
        other => Err(refusal(format!("an unexpected result: {other:?}"))),
    }
}

async fn call(client: &Client, body: Bytes, is_write: bool) -> anyhow::Result<Bytes> {
    let session = client.session(REQUEST_TIMEOUT).await;
    let mut session = session.map_err(|error| match error {
        // The operation itself has not been sent.
        SessionError::Unknown => {
            operator_error(SessionError::Refused(Refusal::NotLeader(None)), is_write)
        }
        error => operator_error(error, is_write),
    })?;
    let result = session.call(body).await;
    result.map_err(|error| operator_error(error, is_write))
}

/// Rewords a session error for an operator. Its own message is meant for programs, which can retry
/// within the session.
fn operator_error(error: SessionError, is_write: bool) -> anyhow::Error {
    let outcome = match (is_write, error.is_unknown()) {
        (false, _) => "",
        (true, false) => "; nothing was written",
        (true, true) => "; the value may have been written, or may still be",
    };
    let reason = match error {
        SessionError::Unknown | SessionError::Refused(Refusal::NotLeader(_)) => {
            "no response in time".to_owned()
        }
        // This describes only the last node tried. Others may be running without a leader.
        SessionError::Unreachable(
            error @ (CallError::Unreachable { .. } | CallError::UnknownNode(_)),
        ) => error.to_string(),
        SessionError::Refused(Refusal::Malformed) => {
            return refusal(
                "the nodes do not understand the operation: `kv` is for paxos, multipaxos, raft and nodes with shards",
            );
        }
        SessionError::Refused(Refusal::DiskFull) => {
            return refusal(
                "the disk is full, or the rest is kept for the next snapshot: enlarge the volumes, or see \
                 the other ways out in docs/reference/data-directory.md",
            );
        }
        error => return refused(error),
    };
    refusal(format!("{reason}{outcome}: `inspect` shows the state of each node"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::NodeId;

    #[test]
    fn errors_report_whether_a_key_may_have_been_written() {
        let message_for = |error, is_write| operator_error(error, is_write).to_string();
        assert!(message_for(SessionError::Unknown, true).contains("may have been written"));
        let no_leader_error = SessionError::Refused(Refusal::NotLeader(None));
        assert!(message_for(no_leader_error, true).contains("nothing was written"));
        assert!(!message_for(SessionError::Unknown, false).contains("written"));
    }

    /// One of three nodes is running, and the last node that the client tried is down.
    #[test]
    fn one_unreachable_node_is_not_reported_as_a_cluster_outage() {
        let unreachable_error =
            CallError::Unreachable { node: NodeId(3), reason: "no connection in time".to_owned() };
        let message =
            operator_error(SessionError::Unreachable(unreachable_error), false).to_string();
        assert!(message.starts_with("node 3 cannot be reached"), "{message}");
        assert!(message.ends_with("`inspect` shows the state of each node"));
    }
}
