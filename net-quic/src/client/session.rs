//! Sessions: calls that are retried until there is a response, and executed at most once.

use crate::client::Client;
use crate::client::route::{LeaderRequest, ResendPolicy, RouteTimeouts};
use crate::error::CallError;
use crate::random;
use crate::transport::deadline;
use bytes::Bytes;
use consensus_core::{
    ClientId, Sequence,
    platform::NodeBug,
    service::{Answer, Refusal, atomic_commit::REMEMBERS_NO_CALLS},
};
use rand::RngExt as _;
use std::{io, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Timeout of one attempt, after which another node is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);
/// What a link of 1 Mbit/s carries in that time. A larger command gets longer, because a second node
/// would send it to the same peers again, and so delay both attempts.
const ATTEMPT_BYTES: usize = 87_500;
/// Minimum attempt timeout in latencies of a recent call. A node keeps its queue below a third of the timeout.
const ATTEMPT_LATENCIES: u32 = 8;
/// Minimum attempt timeout in round trips. Covers client to leader, leader to followers, and their
/// disks.
const ATTEMPT_ROUND_TRIPS: u32 = 8;
/// Pause between attempts, to avoid a tight loop against a node that is down.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum backoff while nodes report that they are busy. Fast retries would add to their load.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The client ID of queries, which need no session.
const QUERY_CLIENT: ClientId = ClientId(0);

/// A session with a replicated state machine. Each call is executed at most once, no matter how
/// often or at which nodes it is retried. Calls are sequential; for concurrent calls see
/// [`SessionPool`](crate::SessionPool).
///
/// Paxos registers and the plain two-phase and three-phase commit services do not deduplicate
/// calls. With them, a session never retries a call that may have been executed: the call fails
/// with [`SessionError::Unknown`], and [`repeat`](Self::repeat) is rejected. If its node falls
/// silent and another can serve, the call fails without waiting for its timeout.
#[derive(Debug)]
pub struct Session {
    client: Client,
    id: ClientId,
    next_sequence: u64,
    /// No call has been made since the session was opened or taken from a pool.
    pub(crate) is_new: bool,
    attempt_timeout: Option<Duration>,
    /// The group has expired the session and will execute no more of its calls.
    pub(crate) has_expired: bool,
    /// The last call may have been executed without confirmation, or was executed by a service that
    /// does not deduplicate.
    pub(crate) outcome_unknown: bool,
    /// Whether the service deduplicates retried calls.
    deduplicates: bool,
    /// How long a call is retried before the session gives up.
    #[doc(alias = "timeout")]
    pub patience: Duration,
}

/// Timeouts for a session's calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SessionOptions {
    /// Total timeout of a call, including retries. Also bounds the wait for the group when the
    /// session is opened.
    pub timeout: Duration,
    /// How long to wait for one node before retrying elsewhere; at least eight round trips. It
    /// doubles after each attempt without a response, and ends early when another node reports a
    /// new leader.
    ///
    /// With `None`, the default, a call keeps its place in the queue of an elected leader, or of a node
    /// that serves other calls, for all of its timeout. Otherwise the wait is eight recent latencies,
    /// and at least 700 ms plus the time that a large command takes at 1 Mbit/s.
    pub attempt: Option<Duration>,
}

impl SessionOptions {
    /// Default options with the given total timeout.
    #[must_use]
    pub const fn new(timeout: Duration) -> Self {
        Self { timeout, attempt: None }
    }

    /// Sets the timeout of one attempt.
    #[must_use]
    pub const fn with_attempt(mut self, attempt_timeout: Duration) -> Self {
        self.attempt = Some(attempt_timeout);
        self
    }
}

