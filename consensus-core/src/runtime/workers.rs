//! Keeps one tokio worker thread free of services, so that heartbeats and connections progress
//! while all services are busy.

use super::event_count::lock;
use alloc::vec::Vec;
use std::sync::Mutex;
use tokio::runtime::{Handle, Id};

/// The runtime of each service that runs on tokio's worker threads.
static PERMIT_RUNTIMES: Mutex<Vec<Id>> = Mutex::new(Vec::new());

/// A service's permit to run on its runtime's worker threads. Released on drop.
pub(super) struct WorkerPermit(Id);

impl WorkerPermit {
    /// Returns `None` if services could then occupy all worker threads.
    pub(super) fn try_acquire() -> Option<Self> {
        let runtime = Handle::current();
        let threads = match crate::platform::simulated() {
            // A simulation has one thread, but must run the code of machines with more.
            Some(process) => {
                let mut random = [0];
                process.fill_random(&mut random);
                1 + usize::from(random[0] % 2)
            }
            None => runtime.metrics().num_workers(),
        };
        let id = runtime.id();
        let mut services = lock(&PERMIT_RUNTIMES);
        let permits_held = services.iter().filter(|other| **other == id).count();
        if permits_held + 1 >= threads {
            return None;
        }
        services.push(id);
        Some(Self(id))
    }
}

impl Drop for WorkerPermit {
    fn drop(&mut self) {
        let mut services = lock(&PERMIT_RUNTIMES);
        if let Some(position) = services.iter().position(|id| *id == self.0) {
            services.swap_remove(position);
        }
    }
}
