//! Nodes that were added after bootstrap, and that no file lists.

use super::cluster::{Cluster, TIMEOUT, TestDir, free_addresses, join_addresses};
use std::{fs, path::Path, time::Instant};

const CONFIG_ARGS: [&str; 2] = ["--config", "old/node-1.toml"];

/// Transfers a group's leadership to `node`. Retries, because a node that has just started may not
/// be connected yet.
fn transfer_leadership(directory: &TestDir, node: &str, extra_args: &[&str]) {
    let deadline = Instant::now() + TIMEOUT;
    let args = [&["members", "--lead", node], extra_args, &CONFIG_ARGS].concat();
    while !directory.run(&args).status.success() {
        assert!(Instant::now() < deadline, "node {node} never led: {extra_args:?}");
    }
}

/// The second operator's directory has no files for the nodes that the first operator has added.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_second_operator_adds_another_node_and_removes_none() {
    let directory = TestDir::new("second-operator");
    let mut cluster = Cluster::bootstrap_groups(&directory, 3);
    let address = cluster.add_node(&directory, 4);
    let second_dir = directory.0.join("second");
    fs::create_dir(&second_dir).unwrap();
    for name in ["ca.pem", "ca.key", "operator.pem", "operator.key", "node-1.toml"] {
        fs::copy(cluster.dir.join(name), second_dir.join(name)).unwrap();
    }
    let add = |status, address: &str| {
        let args = ["members", "--config", "second/node-1.toml", "--add", address];
        directory.expect_exit(status, &args)
    };
    let output = add(0, &free_addresses(1)[0].to_string());
    assert!(output.contains("node 5 belongs to all 3 groups"), "{output}");
    // A second node at one address could never be reached.
    let output = add(2, &address);
    assert!(output.contains("with `--remove 4`"), "{output}");
    for group in ["1", "2", "3"] {
        transfer_leadership(&directory, "4", &["--group", group]);
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_interrupted_add_resumes_with_the_same_node() {
    let directory = TestDir::new("add-again");
    let cluster = Cluster::bootstrap_groups(&directory, 3);
    let run_members =
        |args: &[&str]| directory.expect_exit(0, &[&["members"], args, &CONFIG_ARGS].concat());
    let address = free_addresses(1)[0].to_string();
    let first_output = run_members(&["--add", &address]);
    // Simulate an interruption before the last group.
    run_members(&["--remove", "4", "--group", "3"]);
    assert_eq!(run_members(&["--add", &address]), first_output);
    assert!(!cluster.config_path(5).exists(), "a member that never runs");
    run_members(&["--remove", "4", "--group", "3"]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn clients_find_an_added_node_at_its_new_address() {
    let directory = TestDir::new("moved");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let old_address = cluster.add_node(&directory, 4);
    cluster.stop_node(4);
    let new_address = free_addresses(1)[0].to_string();
    let file = cluster.config_path(4);
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace(&old_address, &new_address)).unwrap();
    let move_to = |status, node: u16, address: &str| {
        let move_arg = format!("{node}={address}");
        directory
            .expect_exit(status, &[&["members", "--move", &move_arg], &CONFIG_ARGS[..]].concat())
    };
    // Another node's address, given by mistake, would cut clients off once node 4 leads. That node
    // may be down.
    let other_address = cluster.addresses[2].to_string();
    cluster.stop_node(3);
    let output = move_to(2, 4, &other_address);
    assert!(output.contains("node 3 has the address"), "{output}");
    cluster.start_node(3, Path::new(crate::program()));
    let output = move_to(2, 2, &new_address);
    assert!(output.contains("node 2 is an initial member"), "{output}");
    // A node's address may be changed before the node starts.
    let output = move_to(0, 4, &new_address);
    assert!(output.contains(&format!("node 4 is at {new_address}")), "{output}");
    cluster.start_node(4, Path::new(crate::program()));
    move_to(0, 4, &new_address);
    transfer_leadership(&directory, "4", &[]);
    directory.expect_exit(0, &[&["kv", "greeting", "hello"], &CONFIG_ARGS[..]].concat());
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn commands_reach_the_members_after_the_first_listed_node_is_removed() {
    let directory = TestDir::new("first-removed");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let run = |args: &[&str]| directory.expect_exit(0, &[args, &CONFIG_ARGS[..]].concat());
    run(&["members", "--remove", "1"]);
    cluster.stop_node(1);
    run(&["kv", "key", "value"]);
    assert!(run(&["backup", "backup"]).contains("nodes 2, 3"));
    assert!(run(&["checksum"]).contains("all replicas agree"));
    assert!(!run(&["inspect"]).contains("problem"));
}

/// The removed member's entry must stay in every configuration file.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn initial_member_moves_to_the_address_of_a_removed_member() {
    let directory = TestDir::new("moved-founder");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let remove_args = ["members", "--remove", "3"];
    directory.expect_exit(0, &[&remove_args[..], &CONFIG_ARGS].concat());
    cluster.stop_node(3);
    cluster.stop_node(2);
    let [old_address, new_address] = [1, 2].map(|index| cluster.addresses[index].to_string());
    for node in [1, 2] {
        let file = cluster.config_path(node);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace(&old_address, &new_address)).unwrap();
    }
    cluster.send_sighup();
    cluster.start_node(2, Path::new(crate::program()));
    // This write needs both remaining nodes.
    directory.expect_exit(0, &[&["kv", "greeting", "hello"], &CONFIG_ARGS[..]].concat());
    directory.expect_exit(0, &[&["inspect"], &CONFIG_ARGS[..]].concat());
}

/// The node's `--rejoin` was interrupted, and the node was then started normally.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_that_its_groups_have_not_readmitted_is_not_a_healthy_voter() {
    let directory = TestDir::new("rejoin-cut-off");
    let mut cluster = Cluster::bootstrap_groups(&directory, 2);
    for group in ["1", "2"] {
        transfer_leadership(&directory, "1", &["--group", group]);
    }
    cluster.stop_node(3);
    fs::rename(cluster.dir.join("data-3"), cluster.dir.join("data-3.old")).unwrap();
    let file = cluster.config_path(3);
    let text = fs::read_to_string(&file).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with("disk = "));
    let lines: Vec<_> = ["joins = \"new\""].into_iter().chain(lines).collect();
    fs::write(&file, lines.join("\n")).unwrap();
    directory.expect_exit(0, &["node", "--config", "old/node-3.toml", "--format"]);
    cluster.start_node(3, Path::new(crate::program()));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = directory.run(&[&["inspect"], &CONFIG_ARGS[..]].concat());
        let table = String::from_utf8(output.stdout).unwrap();
        if table.contains("does not vote in 2 of 2 groups: stop it, and repeat node --rejoin") {
            break;
        }
        assert!(Instant::now() < deadline, "{table}");
    }
    let message =
        directory.expect_exit(2, &[&["members", "--promote", "3"], &CONFIG_ARGS[..]].concat());
    assert!(message.contains("repeat `node --rejoin`"), "{message}");
}

