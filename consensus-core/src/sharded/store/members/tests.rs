use super::*;
use crate::{Boot, Members, contract::replicated_log::Membership, sharded::store::Limits};
use alloc::vec;

const CALL: CallId = CallId(7);
const THIRD_NODE: NodeId = NodeId(3);

fn member(node: u16, disk: u128) -> Member {
    Member { node: NodeId(node), disk: DiskId(disk), context: Bytes::new() }
}

/// Machines 1 and 2 vote. The third has a disk and perhaps a vote, or is removed.
fn membership(index: u64, third_machine: Option<(u128, bool)>) -> Group {
    let mut members =
        Membership { voters: vec![member(1, 0), member(2, 0)], ..Membership::default() };
    match third_machine {
        Some((disk, true)) => members.voters.push(member(3, disk)),
        Some((disk, false)) => members.learners.push(member(3, disk)),
        None => {}
    }
    Group { index: Index(index), members, is_settled: true }
}

/// The first of three machines with two shards.
struct Machine {
    manager: MembershipManager,
    gateway: Gateway,
    now: Time,
    requests: Vec<Request>,
    responses: Vec<(CallId, Answer)>,
}

impl Machine {
    fn new() -> Self {
        let machines = Members::new([1, 2, 3].map(NodeId)).expect("three machines");
        let placement = Placement::new((2, None), &machines, NodeId(1)).expect("they fit");
        Self {
            manager: MembershipManager::new(placement, NodeId(1)),
            gateway: Gateway::new(2, Limits::default(), Boot(1)),
            now: Time::ZERO,
            requests: Vec::new(),
            responses: Vec::new(),
        }
    }

    fn with_manager(
        &mut self,
        action: impl FnOnce(&mut MembershipManager, Time, &mut Gateway, &mut GatewayOutput<'_>),
    ) {
        let mut out =
            GatewayOutput { requests: &mut self.requests, responses: &mut self.responses };
        action(&mut self.manager, self.now, &mut self.gateway, &mut out);
        self.manager.wake(self.now, &mut self.gateway, &mut out);
    }

    fn start_change(&mut self, changes: Vec<MemberChange>) {
        self.with_manager(|manager, now, gateway, out| {
            manager.start_change(now, (CALL, changes), gateway, out)
        });
    }

    fn reply_to(&mut self, request_id: u64, shard: u16, Group { index, members, .. }: Group) {
        let body = encode(&Reply::Members { shard: NodeId(shard), index, members });
        self.with_manager(|manager, now, _, out| manager.on_reply(now, request_id, &body, out));
    }

    fn reply(&mut self, shard: u16, membership: Group) {
        let request_id = self.gateway.next_id();
        self.reply_to(request_id, shard, membership);
    }

    /// The change requests since the last call: each shard, and the membership index that it
    /// expects.
    fn take_change_requests(&mut self) -> Vec<(u16, u64)> {
        let change_requests = self.requests.drain(..).filter_map(|request| {
            let Request::Ask { shard, body, .. } = request else {
                return None;
            };
            match ShardRequest::decode(body) {
                Ok(ShardRequest::Change { since, .. }) => Some((shard.0, since.0)),
                _ => None,
            }
        });
        change_requests.collect()
    }
}

#[test]
fn a_change_is_applied_once_and_completes_when_all_shards_reflect_it() {
    let mut machine = Machine::new();
    machine.start_change(vec![MemberChange::Remove(THIRD_NODE)]);
    machine.reply(1, membership(0, Some((0, true))));
    assert_eq!(machine.take_change_requests(), [], "the second shard may refuse it");
    machine.reply(2, membership(9, None));
    assert_eq!(machine.take_change_requests(), [(1, 0)]);
    machine.now = machine.now + RESEND_TIMEOUT;
    machine.reply(1, membership(0, Some((0, true))));
    assert_eq!((machine.take_change_requests(), machine.responses.len()), (vec![(1, 0)], 0));
    machine.reply(1, membership(4, None));
    let expected_response = Answer::Done(Manage::encode_change_index(Index(13)));
    assert_eq!(
        (machine.manager.next_wake(), machine.responses),
        (None, vec![(CALL, expected_response)])
    );
}

#[test]
fn a_change_that_one_shard_rejects_is_applied_by_none() {
    let rejection = [(CALL, Answer::Refused(Refusal::Impossible))];
    let mut machine = Machine::new();
    machine.start_change(vec![MemberChange::AddLearner(member(3, 5))]);
    machine.reply(1, membership(4, None));
    machine.reply(2, membership(0, Some((0, true))));
    assert_eq!((machine.take_change_requests(), &machine.responses[..]), (vec![], &rejection[..]));
    for changes in [
        vec![MemberChange::AddLearner(member(4, 5))],
        vec![MemberChange::Demote(THIRD_NODE), MemberChange::Remove(THIRD_NODE)],
    ] {
        let mut machine = Machine::new();
        machine.start_change(changes);
        assert_eq!((machine.requests, &machine.responses[..]), (vec![], &rejection[..]));
    }
}

/// This machine was partitioned, and the operator has readmitted the third machine through another
/// one.
#[test]
fn a_removal_is_abandoned_after_a_concurrent_membership_change() {
    let mut machine = Machine::new();
    machine.start_change(vec![MemberChange::Remove(THIRD_NODE)]);
    machine.reply(1, membership(0, Some((0, true))));
    machine.reply(2, membership(0, Some((0, true))));
    machine.take_change_requests();
    machine.reply(1, membership(12, Some((5, true))));
    assert_eq!(
        (machine.take_change_requests(), machine.responses),
        (vec![], vec![(CALL, Answer::Unknown)])
    );
}

#[test]
fn replies_to_an_earlier_request_are_ignored() {
    let mut machine = Machine::new();
    let earlier_id = machine.gateway.next_id();
    machine.start_change(vec![MemberChange::Promote(THIRD_NODE)]);
    for shard in [1, 2] {
        machine.reply_to(earlier_id, shard, membership(0, Some((0, true))));
    }
    assert_eq!(machine.responses, []);
    machine.manager.abandon(CALL);
    assert_eq!(machine.manager.next_wake(), None);
}

#[test]
fn the_combined_role_and_disk_require_all_shards_to_agree() {
    for (first_listing, second_listing, expected) in [
        (Some((0, true)), Some((0, true)), Some((0, true))),
        (None, Some((0, true)), Some((0, false))),
        (None, None, None),
        (Some((0, true)), Some((5, false)), Some((0, false))),
        (None, Some((5, false)), Some((0, false))),
        (Some((5, true)), Some((5, false)), Some((5, false))),
        (Some((5, true)), Some((5, true)), Some((5, true))),
        (Some((5, true)), Some((6, false)), Some((AMBIGUOUS_DISK.0, false))),
    ] {
        let mut manager = Machine::new().manager;
        assert_eq!(manager.update_membership(NodeId(1), membership(2, first_listing)), None);
        let is_settled = first_listing == second_listing;
        let expected = Group { is_settled, ..membership(5, expected) };
        assert_eq!(
            manager.update_membership(NodeId(2), membership(3, second_listing)),
            Some(expected)
        );
    }
}
