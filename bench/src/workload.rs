//! Workload: which operations clients send, and when.
//!
//! Everything follows from one seed. Each client has its own [`Pcg64`] stream, so its operations do
//! not depend on how fast the others are served, and a seed replays across releases.

use crate::{app, recorder::Kind, zipf::Keys};
use bytes::{Bytes, BytesMut};
use consensus_core::kv::{self, Operation};
use rand::{Rng, RngExt};
use rand_distr::{Distribution, Exp};
use rand_pcg::Pcg64;
use std::{mem, ops::Range, time::Duration};

/// Bytes at the head of every value that make it unique.
const UNIQUE_PREFIX_BYTES: usize = 16;
/// The key in an encoded put, after the kind and the length of the key.
const KEY_BYTES: Range<usize> = 2..10;

/// The operations of all clients.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Workload {
    /// Distinct keys, from 1 upwards. Default 10,000.
    pub keys: u64,
    /// Exponent of the distribution of keys, from 0 (uniform, the default) upwards.
    pub zipf: f64,
    /// Share of reads, 0 (the default) to 1.
    pub read_ratio: f64,
    /// Bytes per value, at least 16. Every value is written only once, which makes the linearizability check
    /// exact and cheap. Default 256.
    pub payload: usize,
    /// Seed of all random choices.
    pub seed: u64,
}

impl Default for Workload {
    fn default() -> Self {
        Self { keys: 10_000, zipf: 0.0, read_ratio: 0.0, payload: 256, seed: 0 }
    }
}

/// The workload is invalid; the caller has to correct it.
#[derive(Clone, Copy, PartialEq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkloadError {
    /// There are no keys.
    #[error("a workload needs at least one key")]
    NoKeys,
    /// The Zipf exponent is negative or not finite.
    #[error("zipf exponent {0} must be a number from 0 upwards")]
    Zipf(f64),
    /// The read ratio is not between 0 and 1.
    #[error("read ratio {0} must lie between 0 and 1")]
    ReadRatio(f64),
    /// The payload is too small to make values unique.
    #[error(
        "payload of {0} bytes is too small: values are unique, which takes {UNIQUE_PREFIX_BYTES} bytes"
    )]
    Payload(usize),
    /// The rate is not a positive number.
    #[error("rate {0} must be a positive number of operations per second")]
    Rate(f64),
}

impl Workload {
    /// Whether it can be run.
    ///
    /// # Errors
    /// The first field that is out of range.
    pub fn validate(&self) -> Result<(), WorkloadError> {
        if self.keys == 0 {
            return Err(WorkloadError::NoKeys);
        }
        if !(self.zipf.is_finite() && self.zipf >= 0.0) {
            return Err(WorkloadError::Zipf(self.zipf));
        }
        if !(0.0..=1.0).contains(&self.read_ratio) {
            return Err(WorkloadError::ReadRatio(self.read_ratio));
        }
        if self.payload < UNIQUE_PREFIX_BYTES {
            return Err(WorkloadError::Payload(self.payload));
        }
        Ok(())
    }

    /// Returns the endless sequence of one client's operations.
    ///
    /// # Errors
    /// As [`validate`](Self::validate).
    pub fn client(&self, client: u32) -> Result<Operations, WorkloadError> {
        self.validate()?;
        let mut rng = seeded_rng(self.seed, RngStream::Operations, client);
        let mut value_buffer = vec![0; self.payload];
        rng.fill_bytes(&mut value_buffer);
        Ok(Operations {
            keys: Keys::new(self.keys, self.zipf)?,
            read_ratio: self.read_ratio,
            put_body: kv::put(&[0; KEY_BYTES.end - KEY_BYTES.start], &value_buffer),
            value_len: self.payload,
            site: None,
            conflicts: None,
            client,
            sequence: 0,
            rng,
        })
    }
}

/// The operations of one client; see [`Workload::client`].
#[derive(Clone, Debug)]
pub struct Operations {
    keys: Keys,
    read_ratio: f64,
    /// The newest put, encoded. The next one changes only its key and the start of its value.
    put_body: Bytes,
    value_len: usize,
    site: Option<Box<SiteKeys>>,
    conflicts: Option<Box<Conflicts>>,
    client: u32,
    sequence: u64,
    rng: Pcg64,
}

