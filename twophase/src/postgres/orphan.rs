//! Orphans: transactions that a participant prepared when it ran with `start`. Once it runs with
//! `start_as`, it uses different names and no longer recognizes them.

use super::{
    PostgresError,
    dialect::TAKEN_WITHIN,
    session::{Session, text},
};
use std::{
    collections::BTreeSet,
    format,
    string::String,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

#[derive(Debug)]
pub(super) struct Orphans {
    /// The prefix of their names, up to the database's OID.
    only: String,
    /// The orphans from the first check that are still prepared, or `None` before that check.
    /// Transactions prepared later are not orphans: another node's participant may run with `start`
    /// in the same database.
    left: Mutex<Option<BTreeSet<String>>>,
}

impl Orphans {
    pub(super) const fn new(only: String) -> Self {
        Self {
            only,
            left: Mutex::new(None),
        }
    }

    fn left(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails while the server has any orphans. The server must not be in recovery.
    pub(super) async fn refuse(&self, session: &Session) -> Result<(), PostgresError> {
        if self.left().as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(());
        }
        let pattern = format!("^{}[0-9]+:", self.only);
        let sql =
            "SELECT gid FROM pg_prepared_xacts WHERE gid ~ $1 AND database = current_database()";
        let mut found = BTreeSet::from_iter(session.execute(sql, &[text(&pattern)]).await?);
        let mut left = self.left();
        if let Some(left) = &*left {
            found.retain(|name| left.contains(name));
        }
        let count = found.len() as u64;
        *left = Some(found);
        match count {
            0 => Ok(()),
            count => Err(PostgresError::PreparedByStart(count)),
        }
    }

    /// Fails the startup if there are orphans and their participant is not running. If it appears
    /// to be running, or the server is in recovery and lists nothing, each new connection checks
    /// again.
    pub(super) async fn refuse_start(&self, session: &Session) -> Result<(), PostgresError> {
        if session.is_in_recovery {
            return Ok(());
        }
        let pattern = format!("^{}[0-9]+:$", self.only);
        let runs = "SELECT pid::text FROM pg_stat_activity \
                    WHERE application_name ~ $1 AND datname = current_database()";
        let until = Instant::now() + TAKEN_WITHIN;
        loop {
            match self.refuse(session).await {
                Err(PostgresError::PreparedByStart(_)) if Instant::now() > until => return Ok(()),
                // The server may not have noticed yet that the participant has exited.
                Err(PostgresError::PreparedByStart(_))
                    if !session.execute(runs, &[text(&pattern)]).await?.is_empty() =>
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                looked => return looked,
            }
        }
    }
}
