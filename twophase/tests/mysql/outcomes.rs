//! An outcome counts once the database has confirmed it. Unconfirmed outcomes are listed.

use crate::{
    databases::{
        bank::Database as _,
        proxy::{self, Fault},
        wait_until,
    },
    participant::{
        Participant, YES, abort, commit, insert_sql, rejection_reason, settings, start_server,
        start_server_with, transaction_id, via_proxy,
    },
    servers::Server,
};
use bytes::Bytes;
use consensus_core::{
    contract::atomic_commit::{Event, Outcome, Request},
    service::external::Resource as _,
};
use mysql_async::{Opts, OptsBuilder, prelude::Queryable as _};
use std::{
    collections::BTreeSet,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use twophase::mysql::{Discrepancy, Unsettled};

/// Waits until the participant reports why it cannot apply an outcome.
async fn wait_for_failure(participant: &Participant) -> String {
    let watch = participant.resource.watch();
    wait_until("it says why", async || watch.failure()).await
}

/// Waits until something is listed for an operator.
async fn wait_for_unsettled(participant: &Participant) -> Unsettled {
    let watch = participant.resource.watch();
    wait_until("it is listed", async || match watch.unsettled()[..] {
        [unsettled] => Some(unsettled),
        _ => None,
    })
    .await
}

/// After a connection reset, MariaDB reports success for `XA COMMIT`, and commits nothing before its next
/// start.
pub(crate) async fn a_commit_without_its_row_is_not_done() {
    let mut server = start_server().await;
    // COM_RESET_CONNECTION, with its length: as poolers send it between two clients.
    let reset_fault = Fault::InjectBytes(&[1, 0, 0, 0, 0x1f]);
    let mut participant = Participant::start(via_proxy(reset_fault, &server)).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.resource.tell(commit(1));
    let watch = participant.resource.watch();
    // A server without this fault has the row, and is done.
    let has_row = wait_until("it is there or missed", async || {
        let has_row = server.query_number("SELECT count(*) FROM t").await == 1;
        (has_row || watch.failure().is_some()).then_some(has_row)
    })
    .await;
    if !has_row {
        let failure = watch.failure().unwrap();
        assert!(failure.contains("is missing"), "{failure}");
        server.kill();
        server.restart().await;
    }
    participant.wait_until_applied(transaction_id(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
}

/// `FLUSH TABLES WITH READ LOCK`, as backups use it: no outcome while it lasts, and every outcome after it.
pub(crate) async fn a_backup_that_locks_all_tables_delays_outcomes() {
    let server = start_server().await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    let mut backup_connection = server.connection().await;
    backup_connection.query_drop("FLUSH TABLES WITH READ LOCK").await.unwrap();
    participant.resource.tell(commit(1));
    let failure = wait_for_failure(&participant).await;
    assert!(failure.contains("1205 (HY000): Lock wait timeout"), "{failure}");
    assert_eq!(server.prepared_count().await, 1);
    backup_connection.query_drop("UNLOCK TABLES").await.unwrap();
    participant.wait_until_applied(transaction_id(1)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 1);
}

/// A replica that will be promoted, or a primary that is being handed over.
pub(crate) async fn a_commit_waits_for_a_read_only_server() {
    let server = start_server().await;
    server.execute_as_root("CREATE USER clerk@localhost").await;
    server.execute_as_root("GRANT ALL ON bank.* TO clerk@localhost").await;
    server.grant_xa_recover("clerk").await;
    let clerk_options = Opts::from_url(&server.url_as("clerk", "bank")).unwrap();
    let mut participant = Participant::start(clerk_options.clone()).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in [1, 2] {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
    }
    server.execute_as_root("SET GLOBAL read_only = 1").await;
    participant.resource.tell(commit(1));
    let failure = wait_for_failure(&participant).await;
    assert!(failure.contains("read-only"), "{failure}");
    drop(participant);

    let mut participant = Participant::start(clerk_options).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in [1, 2] {
        participant.resource.tell(commit(sequence));
    }
    let reason = rejection_reason(participant.prepare(3, &insert_sql(3)).await);
    assert!(reason.contains("read_only = ON"), "{reason}");
    server.execute_as_root("SET GLOBAL read_only = 0").await;
    let mut done_count = 0;
    while done_count < 2 {
        done_count += usize::from(matches!(participant.next_request().await, Request::Done { .. }));
    }
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, ["1", "2"]);
}

/// After a switchover the connections still lead to the old primary, whose administrator could write there.
pub(crate) async fn an_old_primary_is_noticed_and_not_used() {
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in [1, 2] {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
    }
    participant.apply_outcome(commit(1)).await;
    server.execute_as_root("SET GLOBAL read_only = 1").await;
    // There is no outcome to apply.
    let failure = wait_for_failure(&participant).await;
    assert!(failure.contains("read-only"), "{failure}");
    // Drain the surveys' reports of transaction 2. The connections are then idle.
    while !participant.is_silent().await {}
    participant.resource.tell(commit(2));
    assert!(participant.is_silent().await);
    assert_eq!(server.prepared_count().await, 1);
    server.execute_as_root("SET GLOBAL read_only = 0").await;
    participant.wait_until_applied(transaction_id(2)).await;
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 2);
}

/// Two servers that may have started in the same second, and an address that leads to the first.
async fn start_switchover_pair() -> (Server, Server, PathBuf, Opts) {
    let (old_primary, new_primary) =
        tokio::join!(start_server(), start_server_with(&["--server-id=2"]));
    let socket_symlink = old_primary.socket().with_file_name("link");
    symlink(old_primary.socket(), &socket_symlink).unwrap();
    let opts = OptsBuilder::from_opts(old_primary.opts()).socket(socket_symlink.to_str());
    (old_primary, new_primary, socket_symlink, opts.into())
}

async fn switch_over(old_primary: &Server, new_primary: &Server, socket_symlink: &Path) {
    old_primary.execute_as_root("SET GLOBAL read_only = 1").await;
    std::fs::remove_file(socket_symlink).unwrap();
    symlink(new_primary.socket(), socket_symlink).unwrap();
}

/// A connection that has just responded is not asked again whether it leads to the primary, and an
/// administrator's role could still write to the old one.
pub(crate) async fn payments_without_a_pause_reach_the_new_primary() {
    let (old_primary, new_primary, socket_symlink, opts) = start_switchover_pair().await;
    // Create the marker table on the new server, as replication would.
    drop(Participant::start(new_primary.opts()).await);
    let mut settings = settings(opts);
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    let (mut attempt_count, mut committed_transactions) = (0, BTreeSet::new());
    wait_until("a payment reaches the new primary", async || {
        for _ in 0..20 {
            attempt_count += 1;
            let (transaction, work) =
                (transaction_id(attempt_count), insert_sql(attempt_count).into());
            let event = Event::Prepare { transaction, work };
            participant.resource.tell(event);
            let vote = loop {
                // Outcomes of earlier transactions are interleaved with the votes.
                if let Request::Vote { vote, .. } = participant.next_request().await {
                    break vote;
                }
            };
            if vote == YES {
                participant.resource.tell(commit(attempt_count));
                committed_transactions.insert(transaction);
            }
        }
        if attempt_count == 20 {
            switch_over(&old_primary, &new_primary, &socket_symlink).await;
        }
        (new_primary.query_number("SELECT count(*) FROM t").await > 0).then_some(())
    })
    .await;
    // Each transaction is either in the database or listed as unsettled.
    let watch = participant.resource.watch();
    wait_until("nothing is forgotten", async || {
        let present_transactions = new_primary.query("SELECT id FROM t").await;
        let present_transactions =
            present_transactions.iter().map(|id| transaction_id(id.parse().unwrap()));
        let unsettled_transactions = watch.unsettled();
        let unsettled_transactions = unsettled_transactions.iter().map(|entry| entry.transaction);
        let accounted_transactions: BTreeSet<_> =
            present_transactions.chain(unsettled_transactions).collect();
        (accounted_transactions == committed_transactions).then_some(())
    })
    .await;
}

/// After a switchover, the connection that has prepared a transaction still leads to the old primary.
pub(crate) async fn an_outcome_goes_to_the_new_primary() {
    let (old_primary, new_primary, socket_symlink, opts) = start_switchover_pair().await;
    // One of these has the same connection ID as the holder on the old primary.
    let mut other_connections = Vec::new();
    for _ in 0..20 {
        other_connections.push(new_primary.connection().await);
    }
    let mut settings = settings(opts);
    // No survey notices the switchover first.
    settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);

    // Create the marker table on the new server, as replication would.
    drop(Participant::start(new_primary.opts()).await);
    let prepared_rows: Vec<(i64, i64, i64, String)> =
        old_primary.connection().await.query("XA RECOVER").await.unwrap();
    let xid = &prepared_rows[0].3;
    let mut replication_connection = new_primary.connection().await;
    for sql in [
        format!("XA START '{xid}'"),
        insert_sql(1),
        format!("INSERT INTO atomic_commit_outcome (name) VALUES ('{xid}')"),
        format!("XA END '{xid}'"),
        format!("XA PREPARE '{xid}'"),
    ] {
        replication_connection.query_drop(sql).await.unwrap();
    }
    replication_connection.disconnect().await.unwrap();
    switch_over(&old_primary, &new_primary, &socket_symlink).await;
    // Wait until the participant's connections are idle.
    assert!(participant.is_silent().await);
    participant.apply_outcome(commit(1)).await;
    assert_eq!(new_primary.query_number("SELECT count(*) FROM t").await, 1);
    assert_eq!(old_primary.query_number("SELECT count(*) FROM t").await, 0);
    for mut other_connection in other_connections {
        let response = other_connection.query_drop("SELECT 1").await;
        response.expect("nobody has ended it");
    }
}

