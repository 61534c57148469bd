//! The moment at which an operator gets a response.

use crate::presumptions::cluster;
use consensus_core::{
    ClientId, Sequence, Time,
    contract::atomic_commit::Outcome,
    kv::encode,
    service::{
        Answer, Call, CallId, Outbox, Service as _,
        external::{Ask, ExternalService, NoResource, Told},
    },
    sim::manual_cluster::first,
};
use twophase::{Options, Record, TwoPhase};

/// Regression test: a service on its own task responded before the record was durable. A crash, or
/// the true outcome, could then undo the decision.
#[test]
fn a_heuristic_decision_is_acknowledged_when_it_is_on_disk() {
    let mut cluster = cluster(3, &Options::default());
    cluster.begin(1, &[2, 3]);
    while cluster.deliver_to(2) {}
    cluster.node(2).events.clear();

    // The service has no capacity for client calls.
    let mut service = ExternalService::new(None, NoResource::default(), 0, 1);
    let mut outbox = Outbox::<TwoPhase>::default();
    let (transaction, outcome) = (first(1), Outcome::Commit);
    let call = Call {
        id: CallId(1),
        client: ClientId(1),
        sequence: Sequence(1),
        body: encode(&Ask::DecideByHand { transaction, outcome }),
    };
    service.call(Time::ZERO, call, &mut outbox);
    assert_eq!(outbox.answers, []);

    for request in outbox.requests.drain(..) {
        cluster.ask(2, request);
    }
    let participant = cluster.node(2);
    let mut records = participant.disk.values();
    assert!(records.any(|record| matches!(record, Record::ByHand { .. })));
    for event in participant.events.drain(..) {
        service.event(Time::ZERO, event, &mut outbox);
    }
    let acknowledgement = Answer::Done(encode(&Told::Heard {}));
    assert_eq!(outbox.answers, [(CallId(1), acknowledgement)]);
}
