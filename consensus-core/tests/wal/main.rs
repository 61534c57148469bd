//! Tests of the write-ahead log: crashes, full disks, failing calls and damaged files.
#![allow(clippy::unwrap_used)]

mod appends_during_sync;
mod damaged_files;
mod direct;
mod every_error;
mod exhaustive;
mod faults;
mod faulty_disk;
mod full_disk_startup;
#[cfg(feature = "check")]
mod fuzz;
mod other_systems;
mod read_back;
mod real_files;
mod reclaim;
mod repeated_crashes;
mod simulated;
mod snapshots;
mod support;