/// The table is restored from a dump, while the server and the participant run.
pub(crate) async fn a_restored_dump_is_noticed() {
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    assert_eq!(participant.prepare(1, &insert_sql(1)).await, YES);
    participant.apply_outcome(commit(1)).await;
    let mut operator_connection = server.connection().await;
    for dump_sql in [
        "CREATE TABLE dump LIKE atomic_commit_outcome",
        "INSERT INTO dump SELECT * FROM atomic_commit_outcome",
    ] {
        operator_connection.query_drop(dump_sql).await.unwrap();
    }
    assert_eq!(participant.prepare(2, &insert_sql(2)).await, YES);
    participant.apply_outcome(commit(2)).await;
    // The server records a table's creation time in whole seconds.
    let old_table_count_sql = "SELECT count(*) FROM information_schema.tables \
                    WHERE table_name = 'atomic_commit_outcome' AND create_time < NOW()";
    wait_until("the table is a second old", async || {
        (server.query_number(old_table_count_sql).await > 0).then_some(())
    })
    .await;
    for restore_sql in [
        "DROP TABLE atomic_commit_outcome",
        "CREATE TABLE atomic_commit_outcome LIKE dump",
        "INSERT INTO atomic_commit_outcome SELECT * FROM dump",
    ] {
        operator_connection.query_drop(restore_sql).await.unwrap();
    }
    wait_until("the second is listed", async || {
        let unsettled_entries = participant.resource.watch().unsettled();
        let unsettled_entries: Vec<_> =
            unsettled_entries.iter().map(|entry| (entry.transaction, entry.why)).collect();
        (unsettled_entries == [(transaction_id(2), Discrepancy::Lost)]).then_some(())
    })
    .await;
}

