//! PostgreSQL servers that the tests start.

use crate::databases::{
    bank::Database,
    certificates,
    server::{ServerDir, ServerProcess, Template, find_program_dir},
    wait_until,
};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// The directory of the server's programs, wherever this system has it.
fn program_dir() -> Option<PathBuf> {
    let version_dirs = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let mut version_dirs: Vec<_> = version_dirs.flatten().map(|entry| entry.path()).collect();
    version_dirs.sort();
    let directories = version_dirs.into_iter().rev().map(|directory| directory.join("bin"));
    find_program_dir(
        &["initdb", "postgres", "pg_basebackup"],
        directories.chain(["/usr/local/pgsql/bin".into()]),
    )
}

/// A server and its one database.
pub(crate) struct Server {
    process: ServerProcess,
    directory: ServerDir,
    prepared_max: u32,
    /// The port on which it also accepts TLS connections.
    tls_port: Option<u16>,
    _template: Arc<ServerDir>,
}

fn program_path(name: &str) -> PathBuf {
    program_dir().expect("PostgreSQL is not installed: put `initdb` on the PATH").join(name)
}

fn address(directory: &Path) -> String {
    format!("host={} user=bank dbname=postgres", directory.display())
}

fn template() -> Arc<ServerDir> {
    static TEMPLATE: Template = Template::new();
    TEMPLATE.get_or_create(|| {
        let directory = ServerDir::new("pg");
        let mut initdb = directory.command(&program_path("initdb"));
        initdb.args(["--username=bank", "--auth=trust", "--encoding=UTF8"]);
        initdb.args(["--locale=C", "--no-sync", "--pgdata"]);
        let status = initdb.arg(directory.data_dir()).stdout(Stdio::null()).status();
        assert!(status.unwrap().success(), "initdb has failed");
        directory
    })
}

impl Server {
    /// A new database, started, that lets `prepared_max` transactions be prepared.
    pub(crate) async fn start(prepared_max: u32) -> Self {
        let mut server = Self::uninitialized(prepared_max);
        let template_data_dir = server._template.data_dir();
        server.directory.copy(&template_data_dir, &server.directory.data_dir());
        server.restart().await;
        server
    }

    /// Starts a server with an empty table `t` of integers.
    pub(crate) async fn with_table() -> Self {
        let server = Self::start(8).await;
        server.query("CREATE TABLE t (id int)").await;
        server
    }

    /// A server that also listens on loopback, where it requires TLS and the password `secret`.
    /// Returns its port. The [`certificates`] are in its socket directory.
    pub(crate) async fn with_tls() -> (Self, u16) {
        let (mut server, port) = (Self::uninitialized(8), certificates::free_port());
        server.tls_port = Some(port);
        let data_dir = server.directory.data_dir();
        server.directory.copy(&server._template.data_dir(), &data_dir);
        certificates::write(server.socket_dir());
        let hba_rules = "local all all trust\nhostssl all all 127.0.0.1/32 scram-sha-256\n";
        fs::write(data_dir.join("pg_hba.conf"), hba_rules).unwrap();
        server.restart().await;
        let set_password_sql =
            "SET password_encryption = 'scram-sha-256'; ALTER ROLE bank PASSWORD 'secret'";
        server.query(set_password_sql).await;
        (server, port)
    }

    /// An empty directory for a standby: see [`follow`](Self::follow).
    pub(crate) fn uninitialized(prepared_max: u32) -> Self {
        Self {
            process: ServerProcess::default(),
            directory: ServerDir::new("pg"),
            prepared_max,
            tls_port: None,
            _template: template(),
        }
    }

