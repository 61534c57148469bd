//! Operation of clusters of real processes: backup, restore, recovery after most nodes are lost, members,
//! monitoring, settings that change, preferred leaders, shards, upgrade, nodes and transactions of a service.
#![allow(clippy::unwrap_used)]

mod added_nodes;
mod algorithms;
mod backup;
mod certificates;
mod checksum;
mod cluster;
mod groups;
mod kubernetes;
mod large;
mod leaders;
mod logging;
mod lost_disks;
mod members;
mod misconfigured;
mod monitor;
mod node_files;
mod old_copy;
mod options;
mod other_application;
mod permanent_settings;
mod program;
mod readmitted;
mod recover;
mod reload;
mod restarts;
mod rolling_upgrade;
mod service;
mod settings;
mod shards;
mod signals;
mod systemd;
mod transactions;

use program::program;
