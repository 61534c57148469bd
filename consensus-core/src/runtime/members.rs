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
const PAUSE: Duration = Duration::from_millis(20);

/// Attempts to transfer leadership to a named node. It or the leader may be briefly busy, but a
/// node that is down never succeeds.
const TRANSFERS: u8 = 5;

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
    pub fn decode<T: Field>(answer: Answer) -> Result<T, Self> {
        let refusal = match answer {
            Answer::Done(result) => return read(result),
            Answer::Unknown => return Err(Self::Unknown),
            Answer::Refused(refusal) => refusal,
        };
        Err(match refusal {
            Refusal::NotLeader(hint) => Self::NotLeader(hint),
            Refusal::ChangePending => Self::ChangePending,
            Refusal::TooFarBehind(node) => Self::NotCaughtUp(node),
            Refusal::Impossible => Self::Impossible,
            Refusal::TransferFailed => Self::TransferFailed,
            other => Self::Refused(other),
        })
    }

    /// Whether the error is transient, so that a later retry at the same node may succeed.
    #[must_use]
    pub const fn is_passing(&self) -> bool {
        matches!(
            self,
            Self::ChangePending
                | Self::NotCaughtUp(_)
                | Self::Refused(Refusal::Busy | Refusal::DiskFull)
        )
    }
}

fn read<T: Field>(result: Bytes) -> Result<T, ManageError> {
    // Encoded by this program, or by a node of the same version.
    T::take(&mut Decoder::new(result)).map_err(|_| ManageError::Unknown)
}

/// Requests to change a group's members or leader. Implemented by a node's own [`Handle`], and by an
/// operator's client over the network.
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
    /// [`Answer::Unknown`] after `within`.
    fn manage(&self, what: Manage, within: Duration) -> impl Future<Output = Answer> + Send;

    /// Applies `changes` atomically, and waits until they are committed and in effect. Returns the
    /// index of the membership entry. Does not retry after a transient rejection.
    ///
    /// # Errors
    /// [`ManageError`].
    fn change_members(
        &self,
        changes: Vec<MemberChange>,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        async move { ManageError::decode(self.manage(Manage::Change(changes), within).await) }
    }

    /// Adds a node that receives the log but does not vote: the first step for every new node. The
    /// node need not be running yet. Retries after transient rejections.
    ///
    /// # Errors
    /// [`ManageError`].
    fn add_learner(
        &self,
        member: Member,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::AddLearner(member), within)
    }

    /// Waits until a learner has caught up, and makes it a voter.
    ///
    /// # Errors
    /// [`ManageError`]; [`ManageError::NotCaughtUp`] when it still lags after `within`.
    fn promote(
        &self,
        node: NodeId,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::Promote(node), within)
    }

    /// Removes a node. A removed leader steps down, and the others elect a new one. Retries after
    /// transient rejections.
    ///
    /// # Errors
    /// [`ManageError`].
    fn remove(
        &self,
        node: NodeId,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        change_with_retries(self, MemberChange::Remove(node), within)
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
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        async move {
            let began = Instant::now();
            match self.remove(member.node, within).await {
                // No longer a member: an earlier attempt has already removed it.
                Ok(_) | Err(ManageError::Impossible) => {}
                Err(error) => return Err(error),
            }
            let left = within.saturating_sub(began.elapsed());
            self.add_learner(member, left).await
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
        within: Duration,
    ) -> impl Future<Output = Result<NodeId, ManageError>> + Send {
        async move {
            // Avoid computing a deadline, because `Duration::MAX` would overflow an `Instant`.
            let asked_at = Instant::now();
            let remaining = move || within.saturating_sub(asked_at.elapsed());
            // Do not retry without a named target: a pending election may still move leadership,
            // and a retry could move it back.
            let mut left = if to.is_some() { TRANSFERS - 1 } else { 0 };
            loop {
                let began = Instant::now();
                let asked = self.manage(Manage::Transfer(to), remaining());
                let led = ManageError::decode(asked.await);
                // A leader accepts no commands during a transfer, so let it serve for as long
                // before the next attempt. Skip an attempt that would not finish in time.
                let took = began.elapsed().max(PAUSE);
                let has_failed = led == Err(ManageError::TransferFailed);
                if !has_failed || left == 0 || 3 * took > remaining() {
                    return led;
                }
                left -= 1;
                sleep(took).await;
            }
        }
    }
}

