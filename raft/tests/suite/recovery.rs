//! Recovery from a log whose oldest records were released.

use crate::cluster::{Node, NodeExt as _, config};

use consensus_core::{
    Algorithm as _, Epoch, Index, Lsn, Protocol as _,
    contract::replicated_log::{Event, Manifest, SnapshotId},
    log::{EntryKind, Place, Run},
    sim::manual_cluster::Cluster,
};
use raft::{Message, Raft, Record};

fn append(index: u64, previous_term: u64, term: u64) -> Record {
    let position = Place {
        first: Index(index),
        epoch: Epoch::of_term(term),
        previous: Epoch::of_term(previous_term),
        kind: EntryKind::Command,
    };
    let run = Run::single(position, b"x");
    Record::Append { run }
}

/// Entries 19 to 22 of term 2 were overwritten, and the records of the first three released.
#[test]
fn a_released_part_of_an_overwritten_suffix_leaves_no_gap() {
    let members = config(1, 2).members;
    let manifest = Manifest {
        id: SnapshotId(1),
        index: Index(18),
        epoch: Epoch::of_term(1),
        members: members.clone(),
        coming: Vec::new(),
        size: 0,
    };
    for is_snapshot_first in [false, true] {
        let manifest = Box::new(manifest.clone());
        let mut records = vec![append(22, 2, 2), Record::Snapshot { manifest }];
        if is_snapshot_first {
            records.reverse();
        }
        let (term, vote) = (3, None);
        records.extend([Record::HardState { term, vote }, append(19, 1, 3)]);
        let node = Node::with_records(config(1, 3), records);
        let status = node.protocol.status();
        assert_eq!((status.base, status.last), (Index(18), Index(19)));
        assert_eq!(node.protocol.rosters()[0].members, members);
    }
}

/// Regression test: a state on disk applied the new entry while the disk still had the old one.
/// After a crash, recovery from this node alone marked the old command as executed.
#[test]
fn no_entry_is_delivered_until_the_entry_that_it_replaces_is_gone_from_the_disk() {
    // The index of the new leader's entry, and whether it is delivered before the sync.
    for (index, is_delivered_before_sync) in [(2, false), (3, true)] {
        let disk = [append(1, 0, 1), append(2, 1, 1), Record::HardState { term: 2, vote: None }];
        let mut cluster = Cluster::default();
        let node = Node::recover(config(1, 3), (1..).map(Lsn).zip(disk));
        cluster.start(1, node.expect("a legal disk"));
        cluster.syncs_immediately = false;
        let Record::Append { run } = append(index, 1, 2) else { unreachable!() };
        let commit = Index(index);
        let message = Message::Append { term: 2, run, commit };
        let is_delivered = |cluster: &Cluster<Raft>| {
            let mut events = cluster[1].events.iter();
            events.any(|event| matches!(event, Event::Committed(run) if run.last() == commit))
        };
        cluster.receive(2, 1, message);
        assert_eq!(is_delivered(&cluster), is_delivered_before_sync, "entry {index}");
        cluster.sync(1);
        assert!(is_delivered(&cluster), "entry {index}");
    }
}
