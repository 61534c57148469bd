//! A node's files as an operator handles them: configuration, data directory, certificates.

use crate::cluster::{TestDir, node_config};
use net_quic::{
    processes::{Process, free_addresses},
    testing::block_until,
};
use std::{
    fs,
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};

/// A directory with certificates and a configuration for each of three nodes. It is removed when
/// the test ends.
struct ClusterFiles(TestDir);

impl ClusterFiles {
    fn new() -> Self {
        let cluster = Self(TestDir::with_shell_safe_path("files"));
        cluster.expect_success(&["certs", "certs"]);
        let addresses = free_addresses(3);
        for node in 1..=3 {
            let text = node_config(node, &addresses);
            fs::write(cluster.file(&format!("{node}.toml")), text).unwrap();
        }
        cluster
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.0.join(name)
    }

    /// Starts a node, and waits until `has_started` holds.
    fn start(&self, config: &str, has_started: impl Fn() -> bool) -> Process {
        let mut node = Process::spawn(&mut self.0.command(&["node", "--config", config]));
        block_until("the node has started", || {
            assert!(node.is_running(), "the node has exited");
            has_started()
        });
        node
    }

    /// Standard error of a command that has succeeded.
    fn expect_success(&self, args: &[&str]) -> String {
        let output = self.0.run(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Standard error of a command that was rejected.
    fn expect_rejection(&self, args: &[&str]) -> String {
        self.0.expect_exit(2, args)
    }
}

#[test]
fn disk_is_formatted_only_once() {
    let cluster = ClusterFiles::new();
    let format_args = ["node", "--config", "3.toml", "--format"];
    let output = cluster.expect_success(&format_args);
    let disk = output.trim().rsplit(' ').next().unwrap();
    assert_eq!(disk.len(), 32, "{output}");
    let config = fs::read_to_string(cluster.file("3.toml")).unwrap();
    assert!(config.starts_with(&format!("disk = \"{disk}\"\n")), "{config}");
    // As the help text says, formatting twice is harmless.
    assert!(cluster.expect_success(&format_args).contains("already"));
    assert_eq!(fs::read_to_string(cluster.file("3.toml")).unwrap(), config);

    fs::remove_dir_all(cluster.file("data-3")).unwrap();
    let output = cluster.expect_rejection(&format_args);
    assert!(output.contains(disk) && output.contains("--rejoin"), "{output}");
    assert!(!cluster.file("data-3").exists());
    for start_args in
        [&["node", "--config", "3.toml"][..], &["node", "--config", "3.toml", "--check"]]
    {
        let output = cluster.expect_rejection(start_args);
        assert!(output.contains("a blank disk has forgotten"), "{output}");
    }

    fs::write(cluster.file("3.toml"), config.replace(&format!("disk = \"{disk}\"\n"), "")).unwrap();
    cluster.expect_success(&format_args);
}

#[test]
fn a_check_names_every_problem_and_changes_nothing() {
    let cluster = ClusterFiles::new();
    let check_args = ["node", "--config", "1.toml", "--check"];
    let output = cluster.expect_rejection(&check_args);
    assert_eq!(output.lines().count(), 1, "{output}");
    assert!(output.contains("holds no log; format it"), "{output}");
    assert!(!cluster.file("data-1").exists());
    cluster.expect_success(&["node", "--config", "1.toml", "--format"]);
    let list_data_dir = || {
        let entries = fs::read_dir(cluster.file("data-1")).unwrap();
        let mut file_names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        file_names.sort();
        file_names
    };
    let file_names_before = list_data_dir();
    cluster.expect_success(&check_args);
    assert_eq!(list_data_dir(), file_names_before);

    let valid_config = fs::read_to_string(cluster.file("1.toml")).unwrap();
    let listen_address = valid_config.split('"').nth(5).unwrap().to_owned();
    let blocking_socket = UdpSocket::bind(&listen_address).unwrap();
    let invalid_config =
        valid_config.replace("\"raft\"", "\"craft\"").replace("node-1.key", "node-2.key");
    let invalid_config = invalid_config.replacen("[[peer]]\nnode = 2", "[[peer]]\nnode = 3", 1);
    fs::write(cluster.file("1.toml"), invalid_config).unwrap();
    let output = cluster.expect_rejection(&check_args);
    for problem in [
        "algorithm `craft` is not one of",
        "node 3 has two [[peer]] entries",
        "is not that of the certificate in",
        &format!("cannot listen at {listen_address}"),
    ] {
        let lines = output.lines().filter(|line| line.contains(problem));
        assert_eq!(lines.count(), 1, "{problem}: {output}");
    }
    drop(blocking_socket);
}

/// A removed initial member keeps its entry, and another node may have its address by then. With
/// fixed members a shared address is a mistake.
#[test]
fn duplicate_address_prevents_startup_only_with_fixed_members() {
    let cluster = ClusterFiles::new();
    let file = cluster.file("1.toml");
    let text = fs::read_to_string(&file).unwrap();
    let address = |node: usize| text.rsplit('"').nth(2 * (3 - node) + 1).unwrap();
    let text = text.replace(address(3), address(2));
    let node_args = ["node", "--config", "1.toml"];
    let check_args = [&node_args[..], &["--check"]].concat();
    let duplicate_address_error =
        format!("nodes 2 and 3 have the same address in their [[peer]], {}", address(2));

    fs::write(&file, text.replace("\"raft\"", "\"paxos\"")).unwrap();
    for command in [&node_args[..], &check_args] {
        let output = cluster.expect_rejection(command);
        assert!(
            output.contains(&duplicate_address_error) && !output.contains("removed"),
            "{output}"
        );
    }
    fs::write(&file, &text).unwrap();
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let output = cluster.expect_rejection(&check_args);
    assert!(output.contains(&duplicate_address_error) && output.contains("removed"), "{output}");
    let segment_file = cluster.file("data-1/0000000000000001.wal");
    let node = cluster.start("1.toml", || segment_file.exists());
    drop(node);
}

/// This happens after the node has run as root once.
#[test]
fn a_check_names_a_file_that_the_node_cannot_write() {
    // Root may write everywhere. Only the programs that this thread starts lose that right.
    #[cfg(target_os = "linux")]
    if rustix::process::geteuid().is_root() {
        use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
        remove_capability_from_bounding_set(CapabilitySet::DAC_OVERRIDE).unwrap();
    }
    let cluster = ClusterFiles::new();
    let node_args = ["node", "--config", "1.toml"];
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let lock = cluster.file("data-1/lock");
    fs::write(&lock, "").unwrap();
    fs::set_permissions(&lock, fs::Permissions::from_mode(0o400)).unwrap();
    let output = cluster.expect_rejection(&[&node_args[..], &["--check"]].concat());
    assert!(output.contains("cannot lock data-1/lock"), "{output}");
    assert!(cluster.expect_rejection(&node_args).contains("data-1/lock"));
}

/// A service manager retries a failed start, and monitoring would take each counted start for a
/// crash.
#[test]
fn a_start_that_cannot_succeed_is_not_counted() {
    let cluster = ClusterFiles::new();
    let node_args = ["node", "--config", "1.toml"];
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let identity_before = fs::read(cluster.file("data-1/identity")).unwrap();
    let file = cluster.file("1.toml");
    let valid_config = fs::read_to_string(&file).unwrap();
    let assert_start_rejected = |text: &str, reason: &str| {
        fs::write(&file, text).unwrap();
        let output = cluster.expect_rejection(&node_args);
        assert!(output.contains(reason), "{output}");
        assert_eq!(fs::read(cluster.file("data-1/identity")).unwrap(), identity_before);
        assert!(!cluster.file("data-1/0000000000000001.wal").exists());
    };
    assert_start_rejected(&valid_config.replace("certs/node-1.", "certs/node-2."), "node/2");

    let monitor_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let monitor_address = monitor_listener.local_addr().unwrap();
    let monitored_config = format!("monitor = \"{monitor_address}\"\n{valid_config}");
    assert_start_rejected(&monitored_config, &format!("cannot listen at {monitor_address}"));
    let listen_address = valid_config.split("listen = \"").nth(1).unwrap();
    let (listen_address, _) = listen_address.split_once('"').unwrap();
    let _blocking_socket = UdpSocket::bind(listen_address).unwrap();
    assert_start_rejected(&valid_config, &format!("cannot listen at {listen_address}"));
    for occupied_address in [listen_address, &monitor_address.to_string()] {
        assert_start_rejected(&monitored_config, &format!("cannot listen at {occupied_address}"));
    }
}

#[test]
fn certificates_are_renewed_in_place_and_their_directory_is_private() {
    let cluster = ClusterFiles::new();
    let mode = fs::metadata(cluster.file("certs")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    let read = |name: &str| fs::read(cluster.file("certs").join(name)).unwrap();
    let files_before = (read("node-1.pem"), read("node-1.key"), read("ca.pem"));
    cluster.expect_success(&["certs", "certs", "--renew", "--days", "7"]);
    let files_after = (read("node-1.pem"), read("node-1.key"), read("ca.pem"));
    assert!(
        files_before.0 != files_after.0
            && files_before.1 == files_after.1
            && files_before.2 == files_after.2
    );
    cluster.expect_success(&["node", "--config", "1.toml", "--format"]);
    cluster.expect_success(&["node", "--config", "1.toml", "--check"]);
    assert!(cluster.expect_rejection(&["certs", "certs"]).contains("--renew"));
}

/// Otherwise `--renew | head -1` leaves nodes whose certificates expire without notice.
#[test]
fn all_certificates_are_renewed_even_if_stdout_is_closed() {
    let cluster = ClusterFiles::new();
    let read = |name: &str| fs::read(cluster.file("certs").join(name)).unwrap();
    let certificate_names = ["client.pem", "node-1.pem", "node-3.pem", "operator.pem"];
    let content_before = certificate_names.map(read);
    let status = cluster.0.exit_code_with_closed_stdout(&["certs", "certs", "--renew"]);
    assert_eq!(status, Some(0));
    for (name, content_before) in certificate_names.into_iter().zip(content_before) {
        assert_ne!(read(name), content_before, "{name}");
    }
}

/// The command succeeds despite a trailing slash in the directory name, and `| head -1`.
#[test]
fn cluster_is_created_even_if_the_output_is_not_read() {
    let cluster = ClusterFiles::new();
    let hosts = "db1:4700,db2:4700";
    let bootstrap_args = ["found", "new/", "--disks-later", "--at", hosts];
    assert_eq!(cluster.0.exit_code_with_closed_stdout(&bootstrap_args), Some(0));
    let config = fs::read_to_string(cluster.file("new/node-2.toml")).unwrap();
    assert!(!config.contains("disk =") && !cluster.file("new/data-2").exists());
    // The host name may resolve to IPv4 addresses, IPv6 addresses or both.
    assert!(config.contains("listen = \"[::]:4700\""), "{config}");
}

#[test]
fn commands_to_paste_are_quoted() {
    let cluster = ClusterFiles::new();
    let output = cluster.0.run(&["found", "my cluster", "--at", "127.0.0.1:4700"]);
    assert!(output.status.success());
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.contains("--config 'my cluster/node-1.toml'\n"), "{stdout}");
}

#[test]
fn a_typo_in_the_log_filter_is_named_and_stops_no_node() {
    let cluster = ClusterFiles::new();
    let mut format_command = cluster.0.command(&["node", "--config", "1.toml", "--format"]);
    let output = format_command.env("RUST_LOG", "raft=verbose").output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert!(stderr.contains("`raft=verbose` selects nothing"), "{stderr}");
}

#[test]
fn a_cluster_is_created_by_the_usual_name_of_its_algorithm() {
    let cluster = ClusterFiles::new();
    let bootstrap_args = ["found", "new", "--disks-later", "--at", "db1:4700"];
    cluster.expect_success(&[&bootstrap_args[..], &["--algorithm", "Multi-Paxos"]].concat());
    let config = fs::read_to_string(cluster.file("new/node-1.toml")).unwrap();
    assert!(config.contains("algorithm = \"multipaxos\"\n"), "{config}");
}

/// The node would keep writing into the moved directory, while the group relies on another disk.
#[test]
fn directory_of_a_running_node_is_not_replaced() {
    let cluster = ClusterFiles::new();
    cluster.expect_success(&["node", "--config", "1.toml", "--format"]);
    let segment_file = cluster.file("data-1/0000000000000001.wal");
    let node = cluster.start("1.toml", || segment_file.exists());
    let output = cluster.0.run(&["node", "--config", "1.toml", "--rejoin", "certs"]);
    drop(node);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("is open elsewhere"), "{stderr}");
    assert!(!cluster.file("data-1.damaged-1").exists());
}

/// Afterwards the group would rely on a disk that the file does not name.
#[test]
fn a_rejoin_that_cannot_write_the_file_changes_nothing() {
    let cluster = ClusterFiles::new();
    cluster.expect_success(&["node", "--config", "1.toml", "--format"]);
    // Nothing can be written in place of a directory.
    fs::create_dir(cluster.file("1.toml.new")).unwrap();
    let output = cluster.expect_rejection(&["node", "--config", "1.toml", "--rejoin", "certs"]);
    assert!(output.contains("cannot write 1.toml"), "{output}");
    assert!(cluster.file("data-1/identity").exists());
    assert!(!cluster.file("data-1.damaged-1").exists());
}

#[test]
fn a_new_node_among_the_initial_members_is_rejected_by_the_check_and_by_the_start() {
    let cluster = ClusterFiles::new();
    cluster.expect_success(&["node", "--config", "3.toml", "--format"]);
    let file = cluster.file("3.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = format!("joins = \"new\"\n{text}");
    fs::write(&file, &text).unwrap();
    for extra_args in [&["--check"][..], &[]] {
        let output =
            cluster.expect_rejection(&[&["node", "--config", "3.toml"], extra_args].concat());
        assert!(output.contains("[[peer]] for node 3 itself"), "{output}");
    }
    let (without_own_entry, _) = text.rsplit_once("[[peer]]").unwrap();
    fs::write(&file, without_own_entry).unwrap();
    cluster.expect_success(&["node", "--config", "3.toml", "--check"]);

    let (without_peers, _) = text.split_once("[[peer]]").unwrap();
    fs::write(&file, without_peers).unwrap();
    for extra_args in [&["--check"][..], &[]] {
        let output =
            cluster.expect_rejection(&[&["node", "--config", "3.toml"], extra_args].concat());
        assert!(output.contains("no [[peer]] for any other node"), "{output}");
    }
}

#[test]
fn certificates_that_could_not_all_be_written_are_made_again() {
    let cluster = ClusterFiles::new();
    // Nothing can be written in place of a directory.
    fs::create_dir_all(cluster.file("new/node-2.pem")).unwrap();
    let output = cluster.expect_rejection(&["certs", "new"]);
    assert!(output.contains("node-2.pem"), "{output}");
    fs::remove_dir(cluster.file("new/node-2.pem")).unwrap();
    cluster.expect_success(&["certs", "new"]);
    cluster.expect_success(&["certs", "new", "--renew"]);
}

/// A node's directory normally has no `ca.key`.
#[test]
fn certificates_of_another_cluster_replace_no_file() {
    let cluster = ClusterFiles::new();
    fs::remove_file(cluster.file("certs/ca.key")).unwrap();
    let read_all_files = || {
        let entries = fs::read_dir(cluster.file("certs")).unwrap();
        let files = entries.map(|entry| entry.unwrap().path());
        let mut files: Vec<_> = files.map(|file| (fs::read(&file).unwrap(), file)).collect();
        files.sort();
        files
    };
    let files_before = read_all_files();
    let output = cluster.expect_rejection(&["certs", "certs"]);
    assert!(output.contains("--renew"), "{output}");
    assert!(read_all_files() == files_before, "the files are the same");

    // A directory of the user's own, whatever its name.
    fs::create_dir_all(cluster.file("new/unfinished/mine")).unwrap();
    cluster.expect_success(&["certs", "new"]);
    assert!(cluster.file("new/unfinished/mine").exists());
}

/// Simulates a power loss while the files were being copied to their final paths.
#[test]
fn certificates_whose_creation_was_interrupted_are_created_again() {
    let cluster = ClusterFiles::new();
    let unfinished_dir = cluster.file("new/.xtask-certs-unfinished");
    fs::create_dir(cluster.file("new")).unwrap();
    fs::rename(cluster.file("certs"), &unfinished_dir).unwrap();
    let read = |name: &str| fs::read(unfinished_dir.join(name)).unwrap();
    let (ca_pem, client_key) = (read("ca.pem"), read("client.key"));
    fs::write(cluster.file("new/ca.pem"), &ca_pem).unwrap();
    fs::write(cluster.file("new/client.key"), &client_key[..client_key.len() / 2]).unwrap();
    cluster.expect_success(&["certs", "new"]);
    assert!(!unfinished_dir.exists());
    assert_ne!(fs::read(cluster.file("new/ca.pem")).unwrap(), ca_pem);
    cluster.expect_success(&["certs", "new", "--renew"]);
}

/// The operator has mixed up the files of two clusters.
#[test]
fn a_start_with_another_clusters_files_changes_nothing_in_the_directory() {
    let cluster = ClusterFiles::new();
    let address_list: Vec<_> = free_addresses(3).iter().map(ToString::to_string).collect();
    let address_list = address_list.join(",");
    cluster.expect_success(&["found", "a", "--disks-later", "--at", &address_list]);
    cluster.expect_success(&["found", "b", "--at", &address_list]);
    let node_args = ["node", "--config", "a/node-1.toml"];
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let file = cluster.file("a/data-1/founding");
    let read_bootstrap_file = || fs::read_to_string(&file).unwrap_or_default();
    let is_bootstrapped = || read_bootstrap_file().contains("protocol raft");
    let node = cluster.start("a/node-1.toml", is_bootstrapped);
    drop(node);

    let content_before = read_bootstrap_file();
    let other_config = fs::read_to_string(cluster.file("b/node-1.toml")).unwrap();
    let other_config = other_config.replace("\"data-1\"", "\"../a/data-1\"");
    fs::write(cluster.file("b/node-1.toml"), other_config).unwrap();
    let output = cluster.expect_rejection(&["node", "--config", "b/node-1.toml"]);
    assert!(output.contains("belongs to cluster"), "{output}");
    assert_eq!(read_bootstrap_file(), content_before);
}

/// Afterwards the node could neither start nor be readmitted.
#[test]
fn a_rejoin_that_no_group_can_grant_leaves_the_directory_in_its_place() {
    let cluster = ClusterFiles::new();
    let file = cluster.file("1.toml");
    let text = fs::read_to_string(&file).unwrap();
    for algorithm in ["twophase", "threephase", "paxos"] {
        fs::write(&file, text.replace("\"raft\"", &format!("\"{algorithm}\""))).unwrap();
        assert_rejoin_keeps_directory(&cluster, "1.toml", "certs", "has fixed members");
        fs::remove_dir_all(cluster.file("data-1")).unwrap();
    }
    let address = free_addresses(1)[0].to_string();
    cluster.expect_success(&["found", "one", "--at", &address]);
    assert_rejoin_keeps_directory(&cluster, "one/node-1.toml", "one", "only other nodes");
}

fn assert_rejoin_keeps_directory(
    cluster: &ClusterFiles,
    config: &str,
    operator_dir: &str,
    reason: &str,
) {
    let node_args = ["node", "--config", config];
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let data_dir = cluster.file(config).with_file_name("data-1");
    let identity_before = fs::read(data_dir.join("identity")).unwrap();
    let output = cluster.expect_rejection(&[&node_args[..], &["--rejoin", operator_dir]].concat());
    assert!(output.contains(reason), "{output}");
    assert_eq!(fs::read(data_dir.join("identity")).unwrap(), identity_before);
    assert!(!data_dir.with_file_name("data-1.damaged-1").exists());
}

#[test]
fn no_error_advises_a_group_with_fixed_members_to_readmit_a_node() {
    let cluster = ClusterFiles::new();
    let file = cluster.file("1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("\"raft\"", "\"twophase\"")).unwrap();
    let node_args = ["node", "--config", "1.toml"];
    let format_args = [&node_args[..], &["--format"]].concat();
    let check_args = [&node_args[..], &["--check"]].concat();
    cluster.expect_success(&format_args);
    let identity_file = cluster.file("data-1/identity");
    let mut bytes = fs::read(&identity_file).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 1);
    fs::write(&identity_file, bytes).unwrap();
    for command in [&node_args[..], &check_args, &format_args] {
        let output = cluster.expect_rejection(command);
        assert!(output.contains("is damaged at byte"), "{output}");
        assert!(!output.contains("rejoin"), "{output}");
    }
    fs::remove_dir_all(cluster.file("data-1")).unwrap();
    for command in [&check_args, &format_args] {
        let output = cluster.expect_rejection(command);
        assert!(output.contains("restore the old data directory"), "{output}");
        assert!(!output.contains("rejoin"), "{output}");
    }
}

