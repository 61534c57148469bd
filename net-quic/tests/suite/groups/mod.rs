//! Many groups on the same nodes: real hosts on loopback, with Raft.
#![allow(clippy::unwrap_used)]

mod alone;
mod backups;
mod disk;
mod example;
mod full_disk;
pub(crate) mod hosts;
mod isolation;
mod latency;
mod leader_task;
mod monitoring;
mod newcomers;
mod quiet;
mod reach;
mod removal;
mod scale;
mod sessions;
mod sharing;
mod starts;
mod stopped;
mod upgrade;
