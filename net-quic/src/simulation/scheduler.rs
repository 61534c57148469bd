//! The main loop: advances virtual time, runs the processes, and restarts those that have exited.

use super::{
    Failure, Outcome, Simulation,
    process::{MainTask, Process},
    state::{State, lock},
    trace::{self, Trace},
    world::World,
};
use consensus_core::NodeId;
use std::{collections::BTreeMap, env, io, path::Path, sync::Arc, time::Duration};
use tempfile::TempDir;

pub(super) const TEST_MACHINE: NodeId = NodeId(0);

type Test = Box<dyn FnOnce(World) -> MainTask>;

pub(super) fn run(simulation: &Simulation, test: Test) -> Outcome<()> {
    let directory = temporary_directory();
    let root = directory.as_ref().map_or(Path::new("/nonexistent"), TempDir::path);
    let trace = Trace::new(root, simulation.is_traced);
    let mut state = State::new(simulation.seed, trace);
    state.planted_bug = simulation.planted_bug;
    state.seeds_runtime = simulation.seeds_runtime;
    let state = Arc::new(state);
    let world = World::new(Arc::clone(&state), root.to_owned());
    let result = directory.map_err(Failure::Io).and_then(|_directory| {
        let run = || run_processes(&world, &state, simulation.time_limit, test);
        tracing::dispatcher::with_default(&trace::subscriber(), run)
    });
    let fault_counts = world.finish();
    let mut trace = lock(&state.trace);
    Outcome {
        result,
        digest: trace.digest,
        trace: trace.lines.take().unwrap_or_default(),
        elapsed: state.elapsed(),
        events: trace.event_count,
        faults: fault_counts,
    }
}

/// In memory where possible, because some code outside the node's hot path syncs real files.
fn temporary_directory() -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("consensus-simulation-");
    match env::var_os("TMPDIR") {
        Some(_) => builder.tempdir(),
        None => builder.tempdir_in("/dev/shm").or_else(|_| builder.tempdir()),
    }
}

fn run_processes(
    world: &World,
    state: &State,
    time_limit: Duration,
    test: Test,
) -> Result<(), Failure> {
    let mut test_process = Process::start(world.new_context(TEST_MACHINE), test(world.clone()))?;
    let mut processes = BTreeMap::new();
    while state.elapsed() < time_limit {
        lock(&state.network).deliver(state.elapsed());
        if test_process.tick()?.is_some() {
            return Ok(());
        }
        for (context, main_task) in world.take_due_starts() {
            processes.insert(context.machine.id, Process::start(context, main_task)?);
        }
        let mut exited_machines = Vec::new();
        for (machine, process) in &mut processes {
            let exit_result = match process.context.is_alive() {
                true => process.tick()?,
                false => None,
            };
            if let Some(exit_result) = &exit_result {
                check_exit(process, exit_result)?;
            }
            if exit_result.is_some() || !process.context.is_alive() {
                exited_machines.push(*machine);
            }
        }
        for machine in exited_machines {
            drop(processes.remove(&machine));
            world.on_process_exit(machine);
        }
        world.recover_disks()?;
        state.advance_clock();
    }
    Err(Failure::TimeLimit(time_limit))
}

/// Fails the run if a program has failed without a fault that explains it.
fn check_exit(process: &Process, result: &Result<(), String>) -> Result<(), Failure> {
    let context = &process.context;
    let Err(error) = result else {
        context.log("the process exits");
        return Ok(());
    };
    context.log(format_args!("the process fails: {error}"));
    if context.is_alive() && !context.is_explained_by_fault(error) {
        return Err(Failure::Exited {
            machine: context.machine.id,
            error: lock(&context.state.trace).without_root(error),
        });
    }
    Ok(())
}
