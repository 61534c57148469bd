//! Transfers between accounts at every node: the client's side of atomic commit.

use crate::{load::Participants, recorder::Outcome};
use bytes::Bytes;
use consensus_core::{
    Wire,
    bank::{self, Operation, refusal},
    kv::encode,
    service::Answer,
};

/// Moves one unit from node 1's account to that of every other node. The sum stays zero, and each
/// of the `node_count` nodes is a participant that writes.
#[must_use]
pub fn transfer(node_count: u16, account: u64, age: u64, note: Bytes) -> Operation {
    Participants::new(node_count, None).transfer(account, age, note)
}

/// The body of an operation.
#[must_use]
pub fn body(operation: &Operation) -> Bytes {
    let Operation::Transfer { updates, note, .. } = operation else {
        return encode(operation);
    };
    // Reserve enough for typical numbers, so that the buffer is allocated once.
    let mut body = Vec::with_capacity(16 * (1 + updates.len()) + note.len());
    operation.encode(&mut body);
    body.into()
}

/// Classifies a response. An abort is a valid result, but not a completed operation.
#[must_use]
pub fn outcome(response: &Answer) -> Outcome {
    let Answer::Done(body) = response else {
        return super::kv::outcome(response);
    };
    match bank::Outcome::decode(body.clone()) {
        Ok(bank::Outcome::Aborted { .. }) => Outcome::Aborted,
        Ok(bank::Outcome::Committed { .. } | bank::Outcome::Holdings { .. }) => Outcome::Done,
        // The response cannot be decoded.
        Err(_) => Outcome::Failed,
    }
}

/// Whether a transfer aborted without a lock conflict, because a node did not respond or lost it.
#[must_use]
pub fn is_interrupted(response: &Answer) -> bool {
    let Answer::Done(body) = response else {
        return false;
    };
    match bank::Outcome::decode(body.clone()) {
        Ok(bank::Outcome::Aborted { reason, .. }) => {
            ![refusal::LOCKED, refusal::WOUNDED].contains(&&*reason)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{Boot, NodeId, contract::atomic_commit::Transaction};

    #[test]
    fn a_transfer_sums_to_zero_and_involves_every_node() {
        for node_count in [2, 3, 7] {
            let Operation::Transfer { updates, .. } = transfer(node_count, 5, 1, Bytes::new())
            else {
                panic!("a transfer is a transfer")
            };
            assert_eq!(updates.iter().map(|update| update.delta).sum::<i64>(), 0);
            assert!(updates.iter().all(|update| update.delta != 0), "zero would be read-only");
            assert_eq!(updates.len(), usize::from(node_count));
        }
    }

    #[test]
    fn an_abort_is_not_a_failure() {
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
        let aborted = bank::Outcome::Aborted { transaction, reason: Bytes::new() };
        assert_eq!(outcome(&Answer::Done(encode(&aborted))), Outcome::Aborted);
        let committed = bank::Outcome::Committed { transaction };
        assert_eq!(outcome(&Answer::Done(encode(&committed))), Outcome::Done);
        assert_eq!(outcome(&Answer::Done(Bytes::from_static(b"?"))), Outcome::Failed);
        assert_eq!(outcome(&Answer::Unknown), Outcome::Unknown);
    }
}
