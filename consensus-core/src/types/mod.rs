//! The values that messages and records are made of: identifiers, times, ballots and quorums.

pub(crate) mod ballot;
pub(crate) mod ids;
pub(crate) mod quorum;
pub(crate) mod time;
