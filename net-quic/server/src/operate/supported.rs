//! Rejects commands that a cluster's algorithm does not support, before a request is sent. Each
//! service has its own encoding, so it could take such a request for a different one.

use crate::{
    exit_status::refusal,
    flags::{KvFlags, MembersFlags},
    names,
    node::config::Config,
};
use consensus_core::{Contract, runtime::Runnable, sharded};
use consensus_node_core::registry::{Registry, Visitor};
use net_quic::status::NodeStatus;

/// `None` if this program does not have the algorithm.
fn contract<R: Registry>(algorithm: &str) -> Option<Contract> {
    struct ContractVisitor(Option<Contract>);
    impl Visitor for ContractVisitor {
        fn visit<A: Runnable>(&mut self) {
            self.0 = Some(A::CONTRACT);
        }
    }
    let mut visitor = ContractVisitor(None);
    R::named(names::known(algorithm, &R::names())?, &mut visitor);
    visitor.0
}

/// Whether the algorithm is known to have fixed members, and so cannot readmit a node.
pub(crate) fn has_fixed_members<R: Registry>(algorithm: &str) -> bool {
    contract::<R>(algorithm).is_some_and(|contract| contract != Contract::ReplicatedLog)
}

pub(crate) fn check_kv<R: Registry>(flags: &KvFlags) -> anyhow::Result<()> {
    let config = Config::read(&flags.reach.config)?;
    let algorithm = &config.algorithm;
    if config.shards.is_none() && contract::<R>(algorithm) == Some(Contract::AtomicCommit) {
        return Err(refusal(format!(
            "nodes of {algorithm} store accounts, not keys: `kv` is for paxos, multipaxos, raft \
             and nodes with shards"
        )));
    }
    Ok(())
}

pub(crate) fn check_members<R: Registry>(flags: &MembersFlags) -> anyhow::Result<()> {
    // `--move` explains how to change the address of a fixed member.
    let (Some(config_path), None) = (&flags.nodes.config, &flags.change.moved) else {
        return Ok(());
    };
    let config = Config::read(config_path)?;
    let algorithm = &config.algorithm;
    match config.shards {
        Some(_) if flags.change.add.is_some() => Err(refusal(
            "shards stay on their initial nodes: for more nodes, restore a backup into a new cluster",
        )),
        Some(_) if flags.change.lead.is_some() => Err(refusal(
            "each shard has its own leader, which cannot be chosen: a node transfers its \
             leaderships when it is stopped",
        )),
        None if has_fixed_members::<R>(algorithm) => Err(refusal(format!(
            "a cluster of {algorithm} has fixed members and no leader to choose: `members` is for \
             raft and multipaxos"
        ))),
        _ => Ok(()),
    }
}

/// Checks `transactions` against a node's status. The error is the reason.
pub(super) fn check_transactions<R: Registry>(status: &NodeStatus) -> Result<(), String> {
    let replica = status.replica.as_ref();
    let algorithm = replica.map_or("", |replica| &replica.algorithm);
    let reason = match contract::<R>(algorithm) {
        Some(Contract::AtomicCommit) => return Ok(()),
        Some(_) => format!("{algorithm} has no transactions"),
        None if algorithm == sharded::NAME => {
            "shards resolve their transactions whenever a majority of the nodes runs".to_owned()
        }
        None if !status.groups().is_empty() => "this node hosts several groups".to_owned(),
        // A service's own protocol, such as one with a replicated coordinator.
        None => return Ok(()),
    };
    Err(format!("{reason}: `transactions` is for twophase and threephase without shards"))
}
