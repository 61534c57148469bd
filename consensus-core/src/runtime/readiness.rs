//! How a node determines that it has applied everything that its group had committed.
//!
//! 1. It applies an entry of the current leader's epoch. If the protocol appends none on election,
//!    as in Multi-Paxos, the leader appends an empty command here. Every release rejects that
//!    command as malformed, so no state changes.
//! 2. It asks the protocol for the commit index, as for a linearizable read, and applies all
//!    entries up to it. A restarted node may have entries of the leader's epoch and still lack the
//!    latest. If the protocol serves reads only at the leader, followers skip this step.

use super::event_count::lock;
use crate::{
    Index, NodeId, Time, Token,
    contract::replicated_log::{Reason, Request},
    log::Commands,
};
use alloc::vec::Vec;
use core::{mem, task::Waker, time::Duration};
use std::sync::{
    Mutex, OnceLock,
    atomic::{AtomicBool, Ordering::SeqCst},
};
use tokio::sync::oneshot;

/// Time within which a protocol's own first entry of an epoch is usually committed.
const EMPTY_COMMAND_DELAY: Duration = Duration::from_millis(250);
/// Delay before a failed read of the commit index is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The group's commit index at the time of the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Committed {
    Through(Index),
    /// The protocol serves reads only at the leader.
    OnlyLeaderKnows,
}

type CommitIndexRequest = oneshot::Sender<Committed>;

/// Requests for the commit index, queued for the service by any task.
#[derive(Default)]
pub(super) struct CommitIndexRequests {
    asked: Mutex<Asked>,
    is_asked: AtomicBool,
    service: OnceLock<Waker>,
}

#[derive(Default)]
struct Asked {
    waiting: Vec<CommitIndexRequest>,
    has_ended: bool,
}

impl CommitIndexRequests {
    /// Requests the commit index. Returns `None` if the node stops first.
    pub(super) async fn ask(&self) -> Option<Committed> {
        let (question, answer) = oneshot::channel();
        self.put([question]);
        if let Some(service) = self.service.get() {
            service.wake_by_ref();
        }
        answer.await.ok()
    }

    fn put(&self, questions: impl IntoIterator<Item = CommitIndexRequest>) {
        let mut asked = lock(&self.asked);
        if !asked.has_ended {
            // Drop requests whose caller has given up.
            let questions = questions.into_iter().filter(|asked| !asked.is_closed());
            asked.waiting.extend(questions);
            self.is_asked.store(!asked.waiting.is_empty(), SeqCst);
        }
    }

    fn take(&self) -> Vec<CommitIndexRequest> {
        let mut asked = lock(&self.asked);
        self.is_asked.store(false, SeqCst);
        mem::take(&mut asked.waiting)
    }

    /// Registers the service's waker.
    pub(super) fn wakes(&self, service: Waker) {
        // Set once, before the node runs.
        let _ = self.service.set(service);
    }

    /// Fails all pending and future requests, because the node has stopped.
    pub(super) fn end(&self) {
        lock(&self.asked).has_ended = true;
        self.take();
    }
}

/// One replica's state of the readiness check.
#[derive(Default)]
pub(super) struct Readiness {
    /// The reads in flight, each with the requests that wait for it.
    reading: Vec<(Token, Vec<CommitIndexRequest>)>,
    tokens: u64,
    /// When to retry a rejected read.
    again: Option<Time>,
    /// The leader that the protocol named when it last rejected a read.
    referred: Option<NodeId>,
    /// When this leader appends an empty command, unless an entry of its epoch is committed first.
    owes: Option<Time>,
}

impl Readiness {
    /// Handles a leader change. `owes` means that this node leads and has applied no entry of its
    /// epoch.
    pub(super) fn owe(&mut self, now: Time, owes: bool) {
        self.owes = owes.then(|| now + EMPTY_COMMAND_DELAY);
    }

    #[inline]
    pub(super) const fn settle(&mut self) {
        self.owes = None;
    }

    pub(super) fn next_wake(&self, questions: &CommitIndexRequests) -> Option<Time> {
        let is_asked = questions.is_asked.load(SeqCst);
        let asks = is_asked.then(|| self.again.unwrap_or(Time::ZERO));
        [self.owes, asks].into_iter().flatten().min()
    }

    /// Issues the protocol requests that are due.
    pub(super) fn wake(
        &mut self,
        now: Time,
        questions: &CommitIndexRequests,
        requests: &mut Vec<Request>,
    ) {
        if self.owes.take_if(|moment| *moment <= now).is_some() {
            requests.push(Request::Propose {
                token: None,
                commands: Commands::one(&[]),
            });
        }
        if questions.is_asked.load(SeqCst) && self.again.is_none_or(|moment| moment <= now) {
            self.again = None;
            // Count down from the maximum, because the service's own tokens count up from one.
            let token = Token(u64::MAX - self.tokens);
            self.tokens += 1;
            self.reading.push((token, questions.take()));
            requests.push(Request::Read { token });
        }
    }

    fn take(&mut self, token: Token) -> Option<Vec<CommitIndexRequest>> {
        let place = self.reading.iter().position(|(asked, _)| *asked == token)?;
        Some(self.reading.swap_remove(place).1)
    }

    /// Handles a completed read. Returns whether it was a readiness read.
    #[inline]
    pub(super) fn answered(&mut self, token: Token, index: Index) -> bool {
        if self.reading.is_empty() {
            return false;
        }
        let Some(asked) = self.take(token) else {
            return false;
        };
        self.referred = None;
        answer(asked, Committed::Through(index));
        true
    }

