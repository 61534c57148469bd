//! Many groups on the same nodes: real hosts on loopback, with Raft.
#![allow(clippy::unwrap_used)]

mod backups;
mod disk;
mod example;
mod full_disk;
pub(crate) mod hosts;
mod idle_neighbor;
mod isolation;
mod latency;
mod leader_task;
mod monitoring;
mod newcomers;
mod reach;
mod removal;
mod scale;
mod sessions;
mod single_group;
mod starts;
mod stopped;
mod upgrade;

use crate::cluster::WAIT_LIMIT;
