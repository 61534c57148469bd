//! Compares transactions over replicated shards with one Raft group and with plain two-phase
//! commit, both without faults and when the coordinator's machine fails. Runs in virtual time, so
//! results are exact and the same on every machine.
//!
//! A client calls the machine that leads the first shard, and each other shard is led by a
//! different machine. The client's own round trip is not counted.

mod trial;

use super::coordinator_killed::WATCHED;
use crate::{
    app::{bank, kv},
    cost::{self, Cost},
    recorder::Outcome,
    replicated::OverShards,
};
use bytes::Bytes;
use comfy_table::{Table, presets};
use consensus_core::{
    Algorithm as _, NodeId, Protocol as _, Wire as _,
    kv::{encode, put},
    service::Answer,
    sharded::{
        self,
        store::{self, Operation, Step, shard_of},
    },
    sim::World,
    sorted::SortedSet,
};
use raft::Raft;
use std::{fmt, time::Duration};
use trial::{Subject, Trial};
use twophase::TwoPhase;

/// How many shards the cluster has.
const SHARD_COUNT: u16 = 3;
/// The number of differently seeded clusters in which the coordinator is killed.
const CLUSTER_SAMPLES: u64 = 5;
/// The value that a transaction writes to each participant.
const VALUE: Bytes = Bytes::from_static(&[7; 64]);

/// How long a transaction's keys cannot be written after its coordinator fails. Measured for a
/// failure at each step, in several clusters with different random election timeouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// The time until another client's transaction on the same keys commits.
    Ends {
        /// The median over all failures.
        median: Duration,
        /// The maximum over all failures.
        longest: Duration,
    },
    /// At least one outage exceeded [`WATCHED`].
    Lasts {
        /// The number of nodes that were still in doubt then, holding their locks.
        in_doubt: usize,
    },
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ends { median, longest } => {
                write!(f, "{} ms, at most {}", median.as_millis(), longest.as_millis())
            }
            Self::Lasts { in_doubt } => write!(f, "indefinitely; {in_doubt} in doubt"),
        }
    }
}

/// One kind of transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Row {
    /// A description of the transaction.
    pub name: &'static str,
    /// The cost without faults.
    pub cost: Cost,
    /// `None` for a read, which holds no locks.
    pub outage: Option<Outage>,
}

/// All rows.
///
/// # Errors
/// If a property is violated, or a transaction fails without a machine failure.
pub fn rows() -> Result<Vec<Row>, String> {
    Ok(vec![
        measure_writes("one command in one Raft group", &OneGroup)?,
        measure_writes("writes to one shard", &ShardedTransaction::writing(1))?,
        measure_writes("writes to two shards", &ShardedTransaction::writing(2))?,
        measure_writes("writes to three shards", &ShardedTransaction::writing(3))?,
        measure_writes("two-phase commit of two machines, not replicated", &PlainTwoPhase)?,
        measure_reads("reads of one shard", 1, Access::Read)?,
        measure_reads("reads of two shards", 2, Access::Read)?,
        measure_reads("reads of missing keys in two shards", 2, Access::ReadMissing)?,
    ])
}

fn measure_writes(name: &'static str, subject: &impl Subject) -> Result<Row, String> {
    Ok(Row { name, cost: trial::cost(subject)?, outage: Some(measure_outage(subject)?) })
}

fn measure_reads(name: &'static str, shard_count: u16, access: Access) -> Result<Row, String> {
    let subject = ShardedTransaction { access, ..ShardedTransaction::writing(shard_count) };
    Ok(Row { name, cost: trial::cost(&subject)?, outage: None })
}

/// The row of the [cost sheet](cost::markdown) for a transaction over two shards, each with a
/// replica on all `node_count` machines.
///
/// # Errors
/// As [`rows`].
pub(crate) fn sheet_row(node_count: u16) -> Result<cost::Row, String> {
    let subject = ShardedTransaction { node_count, ..ShardedTransaction::writing(2) };
    let mut survived_crashes = 0;
    let mut trial = Trial::start_stable(&subject, 0)?;
    for victim in 1..node_count {
        trial.kill(NodeId(victim));
        if trial.time_until_writable(WATCHED / 10)?.is_none() {
            break;
        }
        survived_crashes = victim;
    }
    Ok(cost::Row {
        algorithm: "twophase over 2 shards",
        nodes: node_count,
        cost: trial::cost(&subject)?,
        survived: survived_crashes,
    })
}

/// Kills the coordinator's machine after each step of a transaction in turn.
fn measure_outage(subject: &impl Subject) -> Result<Outage, String> {
    let mut outage_times = Vec::new();
    let mut seed = 0;
    for _ in 0..CLUSTER_SAMPLES {
        let mut max_in_doubt = None;
        for step_count in 0.. {
            let mut trial = Trial::start_stable(subject, seed)?;
            seed = trial.seed;
            if !trial.kill_after(step_count)? {
                break;
            }
            match trial.time_until_writable(WATCHED)? {
                Some(outage_time) => outage_times.push(outage_time),
                None => max_in_doubt = max_in_doubt.max(Some(trial.count_nodes_in_doubt())),
            }
        }
        if let Some(in_doubt) = max_in_doubt {
            return Ok(Outage::Lasts { in_doubt });
        }
        seed += 1;
    }
    outage_times.sort_unstable();
    // `outage_times` is not empty: every cluster includes a failure before the first step.
    Ok(Outage::Ends {
        median: outage_times[outage_times.len() / 2],
        longest: outage_times[outage_times.len() - 1],
    })
}

