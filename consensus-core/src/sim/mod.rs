//! The deterministic simulator: N nodes of any [`Algorithm`](crate::Algorithm) on one thread, in
//! virtual time. One seed decides everything, the rates of faults included. Feature `sim`.
//!
//! [`simulate`] runs one seed and checks the result, and [`simulate_seeds`] runs many as a test. Their
//! [`RunOptions`] add groups, an operator, pressure or an observer; [`run`], [`run_with`] and [`hold`] are
//! shorthands for runs without those. [`MachineTest`] tests an application's own state machine.
//! [`World`] is the simulated cluster.

pub mod bare;
mod chance;
mod compat;
mod disk;
mod faults;
mod groups;
mod guarantees;
mod list_append;
mod machine;
pub mod manual_cluster;
mod may_crash;
pub mod measure;
mod minimise;
mod network;
mod operated;
mod operator;
mod options;
mod phases;
mod process;
mod progress;
mod run;
pub mod scenario;
mod seed_sweep;
mod subject;
pub mod suite;
mod svg;
mod trace;
mod transfers;
mod workload;
mod world;

pub use chance::{Chance, TraceHash};
#[allow(deprecated)]
pub use compat::{
    Climate, Happening, OperatorRun, Weather, by_hand, hold_operated, hold_readmitted,
    hold_with_operator, run_groups, run_groups_with_operator, run_hosted, run_operated,
    run_readmitted, run_watched, run_with_operator,
};
pub use disk::Keep;
pub use faults::KINDS;
pub use list_append::ListAppend;
pub use machine::{MachineTest, run_machine};
pub use may_crash::may_crash;
pub use minimise::{Minimal, minimise, replay};
pub use network::NetworkConfig;
pub use operator::Operated;
pub use options::{OperatorTasks, RunOptions, RunReport, simulate};
#[doc(hidden)]
pub use progress::simulate_nodes;
pub use run::{Outcome, Settings, run, run_with};
pub use seed_sweep::{first_violation, hold, repeats, simulate_seeds};
pub use trace::{TraceEvent, What, name, node};
pub use transfers::Transfers;
pub use workload::{KeyValue, Workload};
pub use world::{Counts, DriverBug, Step, Watch, World, WorldConfig};
