//! `ClusterDir`: certificate renewal, and less common ways to start nodes.
#![allow(clippy::unwrap_used)]

use crate::cluster::{WAIT_LIMIT, in_virtual_time, until};
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine, platform::wall_clock, runtime::Runnable, service::Answer,
    service::replicated_log,
};
use net_quic::{
    ClusterCa, ClusterDir, HostAddress, Role,
    node::{self, Host, Settings},
    processes::free_addresses,
    testing::{TestCluster, TestDir},
};
use raft::Raft;
use std::{
    fs, iter,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::Path,
    time::{Duration, SystemTime},
};
use tempfile::TempDir;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Reissues the certificates of some roles.
fn renew(cluster: &TestDir, file_stems: &[&str], validity: Duration) {
    for file_stem in file_stems {
        let file = |extension: &str| cluster.path().join(format!("{file_stem}.{extension}"));
        cluster.authority().renew(&file("pem"), &file("key"), validity).unwrap();
    }
}

/// Counts commands.
#[derive(Default)]
struct CommandCounter(u8);

impl StateMachine for CommandCounter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.0 += 1;
        vec![self.0].into()
    }

    fn is_read(&self, body: &[u8]) -> bool {
        body == b"read"
    }

    fn read(&self, _: Index, _: &[u8]) -> Bytes {
        vec![self.0].into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(vec![self.0].into())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0 = chunks.next().ok_or("nothing")?[0];
        Ok(())
    }
}

