//! The events that the recorder needs, and their journal: one fixed-size entry for each, which another
//! process can replay. Load generators of earlier releases sent that instead of their figures.

use crate::recorder::{Kind, Outcome, Sample};
use bytes::{Buf as _, BufMut as _};
use std::time::Duration;

/// A tag, a client, three times in nanoseconds, and an outcome.
const ENTRY_BYTES: usize = 1 + 4 + 3 * 8 + 1;
const LATE_TAG: u8 = 0;
const WRITE_TAG: u8 = 1;
const READ_TAG: u8 = 2;
const EMPTY_READ_TAG: u8 = 3;
const RETRIED_TAG: u8 = 4;
const INTERRUPTED_TAG: u8 = 5;
const OUTCOMES: [Outcome; 5] =
    [Outcome::Done, Outcome::Failed, Outcome::Aborted, Outcome::Timeout, Outcome::Unknown];

/// One entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// A free client started an operation late.
    Late { intended: Duration, lateness: Duration },
    /// An attempt was aborted, and its operation continues.
    Retried { at: Duration },
    /// An operation was aborted without a conflict. Its `Ended` follows.
    Interrupted { intended: Duration, ended: Duration },
    /// An operation ended. `is_empty`: it was a read that found no value.
    Ended { sample: Sample, is_empty: bool },
}

/// Appends an event of a client.
pub(super) fn write(journal: &mut Vec<u8>, client: u32, event: Event) {
    let (tag, times, outcome) = match event {
        Event::Late { intended, lateness } => {
            (LATE_TAG, [intended, lateness, Duration::ZERO], Outcome::Done)
        }
        Event::Retried { at } => (RETRIED_TAG, [at; 3], Outcome::Aborted),
        Event::Interrupted { intended, ended } => {
            (INTERRUPTED_TAG, [intended, intended, ended], Outcome::Aborted)
        }
        Event::Ended { sample, is_empty } => {
            let tag = match sample.kind {
                Kind::Write => WRITE_TAG,
                Kind::Read if is_empty => EMPTY_READ_TAG,
                Kind::Read => READ_TAG,
            };
            (tag, [sample.intended, sample.started, sample.ended], sample.outcome)
        }
    };
    journal.put_u8(tag);
    journal.put_u32(client);
    for time in times {
        journal.put_u64(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }
    let outcome_index = OUTCOMES.iter().position(|candidate| *candidate == outcome);
    journal.put_u8(outcome_index.expect("all outcomes are listed") as u8);
}

/// The entries of a journal, each with its client; none for an entry that is damaged or incomplete.
pub(super) fn read(journal: &[u8]) -> impl Iterator<Item = Option<(u32, Event)>> {
    journal.chunks(ENTRY_BYTES).map(|mut entry| {
        if entry.len() < ENTRY_BYTES {
            return None;
        }
        let (tag, client) = (entry.get_u8(), entry.get_u32());
        let [intended, started_at, ended_at] =
            [(); 3].map(|()| Duration::from_nanos(entry.get_u64()));
        let outcome = *OUTCOMES.get(usize::from(entry.get_u8()))?;
        let kind = match tag {
            LATE_TAG => {
                return Some((client, Event::Late { intended, lateness: started_at }));
            }
            RETRIED_TAG => return Some((client, Event::Retried { at: ended_at })),
            INTERRUPTED_TAG => {
                return Some((client, Event::Interrupted { intended, ended: ended_at }));
            }
            WRITE_TAG => Kind::Write,
            READ_TAG | EMPTY_READ_TAG => Kind::Read,
            _ => return None,
        };
        let sample = Sample { intended, started: started_at, ended: ended_at, kind, outcome };
        let is_empty = tag == EMPTY_READ_TAG;
        Some((client, Event::Ended { sample, is_empty }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        load::{Begun, RecordShards},
        recorder::Window,
    };

    #[test]
    #[allow(deprecated)]
    fn a_replayed_journal_gives_the_same_figures() {
        let ms = Duration::from_millis;
        let window = Window { warmup: ms(10), measured: ms(100), timeout: ms(50) };
        let new_records = || RecordShards::new(window, false, 2).with_sites(2);
        let (local_records, remote_records, replayed_records) =
            (new_records(), new_records().with_journal(), new_records());
        for records in [&local_records, &remote_records] {
            for client in 0..10 {
                let intended = ms(u64::from(client) * 7);
                records.issue(client, intended);
                records.late(client, intended, ms(1));
                records.record_retry(client, intended);
                records.record_interruption(client, intended, intended);
                let kind = [Kind::Read, Kind::Write][client as usize % 2];
                let begun_operation =
                    Begun { client, intended, started: intended + ms(1), kind, operation: None };
                records.end(begun_operation, intended + ms(5), OUTCOMES[client as usize % 5], None);
            }
        }
        let journal = remote_records.take_journal();
        replayed_records.replay(&journal, 10).unwrap();
        assert!(new_records().replay(&journal[1..], 10).is_err());
        assert!(new_records().replay(&journal, 9).is_err());
        let [local_figures, replayed_figures] = [local_records, replayed_records].map(|records| {
            let records = records.close();
            assert_eq!(records.interrupted(), 8);
            (records.recorder().measured(), records.breakdown().fairness(10), records.retries())
        });
        assert!(local_figures.0.counts.done > 0 && local_figures.2 == 8);
        assert_eq!(local_figures, replayed_figures);
    }
}
