//! The trait `Algorithm`: what a protocol declares about itself so that simulator, benchmarks and
//! real nodes can run it.

use crate::{
    Boot, Dependency, Epoch, Index, Invariants, Lsn, Members, NodeId, Protocol, RecoverError,
    Timeouts,
    admission::{OwnDisk, Roster},
    contract::{
        atomic_commit::Unresolved,
        replicated_log::{History, LogView, SnapshotId},
    },
    fault::FaultKind,
    log::{Eviction, Run},
    majority,
    service::Service,
};
use alloc::{format, string::String, vec, vec::Vec};
use core::{fmt, ops::RangeInclusive, time::Duration};

/// What a protocol's applications agree on, which decides workload and checker.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Contract {
    /// [`contract::register`](crate::contract::register): key-value operations, linearizable.
    Register,
    /// [`contract::replicated_log`](crate::contract::replicated_log): key-value operations,
    /// linearizable.
    ReplicatedLog,
    /// [`contract::atomic_commit`](crate::contract::atomic_commit): transfers, atomic.
    AtomicCommit,
}

/// A protocol that harnesses can run by name.
pub trait Algorithm: Protocol<Config: Clone, Status: fmt::Debug> + fmt::Debug + Clone {
    /// Its name on the command line and in reports.
    const NAME: &'static str;
    /// The contract that it speaks.
    const CONTRACT: Contract;
    /// Properties that may fail under faults from [`outside`](Self::outside) its assumptions: harnesses
    /// report that as expected, and inside as a violation.
    const EXPECTED: &'static [&'static str] = &[];
    /// Whether its group can readmit a node that has lost its disk. That node is then [configured](Self::config) with the other
    /// founders as its members. Default: a replicated log can.
    const READMITS: bool = matches!(Self::CONTRACT, Contract::ReplicatedLog);
    /// Whether the protocol implements [`set_own_disk`](Self::set_own_disk) and
    /// [`rosters`](Self::rosters). Default: no; drivers then use the membership that the service
    /// reports.
    const HAS_ROSTERS: bool = false;

    /// Choices that hold for a whole cluster; the default is what production would use.
    type Options: Clone + fmt::Debug + Default;
    /// The application's side that harnesses run on it.
    type Service: Service<Self>;
    /// Its safety properties.
    type Invariants: Invariants<Self>;

    /// One node's configuration.
    ///
    /// # Errors
    /// A sentence for the operator when the options do not fit the members.
    fn config(
        options: &Self::Options,
        members: &Members,
        node: NodeId,
    ) -> Result<Self::Config, String>;

    /// The configuration of a replica whose proposals are never refused as busy, for an application that cannot repeat
    /// them.
    #[must_use]
    fn never_busy(config: Self::Config) -> Self::Config {
        config
    }

    /// One run's application side.
    fn service(
        options: &Self::Options,
        members: &Members,
        node: NodeId,
        boot: Boot,
    ) -> Self::Service;

    /// Options for one simulator seed: rare paths made common (tiny batches, thrifty quorums, needless
    /// back-off). `chance` draws uniformly from a range.
    fn draw(members: &Members, chance: &mut dyn FnMut(RangeInclusive<u64>) -> u64)
    -> Self::Options;

    /// The options of one node in a simulation with an operator. They differ from `cluster` in
    /// settings that need not be equal on all nodes, and leave membership changes to the operator.
    /// Default: the options of the cluster.
    fn draw_for_node(
        cluster: &Self::Options,
        chance: &mut dyn FnMut(RangeInclusive<u64>) -> u64,
    ) -> Self::Options {
        let _ = chance;
        cluster.clone()
    }

    /// How many members must work, and reach each other, for everything to complete: harnesses keep
    /// lasting faults away from that many. A majority unless the options say otherwise.
    ///
    /// For [`Contract::AtomicCommit`] the simulator takes all members, unless it is given another workload: its
    /// transfers concern every node.
    fn needed(options: &Self::Options, members: &Members) -> usize {
        let _ = options;
        majority(members.count())
    }

    /// Faults that break what it assumes under these options. They are not drawn unless they are asked
    /// for by name.
    fn outside(options: &Self::Options) -> &'static [FaultKind] {
        let _ = options;
        &[]
    }

    /// The snapshot on which this node's log rests, as its newest record of one says: what drivers must
    /// not delete. None when the log begins at its beginning.
    fn snapshot(&self) -> Option<SnapshotId> {
        None
    }

    /// The LSN and size of the newest record that holds the application's whole state. Reclaiming
    /// the records before it is cheap, whereas later ones would have to be rewritten. None, the
    /// default, if there is no such record.
    fn checkpoint(&self) -> Option<(Lsn, usize)> {
        None
    }

    /// The entries of a replicated log that a record holds, for tools that look at a disk.
    fn entries(record: &Self::Record) -> Option<&Run> {
        let _ = record;
        None
    }

    /// Like [`recover`](Protocol::recover), but the replicated log keeps only about `log_memory`
    /// bytes of entries in memory, during recovery and afterwards. The driver must then serve the
    /// reads that [`eviction`](Self::eviction) asks for. Default: there is no limit.
    ///
    /// # Errors
    /// The same as [`recover`](Protocol::recover).
    fn recover_within(
        config: Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Self::Record)>,
        log_memory: usize,
    ) -> Result<Self, RecoverError> {
        let _ = log_memory;
        Self::recover(config, boot, records)
    }

    /// The memory limit of its replicated log, and the entries that it needs from the disk. None,
    /// the default, for a protocol that keeps its whole log in memory. Cheap.
    fn eviction(&mut self) -> Option<&mut Eviction> {
        None
    }

    /// The entry of its log that holds the current membership. None while the members are the founders,
    /// and where the contract knows no changes of members.
    fn membership(&self) -> Option<Index> {
        None
    }

    /// Tells the node on which disk it runs. From then on the node ignores membership entries that
    /// mean another disk: see [`admission`](crate::admission). A driver that readmits nodes calls
    /// this between [`recover`](Protocol::recover) and the first input.
    fn set_own_disk(&mut self, disk: OwnDisk) {
        let _ = disk;
    }

    /// The membership of each replicated log of this node, for [`admit`](crate::admission::admit).
    fn rosters(&self) -> Vec<Roster> {
        Vec::new()
    }

    /// A number that changes whenever [`rosters`](Self::rosters) changes in more than its committed
    /// indexes. Drivers read it after every batch, so it must be cheap.
    fn rosters_version(&self) -> u64 {
        0
    }

    /// Its log, as a new group may take it over when this one is lost. None where the contract keeps none,
    /// or if entries have been [evicted](Self::eviction).
    fn history(&self) -> Option<History> {
        None
    }

    /// The records of a node that founds a group with `history` in place of an empty log; all founders have to
    /// write the same. None where the contract keeps no log.
    fn founded_on(history: &History) -> Option<Vec<Self::Record>> {
        let _ = history;
        None
    }

    /// An epoch of any protocol as one of this protocol's, and not an older one: a group may be founded on
    /// another protocol's state.
    fn own_epoch(epoch: Epoch) -> Epoch {
        epoch
    }

    /// How long a fault from [`outside`](Self::outside) has to last to do harm under these options.
    /// Zero: any length will do. Simulations that are asked for such faults let them last longer.
    fn harmful_after(options: &Self::Options) -> Duration {
        let _ = options;
        Duration::ZERO
    }

    /// The longest round trip that its time-outs bear under these options. None, the default: the driver
    /// leaves them alone, because they do not depend on round trips, or because what they protect needs
    /// them to be equal at all nodes.
    ///
    /// Waits at two nodes may be stretched by different factors, each at least 1. Whatever counts on
    /// *another* node's wait, as a lease does, may count on the unstretched one alone.
    fn timeouts(options: &Self::Options) -> Option<Timeouts> {
        let _ = options;
        None
    }

    /// Whether the driver stretches this timer with the others. Default true; false for a period that
    /// other nodes rely on, such as a leader's heartbeat: that grows only while hundreds of a host's groups are
    /// [awake](Self::is_awake).
    fn is_stretched(timer: Self::Timer) -> bool {
        let _ = timer;
        true
    }

    /// Whether the next report of the disk may let this node go on, as a vote of its own that completes a quorum does. If
    /// not, a driver need not wake it for the report, and delivers that with the next input: only a node that is sure to get
    /// another one may say no. Messages and events that wait for the disk are the driver's concern. Default: yes. Cheap.
    fn needs_disk(&self) -> bool {
        true
    }

    /// Whether this node of a replicated log sends or awaits heartbeats or votes, rather than [resting](Protocol::may_rest). A host
    /// stretches default time-outs while hundreds of its groups do. Default: yes. Cheap.
    fn is_awake(&self) -> bool {
        true
    }

    /// What an operator sees of its log. None where there is none. Cheap; never waits for the disk.
    fn view(&self) -> Option<LogView> {
        None
    }

    /// The authority of the [leader](Self::leader) that it knows, by which clients tell a new one from an old one. Default: that of
    /// its [log](Self::view), or zero.
    fn leader_epoch(&self) -> Epoch {
        self.view().map_or(Epoch::ZERO, |log| log.epoch)
    }

    /// The node is being shut down, and has answered its calls. If it leads, and its contract has no request by which its service could
    /// have transferred that, it begins to do so with the next [`flush`](Protocol::flush). Returns whether it does: then the driver
    /// goes on until another node leads, or for a moment. Default: it does not.
    fn resign(&mut self) -> bool {
        false
    }

    /// What an operator sees of its transactions. None where there are none. Cheap; never waits for the disk.
    fn unresolved(&self) -> Option<Unresolved> {
        None
    }

    /// What an operator has to mend before this node can do its part, as a sentence that names the way out. Drivers write it to
    /// their log and show it with the status. None, the default: nothing that is known. Cheap.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Its status as text, for operators. Drivers make it several times a second, so a protocol that may have thousands of
    /// things to list names some, and says how many there are. Default: all of [`status`](Protocol::status).
    fn describe(&self) -> String {
        format!("{:?}", self.status())
    }

    /// Whether a node elects a leader with others, without which it cannot serve: then it is not ready for clients while it
    /// knows none. Where no node does, `net-quic` lets none [rest](crate::Protocol::may_rest) that is not on a host. Default:
    /// those of a replicated log do.
    #[must_use]
    fn elects_leader(config: &Self::Config) -> bool {
        let _ = config;
        Self::CONTRACT == Contract::ReplicatedLog
    }

    /// The peers that `node` has to reach to be ready for clients, apart from any leader that it
    /// [elects](Self::elects_leader). Default: [`needed`](Self::needed) members for a register, one
    /// other member for atomic commit, and none for a replicated log, whose members change.
    #[must_use]
    fn dependencies(options: &Self::Options, members: &Members, node: NodeId) -> Vec<Dependency> {
        match Self::CONTRACT {
            Contract::Register => {
                let needed = Self::needed(options, members);
                vec![Dependency::new("a quorum", members.iter(), needed)]
            }
            Contract::AtomicCommit => vec![Dependency::of_commit(None, members, node)],
            Contract::ReplicatedLog => Vec::new(),
        }
    }

    /// Whether something outside the cluster decides which node leads. Then a leader whose disk is full does not give leadership to
    /// another node by itself. Default: no.
    #[must_use]
    fn is_led_from_outside(options: &Self::Options) -> bool {
        let _ = options;
        false
    }

    /// The options that must be equal on all nodes of a group, as names and values for operators to
    /// read. `net-quic` passes no messages between two nodes that have different values under one
    /// name. A name that only one of the two lists is not compared, so an option can be changed
    /// node by node through a transitional value that is left out. Default: none.
    #[must_use]
    fn cluster_settings(options: &Self::Options) -> Vec<(&'static str, String)> {
        let _ = options;
        Vec::new()
    }

    /// These options for a transport whose messages have at most so many bytes. The default changes nothing.
    #[must_use]
    fn within(options: Self::Options, message_bytes: usize) -> Self::Options {
        let _ = message_bytes;
        options
    }

    /// Whether the service needs this event no sooner than the next one. A service on a task of its own is not woken for
    /// it: it gets it with whatever it is woken for next. Default: no.
    #[must_use]
    fn can_wait(event: &Self::Event) -> bool {
        let _ = event;
        false
    }

    /// The node that decides for the others, as this one knows: the target that fault specifications
    /// call `leader` and `coordinator`. None where no node is special.
    fn leader(&self) -> Option<NodeId>;
}

/// One part of a machine in the text of its status: what the part says of itself.
pub(crate) struct Described(String);

impl Described {
    pub(crate) fn new<A: Algorithm>(part: &A) -> Self {
        Self(part.describe())
    }
}

impl fmt::Debug for Described {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
