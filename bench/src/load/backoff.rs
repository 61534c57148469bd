//! The pause before an aborted transaction is retried. Without it, coordinators that each hold one
//! lock abort each other forever.

use rand::RngExt as _;
use rand_pcg::Pcg64;
use std::time::Duration;

/// The longest pause is 2⁵ round trips.
const DOUBLINGS_MAX: u32 = 5;
/// The resolution of the runtime's timers.
const MIN_BASE_DELAY: Duration = Duration::from_millis(1);

/// One client's randomized exponential back-off.
pub(super) struct Backoff {
    rng: Pcg64,
    fastest_commit: Option<Duration>,
}

impl Backoff {
    pub(super) const fn new(rng: Pcg64) -> Self {
        Self { rng, fastest_commit: None }
    }

    /// Records the duration of an attempt that committed.
    pub(super) fn on_commit(&mut self, duration: Duration) {
        self.fastest_commit =
            Some(self.fastest_commit.map_or(duration, |fastest| fastest.min(duration)));
    }

    /// The pause after the transaction's abort number `abort_count`: up to 2^`abort_count` round trips.
    /// It takes at most half of the transaction's `timeout`, which is fewer round trips on long links.
    pub(super) fn retry_delay(
        &mut self,
        abort_count: u32,
        round_trip: Duration,
        timeout: Duration,
    ) -> Duration {
        // Slow disks or busy nodes hold locks for longer than the links suggest. A commit takes up to
        // two round trips; an abort says nothing, because a local participant rejects immediately.
        let base_delay = round_trip.max(self.fastest_commit.unwrap_or_default() / 2);
        let max_delay = base_delay.max(MIN_BASE_DELAY) * (1 << abort_count.min(DOUBLINGS_MAX));
        max_delay.min(timeout / 2).mul_f64(self.rng.random())
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        load::*,
        recorder::{Outcome, Window},
        workload::Workload,
    };
    use bytes::Bytes;
    use consensus_core::{
        Algorithm, ClientId, Contract, Members, NodeId, Sequence, Time,
        service::{Answer, Call, CallId, locks::LockPolicy},
        sim::{World, WorldConfig},
    };
    use net_quic::CallError;
    use std::{
        collections::BTreeMap,
        sync::{Arc, Mutex},
        time::Duration,
    };
    use tokio::time::{Instant, sleep};

    const NODE_COUNT: u16 = 8;
    const ROUND_TRIP: Duration = Duration::from_millis(10);

    /// Simulated nodes that follow tokio's paused clock.
    struct SimulatedCluster<A: Algorithm> {
        world: World<A>,
        started_at: Instant,
        calls_sent: u64,
        responses: BTreeMap<CallId, Answer>,
    }

    impl<A: Algorithm> SimulatedCluster<A> {
        fn advance(&mut self) -> &mut Self {
            let now = Time::ZERO + self.started_at.elapsed();
            self.world.call_at(now, 0);
            while self.world.next().is_some_and(|next| next <= now) {
                self.world.step().unwrap();
            }
            for (_, id, response) in self.world.take_answers() {
                self.responses.insert(id, response);
            }
            self
        }
    }

    /// Each client calls its own node.
    struct Coordinators<A: Algorithm>(Mutex<SimulatedCluster<A>>, LoadOptions);

    impl<A: Algorithm + 'static> Caller for Coordinators<A>
    where
        World<A>: Send,
    {
        async fn call(
            &self,
            replica: Replica,
            client: ClientId,
            sequence: Sequence,
            body: Bytes,
            _: Duration,
        ) -> Result<Answer, CallError> {
            let id = {
                let mut cluster = self.0.lock().unwrap();
                cluster.calls_sent += 1;
                let id = CallId(cluster.calls_sent);
                let call = Call { id, client, sequence, body };
                cluster.advance().world.call(usize::from(replica.node.0) - 1, call).unwrap();
                id
            };
            loop {
                sleep(Duration::from_millis(1)).await;
                if let Some(response) = self.0.lock().unwrap().advance().responses.remove(&id) {
                    return Ok(response);
                }
            }
        }

        async fn execute(
            load: &Load<Self>,
            client: &mut LoadClient,
            request: Request,
        ) -> (Outcome, Option<Answer>) {
            let replica = Replica { group: 0, node: NodeId(client.number as u16 + 1), from: None };
            let call = load.caller.call(
                replica,
                client.id,
                request.sequence,
                request.body,
                request.timeout,
            );
            let response = call.await.unwrap();
            (client.outcome(&response), Some(response))
        }

        fn options(&self) -> LoadOptions {
            self.1
        }
    }

