//! Multi-Paxos's implementation of `Algorithm`, by which test harnesses configure, run and inspect it.

use crate::{
    config::{Config, Options},
    extensions::group,
    harness::invariant::MultiPaxosInvariants,
    message::Message,
    node::{MultiPaxos, Role},
    record::Record,
};
use alloc::{
    boxed::Box,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Ballot, Boot, Contract, DiskId, Epoch, Index, Lsn, Members, NodeId, RecoverError,
    Time, Timeouts,
    admission::{OwnDisk, Roster},
    contract::replicated_log::{Event, Handover, History, Member, Membership, Request},
    log::{Eviction, Run},
    options::apply_in_scenario,
    service::{
        Churn, DiskUse,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
};
use core::{ops::RangeInclusive, time::Duration};

impl Options {
    /// Scales all election timing by `min_timeout`; the defaults correspond to 150 ms. A leader is
    /// presumed dead after two thirds of `min_timeout`, and a node campaigns at most `min_timeout` later.
    #[must_use]
    pub fn with_election_timeout(self, min_timeout: Duration) -> Self {
        Self { heartbeat: min_timeout / 3, campaign: min_timeout * 2 / 15..=min_timeout, ..self }
    }

    /// Sets one option by name, in the syntax of a scenario's first step: `alpha=4`,
    /// `elections=off`.
    /// Accepts every [named option](consensus_core::options).
    ///
    /// # Errors
    /// A message for the user if the name is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let parse_number = || value.parse().map_err(|_| format!("`{value}` is not a number"));
        match (name, value) {
            ("elections", "on" | "off") => self.elections = value == "on",
            ("elections", _) => return Err(format!("`{name}` is on or off, not `{value}`")),
            ("learners", _) => self.learners = parse_number()?,
            _ => apply_in_scenario::<MultiPaxos>(
                self,
                (name, value),
                "elections=on|off, learners=N",
            )?,
        }
        Ok(())
    }
}

impl Algorithm for MultiPaxos {
    const NAME: &'static str = "multipaxos";
    const CONTRACT: Contract = Contract::ReplicatedLog;
    const HAS_ROSTERS: bool = true;

    type Options = Options;
    type Service = LogService<KeyValue>;
    type Invariants = MultiPaxosInvariants;

