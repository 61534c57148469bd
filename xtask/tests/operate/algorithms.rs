//! Runs each operator command against each algorithm of the server. The command must succeed or
//! explain its rejection.

use super::cluster::{Cluster, TIMEOUT, TestDir, free_addresses, join_addresses};
use consensus_core::{
    ClientId, Sequence, kv,
    service::{Answer, Refusal},
};
use std::{
    fs,
    time::{Duration, Instant},
};

const LOG_ALGORITHMS: &str = "raft multipaxos";
const FIXED_MEMBERSHIP_ALGORITHMS: &str = "paxos twophase threephase";
const COMMIT_ALGORITHMS: &str = "twophase threephase";

/// A command, and the kinds of cluster that reject it, each with a part of the reason. It succeeds
/// with all others.
type CommandCase = (&'static str, &'static [(&'static str, &'static str)]);

#[rustfmt::skip]
const CASES_WHILE_RUNNING: &[CommandCase] = &[
    ("inspect CONFIG", &[]),
    ("kv key value CONFIG", &[(COMMIT_ALGORITHMS, "`kv` is for")]),
    ("kv key CONFIG", &[(COMMIT_ALGORITHMS, "`kv` is for")]),
    ("transactions --cluster old --at OWN", &[(LOG_ALGORITHMS, "no transactions"), ("paxos", "no transactions"), ("shards", "shards resolve")]),
    ("transactions --cluster old --at OWN --settle 1:1:1=abort --node 1", &[(COMMIT_ALGORITHMS, "not in doubt"), (LOG_ALGORITHMS, "is for"), ("paxos shards", "is for")]),
    ("checksum CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "need raft"), ("shards", "without shards")]),
    ("backup saved CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "only raft")]),
    ("members --lead 1 CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "no leader"), ("shards", "its own leader")]),
    ("members --promote 1 CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "fixed members")]),
    ("members --add SPARE CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "fixed members"), ("shards", "initial nodes")]),
    ("members --move 1=SPARE CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "[[peer]]"), (LOG_ALGORITHMS, "[[peer]]"), ("shards", "[[peer]]")]),
    ("members --remove 1 CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "fixed members"), (LOG_ALGORITHMS, "only node 1"), ("shards", "only node 1")]),
];

#[rustfmt::skip]
const CASES_WHILE_STOPPED: &[CommandCase] = &[
    ("certs old --renew", &[]),
    ("node --check CONFIG", &[]),
    ("wal old/data-1", &[]),
    ("restore saved new --at SPARE", &[(FIXED_MEMBERSHIP_ALGORITHMS, "saved"), ("shards", "init DIR --shards")]),
    ("recover old/data-1", &[("twophase threephase", "replicated log"), ("shards", "restore a backup")]),
    ("node --rejoin old CONFIG", &[(FIXED_MEMBERSHIP_ALGORITHMS, "fixed members"), (LOG_ALGORITHMS, "other node"), ("shards", "other node")]),
];

fn check_all_commands(cluster_kind: &str) {
    let (directory, addresses) = (TestDir::new(cluster_kind), free_addresses(2));
    let (own_address, spare_address) =
        (join_addresses(&addresses[..1]), join_addresses(&addresses[1..]));
    let includes_kind = |kinds: &str| kinds.split(' ').any(|candidate| candidate == cluster_kind);
    let check_case = |(command, rejections): &CommandCase| {
        let command = command.replace("CONFIG", "--config old/node-1.toml");
        let command = command.replace("OWN", &own_address).replace("SPARE", &spare_address);
        let rejection = rejections.iter().find(|(kinds, _)| includes_kind(kinds));
        let (status, expected_reason) = rejection.map_or((0, ""), |(_, reason)| (2, reason));
        let output = directory.expect_exit(status, &command.split(' ').collect::<Vec<_>>());
        assert!(output.contains(expected_reason), "{command}: {output}");
    };
    let (flag, value) = match cluster_kind {
        "shards" => ("--shards", "2"),
        _ => ("--algorithm", cluster_kind),
    };
    directory.expect_exit(0, &["init", "old", "--at", &own_address, flag, value]);
    let mut cluster = Cluster::start(directory.0.join("old"), addresses[..1].to_vec());
    let (inspect_args, deadline) =
        (["inspect", "--config", "old/node-1.toml"], Instant::now() + TIMEOUT);
    while !directory.run(&inspect_args).status.success() {
        assert!(Instant::now() < deadline, "the node does not start");
    }
    CASES_WHILE_RUNNING.iter().for_each(check_case);
    if includes_kind(LOG_ALGORITHMS) {
        check_case(&("members --remove 2 CONFIG", &[]));
    }
    cluster.stop_node(1);
    CASES_WHILE_STOPPED.iter().for_each(check_case);

    // Only a node that accepts `--rejoin` is advised to use it.
    for entry in fs::read_dir(directory.0.join("old/data-1")).unwrap() {
        let file = entry.unwrap().path();
        if file.extension().is_some_and(|extension| extension == "wal") {
            fs::remove_file(file).unwrap();
        }
    }
    for command in [&["wal", "old/data-1"][..], &["node", "--config", "old/node-1.toml"]] {
        let error = String::from_utf8(directory.run(command).stderr).unwrap();
        assert_eq!(
            error.contains("rejoin"),
            !includes_kind(FIXED_MEMBERSHIP_ALGORITHMS),
            "{error}"
        );
    }
}

macro_rules! each_command_works_or_says_why_not {
    ($($kind:ident),*) => {$(
        #[test]
        #[ignore = "long tier: too slow without optimization"]
        fn $kind() {
            check_all_commands(stringify!($kind));
        }
    )*};
}

each_command_works_or_says_why_not!(paxos, multipaxos, raft, twophase, threephase, shards);

#[test]
fn no_command_creates_more_members_than_a_group_can_have() {
    let directory = TestDir::new("too-many");
    let addresses: Vec<_> = (1..=65).map(|port| format!("127.0.0.1:{port}")).collect();
    let (too_many_addresses, most_allowed_addresses) =
        (addresses.join(","), addresses[..64].join(","));
    for command in [&["init"][..], &["recover", "data", "--into"]] {
        let error =
            directory.expect_exit(2, &[command, &["new", "--at", &too_many_addresses]].concat());
        assert!(error.contains("at most 64"), "{error}");
        assert_eq!(directory.count_with_prefix("new"), 0);
    }
    directory.expect_exit(0, &["init", "new", "--at", &most_allowed_addresses]);
}

/// Every node of these services accepts calls, so a client would otherwise wait at the isolated one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_without_peers_rejects_a_write_definitely() {
    for (algorithm, config_line, write) in [
        ("paxos", "", kv::put(b"key", b"value")),
        ("twophase", "shards = 2", kv::encode(&super::shards::payment())),
    ] {
        let directory = TestDir::new(&format!("isolated-{algorithm}"));
        let mut cluster = Cluster::bootstrap_with(&directory, algorithm, config_line);
        let mut sequence = 0;
        let mut write_until = async |cluster: &Cluster, is_executed: bool| {
            let (client, deadline) = (cluster.client("client"), Instant::now() + TIMEOUT);
            loop {
                sequence += 1;
                let timeout = Duration::from_millis(1_500);
                let result =
                    client.call(ClientId(1), Sequence(sequence), write.clone(), timeout).await;
                let execution_outcome = match result {
                    Ok(Answer::Done(_)) => Some(true),
                    Ok(Answer::Refused(Refusal::NotLeader(None)))
                    | Err(net_quic::CallError::Unreachable { .. }) => Some(false),
                    _ => None,
                };
                if execution_outcome == Some(is_executed) {
                    return;
                }
                assert!(Instant::now() < deadline, "{algorithm}: {result:?}");
            }
        };
        write_until(&cluster, true).await;
        cluster.kill_node(2);
        cluster.kill_node(3);
        cluster.kill_node(1);
        cluster.start_node(1, crate::program().as_ref());
        let operator = cluster.client("operator");
        let deadline = Instant::now() + TIMEOUT;
        while super::cluster::inspect(&operator, 1).await.is_none() {
            assert!(Instant::now() < deadline, "node 1 does not restart");
        }
        write_until(&cluster, false).await;
        cluster.start_node(2, crate::program().as_ref());
        cluster.start_node(3, crate::program().as_ref());
        write_until(&cluster, true).await;
    }
}
