//! Several groups on the same simulated machines stay safe, and really do fail together.

use consensus_core::{
    GroupId, Lsn, NodeId, Time,
    fault::FaultKind,
    sim::{Outcome, RunOptions, Settings, World, simulate},
};
use raft::Raft;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

const GROUPS: u16 = 4;

/// A replica as it was last seen.
#[derive(Clone, Copy, Default)]
struct Replica {
    crashes: u64,
    is_quiescent: bool,
    last: Lsn,
    synced: Lsn,
}

/// Observations of the replicas on one machine.
#[derive(Default)]
struct Machine {
    replicas: BTreeMap<GroupId, Replica>,
    /// Records that no replica has seen durable, in the order in which they were written.
    written: Vec<(GroupId, Lsn)>,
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
    common_losses: u64,
    /// Moments at which one replica of a machine was quiesced and another was not.
    partly_quiescent: u64,
}

impl Machine {
    fn observe(&mut self, group: GroupId, world: &World<Raft>, node: NodeId, counts: &mut Counts) {
        if std::mem::replace(&mut self.observed_at, world.now()) < world.now() {
            self.check(counts);
        }
        let replica = self.replicas.entry(group).or_default();
        let protocol = world.protocol(node);
        replica.crashes += u64::from(protocol.is_none());
        self.has_crashed |= protocol.is_none();
        replica.is_quiescent = protocol.is_some_and(Raft::is_resting);
        let mut last = replica.synced;
        for (lsn, _, is_synced) in world.records(node) {
            if lsn > replica.last {
                self.written.push((group, lsn));
            }
            replica.synced = if is_synced { lsn } else { replica.synced };
            last = lsn;
        }
        replica.last = last;
    }

    /// Called after all events of one instant.
    fn check(&mut self, counts: &mut Counts) {
        let replicas = || self.replicas.values();
        let crashes: BTreeSet<u64> = replicas().map(|replica| replica.crashes).collect();
        assert!(crashes.len() <= 1, "a part of a machine has crashed");
        let is_durable = |(group, lsn): &(GroupId, Lsn)| *lsn <= self.replicas[group].synced;
        let durable = self
            .written
            .iter()
            .take_while(|write| is_durable(write))
            .count();
        let rest = self.written.split_off(durable);
        assert!(
            !rest.iter().any(is_durable),
            "the durable records are not a prefix of the log"
        );
        let quiescent = replicas().filter(|replica| replica.is_quiescent).count();
        counts.partly_quiescent += u64::from(0 < quiescent && quiescent < self.replicas.len());
        if !std::mem::take(&mut self.has_crashed) {
            self.written = rest;
        } else {
            counts.crashes += 1;
            counts.common_losses += u64::from(rest.iter().any(|lost| lost.0 != rest[0].0));
            self.written.clear();
        }
    }
}

fn options<'a>(settings: &Settings) -> RunOptions<'a, Raft> {
    RunOptions::new(settings).with_groups(GROUPS)
}

#[test]
fn groups_fail_together_with_their_machines_and_keep_every_guarantee() {
    let (mut sum, counts) = (Outcome::default(), Rc::new(RefCell::new(Counts::default())));
    for seed in 0..60 {
        let (mut machines, counts) = (BTreeMap::<NodeId, Machine>::new(), Rc::clone(&counts));
        let options = options(&Settings::default()).with_watch(move |group, world, node| {
            let machine = machines.entry(node).or_default();
            machine.observe(group, world, node, &mut counts.borrow_mut());
        });
        let outcome = simulate(seed, options).outcome;
        assert_eq!(outcome.violation, None, "seed {seed}: {}", outcome.drawn);
        sum.add(&outcome);
    }
    sum.assert_busy(20, 8_000);
    let counts = counts.borrow();
    println!("{counts:?}");
    assert!(
        counts.crashes > 100 && counts.common_losses > 10 && counts.partly_quiescent > 1_000,
        "{counts:?}"
    );
}

#[test]
fn a_crash_counts_once_and_tears_no_log_unless_that_is_asked_for() {
    let settings = Settings {
        faults: vec![FaultKind::Lost],
        ..Settings::default()
    };
    let mut sum = Outcome::default();
    for seed in 0..20 {
        let outcome = simulate(seed, options(&settings)).outcome;
        let count = |kind| outcome.faults.get(&kind).copied().unwrap_or_default();
        // Nodes that are down in the end have not restarted.
        assert!(count(FaultKind::Lost) <= count(FaultKind::Restart) + outcome.nodes as u64);
        sum.add(&outcome);
    }
    assert!(
        sum.faults
            .keys()
            .eq(BTreeSet::from([FaultKind::Lost, FaultKind::Restart]).iter()),
        "{:?}",
        sum.faults
    );
}

#[test]
fn a_seed_decides_everything_and_a_trace_changes_nothing() {
    let run = |seed, trace| {
        let settings = Settings {
            trace,
            operations: 40,
            ..Settings::default()
        };
        simulate(seed, options(&settings)).outcome
    };
    let traced = run(1, true);
    assert_eq!(traced.trace_hash, run(1, false).trace_hash);
    assert_ne!(traced.trace_hash, run(2, false).trace_hash);
    assert!(traced.trace.is_sorted_by_key(|event| event.at));
    let mut lines = traced.trace.iter().map(ToString::to_string);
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
        let plant = |options: &mut Options| options.fault = Some(fault);
        let violation = (0..60).find_map(|seed| {
            let outcome =
                simulate(seed, options(&Settings::default()).with_adjustment(plant)).outcome;
            outcome
                .violation
                .filter(|violation| violation.property != "liveness")
        });
        let violation = violation.unwrap_or_else(|| panic!("{fault:?} survived"));
        assert!(violation.detail.starts_with("in group "), "{violation}");
    }
}
