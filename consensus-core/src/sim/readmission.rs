//! The steps by which an [operator](super::operator) brings back a node whose disk is lost, under its old number.
//!
//! The group removes the node and adds it as a learner with a new disk. Only then does it start, and is promoted. The next disk is
//! lost when it votes again.

use super::{chance::Chance, faults::leader, world::World};
use crate::{
    Algorithm, Contract, Decoder, DiskId, Field as _, Index, Violation,
    contract::replicated_log::{Member, MemberChange},
    service::{Answer, Manage, Refusal},
};
use alloc::vec;
use bytes::Bytes;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Remove,
    Add,
    /// It was added by this entry.
    Start(Index),
    Promote,
}

#[derive(Default)]
pub(super) struct Readmission {
    /// The node that has lost its disk, and what comes next for it.
    lost: Option<(usize, Step)>,
    /// The newest disk that was formatted.
    disk: DiskId,
}

impl Readmission {
    /// The next request, and the node that is asked.
    pub(super) fn next<A: Algorithm>(
        &mut self,
        world: &mut World<A>,
        chance: &mut Chance,
    ) -> Result<Option<(usize, Manage)>, Violation> {
        let count = world.nodes.len() as u64;
        let Some((place, step)) = self.lost else {
            // Two nodes cannot go on without one.
            if count > 2 && chance.below(8) == 0 {
                let place = chance.below(count) as usize;
                world.destroy(place);
                self.lost = Some((place, Step::Remove));
            }
            return Ok(None);
        };
        let node = world.nodes[place].id;
        let change = match step {
            Step::Remove => {
                self.disk = DiskId(u128::from(chance.within(1..=u64::MAX / 2)) << 64 | 1);
                MemberChange::Remove(node)
            }
            Step::Add => MemberChange::AddLearner(Member {
                node,
                disk: self.disk,
                context: Bytes::new(),
            }),
            Step::Start(entry) => {
                self.lost = Some((place, Step::Promote));
                return world.replace_disk(place, self.disk, entry).map(|()| None);
            }
            Step::Promote => MemberChange::Promote(node),
        };
        let asked = match A::CONTRACT {
            Contract::ReplicatedLog => leader(world),
            // Any machine asks the leaders of all shards.
            _ => {
                Some(chance.below(count) as usize).filter(|asked| world.nodes[*asked].is_running())
            }
        };
        Ok(asked.map(|asked| (asked, Manage::Change(vec![change]))))
    }

    /// Takes the answer of the node `asked` to the last request. Returns whether the lost node votes again.
    pub(super) fn answered<A: Algorithm>(
        &mut self,
        world: &World<A>,
        asked: usize,
        answer: &Answer,
    ) -> bool {
        let Some((place, step)) = self.lost else {
            return false;
        };
        // Impossible because it was done before, or because the node that was asked is behind: only the members tell.
        let votes = || {
            let group = world.group(asked).filter(|group| group.is_settled);
            let mut voters = group.iter().flat_map(|group| &group.members.voters);
            voters.any(|voter| voter.disk == self.disk)
        };
        let next = match (step, answer) {
            (Step::Remove, Answer::Done(_) | Answer::Refused(Refusal::Impossible)) => {
                Some(Step::Add)
            }
            (Step::Add, Answer::Done(entry)) => {
                let entry = Index::take(&mut Decoder::new(entry.clone()));
                Some(Step::Start(
                    entry.expect("a change is answered with its entry"),
                ))
            }
            // As an operator repeats the whole command.
            (Step::Add, Answer::Unknown | Answer::Refused(Refusal::Impossible)) => {
                Some(Step::Remove)
            }
            (Step::Promote, Answer::Done(_)) => None,
            (Step::Promote, Answer::Refused(Refusal::Impossible)) if votes() => None,
            _ => Some(step),
        };
        self.lost = next.map(|step| (place, step));
        next.is_none()
    }
}
