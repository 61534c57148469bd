//! The operator's API for membership changes and leadership transfer.

use super::handle::{Handle, Reply};
use crate::{
    Decoder, Field, Index, NodeId,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, Manage, Refusal},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;
use core::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Delay between retries after a transient rejection.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Attempts to transfer leadership to a named node. It or the leader may be briefly busy, but a
/// node that is down never succeeds.
const TRANSFER_ATTEMPTS_MAX: u8 = 5;

/// Why a membership change or leadership transfer failed, or has an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManageError {
    /// Not executed: this node is not the leader. Retry at the leader.
    #[error("this node is not the leader; {}", .0.map_or("the leader is not known".into(), |n| alloc::format!("node {n} is")))]
    NotLeader(Option<NodeId>),
    /// Not executed: another change is pending, or the leader has not yet committed an entry of its
    /// own epoch. Retry.
    #[error("another change is in progress; retry when it has completed")]
    ChangePending,
    /// Not executed: a lagging node would stall the group. Retry.
    #[error("node {0} does not answer, or has not caught up yet; ask again")]
    NotCaughtUp(NodeId),
    /// Not executed, and a retry will not help: for example removing the last voter, promoting a
    /// non-member, or adding a member twice.
    #[error("the change is not valid for the current membership")]
    Impossible,
    /// The old leader still leads, or a third node was elected.
    #[error("the leadership transfer failed; the group keeps serving")]
    TransferFailed,
    /// Not executed, for a reason unrelated to membership.
    #[error("rejected: {0}")]
    Refused(Refusal),
    /// The request timed out, or leadership was lost. It may have taken effect, or still may. Check
    /// the membership before retrying.
    #[error("no response in time; the request may have taken effect, or still may")]
    Unknown,
}

impl ManageError {
    /// Decodes the result from a response of [`Management::manage`].
    ///
    /// # Errors
    /// Every response other than [`Answer::Done`].
    pub fn decode<T: Field>(response: Answer) -> Result<T, Self> {
        let refusal = match response {
            Answer::Done(result) => return decode_result(result),
            Answer::Unknown => return Err(Self::Unknown),
            Answer::Refused(refusal) => refusal,
        };
        Err(match refusal {
            Refusal::NotLeader(leader_hint) => Self::NotLeader(leader_hint),
            Refusal::ChangePending => Self::ChangePending,
            Refusal::TooFarBehind(node) => Self::NotCaughtUp(node),
            Refusal::Impossible => Self::Impossible,
            Refusal::TransferFailed => Self::TransferFailed,
            other => Self::Refused(other),
        })
    }

    /// Whether the error is transient, so that a later retry at the same node may succeed.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::ChangePending
                | Self::NotCaughtUp(_)
                | Self::Refused(Refusal::Busy | Refusal::DiskFull)
        )
    }
}

fn decode_result<T: Field>(result: Bytes) -> Result<T, ManageError> {
    // Encoded by this program, or by a node of the same version.
    T::take(&mut Decoder::new(result)).map_err(|_| ManageError::Unknown)
}

/// Requests to change a group's members or leader. Implemented by a node's own [`Handle`], and by an
/// operator's client over the network.
///
/// **With `net-quic`, change members with `Client::ensure`**, which combines these steps and can be
/// repeated after an error.
///
/// A new node is added as a learner, catches up, and is promoted; an old one is removed:
///
/// ```
/// use consensus_core::{NodeId, contract::replicated_log::Member, runtime::{ManageError, Management}};
/// use core::time::Duration;
///
/// async fn replace(group: &impl Management, with: Member, old: NodeId) -> Result<(), ManageError> {
///     let (new, timeout) = (with.node, Duration::from_secs(60));
///     group.add_learner(with, timeout).await?;
///     group.promote(new, timeout).await?;
///     group.remove(old, timeout).await?;
///     Ok(())
/// }
/// ```
pub trait Management: Sync {
    /// Sends one request, without retries. Pass the response to [`ManageError::decode`]. Returns
    /// [`Answer::Unknown`] after `time_limit`.
    fn manage(&self, request: Manage, time_limit: Duration) -> impl Future<Output = Answer> + Send;

    /// Applies `changes` atomically, and waits until they are committed and in effect. Returns the
    /// index of the membership entry. Does not retry after a transient rejection.
    ///
    /// # Errors
    /// [`ManageError`].
    fn change_members(
        &self,
        changes: Vec<MemberChange>,
        time_limit: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        async move { ManageError::decode(self.manage(Manage::Change(changes), time_limit).await) }
    }