    fn never_busy(mut config: Config) -> Config {
        config.options.unchosen_bytes_max = usize::MAX;
        config
    }

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        let learner_count = options.learners.min(members.count() - 1);
        let mut all_members = members.iter().map(|node| Member {
            node,
            disk: DiskId::default(),
            context: Bytes::new(),
        });
        let membership = Membership {
            voters: all_members.by_ref().take(members.count() - learner_count).collect(),
            outgoing: Vec::new(),
            learners: all_members.collect(),
        };
        Config::joining(node, membership, options.clone()).map_err(|error| error.to_string())
    }

    fn ignored_options(options: &Options, is_nested: bool) -> Vec<String> {
        let no_limit_values = [Options::default().unchosen_bytes_max, usize::MAX];
        let has_limit = !no_limit_values.contains(&options.unchosen_bytes_max);
        let fields = [
            ("unchosen_bytes_max", has_limit),
            ("snapshot_bytes", options.snapshot_bytes > 0),
            ("unrest", options.unrest.every > 0),
        ];
        let ignored_fields = fields.iter().filter(|(_, is_set)| is_nested && *is_set);
        ignored_fields.map(|(name, _)| String::from(*name)).collect()
    }

    fn named_options() -> Vec<consensus_core::options::NamedOption<Options>> {
        crate::harness::named_options::all()
    }

    fn service(options: &Options, _: &Members, node: NodeId, _: Boot) -> Self::Service {
        let limits = Limits {
            snapshot_bytes: options.snapshot_bytes,
            unrest: options.unrest,
            ..Limits::default()
        };
        LogService::new(node, KeyValue::default(), limits)
    }

    fn is_led_from_outside(options: &Options) -> bool {
        !options.elections
    }

    fn cluster_settings(options: &Options) -> Vec<(&'static str, String)> {
        let describe_size =
            |size: Option<usize>| size.map_or("majority".into(), |size| size.to_string());
        let mut settings = alloc::vec![
            ("phase1", describe_size(options.phase1)),
            ("phase2", describe_size(options.phase2)),
            ("alpha", options.alpha.to_string()),
        ];
        match options.lease {
            None => settings.push(("lease", "off".into())),
            // Grants no lease and uses none, so it is safe beside nodes with any lease.
            Some(Duration::ZERO) => {}
            Some(lease) => settings.push(("lease", alloc::format!("{lease:?}"))),
        }
        settings
    }

    /// Reserves half of a message for framing, which can be as large as short commands.
    fn within(options: Options, message_bytes: usize) -> Options {
        Options { append_bytes_max: options.append_bytes_max.min(message_bytes / 2), ..options }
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
        options.heartbeat = Duration::from_millis(rng(20..=100));
        let min_campaign_delay = Duration::from_millis(rng(0..=50));
        options.campaign =
            min_campaign_delay..=min_campaign_delay + Duration::from_millis(rng(20..=200));
        options.parallel_write = rng(0..=3) > 0;
        if rng(0..=1) == 0 {
            options.append_bytes_max = usize::try_from(rng(1..=300)).unwrap_or(300);
        }
        if rng(0..=1) == 0 {
            options.inflight_accepts_max = usize::try_from(rng(1..=4)).unwrap_or(4);
        }
        if rng(0..=2) > 0 {
            options.snapshot_bytes = usize::try_from(rng(30..=2_000)).unwrap_or(30);
        }
        options.keep_bytes = match rng(0..=1) {
            0 => 0,
            _ => usize::try_from(rng(0..=2_000)).unwrap_or(0),
        };
        if rng(0..=1) == 0 {
            options.unrest.every = rng(3..=60);
            options.unrest.voters = rng(0..=2) > 0;
        }
        if options.unrest.voters && options.phase1.is_none() {
            options.learners = usize::try_from(rng(0..=member_count / 2)).unwrap_or(0);
        }
        // Thousands of no-ops are slow to simulate and test little.
        if rng(0..=9) > 0 {
            options.alpha = rng(2..=40);
        }
        if rng(0..=2) == 0 {
            // At least two rounds, so that even the slowest clock renews the lease in time.
            options.lease = Some(options.heartbeat * rng(2..=20) as u32);
        }
        options
    }

    fn draw_for_node(
        cluster_options: &Options,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Options {
        let mut options = Options {
            unrest: Churn::default(),
            learners: 0,
            // Each membership change costs α no-ops.
            alpha: 2 + cluster_options.alpha % 30,
            ..cluster_options.clone()
        };
        if rng(0..=1) == 0 {
            return options;
        }
        let min_campaign_delay = Duration::from_millis(rng(0..=50));
        options.campaign =
            min_campaign_delay..=min_campaign_delay + Duration::from_millis(rng(20..=200));
        options.parallel_write = rng(0..=3) > 0;
        options.append_bytes_max = rng(1..=600) as usize;
        options.keep_bytes = rng(0..=1) as usize * rng(0..=2_000) as usize;
        options.snapshot_bytes = rng(0..=1) as usize * rng(30..=2_000) as usize;
        options
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options> {
        let Options { phase1, phase2, parallel_write, .. } = Self::draw(members, rng);
        Some(Options { phase1, phase2, parallel_write, ..Options::default() })
    }

    fn needed(options: &Options, members: &Members) -> usize {
        if options.unrest.voters || options.learners > 0 {
            // Any node may be needed.
            return members.count();
        }
        let quorums = group::quorums(members.clone(), options);
        quorums.phase1_size().max(quorums.phase2_size())
    }

    /// A peer must respond within two rounds, and its response waits for disk writes at both ends.
    /// A round therefore lasts at least one and a half round trips, which leaves time for those
    /// writes.
    ///
    /// Leases are never scaled, neither at the acceptor nor at the leader.
    fn timeouts(options: &Options) -> Option<Timeouts> {
        let (defaults, heartbeat) = (Options::default(), options.heartbeat);
        let timeouts = Timeouts::fixed("heartbeat", heartbeat, heartbeat * 2 / 3);
        let are_defaults = heartbeat == defaults.heartbeat && options.campaign == defaults.campaign;
        Some(timeouts.stretched_when(are_defaults).behind_disks())
    }

    fn on_peer_alive(&mut self, _: Time, peer: NodeId) {
        self.heartbeats.note_contact(peer);
        self.heartbeats.candidate.on_link_busy(peer);
        self.heartbeats.heard_from_leader |= self.leader_ballot.node == peer;
    }

    fn is_awake(&self) -> bool {
        !self.is_resting()
    }

    fn has_batch_in_flight(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.persisted_index.max(self.chosen_index) < leader.last_proposed)
    }

    fn proposed_bytes(request: &Request) -> Option<usize> {
        request.proposed_bytes()
    }

    fn can_wait(event: &Event) -> bool {
        event.can_wait()
    }

    fn supersedes(newer_message: &Self::Message, delayed_message: &Self::Message) -> bool {
        newer_message.repeats_decision(delayed_message)
    }

    fn entries(record: &Record) -> Option<&Run> {
        match record {
            Record::Accepted { run, .. } | Record::Learned { run } | Record::Kept { run, .. } => {
                Some(run)
            }
            Record::Promised { .. } | Record::Chosen { .. } | Record::Snapshot { .. } => None,
        }
    }

    fn recover_within(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
        log_memory_max: usize,
    ) -> Result<Self, RecoverError> {
        let mut recovery = crate::recovery::Recovery::new(config, boot, log_memory_max);
        for (lsn, record) in records {
            recovery.replay(lsn, record)?;
        }
        Ok(recovery.finish())
    }

    #[inline]
    fn eviction(&mut self) -> Option<&mut Eviction> {
        Some(self.slots.eviction())
    }

    fn membership(&self) -> Option<Index> {
        Some(self.memberships.newest().0).filter(|index| *index > Index::ZERO)
    }

    fn set_own_disk(&mut self, disk: OwnDisk) {
        *self.own_disk = Some(disk);
        self.update_admission();
    }

    fn rosters(&self) -> Vec<Roster> {
        vec![self.roster()]
    }

    fn handover(&self) -> Handover {
        self.handover_status()
    }

    #[inline]
    fn rosters_version(&self) -> u64 {
        *self.roster_version
    }

    fn snapshot(&self) -> Option<consensus_core::contract::replicated_log::SnapshotId> {
        self.snapshot.as_ref().map(|manifest| manifest.id)
    }

    /// A full acceptor must not hold up a new leader, which proposes the unchosen slots again. The
    /// records of their earlier values can be released afterwards.
    fn disk_use(&self, message: &Message) -> DiskUse {
        let fills_slots = |run: &Run| {
            let first = run.first().max(self.chosen_index.next());
            self.slots.filled_through(first, run.last()) < run.last()
        };
        match message {
            Message::Accept { ballot, run, .. } if *ballot >= self.promised && fills_slots(run) => {
                DiskUse::Permanent
            }
            Message::Learn { runs, .. } if runs.iter().any(fills_slots) => DiskUse::Permanent,
            _ => DiskUse::Negligible,
        }
    }

    fn reclaim_limit(&self) -> Option<Lsn> {
        self.wal_marks.first_lsn_beyond(self.slots.base())
    }

    fn view(&self) -> Option<consensus_core::contract::replicated_log::LogView> {
        Some(consensus_core::Protocol::status(self).view(self))
    }

    /// Ends before the first empty slot: no replica has applied a later slot without that one.
    fn history(&self) -> Option<History> {
        let mut history = History::of_slots(self.snapshot.as_deref().cloned());
        for accepted in self.slots.runs() {
            if accepted.run.last() <= history.last() {
                continue;
            }
            if accepted.run.is_evicted() {
                return None;
            }
            if !history.follow_with_accepted(&accepted.run, accepted.ballot.into()) {
                break;
            }
        }
        history.epoch = history.epoch.max(history.accepted).max(self.promised.into());
        history.committed = self.chosen_index;
        Some(history)
    }

    /// The entries count as chosen, because every initial member has them. The promise rules out
    /// proposals under older ballots.
    fn founded_on(history: &History) -> Option<Vec<Record>> {
        let ballot = history.epoch.ballot();
        let mut records = vec![Record::Promised { ballot }];
        let manifest = history.snapshot.clone().map(Box::new);
        records.extend(manifest.map(|manifest| Record::Snapshot { manifest }));
        let runs = history.runs.iter().cloned();
        records.extend(runs.map(|run| Record::Learned { run }));
        Some(records)
    }

    /// Converts a Raft term, which has no node ID, into a ballot, which needs one.
    fn own_epoch(epoch: Epoch) -> Epoch {
        let ballot = epoch.ballot();
        if ballot.node.0 > 0 {
            return epoch;
        }
        Ballot::first(NodeId(1), Boot(1)).above(ballot).unwrap_or(ballot).into()
    }

    fn warning(&self) -> Option<String> {
        self.settings_mismatch_warning()
    }

    fn leader(&self) -> Option<NodeId> {
        self.known_leader()
    }
}
