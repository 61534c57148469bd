//! Snapshots of the lock service: the state, encoded as a sequence of pieces.

use super::{
    commands::{Event, encode},
    service::{Lock, Service, Session},
};
use bytes::Bytes;
use consensus_core::{LogClock, Wire, codec};
use std::time::Duration;

/// A part of a snapshot.
#[derive(Clone, Debug)]
enum Piece {
    Head { clock: LogClock, last_event_index: u64, discarded_through: u64 },
    Session { id: u64, lease: u64, expires_at_ms: u64 },
    Lock { name: Bytes, holder: u64, token: u64, waiting: Vec<u64> },
    Happened { event: Event },
    Raised { by: u64 },
}

codec! {
    Piece version 1 {
        1 since 1 Bulk => Head { clock, last_event_index, discarded_through },
        2 since 1 Bulk => Session { id, lease, expires_at_ms },
        3 since 1 Bulk => Lock { name, holder, token, waiting },
        4 since 1 Bulk => Happened { event },
        5 since 1 Bulk => Raised { by },
    }
}

const fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl Service {
    pub(crate) fn into_pieces(self) -> Box<dyn Iterator<Item = Bytes> + Send> {
        let head = Piece::Head {
            clock: self.clock,
            last_event_index: self.last_event_index,
            discarded_through: self.discarded_through,
        };
        let sessions = self.sessions.into_iter().map(|(id, session)| Piece::Session {
            id,
            lease: millis(session.lease),
            expires_at_ms: millis(session.expires_at),
        });
        let locks = self.locks.into_iter().map(|(name, lock)| Piece::Lock {
            name,
            holder: lock.holder,
            token: lock.token,
            waiting: lock.waiting.into(),
        });
        let events = self.events.into_iter();
        let events = events.map(|event| Piece::Happened { event });
        // Earlier versions cannot decode this piece.
        let offset_piece =
            (self.index_offset > 0).then_some(Piece::Raised { by: self.index_offset });
        let pieces = std::iter::once(head).chain(offset_piece);
        let pieces = pieces.chain(sessions).chain(locks);
        Box::new(pieces.chain(events).map(|piece| encode(&piece)))
    }

    pub(crate) fn from_pieces(chunks: impl Iterator<Item = Bytes>) -> Result<Self, &'static str> {
        let mut service = Self::default();
        for chunk in chunks {
            match Piece::decode(chunk).map_err(|_| "not a piece of a lock service")? {
                Piece::Head { clock, last_event_index, discarded_through } => {
                    (service.clock, service.last_event_index) = (clock, last_event_index);
                    service.discarded_through = discarded_through;
                }
                Piece::Session { id, lease, expires_at_ms } => {
                    let [lease, expires_at] = [lease, expires_at_ms].map(Duration::from_millis);
                    service.sessions.insert(id, Session { lease, expires_at });
                }
                Piece::Lock { name, holder, token, waiting } => {
                    let waiting = waiting.into();
                    let lock = Lock { holder, token, waiting };
                    service.locks.insert(name, lock);
                }
                Piece::Happened { event } => service.push_event(event),
                Piece::Raised { by } => service.index_offset = by,
            }
        }
        Ok(service)
    }
}
