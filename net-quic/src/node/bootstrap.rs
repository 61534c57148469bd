//! Bootstrap happens once: blank disks never form a new, empty group beside an existing one.
//!
//! An initial member on a blank disk cannot tell a first start from a start after its disk was
//! lost. Asking a majority does not help, because two blank disks of three are a majority. So its
//! replica receives no messages until *every* other initial member has confirmed that it has
//! durably recorded this disk as the node's first.
//!
//! Any node that has taken part was therefore recorded by all the others. As long as one of their
//! disks survives, a later blank disk of that node is never confirmed: the survivor either is down
//! or has the earlier disk on record.
//!
//! A replica does not wait if the operator has named the disks of all other initial members, as
//! `ClusterDir` and `found` do. Such a replica rejects a blank peer by itself. Nor does a replica
//! wait that joins a group, or whose disk the group's membership lists: the log admits those.
//!
//! The file `bootstrap` in the data directory says that the log was blank when this release first
//! opened it, and lists the confirmations. The log cannot serve as that mark, because a protocol
//! may write records before it has received a message.
//!
//! ```text
//! named 1        nodes whose disks the operator has named
//! confirmed 2 3  nodes that have recorded this disk as the node's first
//! groups 9       groups that were created with this disk or have readmitted it, if it is not the first
//! grown 0        only if any: groups in which this node has been outgrown (`transport::growth`)
//! ```

use super::{
    StartError,
    directory::{DataDirectory, replace_file},
};
use crate::{
    Endpoint,
    transport::{
        bootstrap::{Bootstrap, Confirmation, DiskQuery, Hold},
        growth::NotServingReason,
        snapshots::blocking,
    },
};
use consensus_core::{GroupId, NodeId, platform::NodeBug, storage::wal::OpenError};
use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    str::FromStr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

const FILE_NAME: &str = "bootstrap";
const TEMP_FILE_NAME: &str = "bootstrap.new";
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The pause between rounds of queries doubles from the first value to the second. A new connection
/// starts a round immediately.
const QUERY_BACKOFF_MIN: Duration = Duration::from_millis(2);
const QUERY_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Nodes that are started together meet well within this time, and log nothing.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// A replica that only lags has usually caught up after this time, so that nothing is recorded.
const OUTGROWN_AFTER: Duration = Duration::from_secs(2);

/// The content of the file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct BootstrapRecord {
    with_named_disks: BTreeSet<NodeId>,
    confirmed_by: BTreeSet<NodeId>,
    groups: BTreeSet<GroupId>,
    grown_groups: BTreeSet<GroupId>,
}

impl BootstrapRecord {
    /// The initial members in `other_members` whose confirmation a replica of `group` still needs.
    fn unconfirmed_members(
        &self,
        group: GroupId,
        other_members: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        // Named disks count only all together: two blank nodes that name only the survivor's disk
        // would confirm each other.
        if other_members.is_subset(&self.with_named_disks) || self.groups.contains(&group) {
            return BTreeSet::new();
        }
        other_members - &self.confirmed_by
    }

    fn to_text(&self) -> String {
        let format_nodes = |nodes: &BTreeSet<NodeId>| -> String {
            nodes.iter().map(|node| format!(" {}", node.0)).collect()
        };
        let format_groups = |groups: &BTreeSet<GroupId>| -> String {
            groups.iter().map(|group| format!(" {}", group.0)).collect()
        };
        let (named_nodes, confirming_nodes) =
            (format_nodes(&self.with_named_disks), format_nodes(&self.confirmed_by));
        let grown_groups = match self.grown_groups.is_empty() {
            true => String::new(),
            false => format!("grown{}\n", format_groups(&self.grown_groups)),
        };
        let groups = format_groups(&self.groups);
        format!("named{named_nodes}\nconfirmed{confirming_nodes}\ngroups{groups}\n{grown_groups}")
    }

