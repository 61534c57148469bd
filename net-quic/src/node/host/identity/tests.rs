use super::{super::disks::PeerDisks, *};
use consensus_core::{
    GroupId,
    contract::replicated_log::{Member, Membership},
};

const DISK: DiskId = DiskId(0x7000_0000_0000_0000_1234_5678_9abc_def0);
const OTHER: DiskId = DiskId(0x1111_0000_0000_0000_1234_5678_9abc_def0);
const EMPTY: DiskId = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
const UNNAMED: DiskId = DiskId(0);
const THREE: NodeId = NodeId(3);
const GROUP: GroupId = GroupId(7);

/// Node 3 bootstrapped the group with `DISK`, and is connected with `disk`.
fn connected_with(disk: DiskId) -> MemberDisks {
    let peer_disks = Arc::new(PeerDisks::default());
    peer_disks.follow(GROUP, [(THREE, DISK)].into(), |_| None);
    MemberDisks {
        group: GROUP,
        connected: Box::new(move |node| Some(if node == THREE { disk } else { OTHER })),
        peer_disks,
        growth: Arc::default(),
    }
}

/// Gives `replica` a log whose entry at `index` lists node 3 as `listed_disk`.
fn give_log(replica: &ReplicaIdentity, listed_disk: DiskId, (index, committed): (u64, u64)) {
    let voters = [(1, UNNAMED), (3, listed_disk)].map(|(node, disk)| Member {
        node: NodeId(node),
        disk,
        context: Bytes::new(),
    });
    let members = Membership {
        voters: voters.into(),
        ..Membership::default()
    };
    let (index, committed) = (Index(index), Index(committed));
    let standing = (replica.own_disk).standing(replica.node, [(index, &members)], committed);
    let rosters = [Roster::new(index, members, committed, standing)];
    replica.follow(
        Some(watch::channel(rosters.into()).1),
        watch::channel(None).1,
    );
}

/// Node 1, whose log lists node 3 as `listed_disk`. Node 3 is connected with `disk`.
fn first(listed_disk: DiskId, disk: DiskId) -> ReplicaIdentity {
    let own_disk = OwnDisk::initial(OTHER);
    let replica = ReplicaIdentity::new(NodeId(1), own_disk, Lsn(0), connected_with(disk));
    give_log(&replica, listed_disk, (9, 9));
    replica
}

/// A replica of node 3 that joins on `disk`, with an empty log.
fn joining(disk: DiskId, removed: u64) -> ReplicaIdentity {
    let own_disk = OwnDisk::replacement(identity(disk, Lsn(removed)));
    ReplicaIdentity::new(THREE, own_disk, Lsn(removed), connected_with(disk))
}

/// A replica of node 3 that the entry at `index` has added.
fn added(disk: DiskId, index: u64, committed: u64) -> ReplicaIdentity {
    let replica = joining(disk, 0);
    give_log(&replica, disk, (index, committed));
    replica
}

/// A replica of node 3 that considers itself an initial member.
fn initial(disk: DiskId) -> ReplicaIdentity {
    ReplicaIdentity::new(THREE, OwnDisk::initial(disk), Lsn(0), connected_with(disk))
}

fn reaches(from: &ReplicaIdentity, to: &ReplicaIdentity) -> bool {
    to.accepts(from.node, from.receiver(to.node), from.sender())
}

#[test]
fn a_successor_responds_to_no_lagging_node_before_it_has_caught_up() {
    let second = joining(DISK, 812);
    let reached_by = |listed_disk| reaches(&first(listed_disk, DISK), &second);
    assert!(!reached_by(UNNAMED) && !reached_by(DISK));
    assert!(!reached_by(identity(DISK, Lsn(900))));
    assert!(reached_by(second.own_disk.id()));
    give_log(&second, second.own_disk.id(), (20, 20));
    // The replica has caught up. It may lead, and be the only node from which the others can catch
    // up.
    assert!(reached_by(UNNAMED) && reached_by(DISK));
    assert!(!reached_by(identity(DISK, Lsn(900))));
    assert!(!reached_by(OTHER), "that is another disk");
}

#[test]
fn a_late_message_of_a_removed_replica_is_not_its_successors() {
    let leader = first(identity(DISK, Lsn(812)), DISK);
    let accepted = [0, 812, 900].map(|removed| reaches(&joining(DISK, removed), &leader));
    assert_eq!(accepted, [false, true, true]);
    assert!(reaches(&joining(DISK, 812), &first(UNNAMED, DISK)));
}

#[test]
fn an_initial_member_that_was_added_again_with_its_disk_is_the_same_replica() {
    let three = initial(DISK);
    assert!(reaches(&first(DISK, DISK), &three) && reaches(&first(UNNAMED, DISK), &three));
    assert!(!reaches(&first(identity(DISK, Lsn(812)), DISK), &three));
    assert!(reaches(&three, &first(DISK, DISK)));
}

/// Another group has readmitted the node, so it is connected.
#[test]
fn an_empty_disk_is_accepted_once_the_group_has_readmitted_it() {
    let blank = initial(EMPTY);
    assert!(!reaches(&blank, &first(UNNAMED, EMPTY)));
    assert!(reaches(&blank, &first(EMPTY, EMPTY)));
    assert!(!reaches(&blank, &first(DISK, EMPTY)));
    assert!(reaches(&added(EMPTY, 14, 14), &first(UNNAMED, EMPTY)));
}

#[test]
fn a_node_that_has_missed_a_readmission_and_the_new_disk_reach_each_other() {
    let (lagging, new) = (first(DISK, EMPTY), added(EMPTY, 14, 14));
    assert!(
        !reaches(&added(EMPTY, 14, 13), &lagging),
        "that entry may be lost"
    );
    assert!(!lagging.should_warn(THREE, EMPTY), "no warning was logged");
    assert!(
        !reaches(&added(EMPTY, 5, 5), &lagging),
        "it is the earlier disk"
    );
    assert!(!reaches(&lagging, &new));
    assert!(reaches(&new, &lagging) && reaches(&lagging, &new));
    assert!(
        !reaches(&joining(EMPTY, 812), &lagging),
        "another replica on that disk"
    );
}

#[test]
fn a_disk_that_comes_back_after_its_successor_is_rejected() {
    let (lagging, old) = (first(DISK, DISK), added(DISK, 9, 9));
    assert!(reaches(&old, &lagging));
    let successor = Claim::new(EMPTY, Standing::Added(Index(14)));
    assert_eq!(lagging.check(THREE, &successor), Ok(()));
    assert!(!reaches(&old, &lagging));
}

#[test]
fn each_disk_that_a_node_has_lost_is_warned_about_once() {
    let replica = first(UNNAMED, DISK);
    let warnings = [DISK, DISK, OTHER, OTHER].map(|disk| replica.should_warn(THREE, disk));
    assert_eq!(warnings, [true, false, true, false]);
    assert!(replica.should_warn(NodeId(2), OTHER));
}