/// The server limits the rows of a query without its own limit, so further rows would seem to be
/// missing. SHOW cannot set a limit.
pub(crate) async fn a_limit_for_queries_hides_no_commit() {
    const ROW_LIMIT: u64 = 1;
    let mut server = start_server().await;
    let set_limit_sql = format!("SET sql_select_limit = {ROW_LIMIT}");
    let opts = OptsBuilder::from_opts(server.opts()).setup(vec![set_limit_sql]);
    let mut settings = settings(opts.into());
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in 1..=ROW_LIMIT + 2 {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
        participant.apply_outcome(commit(sequence)).await;
    }
    let initial_checkpoint = participant.resource.checkpoint();
    // A restart is detected by the server's start time, in whole seconds.
    let started_at = Instant::now();
    wait_until("a restart has a second of its own", async || {
        (started_at.elapsed() >= Duration::from_secs(2)).then_some(())
    })
    .await;
    server.kill();
    server.restart().await;
    wait_until("its commits are looked for", async || {
        let is_listed = !participant.resource.unsettled().is_empty();
        (is_listed || participant.resource.checkpoint() != initial_checkpoint).then_some(())
    })
    .await;
    assert_eq!(participant.resource.unsettled(), []);
}

/// The server does not notice the loss of a participant's machine whose connections hold
/// transactions. The replacement participant finishes them.
pub(crate) async fn a_lost_machine_holds_nothing_for_long() {
    let server = start_server().await;
    let proxy_path = server.socket().with_file_name("link");
    let cut_tx = proxy::start_cuttable(&proxy_path, server.socket());
    let mut settings = settings(server.opts());
    settings.statement_timeout = Duration::from_secs(1);
    settings.sweep = Duration::from_secs(1);
    let direct_settings = settings.clone();
    let opts = OptsBuilder::from_opts(server.opts());
    settings.database = opts.socket(proxy_path.to_str()).into();
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    // This holds even if the work raises the connection's idle timeout to hours.
    let work = format!("SET SESSION wait_timeout = 28800; {}", insert_sql(1));
    assert_eq!(participant.prepare(1, &work).await, YES);
    cut_tx.send(true).unwrap();
    drop(participant);

    let mut participant = Participant::start_with(direct_settings).await;
    participant.resource.tell(commit(1));
    wait_until("it is committed", async || {
        (server.query_number("SELECT count(*) FROM t").await == 1).then_some(())
    })
    .await;
    participant.wait_until_applied(transaction_id(1)).await;
}

