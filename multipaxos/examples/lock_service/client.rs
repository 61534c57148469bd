//! The client side of a session. It uses its own clock to bound how long its locks are valid.

use super::commands::{Operation, Outcome, SessionId, Token, encode};
use bytes::Bytes;
use consensus_core::Wire;
use net_quic::{Client, Session};
use std::{error::Error, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// How long a call is retried before it fails.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval of a client that waits for a lock.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) type AnyResult<T> = Result<T, Box<dyn Error>>;

/// Parses a lease duration, given in whole seconds.
pub(crate) fn parse_lease(seconds: &str) -> AnyResult<Duration> {
    let seconds_max = u64::MAX / 1000;
    match seconds.parse() {
        Ok(seconds) if seconds <= seconds_max => Ok(Duration::from_secs(seconds)),
        _ => Err(format!(
            "`{seconds}` is not a lease duration; write whole seconds, at most {seconds_max}, which \
             never expires"
        )
        .into()),
    }
}

/// Sends a query without opening a client session, because nodes retain a limited number of
/// sessions: see [`Holder`].
pub(crate) async fn query(client: &Client, operation: &Operation) -> AnyResult<Outcome> {
    decode_outcome(client.read(encode(operation), CALL_TIMEOUT).await?)
}

fn decode_outcome(response: Bytes) -> AnyResult<Outcome> {
    match Outcome::decode(response)? {
        Outcome::NoSession {} => Err("no such session: it has expired or was closed".into()),
        Outcome::Malformed {} => Err("the service cannot decode the request".into()),
        outcome => Ok(outcome),
    }
}

/// A client session, in which each call is executed exactly once.
pub(crate) struct Caller(Session);

impl Caller {
    pub(crate) async fn connect(client: &Client) -> AnyResult<Self> {
        Ok(Self(client.session(CALL_TIMEOUT).await?))
    }

    pub(crate) async fn execute(&mut self, operation: &Operation) -> AnyResult<Outcome> {
        decode_outcome(self.0.call(encode(operation)).await?)
    }
}

/// A session that is kept alive.
///
/// The service starts the lease at its first tick after the command, and its clock never runs ahead
/// of real time. The client starts the lease before it sends the command. The client therefore
/// gives up a lock before the service grants it to another session, provided that the two machines'
/// clocks run at the same rate.
///
/// The client renews the lease three times per lease period. Nodes retain the 100,000 most recently
/// active clients: if more may call between two renewals, use a shorter lease.
pub(crate) struct Holder {
    caller: Caller,
    pub(crate) session: SessionId,
    lease: Duration,
    /// Until this instant, no other session can hold this session's locks.
    valid_until: Instant,
}

/// The error for a lease that has expired, or may have.
const LEASE_LOST: &str = "lost: the lease has run out";

impl Holder {
    pub(crate) async fn open(mut caller: Caller, lease: Duration) -> AnyResult<Self> {
        let valid_until = Instant::now() + lease;
        let open_operation = Operation::Open { lease: lease.as_millis() as u64 };
        let Outcome::Session { session } = caller.execute(&open_operation).await? else {
            return Err("the service does not open sessions".into());
        };
        // Retry for as long as the service is unavailable: the lease bounds `execute`.
        caller.0.patience = Duration::MAX;
        Ok(Self { caller, session, lease, valid_until })
    }

    /// Returns the service's response, if it arrives while the lease is known to be valid.
    async fn execute(&mut self, operation: &Operation) -> AnyResult<Outcome> {
        let response = timeout_at(self.valid_until, self.caller.execute(operation));
        response.await.map_err(|_| LEASE_LOST)?
    }

    async fn renew(&mut self) -> AnyResult<()> {
        let valid_until = Instant::now() + self.lease;
        let session = self.session;
        self.execute(&Operation::Keep { session }).await?;
        self.valid_until = valid_until;
        Ok(())
    }

    async fn renew_when_due(&mut self) -> AnyResult<()> {
        sleep_until(self.renewal_due_at()).await;
        self.renew().await
    }

    /// Returns when the lease is due for renewal.
    fn renewal_due_at(&self) -> Instant {
        self.valid_until - self.lease * 2 / 3
    }

    /// Waits until the lock is granted.
    pub(crate) async fn lock(&mut self, name: &Bytes) -> AnyResult<Token> {
        let (session, name) = (self.session, name.clone());
        let mut operation = Operation::Acquire { session, name: name.clone(), waits: true };
        loop {
            if let Outcome::Held { token } = self.execute(&operation).await? {
                return Ok(token);
            }
            let name = name.clone();
            operation = Operation::Stands { session, name };
            sleep(POLL_INTERVAL).await;
            if Instant::now() >= self.renewal_due_at() {
                self.renew().await?;
            }
        }
    }

    /// Renews the lease until `stop_signal` completes, then closes the session. Fails as soon as another
    /// session may hold this session's locks.
    pub(crate) async fn keep_until(
        mut self,
        stop_signal: impl Future<Output = ()>,
    ) -> AnyResult<()> {
        let mut stop_signal = std::pin::pin!(stop_signal);
        loop {
            tokio::select! {
                renewal_result = self.renew_when_due() => renewal_result?,
                () = &mut stop_signal => break,
            }
        }
        // The locks are no longer needed, so do not wait long for the response.
        self.caller.0.patience = CALL_TIMEOUT;
        let session = self.session;
        self.execute(&Operation::Close { session }).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
