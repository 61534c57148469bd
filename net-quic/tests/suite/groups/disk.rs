//! A file system that hangs or fails on request.
#![allow(unreachable_pub)]

use consensus_core::platform::{FileFaults, FileOperation};
use std::{
    ffi::OsStr,
    io,
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

/// Wraps the real file system.
#[derive(Clone, Default)]
pub struct Files(Arc<(Mutex<State>, Condvar)>);

#[derive(Default)]
struct State {
    /// Syncs of this group's `founding` file block.
    blocked_group: Option<u32>,
    is_waited_for: bool,
    /// The next snapshot cannot be deleted.
    fails_snapshot_removal: bool,
    /// Writes and preallocation fail.
    is_full: bool,
    /// Preallocation fails.
    has_no_room: bool,
}

impl Files {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap()
    }

    /// Blocks the write of the group's `founding` file until `release`.
    pub fn hold(&self, group: u32) {
        self.state().blocked_group = Some(group);
    }

    /// Whether a write is blocked.
    pub fn is_waited_for(&self) -> bool {
        self.state().is_waited_for
    }

    pub fn release(&self) {
        self.state().blocked_group = None;
        self.0.1.notify_all();
    }

    /// Makes the disk full, or frees it again.
    pub fn fill(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// From now on, only preallocated space and small files can be written.
    pub fn take_room(&self) {
        self.state().has_no_room = true;
    }

    /// Makes the next deletion of a snapshot fail.
    pub fn keep_snapshot(&self) {
        self.state().fails_snapshot_removal = true;
    }
}

impl FileFaults for Files {
    fn before(&self, operation: FileOperation, path: &Path) -> io::Result<()> {
        let directory = path.parent().and_then(Path::file_name);
        let group: Option<u32> = directory.and_then(|name| name.to_str()?.parse().ok());
        let is_snapshot = path.extension() == Some(OsStr::new("snapshot"));
        let full = Err(io::ErrorKind::StorageFull.into());
        let mut state = self.state();
        match operation {
            FileOperation::Write if state.is_full => full,
            FileOperation::Allocate if state.is_full || state.has_no_room => full,
            FileOperation::Remove
                if is_snapshot && std::mem::take(&mut state.fails_snapshot_removal) =>
            {
                Err(io::Error::other("injected fault"))
            }
            FileOperation::Sync if group.is_some() => {
                while state.blocked_group == group {
                    state.is_waited_for = true;
                    state = self.0.1.wait(state).unwrap();
                }
                state.is_waited_for = false;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
