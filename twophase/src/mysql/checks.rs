//! Checks whether a server can participate: its version, settings and tables, and the role's
//! privileges.

use super::{
    MysqlError,
    session::{NO_ROW_LIMIT, Session},
};
use std::{collections::BTreeMap, format, string::String, vec::Vec};

/// The statement that creates the marker table, whose rows prove commits.
const CREATE_MARKER_TABLE_SQL: &str = "CREATE TABLE atomic_commit_outcome \
     (name varchar(128) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY, \
     decided timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP) ENGINE = InnoDB";

/// Error codes of the server.
const UNKNOWN_TABLE: u16 = 1146;
const TABLE_EXISTS: u16 = 1050;

/// Checks the server's settings. Called for every connection, because each may lead to a different
/// server. Also records which optional settings the server has.
pub(super) async fn check_server(session: &mut Session) -> Result<(), MysqlError> {
    // MySQL 5.7 has the table too, so it gets as far as the version check. MariaDB returns the
    // names in upper case.
    let sql = format!(
        "SELECT LOWER(variable_name), variable_value FROM /*M! information_schema.session_variables */ \
         /*!50700 performance_schema.session_variables */ WHERE variable_name IN ('version', 'log_bin', \
         'sync_binlog', 'innodb_flush_log_at_trx_commit', 'legacy_xa_rollback_at_disconnect', 'wsrep_on', \
         'read_only', 'innodb_snapshot_isolation') {NO_ROW_LIMIT}"
    );
    let rows: Vec<(String, String)> = session.query(&sql).await?;
    let settings: BTreeMap<_, _> = rows.into_iter().collect();
    session.has_snapshot_isolation = settings.contains_key("innodb_snapshot_isolation");
    check_settings(&settings)
}

/// Checks that a server with these settings keeps its prepared transactions. A missing setting does
/// not exist in this product or version.
fn check_settings(settings: &BTreeMap<String, String>) -> Result<(), MysqlError> {
    let setting = |name: &str| settings.get(name).map_or("", String::as_str);
    let version = setting("version");
    if !is_supported_version(version) {
        return Err(MysqlError::TooOld(version.into()));
    }
    if setting("wsrep_on") == "ON" {
        return Err(MysqlError::Galera);
    }
    let unsafe_setting_error = |setting, value: &str, consequence, required_value| {
        let value = value.into();
        Err(MysqlError::Unsafe { setting, value, because: consequence, wanted: required_value })
    };
    let flush_setting = "innodb_flush_log_at_trx_commit";
    if !["1", "3"].contains(&setting(flush_setting)) {
        let consequence = "so a crash can lose prepared and committed transactions";
        return unsafe_setting_error(flush_setting, setting(flush_setting), consequence, "1");
    }
    if setting("log_bin") == "ON" && setting("sync_binlog") != "1" {
        let consequence = "so a crash can leave its binary log inconsistent with its tables";
        return unsafe_setting_error("sync_binlog", setting("sync_binlog"), consequence, "1");
    }
    let legacy_xa_setting = "legacy_xa_rollback_at_disconnect";
    if setting(legacy_xa_setting) == "ON" {
        let consequence = "so a lost connection rolls back its prepared transaction";
        return unsafe_setting_error(legacy_xa_setting, "ON", consequence, "OFF");
    }
    // MySQL has further values, and its replicas also report ON.
    if !["", "OFF", "0"].contains(&setting("read_only")) {
        return Err(MysqlError::ReadOnly);
    }
    Ok(())
}

fn is_supported_version(version: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let version_parts = version.split(|c| !is_digit(c)).map(str::parse);
    let version_parts: Vec<u32> = version_parts.map_while(Result::ok).take(3).collect();
    let min_version: &[u32] = match version.contains("MariaDB") {
        true => &[10, 5],
        false => &[8, 0, 30],
    };
    version_parts.as_slice() >= min_version
}

/// Checks at startup that the role has the required privileges, and creates the marker table.
pub(super) async fn initialize_database(session: &mut Session) -> Result<(), MysqlError> {
    let database_name: Vec<Option<String>> = session.query("SELECT DATABASE()").await?;
    if database_name.first().is_none_or(Option::is_none) {
        return Err(MysqlError::NoDatabase);
    }
    if let Err(error) = session.run("XA RECOVER").await {
        return Err(match error {
            MysqlError::Database(error @ mysql_async::Error::Server(_)) => {
                MysqlError::MayNotRecover(super::describe_error(&error))
            }
            other => other,
        });
    }
    create_marker_table(session).await
}

