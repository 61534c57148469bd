//! Several groups on the same machines, as a host runs them.
//!
//! Each group is a separate world with its own clients and history, and all advance on one
//! timeline. A fault is injected into one of them, and its effect on a machine or link is copied to
//! the others at the same instant.

mod machine_state;
mod shared_log;

use super::{
    chance::{Chance, TraceHash},
    faults::{Callback, Faults},
    operated::Operation,
    operator::Operated,
    phases::{MachineRequest, Phase, Phases, choose_core},
    run::{
        Outcome, Settings, describe, draw_clients, draw_faults, draw_nodes, draw_world,
        first_nodes, refuse, set_up, violation_of,
    },
    subject::{Subject, WorldPlan},
    trace::{TraceEvent, What},
    workload::KeyValue,
    world::{AnyWorld, Environment, Step, purpose},
};
use crate::{Contract, GroupId, NodeId, Time, Violation, fault::FaultKind};
use alloc::{boxed::Box, collections::VecDeque, format, vec::Vec};
use core::{hash::Hasher as _, mem};
use machine_state::MachineState;
use shared_log::SharedLog;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs one seed with `groups` replicated logs. With `operation`, each group has an operator.
pub(super) fn run_hosts(
    seed: u64,
    settings: &Settings,
    groups: u16,
    subject: &mut dyn Subject<'_>,
    operation: Option<&Operation>,
) -> (Outcome, Operated) {
    let (mut shape, contract) = (Chance::new(seed, purpose::SHAPE), subject.contract());
    let default_count = draw_nodes(&mut shape, settings);
    let (count, nodes) = operation.map_or((default_count, default_count), |operation| {
        operation.draw_nodes(seed, settings, contract, default_count)
    });
    let mut outcome = Outcome {
        seed,
        nodes,
        ..Outcome::default()
    };
    if groups == 0 || contract != Contract::ReplicatedLog {
        return refuse(
            outcome,
            &"a run needs at least one group, and groups must be replicated logs",
        );
    }
    let (initial_members, members) =
        match first_nodes(count).and_then(|all_members| Ok((all_members, first_nodes(nodes)?))) {
            Ok(member_sets) => member_sets,
            Err(e) => return refuse(outcome, &e),
        };
    let world_config = draw_world(&mut shape);
    let drawn = subject.draw(seed, &initial_members);
    // Only the operators know which disks their groups can afford to lose.
    let needed = operation.map_or_else(|| subject.needed(&members), |_| nodes);
    let budget = members.count().saturating_sub(needed);
    let faults = draw_faults(seed, settings, drawn.excluded_faults, budget);
    outcome.drawn = describe(&drawn.options, &world_config, &faults);
    let mut rng = Chance::new(seed, purpose::GROUPS);
    // Quiescence needs liveness probes, whose timeout comes from the algorithm.
    let quiesce_after = drawn.timeouts.as_ref().map(|_| rng.below(4) as u8);
    let mut all = Vec::new();
    for group in 0..groups {
        let own_seed = rng.bits();
        let plan = WorldPlan {
            seed: own_seed,
            initial_members: &initial_members,
            members: members.clone(),
            config: world_config.clone(),
            group: Some(GroupId(group.into())),
        };
        let (mut world, operator) = match set_up(subject, plan, operation) {
            Ok(member_sets) => member_sets,
            Err(e) => return refuse(outcome, &e),
        };
        world.crash_damage = (faults.is_on(FaultKind::Lost), faults.is_on(FaultKind::Torn));
        world.trace = settings.trace.then(Vec::new);

        world.quiesce_after = quiesce_after;
        if group == 0
            && let Some(timeouts) = &drawn.timeouts
        {
            world.start_probes(timeouts);
        }
        let workload = Box::new(KeyValue::draw(&mut shape));
        let mut clients = draw_clients(&mut shape);
        if let Some(operation) = operation {
            operation.pace(own_seed, &mut clients);
        }
        // Let some groups quiesce between operations while others keep the disk busy.
        clients.think_time <<= rng.below(4);
        let no_faults = Faults::draw(seed, &[], 0);
        let mut phases = Phases::new(world, no_faults, workload, clients, needed);
        phases.operator = operator;
        all.push(phases);
    }
    let mut hosts = Hosts::new(all, faults, rng);
    let run_all = || hosts.run_all(seed, settings, &mut outcome);
    let result = catch_unwind(AssertUnwindSafe(run_all));
    let violation = result.unwrap_or_else(|panic| Err(violation_of(panic)));
    let mut operated = Operated::default();
    let operators = hosts
        .groups
        .iter()
        .filter_map(|group| group.operator.as_ref());
    operators.for_each(|operator| operated.add(&operator.done));
    (hosts.finish(violation.err(), outcome), operated)
}

