//! Certificates of running nodes are renewed: real processes, real files, SIGHUP.

use crate::program;
use bytes::Bytes;
use consensus_core::{ClientId, ClusterId, NodeId, Sequence, kv};
use net_quic::{CallError, Client, ClusterCa, Identity, Limits, Role, processes::free_addresses};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

const CLUSTER: ClusterId = ClusterId(0x5ec);
/// Time limit after which a node counts as broken; a working one needs much less.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit of one attempt to connect.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// Three Raft nodes, each a process, in a temporary directory.
struct Nodes {
    directory: TempDir,
    children: Vec<Child>,
    addresses: BTreeMap<NodeId, SocketAddr>,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn xtask() -> Command {
    let mut command = Command::new(program());
    command.env_remove("RUST_LOG").stderr(Stdio::null());
    command
}

impl Nodes {
    /// Starts the nodes with certificates of `authority`; they trust `trusted`.
    fn start(authority: &ClusterCa, trusted: &[&ClusterCa]) -> Self {
        let directory = TempDir::new().expect("the temporary directory is writable");
        let addresses: BTreeMap<_, _> = (1..).map(NodeId).zip(free_addresses(3)).collect();
        let mut nodes = Self {
            directory,
            children: Vec::new(),
            addresses,
        };
        nodes.trust(trusted);
        for id in nodes.addresses.keys() {
            nodes.certify(*id, authority);
            let config = nodes.configure(*id);
            let format = ["node", "--format", "--config"];
            let formatted = xtask().args(format).arg(&config).status();
            assert!(formatted.expect("it can be run").success());
            let started = xtask().args(["node", "--config"]).arg(&config).spawn();
            nodes.children.push(started.expect("it can be run"));
        }
        nodes
    }

    fn configure(&self, id: NodeId) -> PathBuf {
        let mut text = format!(
            "algorithm = \"raft\"\nnode = {id}\nlisten = \"{}\"\ndata = \"data-{id}\"\n\
             [identity]\ncertificate = \"{id}.pem\"\nkey = \"{id}.key\"\nauthority = \"trust.pem\"\n",
            self.addresses[&id]
        );
        for (peer, address) in &self.addresses {
            let _ = write!(text, "[[peer]]\nnode = {peer}\naddress = \"{address}\"\n");
        }
        let file = self.directory.path().join(format!("{id}.toml"));
        fs::write(&file, text).expect("the test directory is writable");
        file
    }

    fn certify(&self, id: NodeId, authority: &ClusterCa) {
        let issued = authority.issue(Role::Node(id)).expect("issued");
        let [certificate, key] =
            ["pem", "key"].map(|kind| self.directory.path().join(format!("{id}.{kind}")));
        issued
            .save(&certificate, &key)
            .expect("the test directory is writable");
    }

    fn trust(&self, authorities: &[&ClusterCa]) {
        let mut bundle = String::new();
        for (number, authority) in authorities.iter().enumerate() {
            let directory = self.directory.path().join(format!("authority-{number}"));
            fs::create_dir_all(&directory).expect("the test directory is writable");
            authority
                .save(&directory)
                .expect("the test directory is writable");
            bundle += &fs::read_to_string(directory.join("ca.pem")).expect("it was written");
            fs::remove_dir_all(&directory).expect("the test directory is writable");
        }
        fs::write(self.directory.path().join("trust.pem"), bundle)
            .expect("the test directory is writable");
    }

    fn hang_up(&self) {
        for child in &self.children {
            kill_process(Pid::from_child(child), Signal::HUP).expect("it runs");
        }
    }

    fn client(&self, identity: &Identity) -> Client {
        let limits = Limits::default();
        Client::connect(self.addresses.clone(), identity, limits, None).expect("a free port")
    }

    /// Waits until every node accepts a new connection with `identity`, or until every node rejects
    /// it.
    async fn until_all(&self, let_in: bool, identity: &Identity) {
        let until = Instant::now() + TIMEOUT;
        for node in self.addresses.keys() {
            loop {
                let client = self.client(identity);
                let body = kv::encode(&kv::Operation::WhoLeads {});
                let called = client.call_at(*node, ClientId(1), Sequence(1), body, CONNECT_WITHIN);
                let is_in = match called.await {
                    Ok(_) => Some(true),
                    // A timeout is not a rejection.
                    Err(CallError::Unreachable { reason, .. }) if !reason.contains("in time") => {
                        Some(false)
                    }
                    Err(_) => None,
                };
                if is_in == Some(let_in) {
                    break;
                }
                assert!(Instant::now() < until, "node {node}: never {let_in}");
            }
        }
    }
}

/// Writes one value after another until it is stopped. Returns their number.
fn load(client: Client, stop: &Arc<AtomicBool>, written: &watch::Sender<u64>) -> JoinHandle<u64> {
    let (stop, written) = (Arc::clone(stop), written.clone());
    tokio::spawn(async move {
        let mut session = client.session(TIMEOUT).await.expect("the group is ready");
        let mut count = 0;
        while !stop.load(SeqCst) {
            let value: Bytes = vec![7; 64].into();
            let put = kv::put(b"key", &value);
            session.call(put).await.expect("no request fails");
            count += 1;
            written.send_modify(|written| *written += 1);
        }
        count
    })
}

/// Waits for `more` further writes.
async fn until_written(written: &watch::Sender<u64>, more: u64) {
    let mut written = written.subscribe();
    let mark = *written.borrow() + more;
    let reached = timeout(TIMEOUT, written.wait_for(|written| *written >= mark));
    assert!(reached.await.is_ok(), "nothing is written");
}

/// NW-08, X9: the authority of a running cluster is exchanged by files and SIGHUP, while clients
/// write. No request fails, no node restarts, and at the end certificates of the old authority are
/// rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nw_08_sighup_exchanges_the_authority_of_real_nodes_under_load() {
    let authority = || ClusterCa::generate(CLUSTER).expect("randomness");
    let (old, new) = (authority(), authority());
    let both = vec![old.certificate().clone(), new.certificate().clone()];
    let mut nodes = Nodes::start(&old, &[&old, &new]);
    let customer = |authority: &ClusterCa| authority.issue(Role::Client).expect("issued");
    let [stop_old, stop_new] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let written = watch::Sender::new(0);
    let before = customer(&old).trusting(both.clone());
    let old_load = load(nodes.client(&before), &stop_old, &written);
    nodes.until_all(true, &before).await;
    until_written(&written, 20).await;

    // Every node gets a certificate of the new authority.
    for id in nodes.addresses.keys() {
        nodes.certify(*id, &new);
    }
    nodes.hang_up();
    // Such a client rejects every certificate of the old authority.
    let after = customer(&new);
    nodes.until_all(true, &after).await;
    let new_load = load(nodes.client(&after), &stop_new, &written);

    // The clients change next, then the old authority is removed.
    stop_old.store(true, SeqCst);
    let by_old = old_load.await.expect("no request of the old client failed");
    nodes.trust(&[&new]);
    nodes.hang_up();
    nodes.until_all(false, &before).await;
    nodes.until_all(true, &after).await;
    until_written(&written, 100).await;
    stop_new.store(true, SeqCst);
    let by_new = new_load.await.expect("no request of the new client failed");
    println!("{by_old} writes before and {by_new} after the exchange, none failed");
    assert!(by_old > 0);
    for child in &mut nodes.children {
        assert!(
            child.try_wait().expect("a child").is_none(),
            "it has stopped"
        );
        kill_process(Pid::from_child(child), Signal::TERM).expect("it runs");
        assert!(child.wait().expect("a child").success());
    }
}
