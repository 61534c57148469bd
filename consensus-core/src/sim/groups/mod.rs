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
    operated::OperatorConfig,
    operator::Operated,
    phases::{MachineRequest, Phase, PhaseRunner, choose_core},
    run::{
        Outcome, Settings, configuration_failure, describe_config, draw_clients, draw_faults,
        draw_node_count, draw_world, numbered_members, set_up, violation_from_panic,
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

/// Runs one seed with `group_count` replicated logs. With `operator_config`, each group has an operator.
pub(super) fn run_hosts(
    seed: u64,
    settings: &Settings,
    group_count: u16,
    subject: &mut dyn Subject<'_>,
    operator_config: Option<&OperatorConfig>,
) -> (Outcome, Operated) {
    let (mut shape_rng, contract) = (Chance::new(seed, purpose::SHAPE), subject.contract());
    let default_node_count = draw_node_count(&mut shape_rng, settings);
    let (initial_node_count, node_count) = operator_config
        .map_or((default_node_count, default_node_count), |operator_config| {
            operator_config.draw_nodes(seed, settings, contract, default_node_count)
        });
    let mut outcome = Outcome { seed, nodes: node_count, ..Outcome::default() };
    if group_count == 0 || contract != Contract::ReplicatedLog {
        return configuration_failure(
            outcome,
            &"a run needs at least one group, and groups must be replicated logs",
        );
    }
    let (initial_members, members) = match numbered_members(initial_node_count)
        .and_then(|initial_members| Ok((initial_members, numbered_members(node_count)?)))
    {
        Ok(member_sets) => member_sets,
        Err(e) => return configuration_failure(outcome, &e),
    };
    let world_config = draw_world(&mut shape_rng);
    let drawn_config = subject.draw(seed, &initial_members);
    // Only the operators know which disks their groups can afford to lose.
    let nodes_needed =
        operator_config.map_or_else(|| subject.nodes_needed(&members), |_| node_count);
    let damageable_disk_count = members.count().saturating_sub(nodes_needed);
    let faults = draw_faults(seed, settings, drawn_config.excluded_faults, damageable_disk_count);
    outcome.drawn = describe_config(&drawn_config.options_text, &world_config, &faults);
    let mut rng = Chance::new(seed, purpose::GROUPS);
    // Quiescence needs liveness probes, whose timeout comes from the algorithm.
    let quiesce_after = drawn_config.timeouts.as_ref().map(|_| rng.below(4) as u8);
    let mut group_runners = Vec::new();
    for group in 0..group_count {
        let group_seed = rng.bits();
        let plan = WorldPlan {
            seed: group_seed,
            initial_members: &initial_members,
            members: members.clone(),
            config: world_config.clone(),
            group: Some(GroupId(group.into())),
        };
        let (mut world, operator) = match set_up(subject, plan, operator_config) {
            Ok(world_and_operator) => world_and_operator,
            Err(e) => return configuration_failure(outcome, &e),
        };
        world.crash_may_lose_and_tear =
            (faults.is_enabled(FaultKind::Lost), faults.is_enabled(FaultKind::Torn));
        world.trace = settings.trace.then(Vec::new);

        world.quiesce_after = quiesce_after;
        if group == 0
            && let Some(timeouts) = &drawn_config.timeouts
        {
            world.start_probes(timeouts);
        }
        let workload = Box::new(KeyValue::draw(&mut shape_rng));
        let mut clients = draw_clients(&mut shape_rng);
        if let Some(operator_config) = operator_config {
            operator_config.slow_down_clients(group_seed, &mut clients);
        }
        // Let some groups quiesce between operations while others keep the disk busy.
        clients.think_time_nanos <<= rng.below(4);
        let no_faults = Faults::draw(seed, &[], 0);
        let mut runner = PhaseRunner::new(world, no_faults, workload, clients, nodes_needed);
        runner.operator = operator;
        group_runners.push(runner);
    }
    let mut hosts = Hosts::new(group_runners, faults, rng);
    let run_all = || hosts.run_all(seed, settings, &mut outcome);
    let result = catch_unwind(AssertUnwindSafe(run_all));
    let run_result = result.unwrap_or_else(|panic| Err(violation_from_panic(panic)));
    let mut operator_counts = Operated::default();
    let operators = hosts.groups.iter().filter_map(|runner| runner.operator.as_ref());
    operators.for_each(|operator| operator_counts.add(&operator.counts));
    (hosts.finish(run_result.err(), outcome), operator_counts)
}

/// The machines, and the groups on them.
struct Hosts<'a> {
    groups: Vec<PhaseRunner<'a>>,
    /// Lent to the group whose turn it is.
    faults: Faults,
    machines: Vec<(MachineState, SharedLog)>,
    /// Each group's counts of lost and torn writes as of its last crash.
    loss_counts_by_group: Vec<(u64, u64)>,
    /// Groups that have changed, and whose faults, clients and neighbours have yet to react.
    changed_groups: VecDeque<usize>,
    /// The group whose turn it is, or was last.
    current_group: Option<usize>,
    now: Time,
    rng: Chance,
    trace: Vec<TraceEvent>,
    /// The group of the last event in the trace.
    last_traced_group: Option<usize>,
}

