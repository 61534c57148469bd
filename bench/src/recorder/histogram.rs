//! Latency distribution: an HdrHistogram in microseconds, with the exact extremes and sum.

use crate::report::model::Latency;
use base64::{Engine, engine::general_purpose::STANDARD};
use hdrhistogram::{
    Histogram,
    serialization::{Deserializer, Serializer, V2DeflateSerializer},
};
use serde::{Deserialize, Serialize, de::Error as _};
use std::time::Duration;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LatencyHistogram {
    #[serde(serialize_with = "serialize", deserialize_with = "deserialize")]
    histogram: Histogram<u32>,
    min_ns: u64,
    max_ns: u64,
    sum_ns: u128,
}

impl LatencyHistogram {
    /// Sized for times up to `timeout`; grows for longer ones.
    pub(super) fn up_to(timeout: Duration) -> Self {
        let max_micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX / 2).max(2);
        let mut histogram = Histogram::new_with_bounds(1, max_micros, 3)
            .expect("1 to at least 2 at 3 digits is legal");
        histogram.auto(true);
        Self { histogram, min_ns: u64::MAX, max_ns: 0, sum_ns: 0 }
    }

    pub(super) fn record(&mut self, time: Duration) {
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.min_ns = self.min_ns.min(ns);
        self.max_ns = self.max_ns.max(ns);
        self.sum_ns += u128::from(ns);
        self.histogram.record(to_micros(ns)).expect("it grows");
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.min_ns = self.min_ns.min(other.min_ns);
        self.max_ns = self.max_ns.max(other.max_ns);
        self.sum_ns += other.sum_ns;
        self.histogram.add(&other.histogram).expect("it grows");
    }

    /// None when nothing was recorded.
    pub(super) fn latency(&self) -> Option<Latency> {
        let count = self.histogram.len();
        if count == 0 {
            return None;
        }
        let (min, max) = (to_micros(self.min_ns), to_micros(self.max_ns));
        // The histogram reports a bucket's upper bound, which may exceed every recorded value.
        let quantile = |q| self.histogram.value_at_quantile(q).clamp(min, max);
        Some(Latency {
            min,
            mean: self.sum_ns as f64 / count as f64 / 1_000.0,
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p999: quantile(0.999),
            max,
        })
    }

    /// V2, deflated, in base64.
    pub(super) fn encode(&self) -> String {
        encode(&self.histogram)
    }
}

fn encode(histogram: &Histogram<u32>) -> String {
    let mut bytes = Vec::new();
    V2DeflateSerializer::new()
        .serialize(histogram, &mut bytes)
        .expect("writing to memory cannot fail");
    STANDARD.encode(bytes)
}

fn serialize<S: serde::Serializer>(
    histogram: &Histogram<u32>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&encode(histogram))
}

fn deserialize<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Histogram<u32>, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    let mut histogram: Histogram<u32> =
        Deserializer::new().deserialize(&mut &bytes[..]).map_err(D::Error::custom)?;
    histogram.auto(true);
    Ok(histogram)
}

fn to_micros(ns: u64) -> u64 {
    (ns / 1_000).saturating_add(u64::from(ns % 1_000 >= 500))
}