/// Moves a share of a client's operations to the keys of its site.
#[derive(Clone, Debug)]
struct SiteKeys {
    site: u64,
    site_count: u64,
    key_count: u64,
    share: f64,
    rng: Pcg64,
}

impl SiteKeys {
    /// The site's key of about the same rank, so that a skew is preserved.
    fn localize(&mut self, key: u64) -> u64 {
        if self.rng.random::<f64>() >= self.share {
            return key;
        }
        match key - key % self.site_count + self.site {
            local_key if local_key < self.key_count => local_key,
            out_of_range => out_of_range.checked_sub(self.site_count).unwrap_or(key),
        }
    }
}

/// Sends a share of a client's operations to key 0, and the others to keys that no other client uses.
#[derive(Clone, Debug)]
struct Conflicts {
    client_count: u64,
    keys_per_client: u64,
    share: f64,
    rng: Pcg64,
}

impl Conflicts {
    /// The shared key, or the client's key of about the same rank, so that a skew is preserved.
    fn place(&mut self, key: u64, client: u32) -> u64 {
        if self.rng.random::<f64>() < self.share {
            return 0;
        }
        let own_rank = key / self.client_count % self.keys_per_client;
        1 + own_rank * self.client_count + u64::from(client)
    }
}

impl Operations {
    /// Makes `share` of the operations use the shared key. The other keys are divided among
    /// `client_count` clients.
    pub(crate) fn set_conflicts(&mut self, workload: &Workload, client_count: u32, share: f64) {
        let client_count = u64::from(client_count);
        self.conflicts = Some(Box::new(Conflicts {
            client_count,
            keys_per_client: ((workload.keys - 1) / client_count).max(1),
            share,
            rng: seeded_rng(workload.seed, RngStream::Conflicts, self.client),
        }));
    }

    /// Makes `share` of the operations use the keys of `site`, one of `site_count`.
    pub(crate) fn set_site(
        &mut self,
        workload: &Workload,
        site: usize,
        site_count: usize,
        share: f64,
    ) {
        self.site = Some(Box::new(SiteKeys {
            site: site as u64,
            site_count: site_count as u64,
            key_count: workload.keys,
            share,
            rng: seeded_rng(workload.seed, RngStream::SiteKeys, self.client),
        }));
    }

    /// Returns a write to the given key, for keys that must exist before they are read. Like every
    /// value of this client, the value is unique and has the workload's size.
    pub fn put(&mut self, key: u64) -> Operation {
        self.sequence += 1;
        // This copies the body only if the previous operation is still in use.
        let mut body = BytesMut::from(mem::take(&mut self.put_body));
        let value_start = body.len() - self.value_len;
        let unique_prefix = u128::from(self.client) << 64 | u128::from(self.sequence);
        body[KEY_BYTES].copy_from_slice(&key.to_be_bytes());
        body[value_start..][..UNIQUE_PREFIX_BYTES].copy_from_slice(&unique_prefix.to_be_bytes());
        // After `split`, the reference count survives these conversions instead of being reallocated.
        self.put_body = body.split().freeze();
        Operation::Put {
            key: self.put_body.slice(KEY_BYTES),
            value: self.put_body.slice(value_start..),
        }
    }

    /// Encodes an operation. The newest put is encoded already.
    pub(crate) fn encode(&self, operation: &Operation) -> Bytes {
        match operation {
            Operation::Put { key, .. } if std::ptr::eq(&key[..], &self.put_body[KEY_BYTES]) => {
                self.put_body.clone()
            }
            operation => kv::encode(operation),
        }
    }
}

impl Iterator for Operations {
    type Item = (Kind, Operation);

    fn next(&mut self) -> Option<Self::Item> {
        let key = self.keys.draw(&mut self.rng);
        let key = self.site.as_mut().map_or(key, |site| site.localize(key));
        let key =
            self.conflicts.as_mut().map_or(key, |conflicts| conflicts.place(key, self.client));
        // A share of 0 draws no random number, so that the other draws stay the same.
        if self.read_ratio > 0.0 && self.rng.random_bool(self.read_ratio) {
            self.sequence += 1;
            return Some((Kind::Read, Operation::Get { key: app::kv::key(key) }));
        }
        Some((Kind::Write, self.put(key)))
    }
}

