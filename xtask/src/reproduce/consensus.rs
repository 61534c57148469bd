//! Messages, delays and writes for agreeing on one command.

use super::measure::RowMeasurement;
use bench::{
    cost::{self, Cost, NODES},
    harness::{
        LogLoad, election,
        sites::commit_latency,
        virtual_time::{VirtualTime, duel_request},
    },
    planet::SITES,
};
use consensus_core::{
    NodeId,
    contract::register::Event,
    sim::measure::{Decision, Laboratory},
};
use multipaxos::MultiPaxos;
use paxos::Paxos;
use raft::Raft;
use std::time::Duration;

/// Commands per stream. Enough that the extra commit message after the last one is negligible.
const STREAM_COMMANDS: u32 = 2_000;

/// One figure for each number of nodes.
pub(super) fn for_each_cluster_size(
    figure_for: impl Fn(u16) -> Result<f64, String>,
) -> Result<Vec<f64>, String> {
    NODES.into_iter().map(figure_for).collect()
}

fn run_single_decree(node_count: u16, is_thrifty: bool) -> Result<Decision, String> {
    let laboratory = Laboratory {
        nodes: node_count.into(),
        options: paxos::Options { thrifty: is_thrifty, ..paxos::Options::default() },
        ..Laboratory::default()
    };
    let is_chosen = |event: &Event| matches!(event, Event::Chosen { .. });
    laboratory.decide::<Paxos>(NodeId(1), &duel_request(NodeId(1)), &is_chosen)
}

pub(super) fn measure_paxos(args: &[&str]) -> RowMeasurement {
    let figure_of: fn(Decision) -> u64 = match args {
        ["delays"] => |decision| decision.asked.latency.as_millis() as u64,
        ["messages" | "thrifty"] => |decision| decision.asked.messages,
        ["learners"] => |decision| decision.everybody.messages - decision.asked.messages,
        ["writes"] => |decision| decision.asked.sequential_writes,
        _ => return None,
    };
    let is_thrifty = args == ["thrifty"];
    Some(for_each_cluster_size(|node_count| {
        Ok(figure_of(run_single_decree(node_count, is_thrifty)?) as f64)
    }))
}

fn select_metric(cost: Cost, args: &[&str]) -> Option<u64> {
    Some(match args {
        ["delays"] => cost.delays,
        ["messages"] => cost.messages,
        ["writes" | "first", ..] => cost.sequential_writes,
        _ => return None,
    })
}

/// Messages per command, in a stream of commands.
fn messages_per_command(message_count: u64) -> f64 {
    message_count as f64 / f64::from(STREAM_COMMANDS)
}

pub(super) fn measure_multipaxos(args: &[&str]) -> RowMeasurement {
    let options = multipaxos::Options {
        parallel_write: args != ["writes", "first"],
        ..multipaxos::Options::default()
    };
    if args == ["stream"] {
        return Some(for_each_cluster_size(|node_count| {
            let counts =
                VirtualTime::<MultiPaxos, LogLoad>::stream(node_count, &options, STREAM_COMMANDS)?;
            Ok(messages_per_command(counts.messages))
        }));
    }
    select_metric(Cost::default(), args)?;
    Some(for_each_cluster_size(|node_count| {
        let cost = cost::of::<MultiPaxos, LogLoad>(node_count, &options)?;
        Ok(select_metric(cost, args).unwrap_or_default() as f64)
    }))
}

pub(super) fn measure_raft(args: &[&str]) -> RowMeasurement {
    let options =
        raft::Options { parallel_write: args != ["writes", "first"], ..raft::Options::default() };
    let streamed_messages_per_command = |node_count| {
        let counts = VirtualTime::<Raft, LogLoad>::stream(node_count, &options, STREAM_COMMANDS)?;
        Ok(messages_per_command(counts.messages))
    };
    match args {
        ["election", metric] => return measure_election(false, metric),
        ["pre-vote", metric] => return measure_election(true, metric),
        ["stream"] => return Some(for_each_cluster_size(streamed_messages_per_command)),
        // The leader sends or receives every message. Add the client's two.
        ["leader"] => {
            return Some(for_each_cluster_size(|node_count| {
                Ok(streamed_messages_per_command(node_count)? + 2.0)
            }));
        }
        _ => {}
    }
    select_metric(Cost::default(), args)?;
    Some(for_each_cluster_size(|node_count| {
        let cost = cost::of::<Raft, LogLoad>(node_count, &options)?;
        Ok(select_metric(cost, args).unwrap_or_default() as f64)
    }))
}

fn measure_election(pre_vote: bool, metric: &str) -> RowMeasurement {
    let figure_of: fn((u64, u64)) -> u64 = match metric {
        "delays" => |(delays, _)| delays,
        "messages" => |(_, messages)| messages,
        _ => return None,
    };
    Some(for_each_cluster_size(|node_count| {
        Ok(figure_of(election::cost(node_count, pre_vote)?) as f64)
    }))
}

pub(super) fn measure_site_latencies(args: &[&str]) -> RowMeasurement {
    let latency_with_leader: fn(usize) -> Result<Duration, String> = match args {
        ["multipaxos"] => |leader| {
            let options =
                multipaxos::Options { elections: false, ..multipaxos::Options::default() };
            commit_latency::<MultiPaxos>(leader, &options)
        },
        ["raft"] => |leader| {
            // Timeouts that fit the longest round trip.
            let options = raft::Options {
                election_timeout: Duration::from_secs(2)..=Duration::from_secs(4),
                heartbeat: Duration::from_millis(500),
                ..raft::Options::default()
            };
            commit_latency::<Raft>(leader, &options)
        },
        _ => return None,
    };
    let sites = 0..SITES.len();
    Some(sites.map(|leader| Ok(latency_with_leader(leader)?.as_secs_f64() * 1e3)).collect())
}
