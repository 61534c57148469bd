//! Register contract: agreement on one value per instance.
//!
//! An [`Instance`] is a key and a version. Choosing version v+1 *is* the compare-and-set on version
//! v, because no node proposes v+1 without knowing the value chosen for v. Once v+1 is durable on
//! an acceptor, that acceptor always responds *superseded* for v. Only then may it forget v.
//!
//! Every protocol that implements this contract guarantees:
//! 1. *Validity*: a chosen value was proposed for that instance.
//! 2. *Agreement*: all [`Event::Chosen`] events for one instance carry the same value, on every
//!    node and at all times.
//! 3. Every request with a token gets exactly one event with that token, unless the node crashes
//!    first or the request is cancelled.
//! 4. *Freshness*: a [`Request::Read`] returns a version at least as new as any that was chosen
//!    before the request was made.

pub use super::acceptors::RegisterRecovery;

use crate::{Field, Token, wire};
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;

/// Identifies a register.
pub type Key = Bytes;

/// Numbers the successive values of a register, starting at 1. Version 0 means no value yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Version(pub u64);

impl Version {
    /// The version before the first value.
    pub const ZERO: Self = Self(0);

    /// The next version.
    #[inline]
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The previous version. Saturates at zero.
    #[inline]
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Field for Version {
    fn put(&self, out: &mut Vec<u8>) {
        wire::put_varint(self.0, out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        input.varint("version").map(Self)
    }
}

/// One independent decision.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Instance {
    /// The register.
    pub key: Key,
    /// The version of the register, starting at 1.
    pub version: Version,
}

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.key.escape_ascii(), self.version)
    }
}

impl Field for Instance {
    fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        self.version.put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self { key: Field::take(input)?, version: Field::take(input)? })
    }
}

/// A request from the application to its node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Proposes `value` for `instance`. The caller must know the value chosen for the previous
    /// version. The response is [`Event::Chosen`] (possibly with another proposer's value),
    /// [`Event::Superseded`], [`Event::Undecided`] or [`Event::Rejected`].
    Propose {
        /// Correlates the response with this request.
        token: Token,
        /// The instance to decide.
        instance: Instance,
        /// The value to choose, unless another has been chosen.
        value: Bytes,
    },
    /// Reads the newest chosen version of a register. The response is [`Event::Newest`],
    /// [`Event::Undecided`] or [`Event::Rejected`].
    ///
    /// A specific version cannot be read: it is superseded as soon as the next version is proposed,
    /// so such a read could not be the basis of a linearizable one.
    Read {
        /// Correlates the response with this request.
        token: Token,
        /// The register.
        key: Key,
    },
    /// Abandons a pending request that has timed out. A proposed value may still be chosen. No
    /// further event carries this token.
    Cancel {
        /// The token of the request.
        token: Token,
    },
    /// Declares that this node's application will not ask about `instance` again, so the node may
    /// drop the learned value once a newer version is durable. Has no response and never affects
    /// agreement.
    Forget {
        /// The instance that is no longer needed.
        instance: Instance,
    },
}

/// An event from the node to its application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// `value` is permanently chosen for `instance`. With a token, this is the response to a
    /// proposal. Without one, the node has learned the value from other nodes, which it reports at
    /// most once per instance and incarnation.
    Chosen {
        /// The token of the proposal, if any.
        token: Option<Token>,
        /// The decided instance.
        instance: Instance,
        /// The chosen value.
        value: Bytes,
    },
    /// The response to a read.
    Newest {
        /// The token of the read.
        token: Token,
        /// The register.
        key: Key,
        /// The newest chosen version, or zero if none has been chosen.
        version: Version,
        /// The value of that version. Empty if none has been chosen.
        value: Bytes,
    },
    /// A newer version has been proposed or chosen, so `instance` is already decided. Its value may
    /// have been forgotten.
    Superseded {
        /// The token of the proposal.
        token: Token,
        /// The instance of the proposal.
        instance: Instance,
        /// The newest version known to have been proposed.
        by: Version,
        /// Whether the proposed value was sent to acceptors. If so, it may have been chosen. If
        /// not, it was definitely not chosen.
        offered: bool,
    },
    /// The attempts are exhausted or no quorum is reachable. The outcome is unknown: another node may
    /// find the proposed value on an acceptor and get it chosen.
    Undecided {
        /// The token of the request.
        token: Token,
    },
    /// The request was definitely not executed.
    Rejected {
        /// The token of the request.
        token: Token,
        /// Why the request was rejected.
        reason: Reason,
    },
}

/// Why a request was rejected without being executed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Reason {
    /// Too many requests are in flight on this node. Retry later.
    Busy,
    /// A hostile peer has exhausted the ballot numbers. Do not retry on this node.
    Exhausted,
    /// Version zero cannot be proposed.
    NoSuchVersion,
    /// The quorum that this request needs is unreachable. Try another node, or retry later.
    NoQuorum,
}
