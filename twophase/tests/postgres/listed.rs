//! A transaction stays listed for the operator until it is settled, and no other is listed.

use crate::{
    databases::{bank::Database as _, wait_until},
    participant::{Participant, YES, abort, commit, transaction_id},
    servers::Server,
};
use bytes::Bytes;
use consensus_core::{
    ClusterId, NodeId, Token, Wire, codec,
    contract::atomic_commit::{Event, Outcome, Request, Transaction, Vote},
    service::external::Resource as _,
    sim::manual_cluster::{Cluster, first},
};
use std::time::Duration;
use twophase::{
    Options, TwoPhase,
    postgres::{Discrepancy, Settings},
};

const INSERT: &str = "INSERT INTO t VALUES (1)";

fn discrepancies(participant: &Participant) -> Vec<(Transaction, Discrepancy)> {
    let unsettled_entries = participant.resource.watch().unsettled();
    let unsettled_entries = unsettled_entries.iter().map(|entry| (entry.transaction, entry.why));
    unsettled_entries.collect()
}

/// Waits for a survey that began after this call, which finds the transactions prepared so far.
async fn wait_for_survey(server: &Server, participant: &mut Participant, sequence: u64) {
    let transaction_name = format!("{:032x}:1:1:{sequence}", 7);
    let prepare_sql = format!(
        "SET ROLE app; BEGIN; INSERT INTO t VALUES (9); PREPARE TRANSACTION '{transaction_name}'"
    );
    server.query(&prepare_sql).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(sequence)]);
    participant.apply_outcome(abort(sequence)).await;
}

pub(crate) async fn server_with_role() -> Server {
    let server = Server::start(8).await;
    server.query("CREATE ROLE app LOGIN; CREATE TABLE t (id int); GRANT ALL ON t TO app").await;
    server
}

fn settings(server: &Server, role: &str) -> Settings {
    let mut config = server.config();
    config.user(role);
    let mut settings = Settings::new(config, ClusterId(7));
    settings.sweep = Duration::from_millis(50);
    settings
}

/// A checkpoint as earlier versions have written it.
#[derive(Debug)]
enum LegacyCheckpoint {
    Commits { history: String, order: Vec<Transaction>, forgotten: Vec<Transaction> },
}

codec! {
    LegacyCheckpoint version 1 {
        1 since 1 Log => Commits { history, order, forgotten },
    }
}

/// After one more commit, a participant that remembers this many forgets the oldest.
const REMEMBERED_COMMITS_MAX: u64 = 5_119;

/// Inserts marker rows with the first release's names. The caller appends the range.
const INSERT_MARKERS_SQL: &str = "INSERT INTO atomic_commit_outcome \
                    SELECT '00000000000000000000000000000007:1:1:' || n FROM generate_series";

fn checkpointed_history(participant: &mut Participant) -> String {
    let checkpoint = participant.resource.checkpoint();
    let LegacyCheckpoint::Commits { history, .. } = LegacyCheckpoint::decode(checkpoint).unwrap();
    history
}

fn encode(legacy_checkpoint: &LegacyCheckpoint) -> Bytes {
    let mut checkpoint = Vec::new();
    legacy_checkpoint.encode(&mut checkpoint);
    checkpoint.into()
}

