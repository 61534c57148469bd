//! The learner: the values that this node knows to be chosen, one per key. This state is volatile.
//! After a restart, a read or a proposal recovers it from the acceptors.

use crate::{Message, Paxos, acceptor::is_valid_proposal, message::Acceptance, slots::SlotId};
use bytes::Bytes;
use consensus_core::{
    Ballot, Early, Effects, NodeId,
    contract::register::{Event, Instance, Key, Version},
    wire::kept,
};

/// The newest chosen version of a key that this node knows, with its value.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LearnedValue {
    pub(crate) version: Version,
    pub(crate) acceptance: Acceptance,
}

/// How a node learned that a value is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LearnSource {
    /// The local proposer counted a quorum of acceptances.
    LocalQuorum,
    /// Another node sent `Chosen`.
    ChosenMessage,
    /// A read found the value and returns it.
    Read,
}

impl Paxos {
    pub(crate) fn learned(&self, key: &Key) -> Option<&LearnedValue> {
        self.slots.get(key)?.learned.as_ref()
    }

    /// Records a chosen value, and ends any local proposal for that version or an older one.
    pub(crate) fn learn(
        &mut self,
        slot: SlotId,
        instance: &Instance,
        acceptance: Acceptance,
        source: LearnSource,
        effects: &mut Effects<Self>,
    ) {
        let learned_value = self.slots[slot].learned.as_ref();
        if learned_value.is_some_and(|learned_value| learned_value.version >= instance.version) {
            return;
        }
        let acceptance = self.share_or_copy_value(slot, instance.version, acceptance);
        let value = acceptance.value.clone();
        let version = instance.version;
        self.slots.set_learned(slot, Some(LearnedValue { version, acceptance }));
        let has_responded = self.complete_proposal(slot, instance, &value, effects);
        // Do not report a version older than the local acceptor's newest acceptance: it may be a
        // duplicate that arrived after `Forget`.
        let is_superseded = self.slots[slot].register.accepted_version() > version;
        if !has_responded && !is_superseded && source != LearnSource::Read {
            let event = Event::Chosen { token: None, instance: instance.clone(), value };
            effects.emit_early(event, Early::QuorumHolds);
        }
        self.advance_reads(&instance.key, effects);
    }

    /// Shares the local acceptor's copy of the value if it is equal, and copies the value
    /// otherwise.
    fn share_or_copy_value(
        &self,
        slot: SlotId,
        version: Version,
        acceptance: Acceptance,
    ) -> Acceptance {
        let local_acceptance =
            self.slots[slot].register.acceptance_for(version).filter(|local_acceptance| {
                // Usually both are the same buffer, which has left the cache during the sync.
                core::ptr::eq(&local_acceptance.value[..], &acceptance.value[..])
                    || local_acceptance.value == acceptance.value
            });
        let copy_acceptance = || Acceptance { value: kept(&acceptance.value), ..acceptance };
        local_acceptance.cloned().unwrap_or_else(copy_acceptance)
    }

    pub(crate) fn on_chosen(
        &mut self,
        instance: Instance,
        ballot: Ballot,
        value: Option<Bytes>,
        effects: &mut Effects<Self>,
    ) {
        if !is_valid_proposal(instance.version, ballot) {
            self.counters.refused.unsound_numbers += 1;
            return;
        }
        let slot = self.slots.find_or_create(&instance.key);
        let accepted_value = || {
            let local_acceptance = self.slots[slot].register.acceptance_for(instance.version)?;
            (local_acceptance.ballot == ballot).then(|| local_acceptance.value.clone())
        };
        // If the message omits the value, only an acceptance of that exact ballot identifies it.
        let Some(value) = value.or_else(accepted_value) else {
            return;
        };
        self.learn(
            slot,
            &instance,
            Acceptance { ballot, value },
            LearnSource::ChosenMessage,
            effects,
        );
    }

    /// If this node knows that `instance` or a newer version is chosen, tells the proposer and
    /// returns true.
    pub(crate) fn reply_if_decided(
        &self,
        to: NodeId,
        slot: SlotId,
        instance: &Instance,
        effects: &mut Effects<Self>,
    ) -> bool {
        let Some(learned) = self.slots[slot].learned.as_ref() else {
            return false;
        };
        if learned.version < instance.version {
            return false;
        }
        let message = if learned.version == instance.version {
            Message::Chosen {
                instance: instance.clone(),
                ballot: learned.acceptance.ballot,
                value: Some(learned.acceptance.value.clone()),
            }
        } else {
            Message::Superseded { instance: instance.clone(), by: learned.version }
        };
        effects.send_early(to, message, Early::QuorumHolds);
        true
    }

    /// Handles a rejection that arrives after its ballot was chosen. `Chosen` may have omitted the
    /// value, on the assumption that the sender would accept it.
    pub(crate) fn resend_chosen_value(
        &self,
        to: NodeId,
        slot: SlotId,
        instance: &Instance,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) {
        if let Some(learned) = &self.slots[slot].learned
            && (learned.version, learned.acceptance.ballot) == (instance.version, ballot)
            && is_uncontended(ballot)
        {
            self.reply_if_decided(to, slot, instance, effects);
        }
    }

    /// Handles `Forget`: the application no longer needs `instance`. Drops the learned value if the
    /// local acceptor has accepted a newer version. Otherwise the value stays (one per key) until a
    /// newer chosen value replaces it.
    pub(crate) fn on_forget(&mut self, instance: &Instance) {
        if let Some(slot) = self.slots.find(&instance.key)
            && self.slots[slot].register.accepted_version() > instance.version
            && let Some(learned) = &self.slots[slot].learned
            && learned.version <= instance.version
        {
            self.slots.set_learned(slot, None);
        }
    }
}

/// Whether the proposer of `ballot` had met no competitor when it picked the ballot.
pub(crate) const fn is_uncontended(ballot: Ballot) -> bool {
    ballot.round <= 1
}
