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
    ReportedIsChosen,
    DurableStateRecovered,
}

/// The durable history of one instance.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct InstanceHistory {
    promises: BTreeMap<Ballot, Tally>,
    acceptances: BTreeMap<Ballot, (Bytes, Tally)>,
    chosen: Option<(Ballot, Bytes)>,
    /// The values that applications have proposed.
    proposed_values: Vec<Bytes>,
}

/// The checker's state for one key: the (version, ballot) of each member's highest promise and
/// newest acceptance, and the history of each version.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct RegisterHistory {
    promised: Vec<(Version, Ballot)>,
    accepted: Vec<(Version, Ballot)>,
    versions: BTreeMap<Version, InstanceHistory>,
}

/// Checks the invariants of one cluster. Each call touches one instance.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PaxosInvariants {
    quorums: Flexible,
    registers: BTreeMap<Key, RegisterHistory>,
    /// The newest proposal number seen in each member's current incarnation, so that each proposal
    /// is recorded once. `None` until the member is observed at the start of an incarnation.
    last_seen_proposal_numbers: Vec<Option<u64>>,
    /// The last incarnation of each member whose recovered state was checked.
    checked_boots: Vec<Boot>,
    check_counts: [u64; 8],
}

impl PaxosInvariants {
    fn check(
        &mut self,
        property: Property,
        condition: bool,
        describe_violation: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        self.check_counts[property as usize] += 1;
        if condition {
            return Ok(());
        }
        Err(Violation {
            property: Self::PROPERTIES[property as usize],
            detail: describe_violation(),
        })
    }

    fn register_mut(&mut self, key: &Key) -> &mut RegisterHistory {
        if !self.registers.contains_key(key) {
            let no_promises = vec![(Version::ZERO, Ballot::ZERO); self.quorums.members().count()];
            let register = RegisterHistory {
                promised: no_promises.clone(),
                accepted: no_promises,
                versions: BTreeMap::new(),
            };
            self.registers.insert(key.clone(), register);
        }
        self.registers.get_mut(key).expect("it was there or has just been put there")
    }

    fn history(&self, instance: &Instance) -> Option<&InstanceHistory> {
        let register = self.registers.get(&instance.key)?;
        register.versions.get(&instance.version)
    }

    fn is_chosen(&self, instance: &Instance) -> bool {
        self.history(instance).is_some_and(|history| history.chosen.is_some())
    }

    /// Checks a durable promise or acceptance of `ballot`. `is_repeat` is true if the node has
    /// persisted the same record before.
    fn check_promise_monotone(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
        is_repeat: bool,
    ) -> Result<(), Violation> {
        let Some(member_index) = self.quorums.members().position(node) else {
            return Ok(());
        };
        let promise_key = (instance.version, ballot);
        let highest_promise = &mut self.register_mut(&instance.key).promised[member_index];
        let previous_promise = *highest_promise;
        *highest_promise = previous_promise.max(promise_key);
        self.check(Property::PromiseMonotone, is_repeat || promise_key >= previous_promise, || {
            format!(
                "acceptor {node} took {instance} at ballot {ballot} after promising {} of version {}",
                previous_promise.1, previous_promise.0
            )
        })
    }

    fn on_durable_promise(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
    ) -> Result<(), Violation> {
        let members = self.quorums.members().clone();
        let history = self.register_mut(&instance.key).versions.entry(instance.version);
        let is_new = history.or_default().promises.entry(ballot).or_default().add(&members, node);
        self.check_promise_monotone(node, instance, ballot, !is_new)
    }

