//! The paper's safety properties, checked against durable state instead of the nodes' memory.
//!
//! | property | meaning |
//! |---|---|
//! | `agreement` | at most one value is chosen per instance, that is, durably accepted by a phase 2 quorum at one ballot |
//! | `validity` | only proposed values are accepted |
//! | `one_value_per_ballot` | all acceptances of one ballot carry one value |
//! | `promise_monotone` | no acceptor persists a promise or acceptance below its promise, even across restarts |
//! | `accept_needs_promises` | no `Accept` is sent before a phase 1 quorum has durably promised its ballot; in round 0, only by the owner of the lowest ballot that chose the previous version |
//! | `succession` | no version is started before the previous one is chosen |
//! | `told_is_chosen` | a value reported to a learner or an application as chosen is chosen |
//! | `kept` | a restarted acceptor recovers all state that was ever durable |

use crate::{Message, Paxos, Record};
use alloc::{collections::BTreeMap, format, string::String, vec, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Ballot, Boot, Flexible, Invariants, NodeId, Tally, Violation,
    contract::register::{Event, Instance, Key, Version},
};

/// Indexes into [`PaxosInvariants::PROPERTIES`].
#[derive(Clone, Copy)]
enum Property {
    Agreement,
    Validity,
    OneValuePerBallot,
    PromiseMonotone,
    AcceptNeedsPromises,
    Succession,
    ToldIsChosen,
    Kept,
}

/// The durable history of one instance.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct History {
    promises: BTreeMap<Ballot, Tally>,
    acceptances: BTreeMap<Ballot, (Bytes, Tally)>,
    chosen: Option<(Ballot, Bytes)>,
    /// The values that applications have proposed.
    proposed: Vec<Bytes>,
}

/// The checker's state for one key: the (version, ballot) of each member's highest promise and
/// newest acceptance, and the history of each version.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Register {
    promised: Vec<(Version, Ballot)>,
    accepted: Vec<(Version, Ballot)>,
    versions: BTreeMap<Version, History>,
}

/// Checks the invariants of one cluster. Each call touches one instance.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PaxosInvariants {
    quorums: Flexible,
    registers: BTreeMap<Key, Register>,
    /// The newest proposal number seen in each member's current incarnation, so that each proposal
    /// is recorded once. `None` until the member is observed at the start of an incarnation.
    seen: Vec<Option<u64>>,
    /// The last incarnation of each member whose recovered state was checked.
    started: Vec<Boot>,
    check_counts: [u64; 8],
}

impl PaxosInvariants {
    fn check(
        &mut self,
        property: Property,
        condition: bool,
        detail: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        self.check_counts[property as usize] += 1;
        if condition {
            return Ok(());
        }
        Err(Violation {
            property: Self::PROPERTIES[property as usize],
            detail: detail(),
        })
    }

    fn register(&mut self, key: &Key) -> &mut Register {
        if !self.registers.contains_key(key) {
            let no_promises = vec![(Version::ZERO, Ballot::ZERO); self.quorums.members().count()];
            let register = Register {
                promised: no_promises.clone(),
                accepted: no_promises,
                versions: BTreeMap::new(),
            };
            self.registers.insert(key.clone(), register);
        }
        self.registers
            .get_mut(key)
            .expect("it was there or has just been put there")
    }

    fn history(&self, instance: &Instance) -> Option<&History> {
        let register = self.registers.get(&instance.key)?;
        register.versions.get(&instance.version)
    }

    fn is_chosen(&self, instance: &Instance) -> bool {
        self.history(instance).is_some_and(|h| h.chosen.is_some())
    }

    /// Checks a durable promise or acceptance of `ballot`. `repeat` is true if the node has
    /// persisted the same record before.
    fn promise_monotone(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
        repeat: bool,
    ) -> Result<(), Violation> {
        let Some(position) = self.quorums.members().position(node) else {
            return Ok(());
        };
        let promise_key = (instance.version, ballot);
        let promised = &mut self.register(&instance.key).promised[position];
        let before = *promised;
        *promised = before.max(promise_key);
        self.check(Property::PromiseMonotone, repeat || promise_key >= before, || {
            format!(
                "acceptor {node} took {instance} at ballot {ballot} after promising {} of version {}",
                before.1, before.0
            )
        })
    }

