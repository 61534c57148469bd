//! Several groups on the same simulated machines stay safe, and really do fail together.

use consensus_core::{
    GroupId, Lsn, NodeId, Time,
    fault::FaultKind,
    sim::{
        Outcome, RunOptions, Settings, World, simulate,
        suite::{is_long_tier, tier_seeds},
    },
};
use raft::Raft;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

const GROUP_COUNT: u16 = 4;

/// A replica as it was last seen.
#[derive(Clone, Copy, Default)]
struct ObservedReplica {
    crash_count: u64,
    is_quiescent: bool,
    last_lsn: Lsn,
    synced_lsn: Lsn,
}

/// Observations of the replicas on one machine.
#[derive(Default)]
struct ObservedMachine {
    replicas: BTreeMap<GroupId, ObservedReplica>,
    /// Records that no replica has seen durable, in the order in which they were written.
    unsynced_records: Vec<(GroupId, Lsn)>,
    /// When the machine was last observed.
    observed_at: Time,
    /// Whether the replica had crashed by then. A start is not visible before the replica's first
    /// batch, which a pause may delay.
    has_crashed: bool,
}

#[derive(Default, Debug)]
struct Counts {
    crashes: u64,
    /// Crashes in which more than one group lost records.
    multi_group_losses: u64,
    /// Moments at which one replica of a machine was quiesced and another was not.
    partly_quiescent: u64,
}

impl ObservedMachine {
    fn observe(&mut self, group: GroupId, world: &World<Raft>, node: NodeId, counts: &mut Counts) {
        if std::mem::replace(&mut self.observed_at, world.now()) < world.now() {
            self.check(counts);
        }
        let replica = self.replicas.entry(group).or_default();
        let protocol = world.protocol(node);
        replica.crash_count += u64::from(protocol.is_none());
        self.has_crashed |= protocol.is_none();
        replica.is_quiescent = protocol.is_some_and(Raft::is_resting);
        let mut last_lsn = replica.synced_lsn;
        for (lsn, _, is_synced) in world.records(node) {
            if lsn > replica.last_lsn {
                self.unsynced_records.push((group, lsn));
            }
            replica.synced_lsn = if is_synced { lsn } else { replica.synced_lsn };
            last_lsn = lsn;
        }
        replica.last_lsn = last_lsn;
    }

    /// Called after all events of one instant.
    fn check(&mut self, counts: &mut Counts) {
        let replicas = || self.replicas.values();
        let crash_counts: BTreeSet<u64> = replicas().map(|replica| replica.crash_count).collect();
        assert!(crash_counts.len() <= 1, "a part of a machine has crashed");
        let is_durable = |(group, lsn): &(GroupId, Lsn)| *lsn <= self.replicas[group].synced_lsn;
        let durable_count =
            self.unsynced_records.iter().take_while(|write| is_durable(write)).count();
        let unsynced_records = self.unsynced_records.split_off(durable_count);
        assert!(
            !unsynced_records.iter().any(is_durable),
            "the durable records are not a prefix of the log"
        );
        let quiescent_count = replicas().filter(|replica| replica.is_quiescent).count();
        counts.partly_quiescent +=
            u64::from(0 < quiescent_count && quiescent_count < self.replicas.len());
        if !std::mem::take(&mut self.has_crashed) {
            self.unsynced_records = unsynced_records;
        } else {
            counts.crashes += 1;
            counts.multi_group_losses += u64::from(
                unsynced_records.iter().any(|lost_record| lost_record.0 != unsynced_records[0].0),
            );
            self.unsynced_records.clear();
        }
    }
}

fn options<'a>(settings: &Settings) -> RunOptions<'a, Raft> {
    RunOptions::new(settings).with_groups(GROUP_COUNT)
}

#[test]
fn groups_fail_together_with_their_machines_and_keep_every_guarantee() {
    let (mut totals, counts) = (Outcome::default(), Rc::new(RefCell::new(Counts::default())));
    for seed in tier_seeds(0..60) {
        let (mut machines, counts) =
            (BTreeMap::<NodeId, ObservedMachine>::new(), Rc::clone(&counts));
        let options = options(&Settings::default()).with_watch(move |group, world, node| {
            let machine = machines.entry(node).or_default();
            machine.observe(group, world, node, &mut counts.borrow_mut());
        });
        let outcome = simulate(seed, options).outcome;
        assert_eq!(outcome.violation, None, "seed {seed}: {}", outcome.drawn);
        totals.add(&outcome);
    }
    totals.assert_busy(20, 8_000);
    let counts = counts.borrow();
    println!("{counts:?}");
    if is_long_tier() {
        assert!(
            counts.crashes > 100
                && counts.multi_group_losses > 10
                && counts.partly_quiescent > 1_000,
            "{counts:?}"
        );
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_crash_counts_once_and_tears_no_log_unless_that_is_asked_for() {
    let settings = Settings { faults: vec![FaultKind::Lost], ..Settings::default() };
    let mut totals = Outcome::default();
    for seed in 0..20 {
        let outcome = simulate(seed, options(&settings)).outcome;
        let fault_count = |kind| outcome.faults.get(&kind).copied().unwrap_or_default();
        // Nodes that are down in the end have not restarted.
        assert!(
            fault_count(FaultKind::Lost) <= fault_count(FaultKind::Restart) + outcome.nodes as u64
        );
        totals.add(&outcome);
    }
    assert!(
        totals.faults.keys().eq(BTreeSet::from([FaultKind::Lost, FaultKind::Restart]).iter()),
        "{:?}",
        totals.faults
    );
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_run_is_determined_by_its_seed_with_or_without_tracing() {
    let run_seed = |seed, trace| {
        let settings = Settings { trace, operations: 40, ..Settings::default() };
        simulate(seed, options(&settings)).outcome
    };
    let traced_outcome = run_seed(1, true);
    assert_eq!(traced_outcome.trace_hash, run_seed(1, false).trace_hash);
    assert_ne!(traced_outcome.trace_hash, run_seed(2, false).trace_hash);
    assert!(traced_outcome.trace.is_sorted_by_key(|event| event.at));
    let mut lines = traced_outcome.trace.iter().map(ToString::to_string);
    assert!(lines.any(|line| line.ends_with("group 3:")));
}

#[cfg(feature = "faults")]
#[test]
fn planted_bugs_are_found_although_groups_share_their_syncs() {
    use raft::{Options, PlantedBug};
    for fault in [
        PlantedBug::OwnAckBeforeSync,
        PlantedBug::TermAndVoteApart,
        PlantedBug::ShorterAppendTruncates,
    ] {
        let plant_bug = |options: &mut Options| options.fault = Some(fault);
        let violation = (0..60).find_map(|seed| {
            let outcome =
                simulate(seed, options(&Settings::default()).with_adjustment(plant_bug)).outcome;
            outcome.violation.filter(|violation| violation.property != "liveness")
        });
        let violation = violation.unwrap_or_else(|| panic!("{fault:?} survived"));
        assert!(violation.detail.starts_with("in group "), "{violation}");
    }
}
