//! Stopped groups and groups with hung applications, on a host with healthy ones.

use super::{
    hosts::Sum,
    starts::{NODE, SingleHost},
};
use crate::cluster::{WAIT_LIMIT, until};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, Sequence,
    service::{Answer, replicated_log::Limits},
    storage::wal,
};
use net_quic::node::{Durability, Host, ReplicaNode, ReplicaSettings};
use raft::Raft;
use std::{ffi::OsString, fs, sync::mpsc};
use tokio::time::timeout;

async fn start_replica(host: &Host, group: u32, machine: Sum) -> ReplicaNode<Raft> {
    let settings = ReplicaSettings::new(GroupId(group), [NODE]);
    let limits = Limits { snapshot_bytes: 8 << 10, ..Limits::default() };
    let replica = host.start_replica(settings, limits, machine).await.unwrap();
    replica.wait_until_ready().await.unwrap();
    // Opens the client's session.
    let open_session = replica.handle().call(ClientId(1), Sequence(0), Bytes::new());
    assert!(matches!(open_session.await, Answer::Done(_)));
    replica
}

/// Adds `number` with a command of 1 KiB.
async fn add(replica: &ReplicaNode<Raft>, sequence: u64, number: u64) -> Answer {
    let body = format!("{number:01024}").into();
    let call = replica.handle().call(ClientId(1), Sequence(sequence), body);
    call.await
}

fn sum_response(sum: &str) -> Answer {
    Answer::Done(Bytes::copy_from_slice(sum.as_bytes()))
}

/// The files of the log, oldest first.
fn segments(single_host: &SingleHost) -> Vec<OsString> {
    let files = fs::read_dir(single_host.data_dir()).unwrap();
    let file_names = files.map(|file| file.unwrap().file_name());
    let mut segments: Vec<_> =
        file_names.filter(|name| name.to_string_lossy().ends_with(".wal")).collect();
    segments.sort();
    segments
}

/// A command that panics the application stops its group on every node. If that pinned the log, all
/// disks would fill at about the same time and stop all groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_group_without_a_replica_does_not_make_the_log_grow() {
    const STOPPED_GROUPS: [u32; 2] = [1, 3];
    let single_host = SingleHost::new();
    let start_host = || {
        single_host.start_host_with(Durability::Fsync {
            dir: single_host.data_dir(),
            options: wal::Options { segment_bytes: 16 << 10, ..wal::Options::default() },
        })
    };
    let mut running_host = start_host().await;
    // The records are first read from the log, and after a restart are already in memory.
    for start_number in 1..=2 {
        for group in STOPPED_GROUPS {
            let replica = start_replica(&running_host, group, Sum::default()).await;
            let expected_sum = (7 * start_number).to_string();
            assert_eq!(add(&replica, start_number, 7).await, sum_response(&expected_sum));
            replica.shutdown().await.unwrap();
        }
        let newest_segment = segments(&single_host).pop();
        if start_number == 2 {
            running_host.shutdown().await;
            running_host = start_host().await;
        }
        let busy_replica = start_replica(&running_host, 2, Sum::default()).await;
        let write_until_truncated = timeout(3 * WAIT_LIMIT, async {
            for sequence in 1.. {
                let response = add(&busy_replica, 1_000_000 * start_number + sequence, 0).await;
                assert_eq!(response, sum_response("0"));
                if segments(&single_host).first() > newest_segment.as_ref() {
                    return;
                }
            }
        });
        write_until_truncated.await.expect("the oldest part of the log is deleted");
        busy_replica.shutdown().await.unwrap();
    }
    for group in STOPPED_GROUPS {
        let replica = start_replica(&running_host, group, Sum::default()).await;
        assert_eq!(add(&replica, 3, 0).await, sum_response("14"));
        replica.shutdown().await.unwrap();
    }
    running_host.shutdown().await;
}

/// Tokio's blocking pool has a limited number of threads.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn applications_that_hold_every_thread_do_not_block_the_shutdown_of_a_host() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let single_host = SingleHost::new();
        let host = single_host.start_host().await;
        let (mut replicas, mut release_senders) = (Vec::new(), Vec::new());
        for group in 1..=3 {
            let (release_tx, release_rx) = mpsc::channel::<()>();
            let machine = Sum { release_rx: Some(release_rx), ..Sum::default() };
            replicas.push(start_replica(&host, group, machine).await);
            release_senders.push(release_tx);
        }
        let healthy_replica = replicas.pop().unwrap();
        let hang = |replica: &ReplicaNode<Raft>| {
            let body = Bytes::from_static(b"hang");
            replica.handle().call(ClientId(1), Sequence(1), body)
        };
        let hung_calls: Vec<_> = replicas.iter().map(hang).collect();
        let is_busy = |replica: &ReplicaNode<Raft>| replica.counts().service_busy_ns > 0;
        until("they hang", || replicas.iter().all(is_busy)).await;

        // This is not a performance bound: shutdown would hang forever if it needed the blocking
        // pool.
        let result = timeout(3 * WAIT_LIMIT, host.shutdown()).await;
        result.expect("the host ends");
        healthy_replica.shutdown().await.expect("its application is well");
        for replica in replicas {
            let error = replica.shutdown().await.expect_err("it hangs").to_string();
            assert!(error.contains("has not returned"), "{error}");
        }
        drop((hung_calls, release_senders));
    });
}
