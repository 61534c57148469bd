//! The cost sheet: the cost of one commit without failures or concurrency, and the number of
//! failures tolerated. Everything is measured in virtual time.

use crate::{
    algorithms::{Registry, Visitor},
    harness::{
        Load, crashes, shards,
        virtual_time::{DELAY, VirtualTime},
    },
};
use consensus_core::{Algorithm, runtime::Runnable, sim::Counts};
use std::{fmt::Write as _, time::Duration};
use twophase::TwoPhase;

/// The cluster sizes in the cost sheet.
pub const NODES: [u16; 3] = [3, 5, 7];
/// A sync time too short to reorder any events. Its contribution to the latency reveals the number
/// of sequential writes.
pub(crate) const SYNC_TIME: Duration = Duration::from_micros(1);
/// Number of commits that are measured. The cheapest one counts, so that no heartbeat is included.
const MEASURED_COMMITS: usize = 8;

/// One commit of 64 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cost {
    /// One-way message delays until the client has its response.
    pub delays: u64,
    /// Sequential forced writes until then.
    pub sequential_writes: u64,
    /// Messages until all nodes know the outcome and no work is left. Messages that a node sends to itself
    /// are free.
    pub messages: u64,
    /// Total size of those messages, without transport overhead.
    pub bytes: u64,
    /// Forced writes at all nodes.
    pub writes: u64,
}

impl Cost {
    /// The cost of a commit that completed after `latency`, with disks that take [`SYNC_TIME`].
    pub(crate) fn of(latency: Duration, counts: Counts) -> Self {
        let latency_ns = latency.as_nanos();
        Self {
            delays: (latency_ns / DELAY.as_nanos()) as u64,
            sequential_writes: (latency_ns % DELAY.as_nanos() / SYNC_TIME.as_nanos()) as u64,
            messages: counts.messages,
            bytes: counts.bytes,
            writes: counts.syncs,
        }
    }
}

/// The cost of one commit of `A` with `node_count` nodes.
///
/// # Errors
/// If the options are invalid, or an invariant is violated.
pub fn of<A: Algorithm, L: Load<A>>(node_count: u16, options: &A::Options) -> Result<Cost, String> {
    let mut cluster = VirtualTime::<A, L>::with_disks(node_count, options, SYNC_TIME)?;
    let costs = (0..MEASURED_COMMITS).map(|_| cluster.bill());
    let costs = costs.collect::<Result<Vec<(Duration, Counts)>, _>>()?;
    let min_count =
        |counter: fn(&Counts) -> u64| costs.iter().map(|(_, counts)| counter(counts)).min();
    let latency = costs.iter().map(|(latency, _)| *latency).min();
    let counts = Counts {
        messages: min_count(|counts| counts.messages).unwrap_or_default(),
        bytes: min_count(|counts| counts.bytes).unwrap_or_default(),
        syncs: min_count(|counts| counts.syncs).unwrap_or_default(),
        ..Counts::default()
    };
    Ok(Cost::of(latency.unwrap_or_default(), counts))
}

/// The cost of one commit of the algorithm named `name` in `R`, with its default options. Returns
/// `None` if there is no such algorithm.
///
/// # Errors
/// As [`of`].
pub fn named<R: Registry>(name: &str, node_count: u16) -> Result<Option<Cost>, String> {
    struct CostVisitor(u16, Result<Option<Cost>, String>);
    impl Visitor for CostVisitor {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            self.1 = of::<A, L>(self.0, &A::Options::default()).map(Some);
        }
    }
    let mut visitor = CostVisitor(node_count, Ok(None));
    R::named(name, &mut visitor);
    visitor.1
}

/// A row of the cost sheet: one algorithm with its default options, at one cluster size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    /// The algorithm's name.
    pub algorithm: &'static str,
    /// The number of nodes.
    pub nodes: u16,
    /// The cost of one commit.
    pub cost: Cost,
    /// How many nodes may fail permanently while commits continue: [`crashes::survived`].
    pub survived: u16,
}

/// Every algorithm, in the order of the registry, with [`NODES`] nodes.
///
/// # Errors
/// As [`of`].
pub fn sheet<R: Registry>() -> Result<Vec<Row>, String> {
    struct SheetVisitor(Result<Vec<Row>, String>);
    impl Visitor for SheetVisitor {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            for node_count in NODES {
                let Ok(rows) = &mut self.0 else { return };
                match measure_row::<A, L>(A::NAME, node_count, &A::Options::default()) {
                    Ok(row) => rows.push(row),
                    Err(error) => self.0 = Err(error),
                }
            }
        }
    }
    let mut visitor = SheetVisitor(Ok(Vec::new()));
    R::each(&mut visitor);
    visitor.0
}

fn measure_row<A: Algorithm, L: Load<A>>(
    algorithm: &'static str,
    node_count: u16,
    options: &A::Options,
) -> Result<Row, String> {
    Ok(Row {
        algorithm,
        nodes: node_count,
        cost: of::<A, L>(node_count, options)?,
        survived: crashes::survived::<A>(node_count, options)?,
    })
}

/// The rows of a Paxos node that writes a key again with `sticky=on`. None if `R` has no Paxos.
fn sticky_rows<R: Registry>() -> Result<Vec<Row>, String> {
    struct StickyPaxosVisitor(Result<Vec<Row>, String>);
    impl Visitor for StickyPaxosVisitor {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut options = A::Options::default();
            if consensus_core::options::apply::<A>(&mut options, [("sticky", "on")]).is_ok() {
                let measure_sticky_row = |node_count| {
                    measure_row::<A, L>("paxos:sticky=on, repeated write", node_count, &options)
                };
                self.0 = NODES.into_iter().map(measure_sticky_row).collect();
            }
        }
    }
    let mut visitor = StickyPaxosVisitor(Ok(Vec::new()));
    R::named(paxos::Paxos::NAME, &mut visitor);
    visitor.0
}

/// Renders the sheet as a Markdown table with figures for 3, 5 and 7 nodes. It has one row per
/// algorithm, one for sticky Paxos, and one for two-phase commit over [`shards`].
///
/// # Errors
/// As [`of`].
pub fn markdown<R: Registry>() -> Result<String, String> {
    let mut rows = sheet::<R>()?;
    if let Some(last_paxos_row) = rows.iter().rposition(|row| row.algorithm == paxos::Paxos::NAME) {
        rows.splice(last_paxos_row + 1..last_paxos_row + 1, sticky_rows::<R>()?);
    }
    if R::names().contains(&TwoPhase::NAME) {
        for node_count in NODES {
            rows.push(shards::sheet_row(node_count)?);
        }
    }
    let mut text = String::from(
        "| one commit of 64 bytes, N = 3 / 5 / 7 | delays | messages | bytes | forced writes | of them in sequence | failures tolerated |\n\
         |---|---|---|---|---|---|---|\n",
    );
    for rows in rows.chunks(NODES.len()) {
        let name = rows[0].algorithm;
        let format_cell = |metric: fn(&Row) -> u64| {
            let mut values: Vec<String> = rows.iter().map(|row| metric(row).to_string()).collect();
            if values.iter().all(|value| *value == values[0]) {
                values.truncate(1);
            }
            values.join(" / ")
        };
        let _ = writeln!(
            text,
            "| {name} | {} | {} | {} | {} | {} | {} |",
            format_cell(|row| row.cost.delays),
            format_cell(|row| row.cost.messages),
            format_cell(|row| row.cost.bytes),
            format_cell(|row| row.cost.writes),
            format_cell(|row| row.cost.sequential_writes),
            format_cell(|row| row.survived.into()),
        );
    }
    Ok(text)
}