    fn promised(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
    ) -> Result<(), Violation> {
        let members = self.quorums.members().clone();
        let history = self
            .register(&instance.key)
            .versions
            .entry(instance.version);
        let changed = history
            .or_default()
            .promises
            .entry(ballot)
            .or_default()
            .add(&members, node);
        self.promise_monotone(node, instance, ballot, !changed)
    }

    fn accepted(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
        value: &Bytes,
    ) -> Result<(), Violation> {
        let quorums = self.quorums.clone();
        let all_seen = self.seen.iter().all(Option::is_some);
        let register = self.register(&instance.key);
        if let Some(position) = quorums.members().position(node) {
            let newest = &mut register.accepted[position];
            *newest = (*newest).max((instance.version, ballot));
        }
        let history = register.versions.entry(instance.version).or_default();
        let proposed = !all_seen || history.proposed.contains(value);
        let durable = history
            .acceptances
            .entry(ballot)
            .or_insert_with(|| (value.clone(), Tally::EMPTY));
        let same = durable.0 == *value;
        let changed = durable.1.add(quorums.members(), node);
        let mut other = None;
        if same && quorums.is_phase2(durable.1) {
            match &history.chosen {
                None => history.chosen = Some((ballot, value.clone())),
                Some((earlier, chosen)) if chosen != value => {
                    other = Some((*earlier, chosen.clone()));
                }
                Some(_) => {}
            }
        }
        self.check(Property::OneValuePerBallot, same, || {
            format!("acceptor {node} holds a second value for {instance} at ballot {ballot}")
        })?;
        self.promise_monotone(node, instance, ballot, !changed)?;
        if all_seen {
            self.check(Property::Validity, proposed, || {
                format!(
                    "acceptor {node} accepted for {instance} a value that was never proposed: \
                     {value:?}"
                )
            })?;
        }
        self.check(Property::Agreement, other.is_none(), || {
            format!("{instance}: ballot {ballot} chose {value:?}, another before it {other:?}")
        })
    }

    /// Checks that the version before `instance` is chosen, unless `instance` is the first version.
    fn succession(&mut self, node: NodeId, instance: &Instance) -> Result<(), Violation> {
        let before = Instance {
            key: instance.key.clone(),
            version: instance.version.previous(),
        };
        let is_valid = before.version == Version::ZERO || self.is_chosen(&before);
        self.check(Property::Succession, is_valid, || {
            format!("node {node} began {instance} before {before} was chosen")
        })
    }

    /// Checks that `ballot` has the same owner as the lowest ballot that chose the previous version.
    fn owns_round_zero(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
    ) -> Result<(), Violation> {
        let previous = Instance {
            key: instance.key.clone(),
            version: instance.version.previous(),
        };
        let mut acceptances = self
            .history(&previous)
            .into_iter()
            .flat_map(|h| &h.acceptances);
        let lowest = acceptances.find(|(_, (_, tally))| self.quorums.is_phase2(*tally));
        let holds = lowest.is_some_and(|(lowest, _)| {
            Ballot {
                round: 0,
                ..*lowest
            } == ballot
        });
        self.check(Property::AcceptNeedsPromises, holds, || {
            format!("node {node} used round 0 of {instance}, but this incarnation did not win {previous}")
        })
    }

    /// Checks that a restarted acceptor's promises and acceptances are at least as high as any that
    /// it ever persisted, including those whose records were released or rewritten.
    fn check_recovered(&mut self, position: usize, state: &Paxos) -> Result<(), Violation> {
        let boot = core::mem::replace(&mut self.started[position], state.boot);
        if boot == state.boot {
            return Ok(());
        }
        let is_lost = |(key, durable): &(&Key, &Register)| {
            let recovered = state.slots.get(key).map(|slot| &slot.register);
            let promised = recovered.map(|recovered| (recovered.version, recovered.promised));
            let accepted = recovered.and_then(|recovered| recovered.accepted.as_ref());
            let accepted = accepted.map(|(version, newest)| (*version, newest.ballot));
            promised.unwrap_or_default() < durable.promised[position]
                || accepted.unwrap_or_default() < durable.accepted[position]
        };
        let lost = self.registers.iter().find(is_lost);
        let lost = lost.map(|(key, _)| key.clone());
        self.check(Property::Kept, lost.is_none(), || {
            let node = state.config.node();
            format!("acceptor {node} starts without its durable state of key {lost:?}")
        })
    }

