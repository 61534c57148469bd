//! Reads the surviving nodes of a register protocol, and merges their values.

use super::{
    RecoveryError, find_old_copies,
    seed::SeedData,
    stopped_node::{StoppedNode, read_bootstrap_record},
};
use crate::node::{GROUP_ZERO, check_not_old_copy, other_groups, permanent};
use bytes::Bytes;
use consensus_core::{
    Boot, DecodeError, Members, NodeId, Wire as _,
    contract::{register::RegisterRecovery, replicated_log::History},
    runtime::Runnable,
    storage::{
        Recovered,
        founding::{Founders, Founding},
        wal::RealFileSystem,
    },
};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

/// The newest value of every key on the stopped nodes of a Paxos cluster, read without modifying
/// them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RegisterSurvivors {
    /// At least one.
    pub(super) dirs: Vec<PathBuf>,
    protocol: &'static str,
    records: Vec<Bytes>,
    intact_nodes: BTreeSet<NodeId>,
    quorum: Option<usize>,
    warnings: Vec<String>,
}

impl RegisterSurvivors {
    /// Reads the data directories `dirs`, and blocks meanwhile. `options` are those of the old
    /// cluster; they matter only if no directory records the quorum sizes, as before release 0.1.3.
    ///
    /// A damaged log contributes its values up to the damage, but does not count towards the quorum.
    /// Neither does an [old copy](find_old_copies).
    ///
    /// # Errors
    /// If a node is still running, does not run `A`, or belongs to another cluster.
    pub fn read<A: Runnable + RegisterRecovery>(
        dirs: &[PathBuf],
        options: &A::Options,
    ) -> Result<Self, RecoveryError> {
        // All are locked at once: a quorum proves nothing if one node could accept more meanwhile.
        let open_node = |dir: &PathBuf| Ok((StoppedNode::open(dir)?, read_bootstrap_record(dir)?));
        let nodes: Vec<_> = dirs.iter().map(open_node).collect::<Result<_, RecoveryError>>()?;
        let first_log = &nodes.first().ok_or(RecoveryError::NoGroups)?.0.log;
        let (mut acceptors, mut intact_nodes, mut warnings) =
            (Vec::new(), BTreeSet::new(), Vec::new());
        let old_copies = find_old_copies(dirs);
        for (node, bootstrap_record) in &nodes {
            let log = &node.log;
            if log.cluster != first_log.cluster {
                return Err(RecoveryError::DifferentClusters([
                    first_log.dir.clone(),
                    log.dir.clone(),
                ]));
            }
            acceptors.push(read_acceptor::<A>(node, bootstrap_record)?);
            let evidence = old_copies.get(&log.dir).cloned();
            if let Some(reason) = evidence.or_else(|| possible_loss_reason(node, &nodes)) {
                let dir = log.dir.display();
                warnings.push(format!("{dir} does not count towards the quorum: {reason}"));
            } else {
                intact_nodes.insert(log.node);
            }
        }
        let member_count =
            nodes.iter().find_map(|(_, bootstrap_record)| match &bootstrap_record.founders {
                Founders::Nodes(members) => Some(members.len()),
                Founders::Unknown | Founders::InLog => None,
            });
        let stored_settings: Vec<_> =
            dirs.iter().map(|dir| permanent::read(&RealFileSystem, dir)).collect();
        // Unreadable settings are unknown. Only those that were never stored are assumed.
        let settings = if stored_settings.iter().all(|settings| matches!(settings, Ok(None))) {
            let assumed_settings = A::cluster_settings(options).into_iter();
            let assumed_settings: Vec<_> =
                assumed_settings.map(|(name, value)| (name.to_owned(), value)).collect();
            let assignments: Vec<_> =
                assumed_settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
            warnings.push(format!(
                "no directory records the quorum sizes; assuming {}",
                assignments.join(", ")
            ));
            Some(assumed_settings.into_iter().collect())
        } else {
            stored_settings.into_iter().flatten().flatten().next()
        };
        let records = A::merge(&acceptors).map_err(|key| {
            let reason = format!("the nodes hold different values of key {key:?} under one ballot");
            invalid_records_error(&first_log.dir, reason)
        })?;
        let encode = |record: &A::Record| {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            bytes.into()
        };
        Ok(Self {
            dirs: dirs.to_vec(),
            protocol: A::NAME,
            records: records.iter().map(encode).collect(),
            intact_nodes,
            quorum: member_count
                .zip(settings)
                .and_then(|(member_count, settings)| A::recovery_quorum(member_count, &settings)),
            warnings,
        })
    }