/// How the scheduled moments of an open loop are distributed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Arrivals {
    /// At random and independent of each other, as with many users: exponential gaps.
    #[default]
    Poisson,
    /// Evenly spaced: the easiest load for the system.
    Constant,
}

/// The intended starts of one of several workers that share an open loop, counted from the start of the run.
/// The sequence never ends.
#[derive(Clone, Debug)]
pub struct Schedule {
    gap: InterArrival,
    next_start_secs: f64,
    rng: Pcg64,
}

#[derive(Clone, Debug)]
enum InterArrival {
    Constant(f64),
    Random(Exp<f64>),
}

impl Schedule {
    /// Creates the schedule of `worker`, one of `workers` that together send `rate` operations per
    /// second.
    ///
    /// # Errors
    /// When the rate is not a positive number.
    ///
    /// # Panics
    /// When there is no such worker.
    pub fn new(
        rate: f64,
        arrivals: Arrivals,
        worker: u32,
        workers: u32,
        seed: u64,
    ) -> Result<Self, WorkloadError> {
        assert!(worker < workers, "worker {worker} of {workers}");
        let worker_rate = rate / f64::from(workers);
        if !(worker_rate.is_finite() && worker_rate > 0.0) {
            return Err(WorkloadError::Rate(rate));
        }
        let mut rng = seeded_rng(seed, RngStream::Arrivals, worker);
        let (gap, next_start_secs) = match arrivals {
            // Interleaved, so that all workers together are evenly spaced.
            Arrivals::Constant => {
                (InterArrival::Constant(1.0 / worker_rate), f64::from(worker) / rate)
            }
            // The sum of independent Poisson processes is a Poisson process.
            Arrivals::Poisson => {
                let gaps = Exp::new(worker_rate).map_err(|_| WorkloadError::Rate(rate))?;
                let first_start_secs = gaps.sample(&mut rng);
                (InterArrival::Random(gaps), first_start_secs)
            }
        };
        Ok(Self { gap, next_start_secs, rng })
    }
}

impl Iterator for Schedule {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let start_secs = self.next_start_secs;
        self.next_start_secs += match &self.gap {
            InterArrival::Constant(gap) => *gap,
            InterArrival::Random(gaps) => gaps.sample(&mut self.rng),
        };
        Some(Duration::from_secs_f64(start_secs))
    }
}

#[derive(Clone, Copy)]
pub(crate) enum RngStream {
    Operations = 1,
    Arrivals = 2,
    Backoff = 3,
    SiteKeys = 4,
    Conflicts = 5,
}

