//! Adding and removing members, and the commands' output afterwards.

use super::cluster::{Cluster, TIMEOUT, TestDir, free_addresses};
use consensus_core::sharded::store::shard_of;
use std::{fs, path::Path, time::Instant};

const CONFIG_ARGS: [&str; 2] = ["--config", "old/node-1.toml"];

/// The file lists only the three initial members, and an operator keeps using it for years.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_file_of_an_initial_member_shows_the_current_members() {
    let directory = TestDir::new("members");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let run = |args: &[&str]| directory.expect_exit(0, &[args, &CONFIG_ARGS].concat());
    let address = free_addresses(1)[0].to_string();
    run(&["members", "--add", &address]);
    cluster.start_node(4, Path::new(crate::program()));
    run(&["members", "--promote", "4"]);
    let output = run(&["members", "--add", &address]);
    assert!(output.contains("votes already"), "{output}");
    let row = |table: &str, row_prefix: &str| {
        let mut rows = table.lines().map(str::trim);
        rows.find(|row| row.starts_with(row_prefix)).map(str::to_owned)
    };
    // If the machine stalls node 4 between the two commands, another node is elected.
    let tables = (0..3).map(|_| {
        run(&["members", "--lead", "4"]);
        run(&["inspect"])
    });
    let mut rows = tables.map(|table| row(&table, "4 ").unwrap());
    assert!(rows.any(|row| row.contains("leader")), "node 4 never led");

    run(&["members", "--remove", "2"]);
    let table = run(&["inspect"]);
    assert!(row(&table, "2 ").unwrap().contains("no member"), "{table}");
    cluster.stop_node(2);
    let table = run(&["inspect"]);
    assert_eq!(row(&table, "2 "), None, "{table}");
}

/// Covers a new node, and a node whose disk is lost.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn every_group_adds_a_node() {
    let directory = TestDir::new("members-groups");
    let run = |status, args: &[&str]| directory.expect_exit(status, args);
    let mut cluster = Cluster::bootstrap_groups(&directory, 3);
    let run_members = |args: &[&str]| run(0, &[&["members"], args, &CONFIG_ARGS].concat());
    let transfer_all_groups_to_node_4 = || {
        for group in ["1", "2", "3"] {
            let lead_args = ["members", "--lead", "4", "--group", group];
            // A node that has just started may not be connected yet.
            let deadline = Instant::now() + TIMEOUT;
            while !directory.run(&[&lead_args[..], &CONFIG_ARGS].concat()).status.success() {
                assert!(Instant::now() < deadline, "node 4 never led group {group}");
            }
        }
    };
    let output = run_members(&["--add", &free_addresses(1)[0].to_string()]);
    assert!(output.contains("all 3 groups"), "{output}");
    let program = Path::new(crate::program());
    cluster.start_node(4, program);
    run_members(&["--promote", "4"]);
    let mut tables = (0..3).map(|_| {
        transfer_all_groups_to_node_4();
        run(0, &[&["inspect"], &CONFIG_ARGS[..]].concat())
    });
    assert!(tables.any(|table| table.contains("leads 3 of 3")));
    for key in ["a", "b", "c", "d"] {
        run(0, &[&["kv", key, "value"], &CONFIG_ARGS[..]].concat());
        assert_eq!(run(0, &[&["kv", key], &CONFIG_ARGS[..]].concat()), "value\n");
    }

    let backup_args = ["backup", "one-group"];
    let output = run(0, &[&["backup", "all-groups"], &CONFIG_ARGS[..]].concat());
    assert!(output.contains("3 groups of cluster"), "{output}");
    run(0, &[&backup_args[..], &["--group", "2"], &CONFIG_ARGS].concat());
    run(0, &["backup", "one-group", "--verify"]);

    cluster.kill_node(4);
    let output = run(0, &["recover", "old/data-4"]);
    assert!(output.contains("kept: 3 groups"), "{output}");
    fs::remove_dir_all(cluster.dir.join("data-4")).unwrap();
    cluster.rejoin_node(4);
    cluster.wait_for_log(4, "votes again");
    transfer_all_groups_to_node_4();
    // From now on the node starts without special flags.
    cluster.stop_node(4);
    cluster.start_node(4, program);
    transfer_all_groups_to_node_4();
    // A node that has left one group remains a member of the other groups.
    let output = run_members(&["--remove", "2", "--group", "1"]);
    assert!(!output.contains("stop it"), "{output}");
    let table = run(0, &[&["inspect"], &CONFIG_ARGS[..]].concat());
    assert!(!table.contains("no member"), "{table}");
    let output = run_members(&["--remove", "2"]);
    assert!(output.contains("gone in every group: stop it"), "{output}");
    let table = run(0, &[&["inspect"], &CONFIG_ARGS[..]].concat());
    assert!(table.contains("no member"), "{table}");
    // A node that was never added cannot be promoted.
    let output = run(2, &[&["members", "--promote", "9"], &CONFIG_ARGS[..]].concat());
    assert!(output.contains("group 1"), "{output}");
    // An operator who has mistyped the number would stop a member.
    let output = run(2, &[&["members", "--remove", "9"], &CONFIG_ARGS[..]].concat());
    assert!(output.contains("node 9 belongs to no group"), "{output}");
}

