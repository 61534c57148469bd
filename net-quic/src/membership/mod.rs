//! The operator's procedures: add, promote, move or remove a member, and replace its disk.
//!
//! They work alike for one group, for the groups of hosts and for shards. Each can be repeated after
//! an error or an interruption, and succeeds if its goal has already been reached.
//!
//! | to | call |
//! |---|---|
//! | add, promote, move or remove a member | [`Client::ensure`](crate::Client::ensure) |
//! | start a new single-group node and add it | [`ClusterDir::join`](crate::ClusterDir::join) |
//! | replace a lost or damaged disk | [`ClusterDir::rejoin`](crate::ClusterDir::rejoin), or [`DiskReplacement`] for your own directories |
//!
//! ```no_run
//! # async fn run(cluster: net_quic::ClusterDir) -> Result<(), Box<dyn std::error::Error>> {
//! use consensus_core::{GroupId, NodeId};
//! use net_quic::membership::{Change, ChangeOptions};
//!
//! let options = ChangeOptions::default().with_groups((1..=8).map(GroupId));
//! cluster.operator()?.ensure(&Change::Remove(NodeId(2)), &options).await?;
//! # Ok(())
//! # }
//! ```

mod change;
mod replacement;
mod survey;

pub use change::{Change, ChangeError, ChangeOptions, ChangeOutcome, Obstacle};
pub use replacement::{DiskReplacement, Readmitted, ReplaceError};
pub use survey::{MemberInfo, Membership};
