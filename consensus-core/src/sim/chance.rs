//! A seeded random number generator, and a hash of a whole run. Both use only integers, so results
//! are the same on every machine.

use crate::fault::Rate;
use core::{hash::Hasher, ops::RangeInclusive, time::Duration};
use rand::Rng as _;
use rand_pcg::{Pcg64, rand_core::SeedableRng as _};

/// A seeded random number generator. Each purpose has its own stream, so that disabling one kind of
/// fault does not change the random choices of the others.
#[derive(Clone, Debug)]
#[doc(alias = "Rng")]
pub struct Chance(Pcg64);

impl Chance {
    /// Creates the stream for `purpose` under `seed`.
    #[must_use]
    pub fn new(seed: u64, purpose: u64) -> Self {
        let mut hash = TraceHash::default();
        hash.write_u64(seed);
        hash.write_u64(purpose);
        Self(Pcg64::seed_from_u64(hash.finish()))
    }

    /// 64 uniformly random bits.
    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A random number below `bound`, or zero if `bound` is zero.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }

    /// A random number in the range.
    #[inline]
    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        let width = range.end().saturating_sub(*range.start());
        range.start() + self.below(width.saturating_add(1))
    }

    /// A random duration in the range, in whole nanoseconds.
    #[inline]
    pub fn span(&mut self, range: RangeInclusive<Duration>) -> Duration {
        let nanos = |duration: &Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.within(nanos(range.start())..=nanos(range.end())))
    }

    /// Returns true with probability `rate`.
    #[inline]
    pub fn hits(&mut self, rate: Rate) -> bool {
        self.below(1_000_000) < u64::from(rate.0)
    }

    /// Returns true with probability `numerator / denominator`.
    #[inline]
    pub fn one_in(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    /// A long-tailed random number with the given mean, from a piecewise linear approximation of
    /// the exponential distribution.
    #[inline]
    pub fn exponential(&mut self, mean: u64) -> u64 {
        let bits = self.bits();
        let halvings = u64::from((bits >> 32 | 1 << 31).trailing_zeros());
        let scaled_sample = (halvings << 32) + (bits & 0xffff_ffff);
        // The mean of `halvings` plus the fraction is 3/2.
        ((u128::from(mean) * u128::from(scaled_sample) * 2 / 3) >> 32) as u64
    }

    /// A random element of `items`, or `None` if it is empty.
    #[inline]
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len() as u64) as usize).copied()
    }
}

/// A hash that depends only on its input. Two runs with the same hash took the same steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceHash(u64);

impl Default for TraceHash {
    fn default() -> Self {
        Self(0x6a09_e667_f3bc_c908)
    }
}

impl Hasher for TraceHash {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word) ^ ((chunk.len() as u64) << 56));
        }
    }
    #[inline]
    fn write_u8(&mut self, value: u8) {
        self.write_u64(value.into());
    }
    #[inline]
    fn write_u16(&mut self, value: u16) {
        self.write_u64(value.into());
    }
    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.write_u64(value.into());
    }
    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0.rotate_left(23) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    #[inline]
    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }
    #[inline]
    fn finish(&self) -> u64 {
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_stay_in_their_range_and_reach_its_ends() {
        let mut rng = Chance::new(1, 1);
        let mut counts = [0u32; 4];
        for _ in 0..4_000 {
            counts[(rng.within(3..=6) - 3) as usize] += 1;
        }
        assert!(counts.iter().all(|count| (800..1_200).contains(count)), "{counts:?}");
        assert_eq!(rng.within(7..=7), 7);
        assert_eq!(rng.below(0), 0);
    }

    #[test]
    fn long_tailed_draws_have_their_mean() {
        let mut rng = Chance::new(2, 1);
        let sum: u64 = (0..100_000).map(|_| rng.exponential(1_000)).sum();
        assert!((97_000_000..103_000_000).contains(&sum), "{sum}");
    }

    #[test]
    fn every_purpose_has_a_stream_of_its_own() {
        let first_draw = |seed, purpose| Chance::new(seed, purpose).bits();
        assert_eq!(first_draw(1, 2), first_draw(1, 2));
        assert_ne!(first_draw(1, 2), first_draw(1, 3));
        assert_ne!(first_draw(1, 2), first_draw(2, 2));
    }

    #[test]
    fn the_hash_depends_on_order_and_length() {
        let hash_of = |writes: &[&[u8]]| {
            let mut hash = TraceHash::default();
            writes.iter().for_each(|bytes| hash.write(bytes));
            hash.finish()
        };
        assert_ne!(hash_of(&[b"a", b"b"]), hash_of(&[b"b", b"a"]));
        assert_ne!(hash_of(&[b"a"]), hash_of(&[b"a\0"]));
    }
}
