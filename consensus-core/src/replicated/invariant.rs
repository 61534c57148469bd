//! Safety properties of a replicated protocol: those of the group, those of the outer protocol, and
//! two that connect them.
//!
//! | property | says |
//! |---|---|
//! | `one_disk` | all replicas agree on each record of the hosted node |
//! | `leadership_is_proven` | a host never releases non-early output that it produced after a newer incarnation recovered elsewhere |
//!
//! A record of the hosted node is durable as soon as the first replica knows that it is committed.

use super::{
    Config, HOSTED, Hosting, Message, Record, Replicated,
    host::{Host, LogAlgorithm},
    node::{Group, MessageOf, Outer, RecordOf},
    run::Role,
};
use crate::{Algorithm, Boot, Invariants, Lsn, NodeId, Protocol, Violation, sorted::SortedMap};
use alloc::{format, vec::Vec};
use core::marker::PhantomData;

/// The names of all properties: the two above, then the hosted protocol's, then the group's.
pub(crate) struct Names<G, P>(PhantomData<(G, P)>);

impl<G: Algorithm, P: Algorithm> Names<G, P> {
    const MAX: usize = 64;
    const OUTER: &'static [&'static str] = <P::Invariants as Invariants<P>>::PROPERTIES;
    const GROUP: &'static [&'static str] = <G::Invariants as Invariants<G>>::PROPERTIES;
    const OWN_PROPERTIES: &'static [&'static str] = &["one_disk", "leadership_is_proven"];
    const ARRAY: [&'static str; 64] = {
        let mut all = [""; 64];
        let mut position = 0;
        let lists = [Self::OWN_PROPERTIES, Self::OUTER, Self::GROUP];
        let mut list = 0;
        while list < lists.len() {
            let mut i = 0;
            while i < lists[list].len() {
                assert!(position < Self::MAX, "more properties than a list holds");
                all[position] = lists[list][i];
                (position, i) = (position + 1, i + 1);
            }
            list += 1;
        }
        all
    };
    pub(crate) const ALL: &'static [&'static str] = {
        let all: &'static [&'static str; 64] = &Self::ARRAY;
        let count = Self::OWN_PROPERTIES.len() + Self::OUTER.len() + Self::GROUP.len();
        all.split_at(count).0
    };
}

/// Checks one group and the node that it hosts. The hosted protocol's own properties are checked by
/// the caller's checker, which also sees the other nodes.
pub(crate) struct HostInvariants<G: Algorithm, P: Algorithm> {
    pub(crate) group: G::Invariants,
    /// The hosted node's ID in its protocol.
    hosted: NodeId,
    disk: SortedMap<Lsn, P::Record>,
    /// For each replica, the last record of the hosted node that has been compared.
    seen: SortedMap<NodeId, Lsn>,
    /// The latest incarnation that has recovered. `allowed` holds the output that older hosts had
    /// produced by then.
    newest: Boot,
    held_batches: SortedMap<NodeId, (Boot, u64)>,
    allowed: SortedMap<NodeId, (Boot, u64)>,
    pub(crate) check_counts: [u64; 2],
}

impl<G: Algorithm, P: Algorithm> Clone for HostInvariants<G, P> {
    fn clone(&self) -> Self {
        Self {
            group: self.group.clone(),
            hosted: self.hosted,
            disk: self.disk.clone(),
            seen: self.seen.clone(),
            newest: self.newest,
            held_batches: self.held_batches.clone(),
            allowed: self.allowed.clone(),
            check_counts: self.check_counts,
        }
    }
}

impl<G: LogAlgorithm, P: Algorithm> HostInvariants<G, P> {
    pub(crate) fn new(group: &G::Config, hosted: NodeId) -> Self {
        Self {
            group: G::Invariants::new(group),
            hosted,
            disk: SortedMap::new(),
            seen: SortedMap::new(),
            newest: Boot(0),
            held_batches: SortedMap::new(),
            allowed: SortedMap::new(),
            check_counts: [0; 2],
        }
    }

    /// As [`Invariants::stepped`], for a replica at `node`.
    pub(crate) fn stepped(
        &mut self,
        node: NodeId,
        host: &Host<G, P>,
        outer: &mut P::Invariants,
    ) -> Result<(), Violation> {
        self.group.stepped(node, host.replica())?;
        for event in &host.recent {
            self.group.told(node, event)?;
        }
        self.one_disk(node, host, outer)?;
        self.leadership(node, host)?;
        if let Some(hosted) = host.hosted_node() {
            outer.stepped(self.hosted, hosted)?;
        }
        Ok(())
    }

