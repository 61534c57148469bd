//! How a shard recognises a call about which a machine asks again.

use crate::{ClientId, NodeId, Sequence};
use alloc::collections::BTreeMap;

/// Calls of one machine that a shard remembers, to recognise questions that were overtaken.
pub(super) const CALLS: usize = 16_384;

/// The newest question about each call of one machine.
#[derive(Debug, Default)]
pub(super) struct Calls {
    newest: BTreeMap<u64, u64>,
    /// The calls by their newest questions.
    questions: BTreeMap<u64, u64>,
    /// Questions up to this one are forgotten, and no longer served. The calls still are: a machine that has no answer
    /// asks again, with a higher number.
    forgotten: Option<u64>,
}

impl Calls {
    /// Whether `id` is a new question about `call`.
    pub(super) fn admit(&mut self, call: u64, id: u64) -> bool {
        let newest = self.newest.get(&call).copied();
        if Some(id) <= self.forgotten.max(newest) {
            return false;
        }
        if let Some(before) = self.newest.insert(call, id) {
            self.questions.remove(&before);
        }
        self.questions.insert(id, call);
        if self.newest.len() > CALLS
            && let Some((oldest, call)) = self.questions.pop_first()
        {
            self.newest.remove(&call);
            self.forgotten = Some(oldest);
        }
        true
    }
}

/// The client whose last call is remembered, and the number of its call.
///
/// For a call without a session that is the machine, which asks again until it has an answer: each question would be
/// carried out otherwise. Sessions draw their numbers at random, and none has these.
pub(super) fn caller(
    (machine, origin): (NodeId, u64),
    call: u64,
    asked: (ClientId, Sequence),
) -> (ClientId, Sequence) {
    match asked {
        (ClientId(0), Sequence(place @ 1..)) => {
            let client = u128::from(origin) << 80 | u128::from(machine.0) << 64 | u128::from(place);
            (ClientId(!client), Sequence(call))
        }
        other => other,
    }
}
