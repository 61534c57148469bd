//! Fault injection above the real file system.

use crate::file_system::{FileSystem, LogFile, RealFileSystem};
use core::ops::Range;
use std::{
    boxed::Box,
    io,
    path::{Path, PathBuf},
    string::String,
    vec::Vec,
};

/// A call that [`FileFaults`] can delay or fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FileOperation {
    /// The creation of a file.
    Create,
    /// The deletion of a file.
    Remove,
    /// The preallocation of space.
    Allocate,
    /// A write.
    Write,
    /// The sync of a file.
    Sync,
}

/// Every implementation is a [`FileSystem`]: the real one, without direct I/O and of unknown
/// capacity, with these hooks. Clones must share their state.
pub trait FileFaults: Clone + Send + Sync + 'static {
    /// Runs before an operation on the file that was opened as `path`, and may block.
    ///
    /// # Errors
    /// The error with which the operation fails.
    fn before_operation(&self, operation: FileOperation, path: &Path) -> io::Result<()>;

    /// Whether the hooks apply to the file at `path` while it is open.
    fn affects(&self, _path: &Path) -> bool {
        true
    }

    /// Performs a write. Override this to tear it.
    ///
    /// # Errors
    /// As [`LogFile::write_at`].
    fn write(&self, file: &dyn LogFile, bytes: &[u8], offset: u64) -> io::Result<usize> {
        file.write_at(bytes, offset)
    }
}

impl<F: FileFaults> FileSystem for F {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealFileSystem.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFileSystem.list(dir)
    }

    fn read(&self, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
        RealFileSystem.read(path, bytes_max)
    }

    fn read_written(&self, path: &Path, bytes_max: u64) -> io::Result<(Vec<u8>, usize)> {
        RealFileSystem.read_written(path, bytes_max)
    }

    fn read_part(
        &self,
        path: &Path,
        range: Range<u64>,
        bytes_max: u64,
    ) -> io::Result<(Vec<u8>, usize, u64)> {
        RealFileSystem.read_part(path, range, bytes_max)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn LogFile>> {
        self.before_operation(FileOperation::Create, path)?;
        Ok(with_faults(self, path, RealFileSystem.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn LogFile>> {
        Ok(with_faults(self, path, RealFileSystem.open(path)?))
    }

    fn unlink(&self, path: &Path) -> io::Result<Option<Box<dyn LogFile>>> {
        self.before_operation(FileOperation::Remove, path)?;
        RealFileSystem.unlink(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealFileSystem.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.before_operation(FileOperation::Remove, path)?;
        RealFileSystem.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealFileSystem.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Send>>> {
        RealFileSystem.lock(path)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Option<Box<dyn Send>>> {
        RealFileSystem.lock_dir(dir)
    }
}

fn with_faults(faults: &impl FileFaults, path: &Path, file: Box<dyn LogFile>) -> Box<dyn LogFile> {
    if !faults.affects(path) {
        return file;
    }
    let (faults, path) = (faults.clone(), path.to_path_buf());
    Box::new(FaultyFile { faults, path, file })
}

struct FaultyFile<F> {
    faults: F,
    path: PathBuf,
    file: Box<dyn LogFile>,
}

impl<F: FileFaults> LogFile for FaultyFile<F> {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset)
    }

    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.faults.before_operation(FileOperation::Write, &self.path)?;
        self.faults.write(&*self.file, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.before_operation(FileOperation::Sync, &self.path)?;
        self.file.sync()
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.faults.before_operation(FileOperation::Allocate, &self.path)?;
        self.file.allocate(length)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.file.is_at(path)
    }
}
