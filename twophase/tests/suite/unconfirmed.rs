//! Outcomes that a participant does not apply, as its coordinator reports them.

use crate::presumptions::{Cluster, cluster};
use consensus_core::{
    Algorithm as _, Time,
    contract::atomic_commit::{Kept, Request, Transaction, Unresolved},
    sim::manual_cluster::first,
};
use twophase::Options;

const SECOND: Transaction = Transaction {
    sequence: 2,
    ..first(1)
};

fn unresolved(c: &mut Cluster, node: u16) -> Unresolved {
    let unresolved = c.node(node).protocol.unresolved();
    unresolved.expect("it may have some")
}

/// It is decided, so nothing is in doubt anywhere.
#[test]
fn an_outcome_that_a_resource_does_not_apply_is_reported_by_its_coordinator() {
    let mut c = cluster(3, &Options::default());
    c.begin(1, &[2, 3]);
    c.settle();
    assert_eq!(unresolved(&mut c, 1).unconfirmed, None);
    c.slow = vec![3];
    c.begin(2, &[2, 3]);
    c.settle();
    let waits = Unresolved::default().with_unconfirmed(Some(Time::ZERO));
    assert_eq!(unresolved(&mut c, 1), waits);
    assert_eq!(unresolved(&mut c, 3), Unresolved::default());
    c.crash(1);
    c.settle();
    assert_eq!(unresolved(&mut c, 1), waits);
    let (transaction, kept) = (SECOND, Kept::Resource);
    c.ask(3, Request::Done { transaction, kept });
    c.settle();
    assert_eq!(unresolved(&mut c, 1), Unresolved::default());
}

/// Its only participant decides, and responds when its resource has applied the outcome.
#[test]
fn a_transaction_with_one_participant_that_does_not_respond_is_reported_too() {
    let mut c = cluster(2, &Options::default());
    c.slow = vec![2];
    c.begin(1, &[2]);
    c.settle();
    assert_eq!(c.answer(1), None);
    let waits = Unresolved::default().with_unconfirmed(Some(Time::ZERO));
    assert_eq!(unresolved(&mut c, 1), waits);
    let (transaction, kept) = (first(1), Kept::Resource);
    c.ask(2, Request::Done { transaction, kept });
    c.settle();
    assert_eq!(unresolved(&mut c, 1), Unresolved::default());
}
