//! The example with two databases and three processes, each of which is killed.

use super::{TIMEOUT, server::ServerProcess, wait_until};
use consensus_core::NodeId;
use net_quic::processes::{Processes, build_example};
use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::{task::JoinSet, time::sleep};

pub(crate) const COORDINATOR: NodeId = NodeId(1);
pub(crate) const PAYER: NodeId = NodeId(2);
pub(crate) const PAYEE: NodeId = NodeId(3);

/// The database operations that the payment tests need.
pub(crate) trait Database {
    /// The connection string that the example takes.
    fn address(&self) -> String;
    /// The server's process, if it is running.
    fn process_mut(&mut self) -> &mut ServerProcess;
    /// Starts the server's process.
    fn spawn(&self) -> ServerProcess;
    /// Whether the server accepts connections.
    async fn accepts_connections(&self) -> bool;
    /// The first column of a query's result.
    async fn query(&self, sql: &str) -> Vec<String>;
    /// The number of prepared transactions, from all clients.
    async fn prepared_count(&self) -> usize;

    /// Sends SIGKILL to the server. Its child processes notice and exit.
    fn kill(&mut self) {
        self.process_mut().kill();
    }

    /// Starts the server, possibly after a crash, and waits until it accepts connections.
    async fn restart(&mut self) {
        *self.process_mut() = self.spawn();
        wait_until("the server serves", async || {
            let is_ready = self.accepts_connections().await;
            // The server exits immediately if processes of its previous run still exist.
            if !is_ready && self.process_mut().has_exited() {
                *self.process_mut() = self.spawn();
            }
            is_ready.then_some(())
        })
        .await;
    }

    /// Restarts the server if it was killed. Returns whether it was.
    async fn restart_if_killed(&mut self) -> bool {
        let has_exited = self.process_mut().has_exited();
        if has_exited {
            self.kill();
            self.restart().await;
        }
        has_exited
    }
}

/// A process that can be killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Victim {
    Node(NodeId),
    /// The database server of this node.
    Server(NodeId),
}

/// A payment that was made.
pub(crate) struct Receipt {
    /// The number of attempts.
    pub(crate) attempts: u32,
    /// The transaction that paid, unless that response was lost.
    pub(crate) transaction: Option<String>,
}

pub(crate) struct Bank<P, Q> {
    pub(crate) nodes: Processes,
    /// The number of nodes.
    node_count: u16,
    pub(crate) payer: P,
    pub(crate) payee: Q,
    _temp_dir: TempDir,
}

impl<P: Database, Q: Database> Bank<P, Q> {
    pub(crate) fn open(payer: P, payee: Q) -> Self {
        Self::with_nodes(3, payer, payee)
    }

    /// With five nodes, all of them coordinate together.
    pub(crate) fn with_nodes(node_count: u16, payer: P, payee: Q) -> Self {
        let (features, example) = match cfg!(feature = "mysql") {
            true => (&["postgres", "mysql"][..], "bank_transfer"),
            false => (&["postgres"][..], "postgres_transfer"),
        };
        let example = build_example("twophase", features, example);
        let temp_dir = TempDir::with_prefix("bank-").unwrap();
        let dir = temp_dir.path().join("cluster");
        let bank = Self {
            nodes: Processes::new(example, dir, node_count),
            node_count,
            payer,
            payee,
            _temp_dir: temp_dir,
        };
        for node in bank.all_nodes() {
            bank.start_node(node, None);
        }
        bank
    }

    fn all_nodes(&self) -> impl Iterator<Item = NodeId> + use<P, Q> {
        (1..=self.node_count).map(NodeId)
    }

    pub(crate) fn start_node(&self, node: NodeId, kill_at: Option<String>) {
        self.start_node_with_env(node, kill_at.map(|kill_at| ("KILL_AT", kill_at)));
    }

