//! Online backups of a store with [shards](consensus_core::sharded).

mod format;
mod restore;

pub use restore::RestoreError;

use super::{
    BackupError, BackupOptions, BackupProgress, LEADER_TIMEOUT, RESPONSE_TIMEOUT, SnapshotError,
    has_magic, io_error, progress::Observer, target::AsyncTarget, throttle,
};
use crate::{Client, SessionError, SessionOptions};
use bytes::Bytes;
use consensus_core::{
    ClusterId, NodeId, Wire as _,
    contract::atomic_commit::Transaction,
    kv::encode,
    sharded::{
        self,
        store::{Operation, Outcome, refusal},
    },
};
use format::{MAGIC, Page, Reader, Writer};
use std::{
    collections::VecDeque,
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Maximum attempts at a consistent cut. Each attempt blocks the store's transactions, and any
/// election invalidates it.
const CUT_ATTEMPTS_MAX: u32 = 10;
/// Pause between attempts, long enough for an election to finish and for blocked transactions to
/// run.
const CUT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Attempt timeout, longer than a node retries on a client's behalf. A cut that is retried too
/// early is rejected, because the first one still holds the shards.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// Bytes per scan request. Pages are forwarded between nodes on the same path as other clients'
/// responses.
const PAGE_BYTES: u64 = 256 << 10;

/// A verified backup file: all keys of a sharded store at one point in time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardBackup {
    file: PathBuf,
    cluster: ClusterId,
    shards: u32,
    keys: u64,
    bytes: u64,
    /// The final checksum, to detect that the file has been replaced.
    checksum: [u8; 8],
}

impl ShardBackup {
    /// Whether a file starts with the magic number of a shard backup, as opposed to a log backup.
    /// False if it cannot be read.
    #[must_use]
    pub fn is_in(file: &Path) -> bool {
        has_magic(file, MAGIC)
    }

    /// Reads the whole file and verifies it against its checksums.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt. The error gives the location.
    pub fn verify(file: &Path) -> Result<Self, SnapshotError> {
        Self::verify_open(File::open(file).map_err(io_error("open", file))?, file)
    }

    fn verify_open(handle: File, file: &Path) -> Result<Self, SnapshotError> {
        let (mut reader, cluster, shard_count) = Reader::begin(handle, file)?;
        let mut key_count = 0;
        while let Some(page) = reader.read_page()? {
            key_count += count_live_keys(&page);
        }
        Ok(Self {
            file: file.to_owned(),
            cluster,
            shards: shard_count,
            keys: key_count,
            bytes: reader.length(),
            checksum: reader.checksum(),
        })
    }

    /// The path of the file.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The source cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The source cluster's number of shards. The backup can be restored into any number.
    #[must_use]
    pub const fn shards(&self) -> u32 {
        self.shards
    }

    /// How many keys have a value.
    #[must_use]
    pub const fn keys(&self) -> u64 {
        self.keys
    }

    /// The length of the file.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }
}

fn count_live_keys(page: &Page) -> u64 {
    page.iter().filter(|(_, value)| value.is_some()).count() as u64
}

/// Whether a node with this status runs a sharded store.
pub(super) fn has_shards(status: &crate::status::NodeStatus) -> bool {
    let replica = status.replica.as_ref();
    replica.is_some_and(|replica| replica.algorithm == sharded::NAME)
}

/// Reads a cut page by page. Shards are read round-robin, so that none releases its cut as idle.
struct CutReader<'a> {
    client: &'a Client,
    cut: Transaction,
    shard_count: u32,
    /// The shards that may have more keys, each with the last key it returned.
    remaining_shards: VecDeque<(NodeId, Option<Bytes>)>,
}

impl<'a> CutReader<'a> {
    async fn begin(client: &'a Client, timeout: Duration) -> Result<Self, BackupError> {
        let time_limit = timeout.min(LEADER_TIMEOUT);
        let Outcome::Cut { cut, shards: shard_count } =
            client.call_shards(&Operation::Cut {}, time_limit).await?
        else {
            return Err(BackupError::NoShards);
        };
        let remaining_shards = (1..=u16::MAX).take(shard_count as usize);
        let remaining_shards = remaining_shards.map(|shard| (NodeId(shard), None)).collect();
        Ok(Self { client, cut, shard_count, remaining_shards })
    }

    /// Reads about `page_bytes` bytes from the next shard. `None` once all shards are exhausted.
    async fn next_page(
        &mut self,
        page_bytes: u32,
        timeout: Duration,
    ) -> Result<Option<Page>, BackupError> {
        while let Some((shard, after_key)) = self.remaining_shards.pop_front() {
            let scan =
                Operation::Scan { cut: self.cut, shard, after: after_key, bytes: page_bytes };
            let Outcome::Page { items } = self.client.call_shards(&scan, timeout).await? else {
                return Err(BackupError::NoShards);
            };
            if let Some((last_key, _)) = items.last() {
                self.remaining_shards.push_back((shard, Some(last_key.clone())));
                // A leader of release 0.1.4 also lists deleted keys.
                let items = items.into_iter().filter(|(_, item)| item.value.is_some());
                let page: Page = items.map(|(key, item)| (key, item.value)).collect();
                return Ok(Some(page));
            }
        }
        Ok(None)
    }
}

