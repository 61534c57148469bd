//! Raft on real nodes: sockets, certificates, disks.
#![allow(clippy::unwrap_used)]

mod certificates;
mod clock;
mod group;
mod join;
mod log_memory;
mod reads;
mod recovery;
mod snapshots;
mod status;
