//! Raft elections: how long a cluster has no leader, and how often a vote is split [Ongaro14 §9].

use consensus_core::{
    Algorithm, Input, Members, NodeId, Time,
    contract::replicated_log::{Event, Request},
    log::Commands,
    sim::{Chance, Keep, World, WorldConfig},
};
use raft::{Options, Raft};
use std::{ops::RangeInclusive, time::Duration};

/// A cluster whose leader will crash.
#[derive(Clone, PartialEq, Debug)]
pub struct Election {
    /// The number of members, including those that are down.
    pub servers: u16,
    /// How many are down from the start, not counting the leader that will crash.
    pub down: u16,
    /// How many survivors lack the last entry, and so cannot be elected.
    pub ineligible: u16,
    /// The election timeout range. The heartbeat interval is half its minimum.
    pub timeout: RangeInclusive<Duration>,
    /// One-way delay, uniform.
    pub delay: RangeInclusive<Duration>,
    /// Duration of a disk write.
    pub sync: Duration,
    /// A cluster without a leader for this long counts as never electing one.
    pub cutoff: Duration,
}

/// Timeout for every awaited event other than the new leader's election.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The random stream for the crash time. The simulator derives all others from the same seed.
const CRASH_RNG_STREAM: u64 = 2_000;

impl Election {
    /// The cluster of [OngaroOusterhout14 §9.3]: five servers, where two of the four survivors
    /// cannot be elected. Network and disk are fitted to the published measurements: 2.2 ms ±20 %
    /// one way, and 8 ms per write.
    #[must_use]
    pub fn published(timeout: RangeInclusive<Duration>) -> Self {
        Self {
            servers: 5,
            down: 0,
            ineligible: 2,
            timeout,
            delay: Duration::from_micros(1_760)..=Duration::from_micros(2_640),
            sync: Duration::from_millis(8),
            cutoff: Duration::from_secs(15),
        }
    }

    /// Time from the crash, at a random point in a heartbeat interval, until every survivor knows
    /// the new leader. `None` if that exceeds the cutoff.
    ///
    /// # Errors
    /// If the options are invalid, an invariant is violated, or no initial leader is elected.
    pub fn outage(&self, seed: u64) -> Result<Option<Duration>, String> {
        let mut world = self.world_without_pre_vote(seed)?;
        let leader = self.elect_first_leader(&mut world)?;
        let last_heartbeat_at = self.make_followers_lag(&mut world, leader)?;
        let mut rng = Chance::new(seed, CRASH_RNG_STREAM);
        let crash_at = last_heartbeat_at + rng.span(Duration::ZERO..=self.heartbeat_interval());
        run_until_time(&mut world, crash_at)?;
        world.crash(index_of(leader), Some(Keep::All));
        let deadline = crash_at + self.cutoff;
        run_until(&mut world, |world| {
            self.agreed_leader(world, Some(leader)).is_some() || world.now() > deadline
        })?;
        let has_new_leader = self.agreed_leader(&world, Some(leader)).is_some();
        Ok(has_new_leader.then(|| world.now().since(crash_at)))
    }

    fn heartbeat_interval(&self) -> Duration {
        *self.timeout.start() / 2
    }

    /// Raft as originally published, without pre-vote.
    fn world_without_pre_vote(&self, seed: u64) -> Result<World<Raft>, String> {
        self.new_world(seed, false)
    }

    fn new_world(&self, seed: u64, pre_vote: bool) -> Result<World<Raft>, String> {
        let mut config = WorldConfig::constant(*self.delay.start(), self.sync);
        config.weather.jitter = (*self.delay.end() - *self.delay.start()).as_nanos() as u64 / 2;
        config.weather.ordered = false;
        let options = Options {
            election_timeout: self.timeout.clone(),
            heartbeat: self.heartbeat_interval(),
            pre_vote,
            check_quorum: false,
            ..Options::default()
        };
        let members = Members::new((1..=self.servers).map(NodeId)).map_err(|e| e.to_string())?;
        let mut world = World::new(seed, members, options, config)?;
        world.observe();
        Ok(world)
    }

