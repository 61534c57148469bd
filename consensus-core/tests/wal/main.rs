//! Tests of the write-ahead log: crashes, full disks, failing calls and damaged files.
#![allow(clippy::unwrap_used)]

mod again;
mod busy;
mod direct;
mod every_error;
mod exhaustive;
mod faults;
mod faulty_disk;
mod full_starts;
#[cfg(feature = "check")]
mod fuzz;
mod mistaken;
mod other_systems;
mod read_back;
mod real_files;
mod reclaim;
mod simulated;
mod snapshots;
mod support;