    fn parse(text: &str) -> Option<Self> {
        fn parse_id_list<N: FromStr, T: Ord>(
            line: &str,
            key: &str,
            make_id: fn(N) -> T,
        ) -> Option<BTreeSet<T>> {
            let words = line.strip_prefix(key)?.split_whitespace();
            words.map(|word| word.parse().ok().map(make_id)).collect()
        }
        let mut lines = text.strip_suffix('\n')?.lines();
        Some(Self {
            with_named_disks: parse_id_list(lines.next()?, "named", NodeId)?,
            confirmed_by: parse_id_list(lines.next()?, "confirmed", NodeId)?,
            groups: parse_id_list(lines.next()?, "groups", GroupId)?,
            grown_groups: parse_id_list(lines.next().unwrap_or("grown"), "grown", GroupId)?,
        })
    }

    fn read(directory: &DataDirectory) -> Result<Option<Self>, StartError> {
        let bytes = match directory.files.read(&directory.dir.join(FILE_NAME), FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read_result => read_result.map_err(map_io_error("read", directory))?,
        };
        let record = str::from_utf8(&bytes).ok().and_then(Self::parse);
        let message = "it is damaged. Replace its content with the three lines `named`, `confirmed` \
                       and `groups`; the node then waits once for all other initial members";
        let damage_error =
            || map_io_error("read", directory)(io::Error::new(ErrorKind::InvalidData, message));
        record.map(Some).ok_or_else(damage_error)
    }

    fn write(&self, directory: &DataDirectory) -> Result<(), StartError> {
        let text = self.to_text();
        let result = replace_file(
            &*directory.files,
            &directory.dir,
            (FILE_NAME, TEMP_FILE_NAME),
            text.as_bytes(),
        );
        result.map_err(map_io_error("write", directory))
    }
}

fn map_io_error(
    operation: &'static str,
    directory: &DataDirectory,
) -> impl FnOnce(io::Error) -> StartError {
    let file = directory.dir.join(FILE_NAME);
    move |source| StartError::Log(OpenError::Io { operation, file, source })
}

/// Checks that the file, if any, is intact.
pub(super) fn verify(directory: &DataDirectory) -> Result<(), StartError> {
    BootstrapRecord::read(directory).map(drop)
}

/// Records that the operator has named the disks of these nodes, if the directory awaits bootstrap.
pub(super) fn record_named_disks(
    directory: &DataDirectory,
    nodes: impl Iterator<Item = NodeId>,
) -> Result<(), StartError> {
    let Some(previous_record) = BootstrapRecord::read(directory)? else {
        return Ok(());
    };
    let mut record = previous_record.clone();
    record.with_named_disks.extend(nodes);
    match record == previous_record {
        true => Ok(()),
        false => record.write(directory),
    }
}

/// The confirmations of one data directory, which the replicas of a host share.
pub(super) struct Confirmations {
    directory: DataDirectory,
    /// The durable content of the file.
    stored: Mutex<BootstrapRecord>,
    /// Nodes that have confirmed the first disk since the start. The lock also lets only one replica
    /// at a time ask or write, so that one reply and one write serve a thousand groups.
    confirming_nodes: tokio::sync::Mutex<BTreeSet<NodeId>>,
}

impl Confirmations {
    /// Reads the file, or creates it if the log `is_blank`. Must be called before the node learns
    /// any disk from a peer: until then the known disks are those that the operator has named.
    ///
    /// Returns None if no replica has to wait. Blocks on the disk.
    pub(super) fn open(
        directory: &DataDirectory,
        is_blank: bool,
        named_nodes: BTreeSet<NodeId>,
    ) -> Result<Option<Arc<Self>>, StartError> {
        let record = match BootstrapRecord::read(directory)? {
            Some(record) => record,
            None if !is_blank => return Ok(None),
            None => {
                let record =
                    BootstrapRecord { with_named_disks: named_nodes, ..BootstrapRecord::default() };
                record.write(directory)?;
                record
            }
        };
        Ok(Some(Arc::new(Self {
            directory: directory.clone(),
            confirming_nodes: record.confirmed_by.clone().into(),
            stored: Mutex::new(record),
        })))
    }

    fn stored(&self) -> MutexGuard<'_, BootstrapRecord> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes `record` unless it is already stored. The caller holds the lock of `confirming_nodes`.
    async fn store_if_changed(
        self: &Arc<Self>,
        record: BootstrapRecord,
        write_permits: &Arc<Semaphore>,
    ) -> Result<(), StartError> {
        if record == *self.stored() {
            return Ok(());
        }
        let (confirmations, write_permits) = (Arc::clone(self), Arc::clone(write_permits));
        blocking(move || {
            // After the endpoint has shut down, another node may own the directory.
            let _permit = write_permits.try_acquire().map_err(io::Error::other)?;
            // Write before updating `stored`: a replica that finds its confirmations there does not
            // wait, so they must be durable by then.
            record.write(&confirmations.directory)?;
            *confirmations.stored() = record;
            Ok(())
        })
        .await
    }

