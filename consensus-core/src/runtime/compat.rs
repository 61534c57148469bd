//! Deprecated functions that start a node without passing its disk ID to the protocol.

use super::{
    AwakeGroups, Context, NodeError, NodeParts, Runnable, Running, Snapshots, Transport, start_on,
};
use crate::service::Service;
use alloc::boxed::Box;

/// [`start_on`] with the default [`Context`].
///
/// # Errors
/// As [`start_on`].
#[doc(hidden)]
#[deprecated(
    note = "use `start_on` with `Context::own_disk`; without it, a node that replaces a lost disk votes in place of that disk"
)]
pub fn start_with<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
) -> Result<Running<A>, NodeError> {
    start_on(parts, service, snapshots, &Context::default())
}

/// [`start_on`] with [`Context::rests_after`].
///
/// # Errors
/// As [`start_on`].
#[doc(hidden)]
#[deprecated(
    note = "use `start_on` with `Context::own_disk`; without it, a node that replaces a lost disk votes in place of that disk"
)]
pub fn start_resting<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    idle_heartbeats: u8,
) -> Result<Running<A>, NodeError> {
    let context = Context { rests_after: Some(idle_heartbeats), ..Context::default() };
    start_on(parts, service, snapshots, &context)
}

/// [`start_on`] with [`Context::among`] and [`Context::rests_after`].
///
/// # Errors
/// As [`start_on`].
#[doc(hidden)]
#[deprecated(
    note = "use `start_on` with `Context::own_disk`; without it, a node that replaces a lost disk votes in place of that disk"
)]
pub fn start_among<A: Runnable, T: Transport<A::Message>>(
    parts: NodeParts<A, T>,
    service: Box<dyn Service<A> + Send>,
    snapshots: Option<Snapshots>,
    idle_heartbeats: Option<u8>,
    awake_groups: &AwakeGroups,
) -> Result<Running<A>, NodeError> {
    let context =
        Context { among: Some(awake_groups), rests_after: idle_heartbeats, ..Context::default() };
    start_on(parts, service, snapshots, &context)
}