/// An operator has finished prepared transactions in the database, contrary to their outcome.
pub(crate) async fn a_manually_finished_transaction_is_listed_until_it_is_settled() {
    let server = start_server().await;
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in [1, 2] {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
    }
    // While the participant runs, its connections hold their prepared transactions.
    drop(participant);
    let mut operator_connection = server.connection().await;
    let prepared_rows: Vec<(i64, i64, i64, String)> =
        operator_connection.query("XA RECOVER").await.unwrap();
    for (.., xid) in prepared_rows {
        let verb = match xid.ends_with(":1") {
            true => "ROLLBACK",
            false => "COMMIT",
        };
        let finish_sql = format!("XA {verb} '{xid}'");
        wait_until("no connection holds it", async || {
            operator_connection.query_drop(finish_sql.as_str()).await.ok()
        })
        .await;
    }
    let mut participant = Participant::start(server.opts()).await;
    assert_eq!(participant.found_prepared().await, []);
    // The events that the protocol delivers after a restart, for every transaction that it voted
    // for.
    for transaction in [transaction_id(1), transaction_id(2)] {
        let redo = Bytes::from_static(b"row");
        participant.resource.tell(Event::Recovered { transaction, redo });
    }
    for (event, discrepancy, outcome) in [
        (commit(1), Discrepancy::Missing, Outcome::Commit),
        (abort(2), Discrepancy::Committed, Outcome::Abort),
    ] {
        participant.resource.tell(event);
        let unsettled_entry = wait_for_unsettled(&participant).await;
        assert_eq!(unsettled_entry.why, discrepancy);
        assert!(participant.resource.watch().settle(unsettled_entry.transaction, outcome));
        participant.wait_until_applied(unsettled_entry.transaction).await;
        assert_eq!(participant.resource.watch().unsettled(), []);
    }
}

/// Transactions that no connection can hold are finished by other connections.
pub(crate) async fn more_transactions_are_in_doubt_than_there_are_connections() {
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.connections = 2;
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    for sequence in 1..=6 {
        assert_eq!(participant.prepare(sequence, &insert_sql(sequence)).await, YES);
    }
    assert_eq!(server.prepared_count().await, 6);
    for sequence in 1..=6 {
        participant.apply_outcome(commit(sequence)).await;
    }
    assert_eq!(server.query_number("SELECT count(*) FROM t").await, 6);
}

/// With a binary log, which records every `XA PREPARE` and `XA COMMIT`: transactions with a yes
/// vote and confirmed outcomes both survive `kill -9`.
pub(crate) async fn a_server_killed_among_transactions_keeps_every_guarantee() {
    let mut server = start_server().await;
    server.restart_with(&["--log-bin=log", "--sync-binlog=1"]).await;
    let mut settings = settings(server.opts());
    // The open transactions are known here, so no survey is needed.
    settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    let (mut last_sequence, mut yes_vote_count, mut expected_ids) = (0, 0, Vec::new());
    for round in 1..=6 {
        let kill_at_yes_votes = yes_vote_count + 5 * round;
        let round_last_sequence = last_sequence + 60;
        let mut in_flight_count = 0;
        while last_sequence < round_last_sequence || in_flight_count > 0 {
            while in_flight_count < 8 && last_sequence < round_last_sequence {
                last_sequence += 1;
                let work = insert_sql(last_sequence).into();
                let transaction = transaction_id(last_sequence);
                participant.resource.tell(Event::Prepare { transaction, work });
                in_flight_count += 1;
            }
            match participant.next_request().await {
                Request::Vote { transaction, vote } if vote == YES => {
                    yes_vote_count += 1;
                    let event = match transaction.sequence % 3 {
                        0 => abort(transaction.sequence),
                        _ => {
                            expected_ids.push(transaction.sequence);
                            commit(transaction.sequence)
                        }
                    };
                    participant.resource.tell(event);
                    if yes_vote_count == kill_at_yes_votes {
                        server.kill();
                        server.restart().await;
                    }
                }
                Request::Vote { .. } | Request::Done { .. } => in_flight_count -= 1,
                other => panic!("{other:?}"),
            }
        }
    }
    expected_ids.sort_unstable();
    let expected_ids: Vec<_> = expected_ids.iter().map(u64::to_string).collect();
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, expected_ids);
    // A rollback is not forced to disk: the last ones are prepared again, and found at the next start.
    drop(participant);
    let mut participant = Participant::start(server.opts()).await;
    for transaction in participant.found_prepared().await {
        assert_eq!(transaction.sequence % 3, 0, "{transaction} was committed");
        participant.apply_outcome(abort(transaction.sequence)).await;
    }
    assert_eq!(server.prepared_count().await, 0);
}
