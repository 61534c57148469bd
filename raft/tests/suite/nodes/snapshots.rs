//! Snapshots between real nodes.

use super::group::{Group, Slots, TIMEOUT, in_virtual_time, until};
use net_quic::{LinkControl, Session, node::Settings};
use raft::Raft;
use std::time::Duration;
use tokio::time::timeout;

/// `count` writes of 4 KiB over eight slots; the newest value of each.
async fn write(session: &mut Session, count: u32) {
    for number in 0..count {
        let mut body = vec![number as u8; 4 << 10];
        body[0] = (number % 8) as u8;
        let done = session.call(body).await.expect("a majority is there");
        assert_eq!(done[..], [(number % 8) as u8]);
    }
}

fn same(first: &Slots, other: &Slots) -> bool {
    *first.0.lock().unwrap() == *other.0.lock().unwrap()
}

/// RF-8x on real nodes: the entries that a follower missed are compacted in every log. It still
/// catches up, forms a quorum with another node, and restarts from the received snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_away_catches_up_through_a_snapshot() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let first = group.start(1, &slots[0]).await.unwrap();
    let second = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 100).await;
    // Entries that arrive during a snapshot stay in the log until the next one, so keep writing.
    let short = async {
        while [1, 2].iter().any(|id| group.files(*id, ".wal").len() > 4) {
            write(&mut session, 8).await;
        }
    };
    timeout(TIMEOUT, short).await.expect("logs are shortened");
    until("only the newest snapshots stay", || {
        [1, 2]
            .iter()
            .all(|id| group.files(*id, ".snapshot").len() <= 2)
    })
    .await;

    let mut three = group.start(3, &slots[2]).await.unwrap();
    until("node 3 has caught up", || same(&slots[0], &slots[2])).await;
    assert!(three.snapshots().received > 0, "{:?}", three.snapshots());
    until("a sender has heard that all of it arrived", || {
        first.snapshots().sent + second.snapshots().sent > 0
    })
    .await;

    // Stop another node, so that every write needs node 3.
    first.shutdown().await.unwrap();
    write(&mut session, 24).await;
    until("node 3 applies the later entries", || {
        same(&slots[1], &slots[2])
    })
    .await;

    three.shutdown().await.unwrap();
    let fresh_state = Slots::default();
    three = group.start(3, &fresh_state).await.unwrap();
    until("node 3 restores the received snapshot", || {
        same(&fresh_state, &slots[1])
    })
    .await;
    drop((second, three));
}

/// S15.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_snapshot_is_damaged_stops_and_names_the_file() {
    let group = Group::new();
    let slots: [Slots; 2] = Default::default();
    let first = group.start(1, &slots[0]).await.unwrap();
    let second = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 60).await;
    until("node 2 has kept a snapshot", || second.snapshots().kept > 0).await;
    second.shutdown().await.unwrap();
    let files = group.files(2, ".snapshot");
    for file in &files {
        let mut bytes = std::fs::read(file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(file, bytes).unwrap();
    }

    let state = Slots::default();
    let mut second = group.start(2, &state).await.unwrap();
    let stopped = second
        .wait()
        .await
        .expect_err("it must not serve")
        .to_string();
    let names_file = files
        .iter()
        .any(|file| stopped.contains(&*file.to_string_lossy()));
    assert!(
        names_file && stopped.contains("damaged at byte"),
        "{stopped}"
    );
    assert!(state.0.lock().unwrap().is_empty(), "nothing was restored");
    drop(first);
}

/// RF-85: an interrupted transfer resumes at its offset, and meanwhile no other node is elected.
#[test]
fn an_interrupted_transfer_resumes_at_its_offset() {
    in_virtual_time(async {
        let slow = |settings: &mut Settings<Raft>| {
            settings.limits.snapshot_bytes_per_second = 256 << 10;
            settings.limits.idle_timeout = Duration::from_secs(2);
            settings.limits.keep_alive = Duration::from_millis(400);
            // The lost connections must not cause an election.
            settings.protocol.election_timeout = Duration::from_secs(2)..=Duration::from_secs(3);
        };
        let group = Group::new();
        let slots: [Slots; 3] = Default::default();
        let first = group.start_with(1, &slots[0], slow).await.unwrap();
        let _two = group.start_with(2, &slots[1], slow).await.unwrap();
        let mut session = group.session().await;
        for slot in 0..64 {
            session.call(vec![slot; 16 << 10]).await.unwrap();
        }
        let term = first.progress().leadership.epoch;

        let link = LinkControl::new(7);
        let three = group.start_with(3, &slots[2], |settings| {
            slow(settings);
            settings.link = Some(link.clone());
        });
        let three = three.await.unwrap();
        let arrived = || {
            three
                .snapshots()
                .receiving
                .map_or(0, |transfer| transfer.bytes)
        };
        until("a third has arrived", || arrived() > 300 << 10).await;
        link.command("isolate").unwrap();
        until("its connections are lost", || {
            three.round_trips().is_empty()
        })
        .await;
        let before = arrived();
        assert!(before > 0, "all of it had arrived: {:?}", three.snapshots());
        link.command("heal").unwrap();
        until("it has everything", || {
            let now = three.snapshots();
            // The transfer never restarts from zero, which would shrink the received part.
            assert!(now.received > 0 || arrived() >= before, "{now:?}");
            now.received > 0
        })
        .await;
        until("node 3 has caught up", || same(&slots[0], &slots[2])).await;
        assert_eq!(
            first.progress().leadership.epoch,
            term,
            "there was no election"
        );
    });
}

/// A backup pins its snapshot's file only while it reads it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_was_backed_up_makes_way_for_newer_ones() {
    let group = Group::new();
    let slots: [Slots; 2] = Default::default();
    let first = group.start(1, &slots[0]).await.unwrap();
    let _two = group.start(2, &slots[1]).await.unwrap();
    let mut session = group.session().await;
    write(&mut session, 2).await;
    let file = group.dir.data(consensus_core::NodeId(1)).join("a.backup");
    first.backup(&file).await.unwrap();
    let before = group.files(1, ".snapshot");
    assert!(!before.is_empty());
    write(&mut session, 40).await;
    until("it is gone", || before.iter().all(|file| !file.exists())).await;
}
