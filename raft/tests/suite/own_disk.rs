//! When a leader is woken for its own disk.

use crate::cluster::Group;
use consensus_core::{
    Algorithm as _, Effects, Index, Input, NodeId, Protocol as _, Time,
    contract::replicated_log::Request, log::Commands,
};
use raft::{Message, Raft};

#[test]
fn a_leader_needs_its_disk_when_that_may_complete_a_majority() {
    for (voter_count, response_count) in [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2)] {
        let mut group = Group::with_leader(voter_count);
        let node = group.node(1);
        let (last_lsn, _) = node.disk.last_key_value().expect("it has voted");
        let (mut raft, mut effects) = (node.protocol.clone(), Effects::new(*last_lsn));
        let mut step = |raft: &mut Raft, input| {
            raft.handle(Time::ZERO, input, &mut effects);
            raft.flush(Time::ZERO, &mut effects);
            raft.status().commit
        };
        assert!(raft.needs_disk(), "{voter_count} voters have nothing to commit");
        let (token, commands) = (None, Commands::one(b"x"));
        let propose = Request::Propose { token, commands };
        step(&mut raft, Input::Request(propose));
        for responses_so_far in 0..response_count {
            assert!(!raft.needs_disk(), "{responses_so_far} of {voter_count} have responded");
            let (term, matched) = (1, Index(2));
            let message = Message::Appended { term, matched };
            let from = NodeId(2 + responses_so_far);
            let commit_index = step(&mut raft, Input::Receive { from, message });
            assert_eq!(commit_index, Index(1));
        }
        assert!(raft.needs_disk(), "{response_count} of {voter_count} have responded");
        let commit_index = step(&mut raft, Input::Durable(last_lsn.next()));
        assert_eq!(commit_index, Index(2));
    }
}