    /// Logs the groups that have outgrown this `node`, and remembers them across restarts, when the
    /// later members may be down.
    pub(super) fn track_growth(self: &Arc<Self>, endpoint: &Endpoint, node: NodeId) {
        let (this, bootstrap) = (Arc::clone(self), Arc::clone(endpoint.bootstrap()));
        let write_permits = endpoint.directory_write_permits();
        for group in &self.stored().grown_groups {
            bootstrap.growth.insert(*group);
        }
        endpoint.spawn(async move {
            let mut has_warned = false;
            loop {
                bootstrap.growth.observed.notified().await;
                sleep(OUTGROWN_AFTER).await;
                let mut grown_groups = bootstrap.growth.grown_groups();
                grown_groups.retain(|group| {
                    bootstrap.doubt(*group, node) == Some(NotServingReason::Outgrown)
                });
                if let Some(group) = grown_groups.first().filter(|_| !has_warned) {
                    tracing::warn!(group = group.0, "{}", NotServingReason::Outgrown);
                    has_warned = true;
                }
                let _only_writer = this.confirming_nodes.lock().await;
                let mut record = this.stored().clone();
                record.grown_groups.append(&mut grown_groups);
                if this.store_if_changed(record, &write_permits).await.is_err() {
                    // Retry. Meanwhile the evidence is in memory.
                    bootstrap.growth.observed.notify_one();
                }
            }
        });
    }

    /// Holds back the messages of `group` until the initial members in `other_members` confirm this
    /// node's disk. Must be called before the endpoint has a handler for the group.
    pub(super) fn hold_until_confirmed(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        group: GroupId,
        other_members: &BTreeSet<NodeId>,
    ) {
        let awaited_nodes = self.stored().unconfirmed_members(group, other_members);
        if awaited_nodes.is_empty() || NodeBug::BlankDisk.is_planted() {
            return;
        }
        let bootstrap = Arc::clone(endpoint.bootstrap());
        let waiter = ConfirmationWaiter {
            confirmations: Arc::clone(self),
            hold: bootstrap.hold(group, awaited_nodes),
            bootstrap,
            query: endpoint.disk_query(),
            write_permits: endpoint.directory_write_permits(),
            needs_group_entry: false,
        };
        let connection_changes = endpoint.peer_disks();
        endpoint.spawn(waiter.run(connection_changes));
    }
}

/// Collects the confirmations for one replica.
struct ConfirmationWaiter {
    confirmations: Arc<Confirmations>,
    bootstrap: Arc<Bootstrap>,
    hold: Arc<Hold>,
    query: DiskQuery,
    /// Endpoint shutdown waits for holders of a permit.
    write_permits: Arc<Semaphore>,
    /// A node has confirmed the disk for this group only.
    needs_group_entry: bool,
}

impl ConfirmationWaiter {
    async fn run<T>(mut self, mut connection_changes: tokio::sync::watch::Receiver<T>) {
        let (mut backoff, mut warn_at) = (QUERY_BACKOFF_MIN, Some(Instant::now() + WARN_AFTER));
        while self.is_current() {
            self.query_peers().await;
            let awaited_nodes = self.hold.awaited_nodes();
            let wait_reason = match awaited_nodes.is_empty() {
                false => describe_wait(&awaited_nodes),
                // Release the messages only after the write. Otherwise a replica could vote, crash,
                // and then wait again for a member that is down.
                true => match self.store().await {
                    Ok(()) => return self.bootstrap.release(&self.hold),
                    Err(error) => format!("bootstrap cannot complete: {}", crate::explain(&error)),
                },
            };
            if warn_at.take_if(|due_at| *due_at <= Instant::now()).is_some() {
                tracing::warn!(group = self.hold.group.0, "{wait_reason}");
            }
            backoff = match timeout(backoff, connection_changes.changed()).await {
                Ok(Ok(())) => QUERY_BACKOFF_MIN,
                Ok(Err(_)) => return,
                Err(_) => (2 * backoff).min(QUERY_BACKOFF_MAX),
            };
        }
    }

