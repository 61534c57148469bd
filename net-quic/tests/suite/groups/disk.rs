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
pub struct FaultyFiles(Arc<(Mutex<FaultState>, Condvar)>);

#[derive(Default)]
struct FaultState {
    /// Syncs of this group's `founding` file block.
    blocked_group: Option<u32>,
    is_sync_blocked: bool,
    /// The next snapshot cannot be deleted.
    fails_snapshot_removal: bool,
    /// Writes and preallocation fail.
    is_full: bool,
    /// Preallocation fails.
    fails_preallocation: bool,
}

impl FaultyFiles {
    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.0.0.lock().unwrap()
    }

    /// Blocks the write of the group's `founding` file until `unblock_sync`.
    pub fn block_sync(&self, group: u32) {
        self.state().blocked_group = Some(group);
    }

    /// Whether a write is blocked.
    pub fn is_sync_blocked(&self) -> bool {
        self.state().is_sync_blocked
    }

    pub fn unblock_sync(&self) {
        self.state().blocked_group = None;
        self.0.1.notify_all();
    }

    /// Makes the disk full, or frees it again.
    pub fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// From now on, only preallocated space and small files can be written.
    pub fn fail_preallocation(&self) {
        self.state().fails_preallocation = true;
    }

    /// Makes the next deletion of a snapshot fail.
    pub fn fail_next_snapshot_removal(&self) {
        self.state().fails_snapshot_removal = true;
    }
}

impl FileFaults for FaultyFiles {
    fn before_operation(&self, operation: FileOperation, path: &Path) -> io::Result<()> {
        let directory = path.parent().and_then(Path::file_name);
        let group: Option<u32> = directory.and_then(|name| name.to_str()?.parse().ok());
        let is_snapshot = path.extension() == Some(OsStr::new("snapshot"));
        let storage_full_error = Err(io::ErrorKind::StorageFull.into());
        let mut state = self.state();
        match operation {
            FileOperation::Write if state.is_full => storage_full_error,
            FileOperation::Allocate if state.is_full || state.fails_preallocation => {
                storage_full_error
            }
            FileOperation::Remove
                if is_snapshot && std::mem::take(&mut state.fails_snapshot_removal) =>
            {
                Err(io::Error::other("injected fault"))
            }
            FileOperation::Sync if group.is_some() => {
                while state.blocked_group == group {
                    state.is_sync_blocked = true;
                    state = self.0.1.wait(state).unwrap();
                }
                state.is_sync_blocked = false;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
