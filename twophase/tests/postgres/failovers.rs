//! Payments between two databases with a standby each, while nodes and servers are killed and standbys
//! take over.
//!
//! The first has a synchronous standby, and loses nothing. That of the second is asynchronous: the
//! commits that it lacked when it took over are lost, and its participant lists exactly those.

use crate::{
    databases::{
        TIMEOUT,
        bank::{Bank, COORDINATOR, Database, PAYEE, PAYER, Payments, Victim},
        proxy::{self, Fault},
        server::ServerProcess,
        wait_until,
    },
    outages::send_prepare,
    participant::{Participant, YES, commit, rejection_reason, transaction_id},
    servers::Server,
};
use consensus_core::{
    ClusterId, NodeId, contract::atomic_commit::Request, service::external::Resource as _,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_postgres::{Config, NoTls, config::TargetSessionAttrs};
use twophase::postgres::Settings;

const INSERT: &str = "INSERT INTO t VALUES (1)";

/// A server and its standby.
struct ServerPair {
    primary: Server,
    standby: Server,
    is_synchronous: bool,
}

impl ServerPair {
    async fn start(is_synchronous: bool) -> Self {
        let mut pair = Self {
            primary: Server::start(64).await,
            standby: Server::uninitialized(64),
            is_synchronous,
        };
        pair.attach_standby().await;
        pair
    }

    async fn attach_standby(&mut self) {
        self.standby.follow(&self.primary).await;
        if self.is_synchronous {
            let set_standby_sql = "ALTER SYSTEM SET synchronous_standby_names = 'standby'";
            self.primary.execute_and_reload(set_standby_sql).await;
        }
    }

    /// The primary is lost with its disk.
    async fn fail_over(&mut self) {
        if !self.is_synchronous {
            // The standby misses the payments made during this pause.
            self.standby.kill();
            sleep(Duration::from_millis(300)).await;
        }
        self.primary.kill();
        self.standby.restart_if_killed().await;
        self.standby.query("SELECT pg_promote()").await;
        core::mem::swap(&mut self.primary, &mut self.standby);
        self.attach_standby().await;
    }
}

impl Database for ServerPair {
    /// A connection string that selects the writable server. The example also uses it to create its
    /// tables.
    fn address(&self) -> String {
        let mut directories = [self.primary.socket_dir(), self.standby.socket_dir()];
        directories.sort();
        format!(
            "host={},{} user=bank dbname=postgres target_session_attrs=read-write",
            directories[0].display(),
            directories[1].display()
        )
    }

    fn process_mut(&mut self) -> &mut ServerProcess {
        self.primary.process_mut()
    }

    fn spawn(&self) -> ServerProcess {
        self.primary.spawn()
    }

    async fn accepts_connections(&self) -> bool {
        self.primary.accepts_connections().await
    }

    async fn query(&self, sql: &str) -> Vec<String> {
        self.primary.query(sql).await
    }

    async fn prepared_count(&self) -> usize {
        self.primary.prepared_count().await
    }
}

impl Bank<ServerPair, ServerPair> {
    /// Injects one of ten faults, and returns its kind.
    async fn inject_fault(&mut self, fault_number: usize) -> &'static str {
        let (victim, fault_kind) = match fault_number % 10 {
            0 => (Victim::Node(COORDINATOR), "coordinator"),
            2 | 3 => (Victim::Node(PAYER), "participants"),
            5 | 6 => (Victim::Node(PAYEE), "participants"),
            4 => (Victim::Server(PAYER), "servers"),
            1 | 7 | 9 => (Victim::Server(PAYEE), "servers"),
            _ if (fault_number / 10).is_multiple_of(2) => {
                self.payer.fail_over().await;
                return "synchronous failovers";
            }
            _ => {
                self.payee.fail_over().await;
                return "asynchronous failovers";
            }
        };
        self.kill(victim);
        self.restart_if_killed().await;
        fault_kind
    }

    /// The transactions that a participant is in doubt about. Only an operator can end one that
    /// waits for no node.
    fn in_doubt_transactions(&self, node: NodeId) -> BTreeSet<String> {
        let listing = self.nodes.ask(&["in-doubt", &node.to_string()]);
        let listing = listing.unwrap_or_else(|error| panic!("{error}"));
        let transaction_ids = listing.lines().filter_map(|line| line.split(' ').next());
        transaction_ids.map(str::to_owned).collect()
    }
}

