//! The status and notifications of a real node.

use super::group::{Group, Slots, TIMEOUT, until};
use consensus_core::{
    ClientId, NodeId, Sequence,
    contract::replicated_log::LogRole,
    platform::{FileFaults, FileOperation},
    service::{Answer, Refusal},
};
use std::{
    io,
    path::Path,
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

/// Files whose syncs wait while the disk hangs.
#[derive(Clone, Default)]
struct HangingDisk(Arc<(Mutex<bool>, Condvar)>);

impl HangingDisk {
    fn set_hanging(&self, is_hanging: bool) {
        *self.0.0.lock().unwrap() = is_hanging;
        self.0.1.notify_all();
    }
}

impl FileFaults for HangingDisk {
    fn before_operation(&self, operation: FileOperation, _: &Path) -> io::Result<()> {
        if operation == FileOperation::Sync {
            let is_hanging = self.0.0.lock().unwrap();
            drop(self.0.1.wait_while(is_hanging, |is_hanging| *is_hanging).unwrap());
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_reported_with_epochs_that_only_grow() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, slots) in (1..).zip(&slots) {
        nodes.push(group.start(id, slots).await.unwrap());
    }
    let ready_progress = nodes[0].wait_until_ready().await.expect("it runs");
    let first_leader = ready_progress.leadership.leader.expect("ready means led");
    assert_eq!(ready_progress.epoch, ready_progress.leadership.epoch);

    // Subscribe before the leader stops.
    let follower_index = nodes.iter().position(|node| node.id() != first_leader).unwrap();
    let mut leaderships = nodes[follower_index].leaderships();
    let mut last_leadership = leaderships.next().await.expect("it runs");
    let leader_index = nodes.iter().position(|node| node.id() == first_leader).unwrap();
    nodes.remove(leader_index).shutdown().await.unwrap();
    loop {
        let next_leadership = tokio::time::timeout(TIMEOUT, leaderships.next()).await;
        let next_leadership = next_leadership.expect("an election in time").expect("it runs");
        assert!(
            next_leadership.epoch >= last_leadership.epoch,
            "{next_leadership:?} after {last_leadership:?}"
        );
        last_leadership = next_leadership;
        if next_leadership.leader.is_some_and(|leader| leader != first_leader) {
            break;
        }
    }
    assert!(last_leadership.epoch > ready_progress.leadership.epoch);
    let current_progress = nodes[0].wait_until_ready().await.expect("it runs");
    assert!(current_progress.epoch >= last_leadership.epoch);

    drop(nodes);
    let stream_end = async { while leaderships.next().await.is_some() {} };
    let stream_end = tokio::time::timeout(TIMEOUT, stream_end).await;
    assert!(stream_end.is_ok(), "subscribers are notified of the shutdown");
}

/// The status must never wait for an fsync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_hangs_reports_it() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let disk = HangingDisk::default();
    let first_node = group.start(1, &slots[0]).await.unwrap();
    let second_node = group.start(2, &slots[1]).await.unwrap();
    let third_node = group.start_with(3, &slots[2], |settings| {
        settings.files = Arc::new(disk.clone());
    });
    let third_node = third_node.await.unwrap();
    let mut session = group.session().await;
    session.call("before").await.unwrap();
    third_node.wait_until_ready().await.expect("it runs");

    disk.set_hanging(true);
    // The others are a majority, and the node hears from them.
    for slot in 0..10u8 {
        session.call(vec![slot; 100]).await.unwrap();
    }
    let client = group.dir.client().unwrap();
    until("the status shows the pending writes", || {
        let status = third_node.status();
        status.last > status.durable
    })
    .await;
    let status_json = client.inspect(NodeId(3), TIMEOUT).await.unwrap();
    for expected_field in [
        "\"role\":\"",
        "\"commit\":",
        "\"applied\":",
        "\"epoch\":",
        "\"round_trips_us\":{\"1\":",
        "\"sync_ns\":",
        "\"disk_backlog\":",
    ] {
        assert!(status_json.contains(expected_field), "{expected_field} is not in {status_json}");
    }
    disk.set_hanging(false);
    until("it continues", || {
        let status = third_node.status();
        status.last == status.durable
    })
    .await;

    let mut leader_view = None;
    until("a node leads", || {
        let mut views = [&first_node, &second_node, &third_node]
            .into_iter()
            .filter_map(|node| node.status().log);
        leader_view = views.find(|view| view.role == LogRole::Leader);
        leader_view.is_some()
    })
    .await;
    let view = leader_view.unwrap();
    assert_eq!(view.peers.len(), 2, "{view:?}");
    assert!(view.commit <= view.last && view.base <= view.commit);
}

/// A leader whose disk hangs steps down, the others continue, and it follows them once its disk
/// recovers. `slow_disk_keeps_leadership` shows, in virtual time, that a mere latency spike changes
/// nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_steps_down() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let disks: [HangingDisk; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, (slots, disk)) in (1..).zip(slots.iter().zip(&disks)) {
        let files = Arc::new(disk.clone());
        let node = group.start_with(id, slots, |settings| settings.files = files);
        nodes.push(node.await.unwrap());
    }
    let mut session = group.session().await;
    session.call("before").await.unwrap();
    let ready_progress = nodes[0].wait_until_ready().await.expect("it runs");
    let first_leader = ready_progress.leadership.leader.expect("ready means led");
    let hung_index = nodes.iter().position(|node| node.id() == first_leader).unwrap();
    disks[hung_index].set_hanging(true);
    // Something must be written for a hung disk to show.
    let write_result = session.call(vec![b'w'; 100]).await;
    assert!(write_result.is_ok(), "{write_result:?}");
    let is_leader = |node_index: usize| {
        let view = nodes[node_index].status().log.expect("a log");
        view.role == LogRole::Leader
    };
    until("another leads", || {
        !is_leader(hung_index)
            && (0..3).any(|node_index| node_index != hung_index && is_leader(node_index))
    })
    .await;
    for slot in 0..10_u8 {
        session.call(vec![slot; 100]).await.unwrap();
    }
    assert!(!is_leader(hung_index), "it does not want it back");
    disks[hung_index].set_hanging(false);
    until("it has caught up", || {
        let state = |node_index: usize| slots[node_index].0.lock().unwrap().clone();
        state(hung_index) == state((hung_index + 1) % 3)
    })
    .await;
    drop(disks);
}

