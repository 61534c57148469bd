//! The tests of Multi-Paxos, in one binary because their shared code dominates compile time.

mod agreed;
mod behind;
mod cancelled;
mod checkpoints;
mod cluster;
mod connectivity;
mod contract;
mod cost;
mod heartbeats;
mod limits;
mod machines;
mod model;
mod paper;
mod quiescence;
mod readmitted;
mod reconfigure;
mod replaced_disk;
mod restart;
mod scenarios;
mod sessions;
mod simulation;
mod snapshots_received;
mod snapshots_sent;
