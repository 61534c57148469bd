//! Rejects flags that contradict each other, or that an algorithm does not support.

use super::{Plan, has_election_timeout};
use crate::{
    algorithms::{self, Catalogue},
    cluster::{
        history_memory,
        sweep::{self, SweepPoint},
    },
    exit_status::refusal,
    flags::{ClusterFlags, Coordinator},
    node::{SHARDED, config::COMMIT_DELAY_MAX},
    variant::{self, Variant},
};
use consensus_core::{
    Contract,
    fault::{Fault, FaultFamily},
};

/// The algorithms that support `--groups` or `--shards`. With `all`, the others are skipped.
///
/// # Errors
/// A refusal if an explicitly named algorithm does not.
pub(crate) fn splittable_algorithms(
    flags: &ClusterFlags,
    algorithms: &[&'static str],
    contract_of: impl Fn(&str) -> Contract,
) -> anyhow::Result<Vec<&'static str>> {
    let selection = (&*flags.algorithm, algorithms);
    match (flags.shards, flags.groups) {
        (Some(shard_count), _) => {
            let rule = format!("--shards {shard_count} is for {SHARDED}");
            algorithms::filter_supported(&rule, selection, |name| name == SHARDED)
        }
        (None, 1) => Ok(algorithms.to_vec()),
        (None, group_count) => {
            algorithms::filter_supporting_groups(group_count, selection, contract_of)
        }
    }
}

/// Checks that membership faults are used only with algorithms that support them.
///
/// # Errors
/// A refusal when another algorithm is in the list; `contract_of` returns an algorithm's contract.
pub(super) fn check_membership_faults(
    plans: &[Plan],
    contract_of: impl Fn(&str) -> Contract,
) -> anyhow::Result<()> {
    for plan in plans {
        // A run changes no members of shards either, but a member may come back with a new disk.
        let mut membership_faults = plan.faults.faults.iter().filter(|spec| match spec.fault {
            Fault::Readmit(_) => plan.shard_count.is_none(),
            ref fault => fault.family() == FaultFamily::Membership,
        });
        if let Some(spec) = membership_faults.next()
            && contract_of(&plan.name) != Contract::ReplicatedLog
        {
            return Err(refusal(format!(
                "--fault '{spec}' is for replicated logs, such as raft and multipaxos; a run keeps the members of {} fixed",
                plan.name
            )));
        }
    }
    Ok(())
}

/// Checks the plans against their algorithms, and drops those that would repeat another run.
///
/// # Errors
/// A refusal if an algorithm does not support its options or faults.
pub(crate) fn validate(
    plans: &mut Vec<Plan>,
    flags: &ClusterFlags,
    catalogue: Catalogue,
) -> anyhow::Result<()> {
    check_membership_faults(plans, |name| catalogue.contract(name))?;
    for plan in plans.iter() {
        catalogue.validate(&plan.name, &plan.node_options(), plan.process_count())?;
    }
    let has_transactions = |plan: &Plan| catalogue.contract(&plan.name) == Contract::AtomicCommit;
    if flags.participants.is_some() && !plans.iter().any(has_transactions) {
        return Err(refusal(
            "--participants is for transactions; add twophase or threephase to --algorithm",
        ));
    }
    // Transfers between nodes read nothing, so one read ratio stands for all.
    plans.retain(|plan| {
        let has_reads =
            catalogue.contract(&plan.name) != Contract::AtomicCommit || plan.shard_count.is_some();
        has_reads || plan.workload.read_ratio == flags.read_ratio[0]
    });
    // Replication has no participants, so one number of them stands for all.
    if let Some([first_count, _, ..]) = flags.participants.as_deref() {
        plans.retain(|plan| {
            has_transactions(plan)
                || plan.participant_count.unwrap_or(plan.node_count) == *first_count
        });
        // In a list, all nodes are a number like the others.
        for plan in plans.iter_mut() {
            let count = plan.participant_count.unwrap_or(plan.node_count);
            plan.participant_count = has_transactions(plan).then_some(count);
        }
    }
    for plan in plans.iter() {
        let has_history = !has_transactions(plan) || plan.shard_count.is_some();
        if has_history && (plan.checks_history || flags.history.is_some()) {
            history_memory::check_plan(plan)?;
        }
    }
    Ok(())
}

