//! Recovery from a log whose oldest records were released.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{
    Algorithm as _, Epoch, Index, Protocol as _,
    contract::replicated_log::{Manifest, SnapshotId},
    log::{EntryKind, Place, Run},
};
use raft::Record;

fn append(index: u64, previous_term: u64, term: u64) -> Record {
    let place = Place {
        first: Index(index),
        epoch: Epoch::of_term(term),
        previous: Epoch::of_term(previous_term),
        kind: EntryKind::Command,
    };
    let run = Run::single(place, b"x");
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
    for snapshot_first in [false, true] {
        let manifest = Box::new(manifest.clone());
        let mut records = vec![append(22, 2, 2), Record::Snapshot { manifest }];
        if snapshot_first {
            records.reverse();
        }
        let (term, vote) = (3, None);
        records.extend([Record::HardState { term, vote }, append(19, 1, 3)]);
        let node = Node::with(config(1, 3), records);
        let status = node.protocol.status();
        assert_eq!((status.base, status.last), (Index(18), Index(19)));
        assert_eq!(node.protocol.rosters()[0].members, members);
    }
}
