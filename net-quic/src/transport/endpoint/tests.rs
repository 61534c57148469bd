//! Tests of the reports that groups receive, and of rejected nodes.

use super::*;
use crate::{
    ClusterCa, hostile,
    transport::{
        snapshots::tests::{WarningCounter, until},
        stats::Counter,
    },
};
use consensus_core::{Boot, ClusterId, Index, contract::replicated_log::Membership};
use quinn::{RecvStream, SendStream};
use raft::Message;
use std::sync::{
    Weak,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::{sync::mpsc, time::sleep};

const CLUSTER: ClusterId = ClusterId(7);
const NODE_3: NodeId = NodeId(3);

fn config(authority: &ClusterCa) -> EndpointConfig {
    let node = NodeId(1);
    EndpointConfig {
        node,
        boot: Boot(1),
        disk: DiskId(1),
        cluster: CLUSTER,
        address: ([127, 0, 0, 1], 0).into(),
        identity: authority.issue(Role::Node(node)).unwrap(),
        members: BTreeMap::new(),
        limits: Default::default(),
        link: None,
    }
}

fn bind(authority: &ClusterCa) -> Endpoint {
    Endpoint::bind(config(authority)).unwrap()
}

type MembershipWatch = watch::Receiver<Option<Arc<Group>>>;

/// A group whose log names `disk` for its only member.
fn single_member_group(
    node: NodeId,
    disk: DiskId,
) -> (watch::Sender<Option<Arc<Group>>>, MembershipWatch) {
    let member = Member { node, disk, context: Default::default() };
    let group = Group {
        index: Index(1),
        members: Membership { voters: vec![member], ..Membership::default() },
        is_settled: true,
    };
    watch::channel(Some(Arc::new(group)))
}

/// Connects as node 3 without sending a hello.
async fn dial_without_hello(endpoint: &Endpoint, authority: &ClusterCa) -> hostile::Raw {
    let identity = authority.issue(Role::Node(NODE_3)).unwrap();
    let client_config = hostile::config(&identity, true, hostile::PEER, None).unwrap();
    let (socket, address) = (hostile::socket().unwrap(), endpoint.local_address().unwrap());
    let raw_peer = hostile::dial(socket, address, (CLUSTER, NodeId(1)), client_config);
    raw_peer.await.unwrap()
}

/// Connects as node 3 and sends `hello`.
async fn dial(
    endpoint: &Endpoint,
    authority: &ClusterCa,
    hello: &hostile::Hello,
) -> (hostile::Raw, (SendStream, RecvStream)) {
    let raw_peer = dial_without_hello(endpoint, authority).await;
    let streams = raw_peer.begin(&hello.opening_frames()).await.unwrap();
    (raw_peer, streams)
}

/// Counts the references to another group's handler while its own group is notified of a loss.
#[derive(Clone)]
struct ReferenceCounter {
    handler: Weak<dyn Deliver>,
    counts: mpsc::UnboundedSender<usize>,
}

impl Inbound<Message> for ReferenceCounter {
    async fn receive(&self, _: NodeId, _: Message, _: usize) {}

    fn unreachable(&self, _: NodeId) {
        self.counts.send(self.handler.strong_count()).unwrap();
    }
}

/// Forwards the nodes that are reported as unreachable.
#[derive(Clone)]
struct LossRecorder(mpsc::UnboundedSender<NodeId>);

impl Inbound<Message> for LossRecorder {
    async fn receive(&self, _: NodeId, _: Message, _: usize) {}

    fn unreachable(&self, node: NodeId) {
        self.0.send(node).unwrap();
    }
}

/// Otherwise every restart of a node would make all others log a warning.
#[tokio::test]
async fn graceful_shutdown_of_a_peer_logs_no_warning() {
    assert_eq!(count_warnings_on_close(b"shutting down").await, 0);
    // The node failed, or was dropped.
    assert_ne!(count_warnings_on_close(close::DROPPED_REASON).await, 0);
    assert_ne!(count_warnings_on_close(b"").await, 0);
}

/// The number of warnings that a node logs when a peer closes the connection with this reason.
async fn count_warnings_on_close(reason: &[u8]) -> u64 {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = bind(&authority);
    let (losses_tx, mut losses) = mpsc::unbounded_channel();
    let _peers = endpoint.peers(GroupId(1), LossRecorder(losses_tx));
    let hello = hostile::Hello::of(CLUSTER, NODE_3.0, 1);
    let (raw_peer, _streams) = dial(&endpoint, &authority, &hello).await;
    wait_until_connected(&endpoint, DiskId(hello.disk)).await;
    let warning_count: Arc<AtomicU64> = Arc::default();
    let _subscriber_guard =
        tracing::subscriber::set_default(WarningCounter(Arc::clone(&warning_count)));
    // With only one subscriber, `tracing` lets the first thread to reach a call site decide whether
    // it is enabled. That may be another test's thread, which has no subscriber.
    let _second_subscriber = tracing::Dispatch::new(WarningCounter(Arc::clone(&warning_count)));
    raw_peer.connection.close(close::CLOSED, reason);
    assert_eq!(losses.recv().await, Some(NODE_3));
    warning_count.load(Relaxed)
}

/// A host that stops reports each of its replicas, so a report must not copy the list of all
/// groups.
#[tokio::test]
async fn reporting_a_stopped_replica_touches_no_other_group() {
    let endpoint = bind(&ClusterCa::generate(CLUSTER).unwrap());
    let (counts_tx, mut counts) = mpsc::unbounded_channel();
    let (notified_group, other_group, reporting_group) = (GroupId(1), GroupId(2), GroupId(3));
    let mut previous_handler: Weak<dyn Deliver> =
        Weak::<TypedHandler<Message, ReferenceCounter>>::new();
    for group in [other_group, notified_group] {
        let counts_tx = counts_tx.clone();
        let _peers = endpoint
            .peers(group, ReferenceCounter { handler: previous_handler, counts: counts_tx });
        previous_handler = Arc::downgrade(&endpoint.shared.group_handler(group).unwrap());
    }
    let report = endpoint.weak_report_unreachable(reporting_group);
    report(NodeId(2), Some(notified_group));
    assert_eq!(counts.try_recv(), Ok(1));
    assert!(counts.try_recv().is_err(), "another group was told");
}

fn bind_shared(authority: &ClusterCa) -> Endpoint {
    let endpoint = Endpoint::bind_idle(config(authority), Tenancy::Shared, Arc::default()).unwrap();
    endpoint.listen();
    endpoint
}

/// Waits until node 3 is connected with `disk`.
async fn wait_until_connected(endpoint: &Endpoint, disk: DiskId) {
    let connected_disk_of = endpoint.weak_connected_disks();
    until("node 3 is connected", || connected_disk_of(NODE_3) == Some(disk)).await;
}

#[tokio::test]
async fn a_member_of_another_group_is_listed_until_its_removal_commits() {
    let endpoint = bind_shared(&ClusterCa::generate(CLUSTER).unwrap());
    let (membership_tx, membership_rx) = single_member_group(NODE_3, DiskId(77 << 64));
    endpoint.follow_other_group(GroupId(9), membership_rx, Box::new(|_| None));
    let is_listed = || {
        let book = endpoint.shared.address_book.lock().unwrap();
        book.locations(NodeId(1)).contains_key(&NODE_3)
    };
    let publish_removal = |is_settled| {
        let group = Group { index: Index(2), members: Membership::default(), is_settled };
        membership_tx.send_replace(Some(Arc::new(group)));
    };
    until("node 3 is listed", is_listed).await;
    publish_removal(false);
    sleep(2 * REMOVAL_GRACE).await;
    assert!(is_listed());
    publish_removal(true);
    until("node 3 is dropped", || !is_listed()).await;
}

/// Each group of a host checks the senders of its own messages.
#[tokio::test]
async fn a_host_accepts_any_disk_and_prefers_the_higher_ranked() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = bind_shared(&authority);
    let [first_disk, second_disk, third_disk] =
        [77, 78, 79].map(|device: u128| DiskId(device << 64));
    endpoint.set_first_disks(&[(NODE_3, first_disk)].into());
    let hello =
        |disk: DiskId| hostile::Hello { disk: disk.0, ..hostile::Hello::of(CLUSTER, NODE_3.0, 1) };
    let (replaced_peer, _streams) = dial(&endpoint, &authority, &hello(second_disk)).await;
    wait_until_connected(&endpoint, second_disk).await;
    // A second machine with the same node ID.
    let (rejected_peer, _streams) = dial(&endpoint, &authority, &hello(third_disk)).await;
    let reason = rejected_peer.connection.closed().await.to_string();
    assert!(reason.contains("another disk"), "{reason}");
    let (_first_peer, _streams) = dial(&endpoint, &authority, &hello(first_disk)).await;
    wait_until_connected(&endpoint, first_disk).await;
    replaced_peer.connection.closed().await;

    // A group that runs here was bootstrapped with that disk.
    let (_membership_tx, membership_rx) = single_member_group(NODE_3, DiskId::default());
    endpoint.follow_other_group(GroupId(9), membership_rx, Box::new(move |_| Some(second_disk)));
    let peer = endpoint.shared.peer_table.find(NODE_3).unwrap();
    until("the group is known", || peer.is_member()).await;
    let (_second_peer, _streams) = dial(&endpoint, &authority, &hello(second_disk)).await;
    wait_until_connected(&endpoint, second_disk).await;
}

