//! The situations that seeds must reach. A line of code can run in every seed, although no seed
//! reaches the history in which it is wrong.

use super::{RunStats, cluster::Cluster};
use consensus_core::{Algorithm as _, Contract};
use raft::Raft;
use std::collections::BTreeMap;

/// The clusters in which a situation can occur.
#[derive(Clone, Copy)]
enum Scope {
    All,
    /// Replicated logs and shards.
    Replicated,
    /// Replicated logs, alone or on hosts.
    Logs,
    SingleLog,
    SingleRaft,
    Hosts,
    Shards,
}

use Scope::*;

/// Each name is that of a procedure, of a check, or an argument of [`Cluster::record_situation`].
const SITUATIONS: &[(&str, Scope)] = &[
    ("one initial member", All),
    ("two initial members", All),
    ("unnamed disks", All),
    ("limited bandwidth", All),
    ("calm phase", All),
    ("old_copy_stops", All),
    ("clone_stops", All),
    ("room_for_compaction", All),
    ("starts_on_a_full_disk", All),
    ("ways_out_of_a_full_disk", All),
    ("rejoin", Replicated),
    ("blank disk started", Replicated),
    ("damage a running node", Replicated),
    ("two lost disks", Replicated),
    ("ClusterDir::rejoin", Replicated),
    ("start without joins", Replicated),
    ("admitted_disk_kept", Replicated),
    ("majority_serves", Replicated),
    ("backup_restores", Replicated),
    (DEEP_HISTORY, Logs),
    ("unready_while_behind", Logs),
    ("unready_with_hung_disk", Logs),
    ("add", Logs),
    ("remove", Logs),
    ("move", Logs),
    ("no initial member left", Logs),
    ("snapshot received", Logs),
    ("lagging make_durable", Logs),
    ("default snapshot growth", Logs),
    ("bootstraps_once", Logs),
    ("learner_never_leads", Logs),
    ("leader_task_follows_leader", Logs),
    ("large_values_intact", Logs),
    ("equal_checksums", Logs),
    ("restored_cluster_keeps_writes", Logs),
    ("recover from a minority", Logs),
    ("recover with a state", Logs),
    ("started by the server", SingleLog),
    ("members --add", SingleLog),
    ("ClusterDir::join", SingleRaft),
    ("replace a replica", Hosts),
    ("stop a group", Hosts),
    ("shards read without each node", Shards),
];

const DEEP_HISTORY: &str = "1000 operations and 5 membership procedures";
pub(super) const DEEP_HISTORY_OPERATIONS: u64 = 1000;
pub(super) const DEEP_HISTORY_PROCEDURES: u64 = 5;

impl RunStats {
    pub(super) fn membership_procedure_count(&self) -> u64 {
        let procedure_names = ["add", "remove", "move", "rejoin", "replace a replica"].iter();
        procedure_names.filter_map(|name| self.procedures.get(name)).sum()
    }

    /// Whether this run has reached each situation that its kind of cluster can reach.
    pub(super) fn situations(&self) -> BTreeMap<&'static str, bool> {
        let is_reached = |name| match name {
            DEEP_HISTORY => {
                self.operations >= DEEP_HISTORY_OPERATIONS
                    && self.membership_procedure_count() >= DEEP_HISTORY_PROCEDURES
            }
            _ => {
                self.reached_situations.contains(name)
                    || self.procedures.contains_key(name)
                    || self.checks.get(name) > Some(&0)
            }
        };
        self.reachable_situations.iter().map(|name| (*name, is_reached(*name))).collect()
    }
}

impl Cluster {
    pub(super) fn record_situation(&self, situation: &'static str) {
        self.run_stats.borrow_mut().reached_situations.insert(situation);
    }

    pub(super) fn reachable_situations(&self) -> Vec<&'static str> {
        let is_log = self.launcher.contract() == Contract::ReplicatedLog;
        let applies = |scope| match scope {
            All => true,
            Replicated => self.has_logs(),
            Logs => is_log,
            SingleLog => is_log && self.hosted_groups.is_none(),
            SingleRaft => self.launcher.name() == Raft::NAME && self.hosted_groups.is_none(),
            Hosts => self.groups().len() > 1,
            Shards => self.shards.is_some(),
        };
        let reachable_situations = SITUATIONS.iter().filter(|(_, scope)| applies(*scope));
        reachable_situations.map(|(name, _)| *name).collect()
    }
}