/// Retries a membership change whose outcome is [unknown](ManageError::Unknown), for example after
/// a leader change. `attempt` receives the time left of `within`, and should use a client that
/// finds the new leader.
///
/// # Errors
/// The first attempt's error, unless a later attempt is conclusive. [`ManageError::Impossible`] may
/// then mean that an earlier attempt succeeded; check the membership.
pub async fn until_known<F: Future<Output = Result<Index, ManageError>>>(
    within: Duration,
    mut attempt: impl FnMut(Duration) -> F,
) -> Result<Index, ManageError> {
    let began = Instant::now();
    let left = move || within.saturating_sub(began.elapsed());
    match attempt(within).await {
        Err(ManageError::Unknown) => {}
        known => return known,
    }
    while PAUSE < left() {
        sleep(PAUSE).await;
        match attempt(left()).await {
            known @ (Ok(_) | Err(ManageError::Impossible)) => return known,
            // No other response reveals the outcome of the first attempt.
            Err(error @ ManageError::Refused(_)) if !error.is_passing() => break,
            Err(_) => {}
        }
    }
    Err(ManageError::Unknown)
}

/// Retries after transient rejections.
async fn change_with_retries<G: Management + ?Sized>(
    group: &G,
    change: MemberChange,
    within: Duration,
) -> Result<Index, ManageError> {
    let began = Instant::now();
    let left = move || within.saturating_sub(began.elapsed());
    let mut rejected = None;
    loop {
        let asked = group.change_members(vec![change.clone()], left());
        match asked.await {
            Err(error) if error.is_passing() && PAUSE < left() => {
                rejected = Some(error);
                sleep(PAUSE).await;
            }
            // There was no time left to find the leader; the leader's last rejection is more useful
            // to the caller.
            Err(ManageError::NotLeader(None)) if rejected.is_some() => {
                return Err(rejected.unwrap_or(ManageError::Unknown));
            }
            ended => return ended,
        }
    }
}

/// Manages the group through the local node, which must be the leader.
impl Management for Handle {
    async fn manage(&self, what: Manage, within: Duration) -> Answer {
        let asked: Reply = Self::manage(self, what);
        timeout(within, asked).await.unwrap_or(Answer::Unknown)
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
        let ended = async |answers: &[Result<Index, ManageError>]| {
            let mut answers = answers.iter().copied();
            let attempt = |_| core::future::ready(answers.next().unwrap_or(Err(NotLeader(None))));
            until_known(Duration::from_secs(1), attempt).await
        };
        let (lost, made) = (Err(Unknown), Ok(Index(7)));
        assert_eq!(ended(&[lost, lost, Err(NotLeader(None)), made]).await, made);
        assert_eq!(ended(&[lost, Err(Impossible)]).await, Err(Impossible));
        assert_eq!(ended(&[lost]).await, lost);
        let denied = Err(ManageError::Refused(Refusal::Unmanaged));
        assert_eq!(ended(&[lost, denied, made]).await, lost);
        let unled = Err(NotLeader(None));
        assert_eq!(ended(&[unled, made]).await, unled);
    }

    /// A group in which a transfer succeeds only after this many failures.
    struct Slow(Mutex<u8>);

    impl Management for Slow {
        async fn manage(&self, what: Manage, _: Duration) -> Answer {
            let mut left = self.0.lock().expect("nobody panics");
            if *left > 0 {
                *left -= 1;
                return Answer::Refused(Refusal::TransferFailed);
            }
            let Manage::Transfer(to) = what else {
                return Answer::Refused(Refusal::Impossible);
            };
            let mut leader = Vec::new();
            to.unwrap_or(NodeId(9)).put(&mut leader);
            Answer::Done(leader.into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_is_offered_to_a_named_node_a_few_times() {
        let within = Duration::from_secs(1);
        let transfer = async |times, to| {
            let group = Slow(Mutex::new(times));
            group.transfer_leadership(to, within).await
        };
        let failed = Err(ManageError::TransferFailed);
        assert_eq!(transfer(3, Some(NodeId(2))).await, Ok(NodeId(2)));
        assert_eq!(transfer(TRANSFERS, Some(NodeId(2))).await, failed);
        assert_eq!(transfer(1, None).await, failed);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_may_take_as_long_as_it_takes() {
        let group = Slow(Mutex::new(1));
        let led = group.transfer_leadership(Some(NodeId(2)), Duration::MAX);
        assert_eq!(led.await, Ok(NodeId(2)));
        let member = Member {
            node: NodeId(2),
            disk: DiskId(7),
            context: Bytes::new(),
        };
        let readmitted = group.readmit(member, Duration::MAX).await;
        assert_eq!(readmitted, Err(ManageError::Impossible));
    }
}
