//! Messages, delays and writes of atomic commit.

use super::{consensus::by_nodes, measure::Measured};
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
const DELAY: Duration = Duration::from_millis(1);
/// Too short to change the order of any events.
const SYNC: Duration = Duration::from_micros(1);

fn transaction_cost<A>(
    options: A::Options,
    has_separate_coordinator: bool,
    votes: &[Vote],
) -> Result<Bill, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let first = if has_separate_coordinator { 2 } else { 1 };
    let votes: Vec<_> = (first..).map(NodeId).zip(votes.iter().cloned()).collect();
    let laboratory = Laboratory {
        nodes: votes.len() + usize::from(has_separate_coordinator),
        options,
        delay: DELAY,
        sync: SYNC,
        settle: 50 * DELAY,
        ..Laboratory::default()
    };
    laboratory.transact::<A>(&votes)
}

fn yes() -> Vote {
    Vote::Yes { redo: Bytes::new() }
}

/// `apart|among decides|known|messages|all|writes`.
pub(super) fn transaction(protocol: &str, args: &[&str]) -> Measured {
    let delays = |time: Duration| (time.as_nanos() / DELAY.as_nanos()) as f64;
    let [placement @ ("apart" | "among"), metric] = args else {
        return None;
    };
    let figure = |cost: &Bill| match *metric {
        "decides" => Some(delays(cost.answered)),
        "known" => Some(delays(cost.known)),
        "messages" => Some(cost.messages_known as f64),
        "all" => Some(cost.messages() as f64),
        "writes" => Some(cost.writes_answered as f64),
        _ => None,
    };
    figure(&Bill::default())?;
    Some(by_nodes(|nodes| {
        let (has_separate_coordinator, votes) = (*placement == "apart", vec![yes(); nodes.into()]);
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
        Ok(figure(&cost).unwrap_or_default())
    }))
}

/// The coordinator's records, forced writes and messages per participant (of three), then the same
/// counts for one participant.
pub(super) fn presumption(presumed: &str, args: &[&str]) -> Measured {
    let presumption = match presumed {
        "nothing" => Presumption::Nothing,
        "abort" => Presumption::Abort,
        _ => Presumption::Commit,
    };
    let last = match args {
        ["commit"] => yes(),
        ["abort"] => Vote::No {
            reason: Bytes::new(),
        },
        ["read"] => Vote::ReadOnly,
        _ => return None,
    };
    let first = if args == ["read"] {
        last.clone()
    } else {
        yes()
    };
    let options = twophase::Options {
        presumption,
        ..twophase::Options::default()
    };
    let cost = transaction_cost::<TwoPhase>(options, true, &[first.clone(), first, last]);
    Some(cost.map(|cost| {
        let (coordinator, participant) = (cost.counts[0], cost.counts[1]);
        // A participant that votes no gets the request, but not the outcome.
        let sent = (coordinator.messages as f64 / 3.0).ceil();
        let Counts {
            records, forced, ..
        } = coordinator;
        [
            records as f64,
            forced as f64,
            sent,
            participant.records as f64,
            participant.forced as f64,
            participant.messages as f64,
        ]
        .to_vec()
    }))
}
