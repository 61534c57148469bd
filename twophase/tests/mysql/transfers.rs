//! Payments from a PostgreSQL to a MariaDB server.

use crate::{
    databases::bank::{Bank, PAYEE, PAYER},
    postgres_servers, servers,
};

async fn start_bank() -> Bank<postgres_servers::Server, servers::Server> {
    let mysql_server = servers::Server::start(&["--log-bin=log", "--sync-binlog=1"]).await;
    Bank::open(postgres_servers::Server::start(64).await, mysql_server)
}

/// Both servers reject the example's connections without TLS.
pub(crate) async fn a_payment_commits_over_tls() {
    let (payer, _) = postgres_servers::Server::with_tls().await;
    let (payee, _) = servers::Server::with_tls().await;
    let bank = Bank::open(payer, payee);
    let payment = tokio::task::spawn_blocking(bank.payment_job("rent", 250));
    payment.await.unwrap();
    bank.assert_payments(&[("rent".to_owned(), 250)].into()).await;
}

pub(crate) async fn another_amount_under_the_same_name_is_rejected() {
    start_bank().await.assert_rejects_another_amount().await;
}

pub(crate) async fn a_payment_survives_kill_9_at_every_step() {
    let bank = start_bank().await;
    bank.assert_survives_kill_9_at_every_step(&[PAYER, PAYEE]).await;
}

pub(crate) async fn payments_are_conserved_with_a_kill_in_every_tenth_payment() {
    start_bank().await.assert_conserves_payments().await;
}
