//! Injects the faults of [`consensus_core::fault`] into a simulation, and removes them again.

use super::{
    disk::Trap,
    network::FaultRule,
    state::{TICK, lock},
    world::{MachineSlot, World},
};
use consensus_core::{
    NodeId,
    fault::{Fault, FaultKind, Rate, Target},
};
use futures_util::future::join;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

/// A trap hits one of this many modifying file operations. A start takes about as many.
const TRAP_WINDOW_OPERATIONS: u64 = 24;

const DAY: Duration = Duration::from_secs(24 * 3600);

type Undo = Box<dyn FnOnce(&World)>;

#[derive(Default)]
pub(super) struct ActiveFaults {
    last_fault_id: u64,
    /// By the ID of the fault.
    undo_actions: Vec<(u64, Undo)>,
    pub(super) counts: BTreeMap<FaultKind, u64>,
}

impl World {
    /// The kinds of faults that [`inject`](Self::inject) supports.
    ///
    /// Some kinds do more here than in other tools. Half of the pauses are suspensions, during
    /// which the monotonic clock stops. `torn` cuts the power at one of the next file operations,
    /// and `eio` fails one of them and one read.
    /// `slow` delays applications, snapshots and other blocking work. `skew`
    /// makes the wall clock jump.
    pub const FAULTS: &[FaultKind] = {
        use FaultKind::*;
        &[
            Drop, Dup, Reorder, Delay, Cut, Isolate, Deaf, Mute, Star, Chain, Kill, Restart,
            Powerloss, Pause, Slow, Skew, Torn, Lost, Eio, Enospc, Slowdisk, Garbage,
        ]
    };

    /// Injects `fault`, which lasts until [`heal`](Self::heal). A target that no machine matches,
    /// such as the leader during an election, is replaced by a random machine.
    ///
    /// # Panics
    /// For a kind that is not in [`FAULTS`](Self::FAULTS).
    pub fn inject(&self, fault: &Fault) {
        self.begin_fault(fault);
    }

    /// Removes all faults. Machines that a fault has stopped start again.
    pub fn heal(&self) {
        self.note("all faults end");
        self.undo_faults(|_| true);
    }

    /// Injects random faults of `kinds` for `duration`, at most two at a time. All of them have
    /// ended when this returns.
    ///
    /// # Panics
    /// For a kind that is not in [`FAULTS`](Self::FAULTS).
    pub async fn inject_random_faults(&self, kinds: &[FaultKind], duration: Duration) {
        let end = self.elapsed() + duration;
        let sleep_up_to = async |max_duration| {
            sleep(self.duration_up_to(max_duration).min(end.saturating_sub(self.elapsed()))).await;
        };
        let inject_sequentially = async || {
            while self.elapsed() < end {
                if let Some(kind) = self.pick(kinds) {
                    let fault = self.random_fault(kind);
                    let id = self.begin_fault(&fault);
                    // Longer than an idle timeout sometimes, so that connections are lost too.
                    sleep_up_to(Duration::from_secs(if self.0.state.one_in(8) { 8 } else { 2 }))
                        .await;
                    self.note(format_args!("fault ends: {fault}"));
                    self.undo_faults(|other_id| other_id == id);
                }
                sleep_up_to(Duration::from_secs(1)).await;
            }
        };
        join(inject_sequentially(), inject_sequentially()).await;
    }

