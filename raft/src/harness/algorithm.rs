//! Raft's implementation of `Algorithm`, by which test harnesses configure, run and inspect it.

use crate::{
    config::Config,
    harness::invariant::RaftInvariants,
    node::{Raft, Role, Timer},
    record::Record,
};
use alloc::{boxed::Box, string::String, string::ToString, vec, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Contract, DiskId, Epoch, Index, Lsn, Members, NodeId, Protocol, RecoverError,
    Time, Timeouts,
    admission::{OwnDisk, Roster},
    contract::replicated_log::{Event, History, LogView, Member, Membership, Request, SnapshotId},
    log::{Eviction, Run},
    majority,
    options::apply_in_scenario,
    service::{
        Churn,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
};
use core::{ops::RangeInclusive, time::Duration};

/// The options of a Raft cluster. The defaults are meant for production.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a follower waits for its leader before it campaigns, drawn from this range. With
    /// leases, it must be the same on every node. Default: 150–300 ms.
    pub election_timeout: RangeInclusive<Duration>,
    /// The interval between a leader's heartbeats. Default: 50 ms.
    #[doc(alias = "heartbeat_interval")]
    pub heartbeat: Duration,
    /// Whether a node asks for pre-votes before it campaigns, so that it does not depose the leader
    /// when it returns from a partition. Default: on.
    pub pre_vote: bool,
    /// Whether a leader steps down when it has not heard from a quorum for an election timeout.
    /// Default: on.
    pub check_quorum: bool,
    /// Lets the leader serve reads alone for this percentage of the minimum election timeout.
    /// [`Config::lease_percent`] lists the conditions. Default: `None`, so a quorum confirms each
    /// read.
    pub lease_percent: Option<u8>,
    /// Whether a leader sends entries while it writes them to its own disk. Default: on.
    pub parallel_write: bool,
    /// Maximum payload bytes of one append. A larger entry is sent alone. Default: 1 MiB.
    pub append_bytes_max: usize,
    /// Maximum number of unacknowledged appends per follower; at least 1. Default: 256.
    pub inflight_appends_max: usize,
    /// Payload bytes of entries that stay in the log although a snapshot covers them, so that a
    /// slightly lagging follower needs no snapshot. Default: 64 MiB.
    pub keep_bytes: usize,
    /// Whether followers serve linearizable reads, after asking the leader for its commit index.
    /// Default: off, which redirects clients to the leader.
    pub reads_anywhere: bool,
    /// The service takes a snapshot after it has applied this many bytes of commands. Default: 0,
    /// which leaves the interval to the node's own settings.
    pub snapshot_bytes: usize,
    /// For simulations: leadership transfers and membership changes that the service requests on
    /// its own. Default: none.
    pub unrest: Churn,
    /// A planted bug, for the tests that must find it. Feature `faults`. Default: `None`.
    #[cfg(feature = "faults")]
    pub fault: Option<crate::PlantedBug>,
}

impl Default for Options {
    fn default() -> Self {
        let config = Config::new(NodeId(1), Membership::default());
        Self {
            election_timeout: config.election_timeout,
            heartbeat: config.heartbeat,
            pre_vote: config.pre_vote,
            check_quorum: config.check_quorum,
            lease_percent: config.lease_percent,
            parallel_write: config.parallel_write,
            append_bytes_max: config.append_bytes_max,
            inflight_appends_max: config.inflight_appends_max,
            keep_bytes: config.keep_bytes,
            reads_anywhere: false,
            snapshot_bytes: 0,
            unrest: Churn::default(),
            #[cfg(feature = "faults")]
            fault: None,
        }
    }
}

impl Options {
    /// Sets the election timeout to `min_timeout..=2 * min_timeout` and the heartbeat to a third of
    /// `min_timeout`: the proportions of the defaults.
    #[must_use]
    pub fn with_election_timeout(self, min_timeout: Duration) -> Self {
        Self { election_timeout: min_timeout..=min_timeout * 2, heartbeat: min_timeout / 3, ..self }
    }

    /// Sets one option by name, in the syntax of a scenario's first step: `pre_vote=off`,
    /// `keep_bytes=0`, `lease_percent=50`.
    /// Accepts every [named option](consensus_core::options).
    ///
    /// # Errors
    /// A message for the user if the name is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match (name, value) {
            ("reads_anywhere", "on" | "off") => self.reads_anywhere = value == "on",
            ("reads_anywhere", _) => {
                return Err(alloc::format!("`{name}` is on or off, not `{value}`"));
            }
            _ => apply_in_scenario::<Raft>(self, (name, value), "reads_anywhere=off|on")?,
        }
        Ok(())
    }
}

impl Algorithm for Raft {
    const NAME: &'static str = "raft";
    const CONTRACT: Contract = Contract::ReplicatedLog;
    const HAS_ROSTERS: bool = true;

    type Options = Options;
    type Service = LogService<KeyValue>;
    type Invariants = RaftInvariants;

