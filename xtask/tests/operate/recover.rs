//! Recovery after most disks are lost: the surviving data is reported, and a new cluster is created
//! from it.

use super::cluster::{Cluster, Load, TestDir, call, keys, keys_of, listed, places};
use consensus_core::{ClientId, storage::wal};
use rustix::process::Signal;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::atomic::Ordering::SeqCst,
    time::Instant,
};

async fn recovers_without_a_majority(algorithm: &str) {
    let directory = TestDir::new(&format!("recover-{algorithm}"));
    let mut old = Cluster::found(&directory, algorithm);
    let load = Load::start(old.client("client"));
    load.more(100).await;
    // From here on node 3 receives nothing.
    old.stop_node(3);
    load.more(100).await;
    let written = load.end().await;
    // Two of three nodes run, so every acknowledged write is on both disks.
    old.kill();
    fs::remove_dir_all(directory.0.join("old/data-2")).unwrap();

    let survivors = ["recover", "old/data-3", "old/data-1"];
    let before = fs::read(directory.0.join("old/data-1/identity")).unwrap();
    let said = directory.ended(0, &survivors);
    assert!(said.contains("best: old/data-1\n"), "{said}");
    assert!(said.contains("LOST: every entry after"), "{said}");
    // These two still form a majority.
    assert!(said.contains("start them instead"), "{said}");
    let (new, at) = (places(3), String::new());
    let at = at + &listed(&new);
    let into = ["--into", "new", "--at", &at];
    let words = [&survivors[..], &into].concat();
    let said = directory.ended(2, &words);
    assert!(
        said.contains("--accept-loss") && !directory.0.join("new").exists(),
        "{said}"
    );
    // The survivors are printed first, and the cluster is created even though the output pipe is
    // closed.
    let accepted = [&words[..], &["--accept-loss"]].concat();
    assert_eq!(directory.ended_unread(&accepted), Some(0));
    assert_eq!(
        fs::read(directory.0.join("old/data-1/identity")).unwrap(),
        before
    );

    let new = Cluster::start(directory.0.join("new"), new);
    assert_eq!(keys(&new.client("client"), written).await, written);
    let load = Load::start(new.client("client"));
    load.more(20).await;
    load.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_continues_from_the_best_survivor_once_the_loss_was_accepted() {
    recovers_without_a_majority("raft").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multipaxos_continues_from_the_best_survivor_once_the_loss_was_accepted() {
    recovers_without_a_majority("multipaxos").await;
}

/// Two of three disks are destroyed while clients write. The third belongs to a node that was behind, so that
/// acknowledged writes are lost.
async fn two_disks_are_destroyed_under_load(algorithm: &str) {
    const CLIENTS: [&str; 4] = ["a", "b", "c", "d"];
    let directory = TestDir::new(&format!("destroyed-{algorithm}"));
    let mut old = Cluster::found(&directory, algorithm);
    let loads = CLIENTS.map(|name| Load::named(old.client("client"), name));
    for load in &loads {
        load.more(50).await;
    }
    old.signal(3, Signal::STOP);
    for load in &loads {
        load.more(100).await;
    }
    let since = Instant::now();
    for node in [1, 2] {
        old.kill_node(node);
        fs::remove_dir_all(directory.0.join(format!("old/data-{node}"))).unwrap();
    }
    old.kill_node(3);
    let acknowledged = loads.map(Load::abandon);

    let files = || {
        let entries = fs::read_dir(directory.0.join("old/data-3")).unwrap();
        let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        let bytes = files.iter().map(|file| fs::read(file).unwrap_or_default());
        bytes.collect::<Vec<_>>()
    };
    let before = files();
    let said = directory.ended(0, &["recover", "old/data-3"]);
    assert!(files() == before, "reading has changed the survivor");
    let new = places(3);
    let at = listed(&new);
    let into = ["recover", "old/data-3", "--into", "new", "--at", &at];
    directory.ended(0, &[&into[..], &["--accept-loss"]].concat());
    let new = Cluster::start(directory.0.join("new"), new);
    let client = new.client("client");
    call(&client, ClientId(5), 0, None).await;
    let serves = since.elapsed();

    // Each client's writes survive as a prefix without gaps: only the latest ones, after the entry
    // that the command reported, are lost.
    let last = said.lines().find_map(|line| {
        let rest = line.strip_prefix("LOST: every entry after ")?;
        rest.split('.').next()?.parse::<u64>().ok()
    });
    let last = last.unwrap_or_else(|| panic!("{said}"));
    let mut kept = Vec::new();
    for name in CLIENTS {
        kept.push(keys_of(&client, name, 1).await);
    }
    let total = |counts: &[u64]| counts.iter().sum::<u64>();
    let (kept, acknowledged) = (total(&kept), total(&acknowledged));
    assert!(
        kept <= last && kept < acknowledged,
        "{kept} of {acknowledged}: {said}"
    );
    let load = Load::start(new.client("client"));
    load.more(20).await;
    load.end().await;
    println!(
        "{algorithm}: served again {serves:.1?} after the loss, by 2 commands and 3 starts; of {acknowledged} \
         acknowledged writes {kept} are there, {} lost; said: every entry after {last}",
        acknowledged - kept
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_serves_again_after_two_of_three_disks_were_destroyed_under_load() {
    two_disks_are_destroyed_under_load("raft").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multipaxos_serves_again_after_two_of_three_disks_were_destroyed_under_load() {
    two_disks_are_destroyed_under_load("multipaxos").await;
}

#[test]
fn a_node_that_runs_is_not_a_survivor() {
    let directory = TestDir::new("recover-running");
    let cluster = Cluster::found(&directory, "raft");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { call(&cluster.client("client"), ClientId(5), 0, None).await });
    let said = directory.ended(2, &["recover", "old/data-1"]);
    assert!(said.contains("old/data-1"), "{said}");
}

/// Its log holds only the entries after the snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_snapshot_is_damaged_is_not_a_survivor() {
    let directory = TestDir::new("recover-damaged");
    let mut old = Cluster::found(&directory, "raft");
    let load = Load::start(old.client("client"));
    load.more(20).await;
    // Makes node 1 write a snapshot.
    let words = ["backup", "state.backup", "--config", "old/node-1.toml"];
    let backup = [&words[..], &["--node", "1"]].concat();
    tokio::task::block_in_place(|| directory.ended(0, &backup));
    load.more(20).await;
    load.end().await;
    old.kill();
    let snapshots = fs::read_dir(directory.0.join("old/data-1/snapshots")).unwrap();
    for entry in snapshots {
        let file = entry.unwrap().path();
        let mut bytes = fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&file, bytes).unwrap();
    }
    let said = directory.ended(0, &["recover", "old/data-1", "old/data-2"]);
    assert!(said.contains("left out: old/data-1"), "{said}");
    assert!(said.contains("best: old/data-2\n"), "{said}");
    let said = directory.ended(2, &["recover", "old/data-1"]);
    assert!(said.contains(&restore_command()), "{said}");
}

pub(crate) fn flip_bit(file: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// Corrupts one record of a node's log. `which` picks it, given the number of records.
pub(crate) fn damage_log(data: &Path, which: impl FnOnce(usize) -> usize) {
    let records = wal::places(data).unwrap();
    let record = &records[which(records.len())];
    flip_bit(&record.file, record.offset);
}

/// Disks of one batch fail together: the last log is read for the first time in months when the others are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_of_a_node_with_a_damaged_log_can_be_restored() {
    let directory = TestDir::new("recover-damaged-log");
    let mut old = Cluster::found(&directory, "raft");
    let load = Load::start(old.client("client"));
    load.more(20).await;
    // Makes node 1 write a snapshot.
    let words = ["backup", "state.backup", "--config", "old/node-1.toml"];
    let backup = [&words[..], &["--node", "1"]].concat();
    let written = load.written.load(SeqCst);
    tokio::task::block_in_place(|| directory.ended(0, &backup));
    load.more(20).await;
    load.end().await;
    old.kill();
    // These files are not needed here, because the records identify the protocol.
    for node in [1, 2] {
        flip_bit(&directory.0.join(format!("old/data-{node}/founding")), 20);
    }
    let said = directory.ended(0, &["recover", "old/data-1"]);
    assert!(said.contains("best: old/data-1\n"), "{said}");
    damage_log(&directory.0.join("old/data-1"), |_| 0);
    let said = directory.ended(0, &["recover", "old/data-1", "old/data-2"]);
    assert!(said.contains("left out: old/data-1"), "{said}");
    assert!(said.contains("best: old/data-2\n"), "{said}");

    let said = directory.ended(2, &["recover", "old/data-1"]);
    let named = said.split(&format!("{} ", restore_command())).nth(1);
    let file = named.and_then(|rest| rest.split(' ').next());
    let file = file.unwrap_or_else(|| panic!("{said}"));
    assert!(file.starts_with("old/data-1/snapshots/"), "{said}");
    let places = places(1);
    directory.ended(0, &["restore", file, "new", "--at", &listed(&places)]);
    let new = Cluster::start(directory.0.join("new"), places);
    keys(&new.client("client"), written).await;
}

/// Every state that the node once had is a legal one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_log_without_a_snapshot_counts_up_to_the_damage() {
    let directory = TestDir::new("recover-before-damage");
    let mut old = Cluster::found(&directory, "raft");
    let load = Load::start(old.client("client"));
    load.more(50).await;
    let written = load.end().await;
    old.kill();
    let data = directory.0.join("old/data-1");
    damage_log(&data, |records| records / 2);
    // Then the records before the damage have to show whose they are.
    flip_bit(&data.join("founding"), 20);
    let places = places(1);
    let at = listed(&places);
    let into = ["recover", "old/data-1", "--into", "new", "--at", &at];
    let said = directory.ended(0, &[&into[..], &["--accept-loss"]].concat());
    assert!(said.contains("up to the damage in its log"), "{said}");
    let new = Cluster::start(directory.0.join("new"), places);
    let kept = keys(&new.client("client"), 1).await;
    assert!(kept < written, "{kept} of {written}: {said}");
}

/// The log holds only the entries after the snapshot, so the node does not start.
#[test]
fn a_check_reports_the_missing_snapshot_that_the_log_starts_from() {
    let directory = TestDir::new("check-snapshot");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &listed(&places)]);
    let file = directory.0.join("old/node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("snapshot_bytes = 100\n{text}")).unwrap();
    let mut cluster = Cluster::start(directory.0.join("old"), places);
    let snapshots = cluster.dir.join("data-1/snapshots");
    let kept = || -> Vec<_> {
        let files = fs::read_dir(&snapshots).into_iter().flatten();
        let files = files.map(|file| file.unwrap().path());
        files
            .filter(|file| file.extension().is_some_and(|kind| kind == "snapshot"))
            .collect()
    };
    let write = || directory.ended(0, &["kv", "key", "value", "--config", "old/node-1.toml"]);
    while kept().is_empty() {
        write();
    }
    // The log has a record of it by then.
    write();
    cluster.stop_node(1);
    let check = ["node", "--check", "--config", "old/node-1.toml"];
    directory.ended(0, &check);
    kept()
        .iter()
        .for_each(|file| fs::remove_file(file).unwrap());
    let said = directory.ended(2, &check);
    assert!(said.contains("holds no snapshot"), "{said}");
}

