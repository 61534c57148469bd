//! Signals that arrive while a command is still starting.

use super::cluster::{Cluster, TestDir, free_addresses, join_addresses};
use rustix::process::Signal;
use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::Command,
};

/// Creates a named pipe. A command that reads it blocks, and opening it for writing returns only
/// when the command has got that far.
fn make_pipe(file: &Path) {
    assert!(Command::new("mkfifo").arg(file).status().unwrap().success());
}

/// Reading the node file is the first step of every start, also with `--rejoin`.
#[test]
fn a_hangup_during_the_start_reloads_the_node_afterwards() {
    let (directory, addresses) = (TestDir::new("early-hangup"), free_addresses(1));
    directory.expect_exit(0, &["found", "old", "--at", &join_addresses(&addresses)]);
    let mut cluster = Cluster::stopped(directory.0.join("old"), addresses);
    let (file, saved_config) = (cluster.config_path(1), directory.0.join("saved.toml"));
    let text = fs::read(&file).unwrap();
    fs::rename(&file, &saved_config).unwrap();
    make_pipe(&file);
    cluster.start_node(1, crate::program().as_ref());
    let mut pipe = File::options().write(true).open(&file).unwrap();
    cluster.send_sighup();
    fs::rename(&saved_config, &file).unwrap();
    pipe.write_all(&text).unwrap();
    drop(pipe);
    cluster.wait_for_log(1, "the files of the identity were read again");
    cluster.signal(1, Signal::TERM);
    assert!(cluster.wait_for_exit(1).success());
}

/// The kernel discards a signal for which the first process of a container has no handler.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs user namespaces: run `.ci/long xtask`"]
fn sigterm_ends_a_starting_command_that_is_the_first_process_of_a_container() {
    use rustix::process::{Pid, kill_process};

    let in_container = |program| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--pid", "--fork", "--kill-child", program]);
        unshare
    };
    let has_namespaces = in_container("true").status().is_ok_and(|status| status.success());
    assert!(has_namespaces, "this user cannot create a PID namespace: allow user namespaces");
    let directory = TestDir::new("first-process");
    for command in ["node", "inspect"] {
        let file = directory.0.join(command);
        make_pipe(&file);
        let mut container_command = in_container(crate::program());
        let mut unshare = container_command.args([command, "--config"]).arg(&file).spawn().unwrap();
        let _pipe = File::options().write(true).open(&file).unwrap();
        let parent_pid_line = format!("PPid:\t{}\n", unshare.id());
        let proc_entry = fs::read_dir("/proc").unwrap().flatten().find(|process| {
            let status = fs::read_to_string(process.path().join("status"));
            status.is_ok_and(|status| status.contains(&parent_pid_line))
        });
        let child_pid = proc_entry.unwrap().file_name().to_str().unwrap().parse().unwrap();
        kill_process(Pid::from_raw(child_pid).unwrap(), Signal::TERM).unwrap();
        let deadline = std::time::Instant::now() + super::cluster::TIMEOUT;
        while unshare.try_wait().unwrap().is_none() && std::time::Instant::now() < deadline {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        let _ = unshare.kill();
        assert_eq!(unshare.wait().unwrap().code(), Some(143), "{command}");
    }
}
