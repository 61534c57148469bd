//! A replicated coordinator, whose machine is lost.

use crate::real_nodes::{ALREADY_COMMITTED, TIMEOUT, UniqueNameResource, until};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, ClientId, Input, Members, NodeId, Sequence, Time, Token,
    bank::{Operation, Update},
    contract::atomic_commit::{
        COORDINATOR_MOVED, Event, Kept, Outcome, Reason, Request, Transaction, Vote,
    },
    kv::encode,
    replicated::{HOSTED, Options},
    runtime,
    service::{
        Answer, Call, CallId, Outbox, Service,
        atomic_commit::Limits,
        external::{Ask, ExternalService, NoResource, Resource},
    },
    sharded::Sharded,
    sim::{World, manual_cluster::Cluster, measure::Laboratory},
};
use net_quic::{TransactionError, Transactions, node::RunningNode, testing::TestDir};
use raft::Raft;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::timeout;
use twophase::{ReplicatedCoordinator, ReplicatedTwoPhase, TwoPhase};

type RaftTwoPhase = ReplicatedTwoPhase<Raft>;

/// The participants. Nodes 3, 4 and 5 coordinate.
const FIRST_PARTICIPANT: NodeId = NodeId(1);
const SECOND_PARTICIPANT: NodeId = NodeId(2);

/// How long a client waits for a coordinator that may have failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The text equals the full status as long as no list in it is truncated.
#[test]
fn the_text_of_a_status_shows_all_parts_of_a_machine() {
    fn assert_describes_full_status<A: Algorithm>() {
        let members = Members::new((1..=3).map(NodeId)).expect("distinct nodes");
        let config = A::config(&A::Options::default(), &members, NodeId(1));
        let node = A::recover(config.expect("they fit"), Boot(1), []);
        let node = node.expect("an empty disk");
        assert_eq!(node.describe(), format!("{:?}", node.status()));
    }
    assert_describes_full_status::<RaftTwoPhase>();
    assert_describes_full_status::<Sharded<Raft, TwoPhase>>();
}

struct TestCluster {
    running_nodes: BTreeMap<NodeId, RunningNode<RaftTwoPhase>>,
    first_resource: UniqueNameResource,
    second_resource: UniqueNameResource,
    dir: TestDir,
}

impl TestCluster {
    async fn start() -> Self {
        let mut cluster = Self {
            running_nodes: BTreeMap::new(),
            first_resource: UniqueNameResource::default(),
            second_resource: UniqueNameResource::default(),
            dir: TestDir::new(5),
        };
        let (first_resource, second_resource) =
            (cluster.first_resource.clone(), cluster.second_resource.clone());
        cluster.start_node(FIRST_PARTICIPANT, first_resource).await;
        cluster.start_node(SECOND_PARTICIPANT, second_resource).await;
        for node in 3..=5 {
            cluster.start_node(NodeId(node), NoResource::default()).await;
        }
        cluster
    }

    async fn start_node(&mut self, node: NodeId, resource: impl Resource + 'static) {
        let mut settings = self.dir.small_settings::<RaftTwoPhase>(node);
        settings.protocol.replicas = Some(3);
        // On a busy machine the nodes take long to connect.
        settings.protocol.outer.vote_rounds = u32::MAX;
        // An election would abort the transaction in flight.
        settings.protocol.group.election_timeout = Duration::from_secs(2)..=Duration::from_secs(3);
        let start_result = self.dir.start_participant_with(settings, resource).await;
        self.running_nodes.insert(node, start_result.expect("it starts"));
    }

    fn transaction_client(&self) -> Transactions {
        let client = self.dir.client().expect("its certificate is there");
        client.transactions_at_leader().with_timeout(TIMEOUT)
    }

    /// Stops the coordinator's machine permanently.
    fn stop_coordinator(&mut self) {
        let id_if_leader = |(node, running_node): (&NodeId, &RunningNode<RaftTwoPhase>)| {
            (running_node.status().leader == Some(*node)).then_some(*node)
        };
        let leader = self.running_nodes.iter().find_map(id_if_leader);
        let leader = leader.expect("it has just responded");
        self.running_nodes.remove(&leader);
    }
}

