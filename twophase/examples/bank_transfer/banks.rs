//! A bank for each kind of database: one account, and a table of completed payments.

use super::AnyResult;
use bytes::Bytes;
use consensus_core::ClusterId;
use std::{error::Error, time::Duration};
use tokio::time::sleep;
use twophase::postgres::{self, Postgres};

/// The reason for rejecting a payment that is already in the table.
pub(crate) const PAID_BEFORE: &str = "paid before";

/// The reasons for rejecting a payment that no earlier attempt can have made either.
pub(crate) const NEVER_PAID_REASONS: [&str; 2] = [ANOTHER_AMOUNT, NO_FUNDS];
const ANOTHER_AMOUNT: &str = "another amount was paid under this name";
const NO_FUNDS: &str = "the account has too little money";

/// The reason for rejecting a payment whose name is in the table with the amount `paid_amount`.
fn rejection_reason(paid_amount: i64, amount: i64) -> &'static str {
    if paid_amount == amount { PAID_BEFORE } else { ANOTHER_AMOUNT }
}

/// The work of a participant: a payment's name, and the amount to add to the account.
pub(crate) struct Payment<'a> {
    name: &'a str,
    amount: i64,
}

impl<'a> Payment<'a> {
    pub(crate) fn work(name: &str, amount: i64) -> Bytes {
        format!("{amount} {name}").into()
    }

    fn parse(work: &'a [u8]) -> Option<Self> {
        let (amount, name) = str::from_utf8(work).ok()?.split_once(' ')?;
        let amount = amount.parse().ok()?;
        Some(Self { name, amount })
    }
}

struct Bank;

impl postgres::Perform for Bank {
    async fn perform(
        &self,
        client: &tokio_postgres::Client,
        work: Bytes,
    ) -> Result<(), postgres::Refusal> {
        let Payment { name, amount } = Payment::parse(&work).ok_or("this is not a payment")?;
        let insert = "INSERT INTO payment VALUES ($1, $2) ON CONFLICT DO NOTHING";
        if client.execute(insert, &[&name, &amount]).await? == 0 {
            let select = "SELECT amount FROM payment WHERE name = $1";
            let row = client.query_one(select, &[&name]).await?;
            return Err(rejection_reason(row.try_get(0)?, amount).into());
        }
        let update = "UPDATE account SET balance = balance + $1 WHERE id = 1 AND balance + $1 >= 0";
        match client.execute(update, &[&amount]).await? {
            0 => Err(NO_FUNDS.into()),
            _ => Ok(()),
        }
    }
}