/// The node's file lists only the initial members.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_rejoins_when_all_initial_members_have_been_replaced() {
    let directory = TestDir::new("rejoin-replaced");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    for node in 4..=6 {
        cluster.add_node(&directory, node);
    }
    for node in ["1", "2", "3"] {
        let remove_args = ["members", "--config", "old/node-5.toml", "--remove", node];
        directory.expect_exit(0, &remove_args);
        cluster.stop_node(node.parse().unwrap());
    }
    cluster.kill_node(4);
    fs::remove_dir_all(cluster.dir.join("data-4")).unwrap();
    cluster.rejoin_node(4);
    cluster.wait_for_log(4, "votes again");
}

/// The initial member's file lists no peers, because all were added later. An old copy of the file
/// lacks the peers that `--rejoin` has written there.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_only_initial_member_rejoins() {
    for group_count in [1, 2] {
        let directory = TestDir::new("rejoin-alone");
        let addresses = free_addresses(1);
        directory.expect_exit(0, &["found", "old", "--at", &join_addresses(&addresses)]);
        let file = directory.0.join("old/node-1.toml");
        let text = fs::read_to_string(&file).unwrap();
        let old_config = format!("groups = {group_count}\n{text}");
        fs::write(&file, &old_config).unwrap();
        let mut cluster = Cluster::start(directory.0.join("old"), addresses);
        let [address_2, address_3] = [2, 3].map(|node| cluster.add_node(&directory, node));
        cluster.kill_node(1);
        fs::remove_dir_all(cluster.dir.join("data-1")).unwrap();
        cluster.rejoin_node(1);
        cluster.wait_for_log(1, "votes again");
        let check_args = [&["node", "--check"], &CONFIG_ARGS[..]].concat();
        directory.expect_exit(0, &check_args);

        let new_config = fs::read_to_string(&file).unwrap();
        fs::write(&file, &old_config).unwrap();
        cluster.send_sighup();
        cluster.wait_for_log(1, &format!("change of node 2 ({address_2}), 3 ({address_3})"));
        cluster.stop_node(1);
        let output = directory.expect_exit(2, &check_args);
        let (_, unlisted_nodes) = output.split_once("a [[peer]] with the address of each").unwrap();
        assert_eq!(unlisted_nodes.trim(), "of these: node 2, node 3", "{output}");
        let is_rejoin_line =
            |line: &&str| line.starts_with("joins = ") || line.starts_with("disk = ");
        let mut lines: Vec<_> = output.split('`').filter(is_rejoin_line).collect();
        lines.extend(old_config.lines().filter(|line| !is_rejoin_line(line)));
        let added_peers_offset = new_config.match_indices("[[peer]]").nth(1).unwrap().0;
        lines.push(&new_config[added_peers_offset..]);
        fs::write(&file, lines.join("\n")).unwrap();
        directory.expect_exit(0, &check_args);
        cluster.start_node(1, Path::new(crate::program()));
        transfer_leadership(&directory, "1", &["--group", "1"][..2 * (group_count - 1)]);
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn added_nodes_are_shown_without_a_majority_too() {
    let directory = TestDir::new("inspect-minority");
    let mut cluster = Cluster::bootstrap_groups(&directory, 2);
    cluster.add_node(&directory, 4);
    cluster.add_node(&directory, 5);
    for node in [1, 2, 4] {
        cluster.kill_node(node);
    }
    let output = directory.run(&[&["inspect"], &CONFIG_ARGS[..]].concat());
    let table = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("problem: node 4: "), "{stderr}");
    let mut rows = table.lines().map(str::trim);
    assert!(rows.any(|row| row.starts_with("5 ")), "{table}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_rejected_add_leaves_no_files() {
    let directory = TestDir::new("add-refused");
    let cluster = Cluster::bootstrap(&directory, "raft");
    let add = |status, address: &str| {
        let args = [&["members", "--add", address], &CONFIG_ARGS[..]].concat();
        directory.expect_exit(status, &args)
    };
    // A group's log holds no addresses for its initial members.
    let output = add(2, &cluster.addresses[2].to_string());
    assert!(output.contains("node 3 has the address"), "{output}");
    assert!(!cluster.config_path(4).exists());

    // A directory at the file's path makes the write fail, as a full disk would.
    let address = free_addresses(1)[0].to_string();
    let blocking_dir = cluster.dir.join("node-4.toml.new");
    fs::create_dir(&blocking_dir).unwrap();
    let output = add(2, &address);
    assert!(output.contains("node-4.toml"), "{output}");
    for name in ["data-4", "node-4.pem", "node-4.key"] {
        assert!(!cluster.dir.join(name).exists(), "{name} is left");
    }
    fs::remove_dir(&blocking_dir).unwrap();
    assert!(add(0, &address).starts_with("node 4 belongs"), "the number is free");
}

/// External clients reach the node only by its host name, while its own file has only the listen
/// address.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_that_rejoins_keeps_the_address_that_its_group_knows() {
    let directory = TestDir::new("rejoin-moved");
    let mut cluster = Cluster::bootstrap(&directory, "raft");
    let address = cluster.add_node(&directory, 4);
    let host_name = address.replace("127.0.0.1", "localhost");
    let move_arg = format!("4={host_name}");
    directory.expect_exit(0, &[&["members", "--move", &move_arg], &CONFIG_ARGS[..]].concat());
    cluster.kill_node(4);
    fs::remove_dir_all(cluster.dir.join("data-4")).unwrap();
    cluster.rejoin_node(4);
    cluster.wait_for_log(4, "votes again");
    let status = directory.expect_exit(0, &[&["inspect", "--json"], &CONFIG_ARGS[..]].concat());
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    // Node 4 may not have learned of its promotion yet.
    let mut members = ["voters", "learners"]
        .into_iter()
        .flat_map(|kind| status["4"]["members"][kind].as_array().unwrap());
    let member_4 = members.find(|member| member["node"] == 4).unwrap();
    assert_eq!(member_4["address"], host_name[..]);
}
