//! Collects the reasons for rejections, so that a run without any completed operation can name one.

use consensus_core::sorted::SortedMap;
use std::{
    fmt::Display,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

/// Error messages of nodes and of the transport.
#[derive(Default)]
pub struct Refusals {
    counts: Mutex<SortedMap<String, u64>>,
    first_permanent: OnceLock<String>,
}

impl Refusals {
    /// Records a rejection that may be temporary.
    pub fn note(&self, reason: &impl Display) {
        *self.lock().entry(reason.to_string()).or_default() += 1;
    }

    /// Records a rejection that the same operation would always get.
    pub fn note_for_good(&self, reason: &impl Display) {
        self.note(reason);
        self.first_permanent.get_or_init(|| reason.to_string());
    }

    /// The first permanent rejection.
    pub fn for_good(&self) -> Option<&str> {
        self.first_permanent.get().map(String::as_str)
    }

    /// The most common rejection.
    pub fn most_common(&self) -> Option<String> {
        let counts = self.lock();
        let most_frequent = counts.iter().max_by_key(|(_, count)| **count)?;
        Some(most_frequent.0.clone())
    }

    fn lock(&self) -> MutexGuard<'_, SortedMap<String, u64>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
