//! A server on an old copy of its data directory.

use super::cluster::{Cluster, TestDir};
use std::{fs, process::Command};

#[test]
fn a_node_on_an_old_copy_stays_stopped_until_it_rejoins() {
    let directory = TestDir::new("old-copy");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let write = || directory.expect_exit(0, &["kv", "key", "value", "--config", "old/node-1.toml"]);
    let program = crate::program().as_ref();
    let (data_dir, copy) = (cluster.dir.join("data-3"), cluster.dir.join("copy"));
    // Without node 2, every write needs node 3.
    cluster.kill_node(2);
    write();
    cluster.stop_node(3);
    let copy_status = Command::new("cp").arg("-a").args([&data_dir, &copy]).status();
    assert!(copy_status.unwrap().success());
    cluster.start_node(3, program);
    write();
    cluster.kill_node(3);
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(copy, data_dir).unwrap();

    cluster.start_node(3, program);
    assert_eq!(cluster.wait_for_exit(3).code(), Some(1));
    let output = directory.expect_exit(2, &["node", "--config", "old/node-3.toml"]);
    assert!(output.contains("is an old copy or a clone"), "{output}");
    cluster.start_node(2, program);
    cluster.rejoin_node(3);
    cluster.wait_for_log(3, "votes again");
}
