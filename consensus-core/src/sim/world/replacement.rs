//! Operator actions on disks and processes: destroy, replace, hold down, back up and restore.

use super::{AnyWorld, Environment, admission::Identity};
use crate::{
    Boot, DiskId, Index, Members, NodeId, Violation,
    admission::OwnDisk,
    contract::replicated_log::{History, Member, Membership},
    fault::FaultKind,
    sim::{
        disk::{Keep, SnapshotFile},
        trace::What,
    },
};
use alloc::{format, string::String, vec::Vec};
use bytes::Bytes;

fn start_failure(detail: String) -> Violation {
    Violation { property: "recovery", detail }
}

impl dyn AnyWorld + '_ {
    /// Kills a node permanently, unless it gets [another disk](Self::replace_disk).
    pub(crate) fn destroy(&mut self, node_index: usize) {
        self.crash(node_index, None);
        self.nodes[node_index].disk.damage = Some(FaultKind::Wipe);
        self.trace_event(Some(node_index), || What::Note("its disk is destroyed".into()));
    }

    /// Kills a node, and keeps it down until it is [released](Self::release).
    pub(crate) fn hold_down(&mut self, node_index: usize) {
        self.crash(node_index, None);
        self.nodes[node_index].is_held_down = true;
        self.trace_event(Some(node_index), || What::Note("it stays down".into()));
    }

    pub(crate) fn release(&mut self, node_index: usize) -> Result<(), Violation> {
        self.nodes[node_index].is_held_down = false;
        self.start(node_index).map(drop)
    }

    /// Gives a node the empty `disk` and starts it, unless its machine is down.
    ///
    /// `contacts` stand in for the initial members if the node was the only one.
    pub(crate) fn replace_disk(
        &mut self,
        node_index: usize,
        disk: OwnDisk,
        contacts: &[NodeId],
    ) -> Result<(), Violation> {
        let node = self.nodes[node_index].id;
        let contacts = contacts.iter().copied().filter(|other| *other != node);
        let other_members =
            Members::new(self.initial_members.others(node)).or_else(|_| Members::new(contacts));
        let other_members = other_members.map_err(|error| start_failure(format!("{error}")))?;
        self.configure(node_index, &other_members).map_err(start_failure)?;
        let should_start = self.erase_disk(node_index);
        let node_count = self.nodes.len();
        if let Some(identities) = &mut self.identities {
            identities.nodes[node_index] = Identity::new(disk, node_count);
        }
        self.report_disk_replaced(node);
        self.trace_event(Some(node_index), || What::Note(format!("it has a new disk: {disk:?}")));
        if should_start {
            self.start(node_index)?;
        }
        self.report_restart(node_index)
    }

    /// Empties a node's disk. Returns whether its machine is up, so that it may start again.
    fn erase_disk(&mut self, node_index: usize) -> bool {
        // The machine's faults persist. Groups that share a log keep their LSNs.
        let was_up = self.crash(node_index, Some(Keep::All));
        let env: &mut Environment = self;
        let node = &mut env.nodes[node_index];
        node.disk.erase(env.shares_machines);
        if !env.shares_machines {
            // The boot number was on the disk.
            node.boot = Boot(0);
            if let Some(probes) = &mut env.liveness_probes {
                probes.forget_incarnation(node_index);
            }
        }
        self.forget_disk(node_index);
        was_up || !self.shares_machines
    }

    /// A host tells its peers when it has restarted one of its replicas.
    fn report_restart(&mut self, node_index: usize) -> Result<(), Violation> {
        let node = self.nodes[node_index].id;
        for peer_index in (0..self.nodes.len()).filter(|peer_index| *peer_index != node_index) {
            if self.shares_machines {
                self.report_unreachable(peer_index, node)?;
            }
        }
        Ok(())
    }

    /// A snapshot that holds every entry that any node has applied. A restore from it loses nothing
    /// that a client has seen, so the clients' history stays linearizable.
    pub(crate) fn find_complete_backup(&self) -> Option<&SnapshotFile> {
        let intact_nodes = self.nodes.iter().filter(|node| node.disk.damage.is_none());
        let files = intact_nodes.flat_map(|node| &node.disk.snapshots);
        let mut files = files.filter(|file| file.manifest.id.is_self_contained());
        files.find(|file| {
            file.manifest.index == self.highest_applied_index
                && self.highest_applied_index > Index::ZERO
        })
    }

    /// Replaces the group by a new one that `initial_members` bootstrap from `backup`.
    pub(crate) fn restore(
        &mut self,
        mut backup: SnapshotFile,
        initial_members: Members,
    ) -> Result<(), Violation> {
        let voters = initial_members.iter().map(|node| Member {
            node,
            disk: DiskId::default(),
            context: Bytes::new(),
        });
        let membership = Membership { voters: voters.collect(), ..Membership::default() };
        backup.manifest.epoch = self.own_epoch(backup.manifest.epoch);
        let history = History::of_snapshot(backup.manifest.clone()).founded_by(&membership);
        if !self.can_restore(&history) {
            return Ok(());
        }
        let backup_index = backup.manifest.index;
        self.trace_event(None, || {
            What::Note(format!("{initial_members:?} are restored from a backup at {backup_index}"))
        });
        let mut nodes_to_start = Vec::new();
        for node_index in 0..self.nodes.len() {
            let node = self.nodes[node_index].id;
            self.configure(node_index, &initial_members).map_err(start_failure)?;
            nodes_to_start.extend(self.erase_disk(node_index).then_some(node_index));
            if initial_members.contains(node) {
                self.write_restored(node_index, &history);
                self.nodes[node_index].disk.finish_restore(backup.clone());
            }
            if !self.shares_machines {
                self.nodes[node_index].is_held_down = !initial_members.contains(node);
            }
        }
        let is_initial_by_node: Vec<_> =
            self.nodes.iter().map(|n| initial_members.contains(n.id)).collect();
        if let Some(identities) = &mut self.identities {
            identities.bootstrap(&is_initial_by_node);
            identities.record_membership(0, backup_index, &membership);
        }
        self.reset_invariants();
        self.initial_members = initial_members;
        nodes_to_start.into_iter().try_for_each(|node_index| self.start(node_index).map(drop))
    }
}
