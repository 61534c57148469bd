//! `Algorithm` for Paxos: lets the simulator, the benchmarks and real nodes run it.

use crate::{
    Backoff, Ballots, Config, GiveUp, Message, Options, Paxos, PaxosInvariants,
    flow::backoff::Policy,
};
use alloc::{
    string::{String, ToString},
    vec,
    vec::Vec,
};
use consensus_core::{
    Algorithm, Boot, Contract, Dependency, Members, NodeId, Timeouts,
    contract::register::Request,
    service::{DiskUse, register::RegisterService},
};
use core::{ops::RangeInclusive, time::Duration};

impl Algorithm for Paxos {
    const NAME: &'static str = "paxos";
    const CONTRACT: Contract = Contract::Register;

    type Options = Options;
    type Service = RegisterService;
    type Invariants = PaxosInvariants;

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        Config::new(node, members.clone(), options.clone()).map_err(|error| error.to_string())
    }

    fn cluster_settings(options: &Options) -> Vec<(&'static str, String)> {
        let format_size =
            |size: Option<usize>| size.map_or("majority".into(), |size| size.to_string());
        vec![("phase1", format_size(options.phase1)), ("phase2", format_size(options.phase2))]
    }

    fn named_options() -> Vec<consensus_core::options::NamedOption<Options>> {
        crate::harness::named_options::all()
    }

    fn service(options: &Options, _: &Members, node: NodeId, _: Boot) -> RegisterService {
        RegisterService::new(node, options.service)
    }

    #[inline]
    fn prefetch_messages<'a>(&'a self, messages: impl Iterator<Item = &'a Message>) {
        self.slots.prefetch(messages.filter_map(|message| match message {
            Message::Prepare { instance, .. }
            | Message::Promise { instance, .. }
            | Message::Accept { instance, .. }
            | Message::Accepted { instance, .. }
            | Message::Chosen { instance, .. } => Some(&instance.key),
            Message::Query { key, .. } => Some(key),
            Message::Reject { .. } | Message::Superseded { .. } | Message::Report { .. } => None,
        }));
    }

    fn prefetch_requests(&self, requests: &[Request]) {
        self.slots.prefetch(requests.iter().filter_map(|request| match request {
            Request::Propose { instance, .. } => Some(&instance.key),
            Request::Read { key, .. } => Some(key),
            Request::Cancel { .. } | Request::Forget { .. } => None,
        }));
    }

    fn draw(members: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options {
        let member_count = members.count() as u64;
        let mut options = Options::default();
        if rng(0..=2) == 0 {
            let phase2_size = rng(1..=member_count);
            options.phase2 = usize::try_from(phase2_size).ok();
            options.phase1 =
                usize::try_from(rng(member_count - phase2_size + 1..=member_count)).ok();
        }
        options.thrifty = rng(0..=3) == 0;
        options.backoff = match rng(0..=5) {
            0 => Backoff::Uniform { low: Duration::ZERO, high: Duration::from_millis(rng(5..=60)) },
            1 | 2 => Backoff::TURNS,
            3 | 4 => Backoff::STICKY,
            _ => Backoff::Exponential {
                base: Duration::from_micros(rng(100..=4_000)),
                cap: Duration::from_millis(rng(20..=200)),
            },
        };
        if rng(0..=3) == 0 {
            options.ballots = Ballots::Increment;
        }
        if rng(0..=2) == 0 {
            options.give_up = GiveUp::FirstReject;
        }
        options.resend = Duration::from_millis(rng(5..=150));
        options.repair = Duration::from_millis(rng(0..=20));
        options.reclaim_step = usize::try_from(rng(1..=8)).unwrap_or(1);
        options.service.history = usize::try_from(rng(0..=4)).unwrap_or(1);
        if rng(0..=3) == 0 {
            options.service.cached_keys_max = 1;
        }
        options
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options> {
        let Options { phase1, phase2, thrifty, backoff, .. } = Self::draw(members, rng);
        Some(Options { phase1, phase2, thrifty, backoff, ..Options::default() })
    }

    fn needed(options: &Options, members: &Members) -> usize {
        let majority = consensus_core::majority(members.count());
        let quorum_size = |configured_size: Option<usize>| configured_size.unwrap_or(majority);
        quorum_size(options.phase1).max(quorum_size(options.phase2))
    }

    fn dependencies(options: &Options, members: &Members, _: NodeId) -> Vec<Dependency> {
        // A repeated write skips phase 1.
        let quorum_size = if Policy::from(options.backoff).is_sticky() {
            options.phase2.unwrap_or(consensus_core::majority(members.count()))
        } else {
            Self::needed(options, members)
        };
        vec![Dependency::new("a quorum", members.iter(), quorum_size)]
    }

    fn read_dependencies(options: &Options, members: &Members, _: NodeId) -> Vec<Dependency> {
        let quorum_size = options.phase1.unwrap_or(consensus_core::majority(members.count()));
        vec![Dependency::new("a phase 1 quorum", members.iter(), quorum_size)]
    }

    /// Paxos works with any round-trip time, because a timeout that is too short only causes
    /// retransmissions. However, proposers livelock if their backoff is shorter than a round, and a
    /// reader preempts a proposer if it waits less than the proposer's last round trip. The
    /// defaults suit a round trip of up to a fifth of [`Options::resend`].
    fn timeouts(options: &Options) -> Option<Timeouts> {
        let resend_timeout = options.resend;
        Some(match options.has_default_waits() {
            true => {
                Timeouts::fixed("resend", resend_timeout, resend_timeout / 5).stretched_when(true)
            }
            false => Timeouts::fixed("resend", resend_timeout, resend_timeout),
        })
    }

    fn disk_use(&self, message: &Message) -> DiskUse {
        let accepted_bytes = |key| {
            let (_, acceptance) = self.slots.get(key)?.register.accepted.as_ref()?;
            Some(acceptance.value.len())
        };
        let may_shrink = match message {
            Message::Prepare { instance, .. } => accepted_bytes(&instance.key).is_some(),
            Message::Accept { instance, value, .. } => {
                accepted_bytes(&instance.key) >= Some(value.len())
            }
            _ => return DiskUse::Negligible,
        };
        if may_shrink { DiskUse::Temporary } else { DiskUse::Permanent }
    }

    fn leader(&self) -> Option<NodeId> {
        None
    }
}
