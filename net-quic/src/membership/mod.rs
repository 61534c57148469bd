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
//!
//! # Adding a host of many groups
//!
//! ```no_run
//! use consensus_core::{GroupId, NodeId};
//! use net_quic::{ClusterCa, ClusterDir, Role, membership::{Change, ChangeOptions}, node::{self, Host}};
//! use std::{error::Error, net::SocketAddr, path::Path};
//!
//! const NEW: NodeId = NodeId(4);
//!
//! /// Once, on the machine that has `ca.key`.
//! fn issue(dir: &Path) -> Result<(), Box<dyn Error>> {
//!     let identity = ClusterCa::load(dir)?.issue(Role::Node(NEW))?;
//!     Ok(identity.save(&dir.join("node-4.pem"), &dir.join("node-4.key"))?)
//! }
//!
//! /// On the new machine.
//! async fn start(cluster: &ClusterDir, address: SocketAddr, first_start: bool) -> Result<Host, Box<dyn Error>> {
//!     let mut settings = cluster.host_settings(NEW)?;
//!     if first_start {
//!         node::init(&cluster.data(NEW), settings.cluster, NEW)?;
//!     }
//!     settings.listen = Some(address);
//!     Ok(cluster.start_host(settings).await?)
//! }
//!
//! /// After each replica's first start, which uses `ReplicaSettings::joining`.
//! async fn add(cluster: &ClusterDir, host: &Host, groups: Vec<GroupId>, address: SocketAddr) -> Result<(), Box<dyn Error>> {
//!     let change = Change::AddVoter(net_quic::member(NEW, host.disk(), address));
//!     cluster.operator()?.ensure(&change, &ChangeOptions::default().with_groups(groups)).await?;
//!     Ok(())
//! }
//! ```

mod change;
mod replacement;
mod survey;

pub use change::{Change, ChangeError, ChangeOptions, ChangeOutcome, Obstacle};
pub use replacement::{DiskReplacement, Readmitted, ReplaceError};
pub use survey::{MemberInfo, Membership};