    /// Adds a node that receives the log but does not vote: the first step for every new node. The
    /// node need not be running yet. Retries after transient rejections.
    ///
    /// # Errors
    /// [`ManageError`].
    fn add_learner(
        &self,
        member: Member,
        time_limit: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::AddLearner(member), time_limit)
    }

    /// Waits until a learner has caught up, and makes it a voter.
    ///
    /// # Errors
    /// [`ManageError`]; [`ManageError::NotCaughtUp`] when it still lags after `time_limit`.
    fn promote(
        &self,
        node: NodeId,
        time_limit: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::Promote(node), time_limit)
    }

    /// Removes a node. A removed leader steps down, and the others elect a new one. Retries after
    /// transient rejections.
    ///
    /// # Errors
    /// [`ManageError`].
    fn remove(
        &self,
        node: NodeId,
        time_limit: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::Remove(node), time_limit)
    }

    /// Readmits a member whose disk is lost or damaged, with a newly formatted disk: removes it, then
    /// adds it as a learner. **Only after this has returned may the node start**; then
    /// [`promote`](Self::promote) it.
    ///
    /// # Errors
    /// [`ManageError`]. After [`ManageError::Unknown`] it may be removed and not added again; repeat the call.
    fn readmit(
        &self,
        member: Member,
        time_limit: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        async move {
            let started_at = Instant::now();
            match self.remove(member.node, time_limit).await {
                // No longer a member: an earlier attempt has already removed it.
                Ok(_) | Err(ManageError::Impossible) => {}
                Err(error) => return Err(error),
            }
            let time_left = time_limit.saturating_sub(started_at.elapsed());
            self.add_learner(member, time_left).await
        }
    }

    /// Transfers leadership to the voter `to`, or else to the most up-to-date one, and waits until
    /// it leads. Returns the new leader. A transfer to a named node is retried a few times.
    ///
    /// # Errors
    /// [`ManageError`].
    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        time_limit: Duration,
    ) -> impl Future<Output = Result<NodeId, ManageError>> + Send {
        async move {
            // Avoid computing a deadline, because `Duration::MAX` would overflow an `Instant`.
            let requested_at = Instant::now();
            let time_left = move || time_limit.saturating_sub(requested_at.elapsed());
            // Do not retry without a named target: a pending election may still move leadership,
            // and a retry could move it back.
            let mut retries_left = if to.is_some() { TRANSFER_ATTEMPTS_MAX - 1 } else { 0 };
            let mut is_outcome_unknown = false;
            loop {
                let started_at = Instant::now();
                let reply = self.manage(Manage::Transfer(to), time_left());
                let result = ManageError::decode(reply.await);
                // A leader accepts no commands during a transfer, so let it serve for as long
                // before the next attempt. Skip an attempt that would not finish in time.
                let attempt_duration = started_at.elapsed().max(RETRY_DELAY);
                // After a lost response, the next attempt succeeds at once if the target leads.
                let may_retry =
                    matches!(result, Err(ManageError::TransferFailed | ManageError::Unknown));
                is_outcome_unknown |= result == Err(ManageError::Unknown);
                if !may_retry || retries_left == 0 || 3 * attempt_duration > time_left() {
                    // The rejection of a later attempt says nothing about the earlier one.
                    return result.map_err(|error| {
                        if is_outcome_unknown { ManageError::Unknown } else { error }
                    });
                }
                retries_left -= 1;
                sleep(attempt_duration).await;
            }
        }
    }
}

/// Retries a membership change whose outcome is [unknown](ManageError::Unknown), for example after
/// a leader change. `attempt_change` receives the time left of `time_limit`, and should use a client that
/// finds the new leader.
///
/// # Errors
/// The first attempt's error, unless a later attempt is conclusive. [`ManageError::Impossible`] may
/// then mean that an earlier attempt succeeded; check the membership.
pub async fn until_known<F: Future<Output = Result<Index, ManageError>>>(
    time_limit: Duration,
    mut attempt_change: impl FnMut(Duration) -> F,
) -> Result<Index, ManageError> {
    let started_at = Instant::now();
    let time_left = move || time_limit.saturating_sub(started_at.elapsed());
    match attempt_change(time_limit).await {
        Err(ManageError::Unknown) => {}
        result => return result,
    }
    while RETRY_DELAY < time_left() {
        sleep(RETRY_DELAY).await;
        match attempt_change(time_left()).await {
            result @ (Ok(_) | Err(ManageError::Impossible)) => return result,
            // No other response reveals the outcome of the first attempt.
            Err(error @ ManageError::Refused(_)) if !error.is_transient() => break,
            Err(_) => {}
        }
    }
    Err(ManageError::Unknown)
}

