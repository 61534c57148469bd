//! A simulated cluster with virtual time, 1 ms links that can be cut, and synchronous disks.

use consensus_core::{
    Algorithm, Boot, DiskId, Index, Input, Lsn, Members, NodeId, Outlet, Protocol, Stepper, Time,
    admission::OwnDisk,
    contract::replicated_log::{Event, Member, Membership, PeerView, Request},
    log::{Commands, EntryKind, Run},
};
use multipaxos::{Message, MultiPaxos, Options, Record, Role, Status, Timer};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A group of these voters.
pub(crate) fn members(voters: &[u16]) -> Membership {
    let voters = voters.iter().map(|node| member(*node));
    Membership {
        voters: voters.collect(),
        ..Membership::default()
    }
}

/// A member, with its address as context.
pub(crate) fn member(node: u16) -> Member {
    Member {
        node: NodeId(node),
        disk: DiskId::default(),
        context: format!("host-{node}").into(),
    }
}

/// A chosen entry as reported: its slot and its command, or nothing for a no-op.
pub(crate) type Told = (u64, Option<String>);

/// Bytes of entries that a message carries.
pub(crate) fn payload_bytes(message: &Message) -> usize {
    match message {
        Message::Accept { run, .. } => run.payload_bytes(),
        Message::Learn { runs, .. } => runs.iter().map(Run::payload_bytes).sum(),
        Message::Promise { page, .. } => {
            let runs = page.accepted.iter().map(|(_, run)| run);
            runs.map(Run::payload_bytes).sum()
        }
        _ => 0,
    }
}

struct Node {
    protocol: MultiPaxos,
    stepper: Stepper<MultiPaxos>,
    disk: Vec<Record>,
    timers: BTreeMap<Timer, Time>,
}

/// Nodes 1 to n and their messages in flight.
pub(crate) struct Cluster {
    options: Options,
    members: Members,
    nodes: BTreeMap<NodeId, Node>,
    wire: BTreeMap<(Time, u64), (NodeId, NodeId, Message)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// For each slow link: nanoseconds per payload byte, and when it becomes idle.
    slow: BTreeMap<(NodeId, NodeId), (u64, Time)>,
    now: Time,
    chance: u64,
    /// Every message ever sent.
    pub(crate) sent: Vec<(u16, u16, Message)>,
    events: Vec<(NodeId, Event)>,
}

struct Out<'a> {
    from: NodeId,
    sent: &'a mut Vec<(NodeId, NodeId, Message)>,
    events: &'a mut Vec<(NodeId, Event)>,
}

impl Outlet<Message, Event> for Out<'_> {
    fn message(&mut self, to: NodeId, message: Message) {
        self.sent.push((self.from, to, message));
    }
    fn event(&mut self, event: Event) {
        self.events.push((self.from, event));
    }
    fn release(&mut self, _: Lsn) {}
}

impl Cluster {
    /// Starts all nodes.
    pub(crate) fn new(count: u16, options: Options) -> Self {
        let members = Members::new((1..=count).map(NodeId)).expect("distinct");
        let mut cluster = Self {
            options,
            nodes: BTreeMap::new(),
            wire: BTreeMap::new(),
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            now: Time::ZERO,
            chance: 1,
            sent: Vec::new(),
            events: Vec::new(),
            members: members.clone(),
        };
        for node in members.iter() {
            cluster.start(node.0, Vec::new());
        }
        cluster
    }

    /// Starts a node with what its disk holds.
    pub(crate) fn start(&mut self, node: u16, disk: Vec<Record>) {
        let options = self.options.clone();
        self.start_with(node, disk, &options);
    }

    /// The same with other options than the other nodes have.
    pub(crate) fn start_with(&mut self, node: u16, disk: Vec<Record>, options: &Options) {
        let node = NodeId(node);
        let config = MultiPaxos::config(options, &self.members, node).expect("it fits");
        let lsn = Lsn(disk.len() as u64);
        let records = disk.iter().cloned().enumerate();
        let records = records.map(|(at, record)| (Lsn(at as u64 + 1), record));
        let protocol = MultiPaxos::recover(config, Boot(1), records).expect("a legal disk");
        self.nodes.insert(
            node,
            Node {
                protocol,
                stepper: Stepper::new(lsn),
                disk,
                timers: BTreeMap::new(),
            },
        );
        self.input(node.0, Input::Start);
    }

    /// Tells a node on which disk it runs.
    pub(crate) fn set_own_disk(&mut self, node: u16, disk: OwnDisk) {
        let node = self.nodes.get_mut(&NodeId(node)).expect("it runs");
        node.protocol.set_own_disk(disk);
    }

    /// A node's protocol.
    pub(crate) fn protocol(&self, node: u16) -> &MultiPaxos {
        &self.nodes[&NodeId(node)].protocol
    }

    /// Stops a node, and returns its records.
    pub(crate) fn stop(&mut self, node: u16) -> Vec<Record> {
        self.nodes
            .remove(&NodeId(node))
            .map_or(Vec::new(), |n| n.disk)
    }

    /// Cuts the link between two nodes in both directions.
    pub(crate) fn cut(&mut self, a: u16, b: u16) {
        self.cut.insert((NodeId(a), NodeId(b)));
        self.cut.insert((NodeId(b), NodeId(a)));
    }

    /// Limits the payload bandwidth from `a` to `b`. Messages without payload are not delayed.
    pub(crate) fn slow_down(&mut self, a: u16, b: u16, nanos_a_byte: u64) {
        let idle = (nanos_a_byte, Time::ZERO);
        self.slow.insert((NodeId(a), NodeId(b)), idle);
    }