/// Why a call has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The call was definitely not executed, except with [`Refusal::SessionExpired`], where it may
    /// have been. [`Refusal::Busy`] and [`Refusal::NotLeader`] are returned only if they persisted
    /// for all of [`Session::patience`].
    #[error("refused: {0}")]
    Refused(Refusal),
    /// No node reported the outcome in time. The call may have been executed, or may still be.
    /// [`Session::repeat`] retries without executing it twice. If the service does not
    /// deduplicate, the retry is rejected: check for the call's
    /// effects before making it again, in this or another session.
    #[error(
        "no node reported the outcome in time: a query can be sent again; retry a command with \
         `Session::repeat` if the service deduplicates calls, and otherwise check for its effects \
         first"
    )]
    Unknown,
    /// The call was executed, but its result exceeds the response size limit. It is not retried,
    /// because the result would be just as large. Request less data per call.
    #[error(
        "the request was executed, but its result of {size} bytes exceeds the limit of {limit}: \
         ask for less at a time"
    )]
    AnswerTooLong {
        /// Size of the response in bytes.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The call was definitely not executed: the leader was unreachable, or no node would accept
    /// such a call.
    #[error("the request could not be sent: {0}")]
    Unreachable(CallError),
    /// The system's random number generator failed.
    #[error("the operating system failed: {0}")]
    System(#[from] io::Error),
}

impl SessionError {
    /// Whether the command may have been executed, or may still be. If false, it definitely was
    /// not, and can safely be sent again.
    ///
    /// ```
    /// use consensus_core::service::Refusal;
    /// use net_quic::SessionError;
    ///
    /// assert!(SessionError::Unknown.is_unknown());
    /// assert!(!SessionError::Refused(Refusal::Busy).is_unknown());
    /// // The only rejection after which the outcome is unknown:
    /// assert!(SessionError::Refused(Refusal::SessionExpired).is_unknown());
    /// ```
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(
            self,
            Self::Unknown | Self::AnswerTooLong { .. } | Self::Refused(Refusal::SessionExpired)
        )
    }
}

impl Client {
    /// Opens a session: waits for the group to be ready, up to `timeout`.
    ///
    /// # Errors
    /// [`SessionError`].
    pub async fn session(&self, timeout: Duration) -> Result<Session, SessionError> {
        self.session_with(SessionOptions::new(timeout)).await
    }

    /// Like `session`, with explicit options.
    ///
    /// # Errors
    /// [`SessionError`].
    pub async fn session_with(&self, options: SessionOptions) -> Result<Session, SessionError> {
        let id = ClientId(u128::from_le_bytes(random::bytes()?));
        let mut session = Session::unopened(self, id, options);
        let deadline = deadline::from_now(options.timeout);
        let mut outcome_unknown = false;
        let request = LeaderRequest::Call(id, Sequence(0), Bytes::new());
        let open_call = session.send_with_retries(&request, deadline, &mut outcome_unknown);
        session.deduplicates =
            open_call.await? != REMEMBERS_NO_CALLS || NodeBug::RepeatedCall.is_planted();
        Ok(session)
    }

    /// Sends a query to the leader. A query is a body for which the service's `is_read` is true. As
    /// in a session, the result reflects every write acknowledged before the call. No session is
    /// needed, so this works even while most disks are full and none can be opened.
    ///
    /// The query is retried until there is a response, up to `timeout`. Do not pass a command: a
    /// replicated log rejects it, and other services could execute it twice.
    ///
    /// # Errors
    /// [`SessionError`]. After [`SessionError::Unknown`], no node responded in time and the query
    /// can be sent again.
    pub async fn read(
        &self,
        query: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, SessionError> {
        self.read_with(query.into(), SessionOptions::new(timeout)).await
    }

    /// Why a call has run out of time before it could be sent, as while its session was being opened.
    pub(super) fn unsent_call_error(&self) -> SessionError {
        let connection = self.leader.node().and_then(|leader| self.connection(leader));
        let has_leader = connection.is_some_and(|connection| !connection.liveness.is_silent());
        SessionError::Refused(if has_leader { Refusal::Busy } else { Refusal::NotLeader(None) })
    }

    pub(crate) async fn read_with(
        &self,
        query: Bytes,
        options: SessionOptions,
    ) -> Result<Bytes, SessionError> {
        let session = Session::unopened(self, QUERY_CLIENT, options);
        let deadline = deadline::from_now(options.timeout);
        let mut outcome_unknown = false;
        // Any sequence number except 0, which opens a session.
        let request = LeaderRequest::Call(QUERY_CLIENT, Sequence(1), query);
        session.send_with_retries(&request, deadline, &mut outcome_unknown).await
    }
}

impl Session {
    fn unopened(client: &Client, id: ClientId, options: SessionOptions) -> Self {
        Self {
            client: client.clone(),
            id,
            next_sequence: 1,
            is_new: true,
            attempt_timeout: options.attempt,
            has_expired: false,
            outcome_unknown: false,
            deduplicates: true,
            patience: options.timeout,
        }
    }

