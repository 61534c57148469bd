//! Atomic commit over contended keys: how each deadlock policy affects goodput, in virtual time.

use super::virtual_time::DELAY;
use crate::zipf::Keys;
use consensus_core::{
    Algorithm, ClientId, Members, NodeId, Sequence, Time, Wire,
    bank::{self, Operation, Update},
    kv::encode,
    service::{Answer, Call, CallId, locks::LockPolicy},
    sim::{Chance, Step, World, WorldConfig},
};
use rand_pcg::Pcg64;
use std::time::Duration;
use threephase::ThreePhase;
use twophase::TwoPhase;

/// The number of participants. The first is also the coordinator.
pub const PARTICIPANTS: u16 = 3;
/// The number of clients, each with one transfer in flight.
pub const CLIENTS: u64 = 32;
/// Accounts at each participant.
pub const ACCOUNTS: u64 = 1_000;
/// Warm-up transfers before measuring, because nodes and clients do not all start together.
const WARMUP_TRANSFERS: u64 = 10 * CLIENTS;
/// Duration of a disk write.
pub const SYNC: Duration = Duration::from_micros(100);
/// A transaction deadlocked with prepared lock holders is aborted after about this long.
const VOTE_TIMEOUT: Duration = Duration::from_millis(20);

/// The policies and their names in benchmarks.
pub const POLICIES: [(&str, LockPolicy); 3] = [
    ("no_wait", LockPolicy::NoWait),
    ("wait_die", LockPolicy::WaitDie),
    ("wound_wait", LockPolicy::WoundWait),
];

/// Atomic commit whose bank has a configurable lock policy.
pub trait Locking: Algorithm {
    /// The default options with this policy, and a vote timeout that is short for a benchmark but
    /// long for a commit.
    fn locking(policy: LockPolicy) -> Self::Options;
}

impl Locking for TwoPhase {
    fn locking(policy: LockPolicy) -> Self::Options {
        let mut options =
            Self::Options { resend: VOTE_TIMEOUT, vote_rounds: 1, ..Self::Options::default() };
        options.service.policy = policy;
        options
    }
}

impl Locking for ThreePhase {
    fn locking(policy: LockPolicy) -> Self::Options {
        let mut options = Self::Options { votes: VOTE_TIMEOUT * 3 / 2, ..Self::Options::default() };
        options.service.policy = policy;
        options
    }
}

/// Transfer counts over a period.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Goodput {
    /// Virtual time.
    pub elapsed: Duration,
    /// Transfers that committed.
    pub committed: u64,
    /// Transfer attempts that aborted.
    pub aborted: u64,
}

impl Goodput {
    /// The sum of both periods.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            elapsed: self.elapsed + other.elapsed,
            committed: self.committed + other.committed,
            aborted: self.aborted + other.aborted,
        }
    }

    /// Commits per second.
    #[must_use]
    pub fn a_second(&self) -> f64 {
        self.committed as f64 / self.elapsed.as_secs_f64()
    }

    /// The fraction of attempts that aborted, from 0 to 1.
    #[must_use]
    pub fn abort_share(&self) -> f64 {
        self.aborted as f64 / (self.aborted + self.committed).max(1) as f64
    }
}

/// [`PARTICIPANTS`] nodes with one-way delay [`DELAY`] and sync time [`SYNC`], and [`CLIENTS`]
/// closed-loop clients, each of which starts its next transfer when the previous one commits. A
/// transfer moves one unit between two accounts at every participant. An aborted transfer is
/// retried after up to four delays and keeps its age.
pub struct Contended<A: Locking> {
    world: World<A>,
    keys: Keys,
    rng: Pcg64,
    jitter_rng: Chance,
    /// Each client's transfer in flight, and its number of calls so far.
    clients: Vec<(Operation, u64)>,
    transfer_count: u64,
}

impl<A: Locking> std::fmt::Debug for Contended<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Contended").field("transfers", &self.transfer_count).finish_non_exhaustive()
    }
}

impl<A: Locking> Contended<A> {
    /// Creates a warmed-up cluster whose clients pick accounts with skew `theta`, where 0 is
    /// uniform.
    ///
    /// # Errors
    /// If the options are invalid, an invariant is violated, or `theta` is negative.
    pub fn new(policy: LockPolicy, theta: f64, seed: u64) -> Result<Self, String> {
        let members = Members::new((1..=PARTICIPANTS).map(NodeId)).map_err(|e| e.to_string())?;
        let config = WorldConfig::constant(DELAY, SYNC);
        let mut world = World::new(seed, members, A::locking(policy), config)?;
        for node_index in 0..usize::from(PARTICIPANTS) {
            world.start(node_index).map_err(|e| e.to_string())?;
        }
        let mut cluster = Self {
            world,
            keys: Keys::new(ACCOUNTS, theta).map_err(|e| e.to_string())?,
            rng: Pcg64::new(seed.into(), 1),
            jitter_rng: Chance::new(seed, 3_000),
            clients: Vec::new(),
            transfer_count: 0,
        };
        for client in 0..CLIENTS {
            let transfer = cluster.next_transfer();
            cluster.clients.push((transfer, 0));
            cluster.schedule_retry(client);
        }
        cluster.commit(WARMUP_TRANSFERS)?;
        Ok(cluster)
    }

