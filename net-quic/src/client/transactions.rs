//! Client for two-phase and three-phase commit: starts transactions and queries their outcomes.

use crate::client::Client;
use crate::error::CallError;
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Wire,
    contract::atomic_commit::{Outcome, Transaction},
    replicated::HOSTED,
    service::{
        Answer, Refusal,
        external::{Ask, Told},
    },
};
use std::time::Duration;

/// Longer than a database participant's default work timeout of 20 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Atomic transactions over several participants, such as databases.
///
/// The nodes run an [`ExternalService`](consensus_core::service::external::ExternalService). Each
/// participant's resource defines what its work means.
///
/// ```no_run
/// # async fn pay(cluster: net_quic::ClusterDir) -> Result<(), Box<dyn std::error::Error>> {
/// use consensus_core::NodeId;
///
/// let transactions = cluster.client()?.transactions(NodeId(1));
/// let work = [(NodeId(2), "rent-march -250"), (NodeId(3), "rent-march 250")];
/// let transaction = transactions.commit(work).await?;
/// println!("paid by {transaction}");
/// # Ok(())
/// # }
/// ```
///
/// **Give the work an idempotency key**, here `rent-march`, that every participant stores with its
/// effects and rejects the second time. If a response is lost, the outcome is
/// [unknown](TransactionError::Unknown), and only this key makes it safe to submit the work again.
#[derive(Clone, Debug)]
pub struct Transactions {
    client: Client,
    /// `None` means the current leader of a replicated coordinator.
    coordinator: Option<NodeId>,
    timeout: Duration,
}

/// Why a transaction is not known to be committed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// This attempt had no effect. An earlier attempt at the same work that ended as
    /// [`Unknown`](Self::Unknown) may have committed, or may still be running and hold the locks
    /// that aborted this one. The reason distinguishes these cases if participants give a distinct
    /// reason for duplicate work.
    #[error("transaction {transaction} was aborted: {}", String::from_utf8_lossy(reason))]
    Aborted {
        /// The attempt.
        transaction: Transaction,
        /// The reason given by the participant that rejected its work, or which node timed out.
        reason: Bytes,
    },
    /// The transaction was not started. It needs at least one participant, and participants must be
    /// distinct nodes of the cluster.
    #[error(
        "the transaction was not started: its participants must be distinct nodes of this cluster"
    )]
    Participants,
    /// The transaction was not started. After [`Refusal::Busy`], retry later;
    /// [`Refusal::NotLeader`] names the coordinator.
    #[error("the transaction was not started: {0}")]
    Refused(Refusal),
    /// The transaction was not started because the coordinator was unreachable.
    #[error("the transaction was not started: {0}")]
    Unreachable(CallError),
    /// The transaction may be committed, aborted or still running. Submit the same work again with
    /// the same idempotency key.
    #[error("{0}: submit the same work again, with the same idempotency key")]
    Unknown(CallError),
}

