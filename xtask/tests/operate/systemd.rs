//! The commands of the manual for nodes under systemd, without systemd.

use super::cluster::{TestDir, free_addresses, join_addresses};
use std::{fs, path::Path, process::Command};

/// After a restore on the machines of the old cluster, copying must not mix two logs in one
/// directory.
#[test]
fn the_manual_copies_all_nodes_and_overwrites_no_data() {
    let directory = TestDir::with_shell_safe_path("systemd");
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operating/systemd.md");
    let manual = fs::read_to_string(manual).unwrap();
    let home = directory.0.join("home");
    let lines = manual.lines();
    let lines = lines.skip_while(|line| !line.starts_with("mkdir /var/lib/consensus"));
    let lines: Vec<_> = lines.take_while(|line| !line.starts_with("```")).collect();
    let script = lines.join("\n");
    let script = script.replace("/var/lib/consensus", &home.display().to_string());
    // Stub these commands, so that the script changes nothing outside the directory.
    let script = format!("chown() {{ :; }}\nsystemctl() {{ echo \"$@\"; }}\n{script}");
    let bootstrap_and_copy = || {
        let address_list = join_addresses(&free_addresses(3));
        directory.expect_exit(0, &["found", "cluster", "--at", &address_list]);
        let mut shell = Command::new("/bin/sh");
        let script_output = shell.args(["-c", &script]).current_dir(&directory.0).output();
        String::from_utf8(script_output.unwrap().stdout).unwrap()
    };
    let systemctl_calls = bootstrap_and_copy();
    let units = systemctl_calls.split("consensus-node@").skip(1);
    let nodes: Vec<_> = units.map(str::trim).collect();
    assert_eq!(nodes, ["1", "2", "3"], "one of three elects no leader");
    for node in nodes {
        let file = format!("home/node-{node}.toml");
        directory.expect_exit(0, &["node", "--check", "--config", &file]);
    }

    let read_identity = || fs::read(home.join("data-1/identity")).unwrap();
    let original_identity = read_identity();
    fs::remove_dir_all(directory.0.join("cluster")).unwrap();
    assert_eq!(bootstrap_and_copy(), "", "the old nodes are started");
    assert_eq!(read_identity(), original_identity);
}

/// After a power cut at a whole site the network may come back an hour later than the machines.
#[test]
fn unit_restarts_failed_nodes_without_a_limit() {
    let unit = Path::new(env!("CARGO_MANIFEST_DIR"));
    let unit = unit.join("../docs/operating/consensus-node@.service");
    let unit = fs::read_to_string(unit).unwrap();
    let unit_setting = |key: &str| {
        let mut lines = unit.lines();
        lines.find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    };
    assert_eq!(unit_setting("Restart"), Some("on-failure"));
    assert_eq!(unit_setting("StartLimitIntervalSec"), Some("0"));
}
