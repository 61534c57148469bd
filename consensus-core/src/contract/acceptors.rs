//! The acceptors of a stopped register cluster, from which a new cluster can be bootstrapped.

use super::register::Key;
use crate::Protocol;
use alloc::{collections::BTreeMap, string::String, vec::Vec};

/// A register protocol whose stopped nodes can seed a new cluster.
pub trait RegisterRecovery: Protocol {
    /// How many of `member_count` nodes hold every chosen value between them, given the cluster's
    /// [settings](crate::Algorithm::cluster_settings). `None` if these do not determine it.
    fn recovery_quorum(member_count: usize, settings: &BTreeMap<String, String>) -> Option<usize>;

    /// One record for each key, with the newest value on any of `nodes`. The values are chosen in a
    /// new cluster whose members all start from these records.
    ///
    /// # Errors
    /// A key on which the nodes contradict each other.
    fn merge(nodes: &[Self]) -> Result<Vec<Self::Record>, Key>;
}