#[tokio::test]
async fn a_shared_host_takes_group_zero_only_from_admitted_disks_while_its_replica_runs() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = bind_shared(&authority);
    let (group_zero, [first_disk, blank_disk]) =
        (GroupId(0), [77, 78].map(|device: u128| DiskId(device << 64)));
    endpoint.bootstrap().set_group_disks(Box::new(move |_, _| Some(first_disk)));
    endpoint.set_first_disks(&[(NODE_3, first_disk)].into());
    let hello =
        |disk: DiskId| hostile::Hello { disk: disk.0, ..hostile::Hello::of(CLUSTER, NODE_3.0, 1) };
    let peer = endpoint.shared.peer_table.find(NODE_3).unwrap();
    let drop_reason = |group| endpoint.shared.reason_not_to_admit(&peer, group);

    let _blank_connection = dial(&endpoint, &authority, &hello(blank_disk)).await;
    wait_until_connected(&endpoint, blank_disk).await;
    assert_eq!(drop_reason(group_zero), Some(Counter::DroppedEarly));
    endpoint.follow_rosters(OwnDisk::initial(endpoint.shared.hello.disk), None);
    assert_eq!(drop_reason(group_zero), Some(Counter::OtherDisk));
    assert_eq!((drop_reason(GroupId(1)), peer.is_connected()), (None, true));

    let _first_connection = dial(&endpoint, &authority, &hello(first_disk)).await;
    wait_until_connected(&endpoint, first_disk).await;
    assert_eq!(drop_reason(group_zero), None);
    endpoint.unregister_group(group_zero);
    assert_eq!(drop_reason(group_zero), Some(Counter::DroppedEarly));
}