    fn never_busy(config: Config) -> Config {
        Config { uncommitted_bytes_max: usize::MAX, ..config }
    }

    fn config(options: &Options, members: &Members, node: NodeId) -> Result<Config, String> {
        let voters: Vec<Member> = members
            .iter()
            .map(|node| Member { node, disk: DiskId::default(), context: Bytes::new() })
            .collect();
        let membership = Membership { voters, ..Membership::default() };
        let config = Config {
            election_timeout: options.election_timeout.clone(),
            heartbeat: options.heartbeat,
            pre_vote: options.pre_vote,
            check_quorum: options.check_quorum,
            lease_percent: options.lease_percent,
            parallel_write: options.parallel_write,
            append_bytes_max: options.append_bytes_max,
            inflight_appends_max: options.inflight_appends_max,
            keep_bytes: options.keep_bytes,
            #[cfg(feature = "faults")]
            fault: options.fault,
            ..Config::new(node, membership)
        };
        config.validate().map_err(|error| error.to_string())?;
        Ok(config)
    }

    fn ignored_options(options: &Options, is_nested: bool) -> Vec<String> {
        let fields = [
            ("reads_anywhere", options.reads_anywhere),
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
            reads_anywhere: options.reads_anywhere,
            snapshot_bytes: options.snapshot_bytes,
            unrest: options.unrest,
            ..Limits::default()
        };
        LogService::new(node, KeyValue::default(), limits)
    }

    fn cluster_settings(options: &Options) -> Vec<(&'static str, String)> {
        // A leader's lease relies on every voter ignoring candidates for the leader's shortest
        // election timeout. The percentage is only the leader's own margin, and may differ.
        let timeout = alloc::format!("{:?}", options.election_timeout.start());
        match options.lease_percent {
            None => vec![("leases", "off".into())],
            // Honours leases and uses none, so it is safe beside nodes without leases, and beside
            // a leader whose timeout is not longer than its own.
            Some(0) => vec![("election_timeout_at_most", timeout)],
            Some(_) => vec![("leases", "on".into()), ("election_timeout", timeout)],
        }
    }

    /// Reserves half of a message for framing, which can be as large as short commands.
    fn within(options: Options, message_bytes: usize) -> Options {
        Options { append_bytes_max: options.append_bytes_max.min(message_bytes / 2), ..options }
    }

