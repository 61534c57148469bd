//! Messages and forced writes of each operation, counted exactly.

use crate::story::{cost_of, election_timeout_steps, play};
use std::collections::BTreeMap;

fn count_by_kind(sent_kinds: &[&'static str]) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    sent_kinds.iter().for_each(|kind| *counts.entry(*kind).or_default() += 1);
    counts
}

const DELIVER_ALL: &str = "deliver all";

/// An idle pipeline: per follower, an append, an acknowledgement and an immediate commit message.
/// One forced write per node.
#[test]
fn a_single_command_costs_three_messages_per_follower() {
    for node_count in [3, 5, 7] {
        let script = format!("nodes {node_count}\nelect a\ndeliver all\npropose a X\nrun 1ms");
        let transcript = play(&script);
        let (proposal_messages, leader_writes) = cost_of(&transcript, "propose a X");
        let (later_messages, remote_writes) = cost_of(&transcript, "run 1ms");
        let follower_count = node_count - 1;
        let expected =
            [("Append", follower_count), ("Appended", follower_count), ("Commit", follower_count)];
        assert_eq!(count_by_kind(&[proposal_messages, later_messages].concat()), expected.into());
        assert_eq!((leader_writes, remote_writes), (1, follower_count));
    }
}

/// Under load the commit index is piggybacked: two messages per command and follower.
#[test]
fn a_loaded_pipeline_costs_two_messages_per_follower() {
    // Ten commands are in flight before the first response.
    let proposals: String = (0..10).map(|i| format!("propose a X{i}\n")).collect();
    let script =
        format!("nodes 3\nelect a\ndeliver all\n{proposals}{DELIVER_ALL}\nexpect told X9 at b");
    let transcript = play(&script);
    let append_count: usize =
        (0..10).map(|i| cost_of(&transcript, &format!("propose a X{i}")).0.len()).sum();
    assert_eq!(append_count, 20);
    let sent_by_kind = count_by_kind(&cost_of(&transcript, DELIVER_ALL).0);
    assert!(sent_by_kind["Appended"] >= 20, "{sent_by_kind:?}");
}

/// Without a split an election takes a request to every other node, and a vote from it.
#[test]
fn an_election_costs_two_messages_per_peer_or_four_with_pre_vote() {
    for node_count in [3, 5, 7] {
        for (pre_vote, messages_per_peer) in [("off", 2), ("on", 4)] {
            let script = format!(
                "nodes {node_count} pre_vote={pre_vote}\n{}{DELIVER_ALL}",
                election_timeout_steps('a')
            );
            let transcript = play(&script);
            let (mut sent_kinds, _) = cost_of(&transcript, "tick Election at a");
            sent_kinds.extend(cost_of(&transcript, DELIVER_ALL).0);
            let is_vote_message = |kind: &&&str| ["RequestVote", "Vote"].contains(kind);
            assert_eq!(
                sent_kinds.iter().filter(is_vote_message).count(),
                messages_per_peer * (node_count - 1),
                "{sent_kinds:?}"
            );
        }
    }
}

/// A read is a round of heartbeats, and writes nothing.
#[test]
fn a_read_costs_two_messages_per_follower_and_no_write() {
    for node_count in [3, 5, 7] {
        let script = format!(
            "nodes {node_count}\nelect a\ndeliver all\nread a\nrun 1ms\nexpect answered at a"
        );
        let transcript = play(&script);
        let (requests, leader_writes) = cost_of(&transcript, "read a");
        let (responses, remote_writes) = cost_of(&transcript, "run 1ms");
        let expected = [("Heard", node_count - 1), ("Heartbeat", node_count - 1)];
        assert_eq!(count_by_kind(&[requests, responses].concat()), expected.into());
        assert_eq!(leader_writes + remote_writes, 0);
    }
}