/// The address of two servers, in this order.
fn config_of(socket_dirs: [&Path; 2]) -> Config {
    let hosts = socket_dirs.map(|socket_dir| socket_dir.display().to_string());
    let config = format!("host={} user=bank dbname=postgres", hosts.join(","));
    config.parse().unwrap()
}

/// The address names the standby first: it responds, and can do nothing before it is promoted.
pub(crate) async fn of_several_servers_the_primary_is_used() {
    for attributes in [TargetSessionAttrs::Any, TargetSessionAttrs::ReadWrite] {
        let mut pair = ServerPair::start(true).await;
        pair.query("CREATE TABLE t (id int)").await;
        let mut config = config_of([pair.standby.socket_dir(), pair.primary.socket_dir()]);
        config.target_session_attrs(attributes);
        let mut participant = Participant::start(config.clone()).await;
        participant.found_prepared().await;
        for sequence in [1, 2] {
            assert_eq!(participant.prepare(sequence, INSERT).await, YES);
        }
        drop(participant);
        // Outcomes are still applied.
        let read_only_sql = "ALTER DATABASE postgres SET default_transaction_read_only = on";
        pair.query(read_only_sql).await;
        let mut participant = Participant::start(config.clone()).await;
        assert_eq!(participant.found_prepared().await, [transaction_id(1), transaction_id(2)]);
        participant.apply_outcome(commit(1)).await;
        drop(participant);
        pair.primary.kill();
        // A start waits for the promotion.
        let mut participant = Participant::start(config).await;
        participant.resource.tell(commit(2));
        let failure = participant.resource.watch().failure().unwrap();
        assert!(failure.contains("in recovery"), "{failure}");
        pair.standby.query("SELECT pg_promote()").await;
        participant.wait_until_applied(transaction_id(2)).await;
        assert_eq!(pair.standby.query_number("SELECT count(*) FROM t").await, 2);
    }
}

/// All clients of a restarted server connect concurrently.
pub(crate) async fn a_primary_that_connects_slowly_is_waited_for() {
    let pair = ServerPair::start(false).await;
    pair.query("CREATE TABLE t (id int)").await;
    let (slow_proxy_dir, socket_name) = (pair.primary.socket_dir().join("slow"), ".s.PGSQL.5432");
    std::fs::create_dir(&slow_proxy_dir).unwrap();
    // With two servers, the second is tried after a quarter of this timeout.
    let statement_timeout = Duration::from_secs(12);
    let server_path = pair.primary.socket_dir().join(socket_name);
    proxy::start_delayed(&slow_proxy_dir.join(socket_name), server_path, statement_timeout / 3);
    let get_vote = async |cluster: ClusterId, config: Config| {
        let mut settings = Settings::new(config, cluster);
        settings.statement_timeout = statement_timeout;
        let mut participant = Participant::start_with(settings).await;
        participant.found_prepared().await;
        participant.prepare(1, INSERT).await
    };
    let standby_dir = pair.standby.socket_dir();
    let votes = tokio::join!(
        get_vote(ClusterId(7), config_of([standby_dir, &slow_proxy_dir])),
        get_vote(ClusterId(8), config_of([&slow_proxy_dir, standby_dir])),
    );
    assert_eq!(votes, (YES, YES));
}

