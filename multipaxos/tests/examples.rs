//! The example, as a user runs it: three processes, `kill -9`.
#![allow(clippy::unwrap_used)]

// The example's own tests. A test of the example itself would build it twice.
#[allow(dead_code)]
#[path = "../examples/lock_service/main.rs"]
mod lock_service;

use consensus_core::NodeId;
use net_quic::processes::{Listening, Processes, example};
use std::{
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

/// Runs one cluster at a time, because more processes would overload the machine and disturb
/// elections.
fn lock_cluster() -> MutexGuard<'static, ()> {
    static CLUSTER_LOCK: Mutex<()> = Mutex::new(());
    CLUSTER_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn start(test_name: &str) -> Processes {
    Processes::start(example("multipaxos", "lock_service"), test_name, 3)
}

fn next_line(client: &mut Listening) -> String {
    client.next_line().expect("it continues")
}

/// Waits until a client reports that it holds `name`. Returns its token.
fn wait_for_token(holder: &mut Listening, name: &str) -> u64 {
    let line = next_line(holder);
    let token = line.strip_prefix(&format!("held {name} "));
    token.expect(&line).parse().unwrap()
}

/// The resource that the lock protects.
#[derive(Default)]
struct Printer {
    /// The highest token seen.
    highest_token: Mutex<u64>,
    /// Held while a process is down. The next holder may get the lock before the previous one
    /// learns of its release, and with two processes down neither would get another response.
    outage_lock: Mutex<()>,
}

impl Printer {
    /// One client uses the printer. `victim` is killed meanwhile, or just before the client is done.
    fn use_printer(&self, service: &Processes, victim: NodeId, is_killed_first: bool) {
        let mut holder = service.listen(&["hold", "printer", "60"]);
        let token = wait_for_token(&mut holder, "printer");
        let mut highest_token = self.highest_token.try_lock().expect("no other client holds it");
        assert!(*highest_token < token, "{token} after {highest_token}");
        *highest_token = token;
        let _outage_guard = self.outage_lock.lock().unwrap();
        if is_killed_first {
            service.kill(victim);
        }
        let check_result = service.ask(&["check", "printer", &token.to_string()]);
        assert_eq!(check_result, Ok(String::new()), "the holder's token is good");
        if !is_killed_first {
            service.kill(victim);
        }
        drop(highest_token);
        assert!(holder.finish(), "it has not lost its lease");
        service.run(victim);
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_lock_is_exclusive_while_each_process_is_killed_in_turn() {
    let _cluster_guard = lock_cluster();
    let service = start("kill");
    let printer = Printer::default();
    thread::scope(|scope| {
        for client in 0..3 {
            let (service, printer) = (&service, &printer);
            scope.spawn(move || {
                for turn in 0..2 {
                    let victim = NODES[(client + turn) % 3];
                    printer.use_printer(service, victim, turn % 2 == 0);
                }
            });
        }
    });
    let stale_error = service.ask(&["check", "printer", "1"]).unwrap_err();
    assert!(stale_error.contains("stale"), "{stale_error}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_dead_holder_loses_the_lock_when_its_lease_expires_in_the_log() {
    let _cluster_guard = lock_cluster();
    let service = start("dead");
    let mut watcher = service.listen(&["watch", "leader"]);
    assert!(next_line(&mut watcher).starts_with("watching from "));
    let mut first_holder = service.listen(&["hold", "leader", "2"]);
    let old_token = wait_for_token(&mut first_holder, "leader");
    assert_eq!(next_line(&mut watcher), format!("granted leader {old_token}"));

    let mut second_holder = service.listen(&["hold", "leader", "60"]);
    first_holder.kill();
    service.kill(NODES[0]);
    service.run(NODES[0]);
    let new_token = wait_for_token(&mut second_holder, "leader");
    assert!(old_token < new_token, "{new_token} after {old_token}");
    assert_eq!(next_line(&mut watcher), format!("lost leader {old_token}"));
    assert_eq!(next_line(&mut watcher), format!("granted leader {new_token}"));
    let stale_check = service.ask(&["check", "leader", &old_token.to_string()]);
    assert!(stale_check.unwrap_err().contains("stale"));
    assert!(second_holder.finish());
    assert_eq!(next_line(&mut watcher), format!("lost leader {new_token}"));
}

/// An operator need not wait for the end of a long lease.
#[test]
#[ignore = "long tier: waits for real timeouts"]
fn the_lock_of_a_lost_client_can_be_freed() {
    let _cluster_guard = lock_cluster();
    let service = start("freed");
    let mut lost_client = service.listen(&["hold", "backup", "3600"]);
    wait_for_token(&mut lost_client, "backup");
    lost_client.kill();
    let session = service.ask(&["holder", "backup"]).unwrap();
    service.ask(&["close", &session]).unwrap();
    let holder_error = service.ask(&["holder", "backup"]).unwrap_err();
    assert!(holder_error.contains("the lock is free"), "{holder_error}");
}

fn signal(signal_flag: &str, client: &Listening) {
    let mut kill = Command::new("kill");
    kill.args([signal_flag, &client.process().to_string()]);
    assert!(kill.status().unwrap().success());
}

/// The holder's lease expires unnoticed, and its later actions are rejected for their stale token.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_holder_that_was_stopped_gives_up_when_it_resumes() {
    let _cluster_guard = lock_cluster();
    let service = start("stopped");
    let mut first_holder = service.listen(&["hold", "disk", "2"]);
    let old_token = wait_for_token(&mut first_holder, "disk");
    signal("-STOP", &first_holder);
    let mut second_holder = service.listen(&["hold", "disk", "60"]);
    let new_token = wait_for_token(&mut second_holder, "disk");
    assert!(old_token < new_token, "{new_token} after {old_token}");
    signal("-CONT", &first_holder);
    assert_eq!(first_holder.next_line(), None, "it holds nothing any more");
    assert!(!first_holder.finish());
    let check_result = service.ask(&["check", "disk", &new_token.to_string()]);
    assert_eq!(check_result, Ok(String::new()));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn sessions_wait_in_line_and_outlive_all_processes() {
    let _cluster_guard = lock_cluster();
    let service = start("line");
    let run_client = |args: &[&str]| service.ask(args);
    let [session_a, session_b, session_c] =
        ["a", "b", "c"].map(|_| run_client(&["open", "60"]).unwrap());
    let first_token = run_client(&["lock", &session_a, "door"]).unwrap();
    assert_eq!(run_client(&["lock", &session_a, "door"]), Ok(first_token.clone()));
    let rejection = run_client(&["try-lock", &session_b, "door"]).unwrap_err();
    assert!(rejection.contains(&format!("held under token {first_token}")));
    assert_eq!(run_client(&["lock", &session_b, "door"]), Ok("waiting, 0 before it".into()));
    let busy_error = run_client(&["try-lock", &session_b, "door"]).unwrap_err();
    assert!(busy_error.contains("another session has the lock"), "{busy_error}");
    assert_eq!(run_client(&["lock", &session_c, "door"]), Ok("waiting, 1 before it".into()));

    NODES.iter().for_each(|node| service.kill(*node));
    NODES.iter().for_each(|node| service.run(*node));
    run_client(&["release", &session_a, "door"]).unwrap();
    let second_token: u64 = run_client(&["lock", &session_b, "door"]).unwrap().parse().unwrap();
    assert!(first_token.parse::<u64>().unwrap() < second_token);
    run_client(&["release", &session_c, "door"]).unwrap();
    run_client(&["close", &session_b]).unwrap();
    let expired_error = run_client(&["keep", &session_b]).unwrap_err();
    assert!(expired_error.contains("no such session"), "{expired_error}");
    run_client(&["try-lock", &session_a, "door"]).unwrap();
}
