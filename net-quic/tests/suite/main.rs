//! The transport's integration tests. They are one program, because their shared code dominates the
//! compile time.

mod addresses;
mod applications;
mod checkpoints;
mod checksums;
mod client_connections;
mod clients;
mod cluster;
mod cluster_dir;
mod cluster_settings;
mod damaged_snapshot;
mod exchange;
mod existing_data;
mod failover;
mod files;
mod frames;
mod groups;
mod hostile;
mod identity;
mod joining;
mod links;
mod members;
mod old_copies;
mod old_reads;
mod own_authority;
mod pem;
mod procedures;
mod restart;
mod rotation;
mod session_limit;
mod sessions;
mod silent_nodes;
mod simulation;
mod typed;
mod verification;