    /// Starts a node with these environment variables, which determine when it is killed.
    fn start_node_with_env(
        &self,
        node: NodeId,
        kill_env: impl IntoIterator<Item = (&'static str, String)>,
    ) {
        let mut command = self.nodes.command(&["run", &node.to_string()]);
        command.stderr(Stdio::null());
        match node {
            PAYER => drop(command.arg(self.payer.address())),
            PAYEE => drop(command.arg(self.payee.address())),
            _ => {}
        }
        command.envs(kill_env);
        self.nodes.run_as(node, command);
    }

    /// At `step` of the next transaction, `node` kills itself, or a server.
    fn kill_at(&mut self, node: NodeId, step: &str, victim: Victim) {
        self.nodes.kill(node);
        let pid = match victim {
            Victim::Node(_) => 0,
            Victim::Server(PAYER) => self.payer.process_mut().pid(),
            Victim::Server(_) => self.payee.process_mut().pid(),
        };
        self.start_node(node, Some(format!("{step}:{pid}")));
    }

    /// Sends SIGKILL to the victim.
    pub(crate) fn kill(&mut self, victim: Victim) {
        match victim {
            Victim::Node(node) => self.nodes.kill(node),
            Victim::Server(PAYER) => self.payer.kill(),
            Victim::Server(_) => self.payee.kill(),
        }
    }

    /// Starts all killed processes again. Returns how many there were.
    pub(crate) async fn restart_if_killed(&mut self) -> usize {
        let mut restart_count = usize::from(self.payer.restart_if_killed().await);
        restart_count += usize::from(self.payee.restart_if_killed().await);
        for node in self.all_nodes() {
            if self.nodes.has_ended(node) {
                self.nodes.kill(node);
                self.start_node(node, None);
                restart_count += 1;
            }
        }
        restart_count
    }

    /// Retries until the outcome is known.
    pub(crate) fn payment_job(
        &self,
        name: &str,
        amount: i64,
    ) -> impl FnOnce() -> Receipt + Send + 'static {
        let mut command = self.nodes.command(&["pay", name, &amount.to_string()]);
        move || {
            let deadline = Instant::now() + TIMEOUT;
            for attempts in 1.. {
                let output = command.output().unwrap();
                if output.status.success() {
                    let stdout = String::from_utf8(output.stdout).unwrap();
                    let transaction = stdout.trim().strip_prefix("paid by ").map(str::to_owned);
                    return Receipt { attempts, transaction };
                }
                let stderr = String::from_utf8_lossy(&output.stderr);
                assert!(Instant::now() < deadline, "{stderr}");
                std::thread::sleep(Duration::from_millis(20));
            }
            unreachable!("the clock advances")
        }
    }

    /// Waits until no transaction is prepared. Returns the payments recorded in each database, and
    /// checks them against its balance.
    pub(crate) async fn settled_payments(&self) -> [BTreeMap<String, i64>; 2] {
        wait_until("no orphan holds its locks", async || {
            let prepared_count =
                self.payer.prepared_count().await + self.payee.prepared_count().await;
            (prepared_count == 0).then_some(())
        })
        .await;
        [read_payments(&self.payer, -1).await, read_payments(&self.payee, 1).await]
    }

    /// Both databases have made these payments, each once.
    pub(crate) async fn assert_payments(&self, payments: &BTreeMap<String, i64>) {
        let [payer_payments, payee_payments] = self.settled_payments().await;
        assert_eq!(payer_payments, *payments);
        assert_eq!(payee_payments, *payments);
    }

    /// A second payment with the name of an earlier one is not treated as a retry. A payment that
    /// fails for another reason is not reported as unpaid, because an attempt whose response was
    /// lost may have paid.
    pub(crate) async fn assert_rejects_another_amount(mut self) {
        let payment = tokio::task::spawn_blocking(self.payment_job("rent", 250));
        payment.await.unwrap();
        assert_eq!(self.nodes.ask(&["pay", "rent", "250"]), Ok("paid before".into()));
        let rejection = self.nodes.ask(&["pay", "rent", "300"]).unwrap_err();
        assert!(rejection.contains("not paid: another amount"), "{rejection}");
        let rejection = self.nodes.ask(&["pay", "yacht", "1000000"]).unwrap_err();
        assert!(rejection.contains("not paid: the account"), "{rejection}");
        self.kill(Victim::Server(PAYEE));
        let unknown_outcome_error = self.nodes.ask(&["pay", "food", "10"]).unwrap_err();
        assert!(!unknown_outcome_error.contains("not paid"), "{unknown_outcome_error}");
        self.restart_if_killed().await;
        let payment = tokio::task::spawn_blocking(self.payment_job("food", 10));
        payment.await.unwrap();
        // This is a different name, even if the database ignores trailing spaces when it compares
        // text.
        let payment = tokio::task::spawn_blocking(self.payment_job("rent ", 250));
        assert!(payment.await.unwrap().transaction.is_some(), "taken for a repeat");
        let payments = [("rent", 250), ("food", 10), ("rent ", 250)];
        let payments = payments.map(|(name, amount)| (name.to_owned(), amount));
        self.assert_payments(&payments.into()).await;
    }

