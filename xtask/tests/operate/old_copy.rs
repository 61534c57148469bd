//! A server on an old copy of its data directory.

use super::cluster::{Cluster, TestDir};
use std::{fs, process::Command};

#[test]
fn a_node_on_an_old_copy_stays_stopped_until_it_rejoins() {
    let directory = TestDir::new("old-copy");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let write = || directory.expect_exit(0, &["kv", "key", "value", "--config", "old/node-1.toml"]);
    let program = crate::program().as_ref();
    let (data, copy) = (cluster.dir.join("data-3"), cluster.dir.join("copy"));
    // Without node 2, every write needs node 3.
    cluster.kill_node(2);
    write();
    cluster.stop_node(3);
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status();
    assert!(copied.unwrap().success());
    cluster.start_node(3, program);
    write();
    cluster.kill_node(3);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();

    cluster.start_node(3, program);
    assert_eq!(cluster.until_exited(3).code(), Some(1));
    let output = directory.expect_exit(2, &["node", "--config", "old/node-3.toml"]);
    assert!(output.contains("is an old copy or a clone"), "{output}");
    cluster.start_node(2, program);
    cluster.rejoin_node(3);
    cluster.until_logged(3, "votes again");
}
