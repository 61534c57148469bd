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
pub(crate) struct PropertyNames<G, P>(PhantomData<(G, P)>);

impl<G: Algorithm, P: Algorithm> PropertyNames<G, P> {
    const PROPERTIES_MAX: usize = 64;
    const OUTER_PROPERTIES: &'static [&'static str] = <P::Invariants as Invariants<P>>::PROPERTIES;
    const GROUP_PROPERTIES: &'static [&'static str] = <G::Invariants as Invariants<G>>::PROPERTIES;
    const OWN_PROPERTIES: &'static [&'static str] = &["one_disk", "leadership_is_proven"];
    const PADDED_NAMES: [&'static str; 64] = {
        let mut names = [""; 64];
        let mut position = 0;
        let name_lists = [Self::OWN_PROPERTIES, Self::OUTER_PROPERTIES, Self::GROUP_PROPERTIES];
        let mut list_index = 0;
        while list_index < name_lists.len() {
            let mut i = 0;
            while i < name_lists[list_index].len() {
                assert!(position < Self::PROPERTIES_MAX, "more properties than a list holds");
                names[position] = name_lists[list_index][i];
                (position, i) = (position + 1, i + 1);
            }
            list_index += 1;
        }
        names
    };
    pub(crate) const ALL: &'static [&'static str] = {
        let names: &'static [&'static str; 64] = &Self::PADDED_NAMES;
        let property_count = Self::OWN_PROPERTIES.len()
            + Self::OUTER_PROPERTIES.len()
            + Self::GROUP_PROPERTIES.len();
        names.split_at(property_count).0
    };
}

/// Checks one group and the node that it hosts. The hosted protocol's own properties are checked by
/// the caller's checker, which also sees the other nodes.
pub(crate) struct HostInvariants<G: Algorithm, P: Algorithm> {
    pub(crate) group: G::Invariants,
    /// The hosted node's ID in its protocol.
    hosted_id: NodeId,
    committed_records: SortedMap<Lsn, P::Record>,
    /// For each replica, the last record of the hosted node that has been compared.
    last_compared_lsn: SortedMap<NodeId, Lsn>,
    /// The latest incarnation that has recovered. `allowed_batch_counts` holds the output that older hosts had
    /// produced by then.
    latest_incarnation: Boot,
    produced_batch_counts: SortedMap<NodeId, (Boot, u64)>,
    allowed_batch_counts: SortedMap<NodeId, (Boot, u64)>,
    pub(crate) check_counts: [u64; 2],
}

impl<G: Algorithm, P: Algorithm> Clone for HostInvariants<G, P> {
    fn clone(&self) -> Self {
        Self {
            group: self.group.clone(),
            hosted_id: self.hosted_id,
            committed_records: self.committed_records.clone(),
            last_compared_lsn: self.last_compared_lsn.clone(),
            latest_incarnation: self.latest_incarnation,
            produced_batch_counts: self.produced_batch_counts.clone(),
            allowed_batch_counts: self.allowed_batch_counts.clone(),
            check_counts: self.check_counts,
        }
    }
}

impl<G: LogAlgorithm, P: Algorithm> HostInvariants<G, P> {
    pub(crate) fn new(group_config: &G::Config, hosted_id: NodeId) -> Self {
        Self {
            group: G::Invariants::new(group_config),
            hosted_id,
            committed_records: SortedMap::new(),
            last_compared_lsn: SortedMap::new(),
            latest_incarnation: Boot(0),
            produced_batch_counts: SortedMap::new(),
            allowed_batch_counts: SortedMap::new(),
            check_counts: [0; 2],
        }
    }

    /// As [`Invariants::stepped`], for a replica at `node`.
    pub(crate) fn stepped(
        &mut self,
        node: NodeId,
        host: &Host<G, P>,
        outer_invariants: &mut P::Invariants,
    ) -> Result<(), Violation> {
        self.group.stepped(node, host.replica())?;
        for event in &host.last_batch_events {
            self.group.told(node, event)?;
        }
        self.check_one_disk(node, host, outer_invariants)?;
        self.check_leadership_is_proven(node, host)?;
        if let Some(hosted_node) = host.hosted_node() {
            outer_invariants.stepped(self.hosted_id, hosted_node)?;
        }
        Ok(())
    }

