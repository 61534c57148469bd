//! Bootstraps a new cluster from the acceptors of a stopped one.
//!
//! For each key this takes what phase 1 would: the acceptance with the highest version and ballot.
//! A phase 1 quorum holds the newest chosen version or a later one (see `acceptor.rs`), and every
//! ballot from the one that chose a version on has the chosen value [Lamport01 §2.2, P2c].

use crate::{Acceptance, Paxos, Record, slots::Slot};
use alloc::{collections::BTreeMap, string::String, vec::Vec};
use consensus_core::{
    Ballot, Boot, NodeId,
    contract::register::{Instance, Key, RegisterRecovery, Version},
    majority,
};

/// Below every ballot of the new cluster, whose boot numbers start at 1. An old ballot could be
/// used again there, because node IDs and boot numbers repeat.
const INITIAL_BALLOT: Ballot = Ballot::first(NodeId(1), Boot(0));

impl RegisterRecovery for Paxos {
    fn recovery_quorum(member_count: usize, settings: &BTreeMap<String, String>) -> Option<usize> {
        match settings.get("phase1")?.as_str() {
            "majority" => Some(majority(member_count)),
            quorum_size => quorum_size.parse().ok(),
        }
    }

    fn merge(nodes: &[Self]) -> Result<Vec<Record>, Key> {
        let rank = |(version, acceptance): &(Version, Acceptance)| (*version, acceptance.ballot);
        let mut newest_by_key = BTreeMap::new();
        for Slot { key, register, .. } in nodes.iter().flat_map(|node| node.slots.iter()) {
            let Some(accepted) = &register.accepted else {
                continue;
            };
            let newest_accepted = newest_by_key.entry(key).or_insert(accepted);
            if rank(accepted) > rank(newest_accepted) {
                *newest_accepted = accepted;
            } else if rank(accepted) == rank(newest_accepted) && accepted != *newest_accepted {
                return Err(key.clone());
            }
        }
        let records =
            newest_by_key.into_iter().map(|(key, (version, acceptance))| Record::Accepted {
                instance: Instance { key: key.clone(), version: *version },
                ballot: INITIAL_BALLOT,
                value: acceptance.value.clone(),
            });
        Ok(records.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Options};
    use consensus_core::{Lsn, Members, Protocol as _};

    fn accepted_record(key: &'static str, version: u64, round: u64, value: &'static str) -> Record {
        Record::Accepted {
            instance: Instance { key: key.into(), version: Version(version) },
            ballot: Ballot { round, ..INITIAL_BALLOT },
            value: value.into(),
        }
    }

    fn recover_node(records: &[Record]) -> Paxos {
        let members = Members::new([NodeId(1)]).expect("one member");
        let config = Config::new(NodeId(1), members, Options::default()).expect("the defaults");
        let records = (1..).map(Lsn).zip(records.iter().cloned());
        Paxos::recover(config, Boot(1), records).expect("valid records")
    }

    #[test]
    fn each_key_takes_the_highest_version_and_then_the_highest_ballot() {
        let nodes = [
            recover_node(&[accepted_record("a", 2, 1, "new"), accepted_record("b", 1, 2, "old")]),
            recover_node(&[accepted_record("a", 1, 9, "old"), accepted_record("b", 1, 3, "new")]),
            recover_node(&[accepted_record("c", 4, 7, "new")]),
        ];
        let expected_records = [("a", 2), ("b", 1), ("c", 4)]
            .map(|(key, version)| accepted_record(key, version, 1, "new"));
        assert_eq!(Paxos::merge(&nodes), Ok(expected_records.into()));
    }

    #[test]
    fn two_values_under_one_ballot_are_rejected() {
        let nodes = ["one", "two"].map(|value| recover_node(&[accepted_record("a", 1, 1, value)]));
        assert_eq!(Paxos::merge(&nodes), Err("a".into()));
    }
}