#[test]
#[ignore = "long tier: waits for real timeouts"]
fn kv_command_writes_reads_and_reports_errors() {
    let directory = TestDir::new("kv");
    let cluster = Cluster::bootstrap(&directory, "multipaxos");
    let run = |status, args: &[&str]| {
        directory.expect_exit(status, &[&["kv"], args, &CONFIG_ARGS].concat())
    };
    assert!(run(0, &["greeting", "hello"]).starts_with("written as entry "));
    assert_eq!(run(0, &["greeting"]), "hello\n");
    assert_eq!(run(1, &["other"]), "problem: `other` has no value\n");
    drop(cluster);
    assert!(run(2, &["greeting"]).starts_with("error: "));
}

/// An operator checks a file before SIGHUP.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_file_of_a_running_node_can_be_checked() {
    let directory = TestDir::new("check");
    let cluster = Cluster::bootstrap(&directory, "raft");
    let kv_args = ["kv", "greeting", "hello"];
    directory.expect_exit(0, &[&kv_args[..], &CONFIG_ARGS].concat());
    let check_args = ["node", "--check"];
    directory.expect_exit(0, &[&check_args[..], &CONFIG_ARGS].concat());
    drop(cluster);
}

/// Each group has its own indexes, so the entry at which an application panicked is identified by
/// group and index.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn wal_shows_the_entry_of_the_named_group() {
    let directory = TestDir::new("entry-group");
    let addresses = free_addresses(1);
    directory.expect_exit(0, &["found", "old", "--at", &addresses[0].to_string()]);
    let dir = directory.0.join("old");
    let file = dir.join("node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("groups = 2\n{text}")).unwrap();
    let mut cluster = Cluster::start(dir, addresses);
    let writes = [1, 2].map(|group| {
        let mut keys = (0..).map(|number: u32| format!("key-{number}"));
        let key = keys.find(|key| shard_of(key.as_bytes(), 2).0 == group).unwrap();
        // Longer than two lines of the output, which has 16 bytes in each.
        let value = group.to_string().repeat(32);
        let output = directory.expect_exit(0, &[&["kv", &key, &value], &CONFIG_ARGS[..]].concat());
        let entry_index = output.trim().strip_prefix("written as entry ").unwrap();
        (group.to_string(), entry_index.to_owned(), value)
    });
    // A retried call has two entries, so the indexes may differ. Both groups have the lower one.
    let indexes = writes.iter().map(|(_, entry_index, _)| entry_index);
    let common_index =
        indexes.min_by_key(|entry_index| entry_index.parse::<u64>().unwrap()).unwrap();
    cluster.stop_node(1);
    let run_wal = |status, args: &[&str]| {
        directory.expect_exit(status, &[&["wal", "old/data-1"], args].concat())
    };
    for (group, entry_index, value) in &writes {
        let output = run_wal(0, &["--entry", entry_index, "--group", group]);
        assert!(output.contains(&value[..16]), "{output}");
    }
    let output = run_wal(2, &["--entry", common_index]);
    assert!(output.contains("--group 1"), "{output}");
    let output = run_wal(2, &["--entry", common_index, "--group", "3"]);
    assert!(output.contains("no entry of group 3"), "{output}");
}
