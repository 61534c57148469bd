//! The deterministic simulator: N nodes of any [`Algorithm`](crate::Algorithm) on one thread, in
//! virtual time. One seed decides everything, the rates of faults included. Feature `sim`.
//!
//! [`run`] runs one seed with its two phases and checks the result. [`World`] is the cluster that it runs.
//! [`run_machine`] tests an application's own state machine, and [`run_groups`] several groups on the same machines.
//! [`run_with_operator`] changes members and replaces disks during a run.

pub mod bare;
mod chance;
mod disk;
mod faults;
mod groups;
mod list_append;
mod machine;
pub mod manual_cluster;
mod many;
mod may_crash;
pub mod measure;
mod minimise;
mod network;
mod operated;
mod operator;
mod phases;
mod process;
mod run;
pub mod scenario;
mod subject;
mod svg;
mod trace;
mod transfers;
mod workload;
mod world;

pub use chance::{Chance, TraceHash};
pub use disk::Keep;
pub use faults::KINDS;
pub use groups::run_groups;
pub use list_append::ListAppend;
pub use machine::{MachineTest, run_machine};
pub use many::{
    first_violation, hold, hold_operated, hold_readmitted, hold_with_operator, repeats,
};
pub use may_crash::may_crash;
pub use minimise::{Minimal, minimise, replay};
pub use network::NetworkConfig;
pub use operated::{
    OperatorRun, run_groups_with_operator, run_operated, run_readmitted, run_with_operator,
};
pub use operator::Operated;
pub use run::{Outcome, Settings, run, run_hosted, run_watched, run_with};
pub use trace::{TraceEvent, What, name, node};
pub use transfers::Transfers;
pub use workload::{KeyValue, Workload};
pub use world::{Counts, DriverBug, Step, Watch, World, WorldConfig};

/// The former name of [`WorldConfig`].
#[deprecated(note = "it is called `WorldConfig`")]
pub type Climate = WorldConfig;

/// The former name of [`NetworkConfig`].
#[deprecated(note = "it is called `NetworkConfig`")]
pub type Weather = NetworkConfig;

/// The former name of [`TraceEvent`].
#[deprecated(note = "it is called `TraceEvent`")]
pub type Happening = TraceEvent;

/// The former name of [`manual_cluster`].
#[deprecated(note = "it is called `manual_cluster`")]
pub mod by_hand {
    pub use super::manual_cluster::*;
}