/// A group with fixed members cannot readmit a node, and the rest of the directory is intact.
#[test]
fn a_damaged_founding_file_is_replaced_by_that_of_another_initial_member() {
    let cluster = ClusterFiles::new();
    let address_list: Vec<_> = free_addresses(3).iter().map(ToString::to_string).collect();
    let bootstrap_args = ["found", "new", "--algorithm", "twophase", "--at"];
    cluster.expect_success(&[&bootstrap_args[..], &[&address_list.join(",")]].concat());
    let bootstrap_file = |node| cluster.file(&format!("new/data-{node}/founding"));
    let damaged_file = bootstrap_file(2);
    let mut bytes = fs::read(&damaged_file).unwrap();
    bytes[20] ^= 1;
    fs::write(&damaged_file, bytes).unwrap();
    let node_args = ["node", "--config", "new/node-2.toml"];
    let check_args = [&node_args[..], &["--check"]].concat();
    for command in [&node_args[..], &check_args] {
        let output = cluster.expect_rejection(command);
        assert!(output.contains("founders have the same file"), "{output}");
        assert!(output.contains("unless one of the two has replaced"), "{output}");
        assert!(!output.contains("rejoin"), "{output}");
    }
    fs::copy(bootstrap_file(1), damaged_file).unwrap();
    cluster.expect_success(&check_args);
}