impl TransactionError {
    /// Whether the work may have been committed, or may still be. If false, this attempt definitely
    /// has no effect.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

impl From<CallError> for TransactionError {
    fn from(error: CallError) -> Self {
        match error.is_unknown() {
            true => Self::Unknown(error),
            false => Self::Unreachable(error),
        }
    }
}

impl Client {
    /// Returns a handle for transactions coordinated by the node `coordinator`. Calls time out
    /// after 30 s, unless changed with [`with_timeout`](Transactions::with_timeout).
    ///
    /// Transactions of a replicated coordinator carry the pseudo node ID [`HOSTED`]. Passing it is
    /// equivalent to [`transactions_at_leader`](Self::transactions_at_leader).
    #[must_use]
    pub fn transactions(&self, coordinator: NodeId) -> Transactions {
        Transactions {
            client: self.clone(),
            coordinator: Some(coordinator).filter(|node| *node != HOSTED),
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Like `transactions`, for a replicated coordinator such as that of
    /// `twophase::ReplicatedTwoPhase`. Each call finds the leader, and waits during an election.
    ///
    /// If the leader fails during a transaction, the outcome is
    /// [unknown](TransactionError::Unknown). The next leader either knows the outcome or aborts the
    /// transaction. Submit the same work again with the same idempotency key.
    #[must_use]
    pub fn transactions_at_leader(&self) -> Transactions {
        self.transactions(HOSTED)
    }
}

impl Transactions {
    /// Sets the timeout of each call. It should exceed the duration of a transaction's work:
    /// participants abort slow work by their own timeouts, and report that as the reason.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs each participant's work and commits it atomically. Returns once the outcome is decided.
    /// Participants apply it immediately, or when their databases are available again.
    ///
    /// The transaction is never retried automatically, because only the participants can detect a
    /// duplicate.
    ///
    /// **Cancellation**: dropping the future only stops waiting, as a timeout does. The transaction
    /// continues and may commit. If the client disconnects, for example because its process exits,
    /// the coordinator aborts its undecided transactions.
    ///
    /// # Errors
    /// [`TransactionError`]. Unless it [is unknown](TransactionError::is_unknown), nothing was
    /// committed.
    pub async fn commit<W: Into<Bytes>>(
        &self,
        work: impl IntoIterator<Item = (NodeId, W)>,
    ) -> Result<Transaction, TransactionError> {
        let work = work.into_iter().map(|(node, work)| (node, work.into()));
        let request = Ask::Begin { work: work.collect() };
        match self.send(self.coordinator, &request).await? {
            Answer::Done(encoded_response) => match Told::decode(encoded_response) {
                Ok(Told::Committed { transaction }) => Ok(transaction),
                Ok(Told::Aborted { transaction, reason }) => {
                    Err(TransactionError::Aborted { transaction, reason })
                }
                _ => Err(TransactionError::Unknown(unexpected_response())),
            },
            Answer::Refused(Refusal::Malformed) => Err(TransactionError::Participants),
            Answer::Refused(refusal) => Err(TransactionError::Refused(refusal)),
            Answer::Unknown => {
                Err(TransactionError::Unknown(self.disconnect_error(self.coordinator)))
            }
        }
    }

    /// Waits for the outcome of a transaction that this coordinator started. Returns `None` if the
    /// coordinator has forgotten it, because it was decided long ago or the coordinator has
    /// restarted. In that case, check for its effects once no participant lists it as
    /// [in doubt](Self::in_doubt).
    ///
    /// # Errors
    /// If the coordinator rejects the request or times out.
    pub async fn outcome(&self, transaction: Transaction) -> Result<Option<Outcome>, CallError> {
        let inquiry = Ask::Inquire { transaction };
        match self.query(self.coordinator, &inquiry).await? {
            Told::Committed { .. } => Ok(Some(Outcome::Commit)),
            Told::Aborted { .. } => Ok(Some(Outcome::Abort)),
            Told::Forgotten { .. } => Ok(None),
            _ => Err(unexpected_response()),
        }
    }

    /// Lists the transactions that a participant has prepared without knowing their outcome, each
    /// with the nodes that know or can decide it. An empty node list means that the participant's
    /// database contradicts the outcome, perhaps after a wrong heuristic decision, and an operator
    /// has to [settle](Self::settle) the transaction.
    ///
    /// # Errors
    /// If the participant rejects the request or times out.
    pub async fn in_doubt(
        &self,
        participant: NodeId,
    ) -> Result<Vec<(Transaction, Vec<NodeId>)>, CallError> {
        match self.query(Some(participant), &Ask::ListInDoubt {}).await? {
            Told::InDoubt { transactions } => Ok(transactions),
            _ => Err(unexpected_response()),
        }
    }

    /// Makes a heuristic decision: an operator ends a transaction at this participant only,
    /// regardless of the others.
    ///
    /// If the real outcome differs, the databases are inconsistent. The participant then lists the
    /// transaction as [in doubt](Self::in_doubt) again, with no nodes, until an operator repairs
    /// its database and settles the transaction with the real outcome.
    ///
    /// A decision that resolves an in-doubt transaction is durable at the participant when this
    /// returns. A transaction that has already ended there is left unchanged.
    ///
    /// # Errors
    /// If the participant rejects the request or times out. Retrying with the same outcome is safe.
    #[doc(alias = "heuristic")]
    pub async fn settle(
        &self,
        participant: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), CallError> {
        let request = Ask::DecideByHand { transaction, outcome };
        self.notify(participant, &request).await
    }

    /// Acknowledges that a heuristic decision at this participant was wrong, so that the
    /// `heuristic_damage` metric no longer counts it.
    ///
    /// # Errors
    /// If the participant rejects the request or times out. Retrying is safe.
    pub async fn acknowledge_damage(
        &self,
        participant: NodeId,
        transaction: Transaction,
    ) -> Result<(), CallError> {
        let request = Ask::AcknowledgeDamage { transaction };
        self.notify(participant, &request).await
    }

    async fn notify(&self, participant: NodeId, request: &Ask) -> Result<(), CallError> {
        match self.query(Some(participant), request).await? {
            Told::Heard {} => Ok(()),
            _ => Err(unexpected_response()),
        }
    }

    /// Sends a query or an idempotent request to `node`, or to the leader if `node` is `None`.
    async fn query(&self, node: Option<NodeId>, request: &Ask) -> Result<Told, CallError> {
        match self.send(node, request).await? {
            Answer::Done(encoded_response) => {
                Told::decode(encoded_response).map_err(|_| unexpected_response())
            }
            Answer::Refused(Refusal::Malformed) => Err(CallError::Denied(
                "the node does not support this request: it must run two-phase or three-phase \
                 commit and, if it is a `consensus-node` server, release 0.1.3 or later"
                    .into(),
            )),
            Answer::Refused(refusal) => Err(CallError::Denied(refusal.to_string())),
            Answer::Unknown => Err(self.disconnect_error(node)),
        }
    }

    /// The error for a node that stopped, or stopped coordinating, during a call.
    fn disconnect_error(&self, node: Option<NodeId>) -> CallError {
        // The preferred node is the one that responded last.
        let node = node.or_else(|| self.client.preferred_node());
        node.map_or(CallError::Timeout, CallError::Disconnected)
    }

    async fn send(&self, node: Option<NodeId>, request: &Ask) -> Result<Answer, CallError> {
        let mut body = Vec::new();
        request.encode(&mut body);
        // This service has no sessions. Any client ID works, and any sequence number except 0,
        // which opens a session.
        let (client, sequence) = (ClientId(0), Sequence(1));
        let (body, timeout) = (body.into(), self.timeout);
        match node {
            Some(node) => {
                let call = self.client.call_at(node, client, sequence, body, timeout);
                call.await
            }
            None => self.client.call(client, sequence, body, timeout).await,
        }
    }
}

fn unexpected_response() -> CallError {
    CallError::Denied("unexpected response: does the node run an `ExternalService`?".into())
}