    /// Whether the intact nodes are a phase 1 quorum, so that no acknowledged write is lost.
    #[must_use]
    pub fn is_quorum(&self) -> bool {
        self.quorum.is_some_and(|quorum| self.intact_node_count() >= quorum)
    }

    /// The size of a phase 1 quorum. `None` if the files that determine it are missing or damaged.
    #[must_use]
    pub const fn quorum(&self) -> Option<usize> {
        self.quorum
    }

    /// The number of different nodes that count towards the quorum.
    #[must_use]
    pub fn intact_node_count(&self) -> usize {
        self.intact_nodes.len()
    }

    /// The number of keys that have a value.
    #[must_use]
    pub const fn key_count(&self) -> usize {
        self.records.len()
    }

    /// A line for each directory that does not count, and for each assumption.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    pub(super) fn seed_data<A: Runnable>(&self) -> Result<SeedData, RecoveryError> {
        check_protocol::<A>(&self.dirs[0], self.protocol)?;
        Ok(SeedData {
            group: GROUP_ZERO,
            history: History::default(),
            snapshot: None,
            sessions_max: None,
            register_records: Some(self.records.clone()),
            application: crate::node::stored_application(&self.dirs[0], GROUP_ZERO).ok().flatten(),
        })
    }
}

/// Why `node` may lack values that it has accepted, if there is a reason.
fn possible_loss_reason(
    node: &StoppedNode,
    all_nodes: &[(StoppedNode, Founding)],
) -> Option<String> {
    let log = &node.log;
    if let Some(problem) = &log.problem {
        return Some(problem.to_string());
    }
    if let Err(error) = check_not_old_copy(&log.dir) {
        return Some(crate::explain(&error));
    }
    let mut recorded_disks =
        all_nodes.iter().filter_map(|(_, bootstrap_record)| bootstrap_record.disks.get(&log.node));
    let original_disk = recorded_disks.find(|disk| **disk != log.disk)?;
    Some(format!("node {} had disk {original_disk}", log.node))
}

fn read_acceptor<A: Runnable>(
    node: &StoppedNode,
    bootstrap_record: &Founding,
) -> Result<A, RecoveryError> {
    let (log, dir) = (&node.log, &node.log.dir);
    check_protocol::<A>(dir, bootstrap_record.protocol.as_deref().unwrap_or(A::NAME))?;
    let groups = other_groups(log).map_err(|error| invalid_records_error(dir, error))?;
    if !groups.is_empty() {
        return Err(invalid_records_error(
            dir,
            "it has several groups, and registers are recovered only from single-group nodes",
        ));
    }
    let is_damaged = log.problem.is_some();
    let records = match node.read_records([GROUP_ZERO].into(), is_damaged) {
        // No prefix of the log is intact.
        Err(_) if is_damaged => Vec::new(),
        records => records?.remove(&GROUP_ZERO).unwrap_or_default(),
    };
    let decode = |record: Recovered| Ok((record.lsn, A::Record::decode(record.bytes)?));
    let records: Result<Vec<_>, DecodeError> = records.into_iter().map(decode).collect();
    let records = records.map_err(|error| invalid_records_error(dir, error))?;
    // An acceptor's state depends on neither the members nor the options.
    let members = Members::new([log.node]).map_err(|error| invalid_records_error(dir, error))?;
    let config = A::config(&A::Options::default(), &members, log.node);
    let config = config.map_err(|error| invalid_records_error(dir, error))?;
    A::recover(config, Boot::OFFLINE, records).map_err(|error| invalid_records_error(dir, error))
}

fn check_protocol<A: Runnable>(dir: &Path, stored_protocol: &str) -> Result<(), RecoveryError> {
    match stored_protocol == A::NAME {
        true => Ok(()),
        false => Err(RecoveryError::OtherProtocol {
            dir: dir.to_owned(),
            found: stored_protocol.to_owned(),
            expected: A::NAME,
        }),
    }
}

fn invalid_records_error(dir: &Path, reason: impl ToString) -> RecoveryError {
    RecoveryError::Records { dir: dir.to_owned(), reason: reason.to_string() }
}
