//! Baselines for comparison with every algorithm: the same client load on the same transport,
//! without replication. The difference is the cost of the algorithm.
//!
//! | baseline | behind the transport |
//! |---|---|
//! | `echo` | nothing: the request body is returned |
//! | `unreplicated` | the key-value store of the replicated log, on one node, in memory |
//! | `unreplicated-sync` | the same, responding once the command is durable |

mod unreplicated;

use bytes::Bytes;
use consensus_core::{ClientId, Sequence, service::Answer, storage::wal};
use net_quic::{Endpoint, Gateway};
use std::{path::Path, sync::Arc};
use unreplicated::Store;

/// One of the baselines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Baseline {
    /// Nothing but the transport.
    Echo,
    /// One copy of the state, which a restart loses.
    Unreplicated,
    /// One copy of the state behind a write-ahead log with group commit.
    UnreplicatedSync,
}

/// Why a baseline did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BaselineError {
    /// The directory is not empty, or an I/O operation failed.
    #[error("the log of a baseline cannot be made")]
    Format(#[from] wal::FormatError),
    /// The log cannot be opened.
    #[error("the log of a baseline cannot be opened")]
    Open(#[from] wal::OpenError),
}

impl Baseline {
    /// All baselines, from the cheapest to the most expensive.
    pub const ALL: [Self; 3] = [Self::Echo, Self::Unreplicated, Self::UnreplicatedSync];

    /// Its name on the command line and in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Echo => "echo",
            Self::Unreplicated => "unreplicated",
            Self::UnreplicatedSync => "unreplicated-sync",
        }
    }

    /// The baseline with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|baseline| baseline.name() == name)
    }

    /// Whether an acknowledged write survives a power loss.
    #[must_use]
    pub const fn is_durable(self) -> bool {
        matches!(self, Self::UnreplicatedSync)
    }
}

/// Returns the gateway that serves clients. Only a baseline with a log uses `directory`, which must
/// be empty or missing. The log is never read back.
///
/// # Errors
/// If the log cannot be created.
pub fn gateway(baseline: Baseline, directory: &Path) -> Result<Floor, BaselineError> {
    Ok(Floor(match baseline {
        Baseline::Echo => Backend::Echo,
        Baseline::Unreplicated => Backend::Store(Store::in_memory()),
        Baseline::UnreplicatedSync => Backend::Store(Store::on_disk(directory)?),
    }))
}

/// Serves a baseline on an endpoint. Status requests get the same fields as from a protocol node.
pub fn serve(endpoint: &Endpoint, gateway: Floor) {
    let gateway = Arc::new(gateway);
    let (status_source, stats) = (Arc::clone(&gateway), endpoint.stats());
    endpoint.serve(SharedGateway(gateway), move || {
        serde_json::json!({
            "node": 1,
            // A single node is always the leader.
            "leader": 1,
            "counts": { "syncs": status_source.syncs() },
            "transport": stats.all(),
        })
        .to_string()
    });
}

/// One baseline, shared by the network and by inspections that read its number of syncs.
struct SharedGateway(Arc<Floor>);

impl Gateway for SharedGateway {
    fn call(
        &self,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
    ) -> impl Future<Output = Answer> + Send {
        self.0.call(client, sequence, body)
    }
}

/// A gateway to a baseline.
#[derive(Debug)]
pub struct Floor(Backend);

#[derive(Debug)]
enum Backend {
    Echo,
    Store(Store),
}

impl Floor {
    /// Returns the number of disk syncs, or zero without a disk.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        match &self.0 {
            Backend::Echo => 0,
            Backend::Store(store) => store.syncs(),
        }
    }
}

impl Gateway for Floor {
    async fn call(&self, _client: ClientId, sequence: Sequence, body: Bytes) -> Answer {
        match &self.0 {
            Backend::Echo => Answer::Done(body),
            // There are no sessions to open: no call is ever retried here.
            Backend::Store(_) if sequence == Sequence(0) => Answer::Done(Bytes::new()),
            Backend::Store(store) => store.call(&body).await,
        }
    }
}

#[cfg(test)]
mod tests;
