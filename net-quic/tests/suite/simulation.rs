//! The whole-node simulator itself: replay, its model of a disk, and the failures that it reports.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine,
    fault::{Fault, Target},
    kv::{self, store::KeyValue},
    platform,
    storage::{founding::Founding, wal::RealFileSystem},
};
use net_quic::simulation::{Failure, Outcome, Simulation, TestCluster, World};
use net_quic::{ClusterDir, Role, node};
use raft::Raft;
use std::{any::Any, collections::BTreeSet, fs, future::pending, time::Duration};
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(60);
const MACHINE: NodeId = NodeId(1);

fn run_writes_under_faults(simulation: &Simulation) -> Outcome<Index> {
    simulation.run(async |world| {
        let cluster = TestCluster::start::<Raft, _>(&world, 3, |_, _| KeyValue::default());
        let mut session = cluster.client().session(TIMEOUT).await.unwrap();
        let write = async {
            for value in 0..30 {
                session.call(kv::put(b"key", &[value; 500])).await.unwrap();
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::join!(write, world.inject_random_faults(World::FAULTS, Duration::from_secs(2)));
        cluster.converge().await
    })
}

#[test]
#[ignore = "long tier: too slow without optimization"]
#[cfg_attr(not(tokio_unstable), ignore = "needs `--cfg tokio_unstable`")]
fn a_seed_replays_exactly_whether_or_not_it_is_traced() {
    let traced_simulation = Simulation::new(1).traced(true);
    let [first_outcome, second_outcome] =
        [(); 2].map(|()| run_writes_under_faults(&traced_simulation));
    assert!(first_outcome.result.unwrap() > Index(30));
    assert_eq!(first_outcome.trace, second_outcome.trace);
    assert!(first_outcome.trace.iter().any(|line| line.contains("this node leads")));
    assert!(!first_outcome.faults.is_empty());
    assert_eq!(first_outcome.digest, second_outcome.digest);
    assert_eq!(first_outcome.digest, run_writes_under_faults(&Simulation::new(1)).digest);
    assert_ne!(first_outcome.digest, run_writes_under_faults(&Simulation::new(2)).digest);
}

/// Writes two files, of which only `synced_file` is made durable. Then injects `fault` and returns both.
fn files_after_fault(seed: u64, fault: Fault) -> [Option<Vec<u8>>; 2] {
    Simulation::new(seed).check(async move |world| {
        world.install(MACHINE, async |process| {
            let (files, root) = (platform::files(), process.world().root());
            let synced_file = files.create(&root.join("synced"))?;
            synced_file.write_at(&[1; 1024], 0)?;
            synced_file.sync()?;
            files.sync_dir(root)?;
            synced_file.write_at(&[2; 1024], 0)?;
            files.create(&root.join("unsynced"))?.write_at(&[3], 0)?;
            pending().await
        });
        sleep(Duration::from_millis(10)).await;
        world.inject(&fault);
        sleep(Duration::from_millis(10)).await;
        ["synced", "unsynced"].map(|name| fs::read(world.root().join(name)).ok())
    })
}

#[test]
fn a_killed_process_keeps_its_unsynced_writes_and_a_power_loss_may_lose_any_of_them() {
    let target = Target::Node(MACHINE);
    assert_eq!(files_after_fault(1, Fault::Kill(target)), [Some(vec![2; 1024]), Some(vec![3])]);
    assert_eq!(files_after_fault(1, Fault::Lost(target)), [Some(vec![1; 1024]), None]);
    let (mut sector_outcomes, mut unsynced_outcomes) = (BTreeSet::new(), BTreeSet::new());
    for seed in 0..60 {
        let [synced_contents, unsynced_contents] = files_after_fault(seed, Fault::Powerloss);
        sector_outcomes.insert(synced_contents.map(|bytes| (bytes[0], bytes[512])));
        unsynced_outcomes.insert(unsynced_contents);
    }
    assert_eq!(sector_outcomes, [(1, 1), (1, 2), (2, 1), (2, 2)].map(Some).into());
    assert_eq!(unsynced_outcomes, [None, Some(vec![]), Some(vec![3])].into());
}

fn failure_of(program: impl AsyncFn() -> Result<(), &'static str> + 'static) -> Failure {
    let simulation = Simulation::new(1).with_time_limit(Duration::from_secs(2));
    let outcome = simulation.run(async move |world| {
        world.install(MACHINE, async move |_| Ok(program().await?));
        pending::<()>().await;
    });
    outcome.result.unwrap_err()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_run_reports_why_it_cannot_continue() {
    let exit_failure = failure_of(async || Err("no reason"));
    assert!(
        matches!(&exit_failure, Failure::Exited { machine: MACHINE, error } if error == "no reason")
    );

    let panic_failure = failure_of(async || {
        tokio::spawn(async { panic!("in a detached task") });
        pending().await
    });
    assert!(matches!(panic_failure, Failure::Panic { machine: MACHINE, .. }), "{panic_failure}");

    let thread_failure = failure_of(async || tokio::task::spawn_blocking(|| Ok(())).await.unwrap());
    assert!(matches!(thread_failure, Failure::Thread(MACHINE)), "{thread_failure}");

    let spin_failure = failure_of(async || {
        let spin = async {
            loop {
                tokio::task::coop::consume_budget().await;
                tokio::spawn(async {}).await.unwrap();
            }
        };
        tokio::spawn(spin).await.unwrap()
    });
    assert!(matches!(spin_failure, Failure::Livelock(MACHINE)), "{spin_failure}");

    let time_limit_failure = failure_of(async || pending().await);
    assert!(matches!(time_limit_failure, Failure::TimeLimit(_)), "{time_limit_failure}");
}

#[test]
fn a_fault_excuses_only_the_exit_that_it_explains() {
    let run_simulation = |is_error_from_fault| {
        let outcome = Simulation::new(1).run(async move |world| {
            let target = Target::Node(MACHINE);
            world.inject(&Fault::Eio(target));
            world.inject(&Fault::Skew { target, by: TIMEOUT, behind: false });
            world.install(MACHINE, async move |process| {
                let create =
                    |_| platform::files().create(&process.world().root().join("file")).err();
                match (0..1000).find_map(create) {
                    Some(error) if is_error_from_fault => Err(error.into()),
                    _ => Err("another reason".into()),
                }
            });
            sleep(Duration::from_millis(10)).await;
        });
        outcome.result
    };
    run_simulation(true).unwrap();
    assert!(matches!(run_simulation(false), Err(Failure::Exited { .. })));
}

struct PanicsAtCommand;

impl StateMachine for PanicsAtCommand {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        panic!("a bug in the application")
    }

    type Snapshot = std::iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

#[test]
fn a_panic_in_the_application_fails_the_run_with_its_message() {
    let outcome = Simulation::new(1).run(async |world| {
        let cluster = TestCluster::start::<Raft, _>(&world, 3, |_, _| PanicsAtCommand);
        let mut session = cluster.client().session(TIMEOUT).await.unwrap();
        let _ = session.call("command").await;
        pending::<()>().await;
    });
    let failure = outcome.result.unwrap_err().to_string();
    assert!(failure.contains("a bug in the application"), "{failure}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_saves_the_disks_of_its_peers_once_its_own_disk_has_room_again() {
    let run_simulation = |seed, is_host| {
        Simulation::new(seed).traced(true).run(async move |world| {
            let nodes = [NodeId(1), NodeId(2)];
            let addresses = nodes.map(|node| world.address(node));
            let dir =
                ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap();
            let data_dir = dir.data(MACHINE);
            let mut disks = Vec::new();
            for id in nodes {
                // A bootstrap in which no operator names the disks.
                let cluster_id = dir.identity(Role::Node(id)).unwrap().name().cluster;
                fs::remove_dir_all(dir.data(id)).unwrap();
                disks.push(node::init(&dir.data(id), cluster_id, id).unwrap());
                let dir = dir.clone();
                world.install(id, async move |_| {
                    let _running_node: Box<dyn Any> = match is_host {
                        true => Box::new(dir.start_host(dir.host_settings(id)?).await?),
                        false => Box::new(dir.start::<Raft, _>(id, KeyValue::default()).await?),
                    };
                    pending().await
                });
                sleep(Duration::from_secs(1)).await;
                world.inject(&Fault::Enospc(Target::Node(MACHINE)));
            }
            sleep(Duration::from_secs(2)).await;
            world.heal();
            sleep(Duration::from_secs(2)).await;
            let founding_dir = if is_host { data_dir.join("groups/met") } else { data_dir };
            let founding = Founding::read(&RealFileSystem, &founding_dir).unwrap().unwrap();
            assert_eq!(founding.disks.get(&nodes[1]), Some(&disks[1]));
        })
    };
    for is_host in [false, true] {
        // Half of the seeds leave a little room on the full disk.
        let seeds_with_failed_write = (1..=64).filter(|seed| {
            let outcome = run_simulation(*seed, is_host);
            outcome.result.unwrap();
            outcome.trace.iter().any(|line| line.contains("cannot save the peers' disk IDs"))
        });
        assert_eq!(seeds_with_failed_write.take(3).count(), 3);
    }
}

/// Found by whole-node seeds: the node noticed only at its next check, up to 15 minutes later.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_certificate_is_renewed_soon_after_the_clock_jumps_towards_its_expiry() {
    Simulation::new(1).check(async |world| {
        let cluster = TestCluster::start::<Raft, _>(&world, 1, |_, _| KeyValue::default());
        cluster.leader().await;
        let read_certificate = || fs::read(world.root().join("cluster/node-1.pem")).unwrap();
        let original_certificate = read_certificate();
        sleep(Duration::from_secs(35)).await;
        assert_eq!(read_certificate(), original_certificate);
        world.inject(&Fault::Skew {
            target: Target::Node(MACHINE),
            by: net_quic::VALIDITY - Duration::from_secs(24 * 3600),
            behind: false,
        });
        sleep(Duration::from_secs(35)).await;
        assert_ne!(read_certificate(), original_certificate);
    });
}
