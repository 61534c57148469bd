//! Outcomes that a participant does not apply, as its coordinator reports them.

use crate::presumptions::{Cluster, cluster};
use consensus_core::{
    Algorithm as _, Time,
    contract::atomic_commit::{Kept, Request, Unresolved},
    sim::manual_cluster::first,
};
use twophase::Options;

fn unresolved(cluster: &mut Cluster, node: u16) -> Unresolved {
    let unresolved = cluster.node(node).protocol.unresolved();
    unresolved.expect("it may have some")
}

/// The sole participant decides, and responds when its resource has applied the outcome.
#[test]
fn a_transaction_with_one_participant_that_does_not_respond_is_reported_too() {
    let mut cluster = cluster(2, &Options::default());
    cluster.slow = vec![2];
    cluster.begin(1, &[2]);
    cluster.settle();
    assert_eq!(cluster.answer(1), None);
    let unconfirmed = Unresolved::default().with_unconfirmed(Some(Time::ZERO));
    assert_eq!(unresolved(&mut cluster, 1), unconfirmed);
    let (transaction, kept) = (first(1), Kept::Resource);
    cluster.ask(2, Request::Done { transaction, kept });
    cluster.settle();
    assert_eq!(unresolved(&mut cluster, 1), Unresolved::default());
}