/// The machines, and the groups on them.
struct Hosts<'a> {
    groups: Vec<Phases<'a>>,
    /// Lent to the group whose turn it is.
    faults: Faults,
    machines: Vec<(MachineState, SharedLog)>,
    /// Each group's counts of lost and torn writes as of its last crash.
    losses: Vec<(u64, u64)>,
    /// Groups that have changed, and whose faults, clients and neighbours have yet to react.
    changed: VecDeque<usize>,
    /// The group whose turn it is, or was last.
    current_group: Option<usize>,
    now: Time,
    rng: Chance,
    trace: Vec<TraceEvent>,
    /// The group of the last event in the trace.
    traced: Option<usize>,
}

impl<'a> Hosts<'a> {
    fn new(groups: Vec<Phases<'a>>, faults: Faults, rng: Chance) -> Self {
        let machine = |node| (MachineState::from_node(node), SharedLog::new(groups.len()));
        Self {
            machines: groups[0].world.nodes.iter().map(machine).collect(),
            losses: alloc::vec![(0, 0); groups.len()],
            groups,
            faults,
            changed: VecDeque::new(),
            current_group: None,
            now: Time::default(),
            rng,
            trace: Vec::new(),
            traced: None,
        }
    }

    /// Runs all groups through the phases in lockstep, and adds the checks of their histories to
    /// `outcome`.
    fn run_all(
        &mut self,
        seed: u64,
        settings: &Settings,
        outcome: &mut Outcome,
    ) -> Result<(), Violation> {
        let count = self.groups.len();
        for group in 0..count {
            let later_groups = (count - 1 - group) as u64;
            let share = Settings {
                operations: (settings.operations + later_groups) / count as u64,
                ..settings.clone()
            };
            self.current_group = Some(group);
            self.groups[group].begin(self.rng.bits(), &share)?;
            self.end_turn(group);
        }
        self.faults.begin(&mut *self.groups[0].world);
        self.until(Phase::Lingering)?;
        let first = &self.groups[0];
        let has_quorums = |core: &[usize]| self.groups.iter().all(|group| group.has_quorums(core));
        let core = match first.operator {
            Some(_) => choose_core(seed, first.intact(), &has_quorums),
            None => first.draw_core(seed),
        };
        self.heal(&core, &mut |phases| {
            phases.begin_liveness(core.clone(), settings)
        })?;
        self.until(Phase::Over)?;
        for (group, phases) in self.groups.iter_mut().enumerate() {
            self.current_group = Some(group);
            for (property, checks) in phases.check_run(settings)? {
                *outcome.checks.entry(property).or_default() += checks;
            }
        }
        Ok(())
    }

