//! Debian's ZooKeeper. Like our store, it keeps its state in memory, with a log and snapshots.

use super::servers::{Addresses, Role, System, exchange};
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
    bytes_max: 4 << 10,
};

fn java(class: &str) -> Command {
    let mut java = Command::new("java");
    java.args(["-cp", JAR, &format!("org.apache.zookeeper.{class}")]);
    java
}

fn command(index: usize, members: &[Addresses], data: &Path) -> io::Result<Command> {
    // ZooKeeper 3.8 crashes on a path of one character.
    let mut config = "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir=./.\nmaxClientCnxns=0\n\
                      admin.enableServer=false\n"
        .to_owned();
    for (id, member) in (1..).zip(members) {
        let (peer, election, client) = (member.peer, member.election.port(), member.client);
        config.push_str(&format!("server.{id}={peer}:{election};{client}\n"));
    }
    fs::write(data.join("zoo.cfg"), config)?;
    fs::write(data.join("myid"), (index + 1).to_string())?;
    let mut command = java("server.quorum.QuorumPeerMain");
    command.arg("./zoo.cfg").current_dir(data);
    Ok(command)
}

fn role(address: SocketAddr) -> Option<Role> {
    let status = exchange(address, "srvr").ok()?;
    status.lines().find_map(|line| match line {
        "Mode: leader" => Some(Role::Leader),
        "Mode: follower" => Some(Role::Follower),
        _ => None,
    })
}

fn version() -> anyhow::Result<String> {
    let output = java("Version").arg("--short").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().next();
    let version = version.with_context(|| format!("{JAR} reports no version; reinstall it"))?;
    Ok(format!("ZooKeeper {version}"))
}
