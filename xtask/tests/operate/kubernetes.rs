//! The scripts of the Kubernetes manifest, without Kubernetes.

use super::cluster::{Cluster, TestDir, free_addresses, join_addresses};
use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::{Command, Output, Stdio},
};

/// The scripts of the pods in the Kubernetes manifest, with directories of a test in place of the
/// volumes.
struct Pod {
    directory: TestDir,
    init_script: String,
    main_script: String,
}

impl Pod {
    fn new(name: &str) -> Self {
        let directory = TestDir::with_shell_safe_path(name);
        let manifest =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operating/kubernetes.yaml");
        let manifest = fs::read_to_string(manifest).unwrap();
        let mut scripts = manifest.split("            - |\n").skip(1).map(|rest| {
            let lines = rest.lines().map_while(|line| line.strip_prefix("              "));
            let script = lines.collect::<Vec<_>>().join("\n");
            let volume = |name: &str| directory.0.join(name).display().to_string();
            script
                .replace("/var/lib/consensus", &volume("data"))
                .replace("/etc/consensus", &volume("secret"))
        });
        let (init_script, main_script) = (scripts.next().unwrap(), scripts.next().unwrap());
        assert!(scripts.next().is_none());
        fs::create_dir(directory.0.join("data")).unwrap();
        Self { directory, init_script, main_script }
    }

    /// The shell that runs a script with `program` in place of `consensus-node`.
    fn shell(script: &str, program: &str) -> Command {
        let script = script.replace("consensus-node node", &format!("{program} node"));
        let mut shell = Command::new("/bin/sh");
        shell.args(["-euc", &script]).env("HOSTNAME", "consensus-0");
        shell
    }

    fn run(&self, script: &str, program: &str) -> Output {
        Self::shell(script, program).output().unwrap()
    }

    /// The command that the container would run.
    fn container_command(&self) -> String {
        let output = self.run(&self.main_script, "echo");
        String::from_utf8(output.stdout).unwrap()
    }
}

/// Without `--rejoin` the node could not start on the new disk, and `kubectl exec` cannot reach a
/// stopped container.
#[test]
fn a_pod_tries_to_rejoin_until_the_group_has_readmitted_it() {
    let pod = Pod::new("pod");
    let path_of = |name: &str| pod.directory.0.join(name);
    let xtask = path_of("xtask");
    symlink(crate::program(), &xtask).unwrap();
    let xtask = xtask.to_str().unwrap();
    let address = free_addresses(1)[0].to_string();
    let bootstrap_args = ["found", "secret", "--disks-later", "--at", &address];
    pod.directory.expect_exit(0, &bootstrap_args);
    let run_init_script = || {
        let init_output = pod.run(&pod.init_script, xtask);
        assert!(init_output.status.success(), "{init_output:?}");
    };
    run_init_script();
    assert_eq!(pod.container_command(), "node --config node.toml\n");
    // The operator has forgotten the certificate.
    fs::write(path_of("data/rejoin"), "").unwrap();
    for _ in 0..2 {
        assert_eq!(pod.container_command(), "node --config node.toml\n");
    }

    fs::create_dir(path_of("data/operator")).unwrap();
    for name in ["ca.pem", "operator.pem", "operator.key"] {
        let copy = path_of("data/operator").join(name);
        fs::copy(path_of("secret").join(name), copy).unwrap();
    }
    fs::write(path_of("data/rejoin"), "").unwrap();
    for _ in 0..2 {
        // There is no other node.
        let output = pod.run(&pod.main_script, xtask);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("only other nodes can readmit node 1"), "{stderr}");
        run_init_script();
    }
    // The operator gives up, and the node starts on its disk.
    fs::remove_file(path_of("data/rejoining")).unwrap();
    run_init_script();
    assert_eq!(pod.container_command(), "node --config node.toml\n");
    fs::write(path_of("data/rejoin"), "").unwrap();
    assert_eq!(pod.container_command(), "node --config node.toml --rejoin operator\n");
    // The configuration that a node writes once it is readmitted.
    let simulate_readmission = |disk: &str| {
        let text = fs::read_to_string(path_of("data/node.toml")).unwrap();
        let (_, rest) = text.split_once('\n').unwrap();
        fs::write(path_of("data/node.toml"), format!("disk = \"{disk}\"\n{rest}")).unwrap();
    };
    simulate_readmission("0a");
    assert_eq!(pod.container_command(), "node --config node.toml\n");
    // Another disk is lost.
    fs::write(path_of("data/rejoin"), "").unwrap();
    for _ in 0..2 {
        assert_eq!(pod.container_command(), "node --config node.toml --rejoin operator\n");
    }
    simulate_readmission("0b");
    assert_eq!(pod.container_command(), "node --config node.toml\n");
}

