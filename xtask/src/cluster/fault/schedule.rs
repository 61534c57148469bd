//! Schedule of faults: when each begins and ends, and whether this machine can inject it.

use super::injector::spec_report;
use crate::{algorithms::meant, exit_status::refusal};
use bench::report::model::FaultReport;
use consensus_core::{
    NodeId,
    fault::{Fault, FaultError, FaultFamily, FaultKind, FaultSpec, Target, When},
    sorted::SortedSet,
};
use std::time::Duration;

/// The released [`Target`] cannot name all nodes, so such a fault is parsed with a stand-in.
const ALL_DISKS: &str = "slowdisk:all";
const ALL_DISKS_STAND_IN: &str = "slowdisk:majority";

/// A fault begins or ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Edge {
    /// The fault ends. Sorts first, so that a target healed at 3 s can be hit again at 3 s.
    Heal,
    /// The fault begins.
    Inject,
}

/// A moment at which a fault begins or ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FaultEvent {
    /// Time since measurement began.
    pub(crate) at: Duration,
    /// Whether the fault begins or ends.
    pub(crate) edge: Edge,
    /// Index of the fault, in the order in which they were given.
    pub(crate) fault_index: usize,
}

impl FaultEvent {
    /// Whether a fault begins.
    pub(crate) fn is_injection(&self) -> bool {
        self.edge == Edge::Inject
    }
}

/// All faults of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Schedule {
    /// In the order in which they were given.
    pub(crate) faults: Vec<FaultSpec>,
    /// In chronological order.
    pub(crate) events: Vec<FaultEvent>,
    /// The indexes of the faults that were given as [`ALL_DISKS`].
    all_disk_faults: Vec<usize>,
}

impl Schedule {
    /// Reads the faults of a run of `node_count` nodes that measures for `measured_time`.
    ///
    /// # Errors
    /// A refusal if a fault is invalid, names a node that does not exist, would never take effect,
    /// or is not supported on real processes.
    pub(crate) fn new(
        fault_texts: &[String],
        node_count: u16,
        measured_time: Duration,
    ) -> anyhow::Result<Self> {
        let mut schedule = Self::default();
        let mut known_node_count = node_count;
        for (fault_index, text) in fault_texts.iter().enumerate() {
            let parsed = match text.trim().to_lowercase().strip_prefix(ALL_DISKS) {
                Some(rest) if rest.is_empty() || rest.starts_with(['x', '×', '@']) => {
                    schedule.all_disk_faults.push(fault_index);
                    format!("{ALL_DISKS_STAND_IN}{rest}").parse()
                }
                _ => text.parse(),
            };
            let spec: FaultSpec = parsed.map_err(|error| parse_error(text, &error))?;
            if let Fault::Add(Target::Node(NodeId(new_node))) = spec.fault {
                if new_node != known_node_count + 1 {
                    return Err(refusal(format!(
                        "--fault '{text}' cannot be injected: the next node is node {}",
                        known_node_count + 1
                    )));
                }
                known_node_count = new_node;
            }
            check_targets_and_time(&spec, known_node_count, measured_time)
                .and_then(|()| check_supported(&spec.fault))
                .map_err(|cause| {
                    refusal(format!("--fault '{text}' cannot be injected: {cause}"))
                })?;
            let offset = start_offset(spec.when);
            schedule.events.push(FaultEvent { at: offset, edge: Edge::Inject, fault_index });
            if let Some(duration) = spec.lasting {
                schedule.events.push(FaultEvent {
                    at: offset + duration,
                    edge: Edge::Heal,
                    fault_index,
                });
            }
            schedule.faults.push(spec);
        }
        schedule.events.sort_unstable();
        schedule.check_readmits_follow_damage()?;
        Ok(schedule)
    }

    /// Reports of all faults, for a run of which nothing else is known.
    pub(crate) fn reports(&self) -> Vec<FaultReport> {
        let faults = self.faults.iter().enumerate();
        faults.map(|(index, spec)| self.report(index, start_offset(spec.when))).collect()
    }