    /// Runs until `count` more transfers have committed.
    ///
    /// # Errors
    /// If an invariant is violated, or a response is neither commit nor abort.
    pub fn commit(&mut self, count: u64) -> Result<Goodput, String> {
        let started_at = self.world.now();
        let (mut committed_count, mut aborted_count) = (0, 0);
        while committed_count < count {
            match self.world.step().map_err(|e| e.to_string())? {
                Step::Idle => return Err("clients wait and nothing is due".to_owned()),
                Step::Called(client) => self.call(client)?,
                Step::Event => {}
            }
            for (_, CallId(id), response) in self.world.take_answers() {
                let client = id % CLIENTS;
                if is_committed(&response)? {
                    committed_count += 1;
                    self.clients[client as usize].0 = self.next_transfer();
                    self.world.call_at(self.world.now(), client);
                } else {
                    aborted_count += 1;
                    self.schedule_retry(client);
                }
            }
        }
        Ok(Goodput {
            elapsed: self.world.now().since(started_at),
            committed: committed_count,
            aborted: aborted_count,
        })
    }

    fn next_transfer(&mut self) -> Operation {
        let from_account = self.keys.draw(&mut self.rng);
        let mut to_account = self.keys.draw(&mut self.rng);
        while to_account == from_account {
            to_account = self.keys.draw(&mut self.rng);
        }
        self.transfer_count += 1;
        let update = |node, account, delta| Update { node: NodeId(node), account, delta };
        let updates = (1..=PARTICIPANTS)
            .flat_map(|node| [update(node, from_account, -1), update(node, to_account, 1)])
            .collect();
        Operation::Transfer { age: self.transfer_count, updates, note: bytes::Bytes::new() }
    }

    fn schedule_retry(&mut self, client: u64) {
        let retry_delay = self.jitter_rng.span(Duration::ZERO..=4 * DELAY);
        let retry_at: Time = self.world.now() + retry_delay;
        self.world.call_at(retry_at, client);
    }

    fn call(&mut self, client: u64) -> Result<(), String> {
        let (operation, calls_sent) = &mut self.clients[client as usize];
        *calls_sent += 1;
        let call = Call {
            id: CallId(*calls_sent * CLIENTS + client),
            client: ClientId(client.into()),
            sequence: Sequence(*calls_sent),
            body: encode(operation),
        };
        match self.world.call(0, call) {
            Ok(true) => Ok(()),
            Ok(false) => Err("the coordinator is down".to_owned()),
            Err(violation) => Err(violation.to_string()),
        }
    }
}

fn is_committed(response: &Answer) -> Result<bool, String> {
    if let Answer::Done(body) = response {
        match bank::Outcome::decode(body.clone()) {
            Ok(bank::Outcome::Committed { .. }) => return Ok(true),
            Ok(bank::Outcome::Aborted { .. }) => return Ok(false),
            Ok(bank::Outcome::Holdings { .. }) | Err(_) => {}
        }
    }
    Err(format!("a transfer got the response {response:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn goodput<A: Locking>(policy: LockPolicy, theta: f64) -> Goodput {
        let mut cluster = Contended::<A>::new(policy, theta, 1).unwrap();
        cluster.commit(200).unwrap()
    }

    fn assert_skew_reduces_goodput<A: Locking>() {
        for (name, policy) in POLICIES {
            let (uniform_goodput, skewed_goodput) =
                (goodput::<A>(policy, 0.0), goodput::<A>(policy, 1.2));
            println!("{} {name}: {uniform_goodput:?} {skewed_goodput:?}", A::NAME);
            assert!(uniform_goodput.a_second() > 2.0 * skewed_goodput.a_second(), "{name}");
            assert!(uniform_goodput.abort_share() < skewed_goodput.abort_share(), "{name}");
        }
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn skewed_keys_cost_goodput_under_every_policy() {
        assert_skew_reduces_goodput::<TwoPhase>();
        assert_skew_reduces_goodput::<ThreePhase>();
    }

    /// Two phases and their disk writes take little more than two delays.
    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn clients_are_busy_from_the_start_and_pause_only_after_an_abort() {
        let initial_goodput = |seed| {
            let mut cluster = Contended::<TwoPhase>::new(LockPolicy::NoWait, 0.0, seed).unwrap();
            cluster.commit(CLIENTS).unwrap()
        };
        let total_goodput = (1..=10).map(initial_goodput).reduce(Goodput::and).unwrap();
        let rate_per_client = total_goodput.a_second() / CLIENTS as f64;
        assert!(rate_per_client * (4 * DELAY).as_secs_f64() > 1.0, "{total_goodput:?}");
    }

    #[test]
    #[ignore = "long tier: too slow without optimization"]
    fn a_third_phase_holds_locks_longer() {
        let policy = LockPolicy::NoWait;
        let (two_phase, three_phase) =
            (goodput::<TwoPhase>(policy, 0.9), goodput::<ThreePhase>(policy, 0.9));
        assert!(two_phase.a_second() > three_phase.a_second(), "{two_phase:?} {three_phase:?}");
    }
}
