//! CPU time per command in memory: three nodes on one thread, from propose until all three have
//! decided the command.

#[cfg(feature = "protoc")]
use crate::raft_rs_peer;
use crate::{best, omnipaxos_peer, ours, table};
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

const WINDOWS: [usize; 4] = [1, 16, 256, 4096];
/// Turns of each system with each window; the median counts.
const TURNS: usize = 7;
/// Minimum CPU time of a turn.
const TURN_CPU_TIME: Duration = Duration::from_millis(150);

/// CPU time that this thread has used: other processes on the machine do not count.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// Three nodes that can decide commands.
pub(crate) trait Cluster {
    /// Proposes `window` commands and returns when all three nodes have decided them.
    fn decide(&mut self, window: usize);
}

/// Starts a cluster that will decide this many commands per batch.
type StartCluster = fn(usize) -> Box<dyn Cluster>;

/// The others with the batching that they offer, and without. Ours always take a window as one proposal. They are last,
/// and compared with the best of the others.
const CONTENDERS: &[(&str, bool, StartCluster)] = &[
    #[cfg(feature = "protoc")]
    ("raft-rs 0.7.0", false, |_| raft_rs_peer::start(false)),
    #[cfg(feature = "protoc")]
    ("raft-rs 0.7.0, batched", false, |_| raft_rs_peer::start(true)),
    ("omnipaxos 0.2.4", false, |_| omnipaxos_peer::start(1)),
    ("omnipaxos 0.2.4, batched", false, omnipaxos_peer::start),
    ("multipaxos", true, |_| ours::multipaxos()),
    ("raft", true, |_| ours::raft()),
];

/// Nanoseconds per command, in one turn of a fresh cluster.
fn measure_turn(start: StartCluster, window: usize) -> f64 {
    let mut cluster = start(window);
    // The first access to memory is expensive, so it is not measured.
    cluster.decide(window);
    let (started_at, mut command_count) = (cpu_time(), 0);
    while cpu_time() - started_at < TURN_CPU_TIME {
        for _ in 0..(256 / window).max(1) {
            cluster.decide(window);
            command_count += window;
        }
    }
    (cpu_time() - started_at).as_nanos() as f64 / command_count as f64
}

/// The median turn of each system. The systems take turns.
fn median_nanos_per_command(window: usize) -> Vec<f64> {
    let mut turn_nanos = vec![Vec::new(); CONTENDERS.len()];
    for _ in 0..TURNS {
        for (contender, turn_nanos) in CONTENDERS.iter().zip(&mut turn_nanos) {
            turn_nanos.push(measure_turn(contender.2, window));
        }
    }
    for turn_nanos in &mut turn_nanos {
        turn_nanos.sort_unstable_by(f64::total_cmp);
    }
    turn_nanos.iter().map(|turn_nanos| turn_nanos[TURNS / 2]).collect()
}

/// Prints the table.
pub(crate) fn show() {
    let mut table =
        table("CPU per command, in memory", WINDOWS.map(|window| format!("window {window}")));
    let columns: Vec<Vec<f64>> = WINDOWS.into_iter().map(median_nanos_per_command).collect();
    for (row, (name, is_ours, _)) in CONTENDERS.iter().enumerate() {
        let cells = columns.iter().map(|column| {
            let time = column[row];
            if !is_ours {
                return format!("{time:.0} ns");
            }
            let peer_times = column.iter().zip(CONTENDERS).filter(|(_, (_, is_ours, _))| !is_ours);
            let best_peer_time = best(peer_times.map(|(time, _)| *time), f64::min);
            format!("{time:.0} ns ({:.2}×)", time / best_peer_time)
        });
        table.add_row(std::iter::once((*name).to_owned()).chain(cells));
    }
    println!("{table}");
    println!("in parentheses: ratio to the best peer");
    println!(
        "a window is one proposal for ours and for raft-rs, batched; omnipaxos takes its commands one by one"
    );
}