    /// At each step of a payment, kills the coordinator, the payee's participant, or the database
    /// server of one of `servers`.
    pub(crate) async fn assert_survives_kill_9_at_every_step(mut self, servers: &[NodeId]) {
        let mut kill_points = Vec::new();
        for step in ["begun", "named", "decided"] {
            kill_points.push((COORDINATOR, step, Victim::Node(COORDINATOR)));
            kill_points.push((COORDINATOR, step, Victim::Server(PAYEE)));
        }
        for step in ["asked", "prepared", "told", "carried-out"] {
            kill_points.push((PAYEE, step, Victim::Node(PAYEE)));
            let servers = servers.iter().map(|server| Victim::Server(*server));
            kill_points.extend(servers.map(|server| (PAYEE, step, server)));
        }
        let mut payments = BTreeMap::new();
        for (node, step, victim) in kill_points {
            self.kill_at(node, step, victim);
            let name = format!("step-{}", payments.len());
            let payment = tokio::task::spawn_blocking(self.payment_job(&name, 10));
            payments.insert(name, 10);
            let mut restart_count = 0;
            // Some steps run after the client has received its response.
            wait_until(&format!("{node} has {step}"), async || {
                restart_count += self.restart_if_killed().await;
                (payment.is_finished() && restart_count > 0).then_some(())
            })
            .await;
            let attempts = payment.await.unwrap().attempts;
            println!("{victim:?} killed when {node} has {step}: asked for {attempts} times");
        }
        self.assert_payments(&payments).await;
    }

    /// All nodes replicate the coordinator. Its host is killed after a client's request, after the
    /// start of the transaction, and after the decision. Unless that host has a database, it stays
    /// down until the payment is made. Finally, one host is lost with its disk.
    pub(crate) async fn survives_the_loss_of_its_coordinator(self) {
        let command = self.nodes.command(&[]);
        let dir = Path::new(command.get_args().next().unwrap());
        let mut payments = BTreeMap::new();
        for step in ["begun", "named", "decided"] {
            let marker_file = dir.join(format!("killed-when-{step}"));
            for node in self.all_nodes() {
                self.nodes.kill(node);
                let marker_file = marker_file.to_str().unwrap().to_owned();
                let kill_env = [("KILL_AT", format!("{step}:0")), ("KILL_ONCE", marker_file)];
                self.start_node_with_env(node, kill_env);
            }
            let payment = tokio::task::spawn_blocking(self.payment_job(step, 10));
            payments.insert(step.to_owned(), 10);
            let mut lost_node = None;
            wait_until(&format!("paid although a node is lost at {step}"), async || {
                if let Some(node) = self.all_nodes().find(|node| self.nodes.has_ended(*node)) {
                    assert_eq!(*lost_node.get_or_insert(node), node, "two are lost");
                    if [PAYER, PAYEE].contains(&node) {
                        self.nodes.kill(node);
                        self.start_node(node, None);
                    }
                }
                (payment.is_finished() && lost_node.is_some()).then_some(())
            })
            .await;
            let attempts = payment.await.unwrap().attempts;
            println!("{lost_node:?} lost at {step}: asked for {attempts} times");
        }
        for node in self.all_nodes().filter(|node| self.nodes.has_ended(*node)) {
            self.nodes.kill(node);
            self.start_node(node, None);
        }
        self.nodes.kill(COORDINATOR);
        fs::remove_dir_all(dir.join(format!("data-{COORDINATOR}"))).unwrap();
        let payment = tokio::task::spawn_blocking(self.payment_job("last", 10));
        payments.insert("last".to_owned(), 10);
        payment.await.unwrap();
        self.assert_payments(&payments).await;
    }

