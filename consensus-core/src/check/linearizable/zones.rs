//! The zone test for a register whose written values are unique \[GibbonsKorach97\].
//!
//! A value's *cluster* is its write and the reads that returned it. A cluster is contiguous in any
//! legal order, so all that matters is its *zone*: the interval between its earliest response and
//! its latest invocation. If the earliest response comes first, the zone is *forward*, and the
//! register must have held the value throughout. Otherwise it is *backward*, and the whole cluster
//! can take effect at any single instant in the zone.
//!
//! ```text
//!     forward   write |--a--|      |--b--| read       a returns before b is invoked: the value
//!                           [zone--]                  is held from a's return to b's invocation
//!     backward  write |---a---|
//!               read     |---b---|                    one instant suits all operations
//!                        [zone]
//! ```
//!
//! The history is linearizable if and only if every read's write exists and was invoked before the
//! read returned, no two forward zones overlap, and no backward zone lies inside a forward one.

use super::{Effect, NO_DEADLINE, Op};
use crate::Time;
use alloc::{format, string::String, vec::Vec};
use std::collections::HashMap;

/// A cluster, represented by the operations that bound its zone.
struct Cluster<'a, 'b> {
    /// `None` for the initial value, which is written before every operation.
    write: Option<&'a Op<'b>>,
    /// The operation that returned first. `None` for the initial value's write.
    first_returned_op: Option<&'a Op<'b>>,
    last_invoked_op: &'a Op<'b>,
    was_read: bool,
}

impl Cluster<'_, '_> {
    /// The time of the earliest response. `None` sorts before every time.
    fn first_return(&self) -> Option<Time> {
        self.first_returned_op.map(|op| op.returned)
    }

    /// The time of the latest invocation.
    fn last_invocation(&self) -> Time {
        self.last_invoked_op.invoked
    }

    fn is_forward(&self) -> bool {
        self.first_return() < Some(self.last_invocation())
    }
}

pub(super) fn check(ops: &[Op<'_>]) -> Result<(), String> {
    let mut zones = clusters(ops)?;
    // An unknown write whose value no client read may never have happened, so it constrains
    // nothing.
    zones.retain(|zone| {
        zone.was_read || zone.write.is_some_and(|write| write.returned < NO_DEADLINE)
    });
    let (mut forward_zones, backward_zones): (Vec<_>, Vec<_>) =
        zones.into_iter().partition(Cluster::is_forward);
    forward_zones.sort_by_key(Cluster::first_return);
    for pair in forward_zones.windows(2) {
        if pair[1].first_return() < Some(pair[0].last_invocation()) {
            return Err(describe_conflict(&pair[0], &pair[1]));
        }
    }
    for backward_zone in &backward_zones {
        let next_index = forward_zones
            .partition_point(|zone| zone.first_return() < Some(backward_zone.last_invocation()));
        // The forward zones are known to be disjoint here, so only the last one that starts before
        // this zone can contain it.
        if let Some(forward_zone) = next_index.checked_sub(1).map(|index| &forward_zones[index])
            && backward_zone.first_return() < Some(forward_zone.last_invocation())
        {
            return Err(describe_conflict(forward_zone, backward_zone));
        }
    }
    Ok(())
}

fn clusters<'a, 'b>(ops: &'a [Op<'b>]) -> Result<Vec<Cluster<'a, 'b>>, String> {
    let mut clusters = Vec::new();
    let mut cluster_index_by_value = HashMap::with_capacity(ops.len());
    for op in ops {
        if let Effect::Write { value, .. } = op.effect {
            cluster_index_by_value.insert(value, clusters.len());
            clusters.push(Cluster {
                write: Some(op),
                first_returned_op: Some(op),
                last_invoked_op: op,
                was_read: false,
            });
        }
    }
    let mut initial_cluster: Option<Cluster<'a, 'b>> = None;
    for op in ops.iter().filter(|op| op.returned < NO_DEADLINE) {
        let Effect::Read { version, value, .. } = op.effect else {
            continue;
        };
        if version == 0 {
            let cluster = initial_cluster.get_or_insert(Cluster {
                write: None,
                first_returned_op: None,
                last_invoked_op: op,
                was_read: true,
            });
            if op.invoked > cluster.last_invoked_op.invoked {
                cluster.last_invoked_op = op;
            }
            continue;
        }
        let Some(cluster_index) = value.and_then(|value| cluster_index_by_value.get(value)) else {
            return Err(format!("{op}, which nobody ever wrote"));
        };
        add_read(&mut clusters[*cluster_index], op)?;
    }
    clusters.extend(initial_cluster);
    Ok(clusters)
}

fn add_read<'a, 'b>(cluster: &mut Cluster<'a, 'b>, read: &'a Op<'b>) -> Result<(), String> {
    cluster.was_read = true;
    if let Some(write) = cluster.write
        && read.precedes(write)
    {
        return Err(format!("{read} from the future: {write}"));
    }
    if Some(read.returned) < cluster.first_return() {
        cluster.first_returned_op = Some(read);
    }
    if read.invoked > cluster.last_invocation() {
        cluster.last_invoked_op = read;
    }
    Ok(())
}

fn describe_conflict(
    held_cluster: &Cluster<'_, '_>,
    conflicting_cluster: &Cluster<'_, '_>,
) -> String {
    let describe_cluster = |cluster: &Cluster<'_, '_>| match cluster.first_returned_op {
        Some(first_returned_op) if core::ptr::eq(first_returned_op, cluster.last_invoked_op) => {
            format!("{first_returned_op}")
        }
        Some(first_returned_op) => format!("{first_returned_op} until {}", cluster.last_invoked_op),
        None => format!("nothing is written until {}", cluster.last_invoked_op),
    };
    format!(
        "{}; but within that time {}",
        describe_cluster(held_cluster),
        describe_cluster(conflicting_cluster)
    )
}
