//! The protocol interface. A protocol is a deterministic state machine that turns inputs into
//! effects and never blocks.

use crate::{Boot, Effects, Lsn, NodeId, Time, Wire};
use core::{fmt, hash};

/// One node's instance of an agreement protocol.
///
/// Everything that a protocol depends on is passed in as an argument. It does not read a clock, a
/// global random number generator or the environment, and it never iterates in hash order. The same
/// code therefore runs unmodified in the simulator, the model checker, the benchmarks and on a real
/// node.
///
/// A driver calls [`recover`](Self::recover) once and then runs batches. Each batch consists of any
/// number of calls to [`handle`](Self::handle) followed by one [`flush`](Self::flush). The very
/// first input is [`Input::Start`].
pub trait Protocol: Sized {
    /// The operator's configuration, validated on construction.
    type Config;
    /// A message between nodes.
    type Message: Wire + Clone + Eq + hash::Hash + fmt::Debug;
    /// A log record: state that must survive a crash. Records are replayed in order.
    type Record: Wire + Clone + Eq + hash::Hash + fmt::Debug;
    /// A request from this node's application, defined by the contract that the protocol
    /// implements.
    type Request: Clone + Eq + hash::Hash + fmt::Debug;
    /// An event for this node's application, defined by the same contract.
    type Event: Clone + Eq + hash::Hash + fmt::Debug;
    /// Identifies one of the protocol's timers.
    type Timer: Copy + Ord + hash::Hash + fmt::Debug;
    /// The status shown to operators.
    type Status;

    /// Rebuilds the state after a restart from the records that the driver has read and decoded, in
    /// log order. Produces no effects; [`Input::Start`] follows.
    ///
    /// The records are a prefix of the persisted records, starting at some released position. Every
    /// such prefix must be a legal state, so facts that must be atomic belong in one record.
    ///
    /// `boot` must be durable, and higher than at every earlier start on this disk. Not every use
    /// of a boot number leaves a record, so not every reuse is detected. [`Node`](crate::node::Node)
    /// keeps the number for you.
    ///
    /// # Errors
    /// If the records contradict each other or the configuration, or show that `boot` is not new.
    /// The node must not start.
    fn recover(
        config: Self::Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Self::Record)>,
    ) -> Result<Self, RecoverError>;

    /// Handles one input. This cannot fail: a stale message is dropped, a rejection is an event,
    /// and a violated invariant panics with the invariant's name.
    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>);

    /// Ends a batch of inputs. Output that benefits from coalescing is produced here.
    fn flush(&mut self, now: Time, effects: &mut Effects<Self>);

    /// Allows this node to *quiesce* ("rest" in identifiers): to stop its timers while its group is
    /// idle. An idle group then costs almost nothing, so a node can run thousands of groups. In
    /// return, the driver promises to report unreachable nodes.
    ///
    /// `idle_heartbeats` is the number of consecutive heartbeats that a leader sends without a request before
    /// it offers to quiesce; 10 is a good value. Call this between [`recover`](Self::recover) and
    /// [`Input::Start`]. Without the call, the node never quiesces. The default implementation does
    /// nothing, for protocols that do not support quiescence.
    ///
    /// For every other node that runs a member of the group, the driver must:
    ///
    /// 1. Exchange liveness probes with that node, which stop arriving if the node or the link
    ///    fails. One exchange per pair of nodes is enough, however many groups they share.
    /// 2. Deliver [`Input::Unreachable`] to every shared group when no probe has arrived for a time
    ///    T, such as one second. It must also do so when that node has restarted, or has stopped or
    ///    started the group.
    /// 3. Repeat that input once, T later. A message that the lost node sent earlier may arrive
    ///    late and make this node quiesce again.
    fn may_rest(&mut self, idle_heartbeats: u8) {
        let _ = idle_heartbeats;
    }

    /// Names the node that should lead if the group has no leader after this start. That node
    /// campaigns as soon as the driver reports that a peer has started (see [`may_rest`](Self::may_rest)),
    /// and the others give it one timeout from their first contact with a peer. This affects only timing.
    ///
    /// Call this between `may_rest` and [`Input::Start`], with the same node on every
    /// member. The default implementation does nothing.
    fn set_first_leader(&mut self, node: NodeId) {
        let _ = node;
    }

    /// For a protocol that keeps whole copies of a state in its log: from now on, new copies may take
    /// `room_bytes` in total. With `rewrite_before`, the protocol should also copy what it needs of
    /// the records before that one, oldest first and as far as the room allows, and release them.
    /// Returns whether a copy begins in this batch.
    ///
    /// The driver repeats the call as the free space changes. The default does nothing.
    #[doc(hidden)]
    fn grant_disk_room(&mut self, room_bytes: u64, rewrite_before: Option<Lsn>) -> bool {
        let _ = (room_bytes, rewrite_before);
        false
    }

    /// The current status, for operators. Cheap, and never waits for the disk.
    fn status(&self) -> Self::Status;
}