    fn check_reported_is_chosen(
        &mut self,
        node: NodeId,
        instance: &Instance,
        value: Option<&Bytes>,
    ) -> Result<(), Violation> {
        let chosen = self.history(instance).and_then(|h| h.chosen.as_ref());
        let is_valid = chosen.is_some_and(|(_, chosen)| value.is_none_or(|value| chosen == value));
        let chosen_text = (!is_valid).then(|| format!("{chosen:?}"));
        self.check(Property::ToldIsChosen, is_valid, || {
            let chosen_text = chosen_text.unwrap_or_default();
            format!("node {node}: {instance} is said to be {value:?}, disks hold {chosen_text}")
        })
    }
}

impl Invariants<Paxos> for PaxosInvariants {
    const PROPERTIES: &'static [&'static str] = &[
        "agreement",
        "validity",
        "one_value_per_ballot",
        "promise_monotone",
        "accept_needs_promises",
        "succession",
        "told_is_chosen",
        "kept",
    ];

    fn new(config: &crate::Config) -> Self {
        Self {
            quorums: config.quorums().clone(),
            registers: BTreeMap::new(),
            seen: vec![None; config.quorums().members().count()],
            started: vec![Boot::default(); config.quorums().members().count()],
            check_counts: [0; 8],
        }
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        match record {
            Record::Promised { instance, ballot } => self.promised(node, instance, *ballot),
            Record::Accepted {
                instance,
                ballot,
                value,
            } => self.accepted(node, instance, *ballot, value),
        }
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Prepare { instance, .. } => self.succession(node, instance),
            Message::Accept {
                instance, ballot, ..
            } if ballot.round == 0 => self.owns_round_zero(node, instance, *ballot),
            Message::Accept {
                instance, ballot, ..
            } => {
                let promises = self.history(instance).and_then(|h| h.promises.get(ballot));
                let tally = promises.copied().unwrap_or_default();
                let is_valid = self.quorums.is_phase1(tally);
                self.check(Property::AcceptNeedsPromises, is_valid, || {
                    let count = tally.count();
                    format!(
                        "node {node} sent an accept for {instance} at ballot {ballot} with {count} promises on disk"
                    )
                })
            }
            Message::Chosen {
                instance, value, ..
            } => self.check_reported_is_chosen(node, instance, value.as_ref()),
            Message::Promise { .. }
            | Message::Accepted { .. }
            | Message::Reject { .. }
            | Message::Superseded { .. }
            | Message::Query { .. }
            | Message::Report { .. } => Ok(()),
        }
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Chosen {
                instance, value, ..
            } => self.check_reported_is_chosen(node, instance, Some(value)),
            Event::Newest {
                key,
                version,
                value,
                ..
            } if *version > Version::ZERO => {
                let instance = Instance {
                    key: key.clone(),
                    version: *version,
                };
                self.check_reported_is_chosen(node, &instance, Some(value))
            }
            Event::Newest { .. }
            | Event::Superseded { .. }
            | Event::Undecided { .. }
            | Event::Rejected { .. } => Ok(()),
        }
    }

    fn stepped(&mut self, node: NodeId, state: &Paxos) -> Result<(), Violation> {
        let Some(position) = self.quorums.members().position(node) else {
            return Ok(());
        };
        self.check_recovered(position, state)?;
        let newest = state.last_number;
        let seen = match self.seen[position] {
            // This incarnation has not started any proposal or read yet.
            _ if newest == 0 => {
                self.seen[position] = Some(0);
                return Ok(());
            }
            None => return Ok(()),
            Some(seen) if seen >= newest => return Ok(()),
            Some(seen) => seen,
        };
        self.seen[position] = Some(newest);
        for slot in (seen + 1..=newest).filter_map(|number| state.proposals.get(&number)) {
            let key = &state.slots[*slot].key;
            let Some(proposal) = state.slots.proposal(*slot) else {
                continue;
            };
            // A repair proposes a value that it found, which an application must already have
            // proposed.
            if !proposal.repair {
                let (version, value) = (proposal.version, proposal.value.clone());
                let history = self.register(key).versions.entry(version).or_default();
                if !history.proposed.contains(&value) {
                    history.proposed.push(value);
                }
            }
        }
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