fn work(name: &'static str) -> [(NodeId, &'static str); 2] {
    [(FIRST_PARTICIPANT, name), (SECOND_PARTICIPANT, name)]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn transactions_continue_when_the_machine_of_the_coordinator_is_lost() {
    let mut cluster = TestCluster::start().await;
    let transaction_client = cluster.transaction_client();
    let commit_result = transaction_client.commit(work("rent")).await;
    commit_result.expect("all participants can");
    let invalid_participant_result = transaction_client.commit([(HOSTED, "rent")]).await;
    assert_eq!(invalid_participant_result, Err(TransactionError::Participants));
    let foreign_transaction =
        Transaction { coordinator: FIRST_PARTICIPANT, boot: Boot(1), sequence: 1 };
    assert_eq!(transaction_client.outcome(foreign_transaction).await, Ok(None));

    cluster.stop_coordinator();
    let transaction_client = transaction_client.with_timeout(ATTEMPT_TIMEOUT);
    let retry_commit = async {
        loop {
            match transaction_client.commit(work("food")).await {
                Ok(_) => return,
                Err(TransactionError::Aborted { reason, .. }) if reason == ALREADY_COMMITTED => {
                    return;
                }
                Err(_) => {}
            }
        }
    };
    let retry_result = timeout(TIMEOUT, retry_commit).await;
    assert_eq!(retry_result, Ok(()), "the next coordinator commits nothing");
    for resource in [&cluster.first_resource, &cluster.second_resource] {
        let has_committed = || resource.state().committed.iter().any(|name| name == "food");
        until("both have committed", has_committed).await;
    }
}

/// Regression: each restart cost an election. And without an epoch, clients ignored later reports of a leader:
/// they sent new transactions to a silent machine until its connection timed out.
#[tokio::test(start_paused = true)]
async fn a_coordinator_that_is_shut_down_hands_over_to_one_with_a_later_epoch() {
    let nodes = runtime::cluster::<RaftTwoPhase>(3, &Options::default(), &Default::default());
    let mut nodes = nodes.expect("the defaults fit");
    let mut leader_watch = nodes[0].watch().led();
    let first_leadership = leader_watch.wait_for(|(_, leader)| leader.is_some()).await;
    let (old_epoch, leader) = *first_leadership.expect("it runs");
    let node_index = nodes.iter().position(|node| Some(node.node()) == leader);
    let old_leader = nodes.remove(node_index.expect("one of them leads"));
    let leader_watch = old_leader.watch().led();
    old_leader.shutdown().await.expect("nothing is broken");
    // Without a transfer, the next coordinator would be elected only after this one has stopped.
    let (epoch, next_leader) = *leader_watch.borrow();
    assert!(next_leader.is_some() && next_leader != leader, "{next_leader:?}");
    assert!(epoch > old_epoch, "{epoch} after {old_epoch}");
}

/// The client has learned of the commit, but one participant has not.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn an_outcome_outlives_the_machine_that_decided_it() {
    let mut cluster = TestCluster::start().await;
    let transaction_client = cluster.transaction_client();
    let second_resource = cluster.second_resource.clone();
    second_resource.hold(|event| matches!(event, Event::Commit { .. }));
    let transaction = transaction_client.commit(work("rent")).await;
    let transaction = transaction.expect("all participants can");
    cluster.stop_coordinator();
    // An operator's query, which has only the transaction ID.
    let client = cluster.dir.client().expect("its certificate is there");
    let transaction_client = client.transactions(transaction.coordinator);
    let transaction_client = transaction_client.with_timeout(ATTEMPT_TIMEOUT);
    let final_outcome = async {
        loop {
            if let Ok(outcome) = transaction_client.outcome(transaction).await {
                return outcome;
            }
        }
    };
    let final_outcome = timeout(TIMEOUT, final_outcome).await;
    assert_eq!(final_outcome, Ok(Some(Outcome::Commit)));
    second_resource.release();
    let has_committed = || second_resource.state().committed.iter().any(|name| name == "rent");
    until("the other participant has committed", has_committed).await;
}

