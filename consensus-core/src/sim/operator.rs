//! An operator of a replicated log, who replaces nodes while clients call and faults strike.
//!
//! Blank nodes are added, which have never been members. Others are removed for good: as soon as the answer says that the
//! group no longer needs such a node, its process is ended and its disk destroyed. Leadership is handed over, mostly to
//! named nodes. Or the operator does nothing but [readmit](super::readmission) nodes that lose their disks.

use super::{
    chance::Chance,
    faults::leader,
    readmission::Readmission,
    world::{World, purpose},
};
use crate::{
    Algorithm, DiskId, NodeId, Violation,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, CallId, Manage},
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;

const MILLI: u64 = 1_000_000;

/// How often the operator looks for an answer before it asks for something else.
const LOOKS: u32 = 20;

/// What an operator has done in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Operated {
    /// Blank nodes that were added.
    pub added: u64,
    /// Nodes that were removed, and whose disks were destroyed.
    pub removed: u64,
    /// Transfers of leadership to a named node.
    pub transferred: u64,
    /// Nodes that lost their disks, and vote again with new ones.
    pub readmitted: u64,
}

/// What an operator does in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    Replaces,
    Readmits,
}

pub(super) struct Operator {
    chance: Chance,
    /// Mean time between two looks.
    every: u64,
    /// Nodes that have never been members.
    blank: Vec<NodeId>,
    /// None where nodes are replaced.
    readmission: Option<Readmission>,
    pending: Option<Pending>,
    pub(super) done: Operated,
}

struct Pending {
    id: CallId,
    /// The node that was asked.
    place: usize,
    what: Manage,
    looks: u32,
}

impl Operator {
    /// Draws the operator's pace, and how many nodes there are beside the founders 1 to `founders`.
    pub(super) fn draw(seed: u64, founders: usize, job: Job) -> Self {
        let mut chance = Chance::new(seed, purpose::OPERATOR);
        let first = founders as u16 + 1;
        let last = founders as u16 + chance.within(1..=4) as u16;
        Self {
            every: chance.within(5 * MILLI..=100 * MILLI),
            chance,
            blank: match job {
                Job::Replaces => (first..=last).map(NodeId).collect(),
                Job::Readmits => Vec::new(),
            },
            readmission: (job == Job::Readmits).then(Readmission::default),
            pending: None,
            done: Operated::default(),
        }
    }

    pub(super) fn blank(&self) -> &[NodeId] {
        &self.blank
    }

    /// The time until the operator looks again.
    pub(super) fn pause(&mut self) -> u64 {
        1 + self.chance.exponential(self.every)
    }

    /// Makes the next request, as `id`, unless the last one may still be answered.
    pub(super) fn act<A: Algorithm>(
        &mut self,
        world: &mut World<A>,
        id: CallId,
    ) -> Result<(), Violation> {
        if let Some(pending) = &mut self.pending {
            pending.looks += 1;
            if pending.looks < LOOKS {
                return Ok(());
            }
            let (place, asked) = (pending.place, pending.id);
            self.answered(world, asked, &Answer::Unknown);
            return world.abandon(place, asked);
        }
        let next = match &mut self.readmission {
            Some(readmission) => readmission.next(world, &mut self.chance)?,
            None => self.next(world),
        };
        let Some((place, what)) = next else {
            return Ok(());
        };
        self.pending = Some(Pending {
            id,
            place,
            what: what.clone(),
            looks: 0,
        });
        world.manage(place, id, what)
    }

    /// The next request, and the node that is asked.
    fn next<A: Algorithm>(&mut self, world: &World<A>) -> Option<(usize, Manage)> {
        let leader = leader(world)?;
        let members = &world.group(leader)?.members;
        let pick = |chance: &mut Chance, members: &[Member]| {
            let nodes: Vec<NodeId> = members.iter().map(|member| member.node).collect();
            chance.pick(&nodes)
        };
        let voter = pick(&mut self.chance, &members.voters)?;
        let learner = pick(&mut self.chance, &members.learners);
        let is_large = members.voters.len() > 2;
        let place = world.members.position(voter);
        let changes = match self.chance.below(10) {
            0 => return Some((leader, Manage::Transfer(None))),
            // It leads already: nothing would be handed over.
            1 | 2 if place == Some(leader) => return None,
            1 => return Some((leader, Manage::Transfer(Some(voter)))),
            // A node may ask for itself.
            2 => return Some((place?, Manage::Transfer(Some(voter)))),
            3 if is_large => vec![MemberChange::Demote(voter)],
            4 if is_large => vec![MemberChange::Remove(voter)],
            5 => vec![MemberChange::Promote(learner?), MemberChange::Remove(voter)],
            6 => vec![MemberChange::Remove(learner?)],
            7 | 8 => vec![MemberChange::Promote(learner?)],
            _ => vec![MemberChange::AddLearner(Member {
                node: self.chance.pick(&self.blank)?,
                disk: DiskId::default(),
                context: Bytes::new(),
            })],
        };
        Some((leader, Manage::Change(changes)))
    }

    /// The answer to the request `id`, or that none has come in time.
    pub(super) fn answered<A: Algorithm>(
        &mut self,
        world: &mut World<A>,
        id: CallId,
        answer: &Answer,
    ) {
        let Some(Pending { what, place, .. }) = self.pending.take_if(|pending| pending.id == id)
        else {
            return;
        };
        if let Some(readmission) = &mut self.readmission {
            self.done.readmitted += u64::from(readmission.answered(world, place, answer));
            return;
        }
        let is_done = matches!(answer, Answer::Done(_));
        let changes = match what {
            Manage::Transfer(to) => {
                self.done.transferred += u64::from(is_done && to.is_some());
                return;
            }
            Manage::Change(changes) => changes,
        };
        for change in changes {
            match change {
                // After an unknown outcome it may have been a member.
                MemberChange::AddLearner(member) if !matches!(answer, Answer::Refused(_)) => {
                    self.blank.retain(|node| *node != member.node);
                    self.done.added += u64::from(is_done);
                }
                // After an unknown outcome the node goes on, as a member or not.
                MemberChange::Remove(node) if is_done => {
                    if let Some(place) = world.members.position(node) {
                        world.destroy(place);
                        self.done.removed += 1;
                    }
                }
                _ => {}
            }
        }
    }
}