    fn on_durable_acceptance(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
        value: &Bytes,
    ) -> Result<(), Violation> {
        let quorums = self.quorums.clone();
        let all_members_observed = self.last_seen_proposal_numbers.iter().all(Option::is_some);
        let register = self.register_mut(&instance.key);
        if let Some(member_index) = quorums.members().position(node) {
            let newest_acceptance = &mut register.accepted[member_index];
            *newest_acceptance = (*newest_acceptance).max((instance.version, ballot));
        }
        let history = register.versions.entry(instance.version).or_default();
        let was_proposed = !all_members_observed || history.proposed_values.contains(value);
        let ballot_acceptances =
            history.acceptances.entry(ballot).or_insert_with(|| (value.clone(), Tally::EMPTY));
        let is_same_value = ballot_acceptances.0 == *value;
        let is_new = ballot_acceptances.1.add(quorums.members(), node);
        let mut conflicting_choice = None;
        if is_same_value && quorums.is_phase2(ballot_acceptances.1) {
            match &history.chosen {
                None => history.chosen = Some((ballot, value.clone())),
                Some((earlier_ballot, chosen_value)) if chosen_value != value => {
                    conflicting_choice = Some((*earlier_ballot, chosen_value.clone()));
                }
                Some(_) => {}
            }
        }
        self.check(Property::OneValuePerBallot, is_same_value, || {
            format!("acceptor {node} holds a second value for {instance} at ballot {ballot}")
        })?;
        self.check_promise_monotone(node, instance, ballot, !is_new)?;
        if all_members_observed {
            self.check(Property::Validity, was_proposed, || {
                format!(
                    "acceptor {node} accepted for {instance} a value that was never proposed: \
                     {value:?}"
                )
            })?;
        }
        self.check(Property::Agreement, conflicting_choice.is_none(), || {
            format!("{instance}: ballot {ballot} chose {value:?}, another before it {conflicting_choice:?}")
        })
    }

    /// Checks that the version before `instance` is chosen, unless `instance` is the first version.
    fn check_succession(&mut self, node: NodeId, instance: &Instance) -> Result<(), Violation> {
        let previous_instance =
            Instance { key: instance.key.clone(), version: instance.version.previous() };
        let is_valid =
            previous_instance.version == Version::ZERO || self.is_chosen(&previous_instance);
        self.check(Property::Succession, is_valid, || {
            format!("node {node} began {instance} before {previous_instance} was chosen")
        })
    }

    /// Checks that `ballot` has the same owner as the lowest ballot that chose the previous version.
    fn check_round_zero_owner(
        &mut self,
        node: NodeId,
        instance: &Instance,
        ballot: Ballot,
    ) -> Result<(), Violation> {
        let previous_instance =
            Instance { key: instance.key.clone(), version: instance.version.previous() };
        let mut acceptances =
            self.history(&previous_instance).into_iter().flat_map(|history| &history.acceptances);
        let lowest_choice =
            acceptances.find(|(_, (_, acceptors))| self.quorums.is_phase2(*acceptors));
        let is_owner = lowest_choice
            .is_some_and(|(lowest_ballot, _)| Ballot { round: 0, ..*lowest_ballot } == ballot);
        self.check(Property::AcceptNeedsPromises, is_owner, || {
            format!("node {node} used round 0 of {instance}, but this incarnation did not win {previous_instance}")
        })
    }

    /// Checks that a restarted acceptor's promises and acceptances are at least as high as any that
    /// it ever persisted, including those whose records were released or rewritten.
    fn check_recovered(&mut self, member_index: usize, state: &Paxos) -> Result<(), Violation> {
        let last_checked_boot =
            core::mem::replace(&mut self.checked_boots[member_index], state.boot);
        if last_checked_boot == state.boot {
            return Ok(());
        }
        let is_lost = |(key, durable_history): &(&Key, &RegisterHistory)| {
            let recovered_register = state.slots.get(key).map(|slot| &slot.register);
            let recovered_promise = recovered_register.map(|recovered_register| {
                (recovered_register.version, recovered_register.promised)
            });
            let recovered_acceptance = recovered_register
                .and_then(|recovered_register| recovered_register.accepted.as_ref());
            let recovered_acceptance =
                recovered_acceptance.map(|(version, acceptance)| (*version, acceptance.ballot));
            recovered_promise.unwrap_or_default() < durable_history.promised[member_index]
                || recovered_acceptance.unwrap_or_default() < durable_history.accepted[member_index]
        };
        let lost_key = self.registers.iter().find(is_lost);
        let lost_key = lost_key.map(|(key, _)| key.clone());
        self.check(Property::DurableStateRecovered, lost_key.is_none(), || {
            let node = state.config.node();
            format!("acceptor {node} starts without its durable state of key {lost_key:?}")
        })
    }