/// A participant remembers a few thousand commits. A lost commit stays listed after newer ones have
/// evicted it. If it was the oldest, more may have been lost.
pub(crate) async fn a_lost_commit_stays_listed_while_thousands_are_committed() {
    let server = server_with_role().await;
    for (lost_sequence, forgotten, discrepancy) in [
        (10_000, vec![], Discrepancy::Lost),
        (20_000, vec![transaction_id(1)], Discrepancy::LostAndOlder),
    ] {
        let mut participant = Participant::start_with(settings(&server, "bank")).await;
        participant.found_prepared().await;
        let last_sequence = lost_sequence + REMEMBERED_COMMITS_MAX - 1;
        let legacy_checkpoint = LegacyCheckpoint::Commits {
            // The history of a different server.
            history: format!("9{}", checkpointed_history(&mut participant)),
            order: (lost_sequence..=last_sequence).map(transaction_id).collect(),
            forgotten,
        };
        let insert_markers_sql =
            format!("{INSERT_MARKERS_SQL}({}, {last_sequence}) n", lost_sequence + 1);
        server.query(&insert_markers_sql).await;
        participant.resource.restore(encode(&legacy_checkpoint));
        let expected = [(transaction_id(lost_sequence), discrepancy)];
        wait_until("it is listed", async || {
            (discrepancies(&participant) == expected).then_some(())
        })
        .await;
        assert_eq!(participant.prepare(last_sequence + 1, INSERT).await, YES);
        participant.apply_outcome(commit(last_sequence + 1)).await;
        wait_for_survey(&server, &mut participant, 90_000).await;
        assert_eq!(discrepancies(&participant), expected);

        let checkpoint = participant.resource.checkpoint();
        drop(participant);
        let mut participant = Participant::start_with(settings(&server, "bank")).await;
        participant.found_prepared().await;
        participant.resource.restore(checkpoint);
        wait_for_survey(&server, &mut participant, 90_001).await;
        assert_eq!(discrepancies(&participant), expected);
        assert!(participant.resource.settle(transaction_id(lost_sequence), Outcome::Commit));
        participant.wait_until_applied(transaction_id(lost_sequence)).await;
        wait_for_survey(&server, &mut participant, 90_002).await;
        assert_eq!(discrepancies(&participant), []);
    }
}

/// The participant has forgotten its oldest commits, but its last checkpoint still has them. Its
/// restart restores them, and a restart of the database makes it check them again.
pub(crate) async fn forgotten_commits_that_a_restart_brings_back_are_proven() {
    let mut server = server_with_role().await;
    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    let (first_sequence, last_sequence) = (2, REMEMBERED_COMMITS_MAX + 1);
    let checkpoint = encode(&LegacyCheckpoint::Commits {
        history: checkpointed_history(&mut participant),
        order: (first_sequence..=last_sequence).map(transaction_id).collect(),
        forgotten: vec![transaction_id(1)],
    });
    server.query(&format!("{INSERT_MARKERS_SQL}(1, {last_sequence}) n")).await;
    participant.resource.restore(checkpoint.clone());
    assert_eq!(participant.prepare(last_sequence + 1, INSERT).await, YES);
    let (transaction, redo) = (transaction_id(last_sequence + 1), participant.redo.clone());
    let replayed_commit = Event::Commit { transaction, redo };
    participant.apply_outcome(replayed_commit.clone()).await;
    // All obsolete rows are deleted immediately.
    let obsolete_rows_sql = "SELECT count(*) FROM atomic_commit_outcome WHERE name LIKE '%:1:1:1'";
    wait_until("rows are deleted", async || {
        (server.query_number(obsolete_rows_sql).await == 0).then_some(())
    })
    .await;
    drop(participant);
    server.kill();
    server.restart().await;

    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    participant.resource.restore(checkpoint);
    participant.apply_outcome(replayed_commit).await;
    wait_for_survey(&server, &mut participant, 90_000).await;
    assert_eq!(discrepancies(&participant), []);
}