#[test]
fn one_call_renews_all_certificates_in_a_directory() {
    let cluster = TestDir::new(2);
    let file_stems = ["client", "node-1", "node-2", "operator"];
    renew(&cluster, &file_stems, DAY);
    let renewed_certificates = cluster.renew().unwrap();
    let roles: Vec<_> = renewed_certificates.iter().map(|certificate| certificate.role).collect();
    let node_roles = [1, 2].map(|id| Role::Node(NodeId(id)));
    assert_eq!(roles, [Role::Client, node_roles[0], node_roles[1], Role::Operator]);
    fs::remove_file(cluster.path().join("ca.key")).unwrap();
    for role in roles {
        let identity = cluster.identity(role).unwrap();
        assert!(identity.name().not_after > SystemTime::now() + 80 * DAY);
    }
    assert!(cluster.renew().is_err(), "the authority's key is elsewhere");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_loads_renewed_certificates_however_it_is_started() {
    in_virtual_time(async {
        let cluster = TestDir::new(3);
        let [first, second, third] = [1, 2, 3].map(NodeId);
        let settings = |id| cluster.settings::<Raft>(id).unwrap();
        // Without the CA key, the start cannot renew the certificates.
        let validity = Duration::from_secs(10);
        renew(&cluster, &["node-1", "node-2", "node-3"], validity);
        let (key, moved_key) = (cluster.path().join("ca.key"), cluster.path().join("away"));
        fs::rename(&key, &moved_key).unwrap();
        let _built_in = node::start(settings(first)).await.unwrap();
        let limits = cluster.log_limits();
        let _replica =
            node::start_replica(settings(second), limits, CommandCounter::default()).await.unwrap();
        let _host = Host::start(cluster.host_settings(third).unwrap()).await.unwrap();
        fs::rename(&moved_key, &key).unwrap();
        tokio::time::sleep(2 * validity).await;
        let operator = cluster.operator().unwrap();
        for id in [first, second, third] {
            operator.inspect(id, WAIT_LIMIT).await.unwrap();
        }
    });
}

/// Like a directory from `tempfile::tempdir`, or the mount point of an unmounted disk.
#[test]
fn an_existing_empty_directory_is_rejected_and_stays_empty() {
    let directory = TempDir::new().unwrap();

    let open = |dir: &Path| ClusterDir::open_or_create(dir, &free_addresses(1));
    let reason = open(directory.path()).unwrap_err().to_string();
    assert!(reason.contains("mount the disk"), "{reason}");
    // A new file system has this directory.
    fs::create_dir(directory.path().join("lost+found")).unwrap();
    let reason = open(directory.path()).unwrap_err().to_string();
    assert!(reason.contains("name a directory that does not exist"), "{reason}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    open(&directory.path().join("cluster")).unwrap();
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_test_cluster_survives_a_stopped_leader_and_removes_its_directory() {
    let mut cluster = TestCluster::<Raft, _>::start(3, |_, _| CommandCounter::default()).await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("count").await.unwrap()[..], [1]);
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    assert_ne!(cluster.leader().await, leader);
    assert_eq!(session.call("count").await.unwrap()[..], [2]);
    cluster.run(leader).await;
    cluster.node(leader).wait_until_ready().await.unwrap();

    let data_dir = cluster.dir().data(leader);
    assert!(data_dir.exists());
    drop(cluster);
    assert!(!data_dir.parent().unwrap().exists());
}

#[tokio::test]
async fn a_test_cluster_node_restarts_from_a_snapshot() {
    let node = NodeId(1);
    let mut cluster = TestCluster::<Raft, _>::start(1, |dir, node| {
        // A state on disk would be stored here.
        assert!(dir.data(node).parent().unwrap().exists());
        CommandCounter::default()
    })
    .await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    for count in 1..=2 {
        assert_eq!(session.call(vec![0_u8; 20 << 10]).await.unwrap()[..], [count]);
    }
    until("it has a snapshot", || cluster.node(node).snapshots().kept > 0).await;
    cluster.stop(node).await;
    cluster.run(node).await;
    assert_eq!(session.call("count").await.unwrap()[..], [3]);
}

#[test]
fn an_invalid_certificate_file_does_not_block_other_renewals() {
    let cluster = TestDir::new(1);
    let file = |name: &str| cluster.path().join(name);
    // macOS leaves such files behind.
    for name in ["._client.pem", "._client.key"] {
        fs::write(file(name), b"\x00\x05\x16\x07\x00\x02").unwrap();
    }
    // Saved by the operator.
    for extension in ["pem", "key"] {
        let saved_ca = file(&format!("ca-old.{extension}"));
        fs::copy(file(&format!("ca.{extension}")), saved_ca).unwrap();
    }
    assert_eq!(cluster.renew().unwrap().len(), 3);
    let [saved_ca, current_ca] = ["ca-old.pem", "ca.pem"].map(|name| fs::read(file(name)).unwrap());
    assert_eq!(saved_ca, current_ca);

    renew(&cluster, &["node-1", "operator"], DAY);
    fs::write(file("client.pem"), "").unwrap();
    let error = cluster.renew().unwrap_err().to_string();
    assert!(error.contains("client.pem"), "{error}");
    fs::remove_file(file("ca.key")).unwrap();
    for role in [Role::Node(NodeId(1)), Role::Operator] {
        let identity = cluster.identity(role).unwrap();
        assert!(identity.name().not_after > SystemTime::now() + 80 * DAY);
    }
}

/// A node that ran without the list would accept leaked keys.
#[test]
fn a_crl_on_an_unmounted_disk_is_an_error() {
    let cluster = TestDir::new(1);
    cluster.identity(Role::Client).unwrap();
    symlink("unmounted/revoked.pem", cluster.path().join("revoked.pem")).unwrap();
    let error = cluster.identity(Role::Client).unwrap_err().to_string();
    assert!(error.contains("revoked.pem") && error.contains("mount its disk"), "{error}");
}

/// A renewed certificate would be rejected until all nodes trust the new CA.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_authority_renews_the_certificates_of_the_old_one_on_their_last_day() {
    let cluster = TestDir::new(1);
    let old_ca = ClusterCa::load(cluster.path()).unwrap();
    let start_future = cluster.start::<Raft, _>(NodeId(1), CommandCounter::default());
    let _node_1 = start_future.await.unwrap();
    let renew = |validity| {
        let file = |extension: &str| cluster.path().join(format!("operator.{extension}"));
        old_ca.renew(&file("pem"), &file("key"), validity).unwrap();
    };
    renew(20 * DAY);
    ClusterCa::replace(cluster.path()).unwrap();
    let operator = cluster.operator().unwrap();
    operator.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
    let is_issued_by_old_ca =
        || old_ca.has_issued(&cluster.identity(Role::Operator).unwrap().chain()[0]);
    assert!(is_issued_by_old_ca());
    renew(DAY / 2);
    assert!(!is_issued_by_old_ca());
}

/// Node 1 has custom settings, node 2 is a host, and an operator queries both.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn hosts_operators_and_nodes_with_other_settings_outlive_their_certificates() {
    in_virtual_time(async {
        let cluster = TestDir::new(2);
        let validity = Duration::from_secs(8);
        renew(&cluster, &["node-1", "node-2", "operator"], validity);
        let expires_at = wall_clock() + validity + Duration::from_secs(1);
        // Hide the CA's key, so that the certificates are not renewed before the start.
        let (key_file, moved_key_file) =
            (cluster.path().join("ca.key"), cluster.path().join("away"));
        fs::rename(&key_file, &moved_key_file).unwrap();
        let settings = cluster.settings::<Raft>(NodeId(1)).unwrap();
        let node_1 = cluster.start_with(settings, cluster.log_limits(), CommandCounter::default());
        let _node_1 = node_1.await.unwrap();
        let settings = cluster.host_settings(NodeId(2)).unwrap();
        let _host_2 = cluster.start_host(settings).await.unwrap();
        let operator = cluster.operator().unwrap();
        fs::rename(&moved_key_file, &key_file).unwrap();
        until("the first certificates have expired", || wall_clock() > expires_at).await;
        for node in [1, 2] {
            operator.inspect(NodeId(node), WAIT_LIMIT).await.unwrap();
        }
    });
}

