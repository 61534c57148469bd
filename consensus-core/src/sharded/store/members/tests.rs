use super::*;
use crate::{Boot, Members, contract::replicated_log::Membership, sharded::store::Limits};
use alloc::vec;

const CALL: CallId = CallId(7);
const THIRD: NodeId = NodeId(3);

fn member(node: u16, disk: u128) -> Member {
    Member {
        node: NodeId(node),
        disk: DiskId(disk),
        context: Bytes::new(),
    }
}

/// Machines 1 and 2 vote. The third has a disk and perhaps a vote, or is removed.
fn group(index: u64, third: Option<(u128, bool)>) -> Group {
    let mut members = Membership {
        voters: vec![member(1, 0), member(2, 0)],
        ..Membership::default()
    };
    match third {
        Some((disk, true)) => members.voters.push(member(3, disk)),
        Some((disk, false)) => members.learners.push(member(3, disk)),
        None => {}
    }
    Group {
        index: Index(index),
        members,
        is_settled: true,
    }
}

/// The first of three machines with two shards.
struct Machine {
    manager: Manager,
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
            manager: Manager::new(placement, NodeId(1)),
            gateway: Gateway::new(2, Limits::default(), Boot(1)),
            now: Time::ZERO,
            requests: Vec::new(),
            responses: Vec::new(),
        }
    }

    fn with_manager(&mut self, work: impl FnOnce(&mut Manager, Time, &mut Gateway, &mut Out<'_>)) {
        let mut out = Out {
            requests: &mut self.requests,
            responses: &mut self.responses,
        };
        work(&mut self.manager, self.now, &mut self.gateway, &mut out);
        self.manager.wake(self.now, &mut self.gateway, &mut out);
    }

    fn change(&mut self, changes: Vec<MemberChange>) {
        self.with_manager(|manager, now, gateway, out| {
            manager.change(now, (CALL, changes), gateway, out)
        });
    }

    fn reply_to(&mut self, id: u64, shard: u16, Group { index, members, .. }: Group) {
        let body = encode(&Reply::Members {
            shard: NodeId(shard),
            index,
            members,
        });
        self.with_manager(|manager, now, _, out| manager.on_reply(now, id, &body, out));
    }

    fn reply(&mut self, shard: u16, group: Group) {
        let id = self.gateway.number();
        self.reply_to(id, shard, group);
    }

    /// The change requests since the last call: each shard, and the membership index that it
    /// expects.
    fn changed(&mut self) -> Vec<(u16, u64)> {
        let changed = self.requests.drain(..).filter_map(|request| {
            let Request::Ask { shard, body, .. } = request else {
                return None;
            };
            match ShardRequest::decode(body) {
                Ok(ShardRequest::Change { since, .. }) => Some((shard.0, since.0)),
                _ => None,
            }
        });
        changed.collect()
    }
}

#[test]
fn a_change_is_done_when_every_shard_shows_it_and_is_made_once() {
    let mut machine = Machine::new();
    machine.change(vec![MemberChange::Remove(THIRD)]);
    machine.reply(1, group(0, Some((0, true))));
    assert_eq!(machine.changed(), [], "the second shard may refuse it");
    machine.reply(2, group(9, None));
    assert_eq!(machine.changed(), [(1, 0)]);
    machine.now = machine.now + RESEND_TIMEOUT;
    machine.reply(1, group(0, Some((0, true))));
    assert_eq!(
        (machine.changed(), machine.responses.len()),
        (vec![(1, 0)], 0)
    );
    machine.reply(1, group(4, None));
    let done = Answer::Done(Manage::changed_by(Index(13)));
    assert_eq!(
        (machine.manager.next(), machine.responses),
        (None, vec![(CALL, done)])
    );
}

#[test]
fn what_one_shard_cannot_do_none_does() {
    let refused = [(CALL, Answer::Refused(Refusal::Impossible))];
    let mut machine = Machine::new();
    machine.change(vec![MemberChange::AddLearner(member(3, 5))]);
    machine.reply(1, group(4, None));
    machine.reply(2, group(0, Some((0, true))));
    assert_eq!(
        (machine.changed(), &machine.responses[..]),
        (vec![], &refused[..])
    );
    for changes in [
        vec![MemberChange::AddLearner(member(4, 5))],
        vec![MemberChange::Demote(THIRD), MemberChange::Remove(THIRD)],
    ] {
        let mut machine = Machine::new();
        machine.change(changes);
        assert_eq!(
            (machine.requests, &machine.responses[..]),
            (vec![], &refused[..])
        );
    }
}

/// This machine was partitioned, and the operator has readmitted the third machine through another
/// one.
#[test]
fn a_removal_is_given_up_when_the_members_have_become_others() {
    let mut machine = Machine::new();
    machine.change(vec![MemberChange::Remove(THIRD)]);
    machine.reply(1, group(0, Some((0, true))));
    machine.reply(2, group(0, Some((0, true))));
    machine.changed();
    machine.reply(1, group(12, Some((5, true))));
    assert_eq!(
        (machine.changed(), machine.responses),
        (vec![], vec![(CALL, Answer::Unknown)])
    );
}

#[test]
fn answers_about_an_earlier_request_do_not_count() {
    let mut machine = Machine::new();
    let earlier = machine.gateway.number();
    machine.change(vec![MemberChange::Promote(THIRD)]);
    for shard in [1, 2] {
        machine.reply_to(earlier, shard, group(0, Some((0, true))));
    }
    assert_eq!(machine.responses, []);
    machine.manager.abandon(CALL);
    assert_eq!(machine.manager.next(), None);
}

#[test]
fn a_machine_votes_when_it_does_in_all_shards_and_has_the_disk_that_they_name() {
    for (first, second, all) in [
        (Some((0, true)), Some((0, true)), Some((0, true))),
        (None, Some((0, true)), Some((0, false))),
        (None, None, None),
        (Some((0, true)), Some((5, false)), Some((0, false))),
        (None, Some((5, false)), Some((0, false))),
        (Some((5, true)), Some((5, false)), Some((5, false))),
        (Some((5, true)), Some((5, true)), Some((5, true))),
        (Some((5, true)), Some((6, false)), Some((NO_DISK.0, false))),
    ] {
        let mut manager = Machine::new().manager;
        assert_eq!(manager.learn(NodeId(1), group(2, first)), None);
        let is_settled = first == second;
        let all = Group {
            is_settled,
            ..group(5, all)
        };
        assert_eq!(manager.learn(NodeId(2), group(3, second)), Some(all));
    }
}
