//! Which snapshot a leader offers to a lagging follower, and which entries it retains meanwhile.

use consensus_core::sim::suite::snapshots::Transfer;
use multipaxos::{MultiPaxos, Options};
use std::time::Duration;

fn options() -> Options {
    Options { keep_bytes: 0, ..Options::default() }
}

consensus_core::contract_tests! { snapshots for MultiPaxos:
    a_snapshot_that_fails_twice_at_the_same_byte_gives_way_to_the_next(&options());
    a_transfer_that_stalls_and_fails_once_resumes(&options(), Duration::from_millis(3_750));
    a_transfer_resumes_after_an_outage_of_minutes(&options());
    a_slow_snapshot_does_not_make_the_leaders_log_grow_for_ever(&options());
}

/// The log is long, so the storage repeatedly asks to reclaim while the replica catches up.
#[test]
fn a_replica_that_has_installed_a_snapshot_gets_the_slots_that_follow() {
    let options = Options { append_bytes_max: 1, ..options() };
    let mut transfer = Transfer::<MultiPaxos>::start(&options, 0);
    transfer.disconnect();
    let second_snapshot = transfer.commit(300, 1);
    transfer.complete();
    transfer.connect();
    transfer.take_offers();
    for _ in 0..5000 {
        transfer.cluster.run(Duration::from_millis(1));
        transfer.reclaim();
    }
    assert_eq!(transfer.take_offers(), []);
    assert_eq!(transfer.log(transfer.follower).commit, second_snapshot.index);
    assert_eq!(transfer.log(transfer.leader).base, second_snapshot.index);
}

/// A replica makes no progress while it restores a snapshot.
#[test]
fn the_slots_are_retained_longer_for_a_larger_snapshot() {
    for (snapshot_bytes, is_retained) in [(1 << 20, false), (1 << 30, true)] {
        let mut transfer = Transfer::<MultiPaxos>::start(&options(), snapshot_bytes);
        transfer.disconnect();
        transfer.commit(4, 1);
        transfer.cluster.run(Duration::from_secs(60));
        let compacted_index = transfer.reclaim();
        assert_eq!(compacted_index == transfer.first.index, is_retained, "{snapshot_bytes} bytes");
    }
}
