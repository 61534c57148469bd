//! The commands of the lock service, and its responses.

use bytes::Bytes;
use consensus_core::{DecodeError, Decoder, Field, Tick, Wire, codec};

/// A session ID: the log index of the command that opened the session. A session lasts until its
/// lease expires.
pub(crate) type SessionId = u64;
/// A fencing token: the log index of the command that granted the lock, plus the offset set by
/// [`Operation::Raise`]. Each later holder gets a higher token.
pub(crate) type Token = u64;

/// A command. The leader proposes `Tick`; clients send the others.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Opens a session with a lease of the given number of milliseconds. The lease starts at the
    /// next tick, because the service's clock lags until then.
    Open { lease: u64 },
    /// Renews the lease. It restarts at the next tick, as after `Open`.
    Keep { session: SessionId },
    /// `Open` as logged by earlier versions: the lease starts at the previous tick, so it can
    /// expire too early. A logged command must keep its meaning, or replicas would diverge.
    EarlierOpen { lease: u64 },
    /// `Keep` as logged by earlier versions.
    EarlierKeep { session: SessionId },
    /// Closes the session and passes its locks to the waiting sessions.
    Close { session: SessionId },
    /// Acquires the lock. If the lock is held, the session optionally joins its queue.
    Acquire { session: SessionId, name: Bytes, waits: bool },
    /// Releases the lock, or leaves its queue.
    Release { session: SessionId, name: Bytes },
    /// Queries whether the session holds the lock, or its position in the queue.
    Stands { session: SessionId, name: Bytes },
    /// Queries whether the token belongs to the lock's current holder.
    Check { name: Bytes, token: Token },
    /// Queries the lock's holder.
    Holder { name: Bytes },
    /// Queries the events after a log index, for locks whose names have the prefix.
    Events { prefix: Bytes, after: u64 },
    /// Adds this offset to every log index from now on. Without it, a service that was restored
    /// from a backup would issue some tokens twice.
    Raise { by: u64 },
    /// Advances the service's clock, which has no other source of time.
    Tick { tick: Tick },
}

codec! {
    Operation version 1 {
        1 since 1 Log => EarlierOpen { lease },
        2 since 1 Log => EarlierKeep { session },
        3 since 1 Log => Close { session },
        4 since 1 Log => Acquire { session, name, waits },
        5 since 1 Log => Release { session, name },
        6 since 1 Log => Stands { session, name },
        7 since 1 Log => Check { name, token },
        8 since 1 Log => Events { prefix, after },
        9 since 1 Log => Tick { tick },
        10 since 1 Log => Open { lease },
        11 since 1 Log => Keep { session },
        12 since 1 Log => Raise { by },
        13 since 1 Log => Holder { name },
    }
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Done {},
    Session {
        session: SessionId,
    },
    /// The session does not exist: its lease expired, or it was closed.
    NoSession {},
    /// The session holds the lock, with this token.
    Held {
        token: Token,
    },
    /// The session is queued behind this many sessions.
    Waiting {
        before: u64,
    },
    /// Another session holds the lock, with this token.
    Busy {
        token: Token,
    },
    /// The session neither holds the lock nor waits for it.
    NotHeld {},
    /// No session holds the lock.
    Free {},
    /// Whether the token belongs to the current holder.
    Sequencer {
        is_valid: bool,
    },
    /// The events up to this log index.
    Events {
        until: u64,
        events: Vec<Event>,
    },
    /// The requested events were discarded. Resume from this log index.
    Forgotten {
        until: u64,
    },
    Malformed {},
    /// The token offset is already this high, and was not changed.
    NotRaised {
        above: u64,
    },
}

codec! {
    Outcome version 1 {
        1 since 1 Log => Done {},
        2 since 1 Log => Session { session },
        3 since 1 Log => NoSession {},
        4 since 1 Log => Held { token },
        5 since 1 Log => Waiting { before },
        6 since 1 Log => Busy { token },
        7 since 1 Log => NotHeld {},
        8 since 1 Log => Sequencer { is_valid },
        9 since 1 Log => Events { until, events },
        10 since 1 Log => Forgotten { until },
        11 since 1 Log => Malformed {},
        12 since 1 Log => NotRaised { above },
        13 since 1 Log => Free {},
    }
}

/// The kind of a lock event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Granted,
    Released,
    /// The holder's session ended: its lease expired, or it was closed.
    Lost,
}

/// A lock event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Event {
    /// The log index of the event.
    pub(crate) at: u64,
    pub(crate) name: Bytes,
    /// The token of the holder that acquired or gave up the lock.
    pub(crate) token: Token,
    pub(crate) change: Change,
}

impl Field for Event {
    fn put(&self, out: &mut Vec<u8>) {
        self.at.put(out);
        self.name.put(out);
        self.token.put(out);
        out.push(self.change as u8);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            at: u64::take(input)?,
            name: Bytes::take(input)?,
            token: u64::take(input)?,
            change: match input.byte("change")? {
                0 => Change::Granted,
                1 => Change::Released,
                2 => Change::Lost,
                _ => return Err(DecodeError::OutOfRange { what: "change" }),
            },
        })
    }
}

pub(crate) fn encode(value: &impl Wire) -> Bytes {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes.into()
}