    /// Becomes the standby of `primary`, with a fresh copy of its files.
    pub(crate) async fn follow(&mut self, primary: &Self) {
        self.kill();
        let _ = fs::remove_dir_all(self.directory.data_dir());
        let mut base_backup = self.directory.command(&program_path("pg_basebackup"));
        base_backup.arg("--host").arg(primary.socket_dir());
        base_backup.args(["--username=bank", "--checkpoint=fast", "--no-sync"]);
        base_backup.arg("--write-recovery-conf").arg("--pgdata").arg(self.directory.data_dir());
        assert!(base_backup.status().unwrap().success(), "no copy of the primary");
        let primary_conninfo = format!(
            "primary_conninfo = 'host={} user=bank application_name=standby'\n",
            primary.socket_dir().display()
        );
        let settings_path = self.directory.data_dir().join("postgresql.auto.conf");
        let mut settings_file = fs::OpenOptions::new().append(true).open(settings_path).unwrap();
        settings_file.write_all(primary_conninfo.as_bytes()).unwrap();
        self.restart().await;
        let streaming_count_sql =
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        wait_until("the standby follows", async || {
            (primary.query_number(streaming_count_sql).await > 0).then_some(())
        })
        .await;
    }

    pub(crate) fn socket_dir(&self) -> &Path {
        self.directory.path()
    }

    fn command(&self) -> Command {
        let mut command = self.directory.command(&program_path("postgres"));
        command.arg("-D").arg(self.directory.data_dir());
        command.arg("-k").arg(self.directory.path());
        let prepared_max_setting = format!("max_prepared_transactions={}", self.prepared_max);
        command.args(["-c", "listen_addresses=", "-c", &prepared_max_setting]);
        if let Some(port) = self.tls_port {
            // Relative paths start in the data directory.
            command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "--ssl=on"]);
            command.args(["--ssl-ca-file=../ca.pem", "--ssl-cert-file=../server.pem"]);
            command.arg("--ssl-key-file=../server.key");
        }
        command
    }

    pub(crate) fn config(&self) -> Config {
        self.config_at(self.socket_dir())
    }

    /// The configuration for connecting through a socket in `directory`.
    pub(crate) fn config_at(&self, directory: &Path) -> Config {
        let mut config: Config = address(directory).parse().unwrap();
        if let Some(port) = self.tls_port {
            config.port(port);
        }
        config
    }

    async fn try_connect(&self) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = self.config().connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Runs a statement that must be sent alone; settings are in force when this returns.
    pub(crate) async fn execute_and_reload(&self, sql: &str) {
        self.query(sql).await;
        self.query("SELECT pg_reload_conf()").await;
        // Each server process reloads the settings separately, and no query shows when the last has
        // done so.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    /// Kills the server like a crash, and waits for all its processes: after SIGKILL some keep
    /// writing briefly.
    fn crash(&mut self) {
        self.process.stop_with_signal("-QUIT");
    }

    /// Stops the server and copies its files, like a backup or a lagging standby.
    pub(crate) fn stop_and_back_up(&mut self) {
        self.crash();
        let backup_dir = self.directory.path().join("saved");
        self.directory.copy(&self.directory.data_dir(), &backup_dir);
    }

    /// Stops the server and restores the copy.
    pub(crate) fn restore(&mut self) {
        self.crash();
        fs::remove_dir_all(self.directory.data_dir()).unwrap();
        let backup_dir = self.directory.path().join("saved");
        self.directory.copy(&backup_dir, &self.directory.data_dir());
    }

    pub(crate) async fn query_number(&self, sql: &str) -> i64 {
        self.query(sql).await[0].parse().unwrap()
    }
}

impl Database for Server {
    fn address(&self) -> String {
        let Some(port) = self.tls_port else {
            return address(self.socket_dir());
        };
        let tls_parameters =
            format!("sslmode=verify-full&sslrootcert={}/ca.pem", self.socket_dir().display());
        format!("postgresql://bank:secret@127.0.0.1:{port}/postgres?{tls_parameters}")
    }

    fn process_mut(&mut self) -> &mut ServerProcess {
        &mut self.process
    }

    fn spawn(&self) -> ServerProcess {
        self.directory.spawn(self.command())
    }

    async fn accepts_connections(&self) -> bool {
        self.try_connect().await.is_ok()
    }

    async fn query(&self, sql: &str) -> Vec<String> {
        let client = self.try_connect().await.unwrap();
        let response = client.simple_query(sql).await.unwrap();
        let rows = response.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        rows.collect()
    }

    async fn prepared_count(&self) -> usize {
        let sql = "SELECT gid FROM pg_prepared_xacts";
        self.query(sql).await.len()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // An immediate shutdown also stops its child processes.
        self.process.stop_with_signal("-QUIT");
    }
}
