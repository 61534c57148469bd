//! Names of prepared transactions, which identify the participant and the transaction.

use consensus_core::{Boot, ClusterId, NodeId, contract::atomic_commit::Transaction};
use std::{format, string::String};

/// The name prefix of a cluster's only participant in a database. The database's OID follows it.
const SOLE_PARTICIPANT: &str = "database";

/// The naming scheme for one participant's prepared transactions. Names are unique among all
/// participants of a server and shorter than 128 bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TransactionNames {
    cluster: ClusterId,
    /// Contains no colon and is not purely numeric.
    participant: String,
    is_sole_participant: bool,
}

impl TransactionNames {
    pub(crate) const fn new(cluster: ClusterId, participant: String) -> Self {
        Self { cluster, participant, is_sole_participant: false }
    }

    /// The names of a cluster's only participant in a database, which is named after the database's
    /// OID. It also owns names with a different OID, because a database restored from a dump gets a
    /// new one, and the first release's names, which have no participant part.
    #[cfg(any(test, feature = "postgres"))]
    pub(crate) fn for_sole_participant(cluster: ClusterId, database_oid: &str) -> Self {
        Self {
            cluster,
            participant: format!("{SOLE_PARTICIPANT}{database_oid}"),
            is_sole_participant: true,
        }
    }

    /// The prefix of all names that this participant assigns.
    pub(crate) fn prefix(&self) -> String {
        format!("{:032x}:{}:", self.cluster.0, self.participant)
    }

    /// The name prefix of a database's only participant, without the OID.
    pub(crate) fn sole_participant_prefix(&self) -> String {
        format!("{}{SOLE_PARTICIPANT}", self.legacy_prefix())
    }

    /// The prefix of `name`, including the OID, if a database's only participant assigned it.
    fn parse_sole_participant_prefix(&self, name: &str) -> Option<String> {
        let prefix = self.sole_participant_prefix();
        let (oid, _) = name.strip_prefix(&prefix)?.split_once(':')?;
        let is_number = !oid.is_empty() && oid.chars().all(|c| c.is_ascii_digit());
        is_number.then(|| format!("{prefix}{oid}:"))
    }

    /// The prefix of `name` if this participant assigned it, possibly under another database OID.
    fn former_prefix(&self, name: &str) -> Option<String> {
        self.parse_sole_participant_prefix(name).filter(|_| self.is_sole_participant)
    }

    /// Whether `name` is the marker row by which this participant registered in its database.
    pub(crate) fn is_registration(&self, name: &str) -> bool {
        name == self.prefix() || self.former_prefix(name).is_some_and(|prefix| prefix == name)
    }

    fn legacy_prefix(&self) -> String {
        format!("{:032x}:", self.cluster.0)
    }

    pub(crate) fn name(&self, transaction: Transaction) -> String {
        format_name(&self.prefix(), transaction)
    }

    /// The name that the first release gave the transaction.
    pub(crate) fn legacy_name(&self, transaction: Transaction) -> String {
        format_name(&self.legacy_prefix(), transaction)
    }

    /// Parses `name` if it belongs to this cluster and may belong to this participant.
    pub(crate) fn parse_transaction(&self, name: &str) -> Option<Transaction> {
        let own_prefixes = [self.prefix(), self.legacy_prefix()];
        let former_prefix = self.former_prefix(name);
        let mut prefixes = own_prefixes.iter().chain(&former_prefix);
        prefixes.find_map(|prefix| parse_name(prefix, name))
    }

    /// The transaction whose commit a marker row with this name proves. Also accepts the names of a
    /// database's only participant, which this one may have been before it ran under its node ID.
    pub(crate) fn transaction_proven_by(&self, name: &str) -> Option<Transaction> {
        let own_transaction = self.parse_transaction(name);
        own_transaction.or_else(|| parse_name(&self.parse_sole_participant_prefix(name)?, name))
    }

    /// Whether only this participant can have assigned `name`, given that
    /// [`parse_transaction`](Self::parse_transaction) accepts it.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        self.is_sole_participant || name.starts_with(&self.prefix())
    }
}

fn parse_name(prefix: &str, name: &str) -> Option<Transaction> {
    let mut parts = name.strip_prefix(prefix)?.split(':');
    let transaction = Transaction {
        coordinator: NodeId(parts.next()?.parse().ok()?),
        boot: Boot(parts.next()?.parse().ok()?),
        sequence: parts.next()?.parse().ok()?,
    };
    // The name must round-trip, or a commit would not find the prepared transaction.
    (format_name(prefix, transaction) == name).then_some(transaction)
}

fn format_name(prefix: &str, transaction: Transaction) -> String {
    let Transaction { coordinator, boot, sequence } = transaction;
    format!("{prefix}{}:{}:{sequence}", coordinator.0, boot.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_round_trips_and_foreign_names_are_not_ours() {
        let names_of = |cluster, participant: &str| {
            TransactionNames::new(ClusterId(cluster), participant.into())
        };
        let own_names = names_of(u128::MAX, "node65535");
        let transaction =
            Transaction { coordinator: NodeId(u16::MAX), boot: Boot(u32::MAX), sequence: u64::MAX };
        let name = own_names.name(transaction);
        assert!(name.len() < 128, "{name}");
        assert_eq!(own_names.parse_transaction(&name), Some(transaction));
        assert!(own_names.is_own(&name));
        let legacy_name = own_names.legacy_name(transaction);
        assert_eq!(own_names.parse_transaction(&legacy_name), Some(transaction), "{legacy_name}");
        assert!(
            !own_names.is_own(&legacy_name)
                && TransactionNames::for_sole_participant(own_names.cluster, "5")
                    .is_own(&legacy_name)
        );
        let prefix = own_names.prefix();
        for foreign_name in [
            names_of(8, "node65535").name(transaction),
            names_of(u128::MAX, "node1").name(transaction),
            format!("{prefix}1:1"),
            format!("{prefix}01:1:1"),
            format!("{prefix}1:1:1:1"),
            format!("{}01:1:1", own_names.legacy_prefix()),
            prefix,
            "somebody else's".into(),
        ] {
            assert_eq!(own_names.parse_transaction(&foreign_name), None, "{foreign_name}");
        }
    }

    #[test]
    fn a_database_keeps_its_names_when_its_oid_changes() {
        let names_of = |participant: &str| TransactionNames::new(ClusterId(7), participant.into());
        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(2), sequence: 3 };
        let former_names = names_of("database5");
        let name = former_names.name(transaction);
        let own_names = TransactionNames::for_sole_participant(ClusterId(7), "16384");
        assert_eq!(own_names.parse_transaction(&name), Some(transaction));
        assert!(
            own_names.is_registration(&former_names.prefix())
                && own_names.is_registration(&own_names.prefix())
        );
        assert!(!own_names.is_registration(&name));
        let node_names = names_of("node5");
        assert_eq!(own_names.parse_transaction(&node_names.name(transaction)), None);
        assert!(!own_names.is_registration(&node_names.prefix()));
        // A node may previously have run as the only participant in its database.
        assert_eq!(names_of("node6").transaction_proven_by(&name), Some(transaction));
        assert_eq!(names_of("node6").parse_transaction(&name), None);
        assert_eq!(names_of("node6").transaction_proven_by(&node_names.name(transaction)), None);
        // Participants with their own node ID may share a database.
        assert_eq!(names_of("node6").parse_transaction(&node_names.name(transaction)), None);
        assert!(!names_of("node6").is_registration(&node_names.prefix()));
    }
}
