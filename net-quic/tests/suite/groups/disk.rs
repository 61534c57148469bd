//! A file system that hangs or fails on request.
#![allow(unreachable_pub)]

use consensus_core::storage::wal::{FileSystem, LogFile, RealFileSystem};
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
    held: Option<u32>,
    is_waited_for: bool,
    /// The next snapshot cannot be deleted.
    keeps_snapshot: bool,
    /// Writes to files that were created through this wrapper fail.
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
        self.state().held = Some(group);
    }

    /// Whether a write is blocked.
    pub fn is_waited_for(&self) -> bool {
        self.state().is_waited_for
    }

    pub fn release(&self) {
        self.state().held = None;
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

    fn room(&self) -> io::Result<()> {
        match self.state().is_full {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    /// Makes the next deletion of a snapshot fail.
    pub fn keep_snapshot(&self) {
        self.state().keeps_snapshot = true;
    }
}

impl FileSystem for Files {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealFileSystem.create_dir(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFileSystem.list(dir)
    }
    fn read(&self, file: &Path, limit: u64) -> io::Result<Vec<u8>> {
        RealFileSystem.read(file, limit)
    }
    fn create(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        let group = file.parent().and_then(Path::file_name);
        let group = group.and_then(OsStr::to_str).and_then(|it| it.parse().ok());
        let made = RealFileSystem.create(file)?;
        Ok(Box::new(OfGroup(self.clone(), group, made)))
    }
    fn open(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        RealFileSystem.open(file)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealFileSystem.rename(from, to)
    }
    fn remove(&self, file: &Path) -> io::Result<()> {
        let is_snapshot = file.extension() == Some(OsStr::new("snapshot"));
        if is_snapshot && std::mem::take(&mut self.state().keeps_snapshot) {
            return Err(io::Error::other("as the test wants it"));
        }
        RealFileSystem.remove(file)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealFileSystem.sync_dir(dir)
    }
    fn lock(&self, file: &Path) -> io::Result<Option<Box<dyn Send>>> {
        RealFileSystem.lock(file)
    }
    fn lock_dir(&self, dir: &Path) -> io::Result<Option<Box<dyn Send>>> {
        RealFileSystem.lock_dir(dir)
    }
}

/// A file, and the group whose directory it is in.
struct OfGroup(Files, Option<u32>, Box<dyn LogFile>);

impl LogFile for OfGroup {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.2.read_at(bytes, offset)
    }
    fn length(&self) -> io::Result<u64> {
        self.2.length()
    }
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.room()?;
        self.2.write_at(bytes, offset)
    }
    fn sync(&self) -> io::Result<()> {
        let mut state = self.0.state();
        while self.1.is_some() && state.held == self.1 {
            state.is_waited_for = true;
            state = self.0.0.1.wait(state).unwrap();
        }
        if self.1.is_some() {
            state.is_waited_for = false;
        }
        drop(state);
        self.2.sync()
    }
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.0.room()?;
        if self.0.state().has_no_room {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.2.allocate(length)
    }
    fn set_len(&self, length: u64) -> io::Result<()> {
        self.2.set_len(length)
    }
}
