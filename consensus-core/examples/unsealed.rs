//! Measures how much of a write-ahead log is acknowledged but not yet sealed when its process is killed.
//!
//! ```text
//! cargo run --release -p consensus-core --features wal --example unsealed -- 100
//! ```
//!
//! A child process appends batches, with two in flight, and prints each acknowledgement. It is
//! killed 100 times under load, and 10 times one second after its last write. After each kill, a
//! byte of the newest acknowledged record is flipped. If a later group on disk seals that record,
//! the log must detect the corruption, or this program fails. The unsealed records are the window
//! that it measures.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use consensus_core::{
    ClusterId, GroupId, Lsn, NodeId,
    storage::{
        Append, Completion, Disk, DiskFailure,
        wal::{Identity, Options, RecordPlace, Wal, format, inspect, places},
    },
};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc::{Sender, channel},
    thread::sleep,
    time::{Duration, Instant},
};

const IDENTITY: Identity = Identity { cluster: ClusterId(1), node: NodeId(1) };
const RECORDS_PER_BATCH: u64 = 16;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [directory, batch_count] => {
            write_batches(Path::new(directory), batch_count.parse().expect("a number"))
        }
        [kill_count] => measure(kill_count.parse().expect("a number")),
        _ => {
            eprintln!("usage: unsealed KILLS");
            std::process::exit(2);
        }
    }
}

struct DurableSender(Sender<Lsn>);

impl Completion for DurableSender {
    fn durable(&self, _: GroupId, lsn: Lsn) {
        let _ = self.0.send(lsn);
    }
    fn failed(&self, failure: DiskFailure) {
        panic!("{failure}");
    }
    fn full(&self, full: bool) {
        assert!(!full, "the disk is full");
    }
}

/// The child process: writes the given number of batches, then idles until it is killed.
fn write_batches(directory: &Path, batch_count: u64) {
    let (sender, durable_lsns) = channel();
    let mut log =
        Wal::open(directory, IDENTITY, Options::default(), DurableSender(sender)).unwrap();
    let (mut out, mut next_lsn) = (std::io::stdout().lock(), 1);
    let mut print_lsn = |lsn: Lsn| {
        writeln!(out, "{lsn}").unwrap();
        out.flush().unwrap();
        lsn.0
    };
    let mut durable_lsn = 0;
    for _ in 0..batch_count {
        let mut append = Append::new(GroupId(0), Lsn(next_lsn));
        for _ in 0..RECORDS_PER_BATCH {
            append.push(|out| out.extend_from_slice(&[7; 64]));
        }
        append.forced = true;
        log.wal.append(append);
        next_lsn += RECORDS_PER_BATCH;
        while durable_lsn + RECORDS_PER_BATCH < next_lsn - 1 {
            durable_lsn = print_lsn(durable_lsns.recv().unwrap());
        }
    }
    while let Ok(lsn) = durable_lsns.recv() {
        print_lsn(lsn);
    }
}

/// The state of the log after one kill.
struct KillResult {
    /// Acknowledged records that are not sealed.
    unsealed_records: u64,
    /// Time since the newest record was acknowledged.
    acknowledgement_age: Duration,
    /// Whether opening the log fails after a byte of the newest record is flipped.
    is_flip_detected: bool,
}

/// Next to this executable, because the system's temporary directory may be in memory, where a sync
/// takes no time.
fn directory() -> PathBuf {
    let program = std::env::current_exe().unwrap();
    program.with_file_name(format!("unsealed-log-{}", std::process::id()))
}

fn measure(kill_count: u32) {
    println!("the log is in {}", directory().display());
    let mut results_under_load = Vec::new();
    for kill_index in 0..kill_count {
        let kill_delay = Duration::from_millis(40 + u64::from(kill_index) * 37 % 200);
        results_under_load.push(kill_and_inspect(u64::MAX, kill_delay));
    }
    print_summary("under load", &mut results_under_load);
    let mut idle_results: Vec<KillResult> =
        (0..10).map(|_| kill_and_inspect(2, Duration::from_secs(1))).collect();
    print_summary("a second after the last write", &mut idle_results);
    assert!(idle_results.iter().all(|result| result.is_flip_detected), "an idle log is not sealed");
}

