//! A simulated cluster whose coordinator can be deposed.

use bench::replicated::OverRaft;
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, Input, NodeId, Protocol as _, Time, Token,
    contract::atomic_commit::{self, COORDINATOR_MOVED, Event, Kept, Request, Transaction, Vote},
    replicated::{Message, Options},
    sim::{World, measure::Laboratory},
};
use std::time::Duration;
use twophase::Presumption;

/// Five machines, each with a replica and a participant that votes yes. The first coordinator does not notice
/// that it is cut off.
pub(super) struct DeposedCluster {
    pub(super) world: World<OverRaft>,
    /// The deposed coordinator, and the participant that it still reaches.
    pub(super) old_coordinator: NodeId,
    pub(super) participant: NodeId,
    pub(super) majority_nodes: Vec<NodeId>,
    pub(super) started_transactions: Vec<Transaction>,
    pub(super) outcomes: Vec<(NodeId, Transaction, atomic_commit::Outcome)>,
    /// The machines that have reported that they no longer coordinate.
    pub(super) stepped_down_nodes: Vec<NodeId>,
    /// When a client last received a response, and a participant the outcome.
    pub(super) responded_at: Time,
    pub(super) notified_at: Time,
}

impl DeposedCluster {
    pub(super) fn new(options: Options<bench::replicated::Over<raft::Raft>>) -> Self {
        let mut options = options;
        options.group.check_quorum = false;
        let laboratory = Laboratory {
            nodes: 5,
            options,
            settle: Duration::from_secs(2),
            ..Laboratory::default()
        };
        let world = laboratory.world::<OverRaft>().expect("it starts");
        let old_coordinator = world.protocol(NodeId(1)).and_then(OverRaft::leader);
        let old_coordinator = old_coordinator.expect("a node leads");
        let mut majority_nodes: Vec<_> =
            (1..=5).map(NodeId).filter(|node| *node != old_coordinator).collect();
        let participant = majority_nodes.remove(0);
        let mut cluster = Self {
            world,
            old_coordinator,
            participant,
            majority_nodes,
            started_transactions: Vec::new(),
            outcomes: Vec::new(),
            stepped_down_nodes: Vec::new(),
            responded_at: Time::ZERO,
            notified_at: Time::ZERO,
        };
        // A transaction that all nodes have forgotten.
        cluster.begin(1);
        cluster.run_for_ms(2_000);
        cluster
    }

    pub(super) fn begin(&mut self, token: u64) {
        self.begin_at(self.old_coordinator, &[self.old_coordinator, self.participant], token);
    }

    pub(super) fn begin_at(&mut self, host: NodeId, participants: &[NodeId], token: u64) {
        let work = participants.iter().map(|node| (*node, Bytes::from_static(b"work")));
        let request = Request::Begin { token: Token(token), work: work.collect() };
        self.input(host, Input::Request(request));
    }

    pub(super) fn input(&mut self, node: NodeId, input: Input<OverRaft>) {
        let node_index = usize::from(node.0) - 1;
        self.world.input(node_index, input).expect("every promise holds");
        self.deliver_events();
    }

    pub(super) fn deliver_events(&mut self) {
        for (node, event) in self.world.take_told() {
            let outcome_storage = Kept::Resource;
            let request = match event {
                Event::Started { transaction, .. } => {
                    self.started_transactions.push(transaction);
                    continue;
                }
                Event::Prepare { transaction, work } => {
                    let vote = Vote::Yes { redo: work };
                    Request::Vote { transaction, vote }
                }
                Event::Ended { .. } => {
                    self.responded_at = self.world.now();
                    continue;
                }
                Event::Rejected { token: COORDINATOR_MOVED, .. } => {
                    self.stepped_down_nodes.push(node);
                    continue;
                }
                Event::Commit { transaction, .. } => {
                    self.notified_at = self.world.now();
                    let outcome = atomic_commit::Outcome::Commit;
                    self.outcomes.push((node, transaction, outcome));
                    Request::Done { transaction, kept: outcome_storage }
                }
                Event::Abort { transaction } => {
                    let outcome = atomic_commit::Outcome::Abort;
                    self.outcomes.push((node, transaction, outcome));
                    Request::Done { transaction, kept: outcome_storage }
                }
                _ => continue,
            };
            self.input(node, Input::Request(request));
        }
    }

    pub(super) fn run_for_ms(&mut self, ms: u64) {
        let end: Time = self.world.now() + Duration::from_millis(ms);
        while self.world.next().is_some_and(|next_time| next_time <= end) {
            self.world.step().expect("every promise holds");
            self.deliver_events();
        }
    }

    /// Cuts the old coordinator and its participant off from the others, or reconnects them.
    pub(super) fn set_partitioned(&mut self, is_partitioned: bool) {
        for isolated_node in [self.old_coordinator, self.participant] {
            for majority_node in self.majority_nodes.clone() {
                for (from, to) in [(isolated_node, majority_node), (majority_node, isolated_node)] {
                    match is_partitioned {
                        true => self.world.cut(from, to),
                        false => self.world.mend(from, to),
                    }
                }
            }
        }
    }

    pub(super) fn hosted_boot(&self, node: NodeId) -> Option<Boot> {
        let status = self.world.protocol(node)?.status();
        status.hosted.map(|hosted| hosted.boot)
    }

    /// Deposes the first coordinator: the others elect a new one, and it does not notice.
    pub(super) fn depose(&mut self) {
        self.set_partitioned(true);
        self.run_for_ms(5_000);
        let new_boot = self.majority_nodes.iter().find_map(|node| self.hosted_boot(*node));
        assert!(new_boot > self.hosted_boot(self.old_coordinator), "the others have a newer run");
        assert!(self.hosted_boot(self.old_coordinator).is_some(), "the old one does not know");
    }

    /// Sends the deposed coordinator an inquiry about a transaction of which it has no record.
    /// Returns the number of its responses within ten seconds.
    pub(super) fn inquire_at_deposed(&mut self) -> u64 {
        let decisions_before = self.world.sent_of("Decision");
        let message = Message::ToHosted(twophase::Message::Inquire {
            transaction: self.started_transactions[0],
            presumption: Presumption::Abort,
            boot: Boot(0),
        });
        let from = self.participant;
        self.input(self.old_coordinator, Input::Receive { from, message });
        self.run_for_ms(10_000);
        self.world.sent_of("Decision") - decisions_before
    }
}
