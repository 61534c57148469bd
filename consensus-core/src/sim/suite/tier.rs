//! Lets one test run a few of its seeds while a developer works, and all of them in the gate.

use core::ops::Range;

/// Many tests run even and odd seeds with different options.
const QUICK_SEED_COUNT: u64 = 2;

/// Whether tests run all their seeds, which they do unless the environment variable `TEST_TIER` is
/// `quick`. Only then can a test expect that its seeds have reached rare situations.
///
/// # Panics
/// If the variable is neither `quick` nor `long`.
#[must_use]
pub fn is_long_tier() -> bool {
    match std::env::var("TEST_TIER").as_deref() {
        Ok("quick") => false,
        Ok("long") => true,
        Ok(other) => panic!("TEST_TIER is `{other}`: set it to `quick` or `long`"),
        #[allow(deprecated, reason = "released suites may still scale their seeds down")]
        Err(_) => super::scaled(100) >= 100,
    }
}

/// All of `seeds` in the [long tier](is_long_tier), and otherwise the first two.
#[must_use]
pub fn tier_seeds(seeds: Range<u64>) -> Range<u64> {
    if is_long_tier() {
        return seeds;
    }
    seeds.start..seeds.end.min(seeds.start.saturating_add(QUICK_SEED_COUNT))
}