/// The directory is as `cargo xtask certs DIR --replace operator` leaves it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_rejects_a_key_that_its_directory_revokes() {
    let cluster = TestDir::new(1);
    let addresses = [cluster.address(NodeId(1))];
    let file = |name: &str| cluster.path().join(name);
    fs::create_dir(file("stolen")).unwrap();
    for name in ["ca.pem", "operator.pem", "operator.key"] {
        fs::copy(file(name), file("stolen").join(name)).unwrap();
    }
    let impostor = ClusterDir::open_or_create(&file("stolen"), &addresses).unwrap();
    let start = async || {
        let start_future = cluster.start::<Raft, _>(NodeId(1), CommandCounter::default());
        start_future.await.unwrap()
    };
    let inspect = async |credentials: &ClusterDir| {
        let operator = credentials.operator().unwrap();
        operator.inspect(NodeId(1), WAIT_LIMIT).await
    };
    let node_1 = start().await;
    inspect(&impostor).await.unwrap();
    node_1.shutdown().await.unwrap();

    let authority = ClusterCa::load(cluster.path()).unwrap();
    let old_identity = cluster.identity(Role::Operator).unwrap();
    let crl = authority.revoke(&[&old_identity.chain()[0]]).unwrap();
    let crl = pem::encode(&pem::Pem::new("X509 CRL", crl.to_vec()));
    fs::write(file("revoked.pem"), crl).unwrap();
    let new_identity = authority.issue(Role::Operator).unwrap();
    new_identity.save(&file("operator.pem"), &file("operator.key")).unwrap();
    let _node_1 = start().await;
    inspect(&cluster).await.unwrap();
    inspect(&impostor).await.unwrap_err();
}

fn settings_at<A: Runnable>(
    cluster: &ClusterDir,
    node: NodeId,
    address: SocketAddr,
) -> Settings<A> {
    let mut settings = cluster.settings(node).unwrap();
    settings.listen = Some(address);
    settings
}

/// For clusters of which only the host names are known when the directory is created.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_can_be_set_after_the_start_and_any_node_serves_reads() {
    let directory = TempDir::new().unwrap();
    let placeholder_addresses = ["0.0.0.0:0".parse().unwrap(); 2];
    let cluster =
        ClusterDir::open_or_create(&directory.path().join("cluster"), &placeholder_addresses)
            .unwrap();
    let host_addresses: Vec<(NodeId, HostAddress)> = (1..)
        .map(NodeId)
        .zip(free_addresses(2))
        .map(|(node, address)| (node, address.to_string().parse().unwrap()))
        .collect();
    let limits = replicated_log::Limits { reads_anywhere: true, ..cluster.log_limits() };
    let client = cluster.client().unwrap();
    let mut nodes = Vec::new();
    for (node, host_address) in &host_addresses {
        let settings =
            settings_at::<Raft>(&cluster, *node, host_address.to_string().parse().unwrap());
        let start_future = cluster.start_with(settings, limits, CommandCounter::default());
        let replica = start_future.await.unwrap();
        replica.set_hosts(host_addresses.iter().cloned().collect());
        client.set_host(*node, host_address.clone());
        nodes.push(replica);
    }
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("count").await.unwrap()[..], [1]);
    for node in &nodes {
        node.wait_until_ready().await.unwrap();
        let read_result = client.read_at(node.id(), "read", WAIT_LIMIT).await;
        assert_eq!(read_result, Ok(Answer::Done(vec![1].into())));
    }
}
