//! A server on an old copy of its data directory.

use super::cluster::{Cluster, TestDir, free_addresses, join_addresses};
use std::{fs, process::Command};

#[test]
#[ignore = "long tier: too slow without optimization"]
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

#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_cluster_is_recovered_from_snapshots_of_different_ages() {
    for (algorithm, group_count) in [("paxos", 1), ("multipaxos", 1), ("raft", 1), ("raft", 2)] {
        let directory = TestDir::new(&format!("snapshots-{algorithm}-{group_count}"));
        let mut cluster = match group_count {
            1 => Cluster::bootstrap(&directory, algorithm),
            _ => Cluster::bootstrap_groups(&directory, group_count),
        };
        let write =
            |value| directory.expect_exit(0, &["kv", "key", value, "--config", "old/node-1.toml"]);
        // While one node is down and another is still starting, there is no quorum. Paxos then ends
        // a write as unknown, but a read is retried.
        let wait_for_quorum =
            || directory.expect_exit(0, &["kv", "key", "--config", "old/node-1.toml"]);
        write("first");
        // Without node 3, every write needs both other nodes.
        cluster.kill_node(3);
        wait_for_quorum();
        write("second");
        cluster.kill_node(2);
        let copy_status =
            Command::new("cp").args(["-a", "data-2", "copy"]).current_dir(&cluster.dir).status();
        assert!(copy_status.unwrap().success());
        cluster.start_node(2, crate::program().as_ref());
        wait_for_quorum();
        write("third");
        cluster.stop_node(1);
        cluster.kill_all();

        let output = directory.expect_exit(0, &["recover", "old/data-1", "old/data-2"]);
        assert!(!output.contains("old copy"), "{output}");
        let survivor_args = ["recover", "old/data-1", "old/copy"];
        let output = directory.expect_exit(0, &survivor_args);
        assert!(output.contains("old/data-1 has seen a later state of node 2"), "{output}");
        assert!(output.contains("LOST") && !output.contains("start them instead"), "{output}");
        let addresses = free_addresses(1);
        let address_list = join_addresses(&addresses);
        let args = [&survivor_args[..], &["--into", "new", "--at", &address_list]].concat();
        assert!(directory.expect_exit(2, &args).contains("--accept-loss"));
        directory.expect_exit(0, &[&args[..], &["--accept-loss"]].concat());
        let _new_cluster = Cluster::start(directory.0.join("new"), addresses);
        let value = directory.expect_exit(0, &["kv", "key", "--config", "new/node-1.toml"]);
        assert!(value.contains("third"), "{value}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_that_was_added_in_a_restore_drill_does_not_keep_the_real_cluster_from_serving() {
    let directory = TestDir::new("grown-drill");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let run = |args: &[&str]| {
        directory.expect_exit(0, &[args, &["--config", "old/node-1.toml"]].concat())
    };
    let program = crate::program().as_ref();
    let restart_after = |cluster: &mut Cluster, script: &str| {
        cluster.kill_all();
        let status = Command::new("sh").args(["-ec", script]).current_dir(&cluster.dir).status();
        assert!(status.unwrap().success());
        (1..=3).for_each(|node| cluster.start_node(node, program));
    };
    run(&["kv", "key", "first"]);
    restart_after(&mut cluster, "mkdir real; cp -a data-? real");
    run(&["kv", "key", "drill"]);
    cluster.add_node(&directory, 4);
    // A checksum needs every node to be connected to the leader.
    run(&["members", "--lead", "4"]);
    run(&["checksum"]);
    cluster.stop_node(4);
    restart_after(&mut cluster, "rm -r data-[123]; mv real/* .");
    run(&["checksum"]);
    cluster.start_node(4, program);
    for node in 1..=3 {
        cluster.wait_for_log(node, "node 4 takes this node for an old copy");
    }
    run(&["kv", "key", "second"]);
}

#[test]
#[ignore = "long tier: waits for real timeouts"]
fn recover_and_rejoin_reject_a_directory_from_a_restore_drill() {
    let directory = TestDir::new("drill-directory");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let write =
        |value| directory.expect_exit(0, &["kv", "key", value, "--config", "old/node-1.toml"]);
    let program = crate::program().as_ref();
    write("first");
    cluster.kill_all();
    let shell = |script: &str| {
        let status =
            Command::new("sh").args(["-ec", script]).current_dir(directory.0.join("old")).status();
        assert!(status.unwrap().success());
    };
    shell("mkdir real drill; cp -a data-? real");
    for (value, script) in
        [("drill", "mv data-? drill; mv real/* ."), ("real", "rm -r data-1; mv drill/data-1 .")]
    {
        // Each write needs node 1, so both peers witness its history.
        cluster.start_node(1, program);
        for peer in [2, 3] {
            cluster.start_node(peer, program);
            write(value);
            cluster.stop_node(peer);
        }
        cluster.stop_node(1);
        shell(script);
    }

    let address_list = join_addresses(&free_addresses(1));
    let recover_args = [
        "recover",
        "--into",
        "new",
        "--at",
        &address_list,
        "--accept-loss",
        "old/data-2",
        "old/data-3",
    ];
    let error = directory.expect_exit(2, &[&recover_args[..], &["old/data-1"]].concat());
    assert!(error.contains("old/data-2 and old/data-1 each take the other"), "{error}");
    assert_eq!(directory.count_with_prefix("new"), 0);
    directory.expect_exit(0, &recover_args);

    (2..=3).for_each(|node| cluster.start_node(node, program));
    write("last");
    cluster.rejoin_node(1);
    assert_eq!(cluster.wait_for_exit(1).code(), Some(2));
    let log = fs::read_to_string(cluster.log_path(1)).unwrap();
    assert!(log.contains("away and repeat the command") && !log.contains("votes again"), "{log}");
    shell("mv data-1 drill");
    cluster.rejoin_node(1);
    cluster.wait_for_log(1, "votes again");
}
