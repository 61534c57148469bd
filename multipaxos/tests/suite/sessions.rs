//! Guarantees to clients across leader changes and snapshots, with the real service on top of the
//! log. The scenario language has no sessions, so these tests are written in Rust.

use crate::cluster::Cluster;
use bytes::Bytes;
use consensus_core::{
    ClientId, Decoder, Field as _, Index, NodeId, Sequence, Time, Token, Wire as _,
    contract::{
        register::Version,
        replicated_log::{MemberChange, Request},
    },
    kv::{self, Operation, Outcome},
    service::{
        Answer, Call, CallId, Manage, Outbox, Service, SnapshotOrder,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
};
use multipaxos::{MultiPaxos, Options};
use std::{collections::BTreeMap, time::Duration};

const MILLISECOND: Duration = Duration::from_millis(1);
const CLIENT: ClientId = ClientId(7);

/// One node's application: how many events it has received, and the responses to its clients.
struct Application {
    service: LogService<KeyValue>,
    events_handled: usize,
    responses: BTreeMap<u64, Answer>,
    snapshots: Vec<SnapshotOrder>,
}

/// Nodes 1 to 3, each with its application. Without elections they lead when asked to.
struct ServiceCluster {
    cluster: Cluster,
    applications: BTreeMap<u16, Application>,
    call_count: u64,
}

impl ServiceCluster {
    fn new(limits: Limits) -> Self {
        let options = Options { elections: false, ..Options::default() };
        Self::with_options(options, limits)
    }

    fn with_options(options: Options, limits: Limits) -> Self {
        let make_application = |node| {
            let service = LogService::new(NodeId(node), KeyValue::default(), limits);
            let application = Application {
                service,
                events_handled: 0,
                responses: BTreeMap::new(),
                snapshots: Vec::new(),
            };
            (node, application)
        };
        Self {
            cluster: Cluster::new(3, options),
            applications: (1..=3).map(make_application).collect(),
            call_count: 0,
        }
    }

    /// Passes a node's events to its application, and the application's requests to the node.
    fn drive_application(&mut self, node: u16, mut out: Outbox<MultiPaxos>) {
        let application = self.applications.get_mut(&node).expect("it runs");
        loop {
            let events: Vec<_> = self.cluster.events(node).cloned().collect();
            for event in &events[application.events_handled..] {
                application.service.event(Time::ZERO, event.clone(), &mut out);
            }
            application.events_handled = events.len();
            let responses = out.answers.drain(..).map(|(id, response)| (id.0, response));
            application.responses.extend(responses);
            application.snapshots.append(&mut out.snapshots);
            if out.requests.is_empty() {
                return;
            }
            for request in out.requests.drain(..) {
                self.cluster.ask(node, request);
            }
        }
    }

    fn run(&mut self, duration: Duration) {
        self.cluster.run(duration);
        for node in 1..=3 {
            self.drive_application(node, Outbox::default());
        }
    }

    fn campaign(&mut self, node: u16) {
        let (token, to) = (Token(0), Some(NodeId(node)));
        self.cluster.ask(node, Request::TransferLeadership { token, to });
    }

    /// The client's call at `node`; sequence zero opens its session.
    fn call(&mut self, node: u16, sequence: u64, value: &'static str) -> u64 {
        self.call_count += 1;
        let put = Operation::Put { key: "k".into(), value: value.into() };
        let call = Call {
            id: CallId(self.call_count),
            client: CLIENT,
            sequence: Sequence(sequence),
            body: if sequence == 0 { Bytes::new() } else { kv::encode(&put) },
        };
        let mut out = Outbox::default();
        let application = self.applications.get_mut(&node).expect("it runs");
        application.service.call(Time::ZERO, call, &mut out);
        self.drive_application(node, out);
        self.call_count
    }

    fn write_result(&self, node: u16, call_id: u64) -> Option<(u64, Version)> {
        match self.applications[&node].responses.get(&call_id) {
            Some(Answer::Done(bytes)) => match Outcome::decode(bytes.clone()) {
                Ok(Outcome::Written { position, version }) => Some((position, version)),
                _ => None,
            },
            _ => None,
        }
    }
}

/// MP-14: a leader dies with a command in the log, and the client tries again at the next one before
/// that one has recovered it: the log holds the command twice, it is executed once, and the client gets
/// the first result.
#[test]
fn a_command_tried_again_at_the_next_leader_is_executed_once() {
    let mut services = ServiceCluster::new(Limits::default());
    services.campaign(1);
    services.run(10 * MILLISECOND);
    services.call(1, 0, "");
    services.run(10 * MILLISECOND);
    services.cluster.cut(1, 3);
    services.call(1, 1, "x");
    services.run(MILLISECOND);
    services.cluster.stop(1);
    let chosen_before = services.cluster.status(2).chosen;
    services.campaign(2);
    services.run(2 * MILLISECOND);
    assert_eq!(services.cluster.leaders(), [2]);
    assert_eq!(services.cluster.status(2).chosen, chosen_before, "recovered, not chosen");
    let retry_call = services.call(2, 1, "x");
    assert_eq!(services.write_result(2, retry_call), None);
    services.run(10 * MILLISECOND);
    assert_eq!(
        services.cluster.status(2).chosen,
        Index(chosen_before.0 + 2),
        "it stands there twice"
    );
    let first_result = (chosen_before.0 + 1, Version(1));
    assert_eq!(services.write_result(2, retry_call), Some(first_result), "where it took effect");
    let third_call = services.call(2, 1, "x");
    services.run(10 * MILLISECOND);
    assert_eq!(services.write_result(2, third_call), Some(first_result));
    let next_call = services.call(2, 2, "y");
    services.run(10 * MILLISECOND);
    assert_eq!(services.write_result(2, next_call), Some((chosen_before.0 + 4, Version(2))));
}

/// MP-17: a snapshot holds exactly the state at its index, including sessions, although its bytes
/// are read after more has been applied. Later commands have the same results after a restore.
#[test]
fn a_snapshot_matches_its_manifest_and_includes_the_sessions() {
    let limits = Limits { snapshot_bytes: 60, ..Limits::default() };
    let mut services = ServiceCluster::new(limits);
    services.campaign(1);
    services.run(10 * MILLISECOND);
    services.call(1, 0, "");
    services.run(10 * MILLISECOND);
    for (sequence, value) in [(1, "a"), (2, "b"), (3, "c"), (4, "d")] {
        services.call(1, sequence, value);
        // The next command is in flight while this one is applied.
        services.run(MILLISECOND);
    }
    services.call(1, 4, "d");
    services.run(10 * MILLISECOND);
    let applied_index = services.applications[&2].service.applied();
    let orders = &mut services.applications.get_mut(&2).expect("it runs").snapshots;
    assert_eq!(orders.len(), 1, "another waits for this one");
    let Some(SnapshotOrder::Keep { manifest, chunks }) = orders.pop() else {
        panic!("{orders:?}");
    };
    assert!(manifest.index < applied_index, "{} was applied when it was read", applied_index);
    let chunks: Vec<Bytes> = chunks.collect();
    let snapshot_index =
        Index::take(&mut Decoder::new(chunks[0].clone())).expect("it begins with that");
    assert_eq!(snapshot_index, manifest.index);

    let mut restored_service = LogService::new(NodeId(3), KeyValue::default(), limits);
    let mut out = Outbox::<MultiPaxos>::default();
    restored_service.restore(chunks.into_iter(), &mut out).expect("it is whole");
    assert_eq!(restored_service.applied(), manifest.index);
    assert_ne!(restored_service.machine(), services.applications[&2].service.machine());
    for event in services.cluster.events(2) {
        let consensus_core::contract::replicated_log::Event::Committed(entries) = event else {
            continue;
        };
        if let Some(later_entries) = entries.cut(manifest.index.next()..entries.last().next()) {
            let event = consensus_core::contract::replicated_log::Event::Committed(later_entries);
            restored_service.event(Time::ZERO, event, &mut out);
        }
    }
    let service = &services.applications[&2].service;
    assert_eq!(restored_service.machine(), service.machine());
    // State and sessions byte for byte.
    assert!(restored_service.frozen().eq(service.frozen()));
}

/// The leader applies `change` to itself, and responds to its operator. It has stepped down by the
/// time the others have all entries that its own disk helped to decide.
fn assert_leader_responds_after(change: impl FnOnce(NodeId) -> MemberChange) {
    let options = Options { alpha: 8, ..Options::default() };
    let mut services = ServiceCluster::with_options(options, Limits::default());
    services.run(1_000 * MILLISECOND);
    let leader = services.cluster.leaders()[0];
    let change = Manage::Change(vec![change(NodeId(leader))]);
    let (id, mut out) = (CallId(9), Outbox::default());
    let application = services.applications.get_mut(&leader).expect("it runs");
    application.service.manage(Time::ZERO, id, change, &mut out);
    services.drive_application(leader, out);
    services.run(1_000 * MILLISECOND);
    assert_ne!(services.cluster.leaders(), [leader]);
    let response = services.applications[&leader].responses.get(&id.0);
    assert!(matches!(response, Some(Answer::Done(_))), "{response:?}");
}

#[test]
fn a_leader_that_removes_itself_reports_completion() {
    assert_leader_responds_after(MemberChange::Remove);
}

#[test]
fn a_leader_that_demotes_itself_reports_completion() {
    assert_leader_responds_after(MemberChange::Demote);
}