    fn check_reported_is_chosen(
        &mut self,
        node: NodeId,
        instance: &Instance,
        value: Option<&Bytes>,
    ) -> Result<(), Violation> {
        let chosen = self.history(instance).and_then(|history| history.chosen.as_ref());
        let is_valid =
            chosen.is_some_and(|(_, chosen_value)| value.is_none_or(|value| chosen_value == value));
        let chosen_text = (!is_valid).then(|| format!("{chosen:?}"));
        self.check(Property::ReportedIsChosen, is_valid, || {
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
            last_seen_proposal_numbers: vec![None; config.quorums().members().count()],
            checked_boots: vec![Boot::default(); config.quorums().members().count()],
            check_counts: [0; 8],
        }
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        match record {
            Record::Promised { instance, ballot } => {
                self.on_durable_promise(node, instance, *ballot)
            }
            Record::Accepted { instance, ballot, value } => {
                self.on_durable_acceptance(node, instance, *ballot, value)
            }
        }
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Prepare { instance, .. } => self.check_succession(node, instance),
            Message::Accept { instance, ballot, .. } if ballot.round == 0 => {
                self.check_round_zero_owner(node, instance, *ballot)
            }
            Message::Accept { instance, ballot, .. } => {
                let promises =
                    self.history(instance).and_then(|history| history.promises.get(ballot));
                let promisers = promises.copied().unwrap_or_default();
                let is_valid = self.quorums.is_phase1(promisers);
                self.check(Property::AcceptNeedsPromises, is_valid, || {
                    let promise_count = promisers.count();
                    format!(
                        "node {node} sent an accept for {instance} at ballot {ballot} with {promise_count} promises on disk"
                    )
                })
            }
            Message::Chosen { instance, value, .. } => {
                self.check_reported_is_chosen(node, instance, value.as_ref())
            }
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
            Event::Chosen { instance, value, .. } => {
                self.check_reported_is_chosen(node, instance, Some(value))
            }
            Event::Newest { key, version, value, .. } if *version > Version::ZERO => {
                let instance = Instance { key: key.clone(), version: *version };
                self.check_reported_is_chosen(node, &instance, Some(value))
            }
            Event::Newest { .. }
            | Event::Superseded { .. }
            | Event::Undecided { .. }
            | Event::Rejected { .. } => Ok(()),
        }
    }

    fn stepped(&mut self, node: NodeId, state: &Paxos) -> Result<(), Violation> {
        let Some(member_index) = self.quorums.members().position(node) else {
            return Ok(());
        };
        self.check_recovered(member_index, state)?;
        let last_operation_number = state.last_operation_number;
        let last_seen_number = match self.last_seen_proposal_numbers[member_index] {
            // This incarnation has not started any proposal or read yet.
            _ if last_operation_number == 0 => {
                self.last_seen_proposal_numbers[member_index] = Some(0);
                return Ok(());
            }
            None => return Ok(()),
            Some(last_seen_number) if last_seen_number >= last_operation_number => return Ok(()),
            Some(last_seen_number) => last_seen_number,
        };
        self.last_seen_proposal_numbers[member_index] = Some(last_operation_number);
        for slot in (last_seen_number + 1..=last_operation_number)
            .filter_map(|number| state.proposal_slots.get(&number))
        {
            let key = &state.slots[*slot].key;
            let Some(proposal) = state.slots.proposal(*slot) else {
                continue;
            };
            // A repair proposes a value that it found, which an application must already have
            // proposed.
            if !proposal.is_repair {
                let (version, value) = (proposal.version, proposal.value.clone());
                let history = self.register_mut(key).versions.entry(version).or_default();
                if !history.proposed_values.contains(&value) {
                    history.proposed_values.push(value);
                }
            }
        }
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
