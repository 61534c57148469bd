//! The latency that the round-trip times predict at each site, for uncontended operations.
//!
//! With *c(n)* the round trip from the client to node *n*, and *Q(n)* the round trip from node *n*
//! to the farthest member of its nearest quorum:
//!
//! | operation | latency |
//! |---|---|
//! | Paxos, write of a key that is new or cached | c(nearest) + 2 Q(nearest) |
//! | Paxos, read | c(nearest) + Q(nearest) |
//! | log, write or read at the leader | c(leader) + Q(leader) |
//! | log, lease read | c(leader) |
//! | Raft, follower read | c(nearest) + round trip(nearest, leader) + Q(leader), where the nearest node takes no time |

use super::{plan::Plan, sites::Site};
use crate::variant;
use bench::report::model::BestLeader;
use consensus_core::{Algorithm as _, NodeId, majority};
use std::time::Duration;

/// Every run moves the leadership to this node before it measures.
const LEADER: NodeId = NodeId(1);

/// The network time of operations at one site.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Prediction {
    pub(super) read: Duration,
    pub(super) write: Duration,
}

/// None without emulated delays, and for configurations that the model does not cover.
pub(super) fn predict(plan: &Plan, site: &Site) -> Option<Prediction> {
    predict_with_leader(plan, site, LEADER)
}

/// The region of the leader that minimizes the sites' mean write latency; among equals, the first.
/// None without regions, a leader or a prediction.
pub(super) fn best_leader(plan: &Plan) -> Option<BestLeader> {
    if plan.name == paxos::Paxos::NAME {
        return None;
    }
    let mean_write_us = |leader| {
        let write_latencies =
            plan.sites.iter().map(|site| Some(predict_with_leader(plan, site, leader)?.write));
        let total_latency: Option<Duration> = write_latencies.sum();
        Some(total_latency?.checked_div(plan.sites.len() as u32)?.as_micros() as u64)
    };
    let regions = (1..).map(NodeId).zip(plan.links.region_names());
    let (leader, region) = regions.min_by_key(|(node, _)| mean_write_us(*node))?;
    let mut best = BestLeader::default();
    best.region.clone_from(region);
    best.write_us = mean_write_us(leader)?;
    best.current_write_us = mean_write_us(LEADER)?;
    Some(best)
}

fn predict_with_leader(plan: &Plan, site: &Site, leader: NodeId) -> Option<Prediction> {
    let option_value = |name: &str| plan.options.get(name).map(String::as_str);
    // A thrifty proposer does not choose its quorum by distance, and the phases of a sticky one
    // depend on which node wrote the key last.
    let is_modelled = plan.group_count == 1
        && plan.faults.faults.is_empty()
        && option_value("thrifty").or(option_value("sticky")).is_none();
    if !is_modelled || site.round_trip_max().is_zero() || !plan.is_local() {
        return None;
    }
    let round_trip = |a: NodeId, b: NodeId| match a == b {
        true => Duration::ZERO,
        false => plan.links.round_trip(usize::from(a.0) - 1, usize::from(b.0) - 1),
    };
    let quorum_rtt = |node: NodeId, phase: &str, confirmed_peer: Option<NodeId>| {
        let quorum_size = option_value(phase).and_then(|quorum_size| quorum_size.parse().ok());
        let quorum_size: usize = quorum_size.unwrap_or_else(|| majority(plan.node_count.into()));
        let ack_delay = |peer| match confirmed_peer == Some(peer) {
            true => Duration::ZERO,
            false => round_trip(node, peer),
        };
        let mut ack_delays: Vec<_> = (1..=plan.node_count).map(NodeId).map(ack_delay).collect();
        ack_delays.sort_unstable();
        ack_delays.get(quorum_size.checked_sub(1)?).copied()
    };
    let nearest_node = site.nearest_node();
    match plan.name.as_str() {
        paxos::Paxos::NAME => {
            let read = site.round_trip(nearest_node) + quorum_rtt(nearest_node, "phase1", None)?;
            let write = read + quorum_rtt(nearest_node, "phase2", None)?;
            Some(Prediction { read, write })
        }
        raft::Raft::NAME | multipaxos::MultiPaxos::NAME => {
            let commit_latency = quorum_rtt(leader, "phase2", None)?;
            // A follower's request counts towards the quorum that confirms its read.
            let reader = (option_value("reads") == Some("follower")).then_some(nearest_node);
            let leader_rtt = match option_value("reads") {
                Some("follower") => {
                    site.round_trip(nearest_node) + round_trip(nearest_node, leader)
                }
                _ => site.round_trip(leader),
            };
            let read = match variant::uses_lease(&plan.options) {
                true => leader_rtt,
                false => leader_rtt + quorum_rtt(leader, "phase2", reader)?,
            };
            let write = site.round_trip(leader) + commit_latency;
            Some(Prediction { read, write })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags, variant::Defaults};

    #[test]
    fn the_best_leader_depends_on_the_clients_and_not_on_the_order_of_regions() {
        let best_of = |algorithm: &'static str, line: &str| {
            let flags = ClusterFlags::parse_line(&format!("--regions aws5 {line}")).expect(line);
            let leader =
                best_leader(&build_plans(&flags, &[algorithm], &[], &[], 7).expect(line)[0])?;
            Some((leader.region, leader.write_us, leader.current_write_us))
        };
        assert_eq!(best_of("raft", ""), Some(("canada".into(), 175_200, 249_000)));
        let reordered_flags = "--nodes-at canada,sãopaulo,singapore,california,ireland";
        assert_eq!(best_of("raft", reordered_flags), Some(("canada".into(), 175_200, 175_200)));
        assert_eq!(
            best_of("multipaxos", "--clients-at singapore"),
            Some(("singapore".into(), 176_000, 312_000))
        );
        assert_eq!(best_of("paxos", "").or(best_of("twophase", "")), None);
    }

    #[test]
    fn predictions_for_singapore_follow_from_the_matrix() {
        let flags =
            ClusterFlags::parse_line("--regions aws5 --clients-at singapore").expect("flags");
        // Singapore is 176 ms from Ireland. Its majority is 176 ms away, Ireland's 136 ms.
        for (variant, expected) in [
            ("paxos", Some((176, 352))),
            ("paxos:phase1=4+phase2=2", Some((206, 379))),
            ("raft", Some((312, 312))),
            ("raft:reads=lease", Some((176, 312))),
            ("raft:reads=follower", Some((248, 312))),
            ("multipaxos:phase1=4+phase2=2", Some((248, 248))),
            ("twophase", None),
        ] {
            let variants = variant::parse(variant, bench::algorithms::NAMES, Defaults::Drop);
            let plans = build_plans(&flags, &variants.expect(variant), &[], &[], 7).expect(variant);
            let predicted = predict(&plans[0], &plans[0].sites[0]);
            let latencies_ms = predicted.map(|p| (p.read.as_millis(), p.write.as_millis()));
            assert_eq!(latencies_ms, expected, "{variant}");
        }
    }
}
