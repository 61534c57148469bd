//! A three-member cluster of another system on loopback, with its logs on the same disk as our
//! nodes. It runs without encryption; our nodes use QUIC with TLS.

use anyhow::{Context as _, bail};
use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

const MEMBER_COUNT: usize = 3;
/// Three members on an idle machine take a few seconds to elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a response from a running member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How to run another system.
pub(super) struct System {
    /// Its name in reports, and for the load generator.
    pub(super) name: &'static str,
    /// The name with the installed version, such as `etcd 3.4.23`.
    pub(super) version: fn() -> anyhow::Result<String>,
    /// The command of the member with this index, given its data directory.
    pub(super) command: fn(usize, &[Addresses], &Path) -> io::Result<Command>,
    /// The role of the member at a client address. `None` while it does not serve.
    pub(super) role: fn(SocketAddr) -> Option<Role>,
    /// Seconds under load that a new process needs to reach its full speed.
    pub(super) warmup_s: u64,
    /// The largest value with which it is measured.
    pub(super) value_bytes_max: u32,
}

/// The role of a member that serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Follower,
}

/// The addresses on which a member may listen.
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) election: SocketAddr,
}

/// A running cluster. Dropping it kills its processes and removes its directory.
pub(super) struct Servers {
    pub(super) system: &'static System,
    members: Vec<Child>,
    addresses: Vec<Addresses>,
    directory: PathBuf,
}

impl Servers {
    /// Starts the cluster with its data under `parent_dir`.
    ///
    /// # Errors
    /// If a file cannot be written, or the program cannot be run.
    pub(super) fn start(system: &'static System, parent_dir: &Path) -> anyhow::Result<Self> {
        let mut servers = Self {
            system,
            members: Vec::new(),
            addresses: free_addresses()?,
            directory: parent_dir.join(format!("{}-{}", system.name, std::process::id())),
        };
        for index in 0..MEMBER_COUNT {
            let data_dir = servers.directory.join(format!("m{index}"));
            fs::create_dir_all(&data_dir)
                .with_context(|| format!("creating {}", data_dir.display()))?;
            let log = File::create(data_dir.with_extension("log"))?;
            let member = (system.command)(index, &servers.addresses, &data_dir)?
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn()
                .with_context(|| format!("starting {}", system.name))?;
            servers.members.push(member);
        }
        Ok(servers)
    }

    /// The members' process IDs.
    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.members.iter().map(Child::id)
    }

    /// Waits until all members serve, and returns the leader's client address. Writes through
    /// another member would be slower.
    ///
    /// # Errors
    /// If they do not. The error includes a failed member's last output line.
    pub(super) async fn wait_for_leader(&mut self) -> anyhow::Result<SocketAddr> {
        let (name, deadline) = (self.system.name, Instant::now() + STARTUP_TIMEOUT);
        loop {
            let client_addresses = self.addresses.iter().map(|addresses| addresses.client);
            let roles: Option<Vec<_>> = client_addresses.map(self.system.role).collect();
            if let Some(leader_index) =
                roles.iter().flatten().position(|role| *role == Role::Leader)
            {
                return Ok(self.addresses[leader_index].client);
            }
            for (index, member) in self.members.iter_mut().enumerate() {
                if let Some(status) = member.try_wait()? {
                    let log_path = self.directory.join(format!("m{index}.log"));
                    let log = fs::read_to_string(log_path).unwrap_or_default();
                    let last_line = log.lines().last().unwrap_or_default();
                    bail!("member {index} of {name} ended with {status}: {last_line}");
                }
            }
            if Instant::now() >= deadline {
                bail!("{name} did not serve within {} s", STARTUP_TIMEOUT.as_secs());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for member in &mut self.members {
            // The process may already have exited.
            let _ = member.kill();
            let _ = member.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Finds free ports. If another process takes one first, the member reports that and exits.
fn free_addresses() -> io::Result<Vec<Addresses>> {
    // The listeners stay open until all ports are chosen, so that the ports differ.
    let mut listeners = Vec::new();
    let mut next_address = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr();
        listeners.push(listener);
        address
    };
    let member_addresses = |_| {
        Ok(Addresses { client: next_address()?, peer: next_address()?, election: next_address()? })
    };
    (0..MEMBER_COUNT).map(member_addresses).collect()
}

/// Sends a request, and reads until the server closes the connection.
pub(super) fn send_request(address: SocketAddr, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