/// The `restore` command as the program under test spells it in its messages.
fn restore_command() -> String {
    match crate::program().ends_with("consensus-node") {
        true => "consensus-node restore".to_owned(),
        false => "cargo xtask restore".to_owned(),
    }
}

/// A survivor may hold half a transaction: see `RecoveryError::Shards`.
#[test]
fn a_node_with_shards_is_rejected_with_the_remedy() {
    let directory = TestDir::new("recover-shards");
    let mut old = Cluster::found_with(&directory, "twophase", "shards = 2");
    directory.ended(0, &["kv", "key", "value", "--config", "old/node-1.toml"]);
    old.kill();
    let at = listed(&places(1));
    let survivors = ["recover", "old/data-1", "old/data-2"];
    let into = ["--into", "new", "--at", &at, "--accept-loss"];
    let error = directory.ended(2, &[&survivors[..], &into].concat());
    assert!(
        error.contains("with shards") && error.contains("restore a backup"),
        "{error}"
    );
    assert_eq!(directory.named("new"), 0);
}

#[test]
fn paxos_keeps_every_write_that_a_phase_1_quorum_holds() {
    let directory = TestDir::new("recover-paxos");
    let mut old = Cluster::found(&directory, "paxos");
    let put = |key, value| directory.ended(0, &["kv", key, value, "--config", "old/node-1.toml"]);
    put("a", "first");
    // Each survivor misses one write.
    old.stop_node(3);
    put("a", "second");
    old.start_node(3, crate::program().as_ref());
    old.stop_node(2);
    put("b", "third");
    old.kill();

    let addresses = places(1);
    let into = ["--into", "new", "--at", &listed(&addresses)];
    let output = directory.ended(2, &[&["recover", "old/data-2"][..], &into].concat());
    assert!(output.contains("--accept-loss"), "{output}");
    let survivors = ["recover", "old/data-2", "old/data-3"];
    let output = directory.ended(0, &[&survivors[..], &into].concat());
    assert!(output.contains("no acknowledged write is lost"), "{output}");

    let _new = Cluster::start(directory.0.join("new"), addresses);
    let get = |key| directory.ended(0, &["kv", key, "--config", "new/node-1.toml"]);
    assert!(get("a").contains("second") && get("b").contains("third"));
    directory.ended(0, &["kv", "a", "fourth", "--config", "new/node-1.toml"]);
    assert!(get("a").contains("fourth"));
}