    /// The report of a fault that begins at `now`, without its effects.
    pub(super) fn report(&self, fault_index: usize, now: Duration) -> FaultReport {
        let mut report = spec_report(&self.faults[fault_index], now);
        if self.targets_all_disks(fault_index) {
            report.target = "all".to_owned();
        }
        report
    }

    pub(super) fn targets_all_disks(&self, fault_index: usize) -> bool {
        self.all_disk_faults.contains(&fault_index)
    }

    /// Names a fault in a message: `--fault 'kill:2@1s'`.
    pub(super) fn flag(&self, fault_index: usize) -> String {
        let flag = format!("--fault '{}'", self.faults[fault_index]);
        if self.targets_all_disks(fault_index) {
            flag.replace(ALL_DISKS_STAND_IN, ALL_DISKS)
        } else {
            flag
        }
    }

    /// The first fault of one of these families.
    fn first_of(&self, families: &[FaultFamily]) -> Option<&FaultSpec> {
        let mut faults = self.faults.iter();
        faults.find(|spec| families.contains(&spec.fault.family()))
    }

    /// Whether any fault needs emulated links.
    pub(crate) fn needs_emulated_links(&self) -> bool {
        let families = [FaultFamily::Link, FaultFamily::Partition];
        self.first_of(&families).is_some()
    }

    /// The highest ID of a node that is added; zero if none is.
    pub(crate) fn highest_added_node(&self) -> u16 {
        let added_nodes = self.faults.iter().map(|spec| match spec.fault {
            Fault::Add(Target::Node(NodeId(node))) => node,
            _ => 0,
        });
        added_nodes.max().unwrap_or(0)
    }

    /// Whether any killed node is restarted.
    pub(crate) fn restarts_nodes(&self) -> bool {
        self.faults.iter().any(|spec| match spec.fault {
            Fault::Restart(_) => true,
            Fault::Kill(_) => spec.lasting.is_some(),
            _ => false,
        })
    }

    /// Whether any node has to inject faults into its own disk.
    pub(crate) fn has_disk_faults(&self) -> bool {
        let families = [FaultFamily::Disk, FaultFamily::Crash];
        self.first_of(&families).is_some()
    }

    /// Whether any fault breaks or damages a disk, so that nodes need one.
    pub(crate) fn needs_disks(&self) -> bool {
        self.has_disk_faults() || self.first_of(&[FaultFamily::Damage]).is_some()
    }