pub(crate) fn seeded_rng(seed: u64, stream: RngStream, worker: u32) -> Pcg64 {
    // The seed is the state; `worker` and `stream` select the PCG stream.
    Pcg64::new(u128::from(seed), u128::from(worker) << 8 | stream as u128)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn operations_of(client: u32) -> Vec<Operation> {
        let workload = Workload { payload: 16, ..Workload::default() };
        workload.client(client).unwrap().map(|(_, op)| op).take(1_000).collect()
    }

    #[test]
    fn reusing_the_body_changes_no_operation() {
        let mut reusing = Workload::default().client(3).unwrap();
        let retained: Vec<_> = reusing.clone().take(5).collect();
        for (_, expected) in &retained {
            let (_, operation) = reusing.next().unwrap();
            assert_eq!(&operation, expected);
            assert_eq!(reusing.encode(&operation), kv::encode(expected));
            assert_eq!(reusing.encode(&retained[0].1), kv::encode(&retained[0].1));
        }
    }

    #[test]
    fn every_value_is_written_once() {
        let mut seen_values = BTreeSet::new();
        for op in (0..5).flat_map(operations_of) {
            let Operation::Put { value, .. } = op else { panic!("no reads were asked for") };
            assert!(seen_values.insert(value));
        }
    }

    #[test]
    fn same_seed_gives_the_same_operations_and_clients_differ() {
        assert_eq!(operations_of(1), operations_of(1));
        assert_ne!(operations_of(1), operations_of(2));
    }

    #[test]
    fn the_read_ratio_is_kept() {
        let workload = Workload { read_ratio: 0.25, ..Workload::default() };
        let read_count = workload.client(0).unwrap().take(20_000).filter(|(k, _)| *k == Kind::Read);
        let read_count = read_count.count();
        // Six standard deviations of a binomial of 20,000 draws.
        assert!((4_633..5_367).contains(&read_count), "{read_count}");
    }

    #[test]
    fn fields_out_of_range_are_named() {
        let valid_workload = Workload::default();
        for (invalid_workload, expected) in [
            (Workload { keys: 0, ..valid_workload }, "at least one key"),
            (Workload { zipf: -1.0, ..valid_workload }, "zipf exponent -1"),
            (Workload { read_ratio: 1.5, ..valid_workload }, "read ratio 1.5"),
            (Workload { payload: 15, ..valid_workload }, "payload of 15 bytes"),
        ] {
            let error = invalid_workload.client(0).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Schedule::new(0.0, Arrivals::Poisson, 0, 1, 0).is_err());
    }

    fn all_start_times(arrivals: Arrivals) -> Vec<Duration> {
        let end = Duration::from_secs(10);
        let mut times: Vec<_> = (0..4)
            .flat_map(|worker| {
                let schedule = Schedule::new(1_000.0, arrivals, worker, 4, 7).unwrap();
                schedule.take_while(move |time| *time < end)
            })
            .collect();
        times.sort_unstable();
        times
    }

    #[test]
    fn constant_arrivals_of_all_workers_are_evenly_spaced() {
        let times = all_start_times(Arrivals::Constant);
        assert_eq!(times.len(), 10_000);
        for pair in times.windows(2) {
            let gap = (pair[1] - pair[0]).as_secs_f64();
            assert!((gap - 0.001).abs() < 1e-6, "{gap}");
        }
    }

    #[test]
    fn poisson_arrivals_keep_the_rate_and_the_variance() {
        let times = all_start_times(Arrivals::Poisson);
        assert!((9_400..10_600).contains(&times.len()), "{}", times.len());
        let gaps: Vec<f64> = times.windows(2).map(|p| (p[1] - p[0]).as_secs_f64()).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|g| (g - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        // An exponential's standard deviation is its mean.
        let ratio = variance.sqrt() / mean;
        assert!((0.9..1.1).contains(&ratio), "{ratio}");
    }

    #[test]
    fn a_site_uses_its_own_keys_for_the_given_share() {
        let workload = Workload { keys: 10, ..Workload::default() };
        let site_keys = [2, 5, 8].map(app::kv::key);
        // Of the remaining operations, three in ten hit these keys by chance.
        for (share, expected) in [(1.0, 2_000..2_001), (0.5, 1_200..1_400), (0.0, 500..700)] {
            let mut operations = workload.client(0).unwrap();
            operations.set_site(&workload, 2, 3, share);
            let uses_site_key = |(_, operation): &_| matches!(operation, Operation::Put { key, .. } if site_keys.contains(key));
            let site_key_uses = operations.take(2_000).filter(uses_site_key).count();
            assert!(expected.contains(&site_key_uses), "{site_key_uses} with {share}");
        }
    }

    #[test]
    fn clients_share_only_one_key_and_use_it_as_often_as_asked() {
        let workload = Workload { keys: 50, ..Workload::default() };
        for (share, expected_count) in [(0.0, 0..=0), (0.1, 300..=500), (1.0, 4_000..=4_000)] {
            let mut shared_count = 0;
            let mut owners = std::collections::BTreeMap::new();
            for client in 0..4 {
                let mut operations = workload.client(client).unwrap();
                operations.set_conflicts(&workload, 4, share);
                for (_, operation) in operations.take(1_000) {
                    let Operation::Put { key, .. } = operation else { panic!("it only writes") };
                    match u64::from_be_bytes(key[..].try_into().unwrap()) {
                        0 => shared_count += 1,
                        key => assert_eq!(*owners.entry(key).or_insert(client), client),
                    }
                }
            }
            assert!(expected_count.contains(&shared_count), "{share}: {shared_count}");
            assert!(owners.keys().all(|key| *key < workload.keys));
        }
    }
}
