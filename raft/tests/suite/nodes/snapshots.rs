//! Snapshots between real nodes.

use super::group::{Group, Slots, TIMEOUT, in_virtual_time, until};
use net_quic::{LinkControl, Session, node::Settings};
use raft::Raft;
use std::time::Duration;
use tokio::time::timeout;

/// `write_count` writes of 4 KiB over eight slots.
async fn write(session: &mut Session, write_count: u32) {
    for write_index in 0..write_count {
        let mut body = vec![write_index as u8; 4 << 10];
        body[0] = (write_index % 8) as u8;
        let response = session.call(body).await.expect("a majority is there");
        assert_eq!(response[..], [(write_index % 8) as u8]);
    }
}

fn states_are_equal(first: &Slots, other: &Slots) -> bool {
    *first.0.lock().unwrap() == *other.0.lock().unwrap()
}

/// RF-8x on real nodes: the entries that a follower missed are compacted in every log. It still
/// catches up, forms a quorum with another node, and restarts from the received snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_follower_that_was_away_catches_up_through_a_snapshot() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let node_1 = group.start(1, &slots[0]).await.unwrap();
    let node_2 = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 100).await;
    // Entries that arrive during a snapshot stay in the log until the next one, so keep writing.
    let write_until_truncated = async {
        while [1, 2].iter().any(|id| group.files(*id, ".wal").len() > 4) {
            write(&mut session, 8).await;
        }
    };
    timeout(TIMEOUT, write_until_truncated).await.expect("logs are shortened");
    until("only the newest snapshots stay", || {
        [1, 2].iter().all(|id| group.files(*id, ".snapshot").len() <= 2)
    })
    .await;

    let mut node_3 = group.start(3, &slots[2]).await.unwrap();
    until("node 3 has caught up", || states_are_equal(&slots[0], &slots[2])).await;
    assert!(node_3.snapshots().received > 0, "{:?}", node_3.snapshots());
    until("a sender has heard that all of it arrived", || {
        node_1.snapshots().sent + node_2.snapshots().sent > 0
    })
    .await;

    // Stop another node, so that every write needs node 3.
    node_1.shutdown().await.unwrap();
    write(&mut session, 24).await;
    until("node 3 applies the later entries", || states_are_equal(&slots[1], &slots[2])).await;

    node_3.shutdown().await.unwrap();
    let fresh_state = Slots::default();
    node_3 = group.start(3, &fresh_state).await.unwrap();
    until("node 3 restores the received snapshot", || states_are_equal(&fresh_state, &slots[1]))
        .await;
    drop((node_2, node_3));
}

/// S15.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_whose_snapshot_is_damaged_stops_and_names_the_file() {
    let group = Group::new();
    let slots: [Slots; 2] = Default::default();
    let node_1 = group.start(1, &slots[0]).await.unwrap();
    let node_2 = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 60).await;
    until("node 2 has kept a snapshot", || node_2.snapshots().kept > 0).await;
    node_2.shutdown().await.unwrap();
    let files = group.files(2, ".snapshot");
    for file in &files {
        let mut bytes = std::fs::read(file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }

    let state = Slots::default();
    let mut node_2 = group.start(2, &state).await.unwrap();
    let error = node_2.wait().await.expect_err("it must not serve").to_string();
    let error_names_file = files.iter().any(|file| error.contains(&*file.to_string_lossy()));
    assert!(error_names_file && error.contains("damaged at byte"), "{error}");
    assert!(state.0.lock().unwrap().is_empty(), "nothing was restored");
    drop(node_1);
}

/// RF-85: an interrupted transfer resumes at its offset, and meanwhile no other node is elected.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_interrupted_transfer_resumes_at_its_offset() {
    in_virtual_time(async {
        let throttle_transfers = |settings: &mut Settings<Raft>| {
            settings.limits.snapshot_bytes_per_second = 256 << 10;
            settings.limits.idle_timeout = Duration::from_secs(2);
            settings.limits.keep_alive = Duration::from_millis(400);
            // The lost connections must not cause an election.
            settings.protocol.election_timeout = Duration::from_secs(2)..=Duration::from_secs(3);
        };
        let group = Group::new();
        let slots: [Slots; 3] = Default::default();
        let node_1 = group.start_with(1, &slots[0], throttle_transfers).await.unwrap();
        let _node_2 = group.start_with(2, &slots[1], throttle_transfers).await.unwrap();
        let mut session = group.session().await;
        for slot in 0..64 {
            session.call(vec![slot; 16 << 10]).await.unwrap();
        }
        let epoch_before = node_1.progress().leadership.epoch;

        let link = LinkControl::new(7);
        let node_3 = group.start_with(3, &slots[2], |settings| {
            throttle_transfers(settings);
            settings.link = Some(link.clone());
        });
        let node_3 = node_3.await.unwrap();
        let received_bytes = || node_3.snapshots().receiving.map_or(0, |transfer| transfer.bytes);
        until("a third has arrived", || received_bytes() > 300 << 10).await;
        link.command("isolate").unwrap();
        until("its connections are lost", || node_3.round_trips().is_empty()).await;
        let bytes_before_heal = received_bytes();
        assert!(bytes_before_heal > 0, "all of it had arrived: {:?}", node_3.snapshots());
        link.command("heal").unwrap();
        until("it has everything", || {
            let snapshot_status = node_3.snapshots();
            // The transfer never restarts from zero, which would shrink the received part.
            assert!(
                snapshot_status.received > 0 || received_bytes() >= bytes_before_heal,
                "{snapshot_status:?}"
            );
            snapshot_status.received > 0
        })
        .await;
        until("node 3 has caught up", || states_are_equal(&slots[0], &slots[2])).await;
        assert_eq!(node_1.progress().leadership.epoch, epoch_before, "there was no election");
    });
}

/// A backup pins its snapshot's file only while it reads it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backed_up_snapshot_is_deleted_once_superseded() {
    let group = Group::new();
    let slots: [Slots; 2] = Default::default();
    let node_1 = group.start(1, &slots[0]).await.unwrap();
    let _node_2 = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 2).await;
    let backup_path = group.dir.data(consensus_core::NodeId(1)).join("a.backup");
    node_1.backup(&backup_path).await.unwrap();
    let old_snapshots = group.files(1, ".snapshot");
    assert!(!old_snapshots.is_empty());
    write(&mut session, 40).await;
    until("it is gone", || old_snapshots.iter().all(|file| !file.exists())).await;
}
