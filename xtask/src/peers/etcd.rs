//! A three-member etcd cluster on loopback, with its logs on the same disk as our nodes. It uses
//! plain HTTP; our nodes use QUIC with TLS.

use anyhow::{Context as _, anyhow, bail};
use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

const MEMBERS: usize = 3;
/// Three members on an idle machine take a second to elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a response from a running member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running etcd cluster. Dropping it kills its processes and removes its directory.
pub(super) struct Etcd {
    members: Vec<Child>,
    clients: Vec<SocketAddr>,
    directory: PathBuf,
}

impl Etcd {
    /// Starts the cluster with its data under `parent`, and waits for a leader.
    ///
    /// # Errors
    /// If it does not start. The error includes a failed member's last output line.
    pub(super) fn start(parent: &Path) -> anyhow::Result<Self> {
        let directory = parent.join(format!("etcd-{}", std::process::id()));
        fs::create_dir_all(&directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        let ports = free_ports(2 * MEMBERS)?;
        let (clients, peers) = ports.split_at(MEMBERS);
        let mut etcd = Self {
            members: Vec::new(),
            clients: clients.to_vec(),
            directory,
        };
        let cluster: Vec<_> = peers
            .iter()
            .enumerate()
            .map(|(number, address)| format!("m{number}=http://{address}"))
            .collect();
        for (number, peer) in peers.iter().enumerate() {
            let member = etcd.member(number, *peer, &cluster.join(","))?;
            etcd.members.push(member);
        }
        etcd.await_leader()?;
        Ok(etcd)
    }

    fn member(&self, number: usize, peer: SocketAddr, cluster: &str) -> anyhow::Result<Child> {
        let log = File::create(self.directory.join(format!("m{number}.log")))?;
        let (client, peer) = (self.url(number), format!("http://{peer}"));
        Command::new("etcd")
            .args(["--name", &format!("m{number}"), "--log-level", "error"])
            .arg("--data-dir")
            .arg(self.directory.join(format!("m{number}")))
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .args([
                "--initial-cluster",
                cluster,
                "--initial-cluster-state",
                "new",
            ])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("starting etcd")
    }

    fn url(&self, member: usize) -> String {
        format!("http://{}", self.clients[member])
    }

    /// The members' process IDs.
    pub(super) fn processes(&self) -> impl Iterator<Item = u32> {
        self.members.iter().map(Child::id)
    }

    fn await_leader(&mut self) -> anyhow::Result<()> {
        let until = Instant::now() + STARTUP_TIMEOUT;
        while self.leader().is_none() {
            for (number, member) in self.members.iter_mut().enumerate() {
                if let Some(status) = member.try_wait()? {
                    let log = self.directory.join(format!("m{number}.log"));
                    let words = fs::read_to_string(log).unwrap_or_default();
                    let last = words.lines().last().unwrap_or_default();
                    bail!("member {number} of etcd ended with {status}: {last}");
                }
            }
            if Instant::now() >= until {
                bail!("etcd had no leader within {} s", STARTUP_TIMEOUT.as_secs());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// The leader's client URL. Writes through another member would be slower.
    pub(super) fn leader(&self) -> Option<String> {
        let leads = |member: &usize| {
            let metrics = get(self.clients[*member], "/metrics").unwrap_or_default();
            metrics
                .lines()
                .any(|line| line == "etcd_server_is_leader 1")
        };
        (0..MEMBERS).find(leads).map(|member| self.url(member))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            // The process may already have exited.
            let _ = member.kill();
            let _ = member.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// The installed version of etcd, such as `etcd 3.4.23`.
pub(super) fn version() -> anyhow::Result<String> {
    let output = Command::new("etcd").arg("--version").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    version
        .map(|version| format!("etcd {version}"))
        .ok_or_else(|| anyhow!("`etcd --version` names no version"))
}

/// Finds free ports. If another process takes one first, etcd reports that and exits.
fn free_ports(count: usize) -> anyhow::Result<Vec<SocketAddr>> {
    let taken: Result<Vec<_>, _> = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect();
    let addresses = taken?
        .iter()
        .map(TcpListener::local_addr)
        .collect::<Result<_, _>>();
    Ok(addresses?)
}

/// The response to one request, headers included.
fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    Ok(page)
}