    /// Handles a rejected request of `node`. Returns whether it was a readiness read.
    pub(super) fn rejected(
        &mut self,
        (now, node): (Time, NodeId),
        (token, reason): (Token, &Reason),
        questions: &CommitIndexRequests,
    ) -> bool {
        let Some(asked) = self.take(token) else {
            return false;
        };
        let referred = match reason {
            Reason::NotLeader { hint } => hint.filter(|leader| *leader != node),
            // The protocol does not support reads.
            Reason::Impossible => {
                answer(asked, Committed::OnlyLeaderKnows);
                return true;
            }
            _ => None,
        };
        // One redirect may be due to a leader change. Two to the same node mean leader-only reads.
        if referred.is_some() && referred == self.referred {
            answer(asked, Committed::OnlyLeaderKnows);
            return true;
        }
        self.referred = referred;
        self.again = Some(now + RETRY_DELAY);
        questions.put(asked);
        true
    }
}

fn answer(asked: Vec<CommitIndexRequest>, committed: Committed) {
    for question in asked {
        // The caller may have given up.
        let _ = question.send(committed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use oneshot::error::TryRecvError;

    const ME: NodeId = NodeId(1);

    const fn at(ms: u64) -> Time {
        Time::from_nanos(ms * 1_000_000)
    }

    /// The requests issued to the protocol at `now`.
    fn asks(readiness: &mut Readiness, questions: &CommitIndexRequests, now: Time) -> Vec<Request> {
        let mut requests = Vec::new();
        if readiness.next_wake(questions).is_some_and(|due| due <= now) {
            readiness.wake(now, questions, &mut requests);
        }
        requests
    }

    fn reads(readiness: &mut Readiness, questions: &CommitIndexRequests, now: Time) -> Token {
        match asks(readiness, questions, now)[..] {
            [Request::Read { token }] => token,
            ref others => panic!("{others:?}"),
        }
    }

    #[test]
    fn a_question_outlives_a_change_of_leader() {
        let (mut readiness, questions) = (Readiness::default(), CommitIndexRequests::default());
        let (question, mut answer) = oneshot::channel();
        questions.put([question]);
        let mut now = at(1);
        for hint in [Some(NodeId(2)), None, Some(ME), Some(NodeId(3))] {
            let token = reads(&mut readiness, &questions, now);
            let reason = Reason::NotLeader { hint };
            assert!(readiness.rejected((now, ME), (token, &reason), &questions));
            assert_eq!(asks(&mut readiness, &questions, now), [], "not immediately");
            now = now + RETRY_DELAY;
        }
        let token = reads(&mut readiness, &questions, now);
        assert!(!readiness.answered(Token(1), Index(4)), "a client's read");
        assert_eq!(answer.try_recv(), Err(TryRecvError::Empty));
        assert!(readiness.answered(token, Index(5)));
        assert_eq!(answer.try_recv(), Ok(Committed::Through(Index(5))));
        assert_eq!(readiness.next_wake(&questions), None);
    }

    #[test]
    fn a_protocol_that_reads_at_the_leader_only_is_not_asked_for_ever() {
        let (mut readiness, questions) = (Readiness::default(), CommitIndexRequests::default());
        let (question, mut answer) = oneshot::channel();
        questions.put([question]);
        let hint = Some(NodeId(2));
        for now in [at(1), at(1) + RETRY_DELAY] {
            let token = reads(&mut readiness, &questions, now);
            let reason = Reason::NotLeader { hint };
            assert!(readiness.rejected((now, ME), (token, &reason), &questions));
        }
        assert_eq!(answer.try_recv(), Ok(Committed::OnlyLeaderKnows));
    }

    #[test]
    fn nobody_is_asked_for_ever() {
        let (mut readiness, questions) = (Readiness::default(), CommitIndexRequests::default());
        let (question, mut answer) = oneshot::channel();
        questions.put([question]);
        let token = reads(&mut readiness, &questions, at(1));
        assert!(readiness.rejected((at(1), ME), (token, &Reason::Impossible), &questions));
        assert_eq!(
            answer.try_recv(),
            Ok(Committed::OnlyLeaderKnows),
            "it reads nothing"
        );

        let (question, given_up) = oneshot::channel();
        questions.put([question]);
        let token = reads(&mut readiness, &questions, at(2));
        drop(given_up);
        let reason = Reason::NotLeader { hint: None };
        assert!(readiness.rejected((at(2), ME), (token, &reason), &questions));
        assert_eq!(readiness.next_wake(&questions), None);
    }

    #[test]
    fn a_leader_without_an_entry_of_its_own_appends_one_once() {
        let (mut readiness, questions) = (Readiness::default(), CommitIndexRequests::default());
        readiness.owe(at(1), true);
        assert_eq!(asks(&mut readiness, &questions, at(2)), []);
        let appended = asks(&mut readiness, &questions, at(1) + EMPTY_COMMAND_DELAY);
        let expected = Request::Propose {
            token: None,
            commands: Commands::one(&[]),
        };
        assert_eq!(appended, vec![expected]);
        assert_eq!(readiness.next_wake(&questions), None);
    }

    #[test]
    fn nobody_waits_for_a_node_that_has_ended() {
        let questions = CommitIndexRequests::default();
        let [mut before, mut after] = [false, true].map(|has_ended| {
            if has_ended {
                questions.end();
            }
            let (question, answer) = oneshot::channel();
            questions.put([question]);
            answer
        });
        for answer in [&mut before, &mut after] {
            assert_eq!(answer.try_recv(), Err(TryRecvError::Closed));
        }
    }
}
