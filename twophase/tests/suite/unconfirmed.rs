//! Outcomes that a participant does not apply, as its coordinator reports them.

use crate::presumptions::{Cluster, cluster};
use consensus_core::{
    Algorithm as _, Time,
    contract::atomic_commit::{Kept, Request, Unresolved},
    sim::manual_cluster::first,
};
use twophase::Options;

fn unresolved(c: &mut Cluster, node: u16) -> Unresolved {
    let unresolved = c.node(node).protocol.unresolved();
    unresolved.expect("it may have some")
}

/// The sole participant decides, and responds when its resource has applied the outcome.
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
