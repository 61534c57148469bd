//! The only source of random numbers in this crate: the operating system, or a simulation's seed.

use consensus_core::platform;
use rand::{SeedableRng as _, TryRng as _, rngs::SysRng};
use rand_pcg::Pcg64;
use std::{cell::RefCell, io};

/// Unpredictable bytes, for IDs and serial numbers.
pub(crate) fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match platform::simulated() {
        Some(process) => process.fill_random(&mut bytes),
        None => SysRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?,
    }
    Ok(bytes)
}

/// A generator for jitter and temporary names, where a predictable value does no harm.
pub(crate) fn generator() -> Pcg64 {
    thread_local! {
        /// An overloaded client needs jitter for every rejected call, and a system call costs too much.
        static SEEDS: RefCell<Pcg64> = RefCell::new(independent_generator());
    }
    match platform::simulated() {
        Some(_) => independent_generator(),
        None => SEEDS.with_borrow_mut(Pcg64::from_rng),
    }
}

fn independent_generator() -> Pcg64 {
    Pcg64::from_seed(bytes().unwrap_or_default())
}