/// Retries after transient rejections.
async fn change_with_retries<G: Management + ?Sized>(
    group: &G,
    change: MemberChange,
    time_limit: Duration,
) -> Result<Index, ManageError> {
    let started_at = Instant::now();
    let time_left = move || time_limit.saturating_sub(started_at.elapsed());
    let mut last_rejection = None;
    loop {
        let reply = group.change_members(vec![change.clone()], time_left());
        match reply.await {
            Err(error) if error.is_transient() && RETRY_DELAY < time_left() => {
                last_rejection = Some(error);
                sleep(RETRY_DELAY).await;
            }
            // There was no time left to find the leader; the leader's last rejection is more useful
            // to the caller.
            Err(ManageError::NotLeader(None)) if last_rejection.is_some() => {
                return Err(last_rejection.unwrap_or(ManageError::Unknown));
            }
            result => return result,
        }
    }
}

/// Manages the group through the local node, which must be the leader.
impl Management for Handle {
    async fn manage(&self, request: Manage, time_limit: Duration) -> Answer {
        let reply: Reply = Self::manage(self, request);
        timeout(time_limit, reply).await.unwrap_or(Answer::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DiskId;
    use std::sync::Mutex;

    /// Regression: `node --rejoin` gave up at an election, after it had moved the old directory
    /// aside.
    #[tokio::test(start_paused = true)]
    async fn a_change_whose_response_is_lost_is_retried() {
        use ManageError::{Impossible, NotLeader, Unknown};
        let final_result = async |results: &[Result<Index, ManageError>]| {
            let mut results = results.iter().copied();
            let attempt_change =
                |_| core::future::ready(results.next().unwrap_or(Err(NotLeader(None))));
            until_known(Duration::from_secs(1), attempt_change).await
        };
        let (lost_response, success) = (Err(Unknown), Ok(Index(7)));
        assert_eq!(
            final_result(&[lost_response, lost_response, Err(NotLeader(None)), success]).await,
            success
        );
        assert_eq!(final_result(&[lost_response, Err(Impossible)]).await, Err(Impossible));
        assert_eq!(final_result(&[lost_response]).await, lost_response);
        let rejection = Err(ManageError::Refused(Refusal::Unmanaged));
        assert_eq!(final_result(&[lost_response, rejection, success]).await, lost_response);
        let no_leader = Err(NotLeader(None));
        assert_eq!(final_result(&[no_leader, success]).await, no_leader);
    }

    /// A group in which a transfer succeeds only after this many failures.
    struct FlakyGroup(Mutex<u8>);

    impl Management for FlakyGroup {
        async fn manage(&self, request: Manage, _: Duration) -> Answer {
            let mut failures_left = self.0.lock().expect("nobody panics");
            if *failures_left > 0 {
                *failures_left -= 1;
                return Answer::Refused(Refusal::TransferFailed);
            }
            let Manage::Transfer(to) = request else {
                return Answer::Refused(Refusal::Impossible);
            };
            let mut encoded_leader = Vec::new();
            to.unwrap_or(NodeId(9)).put(&mut encoded_leader);
            Answer::Done(encoded_leader.into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_to_a_named_node_is_retried_a_limited_number_of_times() {
        let time_limit = Duration::from_secs(1);
        let transfer = async |failure_count, to| {
            let group = FlakyGroup(Mutex::new(failure_count));
            group.transfer_leadership(to, time_limit).await
        };
        let transfer_failure = Err(ManageError::TransferFailed);
        assert_eq!(transfer(3, Some(NodeId(2))).await, Ok(NodeId(2)));
        assert_eq!(transfer(TRANSFER_ATTEMPTS_MAX, Some(NodeId(2))).await, transfer_failure);
        assert_eq!(transfer(1, None).await, transfer_failure);
    }

    #[tokio::test(start_paused = true)]
    async fn the_maximum_timeout_does_not_overflow() {
        let group = FlakyGroup(Mutex::new(1));
        let result = group.transfer_leadership(Some(NodeId(2)), Duration::MAX);
        assert_eq!(result.await, Ok(NodeId(2)));
        let member = Member { node: NodeId(2), disk: DiskId(7), context: Bytes::new() };
        let readmit_result = group.readmit(member, Duration::MAX).await;
        assert_eq!(readmit_result, Err(ManageError::Impossible));
    }
}