    fn arrives(&mut self, from: NodeId, to: NodeId, message: &Message) -> Time {
        let (now, bytes) = (self.now, payload_bytes(message) as u64);
        let mut sent = now;
        if let Some((nanos, idle)) = self.slow.get_mut(&(from, to)).filter(|_| bytes > 0) {
            *idle = now.max(*idle) + Duration::from_nanos(*nanos * bytes);
            sent = *idle;
        }
        sent + Duration::from_millis(1)
    }

    /// All links work.
    pub(crate) fn heal(&mut self) {
        self.cut.clear();
    }

    fn draw(&mut self, bound: u64) -> u64 {
        self.chance = self
            .chance
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.chance >> 33) % (bound + 1)
    }

    /// One batch of one input.
    pub(crate) fn input(&mut self, node: u16, input: Input<MultiPaxos>) {
        let mut sent = Vec::new();
        let Some(it) = self.nodes.get_mut(&NodeId(node)) else {
            return;
        };
        let mut out = Out {
            from: NodeId(node),
            sent: &mut sent,
            events: &mut self.events,
        };
        let (protocol, disk) = (&mut it.protocol, &mut it.disk);
        it.stepper
            .settle(protocol, self.now, [input], &mut out, |_, record| {
                disk.push(record)
            });
        let timers: Vec<_> = it.stepper.take_timers().collect();
        for (timer, after) in timers {
            let fires_at = after.map(|after| {
                let span = (*after.end() - *after.start()).as_micros() as u64;
                self.now + *after.start() + Duration::from_micros(self.draw(span))
            });
            let timers = &mut self.nodes.get_mut(&NodeId(node)).expect("it runs").timers;
            match fires_at {
                Some(moment) => timers.insert(timer, moment),
                None => timers.remove(&timer),
            };
        }
        for (from, to, message) in sent {
            self.sent.push((from.0, to.0, message.clone()));
            let key = (self.arrives(from, to, &message), self.sent.len() as u64);
            if !self.cut.contains(&(from, to)) {
                self.wire.insert(key, (from, to, message));
            }
        }
    }

    /// A message arrives.
    pub(crate) fn receive(&mut self, from: u16, to: u16, message: Message) {
        let from = NodeId(from);
        self.input(to, Input::Receive { from, message });
    }

    /// The application asks.
    pub(crate) fn ask(&mut self, node: u16, request: Request) {
        self.input(node, Input::Request(request));
    }

    /// A command without a token.
    pub(crate) fn propose(&mut self, node: u16, command: &str) {
        let commands = Commands::one(command.as_bytes());
        self.ask(
            node,
            Request::Propose {
                token: None,
                commands,
            },
        );
    }

    /// Lets time pass.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        loop {
            let timers = self.nodes.iter().flat_map(|(id, node)| {
                node.timers
                    .iter()
                    .map(move |(timer, at)| (*at, *id, *timer))
            });
            let earliest = timers.min();
            let message = self.wire.first_key_value().map(|(key, _)| *key);
            let next = earliest
                .map(|(at, ..)| at)
                .into_iter()
                .chain(message.map(|(at, _)| at))
                .min();
            let Some(moment) = next.filter(|moment| *moment <= end) else {
                break;
            };
            self.now = moment;
            if let Some(key) = message.filter(|(at, _)| *at == moment) {
                let (from, to, message) = self.wire.remove(&key).expect("it is there");
                if !self.cut.contains(&(from, to)) {
                    self.receive(from.0, to.0, message);
                }
            } else if let Some((_, node, timer)) = earliest {
                self.nodes
                    .get_mut(&node)
                    .expect("it runs")
                    .timers
                    .remove(&timer);
                self.input(node.0, Input::Timer(timer));
            }
        }
        self.now = end;
    }

    /// The last record on a node's disk.
    pub(crate) fn written(&self, node: u16) -> Lsn {
        Lsn(self.nodes[&NodeId(node)].disk.len() as u64)
    }

    /// A node's status.
    pub(crate) fn status(&self, node: u16) -> Status {
        self.nodes[&NodeId(node)].protocol.status()
    }

    /// A leader's view of another node.
    pub(crate) fn view(&self, leader: u16, of: u16) -> Option<PeerView> {
        let view = self.nodes[&NodeId(leader)].protocol.view()?;
        view.peers.into_iter().find(|peer| peer.node == NodeId(of))
    }

    /// A node's warning for its operator.
    pub(crate) fn warning(&self, node: u16) -> Option<String> {
        self.nodes[&NodeId(node)].protocol.warning()
    }

    /// The nodes that consider themselves leader.
    pub(crate) fn leaders(&self) -> Vec<u16> {
        let leads = |(id, node): (&NodeId, &Node)| {
            (node.protocol.status().role == Role::Leader).then_some(id.0)
        };
        self.nodes.iter().filter_map(leads).collect()
    }

    /// The entries delivered to a node's application, in order.
    pub(crate) fn told(&self, node: u16) -> Vec<Told> {
        let mut told = Vec::new();
        for (_, event) in self.events.iter().filter(|(at, _)| at.0 == node) {
            let Event::Committed(run) = event else {
                continue;
            };
            for (offset, payload) in run.iter().enumerate() {
                let Index(first) = run.first();
                let command = (run.kind() == EntryKind::Command)
                    .then(|| String::from_utf8_lossy(payload).into_owned());
                told.push((first + offset as u64, command));
            }
        }
        told
    }

    /// All events of a node.
    pub(crate) fn events(&self, node: u16) -> impl Iterator<Item = &Event> {
        let mine = self.events.iter().filter(move |(at, _)| at.0 == node);
        mine.map(|(_, event)| event)
    }
}