/// The table as text, for a terminal or a page.
#[must_use]
pub fn render(rows: &[Row]) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "transaction",
        "delays",
        "messages",
        "disk syncs",
        "of them in sequence",
        "blocked when the coordinator dies",
    ]);
    for Row { name, cost, outage } in rows {
        let counts = [cost.delays, cost.messages, cost.writes, cost.sequential_writes];
        let mut line = vec![(*name).to_owned()];
        line.extend(counts.map(|count| count.to_string()));
        line.push(outage.map_or_else(|| "–".to_owned(), |outage| outage.to_string()));
        table.add_row(line);
    }
    table.to_string()
}

/// Options under which no heartbeat falls between the messages of a transaction.
fn rare_heartbeat_options() -> raft::Options {
    raft::Options {
        heartbeat: Duration::from_secs(100),
        election_timeout: Duration::from_secs(300)..=Duration::from_secs(400),
        ..raft::Options::default()
    }
}

struct OneGroup;

impl Subject for OneGroup {
    type Algorithm = Raft;

    fn node_count(&self) -> u16 {
        3
    }

    fn quiet_options(&self) -> raft::Options {
        rare_heartbeat_options()
    }

    fn coordinator(&self, world: &World<Raft>) -> Option<NodeId> {
        world.protocol(NodeId(1))?.leader()
    }

    fn body(&self, _: u64) -> Bytes {
        put(b"key", &VALUE)
    }

    fn is_done(&self, response: &Answer) -> bool {
        kv::outcome(response) == Outcome::Done
    }
}

struct PlainTwoPhase;

impl Subject for PlainTwoPhase {
    type Algorithm = TwoPhase;

    fn node_count(&self) -> u16 {
        2
    }

    fn quiet_options(&self) -> twophase::Options {
        twophase::Options::default()
    }

    fn coordinator(&self, _: &World<TwoPhase>) -> Option<NodeId> {
        Some(NodeId(1))
    }

    fn body(&self, call_number: u64) -> Bytes {
        bank::body(&bank::transfer(self.node_count(), 1, call_number, VALUE))
    }

    fn is_done(&self, response: &Answer) -> bool {
        bank::outcome(response) == Outcome::Done
    }
}

/// A transaction on one key of each of the first shards.
struct ShardedTransaction {
    node_count: u16,
    keys: Vec<Bytes>,
    access: Access,
}

#[derive(Clone, Copy)]
enum Access {
    Write,
    /// Reads the keys that the warm-up has written.
    Read,
    ReadMissing,
}

impl ShardedTransaction {
    fn writing(shard_count: u16) -> Self {
        let key_of = |shard| {
            let mut keys = (0..).map(|number| Bytes::from(format!("key {number}")));
            keys.find(|key| shard_of(key, SHARD_COUNT) == NodeId(shard))
        };
        Self {
            node_count: 3,
            keys: (1..=shard_count).filter_map(key_of).collect(),
            access: Access::Write,
        }
    }
}

impl Subject for ShardedTransaction {
    type Algorithm = OverShards;

    fn node_count(&self) -> u16 {
        self.node_count
    }

    fn quiet_options(&self) -> sharded::Options<Raft, TwoPhase> {
        sharded::Options { group: rare_heartbeat_options(), ..self.options() }
    }

    fn options(&self) -> sharded::Options<Raft, TwoPhase> {
        sharded::Options { shards: SHARD_COUNT, ..sharded::Options::default() }
    }

    fn coordinator(&self, world: &World<OverShards>) -> Option<NodeId> {
        let leader_machine = |shard: usize| {
            world.members().iter().find(|machine| {
                let status = world.protocol(*machine).map(OverShards::status);
                let mut hosted_shards =
                    status.into_iter().flatten().filter(|shard_status| shard_status.node.is_some());
                hosted_shards.any(|shard_status| usize::from(shard_status.shard.0) == shard)
            })
        };
        let leader_machines: SortedSet<_> =
            (1..=self.keys.len()).filter_map(leader_machine).collect();
        leader_machine(1).filter(|_| leader_machines.len() == self.keys.len())
    }

    fn body(&self, call_number: u64) -> Bytes {
        let keys = self.keys.clone();
        if matches!((self.access, call_number), (Access::Read, 2..) | (Access::ReadMissing, _)) {
            return encode(&Operation::Read { keys });
        }
        let put = |key| Step::Put { key, value: VALUE };
        let steps = keys.into_iter().map(put).collect();
        encode(&Operation::Transact { steps })
    }

    fn is_done(&self, response: &Answer) -> bool {
        let Answer::Done(body) = response else {
            return false;
        };
        matches!(
            store::Outcome::decode(body.clone()),
            Ok(store::Outcome::Committed { .. } | store::Outcome::Values { .. })
        )
    }
}