    fn live_nodes(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.servers - self.down).map(NodeId)
    }

    /// The leader that all running nodes follow, if there is exactly one and it is not `excluded_leader`.
    fn agreed_leader(
        &self,
        world: &World<Raft>,
        excluded_leader: Option<NodeId>,
    ) -> Option<NodeId> {
        let mut known_leaders =
            self.live_nodes().filter_map(|node| world.protocol(node)).map(Raft::leader);
        let first_leader = known_leaders.next()??;
        (Some(first_leader) != excluded_leader
            && known_leaders.all(|leader| leader == Some(first_leader)))
        .then_some(first_leader)
    }

    /// Starts the cluster and waits for its first leader. One node gets a head start, so it usually
    /// has no rival.
    fn elect_first_leader(&self, world: &mut World<Raft>) -> Result<NodeId, String> {
        world.start(0).map_err(|e| e.to_string())?;
        let others_start_at = Time::ZERO + *self.timeout.start() * 9 / 10;
        run_until_time(world, others_start_at)?;
        for node in self.live_nodes().skip(1) {
            world.start(index_of(node)).map_err(|e| e.to_string())?;
        }
        loop {
            run_until(world, |world| self.agreed_leader(world, None).is_some())?;
            // Lets the first entry be replicated and committed.
            let stable_at = world.now() + self.heartbeat_interval() * 3 + self.sync * 2;
            run_until_time(world, stable_at)?;
            if let Some(leader) = self.agreed_leader(world, None) {
                return Ok(leader);
            }
        }
    }

    /// Appends an entry that the ineligible nodes miss, then waits for a heartbeat that reaches
    /// all. Returns the time of that heartbeat.
    fn make_followers_lag(&self, world: &mut World<Raft>, leader: NodeId) -> Result<Time, String> {
        run_until_heartbeat(world)?;
        let last_heartbeat_at = world.now();
        let survivors = self.live_nodes().filter(|node| *node != leader);
        let lagging_nodes: Vec<_> = survivors.take(self.ineligible.into()).collect();
        lagging_nodes.iter().for_each(|node| world.cut(leader, *node));
        let mut commands = Commands::default();
        commands.push(b"newest");
        let token = None;
        let appends_before = world.sent_of("Append");
        world
            .input(index_of(leader), Input::Request(Request::Propose { token, commands }))
            .map_err(|e| e.to_string())?;
        run_until(world, |world| world.sent_of("Append") > appends_before)?;
        lagging_nodes.iter().for_each(|node| world.mend(leader, *node));
        let next_heartbeat_at = last_heartbeat_at + self.heartbeat_interval();
        run_until_time(world, next_heartbeat_at)?;
        Ok(next_heartbeat_at)
    }
}

fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

/// Runs until a given moment.
fn run_until_time(world: &mut World<Raft>, deadline: Time) -> Result<(), String> {
    world.call_at(deadline, 0);
    run_until(world, |world| world.now() >= deadline)
}

/// Runs until a heartbeat is sent.
fn run_until_heartbeat(world: &mut World<Raft>) -> Result<(), String> {
    let heartbeats_before = world.sent_of("Heartbeat");
    run_until(world, |world| world.sent_of("Heartbeat") > heartbeats_before)
}

