//! Safety properties of a sharded cluster: those of every group, those of the commit protocol over all
//! shards, and the two that connect them (see [`replicated`](crate::replicated)).

use super::{CommitAlgorithm, Config, Event, Message, Record, Sharded};
use crate::{
    Invariants, NodeId, Protocol, Violation,
    replicated::{
        self, LogAlgorithm,
        invariant::{HostInvariants, PropertyNames},
    },
    sorted::SortedMap,
};
use alloc::vec::Vec;

/// Checks a whole cluster.
pub struct ShardedInvariants<G: LogAlgorithm, C: CommitAlgorithm> {
    shard_invariants: SortedMap<NodeId, HostInvariants<G, C>>,
    commit_invariants: C::Invariants,
    check_counts: Vec<u64>,
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Clone for ShardedInvariants<G, C> {
    fn clone(&self) -> Self {
        Self {
            shard_invariants: self.shard_invariants.clone(),
            commit_invariants: self.commit_invariants.clone(),
            check_counts: self.check_counts.clone(),
        }
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> ShardedInvariants<G, C> {
    fn update_check_counts(&mut self) {
        self.check_counts.clear();
        self.check_counts.resize(PropertyNames::<G, C>::ALL.len(), 0);
        for invariants in self.shard_invariants.values() {
            let (shard_counts, group_counts) = (invariants.check_counts, invariants.group.judged());
            let group_offset = self.check_counts.len() - group_counts.len();
            let shard_counts = (0..).zip(shard_counts.iter());
            let indexed_counts = shard_counts.chain((group_offset..).zip(group_counts));
            for (property_index, count) in indexed_counts {
                self.check_counts[property_index] += count;
            }
        }
        for (property_index, count) in (2..).zip(self.commit_invariants.judged()) {
            self.check_counts[property_index] += count;
        }
    }
}

impl<G: LogAlgorithm, C: CommitAlgorithm> Invariants<Sharded<G, C>> for ShardedInvariants<G, C> {
    const PROPERTIES: &'static [&'static str] = PropertyNames::<G, C>::ALL;

    fn new(config: &Config<G, C>) -> Self {
        let group_configs = config.group_configs.iter();
        let shard_invariants = group_configs
            .map(|(shard, group_config)| (*shard, HostInvariants::new(group_config, *shard)));
        let mut invariants = Self {
            shard_invariants: shard_invariants.collect(),
            commit_invariants: C::Invariants::new(&config.commit),
            check_counts: Vec::new(),
        };
        invariants.update_check_counts();
        invariants
    }

    fn durable(
        &mut self,
        node: NodeId,
        record: &<Sharded<G, C> as Protocol>::Record,
    ) -> Result<(), Violation> {
        let Record { shard, record, .. } = record;
        match (self.shard_invariants.get_mut(shard), record) {
            (Some(invariants), replicated::Record::Group(record)) => {
                invariants.group.durable(node, record)
            }
            // A snapshot is checked by `check_one_disk` when it is restored.
            _ => Ok(()),
        }
    }

    fn sent(
        &mut self,
        node: NodeId,
        message: &<Sharded<G, C> as Protocol>::Message,
    ) -> Result<(), Violation> {
        match message {
            Message::Replica { shard, message } => {
                match (self.shard_invariants.get_mut(shard), message) {
                    (Some(invariants), replicated::Message::Group(message)) => {
                        invariants.group.sent(node, message)
                    }
                    _ => Ok(()),
                }
            }
            Message::Node { from, message, .. } => self.commit_invariants.sent(*from, message),
            Message::Ask { .. } | Message::Answer { .. } => Ok(()),
            // Check a message when it is first sent, not again when it is relayed.
            Message::Relayed { from, message, .. } if *from == node => self.sent(node, message),
            Message::Relayed { .. } => Ok(()),
        }
    }

    fn told(&mut self, _: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Node { shard, event, .. } => self.commit_invariants.told(*shard, event),
            Event::Hosting { .. }
            | Event::Begun { .. }
            | Event::Members { .. }
            | Event::Asked { .. }
            | Event::Answered { .. }
            | Event::HandedOver { .. } => Ok(()),
        }
    }

    fn stepped(&mut self, node: NodeId, state: &Sharded<G, C>) -> Result<(), Violation> {
        for (shard, host) in &state.shards {
            if let Some(invariants) = self.shard_invariants.get_mut(shard) {
                invariants.stepped(node, &host.protocol, &mut self.commit_invariants)?;
            }
        }
        self.update_check_counts();
        Ok(())
    }

    fn disk_replaced(&mut self, node: NodeId) {
        for invariants in self.shard_invariants.values_mut() {
            invariants.group.disk_replaced(node);
        }
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