    /// Counts a fault that the test has injected by its own means, and adds it to the trace.
    pub fn record_fault(&self, fault: &Fault) {
        self.note(format_args!("fault: {fault}"));
        *self.0.faults.borrow_mut().counts.entry(fault.kind()).or_default() += 1;
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> Option<T> {
        let last_index = choices.len().checked_sub(1)?;
        Some(choices[self.random(0..=last_index as u64) as usize])
    }

    /// Short durations are as likely as long ones.
    fn duration_up_to(&self, max_duration: Duration) -> Duration {
        TICK + self.0.state.random_delay(max_duration / (1 << self.random(0..=3)))
    }

    fn random_fault(&self, kind: FaultKind) -> Fault {
        let state = &self.0.state;
        let random_machine = || Target::Node(self.pick(&self.machines()).unwrap_or(NodeId(1)));
        let random_target = || match self.leader().filter(|_| state.one_in(2)) {
            Some(leader) => Target::Node(leader),
            None => random_machine(),
        };
        let random_rate = |max_percent| Rate(10_000 * self.random(1..=max_percent) as u32);
        match kind {
            FaultKind::Drop => Fault::Drop(random_rate(30)),
            FaultKind::Dup => Fault::Dup(random_rate(50)),
            FaultKind::Reorder => Fault::Reorder(random_rate(50)),
            FaultKind::Delay => {
                let mean = self.duration_up_to(Duration::from_millis(200));
                Fault::Delay { mean, jitter: state.random_delay(mean) }
            }
            FaultKind::Cut => Fault::Cut(random_target(), random_machine()),
            FaultKind::Isolate => Fault::Isolate(random_target()),
            FaultKind::Deaf => Fault::Deaf(random_target()),
            FaultKind::Mute => Fault::Mute(random_target()),
            FaultKind::Star => Fault::Star(random_machine()),
            FaultKind::Chain => Fault::Chain,
            FaultKind::Kill => Fault::Kill(random_target()),
            FaultKind::Restart => Fault::Restart(random_target()),
            FaultKind::Powerloss => Fault::Powerloss,
            FaultKind::Pause => Fault::Pause(random_target()),
            // Up to three seconds for each job: an application that hangs.
            FaultKind::Slow => {
                Fault::Slow(random_target(), 3 * 10_u32.pow(self.random(1..=3) as u32))
            }
            FaultKind::Skew => Fault::Skew {
                target: random_target(),
                // The longest jump lands outside the validity of every certificate.
                by: self.pick(&[DAY / 86_400, DAY / 48, DAY * 100]).unwrap_or_default(),
                behind: state.one_in(2),
            },
            FaultKind::Torn => Fault::Torn(random_target()),
            FaultKind::Lost => Fault::Lost(random_target()),
            FaultKind::Eio => Fault::Eio(random_target()),
            FaultKind::Enospc => Fault::Enospc(random_target()),
            FaultKind::Slowdisk => {
                Fault::Slowdisk(random_target(), self.duration_up_to(TICK * 800))
            }
            FaultKind::Garbage => Fault::Garbage(random_target()),
            kind => unsupported(kind),
        }
    }

    fn resolve_target(&self, target: Target) -> Vec<NodeId> {
        let (mut machines, leader) = (self.machines(), self.leader());
        let chosen_machine = match target {
            Target::Node(machine) => Some(machine),
            Target::Leader | Target::Coordinator => leader.or_else(|| self.pick(&machines)),
            Target::Follower | Target::Participant => {
                machines.retain(|machine| Some(*machine) != leader);
                self.pick(&machines)
            }
            Target::Majority => {
                machines.truncate(machines.len() / 2 + 1);
                return machines;
            }
        };
        chosen_machine.into_iter().collect()
    }

    fn undo_faults(&self, is_chosen: impl Fn(u64) -> bool) {
        let mut faults = self.0.faults.borrow_mut();
        let chosen_actions: Vec<_> =
            faults.undo_actions.extract_if(.., |(id, _)| is_chosen(*id)).collect();
        drop(faults);
        chosen_actions.into_iter().for_each(|(_, undo)| undo(self));
        lock(&self.0.state.network).rules.retain(|(id, _)| !is_chosen(*id));
    }

    /// Injects `fault` and returns its ID.
    fn begin_fault(&self, fault: &Fault) -> u64 {
        self.record_fault(fault);
        let mut faults = self.0.faults.borrow_mut();
        faults.last_fault_id += 1;
        let id = faults.last_fault_id;
        drop(faults);
        let targets =
            fault.target().map_or_else(|| self.machines(), |target| self.resolve_target(target));
        if let Some(rules) = self.network_rules(fault, &targets) {
            let rules = rules.into_iter().map(|rule| (id, rule));
            lock(&self.0.state.network).rules.extend(rules);
            return id;
        }
        for machine in targets {
            let revert = self.with_slot(machine, |slot| self.apply_to_machine(slot, fault));
            let undo = Box::new(move |world: &Self| world.with_slot(machine, revert));
            self.0.faults.borrow_mut().undo_actions.push((id, undo));
        }
        id
    }

    /// Returns `None` unless `fault` is a network fault.
    fn network_rules(&self, fault: &Fault, targets: &[NodeId]) -> Option<Vec<FaultRule>> {
        let block_rule = |from, to| FaultRule::Block { from, to };
        let machines = self.machines();
        // Cuts links between nodes only, so clients still reach both sides.
        let cut_rules = |is_cut: &dyn Fn(NodeId, NodeId) -> bool| {
            let pairs = machines.iter().flat_map(|a| machines.iter().map(move |b| (*a, *b)));
            let pairs = pairs.filter(|(a, b)| a != b && (is_cut(*a, *b) || is_cut(*b, *a)));
            pairs.map(|(a, b)| block_rule(Some(a), Some(b))).collect()
        };
        let rules_per_target = |make_rule: &dyn Fn(NodeId) -> FaultRule| {
            targets.iter().copied().map(make_rule).collect()
        };
        let is_target = |machine| targets.contains(&machine);
        Some(match *fault {
            Fault::Drop(rate) => vec![FaultRule::Drop(rate)],
            Fault::Dup(rate) => vec![FaultRule::Duplicate(rate)],
            Fault::Reorder(rate) => vec![FaultRule::Reorder(rate)],
            Fault::Delay { mean, jitter } => vec![FaultRule::Delay { mean, jitter }],
            Fault::Cut(_, other_side) => {
                let other_side = self.resolve_target(other_side);
                cut_rules(&|a, b| is_target(a) && other_side.contains(&b))
            }
            Fault::Isolate(_) => cut_rules(&|a, b| is_target(a) && !is_target(b)),
            Fault::Star(_) => cut_rules(&|a, b| !is_target(a) && !is_target(b)),
            Fault::Chain => {
                cut_rules(&|a, b| machines.iter().any(|middle| a < *middle && *middle < b))
            }
            Fault::Deaf(_) => rules_per_target(&|machine| block_rule(None, Some(machine))),
            Fault::Mute(_) => rules_per_target(&|machine| block_rule(Some(machine), None)),
            Fault::Garbage(_) => rules_per_target(&FaultRule::Garbage),
            _ => return None,
        })
    }

    /// Applies a fault to one machine, and returns the function that reverts it.
    fn apply_to_machine(
        &self,
        slot: &mut MachineSlot,
        fault: &Fault,
    ) -> Box<dyn FnOnce(&mut MachineSlot)> {
        let machine = std::sync::Arc::clone(&slot.machine);
        let (mut conditions, mut disk) = (lock(&machine.conditions), lock(&machine.disk));
        match *fault {
            Fault::Kill(_) | Fault::Restart(_) | Fault::Lost(_) | Fault::Powerloss => {
                match fault {
                    Fault::Restart(_) => slot.terminate(),
                    _ => slot.kill(),
                }
                match fault {
                    Fault::Lost(_) => disk.power_loss_survival_percent = Some(0),
                    Fault::Powerloss => {
                        disk.power_loss_survival_percent = Some(self.random(0..=100))
                    }
                    _ => {}
                }
                slot.outage_count += 1;
                Box::new(|slot| slot.outage_count -= 1)
            }
            Fault::Pause(_) => {
                conditions.pause_count += 1;
                conditions.is_suspended = self.0.state.one_in(2);
                Box::new(|slot| lock(&slot.machine.conditions).pause_count -= 1)
            }
            Fault::Slow(_, factor) => {
                let delay = TICK * factor;
                conditions.blocking_delay += delay;
                Box::new(move |slot| lock(&slot.machine.conditions).blocking_delay -= delay)
            }
            Fault::Slowdisk(_, delay) => {
                conditions.sync_delay += delay;
                Box::new(move |slot| lock(&slot.machine.conditions).sync_delay -= delay)
            }
            Fault::Skew { by, behind, .. } => {
                conditions.skew = (by, behind);
                slot.clock_fault_count += 1;
                slot.running_process
                    .iter()
                    .for_each(|running_process| running_process.context.note_wrong_clock());
                Box::new(|slot| {
                    slot.clock_fault_count -= 1;
                    lock(&slot.machine.conditions).skew = Default::default();
                })
            }
            Fault::Torn(_) | Fault::Eio(_) => {
                let trap = match fault {
                    Fault::Torn(_) => Trap::PowerLoss,
                    _ => Trap::Error,
                };
                // Sometimes much later, to reach the rarer operations of snapshots and segments.
                let max_operations = TRAP_WINDOW_OPERATIONS << self.random(0..=3);
                disk.trap = Some((trap, self.random(0..=max_operations)));
                if matches!(trap, Trap::Error) {
                    disk.reads_until_error = Some(self.random(0..=TRAP_WINDOW_OPERATIONS));
                }
                Box::new(|slot| {
                    let mut disk = lock(&slot.machine.disk);
                    (disk.trap, disk.reads_until_error) = (None, None);
                })
            }
            Fault::Enospc(_) => {
                disk.free_bytes = Some(self.random(0..=1) * self.random(0..=16 << 10));
                Box::new(|slot| lock(&slot.machine.disk).free_bytes = None)
            }
            _ => unsupported(fault.kind()),
        }
    }
}

fn unsupported(kind: FaultKind) -> ! {
    panic!("a simulation cannot inject `{kind}`; `World::FAULTS` lists the kinds that it can")
}
