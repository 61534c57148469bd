//! Checksums of real node processes, on an operator's command and at intervals.

use super::cluster::{Cluster, Load, TIMEOUT, TestDir, inspect};
use net_quic::testing::retry;
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn replicas_agree_under_load_on_request_and_at_intervals() {
    let directory = TestDir::new("checksum");
    let cluster = Cluster::bootstrap(&directory, "raft");
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(20).await;
    let command = ["checksum", "--config", "old/node-1.toml"];
    let output = block_in_place(|| directory.expect_exit(0, &command));
    assert!(output.contains("all replicas agree at index"), "{output}");
    load.finish().await;

    cluster.configure(&[("checksum_interval", "\"50ms\"")]);
    cluster.send_sighup();
    let operator = cluster.client("operator");
    let check_checksums_repeated = async || match inspect(&operator, 1).await {
        Some(status) if status["checksums"]["recent"][2].is_object() => Ok(()),
        status => Err(status),
    };
    retry(TIMEOUT, check_checksums_repeated).await;
}
