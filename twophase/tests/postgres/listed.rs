//! A transaction stays listed for the operator until it is settled, and no other is listed.

use crate::{
    databases::{bank::Database as _, until},
    participant::{Participant, YES, abort, commit, t},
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
    let reported = participant.resource.watch().unsettled();
    let reported = reported.iter().map(|entry| (entry.transaction, entry.why));
    reported.collect()
}

/// Waits for a survey that began after this call, which finds the transactions prepared so far.
async fn survey(server: &Server, participant: &mut Participant, sequence: u64) {
    let name = format!("{:032x}:1:1:{sequence}", 7);
    let prepare =
        format!("SET ROLE app; BEGIN; INSERT INTO t VALUES (9); PREPARE TRANSACTION '{name}'");
    server.query(&prepare).await;
    assert_eq!(participant.found_prepared().await, [t(sequence)]);
    participant.end(abort(sequence)).await;
}

pub(crate) async fn server_with_role() -> Server {
    let server = Server::start(8).await;
    server
        .query("CREATE ROLE app LOGIN; CREATE TABLE t (id int); GRANT ALL ON t TO app")
        .await;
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
enum Saved {
    Commits {
        history: String,
        order: Vec<Transaction>,
        forgotten: Vec<Transaction>,
    },
}

codec! {
    Saved version 1 {
        1 since 1 Log => Commits { history, order, forgotten },
    }
}

/// After one more commit, a participant that remembers this many forgets the oldest.
const REMEMBERED_MAX: u64 = 5_119;

/// The name under which the only participant in its database may have prepared it.
const MARK: &str = "INSERT INTO atomic_commit_outcome \
                    SELECT '00000000000000000000000000000007:1:1:' || n FROM generate_series";

fn history(participant: &mut Participant) -> String {
    let state = participant.resource.checkpoint();
    let Saved::Commits { history, .. } = Saved::decode(state).unwrap();
    history
}

fn encode(saved: &Saved) -> Bytes {
    let mut state = Vec::new();
    saved.encode(&mut state);
    state.into()
}

/// A participant remembers a few thousand commits. A lost commit stays listed after newer ones have
/// evicted it. If it was the oldest, more may have been lost.
pub(crate) async fn a_lost_commit_stays_listed_while_thousands_are_committed() {
    let server = server_with_role().await;
    for (lost, forgotten, discrepancy) in [
        (10_000, vec![], Discrepancy::Lost),
        (20_000, vec![t(1)], Discrepancy::LostAndOlder),
    ] {
        let mut participant = Participant::start_with(settings(&server, "bank")).await;
        participant.found_prepared().await;
        let last = lost + REMEMBERED_MAX - 1;
        let saved = Saved::Commits {
            // The history of a different server.
            history: format!("9{}", history(&mut participant)),
            order: (lost..=last).map(t).collect(),
            forgotten,
        };
        let mark = format!("{MARK}({}, {last}) n", lost + 1);
        server.query(&mark).await;
        participant.resource.restore(encode(&saved));
        let expected = [(t(lost), discrepancy)];
        until("it is listed", async || {
            (discrepancies(&participant) == expected).then_some(())
        })
        .await;
        assert_eq!(participant.prepare(last + 1, INSERT).await, YES);
        participant.end(commit(last + 1)).await;
        survey(&server, &mut participant, 90_000).await;
        assert_eq!(discrepancies(&participant), expected);

        let state = participant.resource.checkpoint();
        drop(participant);
        let mut participant = Participant::start_with(settings(&server, "bank")).await;
        participant.found_prepared().await;
        participant.resource.restore(state);
        survey(&server, &mut participant, 90_001).await;
        assert_eq!(discrepancies(&participant), expected);
        assert!(participant.resource.settle(t(lost), Outcome::Commit));
        participant.done(t(lost)).await;
        survey(&server, &mut participant, 90_002).await;
        assert_eq!(discrepancies(&participant), []);
    }
}

/// The participant has forgotten its oldest commits, but its last checkpoint still has them. Its
/// restart restores them, and a restart of the database makes it check them again.
pub(crate) async fn forgotten_commits_that_a_restart_brings_back_are_proven() {
    let mut server = server_with_role().await;
    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    let (first, last) = (2, REMEMBERED_MAX + 1);
    let state = encode(&Saved::Commits {
        history: history(&mut participant),
        order: (first..=last).map(t).collect(),
        forgotten: vec![t(1)],
    });
    server.query(&format!("{MARK}(1, {last}) n")).await;
    participant.resource.restore(state.clone());
    assert_eq!(participant.prepare(last + 1, INSERT).await, YES);
    let (transaction, redo) = (t(last + 1), participant.redo.clone());
    let replayed = Event::Commit { transaction, redo };
    participant.end(replayed.clone()).await;
    // All obsolete rows are deleted immediately.
    let unneeded = "SELECT count(*) FROM atomic_commit_outcome WHERE name LIKE '%:1:1:1'";
    until("rows are deleted", async || {
        (server.number(unneeded).await == 0).then_some(())
    })
    .await;
    drop(participant);
    server.kill();
    server.restart().await;

    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    participant.resource.restore(state);
    participant.end(replayed).await;
    survey(&server, &mut participant, 90_000).await;
    assert_eq!(discrepancies(&participant), []);
}

/// Where no row proves a commit, a server that has taken over is not asked about commits that it
/// confirmed itself, and settled transactions stay settled.
pub(crate) async fn without_a_table_only_a_failover_questions_commits() {
    let mut server = server_with_role().await;
    let mut rare_sweeps = settings(&server, "app");
    // No survey runs until the one requested below.
    rare_sweeps.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(rare_sweeps).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    assert!(!participant.redo.starts_with(b"row"), "there is a table");
    participant.end(commit(1)).await;
    server.kill();
    std::fs::write(server.socket().join("data/standby.signal"), "").unwrap();
    server.restart().await;
    server.query("SELECT pg_promote()").await;

    assert_eq!(participant.prepare(2, INSERT).await, YES);
    participant.end(commit(2)).await;
    let state = participant.resource.checkpoint();
    participant.resource.restore(state);
    let lost = [(t(1), Discrepancy::Lost)];
    until("something is listed", async || {
        (!discrepancies(&participant).is_empty()).then_some(())
    })
    .await;
    assert_eq!(discrepancies(&participant), lost);
    let state = participant.checkpoint_state().await;
    drop(participant);

    let mut participant = Participant::start_with(settings(&server, "app")).await;
    participant.found_prepared().await;
    participant.resource.restore(state);
    assert_eq!(participant.prepare(3, INSERT).await, YES);
    participant.end(commit(3)).await;
    survey(&server, &mut participant, 10).await;
    assert_eq!(discrepancies(&participant), lost);
    assert!(participant.resource.settle(t(1), Outcome::Commit));
    participant.done(t(1)).await;
    survey(&server, &mut participant, 11).await;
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
    participant.end(commit(1)).await;
    // A new server has no status of the numbers that it has used for itself.
    let (_, rest) = redo.split_once(' ').unwrap();
    let (transaction, redo) = (t(2), Bytes::from(format!("100 {rest}")));
    let old = Event::Commit { transaction, redo };
    participant.resource.tell(old);
    let unproven = [(transaction, Discrepancy::Unproven)];
    until("it is listed", async || {
        (discrepancies(&participant) == unproven).then_some(())
    })
    .await;
    assert!(participant.resource.settle(transaction, Outcome::Commit));
    participant.done(transaction).await;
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
    let prepared = server.query("SELECT gid FROM pg_prepared_xacts").await;
    server
        .set(&format!("COMMIT PREPARED '{}'", prepared[0]))
        .await;
    cluster.ask(1, Request::Abort { transaction });
    cluster.settle();
    assert_eq!(cluster.outcome(2, transaction), Some(Outcome::Abort));
    participant.resource.tell(abort(1));
    let state = participant.checkpoint_state().await;
    cluster.ask(2, Request::Checkpoint { state });
    drop(participant);

    cluster.crash(2);
    let mut participant = Participant::start_as(2, server.config()).await;
    participant.found_prepared().await;
    for event in cluster.node(2).events.drain(..) {
        match event {
            Event::Restore { state } => participant.resource.restore(state),
            event => participant.resource.tell(event),
        }
    }
    let reversed = [(transaction, Discrepancy::Committed)];
    until("it is listed", async || {
        (discrepancies(&participant) == reversed).then_some(())
    })
    .await;
    assert!(participant.is_silent().await);
    assert!(participant.resource.settle(transaction, Outcome::Abort));
    participant.done(transaction).await;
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
        server.set(&format!("ROLLBACK PREPARED '{name}'")).await;
    }
    participant.resource.tell(commit(1));
    until("it is listed", async || {
        (discrepancies(&participant) == [(t(1), Discrepancy::Missing)]).then_some(())
    })
    .await;
    assert!(participant.resource.settle(t(1), Outcome::Abort));
    participant.done(t(1)).await;
    // From then on the log does not repeat its commit.
    let state = participant.checkpoint_state().await;
    drop(participant);

    let mut participant = Participant::start_with(settings(&server, "bank")).await;
    participant.found_prepared().await;
    participant.resource.restore(state);
    survey(&server, &mut participant, 90_000).await;
    assert_eq!(discrepancies(&participant), []);
}