/// Backpressure is a rejection after which the caller can wait for capacity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_is_rejected_and_has_room_again() {
    let group = Group::new();
    let slots: [Slots; 2] = Default::default();
    let mut nodes = Vec::new();
    for (id, slots) in (1..).zip(&slots) {
        let node = group.start_with(id, slots, |settings| {
            settings.runtime.calls_queued = 2;
            // The calls go to the first leader.
            settings.protocol.election_timeout = Duration::from_secs(2)..=Duration::from_secs(3);
        });
        nodes.push(node.await.unwrap());
    }
    let ready_progress = nodes[0].wait_until_ready().await.expect("it runs");
    let leader = nodes
        .iter()
        .find(|node| Some(node.id()) == ready_progress.leadership.leader)
        .expect("one of two");
    let handle = leader.handle();
    let client = ClientId(7);
    let session_response = handle.call(client, Sequence(0), bytes::Bytes::new()).await;
    assert!(matches!(session_response, Answer::Done(_)), "{session_response:?}");
    // Submit from one task without yielding, faster than the service drains the queue.
    let calls: Vec<_> = (1..=2000u64)
        .map(|sequence| handle.call(client, Sequence(sequence), bytes::Bytes::from_static(b"x")))
        .collect();
    let mut rejected_count = 0;
    for call in calls {
        match call.await {
            Answer::Refused(Refusal::Busy) => rejected_count += 1,
            Answer::Done(_) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(rejected_count > 0, "two places took two thousand calls");
    handle.room().await;
    let final_call = handle.call(client, Sequence(2001), bytes::Bytes::from_static(b"y"));
    assert!(matches!(final_call.await, Answer::Done(_)));
}
