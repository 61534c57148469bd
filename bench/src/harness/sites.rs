//! A replicated log across distant sites: the commit latency for each placement of the leader.

use crate::planet::{SITES, round_trip};
use consensus_core::{
    Algorithm, Input, NodeId, Token,
    contract::replicated_log::{Event, Request},
    log::{Commands, EntryKind},
    sim::{World, measure::Laboratory},
};
use std::time::Duration;

/// Longer than any election with the options that suit these distances.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// The time from proposal to commit at a leader in site `leader_site` of [`SITES`], with one node per
/// site and free disks.
///
/// # Errors
/// If the options are invalid, an invariant is violated, or that node does not become the leader.
pub fn commit_latency<A>(leader_site: usize, options: &A::Options) -> Result<Duration, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let laboratory = Laboratory {
        nodes: SITES.len(),
        options: options.clone(),
        delay: Duration::ZERO,
        ..Laboratory::default()
    };
    let mut world = laboratory.world::<A>()?;
    for (from_site, to_site) in (0..SITES.len())
        .flat_map(|from_site| (0..SITES.len()).map(move |to_site| (from_site, to_site)))
    {
        world.distance(
            node_at_site(from_site),
            node_at_site(to_site),
            round_trip(from_site, to_site) / 2,
        );
    }
    settle(&mut world)?;
    // Send the transfer request to the current leader or, if there is none, to the intended one.
    let known_leader = world.protocol(node_at_site(0)).and_then(A::leader);
    let initial_leader = known_leader.unwrap_or(node_at_site(leader_site));
    if known_leader != Some(node_at_site(leader_site)) {
        let request =
            Request::TransferLeadership { token: Token(1), to: Some(node_at_site(leader_site)) };
        submit(&mut world, initial_leader, request)?;
        settle(&mut world)?;
    }
    let is_leader = world.protocol(node_at_site(leader_site)).and_then(A::leader)
        == Some(node_at_site(leader_site));
    if !is_leader {
        return Err(format!("{} does not lead from {}", A::NAME, SITES[leader_site]));
    }
    world.take_told();
    let mut commands = Commands::default();
    commands.push(b"command");
    let token = None;
    let started_at = world.now();
    submit(&mut world, node_at_site(leader_site), Request::Propose { token, commands })?;
    loop {
        let is_committed = world.take_told().into_iter().any(|(node_id, event)| {
            node_id == node_at_site(leader_site)
                && matches!(event, Event::Committed(entries) if entries.kind() == EntryKind::Command)
        });
        if is_committed {
            return Ok(world.now().since(started_at));
        }
        world.step().map_err(|e| e.to_string())?;
    }
}

fn node_at_site(site: usize) -> NodeId {
    NodeId(site as u16 + 1)
}

fn submit<A: Algorithm>(
    world: &mut World<A>,
    node_id: NodeId,
    request: A::Request,
) -> Result<(), String> {
    let node_index = usize::from(node_id.0) - 1;
    let result = world.input(node_index, Input::Request(request));
    result.map(drop).map_err(|e| e.to_string())
}

fn settle<A: Algorithm>(world: &mut World<A>) -> Result<(), String> {
    let end = world.now() + SETTLE_TIME;
    world.call_at(end, 0);
    while world.next().is_some_and(|next| next <= end) {
        world.step().map_err(|e| e.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_leader_waits_for_the_second_nearest() {
        let options = multipaxos::Options { elections: false, ..multipaxos::Options::default() };
        for (leader_site, name) in SITES.into_iter().enumerate() {
            let mut round_trips: Vec<_> =
                (0..SITES.len()).map(|site| round_trip(leader_site, site)).collect();
            round_trips.sort_unstable();
            let latency = commit_latency::<multipaxos::MultiPaxos>(leader_site, &options).unwrap();
            assert_eq!(latency, round_trips[2], "{name}");
        }
    }
}
