//! Deletes snapshot files, and remembers failed deletions in order to retry them.

use super::error::{SnapshotError, io_error};
use crate::storage::{files::Files, unlinked::step_bytes};
use std::{
    borrow::ToOwned,
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    vec::Vec,
};

/// Obsolete files whose deletion failed. They only waste space. A full ZFS needs space to delete a
/// file, and a file on a network share may be in use.
#[derive(Default)]
pub(super) struct FailedDeletions(Mutex<Vec<PathBuf>>);

impl FailedDeletions {
    fn lock(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes a file.
    ///
    /// # Errors
    /// If the deletion fails. [`retry`](Self::retry) then retries it.
    pub(super) fn delete(&self, files: Files<'_>, path: &Path) -> Result<(), SnapshotError> {
        let mut pending_paths = self.lock();
        remove(files, path).map_err(|error| {
            pending_paths.push(path.to_owned());
            io_error("remove", path)(error)
        })
    }

    /// Retries the failed deletions. Those that fail again stay on the list.
    pub(super) fn retry(&self, files: Files<'_>) {
        self.lock().retain(|path| remove(files, path).is_err());
    }

    /// Cancels the pending deletion of `path`, because a new file is about to take that name.
    pub(super) fn cancel(&self, path: &Path) {
        self.lock().retain(|pending_path| pending_path != path);
    }
}

fn remove(files: Files<'_>, path: &Path) -> io::Result<()> {
    match files.unlink(path) {
        // Its writer has just abandoned it, or an earlier call succeeded although it reported an
        // error.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => {
            // Free the space in steps, so that the log can sync between them.
            let mut remaining_file = result?;
            while let Some(file) = remaining_file {
                remaining_file = file.shrink(step_bytes());
            }
            Ok(())
        }
    }
}
