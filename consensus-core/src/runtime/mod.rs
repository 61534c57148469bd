//! The tokio node: one task steps the protocol, one may run the service, and the disk has a thread of
//! its own. Feature `runtime`.
//!
//! One request's way: [`Handle::call`] queues it (bounded; a full queue answers *busy*), the service
//! turns it into a request, and the pump handles it in a batch with whatever else has come; early
//! messages leave, the records go to the disk, held messages leave when it reports, and events lead
//! the service to an answer. Nothing waits for a batch to fill: a batch is what came while the one
//! before was handled.
//!
//! Every queue is bounded, and what happens at the bound is written at its field of [`Options`].

mod applier;
mod awake;
mod clock;
mod closing;
mod distant;
mod event_count;
mod handle;
mod health;
mod housekeeping;
mod in_process;
mod inbox;
mod members;
mod node;
mod options;
mod outbound;
mod pending_calls;
mod pump;
mod read_back;
mod readiness;
mod replica;
mod reports;
mod shared;
mod shared_disk;
mod snapshots;
mod stats;
mod stretch;
mod timeouts;
mod transport;
mod workers;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod toy;

#[doc(hidden)]
pub use applier::set_aside;
pub use awake::AwakeGroups;
pub use closing::close_aside;
pub use distant::{Distances, distant_cluster};
pub use handle::{Handle, Reply};
pub use in_process::{Peers, cluster, parts};
pub use inbox::{Inbox, Stopped};
pub use members::{ManageError, Management, until_known};
pub use node::{
    Context, NodeError, NodeParts, Runnable, Running, Watch, inbox, start, start_among, start_on,
    start_resting, start_with,
};
pub use options::{Options, Placement};
pub use pump::hand_over_within;
#[doc(hidden)]
pub use read_back::recover;
pub use replica::{Leadership, Leaderships, Progress, Replica, ReplicaWatch};
pub use reports::Reports;
pub use shared::Shared;
pub use shared_disk::{SharedDisk, SharedReports};
pub use snapshots::{SnapshotKeeper, SnapshotReports, Snapshots};
pub use stats::{Counts, Stages, Status};
pub use timeouts::{Leases, TimeoutsError};
pub use transport::Transport;
