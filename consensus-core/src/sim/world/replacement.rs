//! What an operator does to disks and processes: destroy, replace, hold down, back up and restore.

use super::{World, admission::Identity};
use crate::{
    Algorithm, Boot, DiskId, Index, Input, Invariants, Members, NodeId, Violation,
    admission::OwnDisk,
    contract::replicated_log::{History, Member, Membership},
    fault::FaultKind,
    sim::{
        disk::{File, Keep},
        trace::What,
    },
};
use alloc::{format, string::String, vec::Vec};
use bytes::Bytes;

fn cannot_start(detail: String) -> Violation {
    Violation {
        property: "recovery",
        detail,
    }
}

impl<A: Algorithm> World<A> {
    /// Kills a node permanently, unless it gets [another disk](Self::replace_disk).
    pub(crate) fn destroy(&mut self, place: usize) {
        self.crash(place, None);
        self.nodes[place].disk.damage = Some(FaultKind::Wipe);
        self.note(Some(place), || What::Note("its disk is destroyed".into()));
    }

    /// Kills a node, and keeps it down until it is [released](Self::release).
    pub(crate) fn hold(&mut self, place: usize) {
        self.crash(place, None);
        self.nodes[place].is_held = true;
        self.note(Some(place), || What::Note("it stays down".into()));
    }

    pub(crate) fn release(&mut self, place: usize) -> Result<(), Violation> {
        self.nodes[place].is_held = false;
        self.start(place).map(drop)
    }

    /// Gives a node the empty `disk` and starts it, unless its machine is down.
    ///
    /// `contacts` stand in for the initial members if the node was the only one.
    pub(crate) fn replace_disk(
        &mut self,
        place: usize,
        disk: OwnDisk,
        contacts: &[NodeId],
    ) -> Result<(), Violation> {
        let node = self.nodes[place].id;
        let contacts = contacts.iter().copied().filter(|other| *other != node);
        let others = Members::new(self.founders.others(node)).or_else(|_| Members::new(contacts));
        let others = others.map_err(|error| cannot_start(format!("{error}")))?;
        self.config[place] =
            A::config(self.options_of(place), &others, node).map_err(cannot_start)?;
        let starts = self.erase(place);
        if let Some(identities) = &mut self.identities {
            identities.nodes[place] = Identity::new(disk, self.nodes.len());
        }
        self.invariants.disk_replaced(node);
        self.note(Some(place), || {
            What::Note(format!("it has a new disk: {disk:?}"))
        });
        if starts {
            self.start(place)?;
        }
        self.report_restart(place)
    }

    /// Empties a node's disk. Returns whether its machine is up, so that it may start again.
    fn erase(&mut self, place: usize) -> bool {
        // The machine's faults persist. Groups that share a log keep their LSNs.
        let was_up = self.crash(place, Some(Keep::All));
        let node = &mut self.nodes[place];
        node.disk.erase(self.shares_machines);
        if !self.shares_machines {
            // The boot number was on the disk.
            node.boot = Boot(0);
            if let Some(host) = &mut self.host {
                host.forget(place);
            }
        }
        // Its messages in flight are lost with its connections.
        let flights = self.flights.iter_mut().flatten();
        let of_node = |end: u16| usize::from(end) == place;
        for flight in flights.filter(|flight| of_node(flight.from) || of_node(flight.to)) {
            flight.is_void = true;
        }
        was_up || !self.shares_machines
    }

    /// A host tells its peers when it has restarted one of its replicas.
    fn report_restart(&mut self, place: usize) -> Result<(), Violation> {
        let node = self.nodes[place].id;
        for other in (0..self.nodes.len()).filter(|other| *other != place) {
            if self.shares_machines {
                self.input(other, Input::Unreachable(node))?;
            }
        }
        Ok(())
    }

    /// Asks a node for a snapshot of its current state, as a backup does.
    pub(crate) fn back_up(&mut self, place: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[place];
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        let now = node.clock.read(self.now);
        let (service, outbox) = process.service();
        service.keep_snapshot(now, outbox);
        self.serviced(place);
        self.ready(place)
    }

    /// A snapshot that holds every entry that any node has applied. A restore from it loses nothing
    /// that a client has seen, so the clients' history stays linearizable.
    pub(crate) fn complete_backup(&self) -> Option<&File> {
        let sound = self.nodes.iter().filter(|node| node.disk.damage.is_none());
        let files = sound.flat_map(|node| &node.disk.files);
        let mut files = files.filter(|file| file.manifest.id.is_self_contained());
        files.find(|file| file.manifest.index == self.applied && self.applied > Index::ZERO)
    }

    /// Replaces the group by a new one that `founders` bootstrap from `backup`.
    pub(crate) fn restore(&mut self, mut backup: File, founders: Members) -> Result<(), Violation> {
        let voters = founders.iter().map(|node| Member {
            node,
            disk: DiskId::default(),
            context: Bytes::new(),
        });
        let members = Membership {
            voters: voters.collect(),
            ..Membership::default()
        };
        backup.manifest.epoch = A::own_epoch(backup.manifest.epoch);
        let history = History::of_snapshot(backup.manifest.clone()).founded_by(&members);
        let Some(records) = A::founded_on(&history) else {
            return Ok(());
        };
        let index = backup.manifest.index;
        self.note(None, || {
            What::Note(format!(
                "{founders:?} are restored from a backup at {index}"
            ))
        });
        let mut starting = Vec::new();
        for place in 0..self.nodes.len() {
            let node = self.nodes[place].id;
            let config = A::config(self.options_of(place), &founders, node);
            self.config[place] = config.map_err(cannot_start)?;
            starting.extend(self.erase(place).then_some(place));
            if founders.contains(node) {
                self.nodes[place].disk.seed(records.clone(), backup.clone());
            }
            if !self.shares_machines {
                self.nodes[place].is_held = !founders.contains(node);
            }
        }
        let is_initial: Vec<_> = self.nodes.iter().map(|n| founders.contains(n.id)).collect();
        if let Some(identities) = &mut self.identities {
            identities.bootstrap(&is_initial);
            identities.see(0, index, &members);
        }
        self.invariants = A::Invariants::new(&self.config[0]);
        self.founders = founders;
        starting
            .into_iter()
            .try_for_each(|place| self.start(place).map(drop))
    }
}
