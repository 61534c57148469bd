//! Saving or receiving a large state holds up neither its own group nor a small one on the same disk.
//! Each of three hosts has a disk of 125 MB/s, whose syncs take 1 ms. The large group writes 5 MB/s.

use crate::{applications::Log, cluster::MEMBERS, saved_states::Commit};
use bytes::Bytes;
use consensus_core::{
    DiskId, Index, NodeId, Token,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Vote},
    node::{EventOf, LogEvent, Node, NodeOptions, NodeProtocol, Store, StoreError, WriteStatus},
};
use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};

const PAUSE_MS_MAX: u64 = 100;
/// The first elections are over by then.
const LOAD_START_MS: u64 = 2_000;

/// Times are in microseconds.
#[derive(Default)]
struct Disk {
    now: Cell<u64>,
    busy_until: Cell<u64>,
}

/// It is never reopened, so it keeps no bytes.
struct TimedStore {
    id: DiskId,
    disk: Rc<Disk>,
    /// A write blocks the host's thread.
    is_synchronous: bool,
    /// The number of each pending block, and the time at which it is durable.
    pending: VecDeque<(u64, u64)>,
    durable_block: u64,
    written_bytes: usize,
}

impl Store for TimedStore {
    fn id(&self) -> DiskId {
        self.id
    }
    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        Ok(Vec::new())
    }
    fn append(&mut self, number: u64, _: &[u8]) -> Result<(), StoreError> {
        self.durable_block = number;
        Ok(())
    }
    fn start_append(&mut self, number: u64, block: &[u8]) -> Result<WriteStatus, StoreError> {
        let Disk { now, busy_until } = &*self.disk;
        self.written_bytes += block.len();
        let written_at = busy_until.get().max(now.get()) + block.len() as u64 / 125;
        if self.is_synchronous {
            busy_until.set(written_at + 1_000);
            return Ok(WriteStatus::Durable);
        }
        busy_until.set(written_at);
        self.pending.push_back((number, written_at + 1_000));
        Ok(WriteStatus::Pending)
    }
    fn poll_durable(&mut self) -> Result<u64, StoreError> {
        while let Some((number, _)) =
            self.pending.pop_front_if(|(_, time)| *time <= self.disk.now.get())
        {
            self.durable_block = number;
        }
        Ok(self.durable_block)
    }
    fn release(&mut self, _: u64) -> Result<(), StoreError> {
        Ok(())
    }
}

/// One node's application.
#[derive(Default)]
struct Replica {
    state: Bytes,
    applied: Index,
    /// The applied index at each state that was handed in.
    saved_at: Vec<Index>,
    restore_count: usize,
}

enum Report {
    Success,
    Election,
    Failure,
}

type Handler<P> = fn(&mut Node<P, TimedStore>, &mut Replica, EventOf<P>) -> Option<Report>;

struct Workload<P: NodeProtocol> {
    submit: fn(&mut Node<P, TimedStore>, Token, Bytes),
    handle: Handler<P>,
}

fn log_workload<P: Log>() -> Workload<P> {
    Workload {
        submit: |node, token, command| {
            if node.leader() == Some(node.id()) {
                node.propose(token, &command);
            }
        },
        handle: |node, replica, event| {
            match event {
                LogEvent::Committed { commands, token } => {
                    replica.applied = commands.last();
                    return token.map(|_| Report::Success);
                }
                LogEvent::Restore { index, state } => {
                    assert!(state == replica.state);
                    replica.applied = index;
                    replica.restore_count += 1;
                }
                LogEvent::SnapshotDue => {
                    node.snapshot_at(replica.applied, replica.state.clone()).unwrap();
                    replica.saved_at.push(replica.applied);
                }
                LogEvent::LeaderChanged { leader, .. } if leader == Some(node.id()) => {
                    return Some(Report::Election);
                }
                LogEvent::OutcomeUnknown { .. } | LogEvent::Rejected { .. } => {
                    return Some(Report::Failure);
                }
                _ => {}
            }
            None
        },
    }
}

