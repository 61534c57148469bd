//! Membership changes and leadership transfer, as an operator's program requests them from the leader.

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

/// Between two attempts to do what is refused for now.
const PAUSE: Duration = Duration::from_millis(20);

/// So often a named node is offered leadership: it or the leader may be busy for a moment. One that is down never leads.
const TRANSFERS: u8 = 5;

/// Why members or leader were not changed, or may not have been.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManageError {
    /// Certainly not done: another node leads. Ask there.
    #[error("this node does not lead; {}", .0.map_or("the leader is not known".into(), |n| alloc::format!("node {n} does")))]
    NotLeader(Option<NodeId>),
    /// Certainly not done: another change is under way, or the leader has committed nothing of its own
    /// yet. Ask again.
    #[error("another change is under way; ask again when it is through")]
    ChangePending,
    /// Certainly not done: a learner that is behind would stall the others. Ask again.
    #[error("node {0} does not answer, or has not caught up yet; ask again")]
    NotCaughtUp(NodeId),
    /// Certainly not done, and never will be: the last voter removed, a node promoted that is no
    /// member, a member added twice.
    #[error("the group cannot be changed like that")]
    Impossible,
    /// The leader leads on, or a third node leads now.
    #[error("leadership was not handed over; service goes on")]
    TransferFailed,
    /// Certainly not done, for a reason that has nothing to do with members.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// Done, or not, or perhaps later: time ran out, or leadership was lost meanwhile. Check the
    /// membership before asking again.
    #[error("no answer in time; it may have been done, or may be yet")]
    Unknown,
}

impl ManageError {
    /// What an answer to [`Management::manage`] means: what was done, decoded.
    ///
    /// # Errors
    /// Every answer but *done*.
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

    /// Whether asking the same node again later may help.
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
    // Encoded by this very program or a node of the same version.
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
    /// Asks once; the answer is for [`ManageError::decode`]. *Unknown* after `within`.
    fn manage(&self, what: Manage, within: Duration) -> impl Future<Output = Answer> + Send;

    /// Changes the membership, all at once, and waits until that is committed and in force. Returns
    /// the log entry that holds the change. A change that is refused for now is not retried.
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

    /// Adds a node that receives the log and does not vote: the first step for every new node. It
    /// need not run yet. Retries while that is refused for now.
    ///
    /// # Errors
    /// [`ManageError`].
    fn add_learner(
        &self,
        member: Member,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        patiently(self, MemberChange::AddLearner(member), within)
    }

    /// Lets a learner vote as soon as it has caught up, for which this waits.
    ///
    /// # Errors
    /// [`ManageError`]; [`ManageError::NotCaughtUp`] when it still lags after `within`.
    fn promote(
        &self,
        node: NodeId,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        patiently(self, MemberChange::Promote(node), within)
    }

    /// Removes a node, the leader included: it then steps down, and the others elect another.
    /// Retries while that is refused for now.
    ///
    /// # Errors
    /// [`ManageError`].
    fn remove(
        &self,
        node: NodeId,
        within: Duration,
    ) -> impl Future<Output = Result<Index, ManageError>> + Send {
        patiently(self, MemberChange::Remove(node), within)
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
                // It is no member any more: an earlier attempt got so far.
                Ok(_) | Err(ManageError::Impossible) => {}
                Err(error) => return Err(error),
            }
            let left = within.saturating_sub(began.elapsed());
            self.add_learner(member, left).await
        }
    }

    /// Hands leadership to a voter, or to the most advanced one, and waits until it leads. Returns the node that leads.
    /// A named node that is not elected at once is asked again a few times.
    ///
    /// # Errors
    /// [`ManageError`].
    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        within: Duration,
    ) -> impl Future<Output = Result<NodeId, ManageError>> + Send {
        async move {
            // No deadline: `Duration::MAX` from now on is later than any instant.
            let asked_at = Instant::now();
            let remaining = move || within.saturating_sub(asked_at.elapsed());
            // Where anybody may lead, an election under way may move it yet, and another attempt would bring it back.
            let mut left = if to.is_some() { TRANSFERS - 1 } else { 0 };
            loop {
                let began = Instant::now();
                let asked = self.manage(Manage::Transfer(to), remaining());
                let led = ManageError::decode(asked.await);
                // A leader takes no commands while it hands over: it serves for as long before the next attempt. That one
                // is not begun when it would be cut off.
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

/// Repeats a change of members whose outcome is [unknown](ManageError::Unknown), as it is when another node is elected meanwhile.
/// `attempt` gets the time that is left of `within`, and should ask a client that finds the next leader.
///
/// # Errors
/// That of the first attempt, unless a later one tells more. [`ManageError::Impossible`] may then mean that an earlier attempt has
/// made the change: only the members tell.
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
            // No other answer tells what has become of the first attempt.
            Err(error @ ManageError::Refused(_)) if !error.is_passing() => break,
            Err(_) => {}
        }
    }
    Err(ManageError::Unknown)
}

/// Retries while the request is refused for now.
async fn patiently<G: Management + ?Sized>(
    group: &G,
    change: MemberChange,
    within: Duration,
) -> Result<Index, ManageError> {
    let began = Instant::now();
    let left = move || within.saturating_sub(began.elapsed());
    let mut refused = None;
    loop {
        let asked = group.change_members(vec![change.clone()], left());
        match asked.await {
            Err(error) if error.is_passing() && PAUSE < left() => {
                refused = Some(error);
                sleep(PAUSE).await;
            }
            // There was no time left to find the leader; the leader's last refusal is more useful to the caller.
            Err(ManageError::NotLeader(None)) if refused.is_some() => {
                return Err(refused.unwrap_or(ManageError::Unknown));
            }
            ended => return ended,
        }
    }
}

/// At the node itself: refused unless it leads.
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

    /// `node --rejoin` once gave up at an election, after it had moved the old folder aside.
    #[tokio::test(start_paused = true)]
    async fn a_change_whose_answer_is_lost_is_made_again() {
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

    /// A group in which a node is elected only when it has been asked so often.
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
