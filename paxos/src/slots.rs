//! The state of all three roles, by key. A handler looks its key up once, and then uses a
//! [`SlotId`]. Slots are never removed, because an acceptor never forgets a key.

use crate::{
    acceptor::Register, extensions::sticky::RoundZeroClaim, learner::LearnedValue,
    proposer::Proposal,
};
use alloc::{boxed::Box, vec::Vec};
use consensus_core::{
    contract::register::{Key, Version},
    hashed::KeyIndex,
    prefetch::{load, load_bytes, load_shared, stage},
    wire::kept,
};
use core::ops::{Index, IndexMut};

/// Slots are allocated in pages, so that growth never moves more than this many.
const PAGE_SLOTS: usize = 1024;

/// Numbers the keys in the order in which this incarnation first saw them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SlotId(pub(crate) usize);

/// A node's state for one key. Only the register is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Slot {
    pub(crate) key: Key,
    pub(crate) register: Register,
    pub(crate) learned: Option<LearnedValue>,
    pub(crate) proposal: Option<Box<Proposal>>,
    /// Proposals since this node's value was last chosen. See `flow/turns.rs`.
    pub(crate) seniority: u32,
    pub(crate) round_zero_claim: RoundZeroClaim,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Slots {
    ids: KeyIndex,
    pages: Vec<Vec<Slot>>,
    /// The number of slots with a promise or an acceptance.
    pub(crate) register_count: usize,
    /// The number of slots with a learned value.
    pub(crate) learned_count: usize,
}

impl Slots {
    pub(crate) fn len(&self) -> usize {
        self.ids.count()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.pages.iter().flatten()
    }

    pub(crate) fn find(&self, key: &Key) -> Option<SlotId> {
        self.ids.get(key).map(SlotId)
    }

    /// Loads the slots of `keys` into the CPU cache.
    #[inline]
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.prefetch_slots(self.ids.candidates(keys.map(|key| &key[..])).map(SlotId));
    }

    #[inline]
    pub(crate) fn prefetch_slots(&self, ids: impl Iterator<Item = SlotId>) {
        let slots = stage(ids.map(|id| &self[id]));
        for slot in slots.clone() {
            load((slot.key.len(), slot.register.version, slot.register.accepted_version()));
            load((slot.learned.as_ref().map(|learned| learned.version), slot.seniority));
        }
        for slot in slots.clone() {
            if let Some(proposal) = &slot.proposal {
                load((
                    proposal.version,
                    proposal.ballot,
                    proposal.value.len(),
                    proposal.responders(),
                ));
                load_shared(&slot.key);
            }
            if let Some(learned) = &slot.learned {
                load_shared(&learned.acceptance.value);
            }
        }
        for slot in slots {
            if let Some(proposal) = &slot.proposal {
                load_bytes(&proposal.value);
                load(proposal.waiters.first().copied());
            }
        }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Slot> {
        Some(&self[self.find(key)?])
    }

    pub(crate) fn find_or_create(&mut self, key: &Key) -> SlotId {
        self.find(key).unwrap_or_else(|| {
            let next_id = self.len();
            if next_id.is_multiple_of(PAGE_SLOTS) {
                self.pages.push(Vec::new());
            }
            let key = kept(key);
            self.ids.insert(&key, next_id);
            self.pages[next_id / PAGE_SLOTS].push(Slot { key, ..Slot::default() });
            SlotId(next_id)
        })
    }

    /// The register that is about to handle a `Prepare` or an `Accept`. An empty one grants both.
    pub(crate) fn register_for_request(&mut self, slot: SlotId) -> &mut Register {
        self.register_count += usize::from(self[slot].register.version == Version::ZERO);
        &mut self[slot].register
    }

    pub(crate) fn set_learned(&mut self, slot: SlotId, learned: Option<LearnedValue>) {
        self.learned_count += usize::from(learned.is_some());
        self.learned_count -= usize::from(self[slot].learned.is_some());
        self[slot].learned = learned;
    }

    pub(crate) fn proposal(&self, slot: SlotId) -> Option<&Proposal> {
        self[slot].proposal.as_deref()
    }

    pub(crate) fn proposal_mut(&mut self, slot: SlotId) -> Option<&mut Proposal> {
        self[slot].proposal.as_deref_mut()
    }
}

impl Index<SlotId> for Slots {
    type Output = Slot;

    fn index(&self, SlotId(id): SlotId) -> &Slot {
        &self.pages[id / PAGE_SLOTS][id % PAGE_SLOTS]
    }
}

impl IndexMut<SlotId> for Slots {
    fn index_mut(&mut self, SlotId(id): SlotId) -> &mut Slot {
        &mut self.pages[id / PAGE_SLOTS][id % PAGE_SLOTS]
    }
}