/// Reports why the database is not available yet, and waits: a node may be started before its
/// database.
async fn wait_for_database(last_logged_message: &mut String, error: &(dyn Error + 'static)) {
    let message = net_quic::explain(error);
    if *last_logged_message != message {
        tracing::warn!("waiting for the database: {message}");
        *last_logged_message = message;
    }
    sleep(Duration::from_millis(200)).await;
}

/// Prints a participant's failures and unsettled transactions whenever they change.
fn report_problems(list_problems: impl Fn() -> Vec<String> + Send + 'static) {
    tokio::spawn(async move {
        let mut logged_problems = Vec::new();
        loop {
            let problems = list_problems();
            for line in problems.iter().filter(|line| !logged_problems.contains(*line)) {
                tracing::warn!("{line}");
            }
            logged_problems = problems;
            sleep(Duration::from_secs(1)).await;
        }
    });
}

/// A bank in PostgreSQL.
pub(crate) async fn postgres(database: &str, cluster: ClusterId) -> AnyResult<Postgres> {
    const SCHEMA: &str = "
        CREATE TABLE account (id integer PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
        CREATE TABLE payment (name text PRIMARY KEY, amount bigint NOT NULL);
        INSERT INTO account VALUES (1, 1000000);";

    let (database, tls) = postgres::parse(database)?;
    let settings = postgres::Settings::new(database, cluster);
    let mut last_logged_message = String::new();
    loop {
        let create_schema = async {
            let (client, connection) = settings.database.connect(tls.clone()).await?;
            let connection_task = tokio::spawn(connection);
            // Create the tables only if they are missing. `CREATE TABLE` may wait for the locks of
            // an in-doubt transaction, which only this node can finish once it is running.
            let table_query = "SELECT FROM pg_tables WHERE tablename = 'payment'";
            if client.query(table_query, &[]).await?.is_empty() {
                client.batch_execute(SCHEMA).await?;
            }
            drop(client);
            connection_task.await.unwrap_or(Ok(()))
        };
        match create_schema.await {
            Ok(()) => break,
            Err(error) => wait_for_database(&mut last_logged_message, &error).await,
        }
    }
    let bank = Postgres::start_with(settings, Bank, tls).await?;
    let watch = bank.watch();
    report_problems(move || {
        let unsettled = watch.unsettled().into_iter().map(|entry| entry.to_string());
        unsettled.chain(watch.failure()).collect()
    });
    Ok(bank)
}

#[cfg(feature = "mysql")]
pub(crate) use with_mysql::mysql;

#[cfg(feature = "mysql")]
mod with_mysql {
    use super::{
        AnyResult, Bank, NO_FUNDS, Payment, rejection_reason, report_problems, wait_for_database,
    };
    use bytes::Bytes;
    use consensus_core::{ClusterId, NodeId};
    use mysql_async::{Conn, Error, Opts, prelude::Queryable as _};
    use twophase::mysql::{self, Mysql, Perform, Refusal, Settings};

    /// The server's error code for a duplicate key.
    const DUPLICATE_KEY: u16 = 1062;

    impl Perform for Bank {
        async fn perform(&self, connection: &mut Conn, work: Bytes) -> Result<(), Refusal> {
            let Payment { name, amount } = Payment::parse(&work).ok_or("this is not a payment")?;
            let insert = "INSERT INTO payment VALUES (?, ?)";
            match connection.exec_drop(insert, (name, amount)).await {
                Err(Error::Server(server_error)) if server_error.code == DUPLICATE_KEY => {
                    // Use a locking read to get the current row, not this transaction's snapshot.
                    let select = "SELECT amount FROM payment WHERE name = ? LOCK IN SHARE MODE";
                    let paid_amount = connection.exec_first(select, (name,)).await?;
                    let paid_amount =
                        paid_amount.ok_or("the payment is there, and cannot be read")?;
                    return Err(rejection_reason(paid_amount, amount).into());
                }
                insert_result => insert_result?,
            }
            let update =
                "UPDATE account SET balance = balance + ? WHERE id = 1 AND balance + ? >= 0";
            connection.exec_drop(update, (amount, amount)).await?;
            match connection.affected_rows() {
                0 => Err(NO_FUNDS.into()),
                _ => Ok(()),
            }
        }
    }

    /// A bank in MariaDB or MySQL.
    pub(crate) async fn mysql(url: &str, cluster: ClusterId, node: NodeId) -> AnyResult<Mysql> {
        let settings = Settings::new(mysql::parse(url)?, cluster, node);
        let mut last_logged_message = String::new();
        loop {
            match create_tables(&settings.database).await {
                Ok(()) => break,
                Err(error) => {
                    wait_for_database(&mut last_logged_message, &mysql::MysqlError::from(error))
                        .await
                }
            }
        }
        let bank = Mysql::start(settings, Bank).await?;
        let watch = bank.watch();
        report_problems(move || {
            let unsettled = watch.unsettled().into_iter().map(|entry| entry.to_string());
            unsettled.chain(watch.failure()).collect()
        });
        Ok(bank)
    }

    /// Creates the tables only if they are missing, as for PostgreSQL. Each statement commits on
    /// its own here, so if the last table exists, all statements have been executed.
    async fn create_tables(database: &Opts) -> Result<(), Error> {
        let mut connection = Conn::new(database.clone()).await?;
        let table_query = "SELECT 1 FROM information_schema.tables \
                    WHERE table_schema = DATABASE() AND table_name = 'payment'";
        if connection.query_first::<u8, _>(table_query).await?.is_none() {
            for statement in [
                "CREATE TABLE IF NOT EXISTS account \
                 (id integer PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0)) \
                 ENGINE = InnoDB",
                "INSERT IGNORE INTO account VALUES (1, 1000000)",
                // Use a binary type, because text comparison ignores trailing spaces.
                "CREATE TABLE IF NOT EXISTS payment \
                 (name varbinary(1020) PRIMARY KEY, amount bigint NOT NULL) ENGINE = InnoDB",
            ] {
                connection.query_drop(statement).await?;
            }
        }
        connection.disconnect().await
    }
}
