//! Proofs of outcomes: a marker row that the prepared transaction itself writes, or the server's
//! transaction ID (XID).

use super::{
    PostgresError,
    dialect::PostgreSql,
    session::{SERVER_IDENTITY_SQL, Session, text_parameter},
};
use crate::extensions::database::HAS_ROW;
use bytes::Bytes;
use consensus_core::contract::atomic_commit::Outcome;
use std::{
    format,
    string::String,
    sync::{MutexGuard, PoisonError, atomic::Ordering::SeqCst},
};

/// The state of the marker table, as seen by one connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MarkerTable {
    Usable {
        /// The name, quoted for use in a statement.
        name: String,
        /// The table's OID, which differs from that of any later table with this name.
        oid: String,
    },
    /// The table exists, but this role lacks the privileges or does not find it in its search path.
    Unusable(String),
    /// The table does not exist, and this role may not create it.
    None,
}

pub(super) const MARKER_TABLE_NAME: &str = "atomic_commit_outcome";

/// Precedes the participant's own statements on the table. If the role defaults to `SERIALIZABLE`,
/// they would conflict with the rows of prepared transactions, which only this participant can
/// finish.
pub(super) const READ_COMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// For writes on which no response depends. They need not wait for a standby, which may be down.
pub(super) const COMMIT_LOCALLY: &str = "SET LOCAL synchronous_commit = local";

impl MarkerTable {
    /// Finds the table, creating it if it is missing and the role is allowed to.
    pub(super) async fn open(session: &Session) -> Result<Self, PostgresError> {
        if let Some(marker_table) = Self::find(session).await? {
            return Ok(marker_table);
        }
        let create_sql = format!(
            "{COMMIT_LOCALLY}; CREATE TABLE {MARKER_TABLE_NAME} (name text PRIMARY KEY, \
             decided timestamptz NOT NULL DEFAULT clock_timestamp()); \
             COMMENT ON TABLE {MARKER_TABLE_NAME} IS 'proofs of atomic commits; kept and cleaned by their participants'"
        );
        match session.query(&create_sql).await {
            Ok(_) => {}
            // Permission was denied, or another connection created the table first.
            Err(PostgresError::Database(error)) if error.as_db_error().is_some() => {}
            Err(error) => return Err(error),
        }
        Ok(Self::find(session).await?.unwrap_or(Self::None))
    }

    async fn find(session: &Session) -> Result<Option<Self>, PostgresError> {
        let find_sql = format!(
            "SELECT quote_ident(n.nspname) || '.' || quote_ident(c.relname), \
             has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT') \
             AND has_table_privilege(c.oid, 'DELETE'), c.oid \
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE c.oid = to_regclass('{MARKER_TABLE_NAME}')"
        );
        let rows = session.query(&find_sql).await?;
        Ok(rows.first().map(|row| {
            let column = |index| row.get(index).unwrap_or_default().into();
            match row.get(1) {
                Some("t") => Self::Usable { name: column(0), oid: column(2) },
                _ => Self::Unusable(column(0)),
            }
        }))
    }

    /// The table's OID, or the empty string if there is no usable table.
    pub(super) fn oid(&self) -> &str {
        match self {
            Self::Usable { oid, .. } => oid,
            Self::Unusable(_) | Self::None => "",
        }
    }
}

/// The name of the marker table with this OID, if it still exists.
pub(super) async fn table_name_by_oid(
    session: &Session,
    oid: &str,
) -> Result<Option<String>, PostgresError> {
    if oid.parse::<u32>().is_err() {
        return Ok(None);
    }
    let sql = "SELECT oid::regclass::text FROM pg_class WHERE oid = $1::oid AND relname = $2";
    Ok(session
        .execute(sql, &[text_parameter(&oid), text_parameter(&MARKER_TABLE_NAME)])
        .await?
        .pop())
}

