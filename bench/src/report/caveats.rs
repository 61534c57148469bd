//! Figures that are correct but would mislead without a warning.

use super::model::Run;

/// From this share of aborted transactions on, the latency of the rest is not representative.
pub(super) const ABORT_WARNING_SHARE: f64 = 0.05;
/// From this share of writes to cold keys on, their extra round trip is worth a warning.
pub(super) const COLD_KEY_WARNING_SHARE: f64 = 0.05;
/// The number of keys whose version a Paxos node caches by default.
const CACHED_KEYS: f64 = 65_536.0;

impl Run {
    /// Adds warnings about figures that would mislead to the verdict. `read_ratio` is the share of
    /// reads that the user asked for.
    #[doc(hidden)]
    pub fn add_caveats(&mut self, read_ratio: f64) {
        if read_ratio > 0.0 && self.read_ratio == 0.0 {
            self.writes_only = true;
            self.verdict.reasons.push(
"writes only: transfers cannot read, so --read-ratio was ignored; twophase reads with --shards".to_owned());
        }
        if !self.has_figures() {
            return;
        }
        if self.abort_share() >= ABORT_WARNING_SHARE {
            self.verdict.reasons.push(
                "aborts: many transactions were aborted, and latency covers only those that committed"
                    .to_owned(),
            );
        }
        if self.first_sticky_write_share() >= COLD_KEY_WARNING_SHARE {
            self.verdict.reasons.push(
                "first writes: sticky Paxos saves a round trip only when a node writes a key again, and \
                 many keys were new; use fewer --keys or a longer --warmup"
                    .to_owned(),
            );
        }
        if self.cold_key_share() >= COLD_KEY_WARNING_SHARE {
            self.verdict.reasons.push(
                "cold keys: many writes needed an extra round trip to read the key's version; use \
                 fewer --keys"
                    .to_owned(),
            );
        }
    }

    /// The number of operations with any outcome.
    pub(super) const fn attempts(&self) -> u64 {
        self.operations + self.failed + self.aborted + self.timeouts
    }

    /// `NaN` without operations.
    pub(super) fn abort_share(&self) -> f64 {
        self.aborted as f64 / self.attempts() as f64
    }

    /// The expected share of the measured writes of sticky Paxos that were the first of their key.
    fn first_sticky_write_share(&self) -> f64 {
        // The preload writes through the node that clients without a location call.
        let is_warm = (self.preloaded || self.read_ratio > 0.0) && self.sites.is_empty();
        let writes = self.operations as f64 * (1.0 - self.read_ratio);
        if !self.options.contains_key("sticky") || is_warm || writes == 0.0 {
            return 0.0;
        }
        let warmup_writes = writes / self.seconds * self.warmup_s;
        let buckets = zipf_buckets(self.keys as f64, self.zipf);
        (keys_used(&buckets, warmup_writes + writes) - keys_used(&buckets, warmup_writes)) / writes
    }

    /// The expected share of the measured writes of Paxos whose key the node had evicted, computed
    /// from the key distribution and the number of operations. Zero for other algorithms.
    pub(super) fn cold_key_share(&self) -> f64 {
        if self.algorithm != "paxos" || self.operations == 0 || self.read_ratio >= 1.0 {
            return 0.0;
        }
        let measured_operations = self.operations as f64;
        let warmup_operations = measured_operations / self.seconds * self.warmup_s;
        let buckets = zipf_buckets(self.keys as f64, self.zipf);
        // No cache of this size can hit more often than one that holds the most popular keys.
        let uncached_buckets = buckets.iter().filter(|bucket| bucket.first_rank > CACHED_KEYS);
        let miss_probability: f64 =
            uncached_buckets.map(|bucket| bucket.key_count * bucket.probability).sum();
        if self.preloaded || self.read_ratio > 0.0 {
            // Every key is written before a run with reads.
            return miss_probability;
        }
        // The first write of a key needs no read, and nothing is evicted until the cache is full.
        let keys_after_warmup = keys_used(&buckets, warmup_operations);
        let keys_after_run = keys_used(&buckets, warmup_operations + measured_operations);
        match keys_after_run > CACHED_KEYS {
            true => (miss_probability - (keys_after_run - keys_after_warmup) / measured_operations)
                .max(0.0),
            false => 0.0,
        }
    }
}

/// The expected number of distinct keys among this many operations.
fn keys_used(buckets: &[Bucket], operations: f64) -> f64 {
    let used_in =
        |bucket: &Bucket| bucket.key_count * (1.0 - (1.0 - bucket.probability).powf(operations));
    buckets.iter().map(used_in).sum()
}

/// Keys of about the same popularity.
struct Bucket {
    /// The rank of the most popular key, from 1.
    first_rank: f64,
    key_count: f64,
    /// The probability that an operation picks one given key.
    probability: f64,
}

/// A Zipf distribution in buckets that grow by 5 %, so that 100 million keys take few steps.
fn zipf_buckets(total_keys: f64, exponent: f64) -> Vec<Bucket> {
    let mut buckets = Vec::new();
    let mut first_rank = 1.0;
    while first_rank <= total_keys {
        let bucket_key_count = f64::ceil(first_rank * 0.05).min(total_keys - first_rank + 1.0);
        buckets.push(Bucket {
            first_rank,
            key_count: bucket_key_count,
            probability: (first_rank + (bucket_key_count - 1.0) / 2.0).powf(-exponent),
        });
        first_rank += bucket_key_count;
    }
    let total_weight: f64 = buckets.iter().map(|b| b.key_count * b.probability).sum();
    for bucket in &mut buckets {
        bucket.probability /= total_weight;
    }
    buckets
}
