//! Debian's ZooKeeper. Like our store, it keeps its state in memory, with a log and snapshots.

use super::servers::{Addresses, Role, System, send_request};
use anyhow::Context as _;
use std::{fs, io, net::SocketAddr, path::Path, process::Command};

/// Its manifest names the other libraries.
pub(super) const JAR: &str = "/usr/share/java/zookeeper.jar";

pub(super) static ZOOKEEPER: System = System {
    name: "zookeeper",
    version,
    command,
    role,
    // The JVM compiles the request path only under load.
    warmup_s: 30,
    // It is meant for small values, and rejects those of 1 MiB.
    value_bytes_max: 4 << 10,
};

fn java_command(class: &str) -> Command {
    let mut java = Command::new("java");
    java.args(["-cp", JAR, &format!("org.apache.zookeeper.{class}")]);
    java
}

fn command(index: usize, members: &[Addresses], data_dir: &Path) -> io::Result<Command> {
    // ZooKeeper 3.8 crashes on a path of one character.
    let mut config = "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir=./.\nmaxClientCnxns=0\n\
                      admin.enableServer=false\n"
        .to_owned();
    for (id, member) in (1..).zip(members) {
        let (peer, election_port, client) = (member.peer, member.election.port(), member.client);
        config.push_str(&format!("server.{id}={peer}:{election_port};{client}\n"));
    }
    fs::write(data_dir.join("zoo.cfg"), config)?;
    fs::write(data_dir.join("myid"), (index + 1).to_string())?;
    let mut command = java_command("server.quorum.QuorumPeerMain");
    command.arg("./zoo.cfg").current_dir(data_dir);
    Ok(command)
}

fn role(address: SocketAddr) -> Option<Role> {
    let status = send_request(address, "srvr").ok()?;
    status.lines().find_map(|line| match line {
        "Mode: leader" => Some(Role::Leader),
        "Mode: follower" => Some(Role::Follower),
        _ => None,
    })
}

fn version() -> anyhow::Result<String> {
    let output = java_command("Version").arg("--short").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().next();
    let version = version.with_context(|| format!("{JAR} reports no version; reinstall it"))?;
    Ok(format!("ZooKeeper {version}"))
}