/// Rejects flags that contradict each other.
pub(super) fn check_flags(flags: &ClusterFlags, variants: &[Variant]) -> anyhow::Result<()> {
    let algorithms = algorithms::distinct_algorithms(variants);
    let coordinator = flags.coordinator;
    if flags.shards.is_some() && coordinator != Coordinator::Together {
        return Err(refusal(
            "--coordinator cannot be used with --shards: there each transaction is coordinated by a shard",
        ));
    }
    let is_not_twophase = |name: &&&str| **name != "twophase";
    if coordinator != Coordinator::Together
        && let Some(name) = algorithms.iter().find(is_not_twophase)
    {
        return Err(refusal(format!(
            "--coordinator is for twophase; {name} has no coordinator that could be elsewhere"
        )));
    }
    for variant in variants.iter().filter(|variant| !variant.options.is_empty()) {
        if flags.shards.is_some()
            || (coordinator == Coordinator::Replicated
                && !variant::node_options(variant.algorithm, &variant.options).is_empty())
        {
            return Err(refusal(format!(
                "{variant}: options cannot be combined with --shards or --coordinator replicated"
            )));
        }
        if coordinator == Coordinator::Apart && variant.options.contains_key("coordinator") {
            return Err(refusal(format!(
                "{variant} contradicts --coordinator apart; remove one of them"
            )));
        }
    }
    let elects_leader = |name: &&str| has_election_timeout(name, flags.shards);
    if flags.election_timeout.is_some() && !algorithms.iter().any(elects_leader) {
        return Err(refusal(format!(
            "--election-timeout is for raft and multipaxos; {} does not use it",
            algorithms.join(", ")
        )));
    }
    if let Some(delay) = flags.commit_delay.filter(|delay| *delay > COMMIT_DELAY_MAX) {
        return Err(refusal(format!(
            "--commit-delay {delay:?}: clients would time out; use at most {COMMIT_DELAY_MAX:?}"
        )));
    }
    if flags.clients.len() > 1 && (flags.rate.is_some() || flags.search_latency_bound.is_some()) {
        return Err(refusal(
            "--clients: several numbers are for a closed loop; with --rate or --search give one",
        ));
    }
    if let Some(setting) =
        sweep::swept_settings(flags).first().filter(|_| flags.search_latency_bound.is_some())
    {
        return Err(refusal(format!(
            "--search finds one rate for each algorithm; give one value for {}",
            setting.label()
        )));
    }
    Ok(())
}

/// Checks `--participants`, `--conflicts` and `--site-keys` against one point of the sweep.
pub(super) fn check_data_placement(
    flags: &ClusterFlags,
    point: SweepPoint,
    site_count: usize,
) -> anyhow::Result<()> {
    if let Some(count) = point.participant_count
        && count > point.node_count
        && flags.shards.is_none()
    {
        return Err(refusal(format!(
            "--participants {count} needs as many nodes, but there are {}; raise --nodes",
            point.node_count
        )));
    }
    if point.conflicts.is_some() && point.key_count <= point.client_count.into() {
        return Err(refusal(format!(
            "--conflicts needs a shared key and one for each of the {} clients; raise --keys",
            point.client_count
        )));
    }
    if flags.site_key_fraction > 0.0 && site_count == 0 {
        return Err(refusal("--site-keys needs sites; add --clients-at, --proposers or --regions"));
    }
    if flags.site_key_fraction > 0.0 && point.key_count < site_count as u64 {
        return Err(refusal(format!(
            "--site-keys needs a key for each of the {site_count} sites; raise --keys"
        )));
    }
    Ok(())
}