/// Where no row proves a commit, a server that has taken over is not asked about commits that it
/// confirmed itself, and settled transactions stay settled.
pub(crate) async fn without_a_table_only_a_failover_questions_commits() {
    let mut server = server_with_role().await;
    let mut rare_sweep_settings = settings(&server, "app");
    // No survey runs until the one requested below.
    rare_sweep_settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(rare_sweep_settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    assert!(!participant.redo.starts_with(b"row"), "there is a table");
    participant.apply_outcome(commit(1)).await;
    server.kill();
    std::fs::write(server.socket_dir().join("data/standby.signal"), "").unwrap();
    server.restart().await;
    server.query("SELECT pg_promote()").await;

    assert_eq!(participant.prepare(2, INSERT).await, YES);
    participant.apply_outcome(commit(2)).await;
    let checkpoint = participant.resource.checkpoint();
    participant.resource.restore(checkpoint);
    let expected_lost = [(transaction_id(1), Discrepancy::Lost)];
    wait_until("something is listed", async || {
        (!discrepancies(&participant).is_empty()).then_some(())
    })
    .await;
    assert_eq!(discrepancies(&participant), expected_lost);
    let checkpoint = participant.checkpoint_state().await;
    drop(participant);

    let mut participant = Participant::start_with(settings(&server, "app")).await;
    participant.found_prepared().await;
    participant.resource.restore(checkpoint);
    assert_eq!(participant.prepare(3, INSERT).await, YES);
    participant.apply_outcome(commit(3)).await;
    wait_for_survey(&server, &mut participant, 10).await;
    assert_eq!(discrepancies(&participant), expected_lost);
    assert!(participant.resource.settle(transaction_id(1), Outcome::Commit));
    participant.wait_until_applied(transaction_id(1)).await;
    wait_for_survey(&server, &mut participant, 11).await;
    assert_eq!(discrepancies(&participant), []);
}

/// A server discards the status of old transaction IDs. Advising the operator to redo such a
/// transaction would execute it twice.
pub(crate) async fn a_commit_too_old_for_a_proof_is_looked_for_first() {
    let server = server_with_role().await;
    let mut participant = Participant::start_with(settings(&server, "app")).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    let redo = String::from_utf8(participant.redo.to_vec()).unwrap();
    participant.apply_outcome(commit(1)).await;
    // A new server has no status for the transaction IDs that `initdb` used.
    let (_, server_identity) = redo.split_once(' ').unwrap();
    let (transaction, redo) = (transaction_id(2), Bytes::from(format!("100 {server_identity}")));
    let old_commit = Event::Commit { transaction, redo };
    participant.resource.tell(old_commit);
    let expected = [(transaction, Discrepancy::Unproven)];
    wait_until("it is listed", async || (discrepancies(&participant) == expected).then_some(()))
        .await;
    assert!(participant.resource.settle(transaction, Outcome::Commit));
    participant.wait_until_applied(transaction).await;
    assert_eq!(discrepancies(&participant), []);
    // From then on the log does not repeat its commit.
    participant.checkpoint_state().await;
}

/// An operator has committed a transaction that its coordinator aborts. The participant's log does
/// not repeat an abort.
pub(crate) async fn a_manual_commit_is_listed_after_a_restart() {
    let server = server_with_role().await;
    let mut participant = Participant::start_as(2, server.config()).await;
    participant.found_prepared().await;
    let mut cluster = Cluster::<TwoPhase>::new(3, &Options::default());
    // The database is the resource of node 2, and node 3 does not vote.
    (cluster.silent, cluster.slow) = (vec![2, 3], vec![2]);
    let work = [2, 3].map(|node| (NodeId(node), Bytes::from_static(INSERT.as_bytes())));
    let (token, work) = (Token(1), work.to_vec());
    cluster.ask(1, Request::Begin { token, work });
    cluster.settle();
    let transaction = first(1);
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    let redo = participant.redo.clone();
    let vote = Vote::Yes { redo };
    cluster.ask(2, Request::Vote { transaction, vote });
    cluster.settle();
    let prepared_names = server.query("SELECT gid FROM pg_prepared_xacts").await;
    server.execute_and_reload(&format!("COMMIT PREPARED '{}'", prepared_names[0])).await;
    cluster.ask(1, Request::Abort { transaction });
    cluster.settle();
    assert_eq!(cluster.outcome(2, transaction), Some(Outcome::Abort));
    participant.resource.tell(abort(1));
    let checkpoint = participant.checkpoint_state().await;
    cluster.ask(2, Request::Checkpoint { state: checkpoint });
    drop(participant);

    cluster.crash(2);
    let mut participant = Participant::start_as(2, server.config()).await;
    participant.found_prepared().await;
    for event in cluster.node(2).events.drain(..) {
        match event {
            Event::Restore { state: checkpoint } => participant.resource.restore(checkpoint),
            event => participant.resource.tell(event),
        }
    }
    let expected = [(transaction, Discrepancy::Committed)];
    wait_until("it is listed", async || (discrepancies(&participant) == expected).then_some(()))
        .await;
    assert!(participant.is_silent().await);
    assert!(participant.resource.settle(transaction, Outcome::Abort));
    participant.wait_until_applied(transaction).await;
    assert_eq!(discrepancies(&participant), []);
}

/// An administrator has rolled the transaction back, and its work is undone in the other databases
/// instead of being redone here.
pub(crate) async fn a_transaction_settled_as_aborted_is_not_committed() {
    let server = server_with_role().await;
    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    for name in server.query("SELECT gid FROM pg_prepared_xacts").await {
        server.execute_and_reload(&format!("ROLLBACK PREPARED '{name}'")).await;
    }
    participant.resource.tell(commit(1));
    wait_until("it is listed", async || {
        (discrepancies(&participant) == [(transaction_id(1), Discrepancy::Missing)]).then_some(())
    })
    .await;
    assert!(participant.resource.settle(transaction_id(1), Outcome::Abort));
    participant.wait_until_applied(transaction_id(1)).await;
    // From then on the log does not repeat its commit.
    let checkpoint = participant.checkpoint_state().await;
    drop(participant);

    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    participant.resource.restore(checkpoint);
    wait_for_survey(&server, &mut participant, 90_000).await;
    assert_eq!(discrepancies(&participant), []);
}

/// A transaction that may have been committed and forgotten is listed, and an administrator ends it
/// in the database.
async fn start_with_manually_finished_transaction(
    server: &Server,
    role: &str,
    sequence: u64,
    verb: &str,
) -> Participant {
    let mut rare_sweep_settings = settings(server, role);
    // The participant surveys once at startup, and once when its state is restored.
    rare_sweep_settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(rare_sweep_settings.clone()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(sequence, INSERT).await, YES);
    let checkpoint = encode(&LegacyCheckpoint::Commits {
        history: checkpointed_history(&mut participant),
        order: vec![],
        forgotten: vec![transaction_id(9)],
    });
    drop(participant);
    let mut participant = Participant::start_with(rare_sweep_settings).await;
    assert_eq!(participant.found_prepared().await, [transaction_id(sequence)]);
    participant.resource.restore(checkpoint);
    assert_eq!(participant.found_prepared().await, [transaction_id(sequence)]);
    participant.resource.tell(abort(sequence));
    let expected = [(transaction_id(sequence), Discrepancy::Forgotten)];
    wait_until("it is listed", async || (discrepancies(&participant) == expected).then_some(()))
        .await;
    for name in server.query("SELECT gid FROM pg_prepared_xacts").await {
        server.execute_and_reload(&format!("{verb} PREPARED '{name}'")).await;
    }
    participant
}

/// The transaction's outcome in the database is unknown, so the operator is not advised to redo its
/// work.
pub(crate) async fn without_a_table_a_settlement_is_compared_first() {
    let server = server_with_role().await;
    for (sequence, verb) in [(1, "COMMIT"), (2, "ROLLBACK")] {
        let mut participant =
            start_with_manually_finished_transaction(&server, "app", sequence, verb).await;
        assert!(participant.resource.settle(transaction_id(sequence), Outcome::Commit));
        assert!(participant.is_silent().await);
        let expected = [(transaction_id(sequence), Discrepancy::Forgotten)];
        assert_eq!(discrepancies(&participant), expected);
        assert!(participant.resource.settle(transaction_id(sequence), Outcome::Commit));
        participant.wait_until_applied(transaction_id(sequence)).await;
        assert_eq!(discrepancies(&participant), []);
    }
}

/// A settlement completes only if an administrator has ended the transaction with the same outcome.
/// Otherwise its work would be missing.
pub(crate) async fn a_settlement_that_the_database_contradicts_is_not_done() {
    let server = server_with_role().await;
    for (sequence, verb) in [(1, "COMMIT"), (2, "ROLLBACK")] {
        let mut participant =
            start_with_manually_finished_transaction(&server, "bank", sequence, verb).await;
        assert!(participant.resource.settle(transaction_id(sequence), Outcome::Commit));
        if verb == "ROLLBACK" {
            let checkpoint = participant.checkpoint_state().await;
            assert_eq!(
                discrepancies(&participant),
                [(transaction_id(sequence), Discrepancy::Missing)]
            );
            drop(participant);
            participant = Participant::start_with(settings(&server, "bank")).await;
            participant.found_prepared().await;
            participant.resource.restore(checkpoint);
            assert_eq!(
                discrepancies(&participant),
                [(transaction_id(sequence), Discrepancy::Lost)]
            );
            assert!(participant.resource.settle(transaction_id(sequence), Outcome::Commit));
        }
        participant.wait_until_applied(transaction_id(sequence)).await;
        assert_eq!(discrepancies(&participant), []);
    }
}