    /// False once the replica has stopped.
    fn is_current(&self) -> bool {
        let current_hold = self.bootstrap.hold_of(self.hold.group);
        // Compare identities, because a restarted replica of this group has a new hold.
        current_hold.is_some_and(|current_hold| Arc::ptr_eq(&current_hold, &self.hold))
    }

    async fn query_peers(&mut self) {
        for node in self.hold.awaited_nodes() {
            let mut confirmed_nodes = self.confirmations.confirming_nodes.lock().await;
            let reply = match confirmed_nodes.contains(&node) {
                true => Some(Confirmation::FirstDisk),
                false => self.query.query(node, self.hold.group).await,
            };
            match reply {
                // The group exists and has decided, so the other nodes need not be asked.
                Some(Confirmation::Admitted) => {
                    self.needs_group_entry = true;
                    let awaited_nodes = self.hold.awaited_nodes().into_iter();
                    return awaited_nodes.for_each(|node| self.hold.record_confirmation(node));
                }
                Some(Confirmation::FirstDisk) => drop(confirmed_nodes.insert(node)),
                Some(Confirmation::GroupDisk) => self.needs_group_entry = true,
                Some(Confirmation::OtherDisk) | None => continue,
            }
            self.hold.record_confirmation(node);
        }
    }

    /// Makes the confirmations durable, so that a restart needs no more than a majority.
    async fn store(&self) -> Result<(), StartError> {
        let confirmed_nodes = self.confirmations.confirming_nodes.lock().await;
        let mut record = self.confirmations.stored().clone();
        record.confirmed_by.extend(confirmed_nodes.iter());
        record.groups.extend(self.needs_group_entry.then_some(self.hold.group));
        self.confirmations.store_if_changed(record, &self.write_permits).await
    }
}

/// Tells an operator why a replica does not serve.
pub(super) fn describe_wait(awaited_nodes: &BTreeSet<NodeId>) -> String {
    let nodes: Vec<_> = awaited_nodes.iter().map(|node| format!("node {node}")).collect();
    format!(
        "this node started on a blank disk, and waits for {} to confirm that disk. For a new \
         cluster, start all initial members. If this node has lost its disk, put that back or, if \
         the group is a replicated log, let it rejoin; if most nodes have, recover the cluster from \
         a surviving node or a backup",
        nodes.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u16]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_replica_waits_for_all_others_unless_all_their_disks_were_named() {
        let awaited_nodes = |named_nodes, confirmed_by, group| {
            let record = BootstrapRecord {
                with_named_disks: nodes(named_nodes),
                confirmed_by: nodes(confirmed_by),
                groups: [GroupId(9)].into(),
                ..BootstrapRecord::default()
            };
            record.unconfirmed_members(GroupId(group), &nodes(&[2, 3]))
        };
        assert_eq!(awaited_nodes(&[], &[], 0), nodes(&[2, 3]));
        assert_eq!(awaited_nodes(&[], &[2, 4], 0), nodes(&[3]));
        assert_eq!(awaited_nodes(&[1, 3], &[2], 0), nodes(&[3]));
        assert_eq!(awaited_nodes(&[2, 3], &[], 0), nodes(&[]));
        assert_eq!(awaited_nodes(&[], &[2, 3], 0), nodes(&[]));
        assert_eq!(awaited_nodes(&[], &[], 9), nodes(&[]));
    }

    #[test]
    fn the_file_is_read_back_and_a_truncated_one_is_rejected() {
        let record = BootstrapRecord {
            with_named_disks: nodes(&[1]),
            confirmed_by: nodes(&[2, 30]),
            groups: [GroupId(90)].into(),
            ..BootstrapRecord::default()
        };
        let text = record.to_text();
        assert_eq!(BootstrapRecord::parse(&text), Some(record));
        for length in 0..text.len() {
            assert_eq!(BootstrapRecord::parse(&text[..length]), None, "{length}");
        }
        let empty_record = BootstrapRecord::parse("named\nconfirmed\ngroups\n");
        assert_eq!(empty_record, Some(BootstrapRecord::default()));
    }
}