    /// Each process and server in turn is killed at every tenth payment of four clients, at a random
    /// moment.
    pub(crate) async fn assert_conserves_payments(mut self) {
        let victims = [
            Victim::Node(COORDINATOR),
            Victim::Node(PAYER),
            Victim::Node(PAYEE),
            Victim::Server(PAYER),
            Victim::Server(PAYEE),
        ];
        let (mut kill_counts, mut attempt_count, mut rng) = ([0; 5], 0, DelayRng::default());
        let mut payments = Payments::default();
        while let Some((_, receipt)) = payments.next(&self).await {
            attempt_count += receipt.attempts;
            if payments.finished_count.is_multiple_of(10) {
                let victim_index = payments.finished_count / 10 % 5;
                // At a random moment of the payments that are in flight.
                sleep(rng.next_delay()).await;
                kill_counts[victim_index] += 1;
                self.kill(victims[victim_index]);
                self.restart_if_killed().await;
            }
        }
        self.assert_payments(&payments.started).await;
        println!(
            "{} payments, asked for {attempt_count} times; killed: coordinator {}, participants {} and {}, their \
             servers {} and {}; sums conserved, nothing left prepared",
            payments.finished_count,
            kill_counts[0],
            kill_counts[1],
            kill_counts[2],
            kill_counts[3],
            kill_counts[4]
        );
    }
}

async fn read_payments(database: &impl Database, sign: i64) -> BTreeMap<String, i64> {
    let rows = database.query("SELECT concat(name, ' ', amount) FROM payment");
    let rows = rows.await.into_iter().map(|row| {
        let (name, amount) = row.rsplit_once(' ').unwrap();
        (name.to_owned(), sign * amount.parse::<i64>().unwrap())
    });
    let payments: BTreeMap<_, _> = rows.collect();
    let balance = database.query("SELECT balance FROM account").await;
    let total_amount = payments.values().sum::<i64>();
    assert_eq!(balance, [(1_000_000 + sign * total_amount).to_string()]);
    payments
}

/// The payments of four concurrent clients. The variable `PAYMENTS` sets their number (default 60).
pub(crate) struct Payments {
    pub(crate) count: usize,
    pub(crate) finished_count: usize,
    pub(crate) started: BTreeMap<String, i64>,
    in_flight: JoinSet<(String, Receipt)>,
}

impl Default for Payments {
    fn default() -> Self {
        Self {
            count: std::env::var("PAYMENTS").map_or(60, |count| count.parse().unwrap()),
            finished_count: 0,
            started: BTreeMap::new(),
            in_flight: JoinSet::new(),
        }
    }
}

impl Payments {
    /// Waits for the next payment to finish, and returns it with its name.
    pub(crate) async fn next<P: Database, Q: Database>(
        &mut self,
        bank: &Bank<P, Q>,
    ) -> Option<(String, Receipt)> {
        while self.started.len() < self.count && self.in_flight.len() < 4 {
            let (name, amount) =
                (format!("payment-{}", self.started.len()), 1 + self.started.len() as i64 % 7);
            let pay = bank.payment_job(&name, amount);
            self.started.insert(name.clone(), amount);
            self.in_flight.spawn_blocking(move || (name, pay()));
        }
        let finished_payment = self.in_flight.join_next().await?.unwrap();
        self.finished_count += 1;
        Some(finished_payment)
    }
}

/// Random delays within a payment, from an xorshift generator.
struct DelayRng(u64);

impl Default for DelayRng {
    fn default() -> Self {
        Self(0x9E37_79B9_7F4A_7C15)
    }
}

impl DelayRng {
    fn next_delay(&mut self) -> Duration {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        Duration::from_millis(self.0 % 40)
    }
}
