//! Checkpoints that a resource cannot decode.

use bytes::Bytes;
use consensus_core::{
    Boot, NodeId, Time,
    contract::atomic_commit::{Event, Transaction},
    service::{Outbox, Service, atomic_commit::Limits},
};
use twophase::TwoPhase;

#[test]
fn an_undecodable_checkpoint_stops_the_bank() {
    // No count, a count without balances, and trailing bytes.
    for bytes in [vec![], vec![1], vec![0; 16]] {
        let mut service = Limits::default().service(NodeId(2), None);
        let mut outbox = Outbox::<TwoPhase>::default();
        let state = Bytes::from(bytes);
        service.event(Time::ZERO, Event::Restore { state }, &mut outbox);
        let reason = Service::<TwoPhase>::failure(&service).expect("the node must stop");
        assert!(reason.contains("keep the data directory"), "{reason}");

        let transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };
        service.event(Time::ZERO, Event::Abort { transaction }, &mut outbox);
        assert!(outbox.requests.is_empty());
    }
}
