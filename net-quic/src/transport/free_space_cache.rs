//! A peer's cached response to the free disk space query.

use tokio::time::Instant;

/// A node's last report on its free disk space, cached until `expires_at`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CachedSpaceReport {
    pub(super) response: SpaceResponse,
    pub(super) expires_at: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SpaceResponse {
    HasSpace(bool),
    /// The node does not support the query or run the group, or the query could not be sent in
    /// time.
    Unknown,
    /// The node is unresponsive or down.
    NoResponse,
}
