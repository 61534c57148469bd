//! Names of prepared transactions, which identify the participant and the transaction.

use consensus_core::{Boot, ClusterId, NodeId, contract::atomic_commit::Transaction};
use std::{format, string::String};

/// The name prefix of a cluster's only participant in a database. The database's OID follows it.
const SOLE_PARTICIPANT: &str = "database";

/// The naming scheme for one participant's prepared transactions. Names are unique among all
/// participants of a server and shorter than 128 bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Names {
    cluster: ClusterId,
    /// Contains no colon and is not purely numeric.
    participant: String,
    inherits: bool,
}

impl Names {
    pub(crate) const fn new(cluster: ClusterId, participant: String) -> Self {
        Self {
            cluster,
            participant,
            inherits: false,
        }
    }

    /// The names of a cluster's only participant in a database, which is named after the database's
    /// OID. It also owns names with a different OID, because a database restored from a dump gets a
    /// new one, and the first release's names, which have no participant part.
    #[cfg(any(test, feature = "postgres"))]
    pub(crate) fn only(cluster: ClusterId, database: &str) -> Self {
        Self {
            cluster,
            participant: format!("{SOLE_PARTICIPANT}{database}"),
            inherits: true,
        }
    }

    /// The prefix of all names that this participant assigns.
    pub(crate) fn prefix(&self) -> String {
        format!("{:032x}:{}:", self.cluster.0, self.participant)
    }

    /// The name prefix of a database's only participant, without the OID.
    pub(crate) fn only_prefix(&self) -> String {
        format!("{}{SOLE_PARTICIPANT}", self.first_prefix())
    }

    /// The prefix of `name`, including the OID, if a database's only participant assigned it.
    fn prefix_of_only(&self, name: &str) -> Option<String> {
        let begin = self.only_prefix();
        let (number, _) = name.strip_prefix(&begin)?.split_once(':')?;
        let is_number = !number.is_empty() && number.chars().all(|c| c.is_ascii_digit());
        is_number.then(|| format!("{begin}{number}:"))
    }

    /// The prefix of `name` if this participant assigned it, possibly under another database OID.
    fn former_prefix(&self, name: &str) -> Option<String> {
        self.prefix_of_only(name).filter(|_| self.inherits)
    }

    /// Whether `name` is the marker row by which this participant registered in its database.
    pub(crate) fn is_registration(&self, name: &str) -> bool {
        name == self.prefix()
            || self
                .former_prefix(name)
                .is_some_and(|prefix| prefix == name)
    }

    fn first_prefix(&self) -> String {
        format!("{:032x}:", self.cluster.0)
    }

    pub(crate) fn name(&self, transaction: Transaction) -> String {
        numbered(&self.prefix(), transaction)
    }

    /// The name that the first release gave the transaction.
    pub(crate) fn first_name(&self, transaction: Transaction) -> String {
        numbered(&self.first_prefix(), transaction)
    }

    /// Parses `name` if it belongs to this cluster and may belong to this participant.
    pub(crate) fn transaction(&self, name: &str) -> Option<Transaction> {
        let own_prefixes = [self.prefix(), self.first_prefix()];
        let former = self.former_prefix(name);
        let mut prefixes = own_prefixes.iter().chain(&former);
        prefixes.find_map(|prefix| read(prefix, name))
    }

    /// The transaction whose commit a marker row with this name proves. Also accepts the names of a
    /// database's only participant, which this one may have been before it ran under its node ID.
    pub(crate) fn proven(&self, name: &str) -> Option<Transaction> {
        let proven = self.transaction(name);
        proven.or_else(|| read(&self.prefix_of_only(name)?, name))
    }

    /// Whether only this participant can have assigned `name`, given that
    /// [`transaction`](Self::transaction) accepts it.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        self.inherits || name.starts_with(&self.prefix())
    }
}

fn read(prefix: &str, name: &str) -> Option<Transaction> {
    let mut parts = name.strip_prefix(prefix)?.split(':');
    let transaction = Transaction {
        coordinator: NodeId(parts.next()?.parse().ok()?),
        boot: Boot(parts.next()?.parse().ok()?),
        sequence: parts.next()?.parse().ok()?,
    };
    // The name must round-trip, or a commit would not find the prepared transaction.
    (numbered(prefix, transaction) == name).then_some(transaction)
}

fn numbered(prefix: &str, transaction: Transaction) -> String {
    let Transaction {
        coordinator,
        boot,
        sequence,
    } = transaction;
    format!("{prefix}{}:{}:{sequence}", coordinator.0, boot.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_round_trips_and_foreign_names_are_not_ours() {
        let names = |cluster, participant: &str| Names::new(ClusterId(cluster), participant.into());
        let own_names = names(u128::MAX, "node65535");
        let transaction = Transaction {
            coordinator: NodeId(u16::MAX),
            boot: Boot(u32::MAX),
            sequence: u64::MAX,
        };
        let name = own_names.name(transaction);
        assert!(name.len() < 128, "{name}");
        assert_eq!(own_names.transaction(&name), Some(transaction));
        assert!(own_names.is_own(&name));
        let first = own_names.first_name(transaction);
        assert_eq!(own_names.transaction(&first), Some(transaction), "{first}");
        assert!(!own_names.is_own(&first) && Names::only(own_names.cluster, "5").is_own(&first));
        let prefix = own_names.prefix();
        for foreign in [
            names(8, "node65535").name(transaction),
            names(u128::MAX, "node1").name(transaction),
            format!("{prefix}1:1"),
            format!("{prefix}01:1:1"),
            format!("{prefix}1:1:1:1"),
            format!("{}01:1:1", own_names.first_prefix()),
            prefix,
            "somebody else's".into(),
        ] {
            assert_eq!(own_names.transaction(&foreign), None, "{foreign}");
        }
    }

    #[test]
    fn a_database_keeps_its_names_when_its_number_changes() {
        let names = |participant: &str| Names::new(ClusterId(7), participant.into());
        let transaction = Transaction {
            coordinator: NodeId(1),
            boot: Boot(2),
            sequence: 3,
        };
        let former = names("database5");
        let name = former.name(transaction);
        let own_names = Names::only(ClusterId(7), "16384");
        assert_eq!(own_names.transaction(&name), Some(transaction));
        assert!(
            own_names.is_registration(&former.prefix())
                && own_names.is_registration(&own_names.prefix())
        );
        assert!(!own_names.is_registration(&name));
        let node = names("node5");
        assert_eq!(own_names.transaction(&node.name(transaction)), None);
        assert!(!own_names.is_registration(&node.prefix()));
        // A node may previously have run as the only participant in its database.
        assert_eq!(names("node6").proven(&name), Some(transaction));
        assert_eq!(names("node6").transaction(&name), None);
        assert_eq!(names("node6").proven(&node.name(transaction)), None);
        // Participants with their own node ID may share a database.
        assert_eq!(names("node6").transaction(&node.name(transaction)), None);
        assert!(!names("node6").is_registration(&node.prefix()));
    }
}
