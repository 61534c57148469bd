//! The released entry points that [`BackupOptions::with_progress`] replaces.

use super::{Backup, BackupError, BackupOptions, BackupProgress, GroupsBackup, ShardBackup};
use crate::Client;
use std::path::Path;

impl Client {
    /// [`backup`](Self::backup), which reports to `progress` instead of the observer in `options`.
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left in place.
    #[doc(hidden)]
    #[deprecated(note = "use `backup` with `BackupOptions::with_progress`")]
    pub async fn backup_with_progress(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: impl Fn(BackupProgress<'_>) + Send + Sync,
    ) -> Result<Backup, BackupError> {
        self.write_log_backup(file, options, &progress).await
    }

    /// [`backup_groups`](Self::backup_groups), which reports to `progress` instead of the observer in `options`.
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left in place.
    #[doc(hidden)]
    #[deprecated(note = "use `backup_groups` with `BackupOptions::with_progress`")]
    pub async fn backup_groups_with_progress(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: impl Fn(BackupProgress<'_>) + Send + Sync,
    ) -> Result<GroupsBackup, BackupError> {
        self.write_groups(file, options, &progress).await
    }

    /// [`backup_shards`](Self::backup_shards), which reports to `progress` instead of the observer in `options`.
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left in place.
    #[doc(hidden)]
    #[deprecated(note = "use `backup_shards` with `BackupOptions::with_progress`")]
    pub async fn backup_shards_with_progress(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: impl Fn(BackupProgress<'_>) + Send + Sync,
    ) -> Result<ShardBackup, BackupError> {
        self.write_shards(file, options, &progress).await
    }
}
