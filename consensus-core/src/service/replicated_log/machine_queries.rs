//! Read-only calls into the state machine: client queries and snapshots. A panic in one of them
//! does not stop a real node.

use super::{Chunks, LogService};
#[cfg(feature = "runtime")]
use crate::Violation;
use crate::{Index, StateMachine};
#[cfg(feature = "runtime")]
use alloc::boxed::Box;
#[cfg(feature = "runtime")]
use bytes::Bytes;
#[cfg(feature = "runtime")]
use core::any::Any;
#[cfg(feature = "runtime")]
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Runs a call into the state machine and, on a real node, returns a panic as the error. The state
/// is intact if the call borrowed it immutably.
#[cfg(feature = "runtime")]
#[inline]
fn catch_panic<T>(query: impl FnOnce() -> T) -> Result<T, Box<dyn Any + Send>> {
    match catch_unwind(AssertUnwindSafe(query)) {
        // Propagate the panic in a simulation, which has found a bug in the application. A
        // `Violation` identifies a simulation even inside a test that has a tokio runtime.
        Err(panic) if panic.is::<Violation>() || tokio::runtime::Handle::try_current().is_err() => {
            resume_unwind(panic)
        }
        other => other,
    }
}

#[cfg(feature = "runtime")]
impl<S: StateMachine + 'static> LogService<S> {
    /// Queries the state machine for one client. Returns `None` if it panicked on a real node, in
    /// which case only this call is rejected. Stopping the node would stop the whole cluster,
    /// because the client retries on each new leader.
    #[inline]
    pub(super) fn query_machine<T>(&self, query: impl FnOnce(&S) -> T) -> Option<T> {
        let response = catch_panic(|| query(&self.machine));
        if response.is_err() {
            tracing::error!(
                node = self.node.0,
                "the application panicked at a client's query, which is rejected; the panic's \
                 message is on standard error"
            );
        }
        response.ok()
    }

    /// Syncs the state. A panic stops the node, because the state may have lost writes.
    pub(super) fn make_durable(&mut self) -> Option<Index> {
        catch_panic(|| self.machine.make_durable()).unwrap_or_else(|_| {
            self.failure = Some(alloc::format!(
                "{} could not be made durable; the panic's message is on standard error",
                self.state_location()
            ));
            None
        })
    }

    /// Takes a snapshot of the current state, to be written to a file. If the state machine panics,
    /// the panic is deferred to the reader of the chunks, which reports that no snapshot was
    /// stored. Stopping the node would stop the whole cluster, again after every restart, because
    /// the snapshot is due at the same entry on every node.
    pub(super) fn snapshot_chunks(&self) -> Chunks {
        match catch_panic(|| self.machine.snapshot()) {
            Ok(state_chunks) => Chunks::new(self.header_chunk().chain(state_chunks)),
            Err(panic) => {
                Chunks::new(core::iter::once_with(move || -> Bytes { resume_unwind(panic) }))
            }
        }
    }
}

#[cfg(not(feature = "runtime"))]
impl<S: StateMachine + 'static> LogService<S> {
    /// Queries the state machine.
    #[inline]
    pub(super) fn query_machine<T>(&self, query: impl FnOnce(&S) -> T) -> Option<T> {
        Some(query(&self.machine))
    }

    /// Syncs the state.
    pub(super) fn make_durable(&mut self) -> Option<Index> {
        self.machine.make_durable()
    }

    /// Takes a snapshot of the current state, to be written to a file.
    pub(super) fn snapshot_chunks(&self) -> Chunks {
        Chunks::new(self.frozen())
    }
}
