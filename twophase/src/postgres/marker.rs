//! Proofs of outcomes: a marker row that the prepared transaction itself writes, or the server's
//! transaction ID (XID).

use super::{
    PostgresError,
    dialect::PostgreSql,
    session::{SERVER, Session, text},
};
use crate::database::HAS_ROW;
use bytes::Bytes;
use consensus_core::contract::atomic_commit::Outcome;
use std::{
    format,
    string::String,
    sync::{MutexGuard, PoisonError, atomic::Ordering::SeqCst},
};

/// The state of the marker table, as seen by one connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Markers {
    Table {
        /// The name, quoted for use in a statement.
        name: String,
        /// The table's OID, which differs from that of any later table with this name.
        number: String,
    },
    /// The table exists, but this role lacks the privileges or does not find it in its search path.
    Unusable(String),
    /// The table does not exist, and this role may not create it.
    None,
}

pub(super) const NAME: &str = "atomic_commit_outcome";

/// Precedes the participant's own statements on the table. If the role defaults to `SERIALIZABLE`,
/// they would conflict with the rows of prepared transactions, which only this participant can
/// finish.
pub(super) const READ_COMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// For writes on which no response depends. They need not wait for a standby, which may be down.
pub(super) const COMMIT_LOCALLY: &str = "SET LOCAL synchronous_commit = local";

impl Markers {
    /// Finds the table, creating it if it is missing and the role is allowed to.
    pub(super) async fn open(session: &Session) -> Result<Self, PostgresError> {
        if let Some(markers) = Self::find(session).await? {
            return Ok(markers);
        }
        let make = format!(
            "{COMMIT_LOCALLY}; CREATE TABLE {NAME} (name text PRIMARY KEY, \
             decided timestamptz NOT NULL DEFAULT clock_timestamp()); \
             COMMENT ON TABLE {NAME} IS 'proofs of atomic commits; kept and cleaned by their participants'"
        );
        match session.query(&make).await {
            Ok(_) => {}
            // Permission was denied, or another connection created the table first.
            Err(PostgresError::Database(error)) if error.as_db_error().is_some() => {}
            Err(error) => return Err(error),
        }
        Ok(Self::find(session).await?.unwrap_or(Self::None))
    }

    async fn find(session: &Session) -> Result<Option<Self>, PostgresError> {
        let find = format!(
            "SELECT quote_ident(n.nspname) || '.' || quote_ident(c.relname), \
             has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT') \
             AND has_table_privilege(c.oid, 'DELETE'), c.oid \
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE c.oid = to_regclass('{NAME}')"
        );
        let rows = session.query(&find).await?;
        Ok(rows.first().map(|row| {
            let column = |index| row.get(index).unwrap_or_default().into();
            match row.get(1) {
                Some("t") => Self::Table {
                    name: column(0),
                    number: column(2),
                },
                _ => Self::Unusable(column(0)),
            }
        }))
    }

    /// The table's OID, or the empty string if there is no usable table.
    pub(super) fn number(&self) -> &str {
        match self {
            Self::Table { number, .. } => number,
            Self::Unusable(_) | Self::None => "",
        }
    }
}

/// The name of the marker table with this OID, if it still exists.
pub(super) async fn table(
    session: &Session,
    number: &str,
) -> Result<Option<String>, PostgresError> {
    if number.parse::<u32>().is_err() {
        return Ok(None);
    }
    let sql = "SELECT oid::regclass::text FROM pg_class WHERE oid = $1::oid AND relname = $2";
    Ok(session
        .execute(sql, &[text(&number), text(&NAME)])
        .await?
        .pop())
}

