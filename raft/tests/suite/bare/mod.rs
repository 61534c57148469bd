//! Nodes without a runtime. Disks are synchronous; the test fires timers and delivers messages.

use consensus_core::{
    Boot, Index, Input, Lsn, NodeId, Outlet, Protocol, RecoverError, Stepper, Time,
    contract::replicated_log::{Event, Manifest, Member, Membership, Request, SnapshotId},
    log::Commands,
};
use raft::{Config, Message, Raft, Record, Timer};

/// A node's output.
#[derive(Default)]
pub(crate) struct Out {
    pub(crate) sent: Vec<(NodeId, Message)>,
    pub(crate) told: Vec<Event>,
    pub(crate) released: Lsn,
}

impl Outlet<Message, Event> for Out {
    fn message(&mut self, to: NodeId, message: Message) {
        self.sent.push((to, message));
    }
    fn event(&mut self, event: Event) {
        self.told.push(event);
    }
    fn release(&mut self, before: Lsn) {
        self.released = self.released.max(before);
    }
}

pub(crate) struct Node {
    pub(crate) raft: Raft,
    stepper: Stepper<Raft>,
    pub(crate) out: Out,
    /// The records written.
    pub(crate) disk: Vec<(Lsn, Record)>,
    inbox: Vec<Input<Raft>>,
}

/// The configuration of `node` in a group of the voters 1 to `voters`.
pub(crate) fn config(node: u16, voters: u16) -> Config {
    let member = |node| Member {
        node: NodeId(node),
        disk: Default::default(),
        context: Default::default(),
    };
    let members = Membership {
        voters: (1..=voters).map(member).collect(),
        ..Membership::default()
    };
    Config::new(NodeId(node), members)
}

impl Node {
    /// Starts from what a disk holds.
    pub(crate) fn start(config: Config, disk: Vec<(Lsn, Record)>) -> Result<Self, RecoverError> {
        let last = disk.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn);
        let mut node = Self {
            raft: Raft::recover(config, Boot(1), disk.iter().cloned())?,
            stepper: Stepper::new(last),
            out: Out::default(),
            disk,
            inbox: Vec::new(),
        };
        node.batch([Input::Start]);
        Ok(node)
    }

    /// With these records on its disk, numbered from one.
    pub(crate) fn with(config: Config, records: impl IntoIterator<Item = Record>) -> Self {
        let numbered = records.into_iter().zip(1..).map(|(r, lsn)| (Lsn(lsn), r));
        Self::start(config, numbered.collect()).expect("a legal disk")
    }

    /// Runs one batch, and reports its records as durable.
    pub(crate) fn batch(&mut self, inputs: impl IntoIterator<Item = Input<Raft>>) {
        self.inbox.extend(inputs);
        if self.inbox.is_empty() {
            return;
        }
        let (inputs, disk) = (self.inbox.drain(..), &mut self.disk);
        let write = |lsn, record| disk.push((lsn, record));
        self.stepper
            .settle(&mut self.raft, Time::ZERO, inputs, &mut self.out, write);
        self.stepper.take_timers().for_each(drop);
    }

    pub(crate) fn receive(&mut self, from: u16, message: Message) {
        let from = NodeId(from);
        self.batch([Input::Receive { from, message }]);
    }

    pub(crate) fn propose(&mut self, commands: Commands) {
        self.batch([Input::Request(Request::Propose {
            token: None,
            commands,
        })]);
    }

    /// Reports a completed snapshot up to `index`.
    pub(crate) fn snapshot(&mut self, index: Index, epoch: consensus_core::Epoch) -> Manifest {
        let manifest = Manifest {
            id: SnapshotId(u128::from(index.0)),
            index,
            epoch,
            members: Membership::default(),
            coming: Vec::new(),
            size: 0,
        };
        self.batch([Input::Request(Request::SnapshotTaken(Box::new(
            manifest.clone(),
        )))]);
        manifest
    }

    /// Takes the messages sent since the last call.
    pub(crate) fn take_sent(&mut self) -> Vec<(NodeId, Message)> {
        std::mem::take(&mut self.out.sent)
    }
}

/// Nodes 1 to n.
pub(crate) struct Group(pub(crate) Vec<Node>);

impl Group {
    /// A group of `voters` nodes that all know node 1 as their leader.
    pub(crate) fn led(voters: u16) -> Self {
        let start = |node| Node::with(config(node, voters), []);
        let mut group = Self((1..=voters).map(start).collect());
        group.stand(1);
        group.settle(|_, _| {});
        group
    }

    pub(crate) fn node(&mut self, node: u16) -> &mut Node {
        &mut self.0[usize::from(node) - 1]
    }

    /// Delivers messages until none is in flight. `seen` is called with every message and its
    /// sender.
    pub(crate) fn settle(&mut self, seen: impl FnMut(NodeId, &Message)) {
        self.deliver(None, seen);
    }

    /// Like [`Self::settle`], while node `down` receives nothing.
    pub(crate) fn settle_without(&mut self, down: u16) {
        self.deliver(Some(NodeId(down)), |_, _| {});
    }

    fn deliver(&mut self, down: Option<NodeId>, mut seen: impl FnMut(NodeId, &Message)) {
        while self.0.iter().any(|node| !node.out.sent.is_empty()) {
            for place in 0..self.0.len() {
                let mut sent = std::mem::take(&mut self.0[place].out.sent);
                let from = NodeId(place as u16 + 1);
                for (to, message) in sent.drain(..).filter(|(to, _)| Some(*to) != down) {
                    seen(from, &message);
                    let node = &mut self.0[usize::from(to.0) - 1];
                    node.inbox.push(Input::Receive { from, message });
                }
                // The buffer is empty by now, and is used again.
                self.0[place].out.sent = sent;
            }
            for node in &mut self.0 {
                node.batch([]);
            }
        }
    }

    /// `node`'s election timeout passes.
    pub(crate) fn stand(&mut self, node: u16) {
        let timers = [Timer::Quiet, Timer::Election].map(Input::Timer);
        self.node(node).batch(timers);
    }
}