    /// Eight coordinators on one key. Returns the commits, the aborts and the fairness.
    async fn contend<A: Algorithm + 'static>(
        options: A::Options,
        has_backoff: bool,
    ) -> (u64, u64, Option<f64>)
    where
        World<A>: Send,
    {
        let members = Members::new((1..=NODE_COUNT).map(NodeId)).unwrap();
        let config = WorldConfig::constant(ROUND_TRIP / 2, Duration::ZERO);
        let mut world = World::<A>::new(1, members, options, config).unwrap();
        for node in 0..NODE_COUNT {
            world.start(node.into()).unwrap();
        }
        let started_at = Instant::now();
        let cluster =
            SimulatedCluster { world, started_at, calls_sent: 0, responses: BTreeMap::new() };
        let options =
            LoadOptions { backoff: has_backoff, round_trip: ROUND_TRIP, ..LoadOptions::default() };
        let window = Window {
            warmup: Duration::from_millis(200),
            measured: Duration::from_millis(if has_backoff { 5_000 } else { 200 }),
            timeout: Duration::from_millis(1_100),
        };
        let load = Arc::new(Load {
            nodes: NODE_COUNT,
            contract: Contract::AtomicCommit,
            workload: Workload { keys: 1, ..Workload::default() },
            clients: NODE_COUNT.into(),
            rate: None,
            window,
            slack: Duration::ZERO,
            caller: Coordinators(Mutex::new(cluster), options),
            groups: Groups::new(1, NODE_COUNT),
            records: RecordShards::new(window, false, 1),
            outages: Arc::new(Outages::new(0, 1)),
            refusals: Refusals::default(),
            backlog: Backlog::default(),
            began: started_at,
        });
        start(&load, clients(&load).await.unwrap()).unwrap().join_all().await;
        let records = Arc::into_inner(load).unwrap().records.close();
        let counts = records.recorder().measured().counts;
        (
            counts.done,
            counts.aborted + records.retries(),
            records.breakdown().fairness(NODE_COUNT.into()),
        )
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "long tier: too slow without optimization"]
    async fn with_wait_die_coordinators_abort_rarely_and_take_turns() {
        let (mut two_phase_options, mut three_phase_options) =
            <(twophase::Options, threephase::Options)>::default();
        (two_phase_options.coordinator, two_phase_options.service.policy) =
            (None, LockPolicy::WaitDie);
        (three_phase_options.coordinator, three_phase_options.service.policy) =
            (None, LockPolicy::WaitDie);
        for (commit_count, abort_count, fairness) in [
            contend::<twophase::TwoPhase>(two_phase_options, true).await,
            contend::<threephase::ThreePhase>(three_phase_options, true).await,
        ] {
            println!("{commit_count} commits, {abort_count} aborts, fairness {fairness:?}");
            assert!(commit_count >= 150 && (1..=4 * commit_count).contains(&abort_count));
            assert!(fairness >= Some(0.9));
        }
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "long tier: too slow without optimization"]
    async fn only_clients_that_never_pause_livelock() {
        let options = || twophase::Options { coordinator: None, ..twophase::Options::default() };
        let (commit_count, abort_count, _) = contend::<twophase::TwoPhase>(options(), false).await;
        assert!(commit_count == 0 && abort_count > 100, "{commit_count}, {abort_count}");
        let (commit_count, ..) = contend::<twophase::TwoPhase>(options(), true).await;
        assert!(commit_count >= 250, "{commit_count}");
    }

    #[test]
    fn the_longest_pause_fits_the_timeout_on_long_links() {
        let mut backoff = super::Backoff::new(rand_pcg::Pcg64::new(1, 1));
        let timeout = Duration::from_secs(3);
        let pauses = (1..100).map(|aborts| backoff.retry_delay(aborts, 20 * ROUND_TRIP, timeout));
        assert!((timeout / 3..=timeout / 2).contains(&pauses.max().unwrap()));
    }
}