    fn one_disk(
        &mut self,
        node: NodeId,
        host: &Host<G, P>,
        outer: &mut P::Invariants,
    ) -> Result<(), Violation> {
        let seen = self.seen.entry(node).or_default();
        if *seen > host.log.last {
            // The replica has restarted or restored a snapshot.
            *seen = Lsn::ZERO;
        }
        let compared = core::mem::replace(seen, host.log.last);
        for (lsn, record) in host.log.records_after(compared) {
            self.check_counts[0] += 1;
            match self.disk.get(&lsn) {
                Some(existing) if *existing == record => {}
                Some(existing) => {
                    return Err(Violation {
                        property: "one_disk",
                        detail: format!(
                            "record {lsn} is {record:?} at node {node} and {existing:?} elsewhere"
                        ),
                    });
                }
                None => {
                    outer.durable(self.hosted, &record)?;
                    self.disk.insert(lsn, record);
                }
            }
        }
        Ok(())
    }

    /// Checks that a host of an older incarnation releases only output produced before the latest
    /// incarnation recovered.
    fn leadership(&mut self, node: NodeId, host: &Host<G, P>) -> Result<(), Violation> {
        let Role::Hosting(hosted) = &host.role else {
            return Ok(());
        };
        if hosted.run > self.newest {
            self.newest = hosted.run;
            self.allowed = core::mem::take(&mut self.held_batches);
        }
        let (said, left) = hosted.held_batches;
        if hosted.run == self.newest {
            self.held_batches.insert(node, (hosted.run, said));
            return Ok(());
        }
        self.check_counts[1] += 1;
        let allowed = match self.allowed.get(&node) {
            Some((run, said)) if *run == hosted.run => *said,
            _ => return Ok(()),
        };
        if left <= allowed {
            return Ok(());
        }
        Err(Violation {
            property: "leadership_is_proven",
            detail: format!(
                "node {node} hosts run {} and has let {left} parcels go, of which it had made {allowed} when run {} recovered",
                hosted.run, self.newest
            ),
        })
    }
}

/// Checks a whole cluster.
pub struct ReplicatedInvariants<H: Hosting> {
    hosts: HostInvariants<Group<H>, Outer<H>>,
    outer: <Outer<H> as Algorithm>::Invariants,
    check_counts: Vec<u64>,
}

impl<H: Hosting> Clone for ReplicatedInvariants<H> {
    fn clone(&self) -> Self {
        Self {
            hosts: self.hosts.clone(),
            outer: self.outer.clone(),
            check_counts: self.check_counts.clone(),
        }
    }
}

impl<H: Hosting> ReplicatedInvariants<H> {
    fn count(&mut self) {
        self.check_counts.clear();
        self.check_counts.extend(self.hosts.check_counts);
        self.check_counts.extend(self.outer.judged());
        self.check_counts.extend(self.hosts.group.judged());
    }
}

impl<H: Hosting> Invariants<Replicated<H>> for ReplicatedInvariants<H> {
    const PROPERTIES: &'static [&'static str] = Names::<Group<H>, Outer<H>>::ALL;

    fn new(config: &Config<H>) -> Self {
        let mut new = Self {
            hosts: HostInvariants::new(&config.group, HOSTED),
            outer: <Outer<H> as Algorithm>::Invariants::new(&config.local),
            check_counts: Vec::new(),
        };
        new.count();
        new
    }

    fn durable(&mut self, node: NodeId, record: &RecordOf<H>) -> Result<(), Violation> {
        match record {
            Record::Group(record) => self.hosts.group.durable(node, record),
            Record::Own(record) => self.outer.durable(node, record),
            // Checked by `one_disk` when the snapshot is restored.
            Record::Snapshot { .. } => Ok(()),
        }
    }

    fn sent(&mut self, node: NodeId, message: &MessageOf<H>) -> Result<(), Violation> {
        match message {
            Message::Group(message) => self.hosts.group.sent(node, message),
            Message::Own(message) | Message::ToHosted(message) => self.outer.sent(node, message),
            Message::FromHosted { message, .. } => self.outer.sent(HOSTED, message),
            Message::Snapshot { .. } | Message::SnapshotWanted { .. } => Ok(()),
        }
    }

    fn told(
        &mut self,
        node: NodeId,
        event: &<Replicated<H> as Protocol>::Event,
    ) -> Result<(), Violation> {
        self.outer.told(node, event)
    }

    fn stepped(&mut self, node: NodeId, state: &Replicated<H>) -> Result<(), Violation> {
        if let Some(host) = state.replica() {
            self.hosts.stepped(node, host, &mut self.outer)?;
        }
        self.outer.stepped(node, &state.local.protocol)?;
        self.count();
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