/// The old primary restarts before an administrator has made it a standby of the new one, and the
/// connection string lists it first.
pub(crate) async fn an_old_primary_that_comes_back_is_not_used() {
    let ServerPair { primary: mut old_primary, standby: mut new_primary, .. } =
        ServerPair::start(false).await;
    old_primary.query("CREATE TABLE t (id int)").await;
    let count_sql = "SELECT count(*) FROM t";
    let mut settings = Settings::new(
        config_of([old_primary.socket_dir(), new_primary.socket_dir()]),
        ClusterId(7),
    );
    settings.sweep = Duration::from_millis(50);
    let mut participant = Participant::start_with(settings.clone()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    wait_until("the standby has it", async || {
        let table_count_sql = "SELECT count(*) FROM pg_class WHERE relname = 't'";
        let is_replicated = new_primary.query_number(table_count_sql).await == 1
            && new_primary.query_number(count_sql).await == 1;
        is_replicated.then_some(())
    })
    .await;
    old_primary.kill();
    new_primary.query("SELECT pg_promote()").await;
    // A restarted participant knows only this checkpoint.
    let checkpoint = participant.checkpoint_state().await;
    assert!(String::from_utf8_lossy(&checkpoint).contains(" 00000002 "));
    assert_eq!(participant.prepare(2, INSERT).await, YES);
    old_primary.restart().await;
    // Terminate all of the participant's connections except the one that holds its name.
    let terminate_sql = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
               WHERE backend_type = 'client backend' AND application_name = '' AND pid <> pg_backend_pid()";
    assert!(new_primary.query_number(terminate_sql).await > 0);
    let commit_future = timeout(TIMEOUT, participant.apply_outcome(commit(2)));
    commit_future.await.expect("it is committed where it is prepared");
    new_primary.query_number(terminate_sql).await;
    assert_eq!(participant.prepare(3, INSERT).await, YES);
    participant.apply_outcome(commit(3)).await;
    assert_eq!(new_primary.query_number(count_sql).await, 3);
    let checkpoint = participant.resource.checkpoint();
    drop(participant);

    // While the new primary restarts, the participant concludes nothing from transactions that the
    // old primary lacks.
    new_primary.kill();
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    participant.resource.restore(checkpoint);
    let watch = participant.resource.watch();
    wait_until("it is reported or listed", async || {
        let failure = watch.failure().unwrap_or_default();
        let is_listed = !watch.unsettled().is_empty();
        (is_listed || failure.contains("replaced by another")).then_some(())
    })
    .await;
    let reason = rejection_reason(participant.prepare(4, INSERT).await);
    assert!(reason.contains("replaced by another"), "{reason}");
    assert_eq!(watch.unsettled(), []);
    new_primary.restart().await;
    assert_eq!(participant.prepare(4, INSERT).await, YES);
    participant.apply_outcome(commit(4)).await;
    assert_eq!(watch.unsettled(), []);
    assert_eq!(
        [new_primary.query_number(count_sql).await, old_primary.query_number(count_sql).await],
        [4, 1]
    );
}

/// Near XID wraparound, a server warns on every write. A shadowing function simulates that here.
pub(crate) async fn a_warning_of_something_else_delays_no_commit() {
    let pair = ServerPair::start(true).await;
    pair.query("CREATE TABLE t (id int)").await;
    let warning_function_sql = "CREATE FUNCTION pg_logical_emit_message(boolean, text, text) RETURNS pg_lsn LANGUAGE plpgsql AS \
                $$ BEGIN RAISE WARNING 'must be vacuumed'; \
                RETURN pg_catalog.pg_logical_emit_message($1, $2, $3); END $$";
    pair.query(warning_function_sql).await;
    pair.query("ALTER ROLE bank SET search_path = public, pg_catalog").await;
    let mut participant = Participant::start(pair.primary.config()).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    // Replay the commit as the log would. The transaction is no longer prepared, and its marker row
    // proves the commit.
    let commit_future = timeout(TIMEOUT, participant.apply_outcome(commit(1)));
    commit_future.await.expect("it is confirmed");
}

/// Packets to a lost machine are dropped. Here a port's accept queue is full and never drained.
pub(crate) async fn a_lost_machine_among_several_stops_no_start() {
    assert_starts_with_one_unresponsive_host(1).await;
}

/// The kernel still accepts connections for a stopped process.
pub(crate) async fn a_stopped_server_among_several_stops_no_start() {
    assert_starts_with_one_unresponsive_host(1_024).await;
}

/// `backlog` is the backlog of a listener that accepts nothing.
async fn assert_starts_with_one_unresponsive_host(backlog: u32) {
    let mut standby = Server::start(8).await;
    standby.kill();
    std::fs::write(standby.socket_dir().join("data/standby.signal"), "").unwrap();
    standby.restart().await;
    let silent_socket = TcpSocket::new_v4().unwrap();
    silent_socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent_socket = silent_socket.listen(backlog).unwrap();
    let address = silent_socket.local_addr().unwrap();
    let mut queued_connections = Vec::new();
    while backlog == 1
        && let Ok(connect_result) =
            timeout(Duration::from_millis(500), TcpStream::connect(address)).await
    {
        queued_connections.push(connect_result.unwrap());
    }
    let config = format!(
        "host={},127.0.0.1 port=5432,{} user=bank dbname=postgres",
        standby.socket_dir().display(),
        address.port()
    );
    let mut settings = Settings::new(config.parse().unwrap(), ClusterId(7));
    settings.statement_timeout = Duration::from_secs(2);
    let participant = Participant::start_with(settings).await;
    let failure = participant.resource.watch().failure().unwrap();
    assert!(failure.contains("in recovery"), "{failure}");
    drop(participant);

    // The silent host is tried first for each new connection, and the connection string allows it a
    // longer timeout than the work has.
    standby.query("SELECT pg_promote()").await;
    let config = format!(
        "host=127.0.0.1,{} port={},5432 user=bank dbname=postgres connect_timeout=10",
        standby.socket_dir().display(),
        address.port()
    );
    let mut settings = Settings::new(config.parse().unwrap(), ClusterId(7));
    settings.statement_timeout = Duration::from_secs(2);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    let work = "CREATE TABLE t (id int)";
    assert_eq!(participant.prepare(1, work).await, YES);
}

/// A sender that simulates a server's power loss, and the settings. Another server replaces it
/// immediately.
fn start_stallable_proxy(server: &Server) -> (watch::Sender<()>, Settings) {
    let (proxy_dir, socket_name) = (server.socket_dir().join("link"), ".s.PGSQL.5432");
    std::fs::create_dir(&proxy_dir).unwrap();
    let stall_tx =
        proxy::start_stallable(&proxy_dir.join(socket_name), server.socket_dir().join(socket_name));
    let settings = Settings::new(server.config_at(&proxy_dir), ClusterId(7));
    (stall_tx, settings)
}

/// If the server then loses power, the next survey must check for the commit on the replacement
/// server.
pub(crate) async fn a_commit_counts_as_soon_as_it_is_confirmed() {
    let server = Server::with_table().await;
    let (proxy_dir, socket_name) = (server.socket_dir().join("link"), ".s.PGSQL.5432");
    std::fs::create_dir(&proxy_dir).unwrap();
    let server_path = server.socket_dir().join(socket_name);
    proxy::start(
        &proxy_dir.join(socket_name),
        server_path,
        "COMMIT PREPARED",
        Fault::StallAfterResponse,
    );
    let mut settings = Settings::new(server.config_at(&proxy_dir), ClusterId(7));
    // Any wait for a further response lasts longer than this test.
    settings.statement_timeout = TIMEOUT * 10;
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    let commit_future = timeout(TIMEOUT, participant.apply_outcome(commit(1)));
    commit_future.await.expect("it waits for nothing else");
}

/// All new work waits for the connection over which surveys are made.
pub(crate) async fn a_survey_of_a_lost_server_leaves_time_to_work() {
    let server = Server::with_table().await;
    let (stall_tx, mut settings) = start_stallable_proxy(&server);
    settings.statement_timeout = Duration::from_secs(6);
    settings.sweep = Duration::from_secs(2);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    assert_eq!(participant.prepare(1, INSERT).await, YES);
    participant.apply_outcome(commit(1)).await;
    stall_tx.send(()).unwrap();
    // Wait longer than the survey interval.
    assert!(participant.is_silent().await && participant.is_silent().await);
    assert_eq!(participant.prepare(2, INSERT).await, YES);
}

/// The server's machine has lost power and been replaced. Only the first connection needs a timeout
/// to fail, however many are idle.
pub(crate) async fn one_silent_connection_stands_for_all_idle_ones() {
    let server = Server::with_table().await;
    let (stall_tx, mut settings) = start_stallable_proxy(&server);
    settings.lock_timeout = Duration::from_secs(4);
    settings.statement_timeout = Duration::from_secs(4);
    // A survey would detect the failure first.
    settings.sweep = Duration::from_secs(3600);
    let mut participant = Participant::start_with(settings).await;
    participant.found_prepared().await;
    // Force each transaction onto a separate connection.
    let (client, connection) = server.config().connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("BEGIN; LOCK t").await.unwrap();
    (1..=3).for_each(|sequence| send_prepare(&mut participant, sequence, INSERT));
    let lock_waits_sql = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("all wait for the lock", async || {
        (server.query_number(lock_waits_sql).await == 3).then_some(())
    })
    .await;
    client.batch_execute("ROLLBACK").await.unwrap();
    for _ in 1..=3 {
        let request = participant.next_request().await;
        let is_yes = matches!(&request, Request::Vote { vote, .. } if *vote == YES);
        assert!(is_yes, "{request:?}");
    }
    stall_tx.send(()).unwrap();
    let reason = rejection_reason(participant.prepare(4, INSERT).await);
    assert!(reason.contains("does not respond"), "{reason}");
    assert_eq!(participant.prepare(5, INSERT).await, YES);
}

/// Makes `PAYMENTS` payments, 60 by default, and injects a fault at every tenth.
pub(crate) async fn fail_overs_lose_nothing_that_is_not_listed() {
    let mut bank = Bank::open(ServerPair::start(true).await, ServerPair::start(false).await);
    let mut payments = Payments::default();
    let (mut payment_names, mut fault_counts) = (BTreeMap::new(), BTreeMap::new());
    while let Some((name, receipt)) = payments.next(&bank).await {
        payment_names.extend(receipt.transaction.map(|transaction| (transaction, name)));
        if payments.finished_count.is_multiple_of(10) {
            let round = payments.finished_count / 10 - 1;
            // A short run begins with the failovers.
            let fault_number = match payments.count {
                ..100 => [8, 18, 0, 1, 3, 4][round % 6],
                _ => round,
            };
            *fault_counts.entry(bank.inject_fault(fault_number).await).or_insert(0) += 1;
        }
    }
    let [payer_payments, payee_payments] = bank.settled_payments().await;
    assert_eq!(payer_payments, payments.started, "a synchronous standby has everything");
    let mut lost_payments = payments.started;
    lost_payments.retain(|name, amount| payee_payments.get(name) != Some(amount));
    let in_doubt_transactions = wait_until(&format!("{lost_payments:?} are listed"), async || {
        Some(bank.in_doubt_transactions(PAYEE))
            .filter(|transactions| transactions.len() == lost_payments.len())
    })
    .await;
    for name in
        in_doubt_transactions.iter().filter_map(|transaction| payment_names.get(transaction))
    {
        assert!(lost_payments.contains_key(name), "{name} is listed, and is there");
    }
    assert_eq!(bank.in_doubt_transactions(PAYER), BTreeSet::new());
    println!(
        "{} payments; faults: {fault_counts:?}; lost by asynchronous failovers and listed: {}; sums \
         conserved, nothing left prepared",
        payments.finished_count,
        lost_payments.len()
    );
}
