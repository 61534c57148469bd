//! MariaDB or MySQL servers that the tests start.

use crate::databases::{
    bank::Database,
    certificates,
    server::{ServerDir, ServerProcess, Template, find_program_dir},
};
use mysql_async::{Conn, Opts, Row, prelude::Queryable as _};
use std::{path::PathBuf, process::Command, sync::Arc};

/// Locates the server and the program that creates its system tables. A MySQL server named by
/// `MYSQLD` takes precedence, and creates those tables itself.
fn find_programs() -> (PathBuf, Option<PathBuf>) {
    if let Some(mysqld) = std::env::var_os("MYSQLD") {
        return (mysqld.into(), None);
    }
    let find_program = |name: &str| {
        let directories = ["/usr/sbin", "/usr/local/mysql/bin"].map(PathBuf::from);
        let directory = find_program_dir(&[name], directories);
        directory.expect("MariaDB is not installed: put it on the PATH, or set MYSQLD").join(name)
    };
    (find_program("mariadbd"), Some(find_program("mariadb-install-db")))
}

/// Whether the server is MySQL.
pub(crate) fn is_mysql() -> bool {
    find_programs().1.is_none()
}

/// A server and its database `bank`.
pub(crate) struct Server {
    process: ServerProcess,
    directory: ServerDir,
    options: Vec<String>,
    /// The port on which it also accepts TLS connections.
    tls_port: Option<u16>,
    _template: Arc<ServerDir>,
}

fn template() -> Arc<ServerDir> {
    static TEMPLATE: Template = Template::new();
    TEMPLATE.get_or_create(|| {
        let directory = ServerDir::new("maria");
        let (server_program, install_program) = find_programs();
        let mut command = directory.command(install_program.as_ref().unwrap_or(&server_program));
        command.arg("--no-defaults");
        match install_program {
            Some(_) => command.args([
                "--auth-root-authentication-method=normal",
                "--skip-test-db",
                "--innodb-log-file-size=4M",
            ]),
            None => command.arg("--initialize-insecure"),
        };
        command.arg(format!("--datadir={}", directory.data_dir().display()));
        let output = command.output().unwrap();
        assert!(output.status.success(), "no first tables: {output:?}");
        directory
    })
}

fn to_strings(options: &[&str]) -> Vec<String> {
    options.iter().map(ToString::to_string).collect()
}

impl Server {
    /// Starts a new server with these options in addition to the defaults.
    pub(crate) async fn start(options: &[&str]) -> Self {
        Self::start_on(None, options).await
    }

    /// A server that also listens on loopback, for the role `bank` with the password `secret`,
    /// which requires TLS. Returns its port. The [`certificates`] are next to its socket.
    pub(crate) async fn with_tls() -> (Self, u16) {
        let port = certificates::free_port();
        let server = Self::start_on(Some(port), &[]).await;
        let create_role_sql = "CREATE USER bank@'127.0.0.1' IDENTIFIED BY 'secret' REQUIRE SSL; \
                    GRANT ALL ON *.* TO bank@'127.0.0.1'";
        server.execute_as_root(create_role_sql).await;
        (server, port)
    }

    async fn start_on(tls_port: Option<u16>, options: &[&str]) -> Self {
        let template = template();
        let directory = ServerDir::new("maria");
        directory.copy(&template.data_dir(), &directory.data_dir());
        if tls_port.is_some() {
            certificates::write(directory.path());
        }
        let mut server = Self {
            process: ServerProcess::default(),
            directory,
            options: to_strings(options),
            tls_port,
            _template: template,
        };
        server.restart().await;
        server.execute_as_root("CREATE DATABASE bank").await;
        server
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.directory.path().join("socket")
    }

    /// Restarts the server with different options.
    pub(crate) async fn restart_with(&mut self, options: &[&str]) {
        self.kill();
        self.options = to_strings(options);
        self.restart().await;
    }

    fn command(&self) -> Command {
        let (server_program, install_program) = find_programs();
        let mut command = self.directory.command(&server_program);
        command.arg("--no-defaults");
        if let Some(port) = self.tls_port {
            command.args(["--bind-address=127.0.0.1", "--skip-name-resolve"]);
            command.arg(format!("--port={port}"));
            for (option, file) in [("ca", "ca.pem"), ("cert", "server.pem"), ("key", "server.key")]
            {
                command
                    .arg(format!("--ssl-{option}={}", self.directory.path().join(file).display()));
            }
        } else {
            command.arg("--skip-networking");
        }
        command.arg("--innodb-buffer-pool-size=8M");
        match install_program {
            Some(_) => command.arg("--innodb-log-file-size=4M"),
            None => command.args(["--innodb-redo-log-capacity=8M", "--mysqlx=OFF"]),
        };
        for (option, path) in [
            ("datadir", self.directory.data_dir()),
            ("socket", self.socket()),
            ("pid-file", self.directory.path().join("pid")),
        ] {
            command.arg(format!("--{option}={}", path.display()));
        }
        command.args(&self.options);
        command
    }

    /// The URL of its database for this role, in the form that the example takes.
    pub(crate) fn url_as(&self, role: &str, database: &str) -> String {
        let socket = self.socket();
        format!("mysql://{role}@localhost/{database}?socket={}", socket.display())
    }

    pub(crate) fn opts(&self) -> Opts {
        Opts::from_url(&self.address()).unwrap()
    }

    async fn connect(&self, database: &str) -> Result<Conn, mysql_async::Error> {
        Conn::from_url(self.url_as("root", database)).await
    }

    /// A connection for a test's own statements.
    pub(crate) async fn connection(&self) -> Conn {
        self.connect("bank").await.unwrap()
    }

    /// Executes a statement as the administrator.
    pub(crate) async fn execute_as_root(&self, sql: &str) {
        let mut connection = self.connect("").await.unwrap();
        connection.query_drop(sql).await.unwrap();
        connection.disconnect().await.unwrap();
    }

    /// Lets a role list prepared transactions, which is a separate privilege in MySQL.
    pub(crate) async fn grant_xa_recover(&self, role: &str) {
        if is_mysql() {
            let grant_sql = format!("GRANT XA_RECOVER_ADMIN ON *.* TO {role}@localhost");
            self.execute_as_root(&grant_sql).await;
        }
    }

    pub(crate) async fn query_number(&self, sql: &str) -> i64 {
        self.query(sql).await[0].parse().unwrap()
    }
}

impl Database for Server {
    fn address(&self) -> String {
        match self.tls_port {
            Some(port) => format!("mysql://bank:secret@127.0.0.1:{port}/bank?ssl-mode=REQUIRED"),
            None => self.url_as("root", "bank"),
        }
    }

    fn process_mut(&mut self) -> &mut ServerProcess {
        &mut self.process
    }

    fn spawn(&self) -> ServerProcess {
        self.directory.spawn(self.command())
    }

    async fn accepts_connections(&self) -> bool {
        self.connect("").await.is_ok()
    }

    async fn query(&self, sql: &str) -> Vec<String> {
        let mut connection = self.connection().await;
        let rows = connection.query(sql).await.unwrap();
        connection.disconnect().await.unwrap();
        rows
    }

    async fn prepared_count(&self) -> usize {
        let mut connection = self.connection().await;
        let rows: Vec<Row> = connection.query("XA RECOVER").await.unwrap();
        rows.len()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill();
    }
}
