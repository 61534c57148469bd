//! Settings of running nodes are changed under load: files and SIGHUP.

use super::cluster::{Cluster, Load, TestDir, free_addresses, join_addresses, until_all};
use std::{fs, path::Path, time::Instant};

/// `option` is the protocol's effective setting as `inspect` shows it. Its value is the timeout
/// divided by `share`.
async fn changed_under_load(algorithm: &str, option: &str, share: u64) {
    let directory = TestDir::new(&format!("settings-{algorithm}"));
    let mut cluster = Cluster::bootstrap(&directory, algorithm);
    let load = Load::start(cluster.client("client"));
    load.wait_for_writes(100).await;
    let is_set = |ms: u64| {
        let expected = ms * 1_000 / share;
        move |status: &serde_json::Value| status["timeouts_us"][option] == expected
    };
    until_all(&cluster, "has the default", is_set(150)).await;

    cluster.configure(&[
        ("election_timeout", "\"1500ms\""),
        ("snapshot_bytes", "2000"),
        ("calls_open", "100"),
        ("commit_delay", "\"1ms\""),
        ("workers", "3"),
    ]);
    cluster.hang_up();
    until_all(&cluster, "waits for longer", is_set(1_500)).await;
    // The default is 64 MiB, which this load never reaches.
    load.wait_for_writes(300).await;
    let has_snapshots = |status: &serde_json::Value| status["snapshots"]["kept"].as_u64() > Some(1);
    until_all(&cluster, "keeps snapshots", has_snapshots).await;
    for node in 1..=3 {
        let log = fs::read_to_string(cluster.log(node)).unwrap();
        let rejected: Vec<_> = log
            .lines()
            .filter(|l| l.contains("cannot change"))
            .collect();
        assert_eq!(rejected.len(), 1, "{log}");
        assert!(rejected[0].contains("`workers`"), "{log}");
    }

    // The new timeout is in effect: a dead leader goes undetected for that long.
    let operator = cluster.client("operator");
    let status = super::cluster::inspect(&operator, 1).await.unwrap();
    let leader = status["leader"].as_u64().unwrap();
    cluster.kill_node(u16::try_from(leader).unwrap());
    let since = Instant::now();
    load.wait_for_writes(1).await;
    println!("{algorithm}: {:?} without a leader", since.elapsed());

    cluster.configure(&[("election_timeout", "")]);
    cluster.hang_up();
    until_all(&cluster, "has the default again", is_set(150)).await;
    load.wait_for_writes(100).await;
    let written = load.end().await;
    println!("{algorithm}: {written} writes, none failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeouts_and_limits_of_raft_change_without_a_restart() {
    changed_under_load("raft", "election_timeout", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeouts_and_limits_of_multipaxos_change_without_a_restart() {
    changed_under_load("multipaxos", "heartbeat", 3).await;
}

/// The node's terminal was closed, or the program that read its log has exited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_is_not_read_follows_sighup() {
    let directory = TestDir::new("unread");
    let addresses = free_addresses(1);
    directory.expect_exit(0, &["found", "old", "--at", &join_addresses(&addresses)]);
    let mut cluster = Cluster::start(directory.0.join("old"), Vec::new());
    cluster.addresses = addresses;
    cluster.start_unread(1);
    let is_set = |ms: u64| {
        move |status: &serde_json::Value| status["timeouts_us"]["election_timeout"] == ms * 1_000
    };
    until_all(&cluster, "has the default", is_set(150)).await;
    cluster.configure(&[("election_timeout", "\"1500ms\"")]);
    cluster.hang_up();
    until_all(&cluster, "waits for longer", is_set(1_500)).await;
    cluster.stop_node(1);
}

/// Otherwise every initial member would refuse to start at the next reboot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn immutable_settings_are_named_at_sighup() {
    let directory = TestDir::new("for-ever");
    let mut addresses = free_addresses(2);
    let added = addresses.pop().unwrap();
    directory.expect_exit(0, &["found", "old", "--at", &join_addresses(&addresses)]);
    let cluster = Cluster::start(directory.0.join("old"), addresses);
    let is_up = |status: &serde_json::Value| status["node"] == 1;
    until_all(&cluster, "is up", is_up).await;
    cluster.configure(&[("groups", "2"), ("disk", "\"07\""), ("calls_open", "100")]);
    let file = cluster.config(1);
    let text = fs::read_to_string(&file).unwrap();
    let peer = format!("\n[[peer]]\nnode = 2\naddress = \"{added}\"\n");
    fs::write(&file, text + &peer).unwrap();
    cluster.hang_up();
    // This message is logged last.
    let log = cluster.until_logged(1, "calls_open = 100 is in force");
    assert!(log.contains("`groups` never changes"), "{log}");
    assert!(log.contains("`disk` never changes"), "{log}");
    assert!(log.contains("undo the change of node 2"), "{log}");
    assert!(!log.contains("restart it"), "{log}");
}

/// The operator's own copy of the file has a new setting, and overwrites the file that `--rejoin`
/// has changed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_from_before_a_rejoin_is_named_with_the_lines_that_it_lacks() {
    for groups in [1, 2] {
        let directory = TestDir::new(&format!("older-file-{groups}"));
        let mut cluster = Cluster::bootstrap_groups(&directory, groups);
        let file = cluster.config(3);
        let older = fs::read_to_string(&file).unwrap();
        cluster.kill_node(3);
        fs::remove_dir_all(cluster.dir.join("data-3")).unwrap();
        cluster.rejoin_node(3);
        cluster.until_logged(3, "votes again");
        let newer = fs::read_to_string(&file).unwrap();
        let is_written = |line: &&str| line.starts_with("joins = ") || line.starts_with("disk = ");
        let written: Vec<_> = newer.lines().filter(is_written).take(2).collect();

        // The data directory knows how the node has joined.
        cluster.stop_node(3);
        fs::write(&file, &older).unwrap();
        directory.expect_exit(0, &["node", "--check", "--config", "old/node-3.toml"]);
        cluster.start_node(3, Path::new(crate::program()));
        let has_leader = |status: &serde_json::Value| {
            status["leader"].is_u64()
                || (0..2).all(|group| status["groups"][group]["leader"].is_u64())
        };
        until_all(&cluster, "knows a leader", has_leader).await;
        // A directory of release 0.1.2 does not.
        for group in ["", "groups/1", "groups/2"] {
            let _ = fs::remove_file(cluster.dir.join("data-3").join(group).join("joined"));
        }

        fs::write(&file, format!("commit_delay = \"1ms\"\n{older}")).unwrap();
        cluster.hang_up();
        let log = cluster.until_logged(3, "commit_delay is in force");
        for line in &written {
            assert!(log.contains(&format!("write `{line}` again")), "{log}");
        }
        assert!(!log.contains("restart it"), "{log}");

        cluster.stop_node(3);
        let node = ["node", "--config", "old/node-3.toml"];
        let check = [&node[..], &["--check"]].concat();
        let without_joins = newer.lines().filter(|line| !line.starts_with("joins = "));
        let without_joins = without_joins.collect::<Vec<_>>().join("\n");
        let mut named = Vec::new();
        for text in [&without_joins, &older] {
            fs::write(&file, text).unwrap();
            for command in [&node[..], &check] {
                let output = directory.expect_exit(2, command);
                assert_eq!(output.lines().count(), 1, "{output}");
                assert!(
                    output.contains("older than its last `--rejoin`"),
                    "{output}"
                );
                let lines = output.split('`').filter(is_written);
                named = lines.map(str::to_owned).collect();
            }
        }
        assert_eq!(named.len(), 2, "{named:?}");
        named.extend(
            older
                .lines()
                .filter(|line| !is_written(line))
                .map(str::to_owned),
        );
        fs::write(&file, named.join("\n")).unwrap();
        directory.expect_exit(0, &check);
        cluster.start_node(3, Path::new(crate::program()));
        until_all(&cluster, "is up", |node_status| {
            node_status["node"].is_u64()
        })
        .await;
    }
}
