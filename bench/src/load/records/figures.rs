//! The figures that a load generator on another machine sends to the command that started it. Their
//! size does not depend on the rate, so a slow link to that command does not matter.

use super::{ClientRecords, RecordShards};
use crate::recorder::{
    Recorder,
    breakdown::{Breakdown, BreakdownFields},
    wire::RecorderFields,
};
use serde::{Deserialize, Serialize};
use std::mem;

/// The part of [`ClientRecords`] that needs no history.
#[derive(Serialize, Deserialize)]
struct Figures {
    #[serde(with = "RecorderFields")]
    recorder: Recorder,
    #[serde(with = "BreakdownFields")]
    breakdown: Breakdown,
    done: u64,
    open: u64,
    empty_read_count: u64,
    retries: u64,
    interrupted: u64,
}

impl ClientRecords {
    fn take_figures(&mut self) -> Figures {
        let recorder = Recorder::new(*self.recorder.window());
        let breakdown = self.breakdown.emptied();
        Figures {
            recorder: mem::replace(&mut self.recorder, recorder),
            breakdown: mem::replace(&mut self.breakdown, breakdown),
            done: mem::take(&mut self.transfers.done),
            open: mem::take(&mut self.transfers.open),
            empty_read_count: mem::take(&mut self.empty_read_count),
            retries: mem::take(&mut self.retries),
            interrupted: mem::take(&mut self.interrupted),
        }
    }

    fn add_figures(&mut self, figures: &Figures) {
        self.recorder.merge(&figures.recorder);
        self.breakdown.merge(&figures.breakdown);
        self.transfers.done += figures.done;
        self.transfers.open += figures.open;
        self.empty_read_count += figures.empty_read_count;
        self.retries += figures.retries;
        self.interrupted += figures.interrupted;
    }
}

impl RecordShards {
    /// Removes the figures since the last call, and returns them as text for
    /// [`add_figures`](Self::add_figures). Records that are [compacted](Self::compact) cannot be sent.
    pub fn take_figures(&self) -> String {
        let mut sum = ClientRecords::new(*self.shard(0).recorder.window(), false);
        sum.breakdown = self.shard(0).breakdown.emptied();
        for index in 0..self.shards.len() as u32 {
            // The clients of this shard wait only while the figures are swapped.
            let figures = self.shard(index).take_figures();
            sum.add_figures(&figures);
        }
        serde_json::to_string(&sum.take_figures()).expect("all keys are numbers or strings")
    }

    /// Adds the figures of another process with the same window.
    ///
    /// # Errors
    /// When they are damaged, or belong to another window.
    pub fn add_figures(&self, text: &str) -> anyhow::Result<()> {
        let figures: Figures = serde_json::from_str(text)?;
        let mut records = self.shard(0);
        anyhow::ensure!(
            figures.recorder.window() == records.recorder.window(),
            "the figures belong to another run"
        );
        records.add_figures(&figures);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        load::Begun,
        recorder::{Kind, Outcome, Window},
    };
    use std::time::Duration;

    #[test]
    fn figures_are_the_same_if_they_are_sent_in_parts_or_compacted() {
        let ms = Duration::from_millis;
        let window = Window { warmup: ms(500), measured: ms(100_000), timeout: ms(50) };
        let [plain, compacted, remote, received] =
            [(); 4].map(|()| RecordShards::new(window, false, 2).with_sites(2));
        for step in 0..330 {
            let client = step % 5;
            let intended = ms(u64::from(step) * 300);
            for records in [&plain, &compacted, &remote] {
                records.issue(client, intended);
            }
            // An operation may start in one part and end in the next.
            if step % 40 == 0 {
                received.add_figures(&remote.take_figures()).unwrap();
            }
            for records in [&plain, &compacted, &remote] {
                records.record_retry(client, intended);
                let begun = Begun {
                    client,
                    intended,
                    started: intended,
                    kind: Kind::Write,
                    operation: None,
                };
                records.end(begun, intended + ms(u64::from(step % 7) + 1), Outcome::Done, None);
            }
            compacted.compact(intended);
            received.compact(intended);
        }
        received.add_figures(&remote.take_figures()).unwrap();
        assert!(received.add_figures("{}").is_err());
        let [plain, compacted, received] = [plain, compacted, received].map(|records| {
            let records = records.close();
            let breakdown = records.breakdown();
            let progress = (breakdown.progress().to_vec(), breakdown.longest_stall());
            (records.recorder().measured(), progress, breakdown.fairness(5), records.retries())
        });
        assert_eq!(plain.0.counts.done, 328);
        assert_eq!(compacted, plain);
        assert_eq!(received, plain);
    }
}
