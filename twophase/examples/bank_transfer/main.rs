//! Transfers money between two databases with two-phase commit. `kill -9` of any process neither
//! loses nor creates money.
//!
//! ```text
//! cargo build --package twophase --features postgres,mysql --example bank_transfer
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003  # this and the next line in every terminal
//! E="target/debug/examples/bank_transfer /tmp/transfers $A"
//! $E run 1                                        # the coordinator; one terminal per node
//! $E run 2 "host=/run/postgresql port=5432 user=bank dbname=bank"
//! $E run 3 "mysql://bank:secret@127.0.0.1:3306/bank"
//! $E pay rent-march 250                           # from the bank of node 2 to that of node 3
//! $E in-doubt 2                                   # and which nodes could resolve each
//! $E settle 2 1:1:7 commit                        # an operator's decision, for that node only
//! ```
//!
//! For TLS, pass the connection strings that a provider prints:
//!
//! ```text
//! $E run 2 "postgresql://bank:secret@db.example.org/bank?sslmode=verify-full&sslrootcert=ca.pem"
//! $E run 3 "mysql://bank:secret@db.example.org:3306/bank?ssl-mode=VERIFY_IDENTITY&ssl-ca=ca.pem"
//! ```
//!
//! With five addresses instead of three, and a new directory, the coordinator is replicated across
//! all nodes: start `run 4` and `run 5` like `run 1`. Payments then continue while any two of nodes
//! 1, 4 and 5 are down.
//!
//! Each participant uses either a PostgreSQL server, which needs `max_prepared_transactions` above
//! zero, or a MariaDB or MySQL server, given by a URL that begins with `mysql:`. A payment's name
//! is a primary key in both databases, so a client that receives no response can repeat the
//! request, and the payment is made only once.

mod banks;
mod steps;

use banks::{NEVER_PAID_REASONS, PAID_BEFORE, Payment};
use consensus_core::{
    Boot, NodeId,
    contract::atomic_commit::{Event, Outcome, Request, Transaction},
    replicated::HOSTED,
    runtime::{Placement, Runnable},
    service::external::{ExternalService, NoResource, Resource},
};
use net_quic::{ClusterDir, Role, TransactionError, Transactions, node};
use raft::Raft;
use std::{env, error::Error, io::Write as _, process::ExitCode};
use steps::{KillAtStep, KillPlan};
use twophase::{ReplicatedTwoPhase, TwoPhase};

pub(crate) type AnyResult<T> = Result<T, Box<dyn Error>>;

const USAGE: &str = "usage: bank_transfer DIR ADDRESS,ADDRESS,ADDRESS COMMAND
  run 1               the coordinator, in the foreground; with five addresses also 4 and 5, which coordinate with it
  run NODE DATABASE   a participant, 2 or 3, with its database: \"host=… user=… dbname=…\"
                      (PostgreSQL) or mysql://user:password@host:3306/database (MariaDB, MySQL)
  pay NAME AMOUNT     from the bank of node 2 to that of node 3
  in-doubt NODE       lists the node's in-doubt transactions, and the nodes that they wait for
  settle NODE TRANSACTION commit|abort
                      a heuristic decision, for that node alone: a wrong one is reported as damage";

const COORDINATOR: NodeId = NodeId(1);
const PAYER: NodeId = NodeId(2);
const PAYEE: NodeId = NodeId(3);

/// The cluster's directory and size.
struct Cluster {
    dir: ClusterDir,
    node_count: usize,
}

impl Cluster {
    /// Whether the coordinator is replicated across all nodes.
    const fn is_replicated(&self) -> bool {
        self.node_count > 3
    }

    /// Parses the ID of a node without a database.
    fn parse_coordinator(&self, text: &str) -> AnyResult<NodeId> {
        match text.parse::<u16>() {
            Ok(node_id) if node_id == COORDINATOR.0 => Ok(COORDINATOR),
            Ok(node_id) if node_id > PAYEE.0 && usize::from(node_id) <= self.node_count => {
                Ok(NodeId(node_id))
            }
            _ => Err(USAGE.into()),
        }
    }
}

#[tokio::main]
pub(crate) async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(std::io::stderr());
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let [_, _, "run", ..] = args[..] {
        let subscriber = tracing_subscriber::fmt().with_writer(stderr.clone());
        subscriber.with_ansi(false).init();
    }
    match execute(&args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
            ExitCode::FAILURE
        }
    }
}

async fn execute(args: &[&str]) -> AnyResult<()> {
    let [dir, addresses, command @ ..] = args else {
        return Err(USAGE.into());
    };
    let addresses = addresses.split(',').map(|address| {
        let parse_result = address.parse();
        parse_result.map_err(|_| format!("`{address}` is not an address such as 127.0.0.1:7001"))
    });
    let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
    let cluster = Cluster {
        dir: ClusterDir::open_or_create(dir.as_ref(), &addresses)?,
        node_count: addresses.len(),
    };
    match *command {
        ["run", node] => {
            let node = cluster.parse_coordinator(node)?;
            serve(&cluster, node, NoResource::default()).await
        }
        ["run", node, database] => {
            run_participant(&cluster, parse_participant(node)?, database).await
        }
        ["pay", name, amount] => pay(&transactions(&cluster)?, name, parse_amount(amount)?).await,
        ["settle", node, transaction, outcome] => {
            let node = parse_participant(node)?;
            let (transaction, outcome) = (parse_transaction(transaction)?, parse_outcome(outcome)?);
            let transactions = transactions(&cluster)?;
            Ok(transactions.settle(node, transaction, outcome).await?)
        }
        ["in-doubt", node] => {
            print_in_doubt(&transactions(&cluster)?, parse_participant(node)?).await
        }
        _ => Err(USAGE.into()),
    }
}