    /// Sends a command, and retries until there is a response or `patience` runs out.
    ///
    /// Dropping the future abandons the call, but it may still be executed: resume it with
    /// [`repeat`](Self::repeat). Another `call` with the same body is a new command.
    ///
    /// # Errors
    /// [`SessionError`].
    pub fn call(
        &mut self,
        body: impl Into<Bytes>,
    ) -> impl Future<Output = Result<Bytes, SessionError>> + Send {
        let allocates_late = NodeBug::LateSequence.is_planted();
        if !allocates_late {
            self.allocate_sequence();
        }
        let body = body.into();
        async move {
            if allocates_late {
                self.allocate_sequence();
            }
            let deadline = deadline::from_now(self.patience);
            self.execute(body, deadline).await
        }
    }

    /// Allocates the next sequence number. This must happen outside the call's future, which may be
    /// dropped before it is polled: `repeat` would then return the previous call's result.
    pub(crate) const fn allocate_sequence(&mut self) {
        self.next_sequence += 1;
        self.is_new = false;
        self.outcome_unknown = false;
    }

    /// Retries the last call; `body` must be the same. Returns the stored result if the call was
    /// already executed, and executes it otherwise.
    ///
    /// # Errors
    /// [`SessionError`]. Also [`Refusal::SessionExpired`] if the service does not deduplicate and
    /// the call may have been executed.
    pub async fn repeat(&mut self, body: impl Into<Bytes>) -> Result<Bytes, SessionError> {
        if self.is_new {
            // The last call belonged to another user of the pool, or there was none.
            self.allocate_sequence();
        }
        let deadline = deadline::from_now(self.patience);
        self.execute(body.into(), deadline).await
    }