fn run_until(
    world: &mut World<Raft>,
    is_done: impl Fn(&World<Raft>) -> bool,
) -> Result<(), String> {
    let deadline = world.now() + EVENT_TIMEOUT;
    while !is_done(world) {
        if world.next().is_none_or(|next| next > deadline) {
            return Err(format!("nothing happens within {EVENT_TIMEOUT:?} of virtual time"));
        }
        world.step().map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// The cost of electing a sole candidate, with free disks: one-way delays until it leads, and the
/// number of vote requests and votes.
///
/// # Errors
/// If the options are invalid, or an invariant is violated.
pub fn cost(server_count: u16, pre_vote: bool) -> Result<(u64, u64), String> {
    let delay = Duration::from_millis(1);
    let min_timeout = Duration::from_secs(1);
    let election = Election {
        servers: server_count,
        down: 0,
        ineligible: 0,
        timeout: min_timeout..=min_timeout,
        delay: delay..=delay,
        sync: Duration::ZERO,
        cutoff: EVENT_TIMEOUT,
    };
    let mut world = election.new_world(1, pre_vote)?;
    world.start(0).map_err(|e| e.to_string())?;
    run_until_time(&mut world, Time::ZERO + min_timeout / 2)?;
    for node in election.live_nodes().skip(1) {
        world.start(index_of(node)).map_err(|e| e.to_string())?;
    }
    run_until(&mut world, |world| world.sent_of("RequestVote") > 0)?;
    let started_at = world.now();
    let candidate = NodeId(1);
    run_until(&mut world, |world| {
        world.protocol(candidate).and_then(Raft::leader) == Some(candidate)
    })?;
    let delays = world.now().since(started_at).as_nanos() / delay.as_nanos();
    let messages = world.sent_of("RequestVote") + world.sent_of("Vote");
    Ok((delays as u64, messages))
}

/// Whether a cluster's first election ends without a leader. `alive_count` of `server_count` start
/// simultaneously, with free disks. `delay_fraction` is the one-way delay as a fraction of the width of the
/// timeout range.
///
/// # Errors
/// If the options are invalid, or an invariant is violated.
pub fn splits(
    server_count: u16,
    alive_count: u16,
    delay_fraction: f64,
    seed: u64,
) -> Result<bool, String> {
    let timeout_spread = Duration::from_millis(100);
    let min_timeout = Duration::from_secs(1);
    let delay = timeout_spread.mul_f64(delay_fraction);
    let election = Election {
        servers: server_count,
        down: server_count - alive_count,
        ineligible: 0,
        timeout: min_timeout..=min_timeout + timeout_spread,
        delay: delay..=delay,
        sync: Duration::ZERO,
        cutoff: EVENT_TIMEOUT,
    };
    let mut world = election.world_without_pre_vote(seed)?;
    for node in election.live_nodes() {
        world.start(index_of(node)).map_err(|e| e.to_string())?;
    }
    // A winner announces itself one delay later, and no node campaigns again before that.
    let deadline = Time::ZERO + min_timeout + timeout_spread + delay * 3;
    run_until_time(&mut world, deadline)?;
    let has_elected_leader = world
        .take_told()
        .into_iter()
        .any(|(_, event)| matches!(event, Event::LeaderChanged { leader: Some(_), .. }));
    Ok(!has_elected_leader)
}

/// The probability of a split vote: k of the other nodes become candidates within one delay of the
/// first, for enough k [Ongaro14 §9.2].
#[must_use]
pub fn split_probability(server_count: u16, alive_count: u16, delay_fraction: f64) -> f64 {
    let candidate_count = alive_count - server_count / 2 + 1;
    (candidate_count - 1..=alive_count)
        .map(|k| {
            let combinations = (0..k).fold(1.0, |combinations, i| {
                combinations * f64::from(alive_count - i) / f64::from(i + 1)
            });
            combinations
                * delay_fraction.powi(k.into())
                * (1.0 - delay_fraction).powi((alive_count - k).into())
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_wider_range_of_timeouts_splits_fewer_votes() {
        let count_splits = |delay_fraction| {
            (0..400).filter(|seed| splits(5, 4, delay_fraction, *seed).unwrap()).count()
        };
        let (wide_range_splits, narrow_range_splits) = (count_splits(0.1), count_splits(0.3));
        assert!(
            wide_range_splits * 2 < narrow_range_splits,
            "{wide_range_splits} {narrow_range_splits}"
        );
    }

    #[test]
    fn the_formula_gives_the_published_figures() {
        for (server_count, alive_count, delay_fraction, published_probability) in
            [(5, 4, 0.1, 0.0523), (5, 4, 0.2, 0.1808), (9, 5, 0.1, 0.41)]
        {
            let computed_probability = split_probability(server_count, alive_count, delay_fraction);
            assert!(
                (computed_probability - published_probability).abs() < 5e-4,
                "{computed_probability} {published_probability}"
            );
        }
    }

    #[test]
    fn an_uncontested_election_takes_one_round_trip_or_two_with_pre_vote() {
        for server_count in [3, 5, 7] {
            let peer_count = u64::from(server_count) - 1;
            assert_eq!(cost(server_count, false).unwrap(), (2, 2 * peer_count));
            assert_eq!(cost(server_count, true).unwrap(), (4, 4 * peer_count));
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_outage() {
        let ms = Duration::from_millis;
        let election = Election::published(ms(150)..=ms(300));
        assert_eq!(election.outage(3), election.outage(3));
    }
}
