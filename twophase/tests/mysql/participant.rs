//! A participant whose work is SQL, and a server with a table for it.

use crate::{
    databases::{
        participant,
        proxy::{self, Fault},
    },
    servers::Server,
};
use bytes::Bytes;
use consensus_core::{ClusterId, NodeId};
use mysql_async::{Conn, Opts, OptsBuilder, prelude::Queryable as _};
use twophase::mysql::{Mysql, Perform, Refusal, Settings};

pub(crate) use participant::{YES, abort, commit, rejection_reason, transaction_id};

pub(crate) type Participant = participant::Participant<Mysql>;

/// The work is SQL: statements between semicolons.
pub(crate) struct SqlWork;

impl Perform for SqlWork {
    async fn perform(&self, connection: &mut Conn, work: Bytes) -> Result<(), Refusal> {
        let sql = String::from_utf8(work.to_vec()).map_err(|_| "this is no text")?;
        if sql == "panic" {
            panic!("asked for");
        }
        let sql_ignoring_errors = sql.strip_prefix("hides its errors: ");
        for statement in sql_ignoring_errors.unwrap_or(&sql).split(';') {
            let result = connection.query_drop(statement).await;
            if sql_ignoring_errors.is_none() {
                result?;
            }
        }
        Ok(())
    }
}

pub(crate) fn settings(database: Opts) -> Settings {
    Settings::new(database, ClusterId(7), NodeId(2))
}

impl Participant {
    pub(crate) async fn start(database: Opts) -> Self {
        Self::start_with(settings(database)).await
    }

    pub(crate) async fn start_with(settings: Settings) -> Self {
        Self::new(Mysql::start(settings, SqlWork).await.unwrap())
    }
}

/// Starts a server with a table `t`.
pub(crate) async fn start_server() -> Server {
    start_server_with(&[]).await
}

/// Like [`start_server`], with additional options.
pub(crate) async fn start_server_with(options: &[&str]) -> Server {
    let server = Server::start(options).await;
    let create_table_sql = "CREATE TABLE bank.t (id int PRIMARY KEY, value int NOT NULL DEFAULT 0)";
    server.execute_as_root(create_table_sql).await;
    server
}

/// The address of a proxy that injects a fault before the server.
pub(crate) fn via_proxy(fault: Fault, server: &Server) -> Opts {
    let server_path = server.socket();
    let proxy_path = server_path.with_file_name("proxy");
    let _ = std::fs::remove_file(&proxy_path);
    proxy::start(&proxy_path, server_path, "XA PREPARE", fault);
    let opts = OptsBuilder::from_opts(server.opts());
    opts.socket(proxy_path.to_str()).into()
}

pub(crate) fn insert_sql(id: u64) -> String {
    format!("INSERT INTO t (id) VALUES ({id})")
}