    /// Sends the call whose sequence number was last [allocated](Self::allocate_sequence).
    pub(crate) async fn execute(
        &mut self,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, SessionError> {
        // Mark the outcome as unknown up front, in case this future is dropped.
        let mut outcome_unknown = std::mem::replace(&mut self.outcome_unknown, true);
        if outcome_unknown && !self.deduplicates {
            // Not `Unknown`, because callers respond to that by retrying.
            return Err(SessionError::Refused(Refusal::SessionExpired));
        }
        let request = LeaderRequest::Call(self.id, Sequence(self.next_sequence - 1), body);
        let result = self.send_with_retries(&request, deadline, &mut outcome_unknown).await;
        let is_done = matches!(result, Ok(_) | Err(SessionError::AnswerTooLong { .. }));
        self.outcome_unknown = outcome_unknown || (is_done && !self.deduplicates);
        self.has_expired |= matches!(result, Err(SessionError::Refused(Refusal::SessionExpired)));
        result
    }

    /// Sends a request, with retries. Sets `outcome_unknown` if an attempt may have been executed
    /// without confirmation.
    async fn send_with_retries(
        &self,
        request: &LeaderRequest,
        deadline: Instant,
        outcome_unknown: &mut bool,
    ) -> Result<Bytes, SessionError> {
        let mut last_error = None;
        let (mut backoff, mut timeout_multiplier) = (RETRY_DELAY, 1);
        // Set while nodes reject the command itself, so that retrying cannot reveal its outcome.
        let mut is_permanently_rejected = false;
        loop {
            let started_at = Instant::now();
            let time_remaining = deadline.saturating_duration_since(started_at);
            if time_remaining.is_zero() {
                return Err(match (*outcome_unknown, is_permanently_rejected) {
                    // After `Unknown` the caller would retry forever. `SessionExpired` also says
                    // that the call may have been executed.
                    (true, true) => SessionError::Refused(Refusal::SessionExpired),
                    (true, false) => SessionError::Unknown,
                    (false, _) => last_error.unwrap_or_else(|| self.client.unsent_call_error()),
                });
            }
            if *outcome_unknown && !self.deduplicates {
                return Err(SessionError::Unknown);
            }
            let attempt_timeout = self.attempt_timeout.unwrap_or_else(|| {
                // The connection's watcher ends the attempt as soon as another node leads.
                if self.client.receives_leader_updates() {
                    return Duration::MAX;
                }
                // A slow or overloaded node has not failed, and another attempt would add to its load.
                let latency = self.client.latency_without_overload();
                latency
                    .map_or(Duration::MAX, |latency| latency * ATTEMPT_LATENCIES)
                    .max(ATTEMPT_TIMEOUT * (1 + request.body_bytes() / ATTEMPT_BYTES) as u32)
            });
            let timeout = if !self.deduplicates || time_remaining <= attempt_timeout {
                // This is the last attempt. Reading the round-trip time would lock the connection.
                time_remaining
            } else {
                let round_trip_allowance = self.client.round_trip() * ATTEMPT_ROUND_TRIPS;
                time_remaining.min(
                    attempt_timeout.max(round_trip_allowance).saturating_mul(timeout_multiplier),
                )
            };
            let policy = match self.id {
                QUERY_CLIENT => ResendPolicy::Query,
                _ if self.deduplicates => ResendPolicy::Once,
                _ => ResendPolicy::Never,
            };
            let serving = if self.attempt_timeout.is_some() { timeout } else { time_remaining };
            let timeouts = RouteTimeouts { started_at, silent: timeout, serving };
            let response = self.client.route(timeouts, request, policy).await;
            let mut retry_delay = RETRY_DELAY;
            // Add jitter, so that clients that were rejected together do not retry together.
            let mut next_backoff = || {
                let jittered_backoff = backoff.mul_f64(random::generator().random_range(0.5..1.0));
                backoff = (backoff * 2).min(RETRY_DELAY_MAX);
                jittered_backoff
            };
            match response {
                Ok(Answer::Done(result)) => return Ok(result),
                Ok(Answer::Refused(refusal)) if is_transient(refusal) => {
                    last_error = Some(SessionError::Refused(refusal));
                    if matches!(refusal, Refusal::Busy | Refusal::DiskFull) {
                        // A node that has held the call is overloaded, and an early retry would only
                        // send the command again.
                        let time_left = deadline.saturating_duration_since(Instant::now());
                        let held_for =
                            time_remaining.saturating_sub(time_left).min(RETRY_DELAY_MAX);
                        retry_delay = next_backoff().max(held_for);
                        // An attempt that ends at the deadline would make the outcome unknown.
                        if time_left < retry_delay + held_for.max(RETRY_DELAY) {
                            retry_delay = time_left;
                        }
                    }
                }
                // An earlier attempt may still be executed, so this rejection is not final. The
                // next leader may know the outcome.
                Ok(Answer::Refused(refusal))
                    if *outcome_unknown
                        && refusal != Refusal::SessionExpired
                        && !NodeBug::FinalRejection.is_planted() =>
                {
                    is_permanently_rejected = true;
                    retry_delay = next_backoff();
                }
                Ok(Answer::Refused(refusal)) => return Err(SessionError::Refused(refusal)),
                Ok(Answer::Unknown) => (*outcome_unknown, is_permanently_rejected) = (true, false),
                Err(CallError::AnswerTooLong { size, limit }) => {
                    return Err(SessionError::AnswerTooLong { size, limit });
                }
                Err(CallError::LeaderChanged { .. }) => {
                    (*outcome_unknown, is_permanently_rejected) = (true, false);
                    continue;
                }
                Err(error) if error.is_unknown() => {
                    (*outcome_unknown, is_permanently_rejected) = (true, false);
                    if error == CallError::Timeout {
                        // A large command may still be in transit, and every attempt sends it
                        // again.
                        timeout_multiplier = timeout_multiplier.saturating_mul(2);
                    }
                }
                Err(CallError::TooLarge { .. } | CallError::Denied(_)) if *outcome_unknown => {
                    is_permanently_rejected = true;
                    retry_delay = next_backoff();
                }
                // Every node would reject this call, so do not retry.
                Err(error @ (CallError::TooLarge { .. } | CallError::Denied(_))) => {
                    return Err(SessionError::Unreachable(error));
                }
                Err(error) => last_error = Some(SessionError::Unreachable(error)),
            }
            sleep_until(deadline.min(Instant::now() + retry_delay)).await;
        }
    }
}

const fn is_transient(refusal: Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NotLeader(_) | Refusal::Busy | Refusal::DiskFull | Refusal::ShuttingDown
    )
}
