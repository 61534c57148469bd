//! The deterministic simulator: N nodes of any [`Algorithm`](crate::Algorithm) on one thread, in
//! virtual time. One seed decides everything, the rates of faults included. Feature `sim`.
//!
//! [`simulate`] runs one seed and checks the result, and [`simulate_seeds`] runs many as a test. Their
//! [`RunOptions`] add groups, an operator, pressure or an observer; [`run`], [`run_with`] and [`hold`] are
//! shorthands for runs without those. [`MachineTest`] tests an application's own state machine.
//! [`World`] is the simulated cluster.
//!
//! # Contracts
//!
//! With the built-in services, the simulator checks these properties in addition to the algorithm's
//! own [`Invariants`](crate::Invariants):
//!
//! | property | `replicated_log` | `register` | `atomic_commit` |
//! |---|---|---|---|
//! | `contract_agreement` | one entry per index | one value per version | one outcome for the client and all prepared participants |
//! | `contract_validity` | a command commits at most once per proposal | a chosen value was proposed | a commit has every participant's consent |
//! | `contract_freshness` | a read covers all earlier commits | a read returns no superseded version | |
//!
//! # What seeds do not show
//!
//! | not simulated | except |
//! |---|---|
//! | a crash inside `apply` or `restore` | where your code calls `sim::may_crash` |
//! | a state on disk restored from its own node's snapshot | with `MachineTest::with_copies` |
//! | a client retry after a lost response | on replicated logs, or if your `Workload::may_repeat` allows it |
//! | a snapshot that cannot be stored | |
//! | entries that are evicted from memory | in half of the seeds from 10,000 on (`--first-seed`) |
//! | several commands in one batch of a `MachineTest`, which compares states after each | |
//! | a link that stalls in one direction | links that lead away from node 1 |
//! | clock drift above 5 % | |
//! | the passing of time for code that reads a real clock | |

#[doc(hidden)]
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
#[doc(hidden)]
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