fn print_summary(label: &str, results: &mut [KillResult]) {
    let undetected_count = results.iter().filter(|result| !result.is_flip_detected).count();
    println!(
        "killed {label}: {} times, a flipped byte noticed {}",
        results.len(),
        results.len() - undetected_count
    );
    let unsealed_results: Vec<&KillResult> =
        results.iter().filter(|result| result.unsealed_records > 0).collect();
    let Some(max_unsealed_records) =
        unsealed_results.iter().map(|result| result.unsealed_records).max()
    else {
        println!("  no acknowledged record was left unsealed");
        return;
    };
    let longest_age =
        unsealed_results.iter().map(|result| result.acknowledgement_age).max().unwrap_or_default();
    println!(
        "  {} left acknowledged records unsealed: at most {max_unsealed_records} (a batch has {RECORDS_PER_BATCH}), \
         acknowledged at most {:.1} ms before",
        unsealed_results.len(),
        longest_age.as_secs_f64() * 1e3
    );
}

fn kill_and_inspect(batch_count: u64, kill_delay: Duration) -> KillResult {
    let directory = directory();
    let _ = fs::remove_dir_all(&directory);
    format(&directory, IDENTITY).unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .arg(&directory)
        .arg(batch_count.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let (started_tx, started_rx) = channel();
    let reader = std::thread::spawn(move || {
        let mut last_acknowledgement = (0, Instant::now());
        for line in lines.map_while(Result::ok) {
            last_acknowledgement = (line.parse().unwrap(), Instant::now());
            if last_acknowledgement.0 >= RECORDS_PER_BATCH * batch_count.min(2) {
                let _ = started_tx.send(());
            }
        }
        last_acknowledgement
    });
    started_rx.recv().expect("it writes");
    sleep(kill_delay);
    child.kill().unwrap();
    let killed_at = Instant::now();
    child.wait().unwrap();
    let (acknowledged_lsn, acknowledged_at): (u64, Instant) = reader.join().unwrap();
    let result = inspect_log(
        &directory,
        acknowledged_lsn,
        killed_at.saturating_duration_since(acknowledged_at),
    );
    fs::remove_dir_all(&directory).unwrap();
    result
}

fn inspect_log(
    directory: &Path,
    acknowledged_lsn: u64,
    acknowledgement_age: Duration,
) -> KillResult {
    let records = places(directory).unwrap();
    let acknowledged_records: Vec<&RecordPlace> =
        records.iter().filter(|record| record.lsn.0 <= acknowledged_lsn).collect();
    let unsealed_records =
        acknowledged_records.iter().filter(|record| !record.sealed).count() as u64;
    let newest_record = acknowledged_records.last().expect("something was acknowledged");
    let is_flip_detected = detects_flipped_byte(directory, newest_record);
    if let Some(last_sealed) = acknowledged_records.iter().rev().find(|record| record.sealed) {
        assert!(
            detects_flipped_byte(directory, last_sealed),
            "record {} was silently truncated",
            last_sealed.lsn
        );
    }
    KillResult { unsealed_records, acknowledgement_age, is_flip_detected }
}

/// Whether opening the log fails when a byte of this record is flipped.
fn detects_flipped_byte(directory: &Path, record: &RecordPlace) -> bool {
    let file: &PathBuf = &record.file;
    let original_bytes = fs::read(file).unwrap();
    let mut corrupted_bytes = original_bytes.clone();
    corrupted_bytes[(record.offset + record.bytes / 2) as usize] ^= 1;
    fs::write(file, corrupted_bytes).unwrap();
    let is_flip_detected = inspect(directory).unwrap().problem.is_some();
    fs::write(file, original_bytes).unwrap();
    is_flip_detected
}