    /// Calls `heal` for every group, after which only the machines of `core` have to work.
    fn heal(
        &mut self,
        core: &[usize],
        heal: &mut dyn FnMut(&mut Phases<'a>) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        // The other machines go down in all groups together, with one prefix of the shared log.
        let is_operated = self.groups[0].operator.is_some();
        for node_index in
            (0..self.machines.len()).filter(|node_index| is_operated && !core.contains(node_index))
        {
            self.hold(0, node_index)?;
        }
        (0..self.groups.len()).try_for_each(|group| self.run_turn(group, heal))
    }

    /// Takes a machine down and keeps it down, in `group` and then in all others.
    fn hold(&mut self, group: usize, node_index: usize) -> Result<(), Violation> {
        self.run_turn(group, &mut |phases| {
            phases.world.hold(node_index);
            Ok(())
        })?;
        self.spread(group)
    }

    /// Executes a machine-wide request from the operator of `group`.
    fn serve_operator(&mut self, group: usize) -> Result<(), Violation> {
        let count = self.groups.len();
        match self.groups[group].machine_request.take() {
            Some(MachineRequest::LoseDisk(node_index)) => {
                if !self.groups.iter().all(|group| group.can_spare(node_index)) {
                    return Ok(());
                }
                self.hold(group, node_index)?;
                for other in 0..count {
                    self.run_turn(other, &mut |phases| phases.lose_disk(node_index))?;
                }
                self.change(group, &mut |world| world.release(node_index))
            }
            Some(MachineRequest::HealAll) => {
                let all = self.groups[group].intact();
                self.changed.extend(0..count);
                self.heal(&all, &mut |phases| phases.heal_only(all.clone()))
            }
            None => Ok(()),
        }
    }

    /// Runs until every group has reached `phase`.
    fn until(&mut self, phase: Phase) -> Result<(), Violation> {
        self.changed.extend(0..self.groups.len());
        self.settle()?;
        while self.groups.iter().any(|group| group.phase < phase) {
            let due = self.groups.iter().zip(0..);
            let due = due.filter_map(|(phases, group)| Some((phases.world.next()?, group)));
            let Some((due_at, group)) = due.min() else {
                return Ok(());
            };
            self.now = due_at;
            self.step(group)?;
        }
        Ok(())
    }

    fn step(&mut self, mut group: usize) -> Result<(), Violation> {
        let mut step = Step::Idle;
        self.run_turn(group, &mut |phases| {
            step = phases.world.step()?;
            Ok(())
        })?;
        let called = match step {
            Step::Called(word) => Some(Callback::read(word)),
            Step::Event | Step::Idle => None,
        };
        if let Some(Callback::Inject(_)) = called {
            // Pick a random group: a fault targets that group's leader, or waits for one of its
            // writes.
            group = self.rng.below(self.groups.len() as u64) as usize;
        }
        self.run_turn(group, &mut |phases| phases.follow(step))?;
        if let Some(Callback::Inject(_) | Callback::End(_)) = called {
            let network = self.groups[group].world.network.clone();
            for other in &mut self.groups {
                other.world.network.follow(&network);
            }
        }
        self.spread(group)?;
        self.serve_operator(group)?;
        for (node_index, lost) in self.groups[0].world.take_reported() {
            for other in 1..self.groups.len() {
                self.change(other, &mut |world| {
                    world.report_unreachable(node_index, lost)
                })?;
            }
        }
        self.settle()
    }

    fn settle(&mut self) -> Result<(), Violation> {
        while let Some(group) = self.changed.pop_front() {
            self.run_turn(group, &mut Phases::react)?;
            self.spread(group)?;
        }
        Ok(())
    }

    /// Propagates changes of the machines in `group` to the other groups' replicas.
    fn spread(&mut self, group: usize) -> Result<(), Violation> {
        for node_index in 0..self.machines.len() {
            let world: &mut Environment = &mut self.groups[group].world;
            let (node, (before, log)) = (&world.nodes[node_index], &mut self.machines[node_index]);
            let (machine, synced) = (MachineState::from_node(node), node.disk.synced());
            if machine == *before && synced <= log.synced(group) {
                continue;
            }
            if before.is_up && !machine.is_up {
                let (_, may_tear) = world.crash_damage;
                let has_lost = mem::replace(&mut self.losses[group], world.losses) != world.losses;
                let surviving = |in_doubt| match may_tear {
                    true if self.rng.one_in(1, 2) => self.rng.within(0..=in_doubt),
                    false if !has_lost => in_doubt,
                    _ => 0,
                };
                // Count the fault once, however many groups it affects.
                if log.crash(group, synced, surviving) && !has_lost {
                    world.losses.1 += 1;
                    self.losses[group] = world.losses;
                }
            } else {
                log.sync(group, synced);
            }
            *before = machine;
            for other in 0..self.groups.len() {
                let node = &self.groups[other].world.nodes[node_index];
                let synced = self.machines[node_index].1.synced(other);
                if MachineState::from_node(node) != machine || node.disk.synced() < synced {
                    self.change(other, &mut |world| {
                        machine.apply_to(world, node_index, synced)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Applies an external change to a group, and queues its reaction.
    fn change(
        &mut self,
        group: usize,
        change: &mut dyn FnMut(&mut dyn AnyWorld) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.changed.push_back(group);
        self.run_turn(group, &mut |phases| change(&mut *phases.world))
    }

    /// Runs `work` as a turn of `group` at the current time.
    fn run_turn(
        &mut self,
        group: usize,
        work: &mut dyn FnMut(&mut Phases<'a>) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.current_group = Some(group);
        let phases = &mut self.groups[group];
        phases.world.now = self.now.as_nanos();
        mem::swap(&mut phases.faults, &mut self.faults);
        let result = work(phases);
        mem::swap(&mut phases.faults, &mut self.faults);
        self.end_turn(group);
        result
    }

    /// Appends a group's new records to the machines' logs, and its events to the trace.
    fn end_turn(&mut self, group: usize) {
        let world: &mut Environment = &mut self.groups[group].world;
        for (node, (_, log)) in world.nodes.iter().zip(&mut self.machines) {
            log.write(group, node.disk.last());
        }
        let Some(trace) = world.trace.as_mut().filter(|trace| !trace.is_empty()) else {
            return;
        };
        if self.traced.replace(group) != Some(group) {
            self.trace.push(TraceEvent {
                at: self.now,
                node: NodeId(0),
                what: What::Note(format!("group {group}:")),
            });
        }
        self.trace.append(trace);
    }

    /// Sums the outcomes of all groups.
    fn finish(mut self, violation: Option<Violation>, mut outcome: Outcome) -> Outcome {
        let group = self.current_group.unwrap_or_default();
        // A panic may have interrupted the turn.
        self.end_turn(group);
        outcome.violation = violation.map(|violation| Violation {
            detail: format!("in group {group}: {}", violation.detail),
            ..violation
        });
        let mut hash = TraceHash::default();
        for mut phases in self.groups {
            let mut group_outcome = Outcome::default();
            group_outcome.count(&phases);
            // After a panic the faults are still lent.
            group_outcome.faults = mem::take(&mut phases.faults.fired);
            outcome.add(&group_outcome);
            self.faults.collect(&*phases.world);
            hash.write_u64(phases.world.trace_hash());
        }
        outcome.add(&Outcome {
            faults: self.faults.fired,
            ..Outcome::default()
        });
        Outcome {
            trace_hash: hash.finish(),
            trace: self.trace,
            ..outcome
        }
    }
}
