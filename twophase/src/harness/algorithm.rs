//! Implements `Algorithm`: how test harnesses and tools configure and run two-phase commit.

use crate::{Config, Options, Presumption, TwoPhase, TwoPhaseInvariants, record};
use alloc::{
    string::{String, ToString},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Contract, Dependency, Effects, Lsn, Members, NodeId, Time, Timeouts,
    contract::atomic_commit::{Request, Transaction, Unresolved},
    replicated::HOSTED,
    service::{atomic_commit::CommitService, locks::LockPolicy},
    sharded::CommitAlgorithm,
};
use core::{ops::RangeInclusive, time::Duration};

impl Algorithm for TwoPhase {
    const NAME: &'static str = "twophase";
    const CONTRACT: Contract = Contract::AtomicCommit;

    type Options = Options;
    type Service = CommitService;
    type Invariants = TwoPhaseInvariants;

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        Config::new(node, members.clone(), options.clone()).map_err(|error| error.to_string())
    }

    fn ignored_options(options: &Options, is_nested: bool) -> Vec<String> {
        let defaults = Options::default();
        // Shards and a replicated coordinator set the last two values themselves.
        let implicit_coordinators = [defaults.coordinator, None, Some(HOSTED)];
        let fields = [
            ("coordinator", !implicit_coordinators.contains(&options.coordinator)),
            ("service", options.service != defaults.service),
        ];
        let ignored_fields = fields.iter().filter(|(_, is_set)| is_nested && *is_set);
        ignored_fields.map(|(name, _)| String::from(*name)).collect()
    }

    fn named_options() -> Vec<consensus_core::options::NamedOption<Options>> {
        crate::harness::named_options::all()
    }

    fn service(options: &Options, _: &Members, node: NodeId, _: Boot) -> CommitService {
        options.service.service(node, options.coordinator)
    }

    fn draw(_: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options {
        let mut options = Options {
            presumption: match rng(0..=2) {
                0 => Presumption::Abort,
                1 => Presumption::Commit,
                _ => Presumption::Nothing,
            },
            read_only: rng(0..=3) > 0,
            one_phase: rng(0..=3) > 0,
            resend: Duration::from_millis(rng(10..=150)),
            vote_rounds: rng(3..=10) as u32,
            inquire: Duration::from_millis(rng(5..=300)),
            remembered_max: rng(0..=20) as usize,
            reclaim_step: rng(1..=8) as usize,
            ..Options::default()
        };
        options.service.policy = match rng(0..=2) {
            0 => LockPolicy::NoWait,
            1 => LockPolicy::WaitDie,
            _ => LockPolicy::WoundWait,
        };
        if rng(0..=3) == 0 {
            options.coordinator = None;
        }
        options.service.initial = rng(6..=40) as i64;
        options.service.checkpoint_every = rng(1..=30) as usize;
        options
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options> {
        let Options { coordinator, presumption, one_phase, .. } = Self::draw(members, rng);
        Some(Options { coordinator, presumption, one_phase, ..Options::default() })
    }

    /// Every node is needed. Participants stay in doubt if their coordinator never recovers, and a
    /// coordinator waits forever for the acknowledgement of a participant that never recovers.
    fn needed(_: &Options, members: &Members) -> usize {
        members.count()
    }

    fn dependencies(options: &Options, members: &Members, node: NodeId) -> Vec<Dependency> {
        vec![Dependency::of_commit(options.coordinator, members, node)]
    }

    /// A round of votes takes a round trip and two disk writes.
    fn timeouts(options: &Options) -> Option<Timeouts> {
        let defaults = Options::default();
        let timeouts_of =
            |options: &Options| (options.resend, options.inquire, options.vote_rounds);
        let timeouts = Timeouts::fixed("resend", options.resend, options.resend / 2);
        Some(timeouts.stretched_when(timeouts_of(options) == timeouts_of(&defaults)))
    }

    fn on_peer_alive(&mut self, now: Time, peer: NodeId) {
        self.on_participant_alive(now, peer);
    }

    fn checkpoint(&self) -> Option<(Lsn, usize)> {
        let redo_bytes = self.participant.redo.log_bytes();
        match &self.participant.checkpoint {
            Some((state, record)) => Some((record.lsn()?, state.len() + redo_bytes)),
            None => Some((Lsn::ZERO, redo_bytes)),
        }
    }

    fn begin_checkpoint(&mut self, request: &Request, bytes_min: usize) -> Option<[Bytes; 2]> {
        let Request::Checkpoint { state } = request else {
            return None;
        };
        (state.len() > bytes_min && self.accept_checkpoint(state.clone()))
            .then(|| [record::checkpoint_head(state.len()), state.clone()])
    }

    fn end_checkpoint(&mut self, effects: &mut Effects<Self>) -> Bytes {
        self.log_checkpoint(effects);
        record::checkpoint_tail(self.participant.open_commits())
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
        let unconfirmed_since = self.coordinator.unconfirmed_since();
        let unresolved = self.participant.unresolved();
        Some(unresolved.with_unconfirmed(unconfirmed_since))
    }

    fn leader(&self) -> Option<NodeId> {
        self.config.options().coordinator
    }
}

impl CommitAlgorithm for TwoPhase {
    fn coordinated_by_all(options: Options) -> Options {
        Options { coordinator: None, ..options }
    }
}