/// No command reaches a container that does not run, and on an empty disk the node would begin without the data.
#[test]
fn a_pod_of_a_restored_cluster_waits_for_its_data() {
    let pod = Pod::new("restored-pod");
    let path_of = |name: &str| pod.directory.0.join(name);
    let address = free_addresses(1)[0].to_string();
    // A new cluster has the same files as a restored cluster.
    pod.directory.expect_exit(0, &["found", "secret", "--at", &address]);
    let xtask = path_of("xtask");
    symlink(crate::program(), &xtask).unwrap();
    let mut shell = Pod::shell(&pod.init_script, xtask.to_str().unwrap());
    let mut init_process = shell.stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(init_process.stderr.take().unwrap());
    let mut output = String::new();
    stderr.read_line(&mut output).unwrap();
    // Do this before the assertions, so that a waiting script always exits.
    fs::rename(path_of("secret/data-1"), path_of("data/data-1")).unwrap();
    let status = init_process.wait().unwrap();
    assert!(output.contains("waiting for the directory data-1"), "{output}");
    assert!(status.success(), "{status}");
    let check_args = ["node", "--check", "--config", "data/node.toml"];
    pod.directory.expect_exit(0, &check_args);
}

/// Publishes the files of `source` as version `version` of a mounted Secret, as the kubelet does.
fn publish_secret(source: &Path, mount: &Path, version: u32) {
    let version_dir = format!("..version-{version}");
    fs::create_dir_all(mount.join(&version_dir)).unwrap();
    // Only a key that root owns may be readable by its group.
    let is_root = rustix::process::geteuid().is_root();
    let mode = fs::Permissions::from_mode(if is_root { 0o440 } else { 0o400 });
    for file in ["node-1.toml", "node-1.pem", "node-1.key", "ca.pem", "revoked.pem"] {
        if !source.join(file).exists() {
            continue;
        }
        let copy = mount.join(&version_dir).join(file);
        fs::copy(source.join(file), &copy).unwrap();
        fs::set_permissions(copy, mode.clone()).unwrap();
        if !mount.join(file).is_symlink() {
            symlink(Path::new("..data").join(file), mount.join(file)).unwrap();
        }
    }
    symlink(version_dir, mount.join("..data_tmp")).unwrap();
    fs::rename(mount.join("..data_tmp"), mount.join("..data")).unwrap();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn pod_reads_settings_at_startup_and_reloads_certificates_from_the_secret() {
    let (pod, addresses) = (Pod::new("secret-pod"), free_addresses(1));
    let path_of = |name: &str| pod.directory.0.join(name);
    symlink(crate::program(), path_of("xtask")).unwrap();
    let bootstrap_args = ["found", "kube", "--disks-later", "--at", &join_addresses(&addresses)];
    pod.directory.expect_exit(0, &bootstrap_args);
    let update_secret = |version| publish_secret(&path_of("kube"), &path_of("secret"), version);
    let init_and_read_config = || {
        let init_output = pod.run(&pod.init_script, path_of("xtask").to_str().unwrap());
        assert!(init_output.status.success(), "{init_output:?}");
        let text = fs::read_to_string(path_of("data/node.toml")).unwrap();
        text.parse::<toml::Table>().unwrap()
    };
    update_secret(1);
    let mut expected_config = init_and_read_config();
    assert!(expected_config.contains_key("disk"));
    let text = fs::read_to_string(path_of("kube/node-1.toml")).unwrap();
    let text = format!("calls_open = 99\ndisk = \"0a\"\n{text}");
    fs::write(path_of("kube/node-1.toml"), text).unwrap();
    update_secret(2);
    expected_config.insert("calls_open".to_owned(), 99.into());
    assert_eq!(init_and_read_config(), expected_config);

    symlink("node.toml", path_of("data/node-1.toml")).unwrap();
    let cluster = Cluster::start(path_of("data"), addresses);
    pod.directory.expect_exit(0, &["kv", "key", "1", "--config", "kube/node-1.toml"]);
    let original_key = fs::read(path_of("kube/node-1.key")).unwrap();
    fs::copy(path_of("kube/client.key"), path_of("kube/node-1.key")).unwrap();
    update_secret(3);
    cluster.wait_for_log(1, "the old identity stays in use");
    fs::write(path_of("kube/node-1.key"), original_key).unwrap();
    pod.directory.expect_exit(0, &["certs", "kube", "--renew", "--days", "200"]);
    update_secret(4);
    cluster.wait_for_log(1, "the certificate is valid for 199 days");

    // The Secret gets its first revocation list while the pod runs.
    fs::create_dir(path_of("leaked")).unwrap();
    for name in ["node-1.toml", "ca.pem", "operator.pem", "operator.key"] {
        fs::copy(path_of("kube").join(name), path_of("leaked").join(name)).unwrap();
    }
    let inspect =
        |status, config| pod.directory.expect_exit(status, &["inspect", "--config", config]);
    inspect(0, "leaked/node-1.toml");
    pod.directory.expect_exit(0, &["certs", "kube", "--replace", "operator"]);
    update_secret(5);
    cluster.wait_for_log(1, "revoked certificates are rejected");
    inspect(2, "leaked/node-1.toml");
    inspect(0, "kube/node-1.toml");
}

/// Stands in for `kubectl`, with one outdated pod whose first eviction the budget denies. The call
/// with the number `$FAILING` fails.
const FAKE_KUBECTL: &str = r#"
sleep() { :; }
kubectl() {
    read -r calls < calls
    echo $((calls + 1)) > calls
    if [ "$calls" = "$FAILING" ]; then echo 'Error from server (Timeout)' >&2; return 1; fi
    case "$*" in
        *controller-revision-hash*) [ -e evicted ] || echo True,consensus-0,uid, ;;
        'get pods'*) printf 'True\nTrue\nTrue\n' ;;
        create*)
            if [ -e denied ]; then : > evicted; return; fi
            : > denied; echo 'Error from server (TooManyRequests)' >&2; return 1 ;;
        *) echo 3 ;;
    esac
}
"#;

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_rollout_fails_if_any_request_to_the_api_fails() {
    let rollout_script = include_str!("../../../docs/operating/kubernetes-rollout.sh");
    let script = format!("{FAKE_KUBECTL}{rollout_script}");
    for (shell, pods) in [("sh", &["consensus-0"][..]), ("bash", &[])] {
        for failing_call in 0_u32.. {
            let directory = TestDir::new("rollout");
            fs::write(directory.0.join("calls"), "0\n").unwrap();
            let mut command = Command::new(shell);
            command.args(["-c", &script, "rollout"]).args(pods);
            command.current_dir(&directory.0).env("FAILING", failing_call.to_string());
            let output = command.output().unwrap();
            let call_count = fs::read_to_string(directory.0.join("calls")).unwrap();
            let should_succeed = call_count.trim().parse::<u32>().unwrap() <= failing_call;
            assert_eq!(
                output.status.success(),
                should_succeed,
                "{shell} {failing_call}: {output:?}"
            );
            assert_eq!(output.stdout.ends_with(b"done\n"), should_succeed, "{output:?}");
            if should_succeed {
                assert!(directory.0.join("evicted").exists());
                break;
            }
        }
    }
}

/// `.ci/kubernetes` runs the rollout against the real controllers.
#[test]
fn the_controller_replaces_no_pod_by_itself() {
    let manifest = include_str!("../../../docs/operating/kubernetes.yaml");
    assert!(manifest.contains("  updateStrategy:\n    type: OnDelete\n"));
}