fn parse_participant(text: &str) -> AnyResult<NodeId> {
    match text.parse().map(NodeId) {
        Ok(node @ (PAYER | PAYEE)) => Ok(node),
        _ => Err(format!("`{text}` is not a participant: write 2 or 3").into()),
    }
}

fn parse_amount(text: &str) -> AnyResult<i64> {
    match text.parse() {
        Ok(amount @ 1..) => Ok(amount),
        _ => Err(format!("`{text}` is not an amount: write a whole number above zero").into()),
    }
}

/// Parses a transaction as `in-doubt` prints it.
fn parse_transaction(text: &str) -> AnyResult<Transaction> {
    let numbers: Vec<_> = text.split(':').map(str::parse::<u64>).collect();
    if let [Ok(coordinator), Ok(boot), Ok(sequence)] = numbers[..] {
        return Ok(Transaction {
            coordinator: NodeId(coordinator.try_into()?),
            boot: Boot(boot.try_into()?),
            sequence,
        });
    }
    Err(format!("`{text}` is not a transaction ID such as 1:1:7").into())
}

fn parse_outcome(text: &str) -> AnyResult<Outcome> {
    match text {
        "commit" => Ok(Outcome::Commit),
        "abort" => Ok(Outcome::Abort),
        _ => Err(format!("`{text}` is not an outcome: write commit or abort").into()),
    }
}

/// Runs a participant with a database until it fails.
async fn run_participant(cluster: &Cluster, node: NodeId, database: &str) -> AnyResult<()> {
    let cluster_id = cluster.dir.identity(Role::Node(node))?.name().cluster;
    if database.starts_with("mysql:") {
        #[cfg(feature = "mysql")]
        return serve(cluster, node, banks::mysql(database, cluster_id, node).await?).await;
        #[cfg(not(feature = "mysql"))]
        return Err("this program was built without the feature `mysql` of twophase".into());
    }
    serve(cluster, node, banks::postgres(database, cluster_id).await?).await
}

async fn serve<R>(cluster: &Cluster, node: NodeId, resource: R) -> AnyResult<()>
where
    R: Resource + 'static,
{
    match cluster.is_replicated() {
        true => run::<ReplicatedTwoPhase<Raft>, _>(&cluster.dir, node, resource).await,
        false => run::<TwoPhase, _>(&cluster.dir, node, resource).await,
    }
}

/// Like `ClusterDir::start_participant`, plus the hooks with which tests kill the process at a
/// given step.
async fn run<A, R>(dir: &ClusterDir, node: NodeId, resource: R) -> AnyResult<()>
where
    A: Runnable<Request = Request, Event = Event>,
    R: Resource + 'static,
{
    let mut settings = dir.settings::<A>(node)?;
    settings.runtime.placement = Placement::Together;
    let kill_plan = KillPlan::from_env()?;
    let resource = KillAtStep::new(resource, kill_plan.clone());
    let service = ExternalService::new(None, resource, 1024, 1024);
    let service = KillAtStep::new(service, kill_plan);
    let mut node = node::start_with(settings, |_, _, _, _| Box::new(service)).await?;
    Ok(node.wait().await?)
}

fn transactions(cluster: &Cluster) -> AnyResult<Transactions> {
    let client = cluster.dir.client()?;
    Ok(match cluster.is_replicated() {
        true => client.transactions_at_leader(),
        false => client.transactions(COORDINATOR),
    })
}

async fn pay(transactions: &Transactions, payment_name: &str, amount: i64) -> AnyResult<()> {
    let work_for = |amount| Payment::work(payment_name, amount);
    let work = [(PAYER, work_for(-amount)), (PAYEE, work_for(amount))];
    let reason = match transactions.commit(work).await {
        Ok(transaction) => {
            println!("paid by {transaction}");
            return Ok(());
        }
        Err(TransactionError::Aborted { reason, .. }) => reason,
        Err(error) => return Err(error.into()),
    };
    if reason == PAID_BEFORE {
        println!("{PAID_BEFORE}");
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&reason);
    if NEVER_PAID_REASONS.contains(&&*reason) {
        return Err(format!("not paid: {reason}").into());
    }
    // An earlier attempt whose response was lost may even have caused this abort, because it holds
    // its locks until it finishes.
    Err(format!(
        "this attempt has paid nothing ({reason}), an earlier one may have: retry the same payment \
         until it is paid"
    )
    .into())
}

async fn print_in_doubt(transactions: &Transactions, node: NodeId) -> AnyResult<()> {
    for (transaction, waiting_for) in transactions.in_doubt(node).await? {
        if waiting_for.is_empty() {
            println!(
                "{transaction} needs an operator: its node prints the remedy on standard error"
            );
            continue;
        }
        let node_name = |node: &NodeId| match *node {
            HOSTED => "the coordinator".to_owned(),
            node => format!("node {node}"),
        };
        let node_names: Vec<_> = waiting_for.iter().map(node_name).collect();
        println!("{transaction} waits for {}", node_names.join(" or "));
    }
    Ok(())
}
