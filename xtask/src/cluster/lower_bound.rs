//! Lower bounds: of one client's latency, from the round trips and syncs that a commit needs, and of
//! the time per byte, from the disk's bandwidth. Each is measured in the same run.

use crate::algorithms::Catalogue;
use bench::{
    algorithms::Coordinator,
    baseline::Baseline,
    report::{
        Split,
        model::{Durability, Floor, Run},
    },
};
use consensus_core::storage::wal::{FileSystem as _, LogFile, RealFileSystem};
use std::{
    io,
    path::Path,
    sync::mpsc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

/// Pause between timed syncs, long enough not to disturb the run.
const SYNC_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of one write: one block.
const BLOCK_BYTES: usize = 4096;
/// Number of blocks that are written in turn.
const BLOCK_COUNT: usize = 256;
/// Bytes of one write for the bandwidth: the largest write of a log.
const LARGE_WRITE_BYTES: usize = 4 << 20;
/// The number of large writes after which a file is overwritten from its start.
const LARGE_WRITES_PER_FILE: usize = 64;
const PANIC_MESSAGE: &str = "the probe of the disk panicked";
/// Larger values do not fit in one packet. The echo baseline returns them in full and a node does
/// not, so its round trip is no longer a lower bound.
const SINGLE_PACKET_PAYLOAD_MAX: u32 = 1024;

/// A client's median round trip to a node that only echoes, in microseconds, from a run of the baseline
/// `echo`. A round trip between two nodes of the same machine is assumed to take as long. None without a
/// valid run.
pub(crate) fn echo_round_trip_us(runs: &[Run]) -> Option<f64> {
    let echo_run =
        runs.iter().find(|run| run.algorithm == Baseline::Echo.name() && run.verdict.valid)?;
    Some(echo_run.latency_us.p50 as f64)
}

/// The lower bound of a run with one client, during which a sync took `sync_time`: the client's round trip, and
/// the round trips and writes in sequence from the cost sheet. None for a baseline, for values of more
/// than a packet, and without writes: reads cost less than a commit.
///
/// # Errors
/// When the cost cannot be counted.
pub(crate) fn for_run(
    catalogue: Catalogue,
    run: &Run,
    round_trip_us: f64,
    sync_time: Duration,
) -> Result<Option<Floor>, String> {
    let has_replicated_coordinator =
        run.coordinator.as_deref() == Some(Coordinator::Replicated.word());
    if has_replicated_coordinator || matches!(run.split, Split::Shards(_)) {
        // The cost sheet counts plain two-phase commit.
        return Ok(None);
    }
    if run.variant() != run.algorithm {
        // The cost sheet counts the default options.
        return Ok(None);
    }
    if run.payload > SINGLE_PACKET_PAYLOAD_MAX {
        return Ok(None);
    }
    let Some(write_latencies_us) = run.writes_us else {
        return Ok(None);
    };
    let node_count = u16::try_from(run.nodes).map_err(|error| error.to_string())?;
    let Some(cost) = catalogue.cost(&run.algorithm, node_count)? else {
        return Ok(None);
    };
    let sync_count = match run.durability {
        Durability::Fsync => cost.sequential_writes,
        Durability::Memory => 0,
    };
    let (round_trips, sync_us) = (1 + cost.delays / 2, sync_time.as_secs_f64() * 1e6);
    let min_us = round_trips as f64 * round_trip_us + sync_count as f64 * sync_us;
    Ok(Some(Floor {
        round_trips,
        round_trip_us,
        syncs: sync_count,
        sync_us,
        least_us: min_us,
        ratio: write_latencies_us.p50 as f64 / min_us,
    }))
}

/// Times its own syncs throughout a run, so that they see the same disk load as the run.
pub(crate) struct SyncProbe {
    stop_tx: mpsc::Sender<()>,
    worker: JoinHandle<io::Result<Vec<Duration>>>,
}

impl SyncProbe {
    /// Starts timing, with a file of its own in `directory`.
    pub(crate) fn start(directory: &Path) -> Self {
        let (stop_tx, stop_rx) = mpsc::channel();
        let path = directory.join(format!("floor-{}", std::process::id()));
        let worker = std::thread::spawn(move || time_syncs(&path, &stop_rx));
        Self { stop_tx, worker }
    }

    /// Stops, and returns the median.
    ///
    /// # Errors
    /// If a write or sync fails.
    pub(crate) fn into_median(self) -> io::Result<Duration> {
        // If the disk failed, the worker has already exited and its result holds the error.
        let _ = self.stop_tx.send(());
        let sync_times = self.worker.join();
        let mut sync_times = sync_times.map_err(|_| io::Error::other(PANIC_MESSAGE))??;
        sync_times.sort_unstable();
        Ok(sync_times[sync_times.len() / 2])
    }
}

/// An unlinked file that is written like a log.
struct ProbeFile {
    file: Box<dyn LogFile>,
    direct_file: Option<Box<dyn LogFile>>,
    buffer: Vec<u8>,
}

impl ProbeFile {
    /// Creates a file for writes of `write_bytes` each.
    fn create(path: &Path, write_bytes: usize) -> io::Result<Self> {
        let file = RealFileSystem.create(path)?;
        let direct_file = RealFileSystem.open_direct(path);
        // Unlink the open file, so that it disappears with the process, even after Ctrl-C.
        std::fs::remove_file(path)?;
        let mut buffer = vec![0; write_bytes + BLOCK_BYTES];
        // Some file systems compress.
        rand::fill(&mut buffer[..]);
        Ok(Self { file, direct_file, buffer })
    }

    /// Writes the block with this index. Returns the number of bytes written.
    fn write(&self, block_index: usize) -> io::Result<usize> {
        let write_bytes = self.buffer.len() - BLOCK_BYTES;
        // Direct writes need that alignment.
        let aligned_block =
            &self.buffer[self.buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES..][..write_bytes];
        let file = self.direct_file.as_ref().unwrap_or(&self.file);
        file.write_at(aligned_block, (block_index * write_bytes) as u64)
    }
}

/// The bytes per second that `log_count` files in `directory` take together, if each is written and
/// synced in large pieces for `duration`.
///
/// # Errors
/// If a write or sync fails.
pub(crate) fn disk_bandwidth(
    directory: &Path,
    log_count: usize,
    duration: Duration,
) -> io::Result<f64> {
    let path = |log_index| directory.join(format!("bandwidth-{}-{log_index}", std::process::id()));
    let files =
        (0..log_count).map(|log_index| ProbeFile::create(&path(log_index), LARGE_WRITE_BYTES));
    let files = files.collect::<io::Result<Vec<_>>>()?;
    let started_at = Instant::now();
    let write_until_deadline = |probe: ProbeFile| {
        let mut written_bytes = 0;
        for block_index in (0..LARGE_WRITES_PER_FILE).cycle() {
            written_bytes += probe.write(block_index)?;
            probe.file.sync()?;
            if started_at.elapsed() >= duration {
                break;
            }
        }
        // Deleting the file takes time, too.
        Ok((written_bytes, started_at.elapsed()))
    };
    let write_results: io::Result<Vec<_>> = std::thread::scope(|scope| {
        let spawn = |probe| scope.spawn(move || write_until_deadline(probe));
        let writers: Vec<_> = files.into_iter().map(spawn).collect();
        let results = writers.into_iter().map(|writer| writer.join());
        results.map(|result| result.map_err(|_| io::Error::other(PANIC_MESSAGE))?).collect()
    });
    let (byte_counts, write_durations): (Vec<usize>, Vec<Duration>) =
        write_results?.into_iter().unzip();
    let elapsed = write_durations.into_iter().max().unwrap_or(duration);
    Ok(byte_counts.into_iter().sum::<usize>() as f64 / elapsed.as_secs_f64())
}

/// Writes a block into preallocated space and syncs it, as a log does, until it is stopped; at least once.
fn time_syncs(path: &Path, stop_rx: &mpsc::Receiver<()>) -> io::Result<Vec<Duration>> {
    let probe = ProbeFile::create(path, BLOCK_BYTES)?;
    let (file, write) = (&probe.file, |block_index| probe.write(block_index % BLOCK_COUNT));
    (0..BLOCK_COUNT).try_for_each(|block_index| write(block_index).map(drop))?;
    file.sync()?;
    let mut sync_times = Vec::new();
    loop {
        let started_at = Instant::now();
        write(sync_times.len())?;
        file.sync()?;
        sync_times.push(started_at.elapsed());
        match stop_rx.recv_timeout(SYNC_INTERVAL) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(sync_times),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bench::algorithms::Shipped;

    #[test]
    fn floor_is_the_sum_of_the_sequential_costs() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let report: bench::report::model::Report = serde_json::from_str(sample).expect("a report");
        let mut run = report.runs[0].clone();
        let writes = run.writes_us.as_mut().expect("it has writes");
        // Most of its operations are reads, which are faster.
        (writes.p50, run.latency_us.p50) = (900, 100);
        let floor_of = |run: &Run| {
            let sync_time = Duration::from_micros(90);
            for_run(Catalogue::of::<Shipped>(), run, 60.0, sync_time).expect("it can be counted")
        };
        for (algorithm, floor_us) in [("raft", 210.0), ("paxos", 360.0), ("twophase", 300.0)] {
            run.algorithm = algorithm.to_owned();
            let floor = floor_of(&run).expect("it is an algorithm");
            assert_eq!(floor.least_us, floor_us, "{algorithm}");
            assert_eq!(floor.ratio, 900.0 / floor_us);
        }
        run.coordinator = Some("replicated".to_owned());
        assert_eq!(floor_of(&run), None, "its coordinator commits to a log of its own");
        run.coordinator = None;
        let mut read_only_run = run.clone();
        read_only_run.writes_us = None;
        assert_eq!(floor_of(&read_only_run), None);
        let mut large_payload_run = run.clone();
        large_payload_run.payload = 65_536;
        assert_eq!(floor_of(&large_payload_run), None, "the echo returns the whole value");
        run.durability = Durability::Memory;
        assert_eq!(floor_of(&run).expect("it is an algorithm").least_us, 120.0);
        run.algorithm = "echo".to_owned();
        assert_eq!(floor_of(&run), None);
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn probes_measure_the_disk_and_leave_no_file() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let directory = temp_dir.path().join("floor");
        std::fs::create_dir_all(&directory).expect("a directory");
        let median = SyncProbe::start(&directory).into_median();
        assert!(median.expect("it syncs") > Duration::ZERO);
        let bandwidth = disk_bandwidth(&directory, 3, Duration::ZERO);
        assert!(bandwidth.expect("it writes") > 0.0);
        // Only an empty directory can be removed like this.
        std::fs::remove_dir(&directory).expect("it is empty");
    }
}
