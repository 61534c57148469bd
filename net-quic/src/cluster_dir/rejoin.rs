//! Brings a member back after the loss of its disk, in one call.

use super::ClusterDir;
use crate::{
    HostAddress, explain,
    membership::{Change, ChangeOptions, DiskReplacement, ReplaceError},
    node::{OfflineDirectory, StartError, check_not_old_copy},
    transport::snapshots::blocking,
};
use consensus_core::{NodeId, runtime::Runnable};

impl ClusterDir {
    /// Replaces the lost or damaged disk of the stopped member `node`, awaits `start`, and returns
    /// its result once the node votes again. Needs the operator's files and a quorum of other nodes.
    ///
    /// `start` starts the node as usual, now and later, whether it has one group, is a host or has
    /// shards. `protocol_options` are the options with which it does so. For a host, `options` must list all
    /// of its groups. Their timeout must allow the node to catch up.
    ///
    /// The old directory is [renamed](OfflineDirectory::archive). If it is intact and the groups
    /// have admitted it, it is kept instead. To replace such a directory, move it away first.
    /// The call fails if the peers take a kept directory for an old copy.
    ///
    /// ```no_run
    /// # use consensus_core::{NodeId, kv::store::KeyValue};
    /// # use net_quic::membership::{ChangeOptions, ReplaceError};
    /// # use raft::Raft;
    /// # async fn run(cluster: net_quic::ClusterDir) -> Result<(), ReplaceError> {
    /// let (id, options) = (NodeId(3), ChangeOptions::default());
    /// let start = cluster.start::<Raft, _>(id, KeyValue::default());
    /// let node = cluster.rejoin::<Raft, _>(id, &Default::default(), &options, start).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ReplaceError`]. A node that has started is dropped. Repeating the call resumes, and keeps
    /// the data that the node has received.
    pub async fn rejoin<A: Runnable<Options: Send>, T>(
        &self,
        node: NodeId,
        protocol_options: &A::Options,
        options: &ChangeOptions<'_>,
        start: impl Future<Output = Result<T, StartError>>,
    ) -> Result<T, ReplaceError> {
        let operator = self.operator()?;
        let replacement = DiskReplacement::prepare(&operator, node, options).await?;
        let (data_dir, groups, protocol_options) =
            (self.data(node), options.target_groups(&operator), protocol_options.clone());
        let verification = blocking(move || {
            let directory = OfflineDirectory::resolve(&data_dir)?;
            let _lock = directory.lock()?;
            let intact_disk =
                directory.verify::<A>(&groups, &protocol_options).unwrap_or_else(|error| {
                    tracing::warn!("replacing the data directory: {}", explain(&error));
                    None
                });
            Ok::<_, ReplaceError>((directory, intact_disk))
        });
        let (directory, intact_disk) = verification.await?;
        let is_kept = intact_disk.is_some_and(|intact_disk| replacement.is_admitted(&intact_disk));
        if !is_kept {
            let configured_address =
                self.contacts.get(&node).or(self.addresses.get(&node)).copied();
            let to_host_address = |address| HostAddress::try_from(address).ok();
            let address =
                configured_address.and_then(to_host_address).or_else(|| replacement.address());
            let address = address.or_else(|| to_host_address(self.joined_address(node)?));
            replacement.readmit(&directory, &address.ok_or(ReplaceError::NoAddress(node))?).await?;
        }
        if let Some(advice) = blocking(move || directory.archive_advice()).await {
            tracing::warn!("{advice}");
        }
        let running_node = start.await?;
        // The groups list an old copy as a voter already, so its promotion would succeed.
        if is_kept {
            let is_accepted = replacement.wait_until_accepted().await;
            let data_dir = self.data(node);
            blocking(move || check_not_old_copy(&data_dir)).await?;
            if !is_accepted {
                return Err(ReplaceError::NotAccepted { node, dir: self.data(node) });
            }
        }
        operator.ensure(&Change::Promote(node), options).await?;
        Ok(running_node)
    }
}
