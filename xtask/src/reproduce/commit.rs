//! Messages, delays and writes of atomic commit.

use super::{consensus::for_each_cluster_size, measure::RowMeasurement};
use bytes::Bytes;
use consensus_core::{
    Algorithm, NodeId,
    contract::atomic_commit::{Event, Request, Vote},
    sim::{
        Counts,
        measure::{Bill, Laboratory},
    },
};
use std::time::Duration;
use threephase::ThreePhase;
use twophase::{Presumption, TwoPhase};

/// One-way delay.
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
/// Too short to change the order of any events.
const SYNC_LATENCY: Duration = Duration::from_micros(1);

fn transaction_cost<A>(
    options: A::Options,
    has_separate_coordinator: bool,
    votes: &[Vote],
) -> Result<Bill, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let first_participant = if has_separate_coordinator { 2 } else { 1 };
    let votes: Vec<_> = (first_participant..).map(NodeId).zip(votes.iter().cloned()).collect();
    let laboratory = Laboratory {
        nodes: votes.len() + usize::from(has_separate_coordinator),
        options,
        delay: ONE_WAY_DELAY,
        sync: SYNC_LATENCY,
        settle: 50 * ONE_WAY_DELAY,
        ..Laboratory::default()
    };
    laboratory.transact::<A>(&votes)
}

fn yes_vote() -> Vote {
    Vote::Yes { redo: Bytes::new() }
}

/// `apart|among decides|known|messages|all|writes`.
pub(super) fn measure_transaction(protocol: &str, args: &[&str]) -> RowMeasurement {
    let to_delay_count = |time: Duration| (time.as_nanos() / ONE_WAY_DELAY.as_nanos()) as f64;
    let [placement @ ("apart" | "among"), metric] = args else {
        return None;
    };
    let figure_of = |cost: &Bill| match *metric {
        "decides" => Some(to_delay_count(cost.answered)),
        "known" => Some(to_delay_count(cost.known)),
        "messages" => Some(cost.messages_known as f64),
        "all" => Some(cost.messages() as f64),
        "writes" => Some(cost.writes_answered as f64),
        _ => None,
    };
    figure_of(&Bill::default())?;
    Some(for_each_cluster_size(|node_count| {
        let (has_separate_coordinator, votes) =
            (*placement == "apart", vec![yes_vote(); node_count.into()]);
        let cost = if protocol == "twophase" {
            transaction_cost::<TwoPhase>(
                twophase::Options::default(),
                has_separate_coordinator,
                &votes,
            )
        } else {
            transaction_cost::<ThreePhase>(
                threephase::Options::default(),
                has_separate_coordinator,
                &votes,
            )
        }?;
        Ok(figure_of(&cost).unwrap_or_default())
    }))
}

/// The coordinator's records, forced writes and messages per participant (of three), then the same
/// counts for one participant.
pub(super) fn measure_presumption(presumption_name: &str, args: &[&str]) -> RowMeasurement {
    let presumption = match presumption_name {
        "nothing" => Presumption::Nothing,
        "abort" => Presumption::Abort,
        _ => Presumption::Commit,
    };
    let last_vote = match args {
        ["commit"] => yes_vote(),
        ["abort"] => Vote::No { reason: Bytes::new() },
        ["read"] => Vote::ReadOnly,
        _ => return None,
    };
    let first_vote = if args == ["read"] { last_vote.clone() } else { yes_vote() };
    let options = twophase::Options { presumption, ..twophase::Options::default() };
    let cost =
        transaction_cost::<TwoPhase>(options, true, &[first_vote.clone(), first_vote, last_vote]);
    Some(cost.map(|cost| {
        let (coordinator, participant) = (cost.counts[0], cost.counts[1]);
        // A participant that votes no gets the request, but not the outcome.
        let messages_per_participant = (coordinator.messages as f64 / 3.0).ceil();
        let Counts { records, forced, .. } = coordinator;
        [
            records as f64,
            forced as f64,
            messages_per_participant,
            participant.records as f64,
            participant.forced as f64,
            participant.messages as f64,
        ]
        .to_vec()
    }))
}