/// A transaction between two participants, step by step.
struct Scenario {
    world: World<RaftTwoPhase>,
    coordinator: NodeId,
    /// The participants that have voted and do not know the outcome.
    in_doubt_nodes: BTreeSet<NodeId>,
    outcomes: BTreeMap<NodeId, Outcome>,
}

impl Scenario {
    fn begin() -> Self {
        let mut scenario = Self::with_replicas(3);
        scenario.begin_transaction([FIRST_PARTICIPANT, SECOND_PARTICIPANT]);
        scenario
    }

    fn with_replicas(replica_count: usize) -> Self {
        let laboratory = Laboratory {
            nodes: 5,
            options: Options::<ReplicatedCoordinator<Raft>> {
                replicas: Some(replica_count),
                ..Options::default()
            },
            settle: Duration::from_secs(2),
            ..Laboratory::default()
        };
        let world = laboratory.world::<RaftTwoPhase>().expect("it starts");
        let coordinator = world.protocol(NodeId(5)).and_then(RaftTwoPhase::leader);
        Self {
            world,
            coordinator: coordinator.expect("one is elected"),
            in_doubt_nodes: BTreeSet::new(),
            outcomes: BTreeMap::new(),
        }
    }

    fn begin_transaction(&mut self, participants: [NodeId; 2]) {
        let work = participants.map(|node| (node, Bytes::from("rent")));
        let begin_request = Request::Begin { token: Token(1), work: Vec::from(work) };
        self.request(self.coordinator, begin_request);
    }

    /// Runs a transaction for `duration`, and returns whether both participants have committed it.
    fn commits_within(&mut self, participants: [NodeId; 2], duration: Duration) -> bool {
        self.outcomes.clear();
        self.begin_transaction(participants);
        let deadline = self.world.now() + duration;
        while self.world.next().is_some_and(|next_event_at| next_event_at <= deadline) {
            self.step();
        }
        self.outcomes.values().eq(&[Outcome::Commit; 2])
    }

    fn node_index(node: NodeId) -> usize {
        usize::from(node.0) - 1
    }

    fn request(&mut self, node: NodeId, request: Request) {
        let result = self.world.input(Self::node_index(node), Input::Request(request));
        result.expect("every promise holds");
        self.serve_participants();
    }

    /// The participants accept all work, and finish it immediately.
    fn serve_participants(&mut self) {
        for (node, event) in self.world.take_told() {
            let (transaction, outcome) = match event {
                Event::Prepare { transaction, work } => {
                    self.in_doubt_nodes.insert(node);
                    let vote = Vote::Yes { redo: work };
                    self.request(node, Request::Vote { transaction, vote });
                    continue;
                }
                Event::Commit { transaction, .. } => (transaction, Outcome::Commit),
                Event::Abort { transaction } => (transaction, Outcome::Abort),
                _ => continue,
            };
            self.in_doubt_nodes.remove(&node);
            self.outcomes.insert(node, outcome);
            let kept = Kept::Resource;
            self.request(node, Request::Done { transaction, kept });
        }
    }

    fn step(&mut self) {
        self.world.step().expect("every promise holds");
        self.serve_participants();
    }
}

