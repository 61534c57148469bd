//! Payments between two PostgreSQL servers.

use crate::{
    databases::{
        bank::{Bank, COORDINATOR, Database as _, PAYEE, PAYER, Receipt, Victim},
        wait_until,
    },
    servers::Server,
};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};
use tokio::task::JoinHandle;

async fn start_bank() -> Bank<Server, Server> {
    Bank::open(Server::start(64).await, Server::start(64).await)
}

pub(crate) async fn another_amount_under_the_same_name_is_rejected() {
    start_bank().await.assert_rejects_another_amount().await;
}

/// TP-01 to TP-12 and TP-33 with real processes.
pub(crate) async fn a_payment_survives_kill_9_at_every_step() {
    let bank = start_bank().await;
    bank.assert_survives_kill_9_at_every_step(&[PAYEE]).await;
}

pub(crate) async fn payments_survive_the_loss_of_a_replicated_coordinator() {
    let (payer, payee) = (Server::start(64).await, Server::start(64).await);
    let bank = Bank::with_nodes(5, payer, payee);
    bank.survives_the_loss_of_its_coordinator().await;
}

pub(crate) async fn payments_are_conserved_with_a_kill_in_every_tenth_payment() {
    start_bank().await.assert_conserves_payments().await;
}

/// Release 0.1.0 would not find these participants' prepared transactions. It opens a log only if
/// the identity file has version 1, at byte 12.
pub(crate) async fn the_first_release_rejects_the_directories_of_participants() {
    let bank = start_bank().await;
    let payment = tokio::task::spawn_blocking(bank.payment_job("rent", 250));
    payment.await.unwrap();
    let command = bank.nodes.command(&[]);
    let directory = Path::new(command.get_args().next().unwrap());
    let identity_versions = [COORDINATOR, PAYER, PAYEE].map(|node| {
        let identity_path = directory.join(format!("data-{node}/identity"));
        fs::read(identity_path).unwrap()[12]
    });
    assert_eq!(identity_versions, [1, 2, 2]);
}

/// The work takes six seconds, much longer than a coordinator waits for a vote or a participant for
/// the outcome. The first attempt still pays.
pub(crate) async fn slow_work_is_committed() {
    let bank = start_bank().await;
    let quick_payment = tokio::task::spawn_blocking(bank.payment_job("quick", 10));
    quick_payment.await.unwrap();
    let slow_trigger_sql = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS \
                'BEGIN PERFORM pg_sleep(6); RETURN NEW; END'; \
                CREATE TRIGGER slow BEFORE INSERT ON payment FOR EACH ROW EXECUTE FUNCTION slow()";
    bank.payee.query(slow_trigger_sql).await;
    let payment = tokio::task::spawn_blocking(bank.payment_job("slow", 10));
    assert_eq!(payment.await.unwrap().attempts, 1, "it was asked for again");
    let payments = ["quick", "slow"].map(|name| (name.to_owned(), 10));
    bank.assert_payments(&payments.into()).await;
}

/// The node may wait for its database indefinitely, so it must report the problem.
pub(crate) async fn a_node_reports_the_error_of_its_database() {
    let bank = start_bank().await;
    // After one payment, the directory is fully initialized.
    spawn_payment(&bank, "rent").await.unwrap();
    bank.nodes.kill(PAYER);
    let address = bank.payer.address();
    let address = address.replace("dbname=postgres", "dbname=nothing");
    let mut command = bank.nodes.command(&["run", "2", &address]);
    let log_file = Path::new(command.get_args().next().unwrap()).join("said");
    command.stderr(File::create(&log_file).unwrap());
    bank.nodes.run_as(PAYER, command);
    wait_until("it says that there is no such database", async || {
        let log = fs::read_to_string(&log_file).unwrap();
        log.contains("\"nothing\" does not exist").then_some(())
    })
    .await;
}

fn spawn_payment(bank: &Bank<Server, Server>, name: &str) -> JoinHandle<Receipt> {
    tokio::task::spawn_blocking(bank.payment_job(name, 10))
}

