//! Requests that are pending at a leader, and their cancellation.

use crate::cluster::{Cluster, member};
use consensus_core::{
    Token,
    contract::replicated_log::{Event, MemberChange, Reason, Request},
};
use multipaxos::Options;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const TOKEN: Token = Token(7);

/// Why the leader has rejected the token's request.
fn rejections(cluster: &Cluster, leader: u16) -> Vec<Reason> {
    let reasons = cluster.events(leader).filter_map(|event| match event {
        Event::Rejected { token, reason } if *token == Some(TOKEN) => Some(reason.clone()),
        _ => None,
    });
    reasons.collect()
}

/// Three nodes whose leader has at most one slot in flight.
fn cluster_with_leader() -> (Cluster, u16) {
    let options = Options { alpha: 2, ..Options::default() };
    let mut cluster = Cluster::new(3, options);
    cluster.run(SECOND);
    let leader = cluster.leaders()[0];
    (cluster, leader)
}

/// Submits a request, and optionally cancels it.
fn submit(cluster: &mut Cluster, leader: u16, request: Request, should_cancel: bool) {
    cluster.ask(leader, request);
    if should_cancel {
        cluster.ask(leader, Request::Cancel { token: TOKEN });
    }
}

#[test]
fn a_change_of_members_that_never_got_a_slot_is_rejected() {
    let not_leader_rejections = vec![Reason::NotLeader { hint: None }];
    for (should_cancel, expected_rejections) in [(false, not_leader_rejections), (true, vec![])] {
        let (mut cluster, leader) = cluster_with_leader();
        (1..=3).for_each(|peer| cluster.cut(leader, peer));
        cluster.propose(leader, "x");
        let change = Request::ChangeMembers {
            token: TOKEN,
            changes: vec![MemberChange::AddLearner(member(4))],
        };
        submit(&mut cluster, leader, change, should_cancel);
        assert_eq!(rejections(&cluster, leader), [], "it waits for the slot before");
        cluster.run(SECOND);
        assert_eq!(rejections(&cluster, leader), expected_rejections);
    }
}