impl<'a> Hosts<'a> {
    fn new(groups: Vec<PhaseRunner<'a>>, faults: Faults, rng: Chance) -> Self {
        let new_machine = |node| (MachineState::from_node(node), SharedLog::new(groups.len()));
        Self {
            machines: groups[0].world.nodes.iter().map(new_machine).collect(),
            loss_counts_by_group: alloc::vec![(0, 0); groups.len()],
            groups,
            faults,
            changed_groups: VecDeque::new(),
            current_group: None,
            now: Time::default(),
            rng,
            trace: Vec::new(),
            last_traced_group: None,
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
        let group_count = self.groups.len();
        for group in 0..group_count {
            let later_group_count = (group_count - 1 - group) as u64;
            let group_settings = Settings {
                operations: (settings.operations + later_group_count) / group_count as u64,
                ..settings.clone()
            };
            self.current_group = Some(group);
            self.groups[group].begin(self.rng.bits(), &group_settings)?;
            self.end_turn(group);
        }
        self.faults.schedule_first_faults(&mut *self.groups[0].world);
        self.run_until(Phase::Lingering)?;
        let first_runner = &self.groups[0];
        let has_quorums =
            |core_nodes: &[usize]| self.groups.iter().all(|runner| runner.has_quorums(core_nodes));
        let core_nodes = match first_runner.operator {
            Some(_) => choose_core(seed, first_runner.intact_nodes(), &has_quorums),
            None => first_runner.draw_core(seed),
        };
        self.heal(&core_nodes, &mut |runner| runner.begin_liveness(core_nodes.clone(), settings))?;
        self.run_until(Phase::Finished)?;
        for (group, runner) in self.groups.iter_mut().enumerate() {
            self.current_group = Some(group);
            for (property, check_count) in runner.check_run(settings)? {
                *outcome.checks.entry(property).or_default() += check_count;
            }
        }
        Ok(())
    }

    /// Calls `heal_group` for every group, after which only the machines of `core_nodes` have to work.
    fn heal(
        &mut self,
        core_nodes: &[usize],
        heal_group: &mut dyn FnMut(&mut PhaseRunner<'a>) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        // The other machines go down in all groups together, with one prefix of the shared log.
        let has_operator = self.groups[0].operator.is_some();
        for node_index in (0..self.machines.len())
            .filter(|node_index| has_operator && !core_nodes.contains(node_index))
        {
            self.hold_down(0, node_index)?;
        }
        (0..self.groups.len()).try_for_each(|group| self.run_turn(group, heal_group))
    }

    /// Takes a machine down and keeps it down, in `group` and then in all others.
    fn hold_down(&mut self, group: usize, node_index: usize) -> Result<(), Violation> {
        self.run_turn(group, &mut |runner| {
            runner.world.hold_down(node_index);
            Ok(())
        })?;
        self.propagate_machine_state(group)
    }

    /// Executes a machine-wide request from the operator of `group`.
    fn serve_operator(&mut self, group: usize) -> Result<(), Violation> {
        let group_count = self.groups.len();
        match self.groups[group].machine_request.take() {
            Some(MachineRequest::LoseDisk(node_index)) => {
                if !self.groups.iter().all(|runner| runner.can_lose_disk(node_index)) {
                    return Ok(());
                }
                self.hold_down(group, node_index)?;
                for other_group in 0..group_count {
                    self.run_turn(other_group, &mut |runner| runner.lose_disk(node_index))?;
                }
                self.apply_change(group, &mut |world| world.release(node_index))
            }
            Some(MachineRequest::HealAll) => {
                let intact_nodes = self.groups[group].intact_nodes();
                self.changed_groups.extend(0..group_count);
                self.heal(&intact_nodes, &mut |runner| runner.heal_only(intact_nodes.clone()))
            }
            None => Ok(()),
        }
    }

    /// Runs until every group has reached `phase`.
    fn run_until(&mut self, phase: Phase) -> Result<(), Violation> {
        self.changed_groups.extend(0..self.groups.len());
        self.react_to_changes()?;
        while self.groups.iter().any(|runner| runner.phase < phase) {
            let next_events = self.groups.iter().zip(0..);
            let next_events = next_events
                .filter_map(|(runner, group)| Some((runner.world.next_event_at()?, group)));
            let Some((due_at, group)) = next_events.min() else {
                return Ok(());
            };
            self.now = due_at;
            self.step(group)?;
        }
        Ok(())
    }

    fn step(&mut self, mut group: usize) -> Result<(), Violation> {
        let mut step = Step::Idle;
        self.run_turn(group, &mut |runner| {
            step = runner.world.step()?;
            Ok(())
        })?;
        let callback = match step {
            Step::Called(encoded_callback) => Some(Callback::decode(encoded_callback)),
            Step::Event | Step::Idle => None,
        };
        if let Some(Callback::Inject(_)) = callback {
            // Pick a random group: a fault targets that group's leader, or waits for one of its
            // writes.
            group = self.rng.below(self.groups.len() as u64) as usize;
        }
        self.run_turn(group, &mut |runner| runner.handle_step(step))?;
        if let Some(Callback::Inject(_) | Callback::Heal(_)) = callback {
            let network = self.groups[group].world.network.clone();
            for runner in &mut self.groups {
                runner.world.network.copy_faults_from(&network);
            }
        }
        self.propagate_machine_state(group)?;
        self.serve_operator(group)?;
        for (node_index, unreachable_peer) in self.groups[0].world.take_unreachable_reports() {
            for other_group in 1..self.groups.len() {
                self.apply_change(other_group, &mut |world| {
                    world.report_unreachable(node_index, unreachable_peer)
                })?;
            }
        }
        self.react_to_changes()
    }

    fn react_to_changes(&mut self) -> Result<(), Violation> {
        while let Some(group) = self.changed_groups.pop_front() {
            self.run_turn(group, &mut PhaseRunner::react)?;
            self.propagate_machine_state(group)?;
        }
        Ok(())
    }

    /// Propagates changes of the machines in `group` to the other groups' replicas.
    fn propagate_machine_state(&mut self, group: usize) -> Result<(), Violation> {
        for node_index in 0..self.machines.len() {
            let world: &mut Environment = &mut self.groups[group].world;
            let (node, (previous_state, log)) =
                (&world.nodes[node_index], &mut self.machines[node_index]);
            let (machine_state, synced_lsn) =
                (MachineState::from_node(node), node.disk.synced_lsn());
            if machine_state == *previous_state && synced_lsn <= log.synced_lsn(group) {
                continue;
            }
            if previous_state.is_up && !machine_state.is_up {
                let (_, may_tear) = world.crash_may_lose_and_tear;
                let has_lost_records =
                    mem::replace(&mut self.loss_counts_by_group[group], world.loss_counts)
                        != world.loss_counts;
                let draw_surviving_count = |in_doubt_count| match may_tear {
                    true if self.rng.one_in(1, 2) => self.rng.within(0..=in_doubt_count),
                    false if !has_lost_records => in_doubt_count,
                    _ => 0,
                };
                // Count the fault once, however many groups it affects.
                if log.crash(group, synced_lsn, draw_surviving_count) && !has_lost_records {
                    world.loss_counts.1 += 1;
                    self.loss_counts_by_group[group] = world.loss_counts;
                }
            } else {
                log.sync(group, synced_lsn);
            }
            *previous_state = machine_state;
            for other_group in 0..self.groups.len() {
                let node = &self.groups[other_group].world.nodes[node_index];
                let synced_lsn = self.machines[node_index].1.synced_lsn(other_group);
                if MachineState::from_node(node) != machine_state
                    || node.disk.synced_lsn() < synced_lsn
                {
                    self.apply_change(other_group, &mut |world| {
                        machine_state.apply_to(world, node_index, synced_lsn)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Applies an external change to a group, and queues its reaction.
    fn apply_change(
        &mut self,
        group: usize,
        change_world: &mut dyn FnMut(&mut dyn AnyWorld) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.changed_groups.push_back(group);
        self.run_turn(group, &mut |runner| change_world(&mut *runner.world))
    }

    /// Runs `action` as a turn of `group` at the current time.
    fn run_turn(
        &mut self,
        group: usize,
        action: &mut dyn FnMut(&mut PhaseRunner<'a>) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.current_group = Some(group);
        let runner = &mut self.groups[group];
        runner.world.now = self.now.as_nanos();
        mem::swap(&mut runner.faults, &mut self.faults);
        let result = action(runner);
        mem::swap(&mut runner.faults, &mut self.faults);
        self.end_turn(group);
        result
    }

    /// Appends a group's new records to the machines' logs, and its events to the trace.
    fn end_turn(&mut self, group: usize) {
        let world: &mut Environment = &mut self.groups[group].world;
        for (node, (_, log)) in world.nodes.iter().zip(&mut self.machines) {
            log.write(group, node.disk.last_lsn());
        }
        let Some(trace) = world.trace.as_mut().filter(|trace| !trace.is_empty()) else {
            return;
        };
        if self.last_traced_group.replace(group) != Some(group) {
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
        for mut runner in self.groups {
            let mut group_outcome = Outcome::default();
            group_outcome.collect_counts(&runner);
            // After a panic the faults are still lent.
            group_outcome.faults = mem::take(&mut runner.faults.injected_counts);
            outcome.add(&group_outcome);
            self.faults.collect_counts(&*runner.world);
            hash.write_u64(runner.world.trace_hash());
        }
        outcome.add(&Outcome { faults: self.faults.injected_counts, ..Outcome::default() });
        Outcome { trace_hash: hash.finish(), trace: self.trace, ..outcome }
    }
}