/// Both databases hold a prepared payment, and the coordinator is down.
async fn start_bank_with_payment_in_doubt() -> (Bank<Server, Server>, JoinHandle<Receipt>) {
    let mut bank = start_bank().await;
    spawn_payment(&bank, "food").await.unwrap();
    // Wait until both databases have applied it, or it could be mistaken for the next one.
    bank.assert_payments(&[("food".to_owned(), 10)].into()).await;
    bank.kill(Victim::Node(COORDINATOR));
    let payment = spawn_payment(&bank, "rent");
    wait_until("both are in doubt", async || {
        let has_coordinator_exited = bank.nodes.has_ended(COORDINATOR);
        let prepared_counts =
            (bank.payer.prepared_count().await, bank.payee.prepared_count().await);
        if has_coordinator_exited && prepared_counts == (0, 0) {
            // The coordinator dies before any participant receives a decision. The first decision
            // may be an abort, while the nodes are connecting.
            bank.kill(Victim::Node(COORDINATOR));
            bank.start_node(COORDINATOR, Some("decided:0".to_owned()));
        }
        (has_coordinator_exited && prepared_counts == (1, 1)).then_some(())
    })
    .await;
    (bank, payment)
}

/// The steps of `docs/operating/old-copy.md` for a cluster of which only volume snapshots are left.
pub(crate) async fn databases_continue_without_any_usable_directory() {
    let (mut bank, payment) = start_bank_with_payment_in_doubt().await;
    for node in [PAYER, PAYEE] {
        bank.kill(Victim::Node(node));
    }
    for server in [&bank.payer, &bank.payee] {
        for name in server.query("SELECT gid FROM pg_prepared_xacts").await {
            server.query(&format!("COMMIT PREPARED '{name}'")).await;
        }
    }
    assert_continues_in_a_new_cluster(bank, payment).await;
}

/// The disk with the decision is lost, so an operator settles the payment.
pub(crate) async fn the_coordinator_is_lost_for_good() {
    let (bank, payment) = start_bank_with_payment_in_doubt().await;
    for node in ["2", "3"] {
        let in_doubt_listing = bank.nodes.ask(&["in-doubt", node]).unwrap();
        let (transaction, _) = in_doubt_listing.split_once(' ').unwrap();
        let settle_args = ["settle", node, transaction, "commit"];
        assert_eq!(bank.nodes.ask(&settle_args), Ok(String::new()));
    }
    assert_continues_in_a_new_cluster(bank, payment).await;
}

async fn assert_continues_in_a_new_cluster(
    mut bank: Bank<Server, Server>,
    payment: JoinHandle<Receipt>,
) {
    wait_until("nothing is prepared", async || {
        let prepared_counts =
            (bank.payer.prepared_count().await, bank.payee.prepared_count().await);
        (prepared_counts == (0, 0)).then_some(())
    })
    .await;

    for node in [COORDINATOR, PAYER, PAYEE] {
        bank.kill(Victim::Node(node));
    }
    let command = bank.nodes.command(&[]);
    let dir = PathBuf::from(command.get_args().next().unwrap());
    // Remove the directory atomically: the payer is still querying, and would otherwise read part
    // of it.
    let removed_dir = dir.with_extension("lost");
    fs::rename(&dir, &removed_dir).unwrap();
    fs::remove_dir_all(&removed_dir).unwrap();
    for node in [COORDINATOR, PAYER, PAYEE] {
        bank.start_node(node, None);
    }
    let receipt = payment.await.unwrap();
    assert_eq!(receipt.transaction, None, "it was paid once more");
    spawn_payment(&bank, "fuel").await.unwrap();
    let payments = ["food", "rent", "fuel"].map(|name| (name.to_owned(), 10));
    bank.assert_payments(&payments.into()).await;
    for node in ["2", "3"] {
        let in_doubt_listing = bank.nodes.ask(&["in-doubt", node]);
        assert_eq!(in_doubt_listing, Ok(String::new()), "it knows the old cluster's");
    }
}
