//! etcd. Besides its log, it keeps a versioned store on disk.

use super::servers::{Addresses, Role, System, send_request};
use anyhow::anyhow;
use std::{io, net::SocketAddr, path::Path, process::Command};

pub(super) static ETCD: System =
    System { name: "etcd", version, command, role, warmup_s: 0, value_bytes_max: 1 << 20 };

fn command(index: usize, members: &[Addresses], data_dir: &Path) -> io::Result<Command> {
    let initial_cluster: Vec<_> = (0..)
        .zip(members)
        .map(|(index, member)| format!("m{index}=http://{}", member.peer))
        .collect();
    let local_member = &members[index];
    let [client_url, peer_url] =
        [local_member.client, local_member.peer].map(|address| format!("http://{address}"));
    let mut command = Command::new("etcd");
    command
        .args(["--name", &format!("m{index}"), "--log-level", "error"])
        .arg("--data-dir")
        // Some versions insist on the permissions with which they create it.
        .arg(data_dir.join("etcd"))
        .args(["--listen-client-urls", &client_url])
        .args(["--advertise-client-urls", &client_url])
        .args(["--listen-peer-urls", &peer_url])
        .args(["--initial-advertise-peer-urls", &peer_url])
        .args(["--initial-cluster", &initial_cluster.join(",")])
        .args(["--initial-cluster-state", "new"]);
    Ok(command)
}

fn role(address: SocketAddr) -> Option<Role> {
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
    let metrics = send_request(address, &request).ok()?;
    metrics.lines().find_map(|line| match line {
        "etcd_server_is_leader 1" => Some(Role::Leader),
        "etcd_server_is_leader 0" => Some(Role::Follower),
        _ => None,
    })
}

/// The installed version of etcd, such as `etcd 3.4.23`.
fn version() -> anyhow::Result<String> {
    let output = Command::new("etcd").arg("--version").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    version
        .map(|version| format!("etcd {version}"))
        .ok_or_else(|| anyhow!("`etcd --version` names no version"))
}