/// The names of up to five tables whose changes cannot be rolled back, if there are any.
pub(super) async fn find_non_transactional_tables(
    session: &mut Session,
) -> Result<Option<String>, MysqlError> {
    // Do not wait for locks. MariaDB would wait for each locked table, as during a long CREATE
    // TABLE … SELECT, and new work would wait for this query.
    let sql = "/*M! SET STATEMENT lock_wait_timeout = 0 FOR */ \
               SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() \
               AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED') AND engine NOT IN \
               (SELECT engine FROM information_schema.engines WHERE xa = 'YES') \
               ORDER BY table_name LIMIT 5";
    let tables: Vec<String> = session.query(sql).await?;
    Ok((!tables.is_empty()).then(|| tables.join(", ")))
}

/// Creates the marker table only after checking that it is missing, because `CREATE TABLE` waits
/// for every in-doubt transaction that uses the table.
async fn create_marker_table(session: &mut Session) -> Result<(), MysqlError> {
    let probe_sql = "SELECT name, decided FROM atomic_commit_outcome LIMIT 0";
    let create_result = match session.run(probe_sql).await {
        Err(error) if has_code(&error, UNKNOWN_TABLE) => session.run(CREATE_MARKER_TABLE_SQL).await,
        result => result,
    };
    match create_result {
        // Another participant in this database has just created it.
        Err(error) if has_code(&error, TABLE_EXISTS) => Ok(()),
        Err(MysqlError::Database(error @ mysql_async::Error::Server(_))) => {
            Err(MysqlError::NoMarkers {
                why: super::describe_error(&error),
                make: CREATE_MARKER_TABLE_SQL,
            })
        }
        create_result => create_result,
    }
}

/// Whether the server responded with this error code.
pub(super) fn has_code(error: &MysqlError, code: u16) -> bool {
    matches!(error, MysqlError::Database(mysql_async::Error::Server(server_error)) if server_error.code == code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::string::ToString as _;

    /// Checks typical server settings, with `overrides` applied.
    fn check_with_overrides(overrides: &[(&str, &str)]) -> String {
        let safe_settings = [
            ("version", "10.11.19-MariaDB-0+deb12u1"),
            ("innodb_flush_log_at_trx_commit", "1"),
            ("log_bin", "ON"),
            ("sync_binlog", "1"),
            ("read_only", "OFF"),
        ];
        let settings = safe_settings.iter().chain(overrides);
        let settings = settings.map(|(name, value)| (name.to_string(), value.to_string()));
        check_settings(&settings.collect())
            .map_or_else(|error| error.to_string(), |()| "fit".into())
    }

    #[test]
    fn rejection_names_the_setting_and_the_remedy() {
        assert_eq!(check_with_overrides(&[]), "fit");
        assert_eq!(check_with_overrides(&[("version", "8.0.30"), ("wsrep_on", "OFF")]), "fit");
        assert_eq!(check_with_overrides(&[("log_bin", "OFF"), ("sync_binlog", "0")]), "fit");
        for (name, value, remedy) in [
            ("version", "10.4.32-MariaDB", "MariaDB 10.5 or newer"),
            ("version", "8.0.29", "MySQL 8.0.30 or newer"),
            ("version", "5.7.44-log", "MySQL 8.0.30 or newer"),
            ("version", "", "MySQL 8.0.30 or newer"),
            ("innodb_flush_log_at_trx_commit", "2", "set it to 1"),
            ("sync_binlog", "0", "set it to 1"),
            ("legacy_xa_rollback_at_disconnect", "ON", "set it to OFF"),
            ("wsrep_on", "ON", "use a server of its own"),
            ("read_only", "ON", "connect to the primary"),
        ] {
            let message = check_with_overrides(&[(name, value)]);
            let mentions_setting = name == "version" || message.contains(name);
            assert!(mentions_setting && message.contains(remedy), "{message}");
        }
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for supported_version in
            ["10.5.0-MariaDB", "11.4.2-MariaDB-log", "8.4.0", "9.1.0", "8.0.36-28"]
        {
            assert!(is_supported_version(supported_version), "{supported_version}");
        }
        for unsupported_version in ["10.4.99-MariaDB", "8.0.4", "5.7.44", "MariaDB", ""] {
            assert!(!is_supported_version(unsupported_version), "{unsupported_version}");
        }
    }
}