/// Runs `attempt`, starting over when its cut is rejected or lost.
async fn retry_lost_cuts<T, F>(
    observer: Observer<'_>,
    attempt: impl Fn() -> F,
) -> Result<T, BackupError>
where
    F: Future<Output = Result<T, BackupError>>,
{
    for _ in 1..CUT_ATTEMPTS_MAX {
        match attempt().await {
            Err(BackupError::NoCut) => {
                observer(BackupProgress::CutLost);
                sleep(CUT_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
    attempt().await
}

impl Client {
    /// Writes all keys of a store with [shards](consensus_core::sharded) to `file`, as of one point
    /// in time during this call. Each transaction is included entirely or not at all. Other
    /// transactions wait while the cut is established, and continue while it is copied.
    ///
    /// Keys are read from the shard leaders, regardless of [`BackupOptions::node`]. An election
    /// restarts the backup. A client certificate is sufficient. The file is written as in
    /// [`backup`](Self::backup).
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left in place.
    pub async fn backup_shards(
        &self,
        file: &Path,
        options: &BackupOptions,
    ) -> Result<ShardBackup, BackupError> {
        self.write_shards(file, options, &|step| options.progress.report(step)).await
    }

    pub(super) async fn write_shards(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: Observer<'_>,
    ) -> Result<ShardBackup, BackupError> {
        progress(BackupProgress::AwaitingLeader);
        self.require_shards().await?;
        progress(BackupProgress::AwaitingCut);
        let target = retry_lost_cuts(progress, || self.copy_cut(file, options, progress)).await?;
        progress(BackupProgress::Verifying);
        let publish_future = target.run_blocking(|target| {
            let backup = target.read_back(ShardBackup::verify_open)?;
            let file = target.publish()?;
            Ok(ShardBackup { file, ..backup })
        });
        publish_future.await
    }

    async fn copy_cut(
        &self,
        file: &Path,
        options: &BackupOptions,
        observer: Observer<'_>,
    ) -> Result<AsyncTarget, BackupError> {
        let target = AsyncTarget::create(file)?;
        let mut cut_reader = CutReader::begin(self, options.patience).await?;
        let (mut writer, header) = Writer::begin(self.cluster(), cut_reader.shard_count);
        target.write(header.into()).await?;
        // Size the pages so that one round over all shards takes at most a second at any rate
        // limit.
        let bytes_per_shard = options.bytes_per_second / u64::from(cut_reader.shard_count.max(1));
        let (page_bytes, started_at) = (bytes_per_shard.min(PAGE_BYTES) as u32, Instant::now());
        while let Some(page) = cut_reader.next_page(page_bytes, options.patience).await? {
            let written_bytes = target.write(writer.encode_page(&page).into()).await?;
            observer(BackupProgress::CopyingShards { bytes: written_bytes });
            throttle(started_at, written_bytes, options).await;
        }
        target.write(writer.finish().into()).await?;
        Ok(target)
    }

    /// Checks that the nodes run a sharded store. Another service would misinterpret shard
    /// operations as its own commands.
    async fn require_shards(&self) -> Result<(), BackupError> {
        let mut last_error = BackupError::ShardsUnled;
        for node in self.nodes() {
            match self.status(node, RESPONSE_TIMEOUT).await {
                Ok(status) if has_shards(&status) => return Ok(()),
                Ok(_) => return Err(BackupError::NoShards),
                Err(call_error) => last_error = call_error.into(),
            }
        }
        Err(last_error)
    }

    /// Sends an operation that is safe to execute twice.
    async fn call_shards(
        &self,
        operation: &Operation,
        timeout: Duration,
    ) -> Result<Outcome, BackupError> {
        let options = SessionOptions::new(timeout).with_attempt(ATTEMPT_TIMEOUT);
        let response = self.read_with(encode(operation), options).await;
        let response = response.map_err(|error| match error {
            SessionError::Unreachable(error) => error.into(),
            SessionError::AnswerTooLong { .. } => BackupError::KeyTooLong,
            _ => BackupError::ShardsUnled,
        })?;
        match Outcome::decode(response) {
            Ok(Outcome::Refused { reason }) if reason == refusal::TOO_LARGE => {
                Err(BackupError::KeyTooLong)
            }
            Ok(Outcome::Refused { .. }) => Err(BackupError::NoCut),
            Ok(outcome) => Ok(outcome),
            Err(_) => Err(BackupError::NoShards),
        }
    }
}
