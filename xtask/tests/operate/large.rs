//! Backup of a large state, and its effect on the clients' latency. `STATE_MIB=1024` sets the size; the
//! figures are printed.

use super::cluster::{Cluster, TIMEOUT, TestDir};
use consensus_core::kv;
use net_quic::Client;
use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

const VALUE_BYTES: usize = 64 << 10;
const CLIENT_COUNT: u64 = 8;

/// Writes `count` values of 64 KiB.
async fn write_large_values(client: &Client, value_count: u64) {
    let writers = (0..CLIENT_COUNT).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut session = client.session(TIMEOUT).await.unwrap();
            for key_index in (writer..value_count).step_by(CLIENT_COUNT as usize) {
                // All values differ, so that no compression can make them smaller.
                let value = key_index
                    .wrapping_mul(0x9E37_79B9_7F4A_7C15)
                    .to_le_bytes()
                    .repeat(VALUE_BYTES / 8);
                let put = kv::put(format!("large-{key_index}").as_bytes(), &value);
                session.call(put).await.expect("no request fails");
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
}

/// The sorted latencies of small writes from several clients, until `stop_flag` is set.
async fn measure_latencies(client: &Client, stop_flag: Arc<AtomicBool>) -> Vec<Duration> {
    let writers = (0..CLIENT_COUNT).map(|writer| {
        let (client, stop_flag) = (client.clone(), Arc::clone(&stop_flag));
        tokio::spawn(async move {
            let mut session = client.session(TIMEOUT).await.unwrap();
            let mut latencies = Vec::new();
            while !stop_flag.load(SeqCst) {
                let (put, started_at) = (kv::put(&writer.to_le_bytes(), &[7; 256]), Instant::now());
                session.call(put).await.expect("no request fails");
                latencies.push(started_at.elapsed());
            }
            latencies
        })
    });
    let mut all_latencies = Vec::new();
    for writer in writers.collect::<Vec<_>>() {
        all_latencies.extend(writer.await.unwrap());
    }
    all_latencies.sort();
    all_latencies
}

fn print_percentiles(label: &str, latencies: &[Duration]) {
    let latency_at_permille =
        |permille: usize| latencies[(latencies.len() * permille / 1000).min(latencies.len() - 1)];
    println!(
        "{label}: {} writes, p50 {:?}, p99 {:?}, longest {:?}",
        latencies.len(),
        latency_at_permille(500),
        latency_at_permille(990),
        latency_at_permille(1000)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_large_state_is_backed_up_and_no_request_fails() {
    let state_mebibytes: u64 = env::var("STATE_MIB").map_or(16, |text| text.parse().unwrap());
    let directory = TestDir::new("large");
    let cluster = Cluster::bootstrap(&directory, "raft");
    let client = cluster.client("client");
    write_large_values(&client, state_mebibytes * 16).await;

    let stop_flag = Arc::<AtomicBool>::default();
    let baseline_load = {
        let (client, stop_flag) = (client.clone(), Arc::clone(&stop_flag));
        tokio::spawn(async move { measure_latencies(&client, stop_flag).await })
    };
    // Measure longer for a larger state, whose backup also takes longer.
    let baseline_duration = Duration::from_secs((state_mebibytes / 16).clamp(1, 20));
    tokio::time::sleep(baseline_duration).await;
    stop_flag.store(true, SeqCst);
    print_percentiles("before", &baseline_load.await.unwrap());

    stop_flag.store(false, SeqCst);
    let concurrent_load = {
        let (client, stop_flag) = (client.clone(), Arc::clone(&stop_flag));
        tokio::spawn(async move { measure_latencies(&client, stop_flag).await })
    };
    let started_at = Instant::now();
    let args = ["backup", "large.backup", "--config", "old/node-1.toml"];
    tokio::task::block_in_place(|| directory.expect_exit(0, &args));
    let elapsed = started_at.elapsed();
    stop_flag.store(true, SeqCst);
    print_percentiles("during", &concurrent_load.await.unwrap());
    let backup_bytes = directory.0.join("large.backup").metadata().unwrap().len();
    println!("backup: {backup_bytes} bytes in {elapsed:?}");
    assert!(backup_bytes >= state_mebibytes << 20);
}
