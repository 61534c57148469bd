//! Connection pool.

use super::Dialect;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
    vec::Vec,
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// A bounded pool of connections, shared by many jobs.
#[derive(Debug)]
pub(super) struct Pool<D: Dialect> {
    dialect: Arc<D>,
    permits: Semaphore,
    /// The idle connections, each with the time at which it became idle.
    idle_sessions: Mutex<Vec<(Instant, D::Session)>>,
}

/// A connection for one job. Dropping it closes the connection;
/// [`PooledSession::release_with_reset`] returns it to the pool.
#[derive(Debug)]
pub(super) struct PooledSession<'a, D: Dialect> {
    pub(super) session: D::Session,
    pool: &'a Pool<D>,
    _permit: SemaphorePermit<'a>,
}

impl<D: Dialect> Pool<D> {
    pub(super) fn new(dialect: Arc<D>, connections_max: usize) -> Self {
        Self {
            dialect,
            permits: Semaphore::new(connections_max.clamp(1, Semaphore::MAX_PERMITS)),
            idle_sessions: Mutex::default(),
        }
    }

    fn lock_idle(&self) -> MutexGuard<'_, Vec<(Instant, D::Session)>> {
        self.idle_sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the connections that were already idle at `requested_at`, the time of a request that
    /// got no response. Their server may have lost power, and each would take a full timeout to
    /// fail.
    pub(super) fn close_idle(&self, requested_at: Instant) {
        self.lock_idle().retain(|(idle_since, _)| *idle_since > requested_at);
    }

    /// Waits for a free slot in the pool, but not for the server to become available.
    pub(super) async fn checkout(&self) -> Result<PooledSession<'_, D>, D::Error> {
        let permit = self.permits.acquire().await;
        let permit = permit.expect("the semaphore of a pool is never closed");
        let idle_session = loop {
            let idle_session = self.lock_idle().pop();
            match idle_session {
                Some((_, session)) if self.dialect.is_closed(&session) => {}
                idle_session => break idle_session.map(|(_, session)| session),
            }
        };
        let session = match idle_session {
            Some(session) => session,
            None => self.dialect.connect().await?,
        };
        Ok(PooledSession { session, pool: self, _permit: permit })
    }
}

impl<D: Dialect> PooledSession<'_, D> {
    /// Returns a connection whose session state is unchanged, without a round trip to the server.
    pub(super) fn release_clean(self) {
        self.pool.lock_idle().push((Instant::now(), self.session));
    }

    /// Returns the connection after its transaction has ended, and resets it for the next job.
    pub(super) async fn release_with_reset(mut self) {
        if self.pool.dialect.reset(&mut self.session).await {
            self.pool.lock_idle().push((Instant::now(), self.session));
        }
    }
}
