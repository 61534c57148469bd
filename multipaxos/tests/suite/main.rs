//! The tests of Multi-Paxos, in one binary because their shared code dominates compile time.

mod cancelled;
mod catch_up;
mod checkpoints;
mod cluster;
mod connectivity;
mod contract;
mod cost;
mod heartbeats;
mod lagging_voter;
mod limits;
mod machines;
mod mismatched_settings;
mod model;
mod paper;
mod promises;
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