/// Participants that have all voted cannot end a transaction among themselves. Whenever the machine of the coordinator is lost, the
/// next one ends it.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn no_participant_stays_in_doubt_at_whatever_step_the_coordinator_is_lost() {
    let mut seen_outcomes = BTreeSet::new();
    for step_count in 0.. {
        let mut scenario = Scenario::begin();
        (0..step_count).for_each(|_| scenario.step());
        if scenario.outcomes.len() == 2 {
            break;
        }
        scenario.world.crash(Scenario::node_index(scenario.coordinator), None);
        let deadline = scenario.world.now() + Duration::from_secs(10);
        while scenario.world.next().is_some_and(|next_event_at| next_event_at <= deadline) {
            scenario.step();
        }
        let in_doubt_nodes = &scenario.in_doubt_nodes;
        assert!(in_doubt_nodes.is_empty(), "after {step_count} steps: {in_doubt_nodes:?}");
        seen_outcomes.extend(scenario.outcomes.into_values());
    }
    assert_eq!(seen_outcomes, BTreeSet::from([Outcome::Commit, Outcome::Abort]));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn transactions_commit_with_any_one_link_cut() {
    let (detection_timeout, relayed_timeout) = (Duration::from_secs(2), Duration::from_millis(300));
    let node_ids = || (1..=5).map(NodeId);
    for replica_count in [1, 3, 5] {
        let mut scenario = Scenario::with_replicas(replica_count);
        let links = node_ids().flat_map(|from| node_ids().map(move |to| (from, to)));
        for (from, to) in links.filter(|(from, to)| from != to) {
            for cut_links in [&[(from, to)][..], &[(from, to), (to, from)]] {
                let case = format!("{replica_count} replicas, cuts {cut_links:?}");
                for (from, to) in cut_links {
                    scenario.world.cut(*from, *to);
                }
                // This transaction may time out before both sides have found a relay.
                scenario.commits_within([from, to], detection_timeout);
                assert!(scenario.commits_within([from, to], relayed_timeout), "{case}");
                for (from, to) in cut_links {
                    scenario.world.mend(*from, *to);
                }
                let relay_counts = [(); 5].map(|()| {
                    assert!(scenario.commits_within([from, to], 2 * relayed_timeout), "{case}");
                    scenario.world.sent_of("Relay")
                });
                assert_eq!(relay_counts[3], relay_counts[4], "still relaying: {case}");
            }
        }
    }
}

/// The only participant decides, so the coordinator waits for it with a growing back-off.
#[test]
fn a_lone_transaction_finds_a_relay_at_its_first_timeout() {
    let mut scenario = Scenario::with_replicas(3);
    assert!(
        scenario.commits_within([FIRST_PARTICIPANT, SECOND_PARTICIPANT], Duration::from_secs(1))
    );
    let coordinator = scenario.coordinator;
    scenario.world.cut(coordinator, FIRST_PARTICIPANT);
    scenario.world.cut(FIRST_PARTICIPANT, coordinator);
    scenario.outcomes.clear();
    let deadline = scenario.world.now() + Duration::from_millis(300);
    let work = vec![(FIRST_PARTICIPANT, "food".into())];
    scenario.request(coordinator, Request::Begin { token: Token(2), work });
    while scenario.world.next().is_some_and(|next_event_at| next_event_at <= deadline) {
        scenario.step();
    }
    assert_eq!(scenario.outcomes.get(&FIRST_PARTICIPANT), Some(&Outcome::Commit));
    let status = scenario.world.protocol(coordinator).map(consensus_core::Protocol::status);
    assert_eq!(status.and_then(|status| status.hosted).map(|hosted| hosted.live), Some(0));
}

/// The work delays the direct probes by a second. A reminder that took a relay would overtake it.
#[test]
fn large_work_crosses_a_full_link_once() {
    assert_eq!(count_copies_of_work(1_000), [1; 6]);
}

#[test]
fn a_slow_link_is_taken_for_a_broken_one_only_once() {
    for kilobits_per_second in [500, 250, 125] {
        let copies = count_copies_of_work(kilobits_per_second);
        let repeated_count = copies.iter().filter(|count| **count != 1).count();
        assert!(repeated_count <= 1, "{kilobits_per_second} kbit/s: {copies:?}");
    }
}

