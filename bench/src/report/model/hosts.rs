//! The distances and the load of the machines in a run with `--hosts`.

use serde::{Deserialize, Serialize};

/// What was measured about the machines themselves.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostFigures {
    /// The longest round trip between two nodes before the load, in microseconds, including any
    /// emulated delay. None with one node, or if a node did not report it.
    pub node_round_trip_us: Option<u64>,
    /// The longest round trip from a machine with clients to the node that they call first, before the
    /// load, in microseconds. None if it is unknown, or if the clients ran beside their nodes.
    pub client_round_trip_us: Option<u64>,
    /// Every machine with nodes or clients.
    pub machines: Vec<MachineUsage>,
    /// Whether operations queued between the clients and the nodes, although no CPU was the limit. The
    /// nodes may then be able to do more.
    pub is_client_link_limit: bool,
}

/// The load of one machine within the measurement window.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineUsage {
    /// Its address, or `this machine` for the one on which the command ran.
    pub name: String,
    /// Whether it ran nodes.
    pub has_nodes: bool,
    /// Whether it ran clients.
    pub has_clients: bool,
    /// The share of its CPU time in which it was busy with any process, from 0 to 1. None if its system
    /// does not report that.
    pub cpu_share: Option<f64>,
    /// Whether it was the busiest machine, and saturated.
    pub is_limit: bool,
}
