//! Key-value operations: the client's side of the register and of the replicated log.

use crate::recorder::Outcome;
use bytes::Bytes;
use consensus_core::{
    kv,
    service::{Answer, Refusal},
};

/// Encodes a number as a key of eight bytes, so that every key costs the same.
#[must_use]
pub fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// Classifies a response. A result of *mismatch* counts as done, because the operation was
/// executed.
#[must_use]
pub fn outcome(response: &Answer) -> Outcome {
    match response {
        Answer::Done(_) => Outcome::Done,
        Answer::Refused(Refusal::Aborted) => Outcome::Aborted,
        // The operation may have been executed before the session expired.
        Answer::Refused(Refusal::SessionExpired) | Answer::Unknown => Outcome::Unknown,
        Answer::Refused(_) => Outcome::Failed,
    }
}

/// The result in a response; `None` if it has none, or it cannot be decoded.
#[must_use]
pub fn result(response: &Answer) -> Option<kv::Outcome> {
    let Answer::Done(body) = response else {
        return None;
    };
    consensus_core::Wire::decode(body.clone()).ok()
}

/// Whether a retry, at this node or another, may succeed and cannot execute the operation twice.
#[must_use]
pub const fn may_retry(refusal: Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NotLeader(_) | Refusal::Busy | Refusal::DiskFull | Refusal::ShuttingDown
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_distinct_from_definite_failure() {
        assert_eq!(outcome(&Answer::Unknown), Outcome::Unknown);
        assert_eq!(outcome(&Answer::Refused(Refusal::SessionExpired)), Outcome::Unknown);
        assert_eq!(outcome(&Answer::Refused(Refusal::Busy)), Outcome::Failed);
        assert_eq!(outcome(&Answer::Refused(Refusal::Aborted)), Outcome::Aborted);
    }

    #[test]
    fn result_round_trips_through_its_encoding() {
        let written = kv::Outcome::Written {
            position: 7,
            version: consensus_core::contract::register::Version(3),
        };
        assert_eq!(result(&Answer::Done(kv::encode(&written))), Some(written));
        assert_eq!(result(&Answer::Done(Bytes::from_static(b"\xff"))), None);
    }
}