// Tracking this participant's marker table.
impl PostgreSql {
    pub(super) fn table(&self) -> MutexGuard<'_, String> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of the marker table, quoted for use in a statement. Fails whenever commits would
    /// wrongly appear to be missing: if the connection cannot use this participant's table, if
    /// earlier commits have names that this run does not recognize, or if the server is a former
    /// primary.
    pub(super) fn rows<'a>(&self, session: &'a Session) -> Result<Option<&'a str>, PostgresError> {
        self.is_primary(session)?;
        self.rows_of(session)
    }

    /// Like [`rows`](Self::rows), without checking that the server is still the primary.
    pub(super) fn rows_of<'a>(
        &self,
        session: &'a Session,
    ) -> Result<Option<&'a str>, PostgresError> {
        self.knows_names(session)?;
        match &session.markers {
            Markers::Table { name, .. } => Ok(Some(name)),
            Markers::Unusable(name) if self.had_table.load(SeqCst) => {
                Err(PostgresError::ProofsOutOfReach(name.clone()))
            }
            Markers::Unusable(_) | Markers::None => Ok(None),
        }
    }

    pub(super) fn know_table(&self, number: &str) {
        *self.table() = number.into();
        if !number.is_empty() {
            self.had_table.store(true, SeqCst);
        }
    }

    /// Checks whether a new connection can use this participant's marker table.
    pub(super) async fn reach_rows(&self, session: &mut Session) -> Result<(), PostgresError> {
        let known_table = self.table().clone();
        if known_table == session.markers.number() {
            return Ok(());
        }
        match table(session, &known_table).await? {
            // Prepared transactions can still be finished without the table.
            Some(table) => session.markers = Markers::Unusable(table),
            None => self.know_table(session.markers.number()),
        }
        Ok(())
    }

    /// Looks for a marker table again, because an administrator may have created it or granted
    /// access since this connection was opened. If one is found, other connections without it are
    /// closed before their next use.
    pub(super) async fn refresh_markers(&self, session: &mut Session) -> Result<(), PostgresError> {
        let has_none = matches!(self.rows(session), Ok(None));
        if has_none && let Some(markers) = Markers::find(session).await? {
            session.markers = markers;
            self.reach_rows(session).await?;
        }
        Ok(())
    }

    /// Learns the marker table's OID from a proof. Before the participant's first checkpoint, there
    /// is no other source.
    pub(super) async fn reach_row(
        &self,
        session: &Session,
        redo: &Bytes,
    ) -> Result<(), PostgresError> {
        let Some(number) = redo.strip_prefix(HAS_ROW) else {
            return Ok(());
        };
        self.had_table.store(true, SeqCst);
        let number = String::from_utf8_lossy(number);
        let number = number.trim_start();
        if number == session.markers.number() {
            return Ok(());
        }
        match table(session, number).await? {
            Some(table) => {
                self.know_table(number);
                Err(PostgresError::ProofsOutOfReach(table))
            }
            None => Ok(()),
        }
    }
}

/// The proof used without a marker table: the XID, and the server's system identifier and timeline.
pub(super) const NUMBER: &str = "SELECT pg_current_xact_id()::text || ' ' || system_identifier \
     || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()";

/// The proof of a prepared transaction in the format of [`NUMBER`]. Empty if it is not prepared.
pub(super) async fn number_of(session: &Session, name: &str) -> Result<Bytes, PostgresError> {
    // `pg_prepared_xacts` has only the low 32 bits of the XID. The full XID is within 2^31 of the
    // newest completed transaction's, in either direction, because a prepared transaction has not
    // completed.
    let sql = "SELECT next + ((transaction::text::bigint - next + 2147483648) & 4294967295) - 2147483648 || ' ' || system_identifier \
         || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system(), \
         (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next) AS numbers, \
         pg_prepared_xacts WHERE gid = $1 AND database = current_database()";
    let number = session.execute(sql, &[text(&name)]).await?.pop();
    Ok(number.unwrap_or_default().into())
}

/// The outcome that the server records for an XID. The server keeps it only as long as it needs it
/// itself, and after a failover the XID may belong to another transaction. The error
/// `INVALID_PARAMETER_VALUE` means that the server has not assigned the XID yet.
pub(super) async fn by_number(
    session: &Session,
    redo: &Bytes,
) -> Result<Option<Outcome>, PostgresError> {
    Ok(match status(session, redo).await?.as_deref() {
        Some("committed") => Some(Outcome::Commit),
        Some("aborted") => Some(Outcome::Abort),
        _ => None,
    })
}

/// Whether the XID is from this server, and so old that the server has deleted its status.
pub(super) async fn is_forgotten(session: &Session, redo: &Bytes) -> Result<bool, PostgresError> {
    let status = status(session, redo).await?;
    Ok(status.as_deref() == Some(FORGOTTEN))
}

/// The placeholder for an XID status that the server has deleted.
const FORGOTTEN: &str = "forgotten";

/// The status of the XID in `redo`. `None` if `redo` has no XID or one from another server or
/// timeline.
async fn status(session: &Session, redo: &Bytes) -> Result<Option<String>, PostgresError> {
    let proof = String::from_utf8_lossy(redo);
    let parts = proof.split_once(' ');
    let Some((xid, server)) = parts.filter(|(xid, _)| xid.parse::<u64>().is_ok()) else {
        return Ok(None);
    };
    let sql =
        format!("SELECT coalesce(pg_xact_status($1::xid8), '{FORGOTTEN}') WHERE ({SERVER}) = $2");
    Ok(session
        .execute(&sql, &[text(&xid), text(&server)])
        .await?
        .pop())
}
