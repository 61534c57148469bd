//! A client's preference for its nearest node, and when to return there after leaving it.

use consensus_core::NodeId;
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

/// The time until a node that has failed is tried again. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// A node that redirects twice in a row probably always does, and every trial costs a round trip.
const RETRY_AFTER_REDIRECTS: Duration = Duration::from_secs(60);

/// The nearest node. A follower may serve queries and redirect commands, so each has its own state.
#[derive(Debug)]
pub(super) struct NearestNode {
    pub(super) node: NodeId,
    pub(super) queries: Preference,
    pub(super) commands: Preference,
}

impl NearestNode {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, queries: Preference::default(), commands: Preference::default() }
    }

    /// Records that the node cannot serve at present.
    pub(super) fn on_failure(&self) {
        for preference in [&self.queries, &self.commands] {
            preference.lock().get_or_insert_with(Suspension::new);
        }
    }
}

/// Whether one kind of request goes to the nearest node.
#[derive(Debug, Default)]
pub(super) struct Preference(Mutex<Option<Suspension>>);

#[derive(Debug)]
struct Suspension {
    expires_at: Instant,
    duration: Duration,
    was_redirected: bool,
}

impl Suspension {
    fn new() -> Self {
        Self {
            expires_at: Instant::now() + RETRY_DELAY_MIN,
            duration: RETRY_DELAY_MIN,
            was_redirected: false,
        }
    }
}

impl Preference {
    fn lock(&self) -> MutexGuard<'_, Option<Suspension>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_active(&self) -> bool {
        self.lock().is_none()
    }

    /// Whether the next request goes to the nearest node. After a suspension, only one does, as a
    /// trial, and only once the node is connected.
    pub(super) fn admit_request(&self, is_connected: impl FnOnce() -> bool) -> bool {
        let mut suspension = self.lock();
        let Some(suspension) = &mut *suspension else {
            return true;
        };
        let now = Instant::now();
        if now < suspension.expires_at {
            return false;
        }
        if !is_connected() {
            suspension.expires_at = now + RETRY_DELAY_MIN / 4;
            return false;
        }
        suspension.duration = match std::mem::take(&mut suspension.was_redirected) {
            true => RETRY_AFTER_REDIRECTS,
            false => RETRY_DELAY_MAX.min(2 * suspension.duration),
        };
        suspension.expires_at = now + suspension.duration;
        true
    }

    pub(super) fn on_response(&self) {
        *self.lock() = None;
    }

    pub(super) fn on_redirect(&self) {
        self.lock().get_or_insert_with(Suspension::new).was_redirected = true;
    }
}
