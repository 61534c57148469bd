//! Connections between transactions: they are reused, and lost ones cost one timeout.

use crate::{
    databases::{bank::Database as _, proxy},
    participant::{
        Participant, YES, commit, insert_sql, rejection_reason, settings, start_server,
        transaction_id,
    },
};
use consensus_core::{
    contract::atomic_commit::{Event, Request},
    service::external::Resource as _,
};
use mysql_async::OptsBuilder;
use std::{ops::Range, time::Duration};

/// Prepares the transactions concurrently, so that each has its own connection.
async fn prepare_concurrently(participant: &mut Participant, sequences: Range<u64>) {
    for sequence in sequences.clone() {
        let (transaction, work) = (transaction_id(sequence), insert_sql(sequence).into());
        let event = Event::Prepare { transaction, work };
        participant.resource.tell(event);
    }
    for _ in sequences {
        let request = participant.next_request().await;
        let is_yes = matches!(&request, Request::Vote { vote, .. } if *vote == YES);
        assert!(is_yes, "{request:?}");
    }
}

/// While one idle connection is being tested, other jobs take the next. If they opened new
/// connections, each burst of payments would add more, up to the server's limit.
pub(crate) async fn payments_use_the_connections_of_those_before() {
    const CONCURRENT_TRANSACTIONS: u64 = 8;
    let server = start_server().await;
    let mut settings = settings(server.opts());
    settings.connections = 8;
    // A sweep would list the prepared transactions.
    settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    for round in 0..5 {
        let sequences = round * CONCURRENT_TRANSACTIONS..(round + 1) * CONCURRENT_TRANSACTIONS;
        prepare_concurrently(&mut participant, sequences.clone()).await;
        for sequence in sequences.clone() {
            participant.resource.tell(commit(sequence));
        }
        for _ in sequences {
            let request = participant.next_request().await;
            assert!(matches!(request, Request::Done { .. }), "{request:?}");
        }
        // A connection that was just used is not tested.
        assert!(participant.is_silent().await);
    }
    let connection_count_sql =
        "SELECT count(*) FROM information_schema.processlist WHERE db = 'bank'";
    let open_connection_count = server.query_number(connection_count_sql).await;
    // Eight connections for work, eight for outcomes, one that holds the participant's name, and
    // this test's.
    assert!(open_connection_count <= 8 + 8 + 1 + 1, "{open_connection_count} connections");
}

/// The server's machine has lost power and been replaced. Only the first connection needs a timeout
/// to fail, however many are idle or hold transactions.
pub(crate) async fn one_silent_connection_stands_for_all_idle_ones() {
    let server = start_server().await;
    let proxy_path = server.socket().with_file_name("link");
    let stall_tx = proxy::start_stallable(&proxy_path, server.socket());
    let opts = OptsBuilder::from_opts(server.opts());
    let mut settings = settings(opts.socket(proxy_path.to_str()).into());
    settings.statement_timeout = Duration::from_secs(4);
    // A survey would detect the failure first.
    settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(settings).await;
    assert_eq!(participant.found_prepared().await, []);
    prepare_concurrently(&mut participant, 1..5).await;
    for sequence in 1..4 {
        participant.apply_outcome(commit(sequence)).await;
    }
    // Wait until the participant's connections are idle.
    assert!(participant.is_silent().await);
    stall_tx.send(()).unwrap();
    let reason = rejection_reason(participant.prepare(5, &insert_sql(5)).await);
    assert!(reason.contains("does not respond"), "{reason}");
    assert_eq!(participant.prepare(6, &insert_sql(6)).await, YES);
    for sequence in [4, 6] {
        participant.apply_outcome(commit(sequence)).await;
    }
    let rows = server.query("SELECT id FROM t ORDER BY id").await;
    assert_eq!(rows, ["1", "2", "3", "4", "6"]);
}