fn commit_workload<P: Commit>() -> Workload<P> {
    Workload {
        submit: |node, token, work| {
            if node.id() == NodeId(1) {
                node.request(Request::Begin {
                    token,
                    work: MEMBERS.map(|id| (id, work.clone())).into(),
                });
            }
        },
        handle: |node, replica, event| {
            match event {
                Event::Prepare { transaction, work } => {
                    node.request(Request::Vote { transaction, vote: Vote::Yes { redo: work } })
                }
                Event::Commit { transaction, .. } => {
                    replica.applied = replica.applied.next();
                    if replica.applied == Index(100) {
                        node.checkpoint_at(transaction, replica.state.clone());
                        replica.saved_at.push(replica.applied);
                    }
                    node.request(Request::Done { transaction, kept: Kept::Log });
                }
                Event::Ended { outcome: Outcome::Commit, .. } => return Some(Report::Success),
                Event::Ended { .. } | Event::Rejected { .. } => return Some(Report::Failure),
                _ => {}
            }
            None
        },
    }
}

struct Hosts<P: NodeProtocol> {
    workload: Workload<P>,
    disks: [Rc<Disk>; 3],
    /// The large group's nodes, and then the small group's.
    nodes: Vec<(Node<P, TimedStore>, Replica)>,
    /// By time of arrival: the sender, the receiver's position and the message.
    in_flight: BTreeMap<u64, Vec<(NodeId, usize, Bytes)>>,
    isolated_position: Option<usize>,
    last_success_ms: [u64; 2],
    longest_pause_ms: [u64; 2],
    ms: u64,
}

impl<P: NodeProtocol> Hosts<P> {
    fn new(
        workload: Workload<P>,
        options: P::Options,
        state_bytes: usize,
        is_synchronous: bool,
    ) -> Self {
        let disks = MEMBERS.map(|_| Rc::<Disk>::default());
        let states = [Bytes::from(vec![0; state_bytes]), Bytes::new()];
        let create = |position: usize| {
            let store = TimedStore {
                id: DiskId(position as u128 + 1),
                disk: disks[position % 3].clone(),
                is_synchronous,
                pending: VecDeque::new(),
                durable_block: 0,
                written_bytes: 0,
            };
            let mut options = NodeOptions::from(options.clone());
            options.seed = position as u64 / 3;
            let node = Node::create(MEMBERS[position % 3], &MEMBERS, store, options).unwrap();
            (node, Replica { state: states[position / 3].clone(), ..Replica::default() })
        };
        let nodes = (0..6).map(create).collect();
        let mut hosts = Self {
            workload,
            disks,
            nodes,
            in_flight: BTreeMap::new(),
            isolated_position: None,
            last_success_ms: [LOAD_START_MS; 2],
            longest_pause_ms: [0; 2],
            ms: 0,
        };
        (0..LOAD_START_MS).for_each(|_| hosts.tick());
        hosts
    }

    fn tick(&mut self) {
        self.ms += 1;
        let now = self.ms * 1_000;
        for (from, position, bytes) in self.in_flight.remove(&self.ms).into_iter().flatten() {
            self.nodes[position].0.receive(from, bytes);
        }
        self.disks.iter().for_each(|disk| disk.now.set(now));
        // A host's thread steps all its nodes in turn.
        let is_busy = self.disks.each_ref().map(|disk| disk.busy_until.get() > now);
        for (position, (node, replica)) in self.nodes.iter_mut().enumerate() {
            let (id, group) = (node.id(), position / 3);
            let is_loaded = self.ms > LOAD_START_MS;
            if is_loaded && self.ms.is_multiple_of(10) {
                (self.workload.submit)(node, Token(self.ms), vec![0; [50_000, 10][group]].into());
            }
            let is_synchronous = node.store().is_synchronous;
            if is_synchronous && is_busy[position % 3] {
                continue;
            }
            let send = |to: NodeId, bytes: &[u8]| {
                let blocked_until =
                    if is_synchronous { self.disks[position % 3].busy_until.get() } else { 0 };
                let receiver = group * 3 + usize::from(to.0) - 1;
                if ![Some(position), Some(receiver)].contains(&self.isolated_position) {
                    let messages =
                        self.in_flight.entry(now.max(blocked_until) / 1_000 + 1).or_default();
                    messages.push((id, receiver, Bytes::copy_from_slice(bytes)));
                }
            };
            node.step(Duration::from_millis(self.ms), send).unwrap();
            while let Some(event) = node.next_event() {
                match (self.workload.handle)(node, replica, event).filter(|_| is_loaded) {
                    Some(Report::Success) => self.last_success_ms[group] = self.ms,
                    Some(Report::Election) => {
                        panic!("an election in group {group} at {} ms", self.ms)
                    }
                    Some(Report::Failure) => panic!("a failure in group {group} at {} ms", self.ms),
                    None => {}
                }
            }
            let pause_ms = self.ms.saturating_sub(self.last_success_ms[group]);
            assert!(pause_ms <= PAUSE_MS_MAX, "a pause in group {group} at {} ms", self.ms);
            self.longest_pause_ms[group] = self.longest_pause_ms[group].max(pause_ms);
        }
    }