/// The inputs of a protocol.
pub enum Input<P: Protocol> {
    /// The first input after [`Protocol::recover`].
    Start,
    /// A message from a peer that the transport has authenticated. Once a peer's replacement disk
    /// is a member, the driver must drop messages that the peer sent before the replacement: they
    /// acknowledge data that the new disk does not have.
    Receive {
        /// The authenticated sender.
        from: NodeId,
        /// The message.
        message: P::Message,
    },
    /// A request from the application. One request may carry many commands.
    Request(P::Request),
    /// A timer set by [`Effects::set_timer`] has expired.
    Timer(P::Timer),
    /// All records up to and including this LSN are durable. Reports are coalesced: the driver
    /// delivers only the newest LSN, as the first input of a batch.
    Durable(Lsn),
    /// The transport has lost its connection to a peer, or has reconnected to a peer that
    /// restarted. This is only a hint: it may be missed, and the peer may be reachable again. Only
    /// a driver that has called [`Protocol::may_rest`] guarantees delivery: after the peer's
    /// liveness probes time out, after the peer restarts, and in both cases once more a little
    /// later.
    Unreachable(NodeId),
    /// The log has grown too long. The protocol should rewrite the live records below this LSN, a
    /// few per call, and then [`Effects::release`] it. The input is repeated until the LSN is
    /// released.
    Reclaim(Lsn),
}

// Not derived, because a derive would require `P` itself to implement each trait.
impl<P: Protocol> Clone for Input<P> {
    fn clone(&self) -> Self {
        match self {
            Self::Start => Self::Start,
            Self::Receive { from, message } => {
                Self::Receive { from: *from, message: message.clone() }
            }
            Self::Request(request) => Self::Request(request.clone()),
            Self::Timer(timer) => Self::Timer(*timer),
            Self::Durable(lsn) => Self::Durable(*lsn),
            Self::Unreachable(node) => Self::Unreachable(*node),
            Self::Reclaim(lsn) => Self::Reclaim(*lsn),
        }
    }
}

impl<P: Protocol> PartialEq for Input<P> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Start, Self::Start) => true,
            (
                Self::Receive { from: sender, message },
                Self::Receive { from: other_sender, message: other_message },
            ) => sender == other_sender && message == other_message,
            (Self::Request(a), Self::Request(b)) => a == b,
            (Self::Timer(a), Self::Timer(b)) => a == b,
            (Self::Durable(a), Self::Durable(b)) | (Self::Reclaim(a), Self::Reclaim(b)) => a == b,
            (Self::Unreachable(a), Self::Unreachable(b)) => a == b,
            _ => false,
        }
    }
}

impl<P: Protocol> Eq for Input<P> {}

impl<P: Protocol> hash::Hash for Input<P> {
    fn hash<H: hash::Hasher>(&self, state: &mut H) {
        core::mem::discriminant(self).hash(state);
        match self {
            Self::Start => {}
            Self::Receive { from, message } => (from, message).hash(state),
            Self::Request(request) => request.hash(state),
            Self::Timer(timer) => timer.hash(state),
            Self::Durable(lsn) | Self::Reclaim(lsn) => lsn.hash(state),
            Self::Unreachable(node) => node.hash(state),
        }
    }
}

