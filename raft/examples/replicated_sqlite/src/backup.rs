//! Copies of the database, from which snapshots are read and through which they are restored.

use bytes::Bytes;
use rusqlite::Connection;
use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

/// A copy beside the database. Dropping it deletes its files; after a crash, the next start does.
pub struct TemporaryCopy(pub PathBuf);

impl TemporaryCopy {
    pub const BACKUP: &str = "backup";
    pub const RESTORED: &str = "restored";

    /// A copy that is still to be written.
    pub fn of(database_path: &Path, extension: &str) -> Self {
        let copy = Self(database_path.with_extension(extension));
        copy.remove();
        copy
    }

    fn remove(&self) {
        for suffix in ["", "-journal", "-wal", "-shm"] {
            let mut file = self.0.clone().into_os_string();
            file.push(suffix);
            // Usually there is none.
            let _ = fs::remove_file(file);
        }
    }
}

impl Drop for TemporaryCopy {
    fn drop(&mut self) {
        self.remove();
    }
}

/// A snapshot. It is copied to a file when the first chunk is requested, while later commands run.
pub enum Backup {
    /// With the database's own file.
    Frozen(Connection, PathBuf),
    Copied(File),
    Failed(String),
}

impl Backup {
    /// The file is already unlinked, so a crash leaves nothing behind.
    pub fn copy(read_transaction: &Connection, database_path: &Path) -> Result<File, String> {
        // Snapshots for a follower and for a backup may overlap, and would share the file name.
        static COPY_LOCK: Mutex<()> = Mutex::new(());
        let _copy_guard = COPY_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let copy = TemporaryCopy::of(database_path, TemporaryCopy::BACKUP);
        let copy_result = read_transaction.backup("main", &copy.0, None::<fn(_)>);
        copy_result.map_err(|error| error.to_string())?;
        File::open(&copy.0).map_err(|error| error.to_string())
    }
}

/// Size of a chunk in bytes.
const CHUNK_BYTES: u64 = 256 << 10;

impl Iterator for Backup {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Self::Frozen(read_transaction, database_path) = self {
            *self =
                Self::copy(read_transaction, database_path).map_or_else(Self::Failed, Self::Copied);
        }
        // A panic here fails only this snapshot, not the node. Another is taken later.
        let file = match self {
            Self::Copied(file) => file,
            Self::Failed(error) => panic!("the database cannot be copied: {error}"),
            Self::Frozen(..) => return None,
        };
        let mut chunk = Vec::new();
        match file.take(CHUNK_BYTES).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some(chunk.into()),
            Err(error) => panic!("the copy of the database cannot be read: {error}"),
        }
    }
}
