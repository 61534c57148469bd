//! Adding and removing members, and the commands' output afterwards.

use super::cluster::{Cluster, PATIENCE, TestDir, places};
use consensus_core::sharded::store::shard_of;
use std::{fs, path::Path, time::Instant};

const CONFIG: [&str; 2] = ["--config", "old/node-1.toml"];

/// The file lists only the three initial members, and an operator keeps using it for years.
#[test]
fn the_file_of_an_initial_member_shows_the_current_members() {
    let directory = TestDir::new("members");
    let mut cluster = Cluster::found(&directory, "raft");
    let run = |words: &[&str]| directory.ended(0, &[words, &CONFIG].concat());
    let at = places(1)[0].to_string();
    run(&["members", "--add", &at]);
    cluster.start_node(4, Path::new(crate::program()));
    run(&["members", "--promote", "4"]);
    let said = run(&["members", "--add", &at]);
    assert!(said.contains("votes already"), "{said}");
    let row = |table: &str, node: &str| {
        let mut rows = table.lines().map(str::trim);
        rows.find(|row| row.starts_with(node)).map(str::to_owned)
    };
    // A machine that stalls node 4 between the two commands has another one elected.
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

/// One that is new, and one whose disk is lost.
#[test]
fn every_group_adds_a_node() {
    let directory = TestDir::new("members-groups");
    let run = |status, words: &[&str]| directory.ended(status, words);
    let mut cluster = Cluster::found_groups(&directory, 3);
    let members = |words: &[&str]| run(0, &[&["members"], words, &CONFIG].concat());
    let leads_everywhere = || {
        for group in ["1", "2", "3"] {
            let lead = ["members", "--lead", "4", "--group", group];
            // A node that has just started may not be connected yet.
            let until = Instant::now() + PATIENCE;
            while !directory
                .run(&[&lead[..], &CONFIG].concat())
                .status
                .success()
            {
                assert!(Instant::now() < until, "node 4 never led group {group}");
            }
        }
    };
    let said = members(&["--add", &places(1)[0].to_string()]);
    assert!(said.contains("all 3 groups"), "{said}");
    let program = Path::new(crate::program());
    cluster.start_node(4, program);
    members(&["--promote", "4"]);
    let mut tables = (0..3).map(|_| {
        leads_everywhere();
        run(0, &[&["inspect"], &CONFIG[..]].concat())
    });
    assert!(tables.any(|table| table.contains("leads 3 of 3")));
    for key in ["a", "b", "c", "d"] {
        run(0, &[&["kv", key, "value"], &CONFIG[..]].concat());
        assert_eq!(run(0, &[&["kv", key], &CONFIG[..]].concat()), "value\n");
    }

    let backup = ["backup", "one-group"];
    let said = run(0, &[&["backup", "all-groups"], &CONFIG[..]].concat());
    assert!(said.contains("3 groups of cluster"), "{said}");
    run(0, &[&backup[..], &["--group", "2"], &CONFIG].concat());
    run(0, &["backup", "one-group", "--verify"]);

    cluster.kill_node(4);
    let said = run(0, &["recover", "old/data-4"]);
    assert!(said.contains("kept: 3 groups"), "{said}");
    fs::remove_dir_all(cluster.dir.join("data-4")).unwrap();
    cluster.rejoin_node(4);
    cluster.until_logged(4, "votes again");
    leads_everywhere();
    // From now on it is started as any other.
    cluster.stop_node(4);
    cluster.start_node(4, program);
    leads_everywhere();
    // A node that has left one group belongs to the others.
    let said = members(&["--remove", "2", "--group", "1"]);
    assert!(!said.contains("stop it"), "{said}");
    let table = run(0, &[&["inspect"], &CONFIG[..]].concat());
    assert!(!table.contains("no member"), "{table}");
    let said = members(&["--remove", "2"]);
    assert!(said.contains("gone in every group: stop it"), "{said}");
    let table = run(0, &[&["inspect"], &CONFIG[..]].concat());
    assert!(table.contains("no member"), "{table}");
    // A node that was never added cannot be promoted.
    let said = run(2, &[&["members", "--promote", "9"], &CONFIG[..]].concat());
    assert!(said.contains("group 1"), "{said}");
    // An operator who has mistyped the number would stop a member.
    let said = run(2, &[&["members", "--remove", "9"], &CONFIG[..]].concat());
    assert!(said.contains("node 9 belongs to no group"), "{said}");
}

#[test]
fn an_operator_sees_that_a_cluster_serves() {
    let directory = TestDir::new("kv");
    let cluster = Cluster::found(&directory, "multipaxos");
    let run = |status, words: &[&str]| directory.ended(status, &[&["kv"], words, &CONFIG].concat());
    assert!(run(0, &["greeting", "hello"]).starts_with("written as entry "));
    assert_eq!(run(0, &["greeting"]), "hello\n");
    assert_eq!(run(1, &["other"]), "problem: `other` has no value\n");
    drop(cluster);
    assert!(run(2, &["greeting"]).starts_with("error: "));
}

/// An operator checks a file before SIGHUP.
#[test]
fn the_file_of_a_running_node_can_be_checked() {
    let directory = TestDir::new("check");
    let cluster = Cluster::found(&directory, "raft");
    let kv = ["kv", "greeting", "hello"];
    directory.ended(0, &[&kv[..], &CONFIG].concat());
    let check = ["node", "--check"];
    directory.ended(0, &[&check[..], &CONFIG].concat());
    drop(cluster);
}

/// The entry at which an application panics is that of one group.
#[test]
fn an_entry_is_shown_of_the_group_that_is_named() {
    let directory = TestDir::new("entry-group");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &places[0].to_string()]);
    let dir = directory.0.join("old");
    let file = dir.join("node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("groups = 2\n{text}")).unwrap();
    let mut cluster = Cluster::start(dir, places);
    let written = [1, 2].map(|group| {
        let mut keys = (0..).map(|number: u32| format!("key-{number}"));
        let key = keys
            .find(|key| shard_of(key.as_bytes(), 2).0 == group)
            .unwrap();
        // Longer than two lines of the output, which has 16 bytes in each.
        let value = group.to_string().repeat(32);
        let said = directory.ended(0, &[&["kv", &key, &value], &CONFIG[..]].concat());
        let entry = said.trim().strip_prefix("written as entry ").unwrap();
        (group.to_string(), entry.to_owned(), value)
    });
    // A call that was sent again has two entries. Each group has the lower number.
    let numbers = written.iter().map(|(_, entry, _)| entry);
    let in_both = numbers
        .min_by_key(|entry| entry.parse::<u64>().unwrap())
        .unwrap();
    cluster.stop_node(1);
    let wal =
        |status, words: &[&str]| directory.ended(status, &[&["wal", "old/data-1"], words].concat());
    for (group, entry, value) in &written {
        let said = wal(0, &["--entry", entry, "--group", group]);
        assert!(said.contains(&value[..16]), "{said}");
    }
    let said = wal(2, &["--entry", in_both]);
    assert!(said.contains("--group 1"), "{said}");
    let said = wal(2, &["--entry", in_both, "--group", "3"]);
    assert!(said.contains("no entry of group 3"), "{said}");
}
