//! Orphans: transactions that a participant prepared when it ran with `start`. Once it runs with
//! `start_as`, it uses different names and no longer recognizes them.

use super::{
    PostgresError,
    dialect::CLAIM_TIMEOUT,
    session::{Session, text_parameter},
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
    prefix: String,
    /// The orphans from the first check that are still prepared, or `None` before that check.
    /// Transactions prepared later are not orphans: another node's participant may run with `start`
    /// in the same database.
    remaining: Mutex<Option<BTreeSet<String>>>,
}

impl Orphans {
    pub(super) const fn new(prefix: String) -> Self {
        Self { prefix, remaining: Mutex::new(None) }
    }

    fn remaining(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.remaining.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails while the server has any orphans. The server must not be in recovery.
    pub(super) async fn ensure_none(&self, session: &Session) -> Result<(), PostgresError> {
        if self.remaining().as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(());
        }
        let pattern = format!("^{}[0-9]+:", self.prefix);
        let sql =
            "SELECT gid FROM pg_prepared_xacts WHERE gid ~ $1 AND database = current_database()";
        let mut current_orphans =
            BTreeSet::from_iter(session.execute(sql, &[text_parameter(&pattern)]).await?);
        let mut orphans = self.remaining();
        if let Some(orphans) = &*orphans {
            current_orphans.retain(|name| orphans.contains(name));
        }
        let orphan_count = current_orphans.len() as u64;
        *orphans = Some(current_orphans);
        match orphan_count {
            0 => Ok(()),
            orphan_count => Err(PostgresError::PreparedByStart(orphan_count)),
        }
    }

    /// Fails the startup if there are orphans and their participant is not running. If it appears
    /// to be running, or the server is in recovery and lists nothing, each new connection checks
    /// again.
    pub(super) async fn check_at_startup(&self, session: &Session) -> Result<(), PostgresError> {
        if session.is_in_recovery {
            return Ok(());
        }
        let pattern = format!("^{}[0-9]+:$", self.prefix);
        let running_participants_sql = "SELECT pid::text FROM pg_stat_activity \
                    WHERE application_name ~ $1 AND datname = current_database()";
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        loop {
            match self.ensure_none(session).await {
                Err(PostgresError::PreparedByStart(_)) if Instant::now() > deadline => {
                    return Ok(());
                }
                // The server may not have noticed yet that the participant has exited.
                Err(PostgresError::PreparedByStart(_))
                    if !session
                        .execute(running_participants_sql, &[text_parameter(&pattern)])
                        .await?
                        .is_empty() =>
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                result => return result,
            }
        }
    }
}
