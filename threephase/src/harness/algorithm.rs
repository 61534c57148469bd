//! `Algorithm` for three-phase commit: lets the simulator, the benchmarks and real nodes run it.

use crate::{Config, Mode, Options, ThreePhase, ThreePhaseInvariants};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Contract, Dependency, Effects, Members, NodeId, Timeouts,
    contract::atomic_commit::{Transaction, Unresolved},
    fault::FaultKind,
    service::{atomic_commit::CommitService, locks::LockPolicy},
};
use core::{ops::RangeInclusive, time::Duration};

impl Algorithm for ThreePhase {
    const NAME: &'static str = "threephase";
    const CONTRACT: Contract = Contract::AtomicCommit;

    /// Under a partition, or with a site that is slow but alive, classic mode mistakes operational
    /// sites for failed ones.
    const EXPECTED: &'static [&'static str] = &["ac1_agreement"];

    type Options = Options;
    type Service = CommitService;
    type Invariants = ThreePhaseInvariants;

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        Config::new(node, members.clone(), options.clone()).map_err(|error| error.to_string())
    }

    fn cluster_settings(options: &Options) -> Vec<(&'static str, String)> {
        vec![("mode", format!("{:?}", options.mode).to_lowercase())]
    }

    fn named_options() -> Vec<consensus_core::options::NamedOption<Options>> {
        crate::harness::named_options::all()
    }

    fn service(options: &Options, _: &Members, node: NodeId, _: Boot) -> CommitService {
        options.service.service(node, options.coordinator)
    }

    fn draw(_: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options {
        let mut options = Options {
            mode: match rng(0..=1) {
                0 => Mode::Classic,
                _ => Mode::Quorum,
            },
            votes: Duration::from_millis(rng(100..=800)),
            ..Options::default()
        };
        options.bound = match options.mode {
            // This bound holds for every delay that the simulator picks, unless it injects a fault
            // listed in `outside`.
            Mode::Classic => Duration::from_millis(rng(600..=1_000)),
            // This bound is often exceeded, so that elections collide with live coordinators.
            Mode::Quorum => Duration::from_millis(rng(10..=500)),
        };
        options.eager = rng(0..=2) == 0;
        options.remembered_max = rng(0..=20) as usize;
        options.reclaim_step = rng(1..=8) as usize;
        options.service.policy = match rng(0..=2) {
            0 => LockPolicy::NoWait,
            1 => LockPolicy::WaitDie,
            _ => LockPolicy::WoundWait,
        };
        options.service.initial = rng(6..=40) as i64;
        options.service.checkpoint_every = rng(1..=30) as usize;
        options
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options> {
        let Options { eager, .. } = Self::draw(members, rng);
        // Classic mode assumes bounded delays, which neither a full link nor a partition has.
        Some(Options { eager, mode: Mode::Quorum, ..Options::default() })
    }

    /// All participants vote, so every member is needed.
    fn needed(_: &Options, members: &Members) -> usize {
        members.count()
    }

    fn dependencies(options: &Options, members: &Members, node: NodeId) -> Vec<Dependency> {
        vec![Dependency::of_commit(options.coordinator, members, node)]
    }

    /// Classic mode assumes that every message arrives within the bound, so that only a failed site
    /// is unresponsive.
    fn outside(options: &Options) -> &'static [FaultKind] {
        match options.mode {
            Mode::Classic => &[
                FaultKind::Drop,
                FaultKind::Delay,
                FaultKind::Cut,
                FaultKind::Isolate,
                FaultKind::Deaf,
                FaultKind::Mute,
                FaultKind::Star,
                FaultKind::Chain,
                FaultKind::Pause,
            ],
            Mode::Quorum => &[],
        }
    }

    /// The time until the last participant has timed out on its coordinator and finished its
    /// election.
    fn harmful_after(options: &Options) -> Duration {
        options.votes.saturating_add(options.bound.saturating_mul(8))
    }

    /// In classic mode, no driver may scale the timeouts. A participant treats a coordinator as
    /// failed once it is silent for longer than the bound allows, so all nodes must use the same
    /// bound. A fifth of the bound is reserved for the disk.
    fn timeouts(options: &Options) -> Option<Timeouts> {
        let defaults = Options::default();
        let timeouts_of = |options: &Options| (options.votes, options.bound);
        let may_scale =
            options.mode == Mode::Quorum && timeouts_of(options) == timeouts_of(&defaults);
        let round_trip_max_by_bound = options.bound.saturating_mul(8) / 5;
        // The work is sent only once, so the wait should cover the transport's repair of a lost packet.
        let round_trip_max_by_votes =
            if may_scale { options.votes / 3 } else { options.votes.saturating_mul(4) / 5 };
        let timeouts = match round_trip_max_by_bound <= round_trip_max_by_votes {
            true => Timeouts::fixed("bound", options.bound, round_trip_max_by_bound),
            false => Timeouts::fixed("votes", options.votes, round_trip_max_by_votes),
        };
        Some(timeouts.stretched_when(may_scale))
    }

    #[inline]
    fn commit_event(event: &Self::Event) -> Option<&Self::Event> {
        Some(event)
    }

    fn restore_event(state: Bytes) -> Option<Self::Event> {
        Some(Self::Event::Restore { state })
    }

    fn checkpoint_at(
        &mut self,
        last_commit: Transaction,
        state: Bytes,
        effects: &mut Effects<Self>,
    ) -> bool {
        self.on_checkpoint_at(last_commit, state, effects)
    }

    fn describe(&self) -> String {
        self.status_summary()
    }

    fn unresolved(&self) -> Option<Unresolved> {
        let oldest_unacknowledged_at = self.coordinator.oldest_unacknowledged_at();
        let unresolved = self.participant.unresolved();
        Some(unresolved.with_unconfirmed(oldest_unacknowledged_at))
    }

    fn leader(&self) -> Option<NodeId> {
        self.config.options().coordinator
    }
}