    fn check_one_disk(
        &mut self,
        node: NodeId,
        host: &Host<G, P>,
        outer_invariants: &mut P::Invariants,
    ) -> Result<(), Violation> {
        let last_compared_lsn = self.last_compared_lsn.entry(node).or_default();
        if *last_compared_lsn > host.log.last_lsn {
            // The replica has restarted or restored a snapshot.
            *last_compared_lsn = Lsn::ZERO;
        }
        let previous_compared_lsn = core::mem::replace(last_compared_lsn, host.log.last_lsn);
        for (lsn, record) in host.log.records_after(previous_compared_lsn) {
            self.check_counts[0] += 1;
            match self.committed_records.get(&lsn) {
                Some(existing_record) if *existing_record == record => {}
                Some(existing_record) => {
                    return Err(Violation {
                        property: "one_disk",
                        detail: format!(
                            "record {lsn} is {record:?} at node {node} and {existing_record:?} elsewhere"
                        ),
                    });
                }
                None => {
                    outer_invariants.durable(self.hosted_id, &record)?;
                    self.committed_records.insert(lsn, record);
                }
            }
        }
        Ok(())
    }

    /// Checks that a host of an older incarnation releases only output produced before the latest
    /// incarnation recovered.
    fn check_leadership_is_proven(
        &mut self,
        node: NodeId,
        host: &Host<G, P>,
    ) -> Result<(), Violation> {
        let Role::Hosting(hosted) = &host.role else {
            return Ok(());
        };
        if hosted.incarnation > self.latest_incarnation {
            self.latest_incarnation = hosted.incarnation;
            self.allowed_batch_counts = core::mem::take(&mut self.produced_batch_counts);
        }
        let (produced_batch_count, released_batch_count) = hosted.held_batch_counts;
        if hosted.incarnation == self.latest_incarnation {
            self.produced_batch_counts.insert(node, (hosted.incarnation, produced_batch_count));
            return Ok(());
        }
        self.check_counts[1] += 1;
        let allowed_batch_count = match self.allowed_batch_counts.get(&node) {
            Some((incarnation, produced_batch_count)) if *incarnation == hosted.incarnation => {
                *produced_batch_count
            }
            _ => return Ok(()),
        };
        if released_batch_count <= allowed_batch_count {
            return Ok(());
        }
        Err(Violation {
            property: "leadership_is_proven",
            detail: format!(
                "node {node} hosts run {} and has let {released_batch_count} parcels go, of which it had made {allowed_batch_count} when run {} recovered",
                hosted.incarnation, self.latest_incarnation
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
    fn update_check_counts(&mut self) {
        self.check_counts.clear();
        self.check_counts.extend(self.hosts.check_counts);
        self.check_counts.extend(self.outer.judged());
        self.check_counts.extend(self.hosts.group.judged());
    }
}

impl<H: Hosting> Invariants<Replicated<H>> for ReplicatedInvariants<H> {
    const PROPERTIES: &'static [&'static str] = PropertyNames::<Group<H>, Outer<H>>::ALL;

    fn new(config: &Config<H>) -> Self {
        let mut invariants = Self {
            hosts: HostInvariants::new(&config.group_config, HOSTED),
            outer: <Outer<H> as Algorithm>::Invariants::new(&config.local_config),
            check_counts: Vec::new(),
        };
        invariants.update_check_counts();
        invariants
    }

    fn durable(&mut self, node: NodeId, record: &RecordOf<H>) -> Result<(), Violation> {
        match record {
            Record::Group(record) => self.hosts.group.durable(node, record),
            Record::Own(record) => self.outer.durable(node, record),
            // Checked by `check_one_disk` when the snapshot is restored.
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
        self.outer.stepped(node, &state.local_node.protocol)?;
        self.update_check_counts();
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