    #[track_caller]
    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) {
        while !is_reached(self) {
            assert!(self.ms < 30_000, "timed out waiting for {goal}");
            self.tick();
        }
        (0..300).for_each(|_| self.tick());
        println!(
            "{}: {goal} at {} ms, longest pauses {:?} ms",
            P::NAME,
            self.ms,
            self.longest_pause_ms
        );
    }

    fn has_saved(&self, position: usize) -> bool {
        let (node, replica) = &self.nodes[position];
        !replica.saved_at.is_empty()
            && !node.is_saving()
            && node.store().written_bytes > replica.state.len()
    }
}

fn a_snapshot_of_500_mb_holds_up_nothing<P: Log>() {
    for is_synchronous in [false, true] {
        let mut hosts =
            Hosts::new(log_workload::<P>(), P::Options::default(), 500_000_000, is_synchronous);
        hosts
            .run_until("three snapshots", |hosts| (0..3).all(|position| hosts.has_saved(position)));
        let mut indexes = Vec::new();
        for (node, replica) in &hosts.nodes[..3] {
            assert_eq!(replica.saved_at, [node.snapshot_index()]);
            assert!(!indexes.contains(&node.snapshot_index()), "the replicas take turns");
            indexes.push(node.snapshot_index());
        }
    }
}

fn a_received_snapshot_holds_up_nothing<P: Log>() {
    for is_synchronous in [false, true] {
        let mut hosts =
            Hosts::new(log_workload::<P>(), P::without_retention(), 100_000_000, is_synchronous);
        let follower = usize::from(hosts.nodes[0].0.leader().unwrap().0) % 3;
        hosts.isolated_position = Some(follower);
        hosts.run_until("two snapshots", |hosts| {
            (0..3).all(|position| position == follower || hosts.has_saved(position))
        });
        hosts.isolated_position = None;
        hosts.run_until("the follower", |hosts| {
            let applied = |position: usize| hosts.nodes[position].1.applied.0;
            applied(follower) + 10 > applied((follower + 1) % 3)
        });
        let (node, replica) = &hosts.nodes[follower];
        assert_eq!(replica.restore_count, 1);
        assert!(node.store().written_bytes < 2 * replica.state.len(), "the state is written once");
    }
}

for_both_logs!(
    #[ignore = "long tier: too slow without optimization"]
    a_snapshot_of_500_mb_holds_up_nothing,
    #[ignore = "long tier: too slow without optimization"]
    a_received_snapshot_holds_up_nothing
);

fn check_checkpoint<P: Commit>() {
    for is_synchronous in [false, true] {
        let mut hosts =
            Hosts::new(commit_workload::<P>(), P::Options::default(), 100_000_000, is_synchronous);
        hosts.run_until("three checkpoints", |hosts| {
            (0..3).all(|position| hosts.has_saved(position))
        });
        assert!(hosts.nodes.iter().all(|(node, _)| node.skipped_checkpoints() == 0));
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_checkpoint_of_twophase_holds_up_nothing() {
    check_checkpoint::<twophase::TwoPhase>();
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_checkpoint_of_threephase_holds_up_nothing() {
    check_checkpoint::<threephase::ThreePhase>();
}