/// Commits six transactions in turn, each with work that fills its link for a second.
fn count_copies_of_work(kilobits_per_second: u32) -> [usize; 6] {
    let work_bytes = kilobits_per_second as usize * 131;
    let mut cluster = Cluster::<RaftTwoPhase>::default();
    cluster.application = |_, _, event| match *event {
        Event::Prepare { transaction, .. } => {
            Some(Request::Vote { transaction, vote: Vote::Yes { redo: Bytes::new() } })
        }
        _ => None,
    };
    // Nodes 1 and 2 are only participants.
    let options =
        Options::<ReplicatedCoordinator<Raft>> { replicas: Some(3), ..Options::default() };
    cluster.randomize_timeouts(1);
    cluster.bootstrap(5, &options);
    // This driver reports a step's events before its state, from which the checker learns of commits.
    cluster.invariants = None;
    cluster.run(Duration::from_secs(2));
    let coordinator = cluster[3].protocol.leader().expect("one is elected").0;
    let time_per_byte = Duration::from_millis(8) / kilobits_per_second;
    cluster.limit_bandwidth((coordinator, 1), time_per_byte, |message| encode(message).len());
    [1, 2, 3, 4, 5, 6].map(|number| {
        cluster.sent.clear();
        cluster.events.clear();
        let work = Bytes::from(vec![7; work_bytes]);
        let work = vec![(FIRST_PARTICIPANT, work), (SECOND_PARTICIPANT, "food".into())];
        cluster.ask(coordinator, Request::Begin { token: Token(number), work });
        cluster.run(Duration::from_secs(5));
        let mut events = cluster.events.iter();
        assert!(
            events.any(|(_, event)| matches!(event, Event::Ended { outcome: Outcome::Commit, .. }))
        );
        cluster.sent.iter().filter(|(.., message)| encode(message).len() > work_bytes).count()
    })
}

/// The next coordinator does not know about the calls that wait on this machine.
#[test]
fn a_machine_reports_that_it_no_longer_coordinates() {
    let laboratory = Laboratory { settle: Duration::from_secs(2), ..Laboratory::default() };
    let mut world = laboratory.world::<RaftTwoPhase>().expect("it starts");
    let leader = world.protocol(NodeId(1)).and_then(RaftTwoPhase::leader);
    let leader = leader.expect("one is elected");
    world.take_told();
    for other in (1..=3).map(NodeId).filter(|node| *node != leader) {
        world.cut(leader, other);
        world.cut(other, leader);
    }
    let deadline = world.now() + Duration::from_secs(5);
    while world.next().is_some_and(|next_event_at| next_event_at <= deadline) {
        world.step().expect("every promise holds");
    }
    let mut events = world.take_told();
    events.retain(|(_, event)| matches!(event, Event::Rejected { token: COORDINATOR_MOVED, .. }));
    let reporting_nodes: Vec<_> = events.into_iter().map(|(node, _)| node).collect();
    assert_eq!(reporting_nodes, [leader]);
}

/// Otherwise these calls would wait forever, and eventually crowd out others.
#[test]
fn calls_to_a_coordinator_that_has_moved_get_a_response() {
    let work = vec![(FIRST_PARTICIPANT, "rent".into())];
    let external_service = ExternalService::new(None, NoResource::default(), 1, 1);
    assert_responds_after_coordinator_moves(external_service, &encode(&Ask::Begin { work }));

    let limits = Limits { calls_max: 1, ..Limits::default() };
    let update = Update { node: FIRST_PARTICIPANT, account: 1, delta: 0 };
    let transfer = Operation::Transfer { age: 1, updates: vec![update], note: Bytes::new() };
    assert_responds_after_coordinator_moves(
        limits.service(FIRST_PARTICIPANT, None),
        &encode(&transfer),
    );
}

/// `service` has capacity for one call.
fn assert_responds_after_coordinator_moves(mut service: impl Service<TwoPhase>, body: &Bytes) {
    let mut outbox = Outbox::<TwoPhase>::default();
    let call = |id| Call {
        id: CallId(id),
        client: ClientId(0),
        sequence: Sequence(1),
        body: body.clone(),
    };
    service.call(Time::ZERO, call(1), &mut outbox);
    let moved_event =
        Event::Rejected { token: COORDINATOR_MOVED, reason: Reason::NotCoordinator { hint: None } };
    service.event(Time::ZERO, moved_event, &mut outbox);
    service.call(Time::ZERO, call(2), &mut outbox);
    assert_eq!(outbox.answers, [(CallId(1), Answer::Unknown)]);
    assert_eq!(outbox.requests.len(), 2, "there is room for the second call");
}