/// Otherwise peers with lagging logs would mistake it for the initial member, which had another
/// disk.
#[tokio::test]
async fn a_host_claims_to_be_added_once_group_zero_lists_it() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = bind_shared(&authority);
    let hello = hostile::Hello::of(CLUSTER, NODE_3.0, 1);
    let dial_and_read_joined = async || {
        let (raw_peer, (_send, mut response)) = dial(&endpoint, &authority, &hello).await;
        let mut bytes = vec![0; hello.frame().len()];
        response.read_exact(&mut bytes).await.unwrap();
        let decoded = Hello::decode(&bytes.split_off(4).into()).unwrap();
        wait_until_connected(&endpoint, DiskId(hello.disk)).await;
        (raw_peer, decoded.joined)
    };
    let (raw_peer, claims_joined) = dial_and_read_joined().await;
    assert!(!claims_joined);
    let (losses_tx, mut losses) = mpsc::unbounded_channel();
    let _peers = endpoint.peers(GroupId(1), LossRecorder(losses_tx));
    let (_membership_tx, membership_rx) = single_member_group(NodeId(1), DiskId(1));
    endpoint.follow_membership(membership_rx);
    raw_peer.connection.closed().await;
    // Quiescent groups rely on this report.
    assert_eq!(losses.try_recv(), Ok(NODE_3));
    assert!(dial_and_read_joined().await.1);
}

#[tokio::test]
async fn a_peer_in_mid_handshake_also_learns_that_group_zero_has_added_this_host() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let endpoint = bind_shared(&authority);
    let hello = hostile::Hello::of(CLUSTER, NODE_3.0, 1);
    let raw_peer = dial_without_hello(&endpoint, &authority).await;
    // Let the host build its hello. If it is slower, that hello already has the new claim.
    sleep(Duration::from_millis(100)).await;
    let (_membership_tx, membership_rx) = single_member_group(NodeId(1), DiskId(1));
    endpoint.follow_membership(membership_rx);
    until("the host knows it", || endpoint.shared.hello().joined).await;
    let (_send, mut response) = raw_peer.begin(&hello.opening_frames()).await.unwrap();
    let mut bytes = vec![0; hello.frame().len()];
    let is_read = response.read_exact(&mut bytes).await.is_ok();
    if !is_read || !Hello::decode(&bytes.split_off(4).into()).unwrap().joined {
        let reason = raw_peer.connection.closed().await.to_string();
        assert!(reason.contains("added this node"), "{reason}");
    }
}

/// Clients of the first release would close the connection, and could never call this node.
#[tokio::test]
async fn only_nodes_are_sent_the_frames_of_a_claim() {
    let config = config(&ClusterCa::generate(CLUSTER).unwrap());
    let own_disk = OwnDisk::replacement(config.disk);
    let endpoint = Endpoint::bind(config).unwrap();
    endpoint.follow_rosters(own_disk, None);
    let has_details = |role| endpoint.shared.hello_to(role).details.is_some();
    let roles = [Role::Node(NODE_3), Role::Client, Role::Operator];
    assert_eq!(roles.map(has_details), [true, false, false]);
}

/// A write that continued after shutdown would make `name_disks` or the next start fail.
#[tokio::test]
async fn shutdown_waits_for_directory_writes_and_rejects_later_writes() {
    let endpoint = bind(&ClusterCa::generate(CLUSTER).unwrap());
    let (write_permits, address) =
        (endpoint.directory_write_permits(), endpoint.local_address().unwrap());
    let write_permit = write_permits.acquire().await.unwrap();
    let close_task = tokio::spawn(endpoint.close());
    until("the address is free", || std::net::UdpSocket::bind(address).is_ok()).await;
    assert!(!close_task.is_finished());
    drop(write_permit);
    close_task.await.unwrap();
    assert!(write_permits.acquire().await.is_err());
}
