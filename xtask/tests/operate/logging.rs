//! Nodes whose standard error is not read.

use super::cluster::{Cluster, TestDir, free_addresses, join_addresses};
use rustix::process::Signal;
use std::{
    io::Write as _,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Command,
};

#[test]
fn a_node_with_a_stalled_log_serves_and_exits() {
    // A socket, as under journald, with a full buffer.
    let (_reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();

    let (directory, addresses) = (TestDir::new("stalled-log"), free_addresses(1));
    directory.expect_exit(0, &["init", "cluster", "--at", &join_addresses(&addresses)]);
    let start = || {
        let mut cluster = Cluster::stopped(directory.0.join("cluster"), addresses.clone());
        let mut command = Command::new(crate::program());
        command.env("RUST_LOG", "info,consensus_request=trace");
        cluster.start_with_stderr(1, command, OwnedFd::from(writer.try_clone().unwrap()));
        cluster
    };
    let mut cluster = start();
    directory.expect_exit(0, &["kv", "key", "1", "--config", "cluster/node-1.toml"]);
    // A second process for the same node fails, and cannot print why.
    assert_eq!(start().wait_for_exit(1).code(), Some(2));
    cluster.signal(1, Signal::TERM);
    assert!(cluster.wait_for_exit(1).success());
}
