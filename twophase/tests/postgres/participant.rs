//! A participant whose work is SQL.

use crate::{
    databases::{
        participant,
        proxy::{self, Fault},
    },
    servers::Server,
};
use bytes::Bytes;
use consensus_core::{ClusterId, NodeId};
use std::sync::{Arc, atomic::AtomicU32};
use tokio_postgres::{Client, Config};
use twophase::postgres::{Perform, Postgres, Refusal, Settings};

pub(crate) use participant::{YES, abort, commit, rejection_reason, transaction_id};

pub(crate) type Participant = participant::Participant<Postgres>;

pub(crate) struct SqlWork;

impl Perform for SqlWork {
    async fn perform(&self, client: &Client, work: Bytes) -> Result<(), Refusal> {
        let sql = String::from_utf8(work.to_vec()).map_err(|_| "this is no text")?;
        match sql.strip_prefix("hides its error: ") {
            Some(sql) => drop(client.batch_execute(sql).await),
            None if sql == "panic" => panic!("asked for"),
            None => client.batch_execute(&sql).await?,
        }
        Ok(())
    }
}

/// The address of a proxy that injects a fault before the server.
pub(crate) fn via_proxy(fault: Fault, server: &Server) -> Config {
    start_proxy(fault, server).0
}

/// The address of a fault-free proxy, and a counter of its connections.
pub(crate) fn via_counting_proxy(server: &Server) -> (Config, Arc<AtomicU32>) {
    start_proxy(Fault::None, server)
}

fn start_proxy(fault: Fault, server: &Server) -> (Config, Arc<AtomicU32>) {
    let proxy_dir = server.socket_dir().join(format!("{fault:?}"));
    std::fs::create_dir(&proxy_dir).unwrap();
    let socket_name = ".s.PGSQL.5432";
    let server_path = server.socket_dir().join(socket_name);
    let connection_count =
        proxy::start(&proxy_dir.join(socket_name), server_path, "PREPARE TRANSACTION", fault);
    (server.config_at(&proxy_dir), connection_count)
}

impl Participant {
    /// Starts the cluster's only participant in this database.
    pub(crate) async fn start(config: Config) -> Self {
        Self::start_with(Settings::new(config, ClusterId(7))).await
    }

    pub(crate) async fn start_with(settings: Settings) -> Self {
        Self::new(Postgres::start(settings, SqlWork).await.unwrap())
    }

    /// The participant of a node, beside others in the same database.
    pub(crate) async fn start_as(node: u16, config: Config) -> Self {
        let settings = Settings::new(config, ClusterId(7));
        let postgres = Postgres::start_as(NodeId(node), settings, SqlWork).await;
        Self::new(postgres.unwrap())
    }
}