    fn draw(_: &Members, rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Options {
        let min_timeout = Duration::from_millis(rng(50..=300));
        let timeout_spread = Duration::from_millis(rng(20..=300));
        Options {
            election_timeout: min_timeout..=min_timeout + timeout_spread,
            heartbeat: min_timeout / rng(2..=5) as u32,
            pre_vote: rng(0..=3) > 0,
            // Without it, a leader that receives no responses never steps down. That case has its
            // own test.
            check_quorum: true,
            lease_percent: (rng(0..=2) == 0).then(|| rng(20..=80) as u8),
            parallel_write: rng(0..=3) > 0,
            append_bytes_max: if rng(0..=1) == 0 { 1 << 20 } else { rng(1..=300) as usize },
            inflight_appends_max: if rng(0..=1) == 0 { 256 } else { rng(1..=4) as usize },
            keep_bytes: if rng(0..=1) == 0 { 0 } else { rng(0..=2_000) as usize },
            snapshot_bytes: if rng(0..=2) == 0 { 0 } else { rng(30..=1_000) as usize },
            unrest: Churn { every: if rng(0..=1) == 0 { 0 } else { rng(5..=40) }, voters: false },
            reads_anywhere: rng(0..=1) == 0,
            #[cfg(feature = "faults")]
            fault: None,
        }
    }

    fn draw_for_node(
        cluster_options: &Options,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Options {
        let mut options = Options { unrest: Churn::default(), ..cluster_options.clone() };
        if rng(0..=1) == 0 {
            return options;
        }
        options.pre_vote = rng(0..=3) > 0;
        options.parallel_write = rng(0..=3) > 0;
        options.reads_anywhere = rng(0..=1) == 0;
        options.append_bytes_max = rng(1..=600) as usize;
        options.keep_bytes = rng(0..=1) as usize * rng(0..=2_000) as usize;
        options.snapshot_bytes = rng(0..=1) as usize * rng(30..=1_000) as usize;
        // A lease relies on the same shortest election timeout at all nodes.
        if options.lease_percent.is_none() {
            let extra_timeout = Duration::from_millis(rng(0..=100));
            let (min_timeout, max_timeout) = options.election_timeout.into_inner();
            options.election_timeout = min_timeout + extra_timeout..=max_timeout + extra_timeout;
        }
        options
    }

    fn draw_for_progress(
        members: &Members,
        rng: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Option<Options> {
        let Options { lease_percent, parallel_write, reads_anywhere, .. } =
            Self::draw(members, rng);
        Some(Options { lease_percent, parallel_write, reads_anywhere, ..Options::default() })
    }

    fn needed(options: &Options, members: &Members) -> usize {
        if options.unrest.voters {
            // Any node may be needed.
            return members.count();
        }
        majority(members.count())
    }

    /// Pre-vote and vote take two round trips, and a new leader must hear from a quorum before its
    /// first quorum check. The minimum election timeout is therefore at least three round trips.
    ///
    /// A lease is a fraction of the unscaled election timeout, on the leader's clock. Scaling only
    /// lengthens a follower's timeout, so it never elects another leader before the lease expires.
    fn timeouts(options: &Options) -> Option<Timeouts> {
        let defaults = Options::default();
        let min_timeout = *options.election_timeout.start();
        let timeouts = Timeouts::fixed("election_timeout", min_timeout, min_timeout / 3);
        Some(timeouts.stretched_when(
            options.election_timeout == defaults.election_timeout
                && options.heartbeat == defaults.heartbeat,
        ))
    }

    /// Heartbeats are not scaled, because followers with faster links than the leader's have
    /// shorter timeouts.
    fn is_stretched(timer: Timer) -> bool {
        timer != Timer::Heartbeat
    }

    fn on_peer_alive(&mut self, _: Time, peer: NodeId) {
        self.note_contact(peer);
    }

    fn is_awake(&self) -> bool {
        !self.is_resting()
    }

    fn has_batch_in_flight(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.persisted_index.max(self.commit) < self.log.last())
    }

    fn proposed_bytes(request: &Request) -> Option<usize> {
        request.proposed_bytes()
    }

    fn can_wait(event: &Event) -> bool {
        event.can_wait()
    }

    fn supersedes(newer: &Self::Message, delayed: &Self::Message) -> bool {
        newer.repeats_commit(delayed)
    }

    fn entries(record: &Record) -> Option<&Run> {
        match record {
            Record::Append { run: entries } => Some(entries),
            Record::HardState { .. } | Record::Commit { .. } | Record::Snapshot { .. } => None,
        }
    }

    fn recover_within(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
        log_memory_bytes: usize,
    ) -> Result<Self, RecoverError> {
        let mut recovery = crate::recovery::Recovery::new(config, boot, log_memory_bytes);
        for (lsn, record) in records {
            recovery.replay(lsn, record)?;
        }
        recovery.finish()
    }

    #[inline]
    fn eviction(&mut self) -> Option<&mut Eviction> {
        Some(self.log.eviction())
    }

    fn membership(&self) -> Option<Index> {
        Some(self.members.newest().0).filter(|index| *index > Index::ZERO)
    }

    fn set_own_disk(&mut self, disk: OwnDisk) {
        *self.own_disk = Some(disk);
        self.members.mark_changed();
    }

    fn rosters(&self) -> Vec<Roster> {
        vec![self.roster()]
    }

    #[inline]
    fn rosters_version(&self) -> u64 {
        self.roster_version()
    }

    fn snapshot(&self) -> Option<SnapshotId> {
        self.members.snapshot().map(|manifest| manifest.id)
    }

    fn reclaim_limit(&self) -> Option<Lsn> {
        self.wal_positions.oldest_entry_lsn()
    }

    fn needs_disk(&self) -> bool {
        self.may_commit_after_local_sync()
    }

    fn warning(&self) -> Option<String> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let follower = leader.progress.iter().find(|progress| progress.has_lost_entries)?;
        Some(alloc::format!(
            "node {} has lost entries that it had acknowledged, so it runs on an old copy of its \
             disk or the disk ignores syncs. It is sent them again, but may have lost votes too: \
             remove it, and readmit it with a new disk",
            follower.peer
        ))
    }

    fn view(&self) -> Option<LogView> {
        Some(self.status().into())
    }

    fn history(&self) -> Option<History> {
        let snapshot = self.members.snapshot().cloned();
        let mut history = snapshot.map_or_else(History::default, History::of_snapshot);
        for entries in self.log.runs() {
            if entries.is_evicted() {
                return None;
            }
            history.follow_with(entries);
        }
        history.accepted = self.log.last_epoch();
        history.epoch = Epoch::of_term(self.term);
        history.committed = self.commit;
        Some(history)
    }

    /// The entries count as committed, because every initial member has them and none has voted
    /// yet.
    fn founded_on(history: &History) -> Option<Vec<Record>> {
        let term = history.epoch.round();
        let mut records = vec![Record::HardState { term, vote: None }];
        let manifest = history.snapshot.clone().map(Box::new);
        records.extend(manifest.map(|manifest| Record::Snapshot { manifest }));
        let runs = history.runs.iter().cloned();
        records.extend(runs.map(|entries| Record::Append { run: entries }));
        records.push(Record::Commit { index: history.last() });
        Some(records)
    }

    fn own_epoch(epoch: Epoch) -> Epoch {
        match Epoch::of_term(epoch.round()) {
            term if term < epoch => Epoch::of_term(epoch.round() + 1),
            term => term,
        }
    }

    fn leader(&self) -> Option<NodeId> {
        match self.role {
            Role::Leader(_) => Some(self.config.node),
            _ => self.leader,
        }
    }
}
