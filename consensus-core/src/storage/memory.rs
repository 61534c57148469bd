//! A disk that stores nothing, for benchmarks without I/O and for nodes that need not survive a
//! crash.

use super::{Append, Completion, Disk};
use crate::{GroupId, Lsn};

/// Reports every record as durable immediately, and discards it.
///
/// The [`Completion`] is called synchronously from [`Disk::append`]. A node on this disk restarts
/// empty, so it must rejoin with a new [`DiskId`](crate::DiskId), never under its old identity.
#[derive(Debug)]
pub struct MemoryDisk<C> {
    completion: C,
}

impl<C: Completion> MemoryDisk<C> {
    /// Reports to `completion`.
    pub const fn new(completion: C) -> Self {
        Self { completion }
    }
}

impl<C: Completion> Disk for MemoryDisk<C> {
    fn append(&mut self, append: Append) {
        if append.count() > 0 {
            self.completion.durable(append.group, append.last());
        }
    }

    fn keeps(&self) -> bool {
        false
    }

    fn release(&mut self, _: GroupId, _: Lsn) {}

    fn backlog(&self) -> usize {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::DiskFailure;
    use std::{
        sync::{Arc, Mutex},
        vec::Vec,
    };

    #[derive(Clone, Default)]
    struct RecordingCompletion(Arc<Mutex<Vec<(GroupId, Lsn)>>>);

    impl Completion for RecordingCompletion {
        fn durable(&self, group: GroupId, lsn: Lsn) {
            self.0.lock().expect("one thread").push((group, lsn));
        }
        fn failed(&self, failure: DiskFailure) {
            panic!("{failure}");
        }
        fn full(&self, _: bool) {}
    }

    #[test]
    fn records_are_durable_when_append_returns() {
        let completion = RecordingCompletion::default();
        let mut disk = MemoryDisk::new(completion.clone());
        let mut append = Append::new(GroupId(2), Lsn(5));
        disk.append(append.clone());
        append.push(|out| out.push(1));
        append.push(|_| {});
        disk.append(append);
        assert_eq!(*completion.0.lock().expect("one thread"), [(GroupId(2), Lsn(6))]);
        assert_eq!(disk.backlog(), 0);
    }
}