/// A transaction that may have been committed and forgotten is listed, and an administrator ends it
/// in the database.
async fn end_manually(server: &Server, role: &str, sequence: u64, verb: &str) -> Participant {
    let mut rare_sweeps = settings(server, role);
    // The participant surveys once at startup, and once when its state is restored.
    rare_sweeps.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(rare_sweeps.clone()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(sequence, INSERT).await, YES);
    let state = encode(&Saved::Commits {
        history: history(&mut participant),
        order: vec![],
        forgotten: vec![t(9)],
    });
    drop(participant);
    let mut participant = Participant::start_with(rare_sweeps).await;
    assert_eq!(participant.found_prepared().await, [t(sequence)]);
    participant.resource.restore(state);
    assert_eq!(participant.found_prepared().await, [t(sequence)]);
    participant.resource.tell(abort(sequence));
    let forgotten = [(t(sequence), Discrepancy::Forgotten)];
    until("it is listed", async || {
        (discrepancies(&participant) == forgotten).then_some(())
    })
    .await;
    for name in server.query("SELECT gid FROM pg_prepared_xacts").await {
        server.set(&format!("{verb} PREPARED '{name}'")).await;
    }
    participant
}

/// The transaction's outcome in the database is unknown, so the operator is not advised to redo its
/// work.
pub(crate) async fn without_a_table_a_settlement_is_compared_first() {
    let server = server_with_role().await;
    for (sequence, verb) in [(1, "COMMIT"), (2, "ROLLBACK")] {
        let mut participant = end_manually(&server, "app", sequence, verb).await;
        assert!(participant.resource.settle(t(sequence), Outcome::Commit));
        assert!(participant.is_silent().await);
        let forgotten = [(t(sequence), Discrepancy::Forgotten)];
        assert_eq!(discrepancies(&participant), forgotten);
        assert!(participant.resource.settle(t(sequence), Outcome::Commit));
        participant.done(t(sequence)).await;
        assert_eq!(discrepancies(&participant), []);
    }
}

/// A settlement completes only if an administrator has ended the transaction with the same outcome.
/// Otherwise its work would be missing.
pub(crate) async fn a_settlement_that_the_database_contradicts_is_not_done() {
    let server = server_with_role().await;
    for (sequence, verb) in [(1, "COMMIT"), (2, "ROLLBACK")] {
        let mut participant = end_manually(&server, "bank", sequence, verb).await;
        assert!(participant.resource.settle(t(sequence), Outcome::Commit));
        if verb == "ROLLBACK" {
            let next_report = participant.checkpoint_state().await;
            assert_eq!(
                discrepancies(&participant),
                [(t(sequence), Discrepancy::Missing)]
            );
            drop(participant);
            participant = Participant::start_with(settings(&server, "bank")).await;
            participant.found_prepared().await;
            participant.resource.restore(next_report);
            assert_eq!(
                discrepancies(&participant),
                [(t(sequence), Discrepancy::Lost)]
            );
            assert!(participant.resource.settle(t(sequence), Outcome::Commit));
        }
        participant.done(t(sequence)).await;
        assert_eq!(discrepancies(&participant), []);
    }
}