impl<P: Protocol> fmt::Debug for Input<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => f.write_str("Start"),
            Self::Receive { from, message } => write!(f, "Receive {message:?} from {from}"),
            Self::Request(request) => write!(f, "Request {request:?}"),
            Self::Timer(timer) => write!(f, "Timer {timer:?}"),
            Self::Durable(lsn) => write!(f, "Durable {lsn}"),
            Self::Unreachable(node) => write!(f, "Unreachable {node}"),
            Self::Reclaim(lsn) => write!(f, "Reclaim {lsn}"),
        }
    }
}

/// No legal state can be rebuilt from the records, so the node must not start.
///
/// The cause is disk corruption, another node's file or a bug in this program. Retrying never
/// helps.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("record {lsn} cannot follow what came before it: {reason}")]
pub struct RecoverError {
    /// The first inconsistent record.
    pub lsn: Lsn,
    /// Why the record is inconsistent.
    pub reason: &'static str,
}

impl RecoverError {
    /// Checks the `boot` of a restart against the incarnation of this node that the record at `lsn`
    /// names, if any. A reused boot number would repeat ballots and transaction IDs.
    ///
    /// # Errors
    /// Unless `boot` is higher.
    pub fn check_boot(boot: Boot, lsn: Lsn, recorded_boot: Option<Boot>) -> Result<(), Self> {
        if recorded_boot < Some(boot) {
            return Ok(());
        }
        let reason = "it shows that the boot number was already used; restart the whole node, with a higher one";
        Err(Self { lsn, reason })
    }
}

/// A violation of a safety property from a paper: the property's name and the counterexample.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{property}: {detail}")]
pub struct Violation {
    /// The paper's name of the property, such as `agreement`.
    pub property: &'static str,
    /// The nodes, positions and values that contradict each other.
    pub detail: alloc::string::String,
}

/// A hash that [`Invariants`] store in place of a value, to compare it with other values. Do not
/// persist or send it: it differs between machines and releases.
#[doc(hidden)]
pub fn digest(value: &impl hash::Hash) -> u64 {
    hash::BuildHasher::hash_one(&rustc_hash::FxBuildHasher, value)
}

/// Checks a protocol's safety properties against durable state, not against what nodes believe.
///
/// One value observes a whole cluster. The simulator calls it after every step, the model checker
/// replays the disks of each state into a fresh one, and debug builds use the same functions. It
/// only records history and never influences a run.
pub trait Invariants<P: Protocol>: Clone {
    /// Names of the properties that this value checks, for reports.
    const PROPERTIES: &'static [&'static str];

    /// Creates the checker for a new cluster. `config` may be any member's configuration.
    fn new(config: &P::Config) -> Self;

    /// Observes that `record` has become durable on `node`, or was recovered there after a restart.
    /// Called in log order. An old record may be reported again.
    ///
    /// # Errors
    /// The violated property.
    fn durable(&mut self, node: NodeId, record: &P::Record) -> Result<(), Violation>;

    /// Observes that `node` has sent `message`.
    ///
    /// # Errors
    /// The violated property.
    fn sent(&mut self, node: NodeId, message: &P::Message) -> Result<(), Violation>;

    /// Observes that the application on `node` has received `event`.
    ///
    /// # Errors
    /// The violated property.
    fn told(&mut self, node: NodeId, event: &P::Event) -> Result<(), Violation>;

    /// Observes the `state` of `node` after a step. Also called once after recovery.
    ///
    /// # Errors
    /// The violated property.
    fn stepped(&mut self, node: NodeId, state: &P) -> Result<(), Violation>;

    /// Observes that `node` was readmitted to its group with an empty disk. The default does
    /// nothing, for checkers that do not track disks.
    fn disk_replaced(&mut self, node: NodeId) {
        let _ = node;
    }

    /// How many times each of [`Self::PROPERTIES`] has been checked, in the same order, so that a
    /// report can show that a check really ran.
    fn judged(&self) -> &[u64];
}