// Tracking this participant's marker table.
impl PostgreSql {
    pub(super) fn marker_table_oid(&self) -> MutexGuard<'_, String> {
        self.marker_table_oid.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of the marker table, quoted for use in a statement. Fails whenever commits would
    /// wrongly appear to be missing: if the connection cannot use this participant's table, if
    /// earlier commits have names that this run does not recognize, or if the server is a former
    /// primary.
    pub(super) fn marker_table<'a>(
        &self,
        session: &'a Session,
    ) -> Result<Option<&'a str>, PostgresError> {
        self.ensure_primary(session)?;
        self.marker_table_on_any_server(session)
    }

    /// Like [`marker_table`](Self::marker_table), without checking that the server is still the primary.
    pub(super) fn marker_table_on_any_server<'a>(
        &self,
        session: &'a Session,
    ) -> Result<Option<&'a str>, PostgresError> {
        self.ensure_names_known(session)?;
        match &session.markers {
            MarkerTable::Usable { name, .. } => Ok(Some(name)),
            MarkerTable::Unusable(name) if self.had_marker_table.load(SeqCst) => {
                Err(PostgresError::ProofsOutOfReach(name.clone()))
            }
            MarkerTable::Unusable(_) | MarkerTable::None => Ok(None),
        }
    }

    pub(super) fn set_marker_table_oid(&self, oid: &str) {
        *self.marker_table_oid() = oid.into();
        if !oid.is_empty() {
            self.had_marker_table.store(true, SeqCst);
        }
    }

    /// Checks whether a new connection can use this participant's marker table.
    pub(super) async fn check_marker_table_access(
        &self,
        session: &mut Session,
    ) -> Result<(), PostgresError> {
        let known_oid = self.marker_table_oid().clone();
        if known_oid == session.markers.oid() {
            return Ok(());
        }
        match table_name_by_oid(session, &known_oid).await? {
            // Prepared transactions can still be finished without the table.
            Some(table) => session.markers = MarkerTable::Unusable(table),
            None => self.set_marker_table_oid(session.markers.oid()),
        }
        Ok(())
    }

    /// Looks for a marker table again, because an administrator may have created it or granted
    /// access since this connection was opened. If one is found, other connections without it are
    /// closed before their next use.
    pub(super) async fn refresh_markers(&self, session: &mut Session) -> Result<(), PostgresError> {
        let has_no_table = matches!(self.marker_table(session), Ok(None));
        if has_no_table && let Some(marker_table) = MarkerTable::find(session).await? {
            session.markers = marker_table;
            self.check_marker_table_access(session).await?;
        }
        Ok(())
    }

    /// Learns the marker table's OID from a proof. Before the participant's first checkpoint, there
    /// is no other source.
    pub(super) async fn learn_marker_table_from_proof(
        &self,
        session: &Session,
        redo: &Bytes,
    ) -> Result<(), PostgresError> {
        let Some(oid) = redo.strip_prefix(HAS_ROW) else {
            return Ok(());
        };
        self.had_marker_table.store(true, SeqCst);
        let oid = String::from_utf8_lossy(oid);
        let oid = oid.trim_start();
        if oid == session.markers.oid() {
            return Ok(());
        }
        match table_name_by_oid(session, oid).await? {
            Some(table) => {
                self.set_marker_table_oid(oid);
                Err(PostgresError::ProofsOutOfReach(table))
            }
            None => Ok(()),
        }
    }
}

/// The proof used without a marker table: the XID, and the server's system identifier and timeline.
pub(super) const XID_PROOF_SQL: &str = "SELECT pg_current_xact_id()::text || ' ' || system_identifier \
     || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()";

/// The proof of a prepared transaction in the format of [`XID_PROOF_SQL`]. Empty if it is not prepared.
pub(super) async fn xid_proof_of(
    session: &Session,
    transaction_name: &str,
) -> Result<Bytes, PostgresError> {
    // `pg_prepared_xacts` has only the low 32 bits of the XID. The full XID is within 2^31 of the
    // newest completed transaction's, in either direction, because a prepared transaction has not
    // completed.
    let sql = "SELECT next + ((transaction::text::bigint - next + 2147483648) & 4294967295) - 2147483648 || ' ' || system_identifier \
         || ' ' || left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system(), \
         (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next) AS numbers, \
         pg_prepared_xacts WHERE gid = $1 AND database = current_database()";
    let proof = session.execute(sql, &[text_parameter(&transaction_name)]).await?.pop();
    Ok(proof.unwrap_or_default().into())
}

/// The outcome that the server records for an XID. The server keeps it only as long as it needs it
/// itself, and after a failover the XID may belong to another transaction. The error
/// `INVALID_PARAMETER_VALUE` means that the server has not assigned the XID yet.
pub(super) async fn outcome_by_xid(
    session: &Session,
    redo: &Bytes,
) -> Result<Option<Outcome>, PostgresError> {
    Ok(match xid_status(session, redo).await?.as_deref() {
        Some("committed") => Some(Outcome::Commit),
        Some("aborted") => Some(Outcome::Abort),
        _ => None,
    })
}

/// Whether the XID is from this server, and so old that the server has deleted its status.
pub(super) async fn is_xid_status_deleted(
    session: &Session,
    redo: &Bytes,
) -> Result<bool, PostgresError> {
    let status = xid_status(session, redo).await?;
    Ok(status.as_deref() == Some(DELETED_XID_STATUS))
}

/// The placeholder for an XID status that the server has deleted.
const DELETED_XID_STATUS: &str = "forgotten";

/// The status of the XID in `redo`. `None` if `redo` has no XID or one from another server or
/// timeline.
async fn xid_status(session: &Session, redo: &Bytes) -> Result<Option<String>, PostgresError> {
    let proof = String::from_utf8_lossy(redo);
    let parts = proof.split_once(' ');
    let Some((xid, server_identity)) = parts.filter(|(xid, _)| xid.parse::<u64>().is_ok()) else {
        return Ok(None);
    };
    let sql = format!(
        "SELECT coalesce(pg_xact_status($1::xid8), '{DELETED_XID_STATUS}') WHERE ({SERVER_IDENTITY_SQL}) = $2"
    );
    Ok(session
        .execute(&sql, &[text_parameter(&xid), text_parameter(&server_identity)])
        .await?
        .pop())
}
