//! Restores a shard backup into a new store, using transactions.

use super::{CutReader, ShardBackup, format::Reader, io_error, retry_lost_cuts};
use crate::{
    Client, Session,
    backup::{BackupError, LEADER_TIMEOUT},
    transport::snapshots::blocking,
};
use consensus_core::{
    Wire as _,
    kv::encode,
    sharded::store::{Operation, Outcome, Step, shard_of},
};
use std::{fs::File, time::Duration};

/// Maximum bytes per transaction, unless a single value is larger. Nodes may be configured with a
/// small message size limit.
const BATCH_BYTES: usize = 48 << 10;
/// Timeout per transaction. Allows for a shard writing a full snapshot, and for a new leader
/// loading it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// Why restoring a shard backup failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Nothing was written: the file is unreadable or the store is unreachable.
    #[error("nothing was restored: {0}")]
    NotBegun(#[from] BackupError),
    /// Nothing was written: the store already has keys.
    #[error(
        "nothing was restored: this store has keys already; bootstrap a new cluster for the backup"
    )]
    NotEmpty,
    /// The store holds part of the backup, which may include partial transactions.
    #[error(
        "the restore failed after {keys} keys ({reason}): this store must not be used; bootstrap \
         another cluster and restore again"
    )]
    Incomplete {
        /// The number of keys with a value that are known to be written.
        keys: u64,
        /// The cause.
        reason: String,
    },
}

/// Keys buffered for one shard.
#[derive(Default)]
struct Batch {
    steps: Vec<Step>,
    bytes: usize,
}

struct ShardLoader<'a> {
    session: Session,
    /// The number of keys with a value written so far.
    keys_written: u64,
    progress: &'a mut (dyn FnMut(u64) + Send),
}

impl ShardLoader<'_> {
    /// Writes all pages. Each transaction touches a single shard, so it is a single command in that
    /// shard's group.
    async fn write_all(&mut self, mut reader: Reader, shard_count: u16) -> Result<Reader, String> {
        let mut batches: Vec<Batch> = (0..shard_count.max(1)).map(|_| Batch::default()).collect();
        loop {
            let page;
            (page, reader) = blocking(move || (reader.read_page(), reader)).await;
            let Some(page) = page.map_err(|error| error.problem())? else {
                break;
            };
            for (key, value) in page {
                let Some(value) = value else {
                    continue;
                };
                let batch = &mut batches[usize::from(shard_of(&key, shard_count).0 - 1)];
                // 24 bytes allow for the key's lock and the length prefixes.
                let entry_bytes = 24 + key.len() + value.len();
                if batch.bytes + entry_bytes > BATCH_BYTES {
                    self.write(std::mem::take(batch)).await?;
                }
                batch.bytes += entry_bytes;
                batch.steps.push(Step::Put { key, value });
            }
        }
        for batch in batches {
            self.write(batch).await?;
        }
        Ok(reader)
    }

    async fn write(&mut self, batch: Batch) -> Result<(), String> {
        let Batch { steps, .. } = batch;
        if steps.is_empty() {
            return Ok(());
        }
        let batch_key_count = steps.len() as u64;
        let response = self.session.call(encode(&Operation::Transact { steps })).await;
        let response = response.map_err(|error| match error.is_unknown() {
            true => "no response in time".to_owned(),
            false => error.to_string(),
        })?;
        match Outcome::decode(response) {
            Ok(Outcome::Committed { .. }) => {}
            Ok(Outcome::Refused { reason }) => return Err(reason.escape_ascii().to_string()),
            _ => return Err("an unexpected response".to_owned()),
        }
        self.keys_written += batch_key_count;
        (self.progress)(self.keys_written);
        Ok(())
    }
}

impl Client {
    /// Restores a shard backup into a running store that has no keys. The store may
    /// have any number of shards. `progress` receives the number of keys written so far, out of
    /// [`ShardBackup::keys`].
    ///
    /// The restore takes many transactions, so keep clients away until it returns. Keys get new
    /// versions, so clients must read them again, and retries of calls made to the old store are
    /// not deduplicated.
    ///
    /// **Cancellation**: dropping the future leaves a partial restore, as with
    /// [`RestoreError::Incomplete`].
    ///
    /// # Errors
    /// [`RestoreError`].
    pub async fn restore_shards(
        &self,
        backup: &ShardBackup,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<(), RestoreError> {
        let file = backup.file.clone();
        let open_reader = blocking(move || {
            let handle = File::open(&file).map_err(io_error("open", &file))?;
            Reader::begin(handle, &file)
        });
        let (reader, ..) = open_reader.await.map_err(BackupError::from)?;
        self.require_shards().await?;
        let read_first_page = || async {
            let mut cut_reader = CutReader::begin(self, LEADER_TIMEOUT).await?;
            Ok((cut_reader.next_page(0, LEADER_TIMEOUT).await?, cut_reader.shard_count))
        };
        let (None, shard_count) = retry_lost_cuts(&|_| {}, read_first_page).await? else {
            return Err(RestoreError::NotEmpty);
        };
        let shard_count = u16::try_from(shard_count).map_err(|_| BackupError::NoShards)?;
        let session = self.session(WRITE_TIMEOUT).await;
        let mut loader = ShardLoader {
            session: session.map_err(|_| BackupError::ShardsUnled)?,
            keys_written: 0,
            progress: &mut progress,
        };
        let reason = match loader.write_all(reader, shard_count).await {
            Ok(reader) if reader.checksum() == backup.checksum => return Ok(()),
            Ok(reader) => reader.damage_error(0, "it is not the file that was verified").problem(),
            Err(reason) => reason,
        };
        let keys_written = loader.keys_written;
        Err(RestoreError::Incomplete { keys: keys_written, reason })
    }
}