    /// A member can be readmitted only when its disk was damaged before.
    fn check_readmits_follow_damage(&self) -> anyhow::Result<()> {
        let mut damaged_targets: SortedSet<Option<Target>> = SortedSet::new();
        let injections = self.events.iter().filter(|event| event.is_injection());
        for event in injections {
            let spec = &self.faults[event.fault_index];
            match &spec.fault {
                fault if fault.family() == FaultFamily::Damage => {
                    damaged_targets.insert(fault.target());
                }
                Fault::Readmit(target) if !damaged_targets.contains(&Some(*target)) => {
                    return Err(refusal(format!(
                        "--fault '{spec}' cannot be injected: nothing damages the disk of {target} \
                         before"
                    )));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn parse_error(text: &str, error: &FaultError) -> anyhow::Error {
    let kind_names = FaultKind::ALL.iter().map(|kind| kind.word());
    let suggestion = match error {
        FaultError::UnknownKind(word) => meant(word, kind_names),
        _ => String::new(),
    };
    refusal(format!("invalid --fault '{text}': {error}{suggestion}"))
}

/// When a fault begins. One that counts system calls is armed from the start.
fn start_offset(trigger: When) -> Duration {
    match trigger {
        When::At(offset) => offset,
        When::Start | When::Nth(_) => Duration::ZERO,
    }
}

/// Checks that the fault's nodes exist and that its time is within the run.
fn check_targets_and_time(
    spec: &FaultSpec,
    node_count: u16,
    measured_time: Duration,
) -> Result<(), String> {
    let targets = match spec.fault {
        Fault::Cut(a, b) => [Some(a), Some(b)],
        _ => [spec.fault.target(), None],
    };
    for target in targets.into_iter().flatten() {
        match target {
            Target::Node(NodeId(node)) if node > node_count => {
                return Err(format!("there are {node_count} nodes, numbered from 1"));
            }
            Target::Follower | Target::Participant if node_count < 2 => {
                return Err("one node alone has no follower".to_owned());
            }
            _ => {}
        }
    }
    if start_offset(spec.when) >= measured_time {
        return Err(format!(
            "it would begin after the {} s that are measured",
            measured_time.as_secs_f64()
        ));
    }
    Ok(())
}

/// Checks that this machine can inject the fault into real processes. The error names the missing
/// capability.
fn check_supported(fault: &Fault) -> Result<(), String> {
    match fault.family() {
        FaultFamily::Clock => Err(format!(
            "it needs a clock of the node's own, which real processes here do not have; `cargo xtask sim --faults {}` does it",
            fault.kind()
        )),
        FaultFamily::Link
        | FaultFamily::Partition
        | FaultFamily::Process
        | FaultFamily::Crash
        | FaultFamily::Disk
        | FaultFamily::Damage
        | FaultFamily::Peer
        | FaultFamily::Membership => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(fault_texts: &[&str]) -> anyhow::Result<Schedule> {
        let fault_texts: Vec<_> = fault_texts.iter().map(|text| (*text).to_owned()).collect();
        Schedule::new(&fault_texts, 3, Duration::from_secs(8))
    }

    fn rejection(fault_texts: &[&str]) -> String {
        let error = schedule(fault_texts).expect_err("it cannot be injected");
        assert!(error.is::<crate::exit_status::Refusal>());
        let text = error.to_string();
        assert_eq!(text.lines().count(), 1, "{text}");
        text
    }

    #[test]
    fn events_are_chronological_and_healing_comes_first() {
        let schedule = schedule(&["isolate:2@3s+2s", "kill:leader@1s", "isolate:2@5s"])
            .expect("all can be done");
        let events: Vec<_> = schedule
            .events
            .iter()
            .map(|event| (event.at.as_secs(), event.edge, event.fault_index))
            .collect();
        assert_eq!(
            events,
            [(1, Edge::Inject, 1), (3, Edge::Inject, 0), (5, Edge::Heal, 0), (5, Edge::Inject, 2)]
        );
    }

    #[test]
    fn unsupported_fault_is_rejected_with_a_reason() {
        for (fault_texts, reason) in [
            (&["explode:2"][..], "explode"),
            (&["kill:4@1s"], "there are 3 nodes"),
            (&["cut:1-9@1s"], "there are 3 nodes"),
            (&["kill:1@8s"], "8 s that are measured"),
            (&["skew:2+50ms"], "a clock of the node's own"),
            (&["add:5@1s"], "the next node is node 4"),
            (&["kill:4@2s", "add:4@1s"], "there are 3 nodes"),
            (&["readmit:2@1s"], "nothing damages the disk of 2"),
        ] {
            let message = rejection(fault_texts);
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn a_restart_may_name_the_number_of_a_role_that_was_killed() {
        assert!(schedule(&["kill:leader@1s", "restart:leader@2s"]).is_ok());
        assert!(schedule(&["kill:leader@1s", "restart:1@2s"]).is_ok());
    }

    #[test]
    fn joining_node_can_be_faulted_and_removed() {
        let schedule = schedule(&["add:4@1s", "kill:4@2s", "remove:4@3s"]).expect("it can be done");
        assert_eq!(schedule.highest_added_node(), 4);
    }

    #[test]
    fn single_node_has_no_follower() {
        let error = Schedule::new(&["kill:follower@1s".to_owned()], 1, Duration::from_secs(8));
        assert!(error.is_err());
    }

    #[test]
    fn all_disks_are_slowed_by_one_fault() {
        let schedule =
            schedule(&["slowdisk:majority", "slowdisk:allx10ms@1s"]).expect("valid faults");
        let targets: Vec<_> = schedule.reports().into_iter().map(|fault| fault.target).collect();
        assert_eq!(targets, ["majority", "all"]);
        assert_eq!(schedule.flag(1), "--fault 'slowdisk:all×10ms@1s'");
        assert!(!rejection(&["slowdisk:allx10"]).contains("majority"));
    }
}