/// This happens after a `--rejoin` to which the group did not respond.
#[test]
fn start_on_another_disk_names_the_original_directory() {
    let cluster = ClusterFiles::new();
    let node_args = ["node", "--config", "1.toml"];
    let format_args = [&node_args[..], &["--format"]].concat();
    cluster.expect_success(&format_args);
    fs::rename(cluster.file("data-1"), cluster.file("data-1.damaged-1")).unwrap();
    let file = cluster.file("1.toml");
    let text = fs::read_to_string(&file).unwrap();
    let (_, without_first_line) = text.split_once('\n').unwrap();
    fs::write(&file, without_first_line).unwrap();
    cluster.expect_success(&format_args);
    fs::write(&file, text).unwrap();
    for extra_args in [&[][..], &["--check"]] {
        let output = cluster.expect_rejection(&[&node_args[..], extra_args].concat());
        assert!(output.contains("founded its group with disk"), "{output}");
        assert!(output.contains("restore data-1.damaged-1,"), "{output}");
    }
    assert!(!cluster.file("data-1/founding").exists());
}

/// Otherwise plain two-phase commit would be bootstrapped instead of the shards, and claim the
/// directory permanently.
#[test]
fn shards_with_a_coordinator_elsewhere_are_rejected() {
    let cluster = ClusterFiles::new();
    let file = cluster.file("1.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace("\"raft\"", "\"twophase\"\nshards = 4");
    let node_args = ["node", "--config", "1.toml"];
    fs::write(&file, &text).unwrap();
    cluster.expect_success(&[&node_args[..], &["--format"]].concat());
    let text = fs::read_to_string(&file).unwrap();
    for coordinator in ["apart", "replicated"] {
        fs::write(&file, format!("coordinator = \"{coordinator}\"\n{text}")).unwrap();
        for extra_args in [&[][..], &["--check"]] {
            let output = cluster.expect_rejection(&[&node_args[..], extra_args].concat());
            assert_eq!(output.lines().count(), 1, "{output}");
            assert!(output.contains("cannot be used with shards"), "{output}");
        }
    }
}
