//! Operations per second in one process: three nodes on the tokio runtime, storage in memory, closed-loop
//! clients. The application of every system counts its commands, unless its row says otherwise.

use crate::{
    best,
    counted::{CounterCluster, LogProtocol},
    openraft_peer::{Layout, OpenRaft},
    table,
};
use bench::harness::in_process::{InProcess, Threads};
use consensus_core::runtime::Runnable;
use std::time::Duration;

const CLIENT_COUNTS: [usize; 4] = [1, 64, 1024, 4096];
/// Turns of each system with each number of clients; the median counts.
const TURNS: usize = 5;
/// Approximate length of a turn.
const TURN_DURATION: Duration = Duration::from_millis(700);
/// Long enough to estimate how many operations fill a turn.
const TRIAL_DURATION: Duration = Duration::from_millis(60);

/// Three nodes and their clients.
pub(crate) trait Clients {
    /// Has all clients concurrently perform `operations_per_client` sequential operations each. Returns the
    /// elapsed time.
    fn run(&mut self, operations_per_client: u64) -> Duration;
}

impl<A: Runnable> Clients for InProcess<A> {
    fn run(&mut self, operations_per_client: u64) -> Duration {
        Self::run(self, operations_per_client)
    }
}

type StartCluster = fn(usize) -> Box<dyn Clients>;

fn on_one_thread<A: LogProtocol>(client_count: usize) -> Box<dyn Clients> {
    Box::new(CounterCluster::<A>::start(Threads::One, client_count))
}

fn on_two_threads<A: LogProtocol>(client_count: usize) -> Box<dyn Clients> {
    Box::new(CounterCluster::<A>::start(Threads::Two, client_count))
}

/// As in `cargo bench`. Each of the three nodes does more for a command than a peer's does.
fn with_store<A: Runnable>(client_count: usize) -> Box<dyn Clients> {
    let client_count = u32::try_from(client_count).expect("a few thousand");
    let cluster = InProcess::<A>::new(3, client_count, &A::Options::default());
    Box::new(cluster.expect("the default options fit three members"))
}

fn open_raft(layout: Layout, client_count: usize) -> Box<dyn Clients> {
    Box::new(OpenRaft::start(layout, client_count))
}

/// Ours is last. It is compared with the best of the others.
const CONTENDERS: [(&str, bool, StartCluster); 10] = [
    ("openraft 0.10.2, one runtime of two workers", false, |client_count| {
        open_raft(Layout::Shared, client_count)
    }),
    ("the same, one thread", false, |client_count| open_raft(Layout::Single, client_count)),
    ("the same, a worker for nodes and one for clients", false, |client_count| {
        open_raft(Layout::Split, client_count)
    }),
    ("the same, the leader with the clients, the others apart", false, |client_count| {
        open_raft(Layout::LeaderWithClients, client_count)
    }),
    ("multipaxos, one thread", true, on_one_thread::<multipaxos::MultiPaxos>),
    (
        "the same, the leader with the clients, the others apart",
        true,
        on_two_threads::<multipaxos::MultiPaxos>,
    ),
    ("the same, with a key-value store", true, with_store::<multipaxos::MultiPaxos>),
    ("raft, one thread", true, on_one_thread::<raft::Raft>),
    ("the same, the leader with the clients, the others apart", true, on_two_threads::<raft::Raft>),
    ("the same, with a key-value store", true, with_store::<raft::Raft>),
];

/// Operations per second of a fresh cluster, in one turn.
fn measure_turn(start: StartCluster, client_count: usize) -> f64 {
    let mut cluster = start(client_count);
    let (mut operations_per_client, mut elapsed) = (1, cluster.run(1));
    while elapsed < TRIAL_DURATION {
        operations_per_client *= 2;
        elapsed = cluster.run(operations_per_client);
    }
    let operations_per_client = (operations_per_client as f64 * TURN_DURATION.as_secs_f64()
        / elapsed.as_secs_f64())
    .max(1.0) as u64;
    (operations_per_client * client_count as u64) as f64
        / cluster.run(operations_per_client).as_secs_f64()
}

fn median_rates(client_count: usize) -> Vec<f64> {
    let mut rates = vec![Vec::new(); CONTENDERS.len()];
    for _ in 0..TURNS {
        for (contender, rates) in CONTENDERS.iter().zip(&mut rates) {
            rates.push(measure_turn(contender.2, client_count));
        }
    }
    for rates in &mut rates {
        rates.sort_unstable_by(f64::total_cmp);
    }
    rates.iter().map(|rates| rates[TURNS / 2]).collect()
}

/// Prints the table.
pub(crate) fn show() {
    let column_headings = CLIENT_COUNTS.map(|client_count| match client_count {
        1 => "1 client".to_owned(),
        _ => format!("{client_count} clients"),
    });
    let mut table = table("operations per second, in process", column_headings);
    let columns: Vec<Vec<f64>> = CLIENT_COUNTS.into_iter().map(median_rates).collect();
    for (row, (name, is_ours, _)) in CONTENDERS.iter().enumerate() {
        let cells = columns.iter().map(|column| {
            let rate = column[row];
            if !is_ours {
                return format!("{rate:.0}");
            }
            let peer_rates = column.iter().zip(CONTENDERS).filter(|(_, (_, is_ours, _))| !is_ours);
            let best_peer_rate = best(peer_rates.map(|(rate, _)| *rate), f64::max);
            format!("{rate:.0} ({:.2}×)", rate / best_peer_rate)
        });
        table.add_row(std::iter::once((*name).to_owned()).chain(cells));
    }
    println!("{table}");
    println!("in parentheses: ratio to the best peer");
    println!(
        "the application counts commands; ours also keep a session per client, so that a retry is executed once"
    );
}
